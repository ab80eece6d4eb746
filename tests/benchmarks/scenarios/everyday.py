#!/usr/bin/env python3
"""Measures what ordinary traffic costs, beside the current vmagent. `tests/bench everyday` builds and runs it.

In each row, several relays get the same metrics at the same time, on loopback and with their default settings.
Each program runs twice: once forwarding to a second instance of itself, and once with its link down.

CPU time and network bytes (both directions, without TCP headers) are measured after a warm-up of 20 s. The spool size is
the growth of the directory without `spool.reserve`, and disk writes are the process's `write_bytes`. The catch-up is the
delivery of that spool after a restart, to a next hop that does not pace it.

It takes three times (SECONDS + 30) seconds, and up to a minute for the backlog.
PACKETBOAT_BINARY names the program, and TMPDIR selects the disk.
"""

import argparse
import asyncio
import contextlib
import gc
import itertools
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import figures
import fleet
from remote_write_speed import PROGRAMS, SAMPLES_PER_REQUEST, http, snappy, total

PACKETBOAT = os.environ.get("PACKETBOAT_BINARY", "packetboat")
HOST = "127.0.0.1"
# The rows of one turn run side by side. Together they leave most of two cores idle.
TURNS = [
    [
        ("collectd", 200),
        ("small senders", 200),
        ("collectd", 2000),
        ("small senders", 2000),
        ("node_exporter", 2000),
        ("closing senders", 200),
        ("random floats", 1000),
    ],
    [("collectd", 20_000), ("node_exporter", 20_000)],
    [("small senders", 20_000)],
]
# Rows of this rate also measure a backlog on a slow link. That of collectd measures rings and hubs.
FULL_RATE = 2000
# These first rounds count only for the spool, because each name is new in them.
WARM_UP_ROUNDS = 2
# Further senders share these, because each connection takes a file for each relay.
CONNECTIONS_MAX = 2000
# collectd's write_graphite sends at most this much at once. Its plugins fill that buffer in a few milliseconds.
WRITE_BYTES, WRITE_PAUSE = 1428, 0.003
SLOW_BYTES_A_SECOND = 1_000_000 / 8
STORES = 12
SITES = 10
WAIT_SECONDS = 120
# A twentieth of a full run.
MAX_SENDER_LAG_SECONDS = 30
HELD_PORTS = []


class Port:
    """A port that refuses connections until somebody listens. No other process gets it by chance."""

    def __init__(self):
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind((HOST, 0))
        self.number = self.socket.getsockname()[1]
        HELD_PORTS.append(self.socket)

    def __str__(self):
        return f"{HOST}:{self.number}"


class FarEnd(Port):
    """The far end of a link. It counts the bytes of both directions, and is a Graphite unless a subclass answers."""

    bytes, began = 0, None

    async def open(self):
        self.server = await asyncio.start_server(self.serve, sock=self.socket)
        return self

    async def serve(self, reader, writer):
        self.began = self.began or time.monotonic()
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            await self.answer(reader, writer)

    async def answer(self, reader, _):
        while data := await reader.read(1 << 16):
            self.bytes += len(data)


class Proxy(FarEnd):
    """Leads to another port. All its connections share `rate` bytes a second on their way there."""

    def __init__(self, to, rate=None):
        super().__init__()
        self.to, self.rate, self.busy_until = to, rate, 0

    async def answer(self, reader, writer):
        far_reader, far_writer = await asyncio.open_connection(HOST, self.to.number)
        await asyncio.gather(self.copy(reader, far_writer, self.rate), self.copy(far_reader, writer, None))

    async def copy(self, reader, writer, rate):
        with contextlib.closing(writer):
            while data := await reader.read(4096 if rate else 1 << 16):
                if rate:
                    # A timer that is a little late must not slow the link.
                    self.busy_until = max(self.busy_until, time.monotonic() - 0.02) + len(data) / rate
                    await asyncio.sleep(self.busy_until - time.monotonic())
                self.bytes += len(data)
                writer.write(data)
                await writer.drain()


