#!/usr/bin/env python3
"""Measures how time and memory grow with the mesh.

It runs each command for 500 and 5,000 agents. It starts single nodes of these meshes, and queries a mesh
of 5,000 agents of which 600 are real, a third is silent, and the others are played by this script. All of it stays on loopback.
It needs GNU time.
"""

import argparse
import contextlib
import hashlib
import json
import os
import resource
import selectors
import signal
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

SIZES = (500, 5000)
HUBS = 2
QUEUES_PER_AGENT = 0.2
# The soft limit of open files that a shell usually has.
FILES = 1024
MIB = 1024


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def address(number):
    """Each agent has an address of its own on loopback."""
    return f"127.1.{number // 250}.{number % 250 + 1}"


class Mesh:
    """The first agents are hubs, and the others forward to them. The hubs forward to a broker that is away."""

    def __init__(self, folder, agents):
        self.folder, self.agents = folder, agents
        self.stomp, self.graphite, self.http, self.away = (free_port() for _ in range(4))

    def agent(self, number, link):
        return f"""  agent-{number}:
    region: region-{number % 20}
    listen: {{ stomp: {address(number)}:{self.stomp}, graphite: {address(number)}:{self.graphite}, http: {address(number)}:{self.http} }}
    spool: {{ dir: {self.folder}/spools/{number}, max_size: 16MiB, when_full: drop_oldest }}
    limits: {{ connections: 8000 }}
    forward: {link}
"""

    def write(self, name, link=lambda number: f"{{ to: agent-{number % HUBS} }}", queues=0):
        hubs = "".join(self.agent(number, "{ to: mq }") for number in range(HUBS))
        others = "".join(self.agent(number, link(number)) for number in range(HUBS, self.agents))
        file = self.folder / f"{name}-{self.agents}.yaml"
        file.write_text(f"""mesh: scale
self_metrics: off
queues: [{", ".join(f"/queue/q{number}" for number in range(queues))}]
brokers: {{ mq: {{ urls: ["stomp://127.0.0.1:{self.away}"] }} }}
consumers: {{ writer: {{ from: mq, graphite: ["127.0.0.1:{self.away}"] }} }}
agents:
{hubs}{others}""")
        return file


def run(binary, *words):
    """Returns the output of a command, and its time, CPU time and peak memory as a text."""
    with tempfile.NamedTemporaryFile("r") as usage:
        # A child of this script would begin with the peak memory of the script.
        command = ["time", "-o", usage.name, "-f", "%e %U %S %M", "prlimit", f"--nofile={FILES}:", binary, *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds, user, system, kib = map(float, usage.read().splitlines()[-1].split())
    if done.returncode:
        raise SystemExit(f"`{' '.join(map(str, words))}` exited with {done.returncode}: {done.stderr[:200].strip()}")
    return done.stdout, f"{seconds:.2f} s ({user + system:.2f} s CPU), {kib / MIB:.0f} MiB"


def show(what, cells):
    print(f"| {what} | {' | '.join(cells)} |", flush=True)


def show_head(title):
    show(title, [f"{agents:,} agents" for agents in SIZES])
    print("|---" * (len(SIZES) + 1) + "|")


def topology_commands(mesh):
    """The words of each command, by what it shows."""
    hubs = mesh.write("hubs")
    moved = mesh.write("moved", lambda number: f"{{ to: agent-{number // 10 % HUBS} }}")
    own = mesh.write("own", lambda number: f"{{ name: g, to: 'graphite://{address(number)}:{mesh.away}' }}")
    patterns = mesh.write("match", lambda number: f"[{{ to: mq, match: 'team{number}.**' }}, {{ to: agent-0 }}]")
    queues = mesh.write("queues", queues=int(mesh.agents * QUEUES_PER_AGENT))
    return {
        "check": ["check", hubs],
        "check, a Graphite for each agent": ["check", own],
        "check, a pattern for each agent": ["check", patterns],
        "check, a queue for five agents": ["check", queues],
        "plan, no change": ["plan", hubs, hubs],
        "plan, half of the agents move": ["plan", hubs, moved],
        "plan, to a Graphite for each": ["plan", hubs, own],
        "plan, a pattern for each agent": ["plan", patterns, patterns],
        "graph": ["graph", "-t", hubs],
        "graph, a queue for five agents": ["graph", "-t", queues],
        "flows": ["flows", "-t", hubs],
        "route": ["route", "a.b", "-t", hubs],
        "route, a Graphite for each agent": ["route", "a.b", "-t", own],
    }


def wait_for(node, words):
    if not any(words in line for line in node.stderr):
        raise SystemExit(f"{node.args} ended before it logged `{words}`")


@contextlib.contextmanager
def running(command):
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        try:
            wait_for(node, "ready")
            yield node
        finally:
            node.kill()


def memory_mib(node, key):
    lines = Path(f"/proc/{node.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{key}:")) / MIB


def node_memory(binary, mesh, words):
    """The time to start, the own memory then and after three reloads, and the peak of all memory."""
    began = time.monotonic()
    with running([binary, *words, "-t", mesh.write("hubs")]) as node:
        seconds, started = time.monotonic() - began, memory_mib(node, "RssAnon")
        for _ in range(3):
            node.send_signal(signal.SIGHUP)
            wait_for(node, "topology reloaded")
        return f"{seconds:.2f} s; {started:.1f} and {memory_mib(node, 'RssAnon'):.1f} MiB; {memory_mib(node, 'VmHWM'):.0f} MiB"


