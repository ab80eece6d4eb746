#!/usr/bin/env python3
"""Measures backlog pacing with end-to-end acknowledgements, with two sites 100 ms away and two consumers.

    tests/bench acks drain [HOST:PORT]    fresh metrics and Graphite's load while one site delivers a backlog
    tests/bench acks replay [HOST:PORT]   the same, while that backlog is replayed

Without an address, it starts a RabbitMQ. Another broker must allow the user to create queues.
`target/debug/examples/brokers keep-for $$` starts suitable brokers.
"""

import argparse
import asyncio
import contextlib
import random
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import figures
from everyday import PACKETBOAT
from rabbitmq import start_broker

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

    def __init__(self, options):
        self.options = options
        self.rate = options.graphite_rate
        self.ports = {node: free_port() for node in SITES + CONSUMERS}
        self.delays = {site: {} for site in SITES}
        self.read_lines = self.backlog_lines = self.busy_until = 0
        # The hashes of the backlog's lines that have not arrived.
        self.missing = set()

    async def start(self, stack):
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        graphite, path = [(await asyncio.start_server(it, "127.0.0.1")).sockets[0].getsockname()[1] for it in (self.graphite, self.path)]
        name = f"bench{random.randrange(10**9)}"
        (self.folder / "passcode").write_text(self.options.passcode)
        for node in CONSUMERS + SITES:
            url = f"127.0.0.1:{path}" if node in SITES else self.options.broker
            text = f"mesh: {name}\nqueue: /queue/{name}\nbrokers:\n  eu:\n    urls: ['stomp://{url}']\n    acks: {self.options.acks}\n"
            text += f"    login: {self.options.login}\n    passcode_file: {self.folder}/passcode\nagents:\n"
            for site in SITES:
                text += f"  {site}:\n    listen: {{ graphite: '127.0.0.1:{self.ports[site]}' }}\n"
                text += f"    spool: {{ dir: {self.folder / site} }}\n    forward: {{ to: eu, encoding: {self.options.encoding} }}\n"
            text += "consumers:\n"
            for it in CONSUMERS:
                text += f"  {it}: {{ from: eu, graphite: ['127.0.0.1:{graphite}'], max_rate: unlimited, listen: {{ http: '127.0.0.1:{self.ports[it]}' }} }}\n"
            topology = self.folder / f"{node}.yaml"
            topology.write_text(text)
            role = ["agent", node] if node in SITES else ["consumer", node, "--dead-letters", self.folder / node]
            process = await asyncio.to_thread(subprocess.Popen, [PACKETBOAT, *role, "-t", topology], stderr=subprocess.DEVNULL)
            stack.enter_context(process)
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
                self.missing.difference_update(map(hash, chunk.splitlines()))
                for probe in chunk.split(b"probe.")[1:]:
                    site, sent = probe.split()[:2]
                    # Only the first copy of a probe is fresh.
                    self.delays[site.decode()].setdefault(sent, time.time() - float(sent))

    async def path(self, reader, writer):
        async def relay(source, target):
            later = asyncio.get_running_loop().call_later
            while chunk := await source.read(1 << 16):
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

    async def wait_for_backlog(self):
        deadline = time.monotonic() + 120 + 5 * len(self.missing) / self.rate
        while self.missing:
            assert time.monotonic() < deadline, f"{len(self.missing)} metrics of the backlog have not arrived"
            await asyncio.sleep(0.1)

    async def command(self, *words, node=SITES[0]):
        command = [PACKETBOAT, *words, "--dir", self.folder / node]
        await asyncio.to_thread(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)


async def drain(options, stack):
    mesh = Mesh(options)
    await mesh.start(stack)
    await mesh.command("pause", "eu")
    reader, writer = await asyncio.open_connection("127.0.0.1", mesh.ports[SITES[0]])
    backlog = set()
    for first in range(0, options.backlog, 1000):
        chunk = lines("backlog", first, min(1000, options.backlog - first))
        backlog.update(map(hash, chunk.splitlines()))
        writer.write(chunk)
        await writer.drain()
    mesh.missing = set(backlog)
    writer.write_eof()
    await reader.read()
    await asyncio.sleep(5)
    await mesh.command("resume", "eu")
    if options.benchmark == "replay":
        mesh.rate = 10**7
        await mesh.wait_for_backlog()
        await asyncio.sleep(20)
        mesh.missing = set(backlog)
        mesh.rate, mesh.backlog_lines, mesh.read_lines = options.graphite_rate, 0, 0
        replay = asyncio.create_task(mesh.command("replay", "--from", "1h", node=CONSUMERS[0]))
        stack.callback(replay.cancel)
    began = time.time()
    for site in SITES:
        stack.callback(asyncio.create_task(mesh.produce(site, 200)).cancel)
    await mesh.wait_for_backlog()
    seconds = time.time() - began
    utilization = mesh.read_lines / seconds / mesh.rate
    await asyncio.sleep(10)
    if options.benchmark == "replay":
        await asyncio.wait_for(replay, 120)

    rows = [["seconds to deliver the backlog", seconds], ["Graphite utilization", f"{utilization:.0%}"]]
    for site, title in zip(SITES, ["that site", "the other site"], strict=True):
        delays = mesh.delays[site].values()
        rows.append([f"fresh metric latency at {title}, median and maximum", f"{statistics.median(delays):.1f} s, {max(delays):.1f} s"])
    rows.append(["duplicates", mesh.backlog_lines - options.backlog])
    print(figures.table("", [f"{options.benchmark}, `{options.encoding}`, `max_rate: unlimited`", "measured"], rows))


async def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", choices=["drain", "replay"])
    parser.add_argument("broker", nargs="?")
    parser.add_argument("--login", default="packetboat")
    parser.add_argument("--passcode", default="sea:mail")
    parser.add_argument("--acks", default="end-to-end")
    parser.add_argument("--backlog", type=int, default=1_500_000)
    parser.add_argument("--graphite-rate", type=int, default=10_000)
    parser.add_argument("--encoding", choices=["columnar", "zstd", "plain"], default="columnar")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        if not options.broker:
            options.broker = str(await start_broker(stack))
            options.login = "guest"
            options.passcode = "guest"
        await drain(options, stack)


if __name__ == "__main__":
    asyncio.run(main())