class Relay:
    """One process. A subclass sets its `command`, the port of its `input`, and the `counter` of its metrics."""

    def __init__(self, folder, name, far_end):
        self.name, self.far_end, self.page = name, far_end, Port()
        self.data, self.log = folder / f"{self.program}-{name}", folder / f"{self.program}-{name}.log"
        self.process = None

    async def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)  # noqa: ASYNC220
        await self.has_taken(0)

    async def stop(self):
        """Returns the bytes of its files. vmagent writes a part of its queue only now. A reserve has a fixed size."""
        self.process.terminate()
        await asyncio.to_thread(self.process.wait)
        return sum(file.stat().st_size for file in self.data.rglob("*") if file.is_file() and file.suffix != ".reserve")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    async def read_counter(self, counter):
        return total(await asyncio.to_thread(http, self.page.number, "/metrics"), counter)

    async def taken(self):
        return await self.read_counter(self.counter)

    async def forwarded(self):
        return await self.read_counter("packetboat_forwarded_metrics_total")

    async def has_taken(self, metrics):
        await self.has_counted(self.taken, metrics)

    async def has_counted(self, count, metrics):
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline and self.process.poll() is None:
            with contextlib.suppress(OSError):
                if await count() >= metrics:
                    return
            await asyncio.sleep(0.1)
        raise RuntimeError(f"{self.program}, {self.name}, has not {count.__name__} {metrics} metrics:\n{self.log.read_text()[-2000:]}")

    def proc(self, file, key):
        return int(re.search(rf"^{key}:\s*(\d+)", Path(f"/proc/{self.process.pid}/{file}").read_text(), re.MULTILINE)[1])

    def used(self):
        """Its CPU seconds, its bytes to the disk, and the bytes on its link."""
        # The clock of clock_getcpuclockid(3). The ticks in /proc are too coarse for a share of 0.3 %.
        cpu = time.clock_gettime(~self.process.pid << 3 | 2)
        return cpu, self.proc("io", "write_bytes"), self.far_end.bytes


class Agent(Relay):
    program, counter = "Packetboat", "packetboat_accepted_metrics_total"

    def __init__(self, folder, name, far_end, listener, link):
        """Without a `link` it is the hub. Each has a topology of its own, because it has its own way to the hub."""
        super().__init__(folder, name, far_end)
        self.input, topology = Port(), self.data.with_suffix(".yaml")
        own = {"listen": {listener: str(self.input), "http": str(self.page)}, "spool": {"dir": str(self.data)}}
        mesh = {"mesh": "everyday", "agents": {"edge": {"forward": link or "hub"}}}
        if link in ("hub", None):
            mesh["agents"]["hub"] = {"listen": {"stomp": str(far_end)}}
        node = "edge" if link else "hub"
        mesh["agents"][node] |= own
        topology.write_text(json.dumps(mesh))
        self.command = [PACKETBOAT, "agent", node, "-t", topology]


class Member(Relay):
    """An agent of the mesh of sites and hubs. Senders write to those that have an `input`."""

    program, counter, input = Agent.program, Agent.counter, None

    def __init__(self, folder, name, far_end, listener, link):
        super().__init__(folder, name, far_end)
        self.port, self.topology = Port(), folder / "sites.yaml"
        listen = {listener: str(self.port), "http": str(self.page)}
        self.keys = {"listen": listen, "spool": {"dir": str(self.data)}, "forward": link}
        self.command = [PACKETBOAT, "agent", name, "-t", self.topology]


class Vmagent(Relay):
    program, counter = "vmagent", "vmagent_rows_inserted_total"

    def __init__(self, folder, name, far_end, listener):
        super().__init__(folder, name, far_end)
        self.input = Port() if listener == "graphite" else self.page
        self.command = [PROGRAMS / "vmagent", f"-httpListenAddr={self.page}", f"-remoteWrite.tmpDataPath={self.data}"]
        self.command += [f"-remoteWrite.url=http://{far_end}/api/v1/write"]
        self.command += [f"-graphiteListenAddr={self.input}"] if listener == "graphite" else []


async def ways_to_graphite(with_replicas):
    """Returns the name, the far end and the link of each way. Those whose name ends in `down` lead nowhere."""
    ways = []
    for state in "up", "down":
        stores = [await FarEnd().open() if state == "up" else FarEnd() for _ in range(STORES)]
        ways.append((f"graphite-{state}", stores[0], {"name": "graphite", "to": f"graphite://{stores[0]}"}))
        for replicas in with_replicas:
            ring = {"ring": [f"{store}:{place}" for place, store in enumerate(stores)], "replicas": replicas}
            ways.append((f"ring{replicas}-{state}", stores[0], {"graphite": ring | {"diverse_replicas": False}}))
    return ways


async def sites_and_hubs(folder):
    """The sites share the senders. Each site forwards to all hubs, so that each hub gets the whole traffic."""
    hubs = [Member(folder, f"hub-{name}", far_end, "stomp", link) for name, far_end, link in await ways_to_graphite([1])]
    links = [{"to": hub.name} for hub in hubs]
    sites = [Member(folder, f"site{number}", None, "graphite", links) for number in range(SITES)]
    mesh = {"mesh": "everyday", "agents": {member.name: member.keys for member in sites + hubs}}
    hubs[0].topology.write_text(json.dumps(mesh))
    return sites, hubs


