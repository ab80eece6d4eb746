"""Checks the list of files, the static binaries and the images. `check` runs it."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from folder import FILES, WORK, Folder, Image, Process, get, release_file, run, until

TOPOLOGY = """
mesh: release
agents:
  edge:
    forward: { name: graphite, to: "graphite://graphite.test:2103" }
"""
HOSTS = "127.0.0.1 graphite.test\n"


def checksums_cover_every_file():
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=FILES)
    assert {line.split(":")[0] for line in checked.splitlines()} | {"SHA256SUMS"} == set(os.listdir(FILES))


def the_list_has_every_crate_that_the_binary_names():
    """The messages of panics have the paths of their source files."""
    parts = json.loads(release_file("dependencies.cdx.json").read_text())["components"]
    paths = run("grep", "-aoE", r"/registry/src/[^/]+/[^/]+/", release_file("linux-amd64"))
    named = {path.split("/")[4] for path in paths.splitlines()}
    missing = named - {f"{part['name']}-{part['version']}" for part in parts}
    assert len(named) > 20 and not missing, missing
    licenses = release_file("licenses.txt").read_text()
    assert all(f"\n{part['name']} " in licenses for part in parts)


def empty_folder(architecture):
    root = Path(tempfile.mkdtemp(dir=WORK))
    shutil.copy(release_file(f"linux-{architecture}"), root / "packetboat")
    # GitHub's downloads have no modes.
    (root / "packetboat").chmod(0o755)
    (root / "var/lib/packetboat").mkdir(parents=True)
    return Folder(root, architecture, "/packetboat")


def carries_a_metric_through_a_crash(folder):
    folder.write("/etc/packetboat/topology.yaml", TOPOLOGY)
    with folder.spawn("agent", "edge"):
        until("the agent", lambda: get(9613, "/readyz"))
        folder.run("emit", "--timeout", "60s", "--no-host", "hello", "42")
    with folder.spawn("sink", "--listen", "127.0.0.1:2103") as sink, folder.spawn("agent", "edge") as agent:
        sink.prints("hello 42 ")
        until("the receipt", lambda: 'packetboat_backlog_metrics{to="graphite"} 0' in get(9613, "/metrics"))
        agent.stops_in_order()


def the_binary_needs_only_the_hosts_file(architecture):
    folder = empty_folder(architecture)
    folder.write("/etc/hosts", HOSTS)
    carries_a_metric_through_a_crash(folder)


def the_binary_asks_dns_and_loads_no_module_of_the_host(architecture):
    folder = empty_folder(architecture)
    folder.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    folder.write("/etc/nsswitch.conf", "hosts: resolve myhostname\n")
    dns = ["dnsmasq", "--no-daemon", "--conf-file=", "--no-resolv", "--no-hosts", "--local=/test/"]
    with Process("dns", [*dns, "--host-record=graphite.test,127.0.0.1"]) as server:
        server.prints("started")
        carries_a_metric_through_a_crash(folder)


def a_commit_calls_fdatasync(architecture):
    folder = empty_folder(architecture)
    folder.write("/etc/packetboat/topology.yaml", TOPOLOGY)
    with folder.spawn("agent", "edge") as agent:
        until("the agent", lambda: get(9613, "/readyz"))
        with Process("strace", ["strace", "-fy", "-e", "fsync,fdatasync", "-p", str(agent.child.pid)]) as strace:
            strace.prints("attached")
            folder.run("emit", "--timeout", "60s", "hello", "42")
            strace.prints("fdatasync(")


def the_image_runs_without_root_and_writes_only_to_its_volume(architecture):
    image = Image(architecture)
    config = image.about["config"]
    assert image.about["architecture"] == architecture
    assert (config["User"], list(config["Volumes"])) == ("65532:65532", ["/var/lib/packetboat"])
    writable = run("find", ".", "(", "-not", "-uid", "0", "-o", "-perm", "/022", ")", cwd=image.root)
    assert writable == "./var/lib/packetboat\n", writable
    assert (image.root / "usr/bin/packetboat").read_bytes() == release_file(f"linux-{architecture}").read_bytes()
    # This reads the archive as `docker load` does.
    assert json.loads(run("skopeo", "inspect", "--config", f"docker-archive:{image.archive}")) == image.about
    image.write("/etc/hosts", HOSTS)
    carries_a_metric_through_a_crash(image)


def the_image_trusts_its_authorities(architecture):
    image = Image(architecture)
    home = image.root / "etc/packetboat"
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*new, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.pem", cwd=home)
    run(*new, "-subj", "/CN=edge", "-keyout", "edge.key", "-out", "edge.pem", "-CA", "ca.pem", "-CAkey", "ca.key",
        "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE", cwd=home)
    (home / "edge.key").chmod(0o644)
    image.write("/etc/packetboat/topology.yaml", TOPOLOGY + """\
    listen: { stomp+tls: 127.0.0.1:61614, http: 127.0.0.1:9613 }
    tls: { cert: /etc/packetboat/edge.pem, key: /etc/packetboat/edge.key }
""")
    bundle = image.root / "etc/ssl/certs/ca-certificates.crt"
    assert bundle.read_text().count("\n-----BEGIN CERTIFICATE-----\n") > 100
    emit = ["emit", "--tls", "--timeout", "60s", "hello", "42"]
    with image.spawn("agent", "edge"):
        until("the agent", lambda: get(9613, "/readyz"))
        refused = subprocess.run(image.command(*emit), check=False, capture_output=True, text=True)
        assert refused.returncode != 0 and "certificate" in refused.stderr, refused
        bundle.write_text(bundle.read_text() + (home / "ca.pem").read_text())
        image.run(*emit)


def check(test, *arguments):
    print("==", test.__name__.replace("_", " "), *arguments, flush=True)
    test(*arguments)


check(checksums_cover_every_file)
check(the_list_has_every_crate_that_the_binary_names)
for architecture in ["amd64", "arm64"]:
    check(the_binary_needs_only_the_hosts_file, architecture)
    check(the_binary_asks_dns_and_loads_no_module_of_the_host, architecture)
    check(a_commit_calls_fdatasync, architecture)
    check(the_image_runs_without_root_and_writes_only_to_its_volume, architecture)
    check(the_image_trusts_its_authorities, architecture)
