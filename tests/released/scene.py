"""A small mesh of any version, in which a little of everything has happened.

    far --> edge --> held:  a Graphite that works
                 --> down:  a Graphite that is down
                 --> aside: the agent `hub`, which refuses these metrics --> a consumer

`spools.py` keeps its files, and `names.py` reads its pages.
"""

import contextlib
import fcntl
import json
import os
import shutil
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

LINES = 100
LIMIT_SECONDS = 120
QUEUE = "/queue/graphite"
NODES = ("far", "edge", "hub", "drain")


def until(what, probe, seconds=LIMIT_SECONDS):
    """Waits until `probe` is true. A node that does not answer yet counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if probe():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waited in vain for {what}")


class Scene(contextlib.ExitStack):
    """The processes and files of the mesh. They end with the `with` block."""

    def __init__(self, binary):
        super().__init__()
        self.binary = binary
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="packetboat-scene-")))
        self.topology = self.folder / "topology.yaml"
        self.ports = {}
        self.processes = {}
        # The release 079fea6 has no `hold`, no polls, and no lists of outages and losses.
        self.is_first_release = "replay" not in self.run("spool", "--help")

    def run(self, *arguments, stdin=""):
        """The output of a command. It is empty if this version does not have the command."""
        command = [self.binary, *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False).stdout

    def address(self, name):
        if name not in self.ports:
            self.ports[name] = self.free_port()
        return f"127.0.0.1:{self.ports[name]}"

    def free_port(self):
        """Reserves a port in the same way as tests/src/ports.rs."""
        locks = Path(tempfile.gettempdir(), f"packetboat-ports-{os.getuid()}")
        locks.mkdir(exist_ok=True)
        for port in range(10_000, 32_768):
            with contextlib.suppress(OSError), contextlib.ExitStack() as lock, socket.socket() as probe:
                fcntl.flock(lock.enter_context((locks / str(port)).open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
                probe.bind(("127.0.0.1", port))
                self.push(lock.pop_all())
                return port
        raise OSError("no port is free")

    def page(self, node, path):
        """The body of a page, or None if the node does not have it."""
        client = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with client.open(f"http://{self.address(f'{node} http')}{path}", timeout=LIMIT_SECONDS) as answer:
                return answer.read().decode()
        except urllib.error.HTTPError:
            return None

    def status(self, node):
        return json.loads(self.page(node, "/status.json"))

    def start(self, node):
        command = ["consumer", node, "--dead-letters", self.folder / node] if node == "drain" else ["agent", node]
        self.processes[node] = subprocess.Popen([self.binary, *command, "-t", self.topology])
        self.callback(self.kill, node)
        until(f"the start of {node}", lambda: self.page(node, "/healthz"))

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def send(self, node, prefix, more=""):
        """Sends the metrics PREFIX.0 to PREFIX.99, and waits for their receipt."""
        lines = "".join(f"{prefix}.{number} {number} 1700000000\n" for number in range(LINES))
        with socket.create_connection(("127.0.0.1", self.ports[f"{node} graphite"]), LIMIT_SECONDS) as stream:
            stream.sendall((lines + more).encode())
            stream.shutdown(socket.SHUT_WR)
            stream.recv(1)

    def wait_for(self, node, link, state):
        def is_there():
            return any(it["name"] == link and it[state]["lines"] == LINES for it in self.status(node)["spool"]["links"])

        until(f"{LINES} lines in `{state}` of the link {link}", is_there)

    def agent(self, name, **keys):
        listen = {kind: self.address(f"{name} {kind}") for kind in ("stomp", "graphite", "http")}
        return {"listen": listen, "spool": {"dir": str(self.folder / name)}, **keys}

    def hub(self):
        cert, key = str(self.folder / "hub.pem"), str(self.folder / "hub.key")
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=hub"
        subprocess.run(["openssl", *request.split(), "-out", cert, "-keyout", key], capture_output=True, check=True)
        user = {"passcode_hash": self.run("passcode", stdin="the passcode\n").strip(), "role": "node"}
        users = {"edge": {**user, "send": QUEUE, "prefixes": ["other."]}, "drain": {**user, "subscribe": QUEUE}}
        hub = self.agent("hub", users=users, tls={"cert": cert, "key": key})
        hub["listen"]["https"] = self.address("hub https")
        return hub

    def write_topology(self):
        passcode = self.folder / "passcode"
        passcode.write_text("the passcode\n")
        held = {"name": "held", "match": "held.**", "to": f"graphite://{self.address('up')}"}
        down = {"name": "down", "to": f"graphite://{self.address('down')}"}
        aside = {"name": "aside", "match": "aside.**", "to": "hub", "login": "edge", "passcode_file": str(passcode)}
        agents = {
            "far": self.agent("far", forward={"to": "edge"}),
            "edge": self.agent("edge", forward=[held, aside, down]),
            "hub": self.hub(),
        }
        drain = {"from": "hub", "login": "drain", "passcode_file": str(passcode), "graphite": [self.address("up")]}
        drain["listen"] = {"http": self.address("drain http")}
        mesh = {"mesh": "test", "agents": agents, "consumers": {"drain": drain}}
        if not self.is_first_release:
            mesh["self_metrics"] = "off"
            held["hold"] = {"for": "3650d"}
            agents["hub"]["poll"] = {"prometheus": [self.address("far http")], "every": "10s"}
        self.topology.write_text(json.dumps(mesh, indent=2))

    def play(self):
        """Starts all nodes. The folder `far-before` is the spool of `far` before `edge` took its metrics."""
        self.write_topology()
        self.start_graphite()
        self.start("far")
        self.send("far", "far")
        self.kill("far")
        unneeded = shutil.ignore_patterns("*.sock", "*.reserve")
        shutil.copytree(self.folder / "far", self.folder / "far-before", ignore=unneeded)
        for node in ("hub", "drain", "edge"):
            self.start(node)
        if not self.is_first_release:
            self.send("edge", "discarded")
            until("a loss", lambda: self.run("spool", "discard", "--waiting", "--dir", self.folder / "edge"))
        # The second time, `edge` counts a duplicate.
        for _ in range(2):
            self.kill("far")
            shutil.rmtree(self.folder / "far")
            shutil.copytree(self.folder / "far-before", self.folder / "far")
            self.start("far")
            self.wait_for("far", "edge", "delivered")
        self.send("edge", "held")
        self.send("edge", "aside")
        self.send("edge", "waiting", more="dead.letter one 1700000000\n")
        self.wait_for("edge", "held", "delivered")
        self.wait_for("edge", "aside", "aside")
        if not self.is_first_release:
            until("an outage", lambda: any(it["link"] == "down" for it in self.status("edge")["outages"]))

    def start_graphite(self):
        class Reader(socketserver.StreamRequestHandler):
            def handle(self):
                with contextlib.suppress(OSError):
                    self.rfile.read()

        server = self.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", self.ports["up"]), Reader))
        threading.Thread(target=server.serve_forever).start()
        self.callback(server.shutdown)