async def relays_of(traffic, rate, folder):
    """Returns the next hops by their program, the relays that are measured, and the sites. A next hop keeps what it takes."""
    listener = "remote_write" if traffic == "node_exporter" else "graphite"
    ours, theirs = Agent(folder, "hub", FarEnd(), "stomp", None), Vmagent(folder, "hub", FarEnd(), "remote_write")

    def agent(name, far_end, link):
        return Agent(folder, name, far_end, listener, link)

    sites, relays = [], [
        agent("up", await Proxy(ours.input).open(), "hub"),
        agent("down", Proxy(ours.input, SLOW_BYTES_A_SECOND), "hub"),
        Vmagent(folder, "up", await Proxy(theirs.input).open(), listener),
        Vmagent(folder, "down", Proxy(theirs.input, SLOW_BYTES_A_SECOND), listener),
    ]
    if (traffic, rate) == ("collectd", FULL_RATE):
        sites, hubs = await sites_and_hubs(folder)
        ways = await ways_to_graphite([1, 2])
        relays += [*hubs, *itertools.starmap(agent, ways)]
    if traffic == "collectd" and rate > FULL_RATE:
        relays += [agent(*way) for way in await ways_to_graphite([1]) if way[0] == "ring1-down"]
    return {hub.program: hub for hub in (ours, theirs)}, relays, sites


def in_turns(relays):
    """Lets another one of the `relays` be the first. The first one that wakes up needs about a tenth more CPU."""
    relays.rotate()
    return relays


class Lines:
    """Writes plaintext as collectd does: each sender keeps its connection, and waits for no receipt."""

    async def open(self, relays, sites, senders):
        ports = [relay.input for relay in relays if relay.input]
        of_sites = itertools.cycle([[site.port] for site in sites] or [[]])
        self.connections = [deque(map(self.connect, ports + next(of_sites))) for _ in senders[:CONNECTIONS_MAX]]

    @staticmethod
    def connect(port):
        connection = socket.create_connection((HOST, port.number))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    async def send(self, number, lines):
        writes = [b""]
        for line in lines:
            if len(writes[-1]) + len(line) > WRITE_BYTES:
                writes.append(b"")
            writes[-1] += line
        self.write(number, writes[0])
        for place, data in enumerate(writes[1:], 1):
            asyncio.get_running_loop().call_later(place * WRITE_PAUSE, self.write, number, data)

    def write(self, number, data):
        for connection in in_turns(self.connections[number % CONNECTIONS_MAX]):
            connection.sendall(data)

    async def flush(self):
        pass


class Closing:
    """Writes each report on a connection of its own, as a script does, and closes it at once."""

    async def open(self, relays, *_):
        self.ports = deque(relay.input for relay in relays)

    async def send(self, _, lines):
        for port in in_turns(self.ports):
            with Lines.connect(port) as connection:
                connection.sendall(b"".join(lines))

    async def flush(self):
        pass


class Requests:
    """Writes as one shard of a Prometheus does: full requests, each after the answer to the last."""

    async def open(self, relays, *_):
        self.connections = deque([await asyncio.open_connection(HOST, relay.input.number) for relay in relays])
        self.entries = []

    async def send(self, _, entries):
        self.entries += entries
        if len(self.entries) >= SAMPLES_PER_REQUEST:
            await self.flush()

    async def flush(self):
        body, self.entries = b"".join(self.entries[:SAMPLES_PER_REQUEST]), self.entries[SAMPLES_PER_REQUEST:]
        if body:
            body = snappy(body)
            head = f"POST /api/v1/write HTTP/1.1\r\nHost: {HOST}\r\nContent-Type: application/x-protobuf\r\n"
            head += f"Content-Encoding: snappy\r\nContent-Length: {len(body)}\r\n\r\n"
            for _, writer in in_turns(self.connections):
                writer.write(head.encode() + body)
            for place, (reader, writer) in enumerate(self.connections):
                answer = await reader.readuntil(b"\r\n\r\n")
                assert answer.startswith(b"HTTP/1.1 204"), answer
                # vmagent ends each connection after two minutes.
                if b"connection: close" in answer.lower():
                    self.connections[place] = await asyncio.open_connection(*writer.get_extra_info("peername"))
                    writer.close()


async def play(senders, way_in, began, rounds):
    """Sends these rounds, each at its time after `began`."""
    for turn, (number, sender) in itertools.product(rounds, enumerate(senders)):
        await asyncio.sleep(began + turn * fleet.INTERVAL + sender.moment - time.monotonic())
        await way_in.send(number, sender.report(time.time()))
    await asyncio.sleep(began + rounds.stop * fleet.INTERVAL - time.monotonic())


