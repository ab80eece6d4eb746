#!/usr/bin/env python3
"""Measures end-to-end acknowledgements on a running broker, with two sites 100 ms away and two consumers.

    tests/benchmarks/scenarios/broker_acks.py drain BINARY HOST:PORT   fresh metrics and Graphite's load while one site delivers a backlog
    tests/benchmarks/scenarios/broker_acks.py replay BINARY HOST:PORT  the same, while that backlog is replayed
    tests/benchmarks/scenarios/broker_acks.py cost BINARY HOST:PORT    CPU, link bytes and memory without them, with them, and with `hold` too

The broker must allow the user to create queues. `target/debug/examples/brokers keep-for $$` starts suitable brokers.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

SITES, CONSUMERS = ("us", "asia"), ("c1", "c2")
ONE_WAY_SECONDS = 0.05


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def lines(site, first, count):
    now = int(time.time())
    names = (f"collectd.{site}.host{n % 20_000 // 100}.cpu-{n % 100 // 8}.percent-{n % 8}" for n in range(first, first + count))
    return "".join(f"{name} {random.random() * 100:.6f} {now}\n" for name in names).encode()


class Mesh:
    """The nodes, the path from the sites to the broker, and a Graphite that reads `rate` lines per second."""

    def __init__(self, options, acks, rate, hold="on"):
        self.options, self.acks, self.rate, self.hold = options, acks, rate, hold
        self.ports = {node: free_port() for node in SITES + CONSUMERS}
        self.processes, self.delays = {}, {site: {} for site in SITES}
        self.link_bytes = self.read_lines = self.backlog_lines = self.busy_until = 0

    async def start(self, stack):
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        graphite, path = [(await asyncio.start_server(it, "127.0.0.1")).sockets[0].getsockname()[1] for it in (self.graphite, self.path)]
        name = f"bench{random.randrange(10**9)}"
        (self.folder / "passcode").write_text(self.options.passcode)
        for node in CONSUMERS + SITES:
            url = f"127.0.0.1:{path}" if node in SITES else self.options.broker
            text = f"mesh: {name}\nqueue: /queue/{name}\nbrokers:\n  eu:\n    urls: ['stomp://{url}']\n    acks: {self.acks}\n"
            text += f"    login: {self.options.login}\n    passcode_file: {self.folder}/passcode\nagents:\n"
            for site in SITES:
                text += f"  {site}:\n    listen: {{ graphite: '127.0.0.1:{self.ports[site]}' }}\n"
                text += f"    spool: {{ dir: {self.folder / site} }}\n    forward: {{ to: eu, encoding: zstd, hold: {self.hold} }}\n"
            text += "consumers:\n"
            for it in CONSUMERS:
                text += f"  {it}: {{ from: eu, graphite: ['127.0.0.1:{graphite}'], listen: {{ http: '127.0.0.1:{self.ports[it]}' }} }}\n"
            topology = self.folder / f"{node}.yaml"
            topology.write_text(text)
            role = ["agent", node] if node in SITES else ["consumer", node, "--dead-letters", self.folder / node]
            process = await asyncio.to_thread(subprocess.Popen, [self.options.binary, *role, "-t", topology], stderr=subprocess.DEVNULL)
            self.processes[node] = stack.enter_context(process)
            stack.callback(process.kill)
        await asyncio.sleep(5)

    async def graphite(self, reader, writer):
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            while chunk := await reader.read(8192):
                chunk += b"" if chunk.endswith(b"\n") else await reader.readline()
                self.busy_until = max(self.busy_until, time.time() - 0.02) + chunk.count(b"\n") / self.rate
                await asyncio.sleep(self.busy_until - time.time())
                self.read_lines += chunk.count(b"\n")
                self.backlog_lines += chunk.count(b".backlog.")
                for probe in chunk.split(b"probe.")[1:]:
                    site, sent = probe.split()[:2]
                    # Only the first copy of a probe is fresh.
                    self.delays[site.decode()].setdefault(sent, time.time() - float(sent))

    async def path(self, reader, writer):
        async def relay(source, target):
            later = asyncio.get_running_loop().call_later
            while chunk := await source.read(1 << 16):
                self.link_bytes += len(chunk)
                later(ONE_WAY_SECONDS, target.write, chunk)
            later(ONE_WAY_SECONDS, target.close)

        with contextlib.suppress(OSError, asyncio.CancelledError):
            from_broker, to_broker = await asyncio.open_connection(*self.options.broker.rsplit(":", 1))
            await asyncio.gather(relay(reader, to_broker), relay(from_broker, writer))

    async def produce(self, site, rate):
        _, writer = await asyncio.open_connection("127.0.0.1", self.ports[site])
        began, tick = time.time(), 0
        while True:
            writer.write(lines(site, tick * rate // 10, rate // 10 - 1) + f"probe.{site} {time.time():.3f} {time.time():.0f}\n".encode())
            tick += 1
            await asyncio.sleep(began + tick / 10 - time.time())

    async def command(self, *words, node=SITES[0]):
        command = [self.options.binary, *words, "--dir", self.folder / node]
        await asyncio.to_thread(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)

    def usage(self):
        """CPU nanoseconds of the agents and of the consumers, and the bytes on the path in both directions."""
        def cpu(nodes):
            return sum(int(it.read_text().split()[0]) for node in nodes for it in Path(f"/proc/{self.processes[node].pid}/task").glob("*/schedstat"))

        return cpu(SITES), cpu(CONSUMERS), self.link_bytes

    def agent_memory(self):
        """The anonymous resident memory of the first agent, in MiB."""
        status = Path(f"/proc/{self.processes[SITES[0]].pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) / 1024


async def drain(options, stack):
    mesh = Mesh(options, options.acks, options.graphite_rate)
    await mesh.start(stack)
    await mesh.command("pause", "eu")
    reader, writer = await asyncio.open_connection("127.0.0.1", mesh.ports[SITES[0]])
    for first in range(0, options.backlog, 1000):
        writer.write(lines("backlog", first, 1000))
        await writer.drain()
    writer.write_eof()
    await reader.read()
    await asyncio.sleep(5)
    await mesh.command("resume", "eu")
    if options.benchmark == "replay":
        mesh.rate = 10**7
        while mesh.backlog_lines < options.backlog:
            await asyncio.sleep(0.1)
        await asyncio.sleep(20)
        mesh.rate, mesh.backlog_lines, mesh.read_lines = options.graphite_rate, 0, 0
        replay = asyncio.create_task(mesh.command("replay", "--from", "1h", node=CONSUMERS[0]))
        stack.callback(replay.cancel)
    began = time.time()
    for site in SITES:
        stack.callback(asyncio.create_task(mesh.produce(site, 200)).cancel)
    while mesh.backlog_lines < options.backlog:
        await asyncio.sleep(0.1)
    seconds = time.time() - began
    print(f"drained in {seconds:.0f} s, Graphite {mesh.read_lines / seconds / mesh.rate:.0%} busy")
    await asyncio.sleep(10)
    for site, delays in mesh.delays.items():
        print(f"fresh metrics of {site}: median {statistics.median(delays.values()):.1f} s late, at most {max(delays.values()):.1f} s")
    print(f"{mesh.backlog_lines - options.backlog} duplicates")


async def cost(options, stack):
    meshes = [Mesh(options, acks, 10**7, hold) for acks, hold in [("broker", "off"), ("end-to-end", "off"), ("end-to-end", "on")]]
    for mesh in meshes:
        await mesh.start(stack)
        for site in SITES:
            stack.callback(asyncio.create_task(mesh.produce(site, 2000)).cancel)
    samples = []
    for _ in range(6):
        await asyncio.sleep(options.sample_seconds)
        print("MiB of an agent:", *(f"{mesh.agent_memory():.1f}" for mesh in meshes))
        samples.append([mesh.usage() for mesh in meshes])
    for column, name in enumerate(["CPU ns, agents", "CPU ns, consumers", "link bytes"]):
        metrics = len(SITES) * 2000 * options.sample_seconds
        without, acked, held = (statistics.median(b[mode][column] - a[mode][column] for a, b in itertools.pairwise(samples)) / metrics for mode in range(3))
        print(f"{name} per metric: {without:.1f} without, {acked:.1f} with ({acked / without - 1:+.0%}), {held:.1f} with hold ({held / acked - 1:+.0%})")


async def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", choices=["drain", "replay", "cost"])
    parser.add_argument("binary")
    parser.add_argument("broker")
    parser.add_argument("--login", default="packetboat")
    parser.add_argument("--passcode", default="sea:mail")
    parser.add_argument("--acks", default="end-to-end")
    parser.add_argument("--backlog", type=int, default=1_500_000)
    parser.add_argument("--graphite-rate", type=int, default=10_000)
    parser.add_argument("--sample-seconds", type=int, default=20)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        await {"drain": drain, "replay": drain, "cost": cost}[options.benchmark](options, stack)


if __name__ == "__main__":
    asyncio.run(main())