class Played:
    """Serves the pages of the agents that are neither real nor silent. Each has sent one batch to its hub."""

    def __init__(self, mesh, status):
        self.mesh, self.status = mesh, status

    def page(self, number, path):
        def batch(origin):
            return {hashlib.md5(str(origin).encode()).hexdigest(): [{"first": 1, "last": 1, "bits": [1] + [0] * 63}]}

        node = {"mesh": "scale", "name": f"agent-{number}"}
        if path != b"/numbers.json":
            return self.status | node
        if number >= HUBS:
            records = {f"numbered by agent-{number}": batch(number), f"confirmed by agent-{number % HUBS}": batch(number)}
        else:
            origins = range(HUBS + number, self.mesh.agents, HUBS)
            records = {f"agent-{origin}": batch(origin) for origin in origins}
            records["confirmed by mq"] = {epoch: blocks for origin in origins for epoch, blocks in batch(origin).items()}
        return node | {"is_salvaging": False, "kept": {}, "records": records}

    def response(self, number, path):
        body = json.dumps(self.page(number, path)).encode()
        return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)

    @staticmethod
    def serve(selector, stop):
        """Answers each request before it accepts the next. Otherwise one thread would keep all agents waiting together."""
        while not stop.is_set():
            for key, _ in selector.select(0.1):
                with contextlib.suppress(OSError), key.fileobj.accept()[0] as connection:
                    connection.settimeout(5)
                    is_audit = b"/numbers.json" in connection.recv(4096)
                    connection.sendall(key.data[is_audit])

    @contextlib.contextmanager
    def serving(self, numbers):
        with contextlib.ExitStack() as stack:
            selector = stack.enter_context(selectors.DefaultSelector())
            for number in numbers:
                server = stack.enter_context(socket.create_server((address(number), self.mesh.http)))
                # The kernel reports a connection only once its request has arrived.
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 10)
                responses = [self.response(number, path) for path in (b"/status.json", b"/numbers.json")]
                selector.register(server, selectors.EVENT_READ, responses)

            stop = threading.Event()
            thread = threading.Thread(target=self.serve, args=(selector, stop))
            thread.start()
            try:
                yield
            finally:
                stop.set()
                thread.join()


def be_silent(stack, mesh, number):
    """The kernel accepts the connections of one half. For the other half it drops them, because their queue is full."""
    place = (address(number), mesh.http)
    stack.enter_context(socket.create_server(place, backlog=64 if number % 2 else 0))
    if number % 2 == 0:
        stack.enter_context(socket.create_connection(place))


def real_status(binary, mesh):
    command = [binary, "agent", f"agent-{HUBS}", "-t", mesh.write("hubs")]
    with running(command), urllib.request.urlopen(f"http://{address(HUBS)}:{mesh.http}/status.json") as answer:
        return json.load(answer)


def ask(binary, mesh, status, real=0, has_silent=False):
    """Runs `status -t` and `audit`. The agents after the hubs are real, and the last third may be silent."""
    file, answering = mesh.write("hubs"), mesh.agents - mesh.agents // 3 * has_silent
    with contextlib.ExitStack() as stack:
        for number in range(HUBS, HUBS + real):
            stack.enter_context(running([binary, "agent", f"agent-{number}", "-t", file]))
        for number in range(answering, mesh.agents):
            be_silent(stack, mesh, number)
        stack.enter_context(Played(mesh, status).serving([*range(HUBS), *range(HUBS + real, answering)]))
        (page, of_status), (findings, of_audit) = run(binary, "status", "-t", file), run(binary, "audit", "-t", file)
    audited = findings.count(" batch accepted") + findings.count(" batches accepted")
    summaries = [f"{answering} of {mesh.agents + 1} nodes responding", f"{mesh.agents + 1} nodes: {answering} responding"]
    if not any(summary in page for summary in summaries) or audited != answering:
        raise SystemExit(f"{answering} agents should have responded, but `audit` lists {audited}, and `status` says: {page[:200]}")
    return [of_status, of_audit]


def commands(options, folder):
    binary, meshes = options.binary, [Mesh(folder, agents) for agents in SIZES]
    show_head("command")
    tables = [topology_commands(mesh) for mesh in meshes]
    for what in tables[0]:
        show(f"topology {what}", [run(binary, "topology", *table[what])[1] for table in tables])
    status = real_status(binary, meshes[0])
    for how, has_silent in (("all nodes reachable", False), ("a third unreachable", True)):
        costs = [ask(binary, mesh, status, has_silent=has_silent) for mesh in meshes]
        for what, cells in zip(["status -t", "audit"], zip(*costs, strict=True), strict=True):
            show(f"{what}, {how}", cells)
    if options.real:
        costs = ask(binary, meshes[-1], status, options.real, has_silent=True)
        for what, cost in zip(["status -t", "audit"], costs, strict=True):
            show(f"{what}, also {options.real} real agents", ["–", cost])

    print()
    show_head("startup time; private memory before and after three reloads; peak memory")
    consumer = ["consumer", "writer", "--dead-letters", folder / "dead-letters"]
    for what, words in {"agent": ["agent", f"agent-{HUBS}"], "hub": ["agent", "agent-0"], "consumer": consumer}.items():
        show(what, [node_memory(binary, mesh, words) for mesh in meshes])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--real", type=int, default=600, help="the number of real agents")
    options = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with tempfile.TemporaryDirectory() as folder:
        commands(options, Path(folder))


if __name__ == "__main__":
    main()