async def drain(relay, hub, backlog, seconds):
    """Opens the slow link of a stopped relay. Returns the metrics a second, from its first connection on."""
    await relay.far_end.open()
    before, arrived, deadline = await hub.taken(), 0, time.monotonic() + seconds
    await relay.start()
    while arrived < backlog and (time.monotonic() < deadline or not arrived):
        await asyncio.sleep(0.05)
        if (count := await hub.taken() - before) > arrived:
            arrived, arrived_at = count, time.monotonic()
        assert time.monotonic() < deadline + WAIT_SECONDS, f"{relay.program} delivers no backlog"
    return arrived / (arrived_at - relay.far_end.began)


async def measure(traffic, rate, seconds, stack):
    """Returns the figures of each relay of one row."""
    senders = fleet.senders(traffic, rate)
    hubs, relays, sites = await relays_of(traffic, rate, Path(stack.enter_context(tempfile.TemporaryDirectory())))
    empty = {}
    for relay in [*hubs.values(), *relays, *sites]:
        stack.callback(relay.kill)
        await relay.start()
        if relay.name.endswith("down"):
            empty[relay] = await relay.stop()
            await relay.start()
    way_in = {"node_exporter": Requests, "closing senders": Closing}.get(traffic, Lines)()
    await way_in.open(relays, sites, senders)
    # Otherwise the senders would pause while Python searches all their series for garbage.
    gc.freeze()

    counted = range(WARM_UP_ROUNDS, WARM_UP_ROUNDS + max(1, seconds // fleet.INTERVAL))
    began, each_round = time.monotonic(), sum(len(sender.series) for sender in senders)
    await play(senders, way_in, began, range(WARM_UP_ROUNDS))
    before, counted_from = [relay.used() for relay in relays], time.monotonic()
    await play(senders, way_in, began, counted)
    after, took = [relay.used() for relay in relays], time.monotonic() - counted_from
    await way_in.flush()

    sent, metrics, found = each_round * counted.stop, each_round * len(counted), {}
    for relay in [*relays, *hubs.values()]:
        await relay.has_taken(sent)
        if relay.program == Agent.program and relay.name.endswith("up"):
            replicas = 2 if relay.name.startswith("ring2") else 1
            await relay.has_counted(relay.forwarded, replicas * sent)
    if took > len(counted) * fleet.INTERVAL + MAX_SENDER_LAG_SECONDS:
        raise RuntimeError(f"the machine is too busy for {traffic} at {rate} per second: the senders reached {metrics / took:.0f}")

    for relay, first, last in zip(relays, before, after, strict=True):
        cpu, written, wire = (end - start for start, end in zip(first, last, strict=True))
        found[relay] = {"traffic": traffic, "rate": rate, "program": relay.program, "relay": relay.name}
        found[relay] |= {"cpu": 100 * cpu / took, "written": written / metrics, "wire": wire / metrics}
        found[relay]["memory"] = relay.proc("status", "VmHWM") / 1024
        if relay.name == "up":
            found[relay]["memory of next hop"] = hubs[relay.program].proc("status", "VmHWM") / 1024
    for relay, stored in zip(relays, await asyncio.gather(*(relay.stop() for relay in relays)), strict=True):
        if relay in empty:
            found[relay]["spool"] = (stored - empty[relay]) / sent
    for relay in (relay for relay in relays if relay.name == "down" and rate == FULL_RATE):
        found[relay]["drain"] = await drain(relay, hubs[relay.program], sent, max(10, seconds / 20))
    return list(found.values())


def row(traffic, rate, seconds):
    with contextlib.ExitStack() as stack:
        return asyncio.run(measure(traffic, rate, seconds, stack))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=600, help="of each row; 30 makes a short run (600)")
    parser.add_argument("--only", action="append", metavar="ROW", help="such as collectd, 2000 or small:200; may be repeated")
    parser.add_argument("--json", action="store_true", help="JSON lines instead of the tables")
    options = parser.parse_args()

    def is_wanted(traffic, rate):
        word = traffic.split()[0]
        return not options.only or {word, str(rate), f"{word}:{rate}"} & set(options.only)

    turns = [rows for turn in TURNS if (rows := [it for it in turn if is_wanted(*it)])]
    if not turns:
        parser.error("no row has that name")
    lines = [{"machine": figures.machine(PACKETBOAT, PROGRAMS), "seconds": options.seconds}]
    for rows in turns:
        print(", ".join(f"{traffic} {rate}" for traffic, rate in rows), file=sys.stderr)
        with ProcessPoolExecutor(len(rows)) as pool:
            for result in [pool.submit(row, *it, options.seconds) for it in rows]:
                lines += result.result()
    print("\n".join(map(json.dumps, lines)) if options.json else figures.everyday(lines) + figures.marks(lines))


if __name__ == "__main__":
    main()
