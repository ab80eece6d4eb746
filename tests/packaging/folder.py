"""Runs a binary of the release with a folder as its root. `check` has given this process namespaces of its own."""

import json
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

FILES = Path(sys.argv[1])
scratch = tempfile.TemporaryDirectory()
WORK = Path(scratch.name)


def run(*command, **options):
    """The output of a command that has to succeed."""
    ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=120, **options)
    assert ended.returncode == 0, f"{command}: status {ended.returncode}\n{ended.stdout}{ended.stderr}"
    return ended.stdout


def until(what, condition):
    """Waits until the condition returns something true, and returns that. A failure counts as "not yet"."""
    deadline, failure = time.monotonic() + 120, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, AssertionError) as error:
            failure = error
        time.sleep(0.1)
    logs = "".join(f"\n--- {log.name}\n{log.read_text()[-3000:]}" for log in WORK.glob("*.log"))
    raise AssertionError(f"waited in vain for {what}: {failure}{logs}")


def get(port, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
        return answer.read().decode()


def release_file(ending):
    [file] = FILES.glob(f"packetboat-*-{ending}")
    return file


class Process:
    """A process that runs within a `with`. Its end is SIGKILL."""

    def __init__(self, name, command, **options):
        self.log = WORK / f"{name}.log"
        with self.log.open("w") as log:
            self.child = subprocess.Popen(command, stdout=log, stderr=log, **options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.child.kill()
        self.child.wait()

    def prints(self, text):
        until(f"`{text}` in {self.log.name}", lambda: text in self.log.read_text())

    def stops_in_order(self):
        self.child.terminate()
        assert self.child.wait(60) == 0, self.log.read_text()


class Folder:
    """A root folder with a static binary. For arm64 it also gets qemu, which is static, too."""

    def __init__(self, root, architecture, binary, user="0:0"):
        self.root, self.user, self.start = root, user, [binary]
        if architecture == "arm64":
            shutil.copy(shutil.which("qemu-aarch64-static"), root / "qemu")
            self.start.insert(0, "/qemu")

    def write(self, name, text):
        file = self.root / name.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def command(self, *arguments):
        return ["env", "-i", shutil.which("chroot"), f"--userspec={self.user}", self.root, *self.start, *arguments]

    def run(self, *arguments):
        return run(*self.command(*arguments))

    def spawn(self, *arguments):
        return Process(arguments[0], self.command(*arguments))


class Image(Folder):
    """The content of an image, as skopeo and umoci unpack it. They verify all digests."""

    def __init__(self, architecture):
        home = Path(tempfile.mkdtemp(dir=WORK))
        self.archive = release_file(f"image-{architecture}.tar")
        self.about = json.loads(run("skopeo", "inspect", "--config", f"oci-archive:{self.archive}"))
        run("skopeo", "copy", f"oci-archive:{self.archive}", f"oci:{home}/layout:it")
        run("umoci", "unpack", "--image", f"{home}/layout:it", home / "bundle")
        [binary] = self.about["config"]["Entrypoint"]
        super().__init__(home / "bundle/rootfs", architecture, binary, self.about["config"]["User"])


run("ip", "link", "set", "lo", "up")
