#!/usr/bin/env python3
"""Measures the reference deployment end to end, beside a RabbitMQ shovel. `tests/bench shovel` builds and runs it.

    producer -> Packetboat agent           -> EU RabbitMQ -> two consumers -> Graphite stub
    producer -> site RabbitMQ and a shovel -> EU RabbitMQ -> two consumers -> Graphite stub

The producer sends persistent STOMP messages with 500 collectd lines, as fast as it gets receipts. The runs alternate,
and the table has the medians. All programs use loopback.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import statistics
import tempfile
import time
from pathlib import Path

import figures
import fleet
from everyday import HOST, PACKETBOAT, WAIT_SECONDS, FarEnd, Port, Proxy
from rabbitmq import RabbitMq, Server, start_epmd

LINES_PER_MESSAGE = 500
# The producer sends this many messages ahead of their receipts.
WINDOW = 200
MEASUREMENTS = [
    "metrics per second, end to end",
    "CPU seconds per million at the site",
    "CPU seconds per million at the EU broker",
    "peak memory at the site, MiB",
    "bytes per metric on the WAN",
]


class Graphite(FarEnd):
    lines = 0

    async def answer(self, reader, _):
        while data := await reader.read(1 << 20):
            self.lines += data.count(b"\n")


class Node(Server):
    program = "Packetboat"

    def __init__(self, folder, queue, name, broker, graphite, encoding):
        """The agent `us` or a consumer. Each has its own topology file, because only the agent uses the proxy."""
        super().__init__(folder, f"{queue}-{name}", broker)
        ports = {node: Port() for node in ("us", "c1", "c2")}
        agent = {"listen": {"stomp": str(ports["us"])}, "spool": {"dir": str(self.data)}, "forward": {"to": "eu", "encoding": encoding}}
        mesh = {
            "mesh": queue,
            "queue": f"/queue/{queue}",
            "self_metrics": "off",
            "brokers": {"eu": {"urls": [f"stomp://{broker}"], "vhost": "/", "acks": "end-to-end"}},
            "agents": {"us": agent},
            "consumers": {it: {"from": "eu", "graphite": [str(graphite)], "max_rate": "unlimited", "listen": {"http": str(ports[it])}} for it in ("c1", "c2")},
        }
        self.input, topology = ports[name], self.data.with_suffix(".yaml")
        topology.write_text(json.dumps(mesh))
        role = ["agent", name] if name == "us" else ["consumer", name, "--dead-letters", self.data]
        self.command = [PACKETBOAT, *role, "-t", topology]


async def produce(port, queue, bodies, messages):
    reader, writer = await asyncio.open_connection(HOST, port.number)
    writer.write(b"CONNECT\naccept-version:1.2\nhost:/\n\n\0")
    await reader.readuntil(b"\0")
    for number, body in zip(range(messages + WINDOW), itertools.cycle(bodies)):
        if number >= WINDOW:
            frame = await reader.readuntil(b"\0")
            assert frame.lstrip().startswith(b"RECEIPT"), frame
        if number < messages:
            head = f"SEND\ndestination:/queue/{queue}\npersistent:true\nreceipt:{number}\ncontent-length:{len(body)}\n\n"
            writer.write(head.encode() + body + b"\0")
            await writer.drain()
    writer.close()


async def run(queue, site, eu, graphite, bodies, messages):
    """Returns the values of `MEASUREMENTS`."""
    lines = messages * LINES_PER_MESSAGE
    expected, began, before = graphite.lines + lines, time.monotonic(), [site.used(), eu.used()]
    await produce(site.input, queue, bodies, messages)
    while graphite.lines < expected:
        assert time.monotonic() < began + WAIT_SECONDS, f"{expected - graphite.lines} metrics have not arrived"
        await asyncio.sleep(0.01)
    seconds = time.monotonic() - began
    # The last acknowledgements and deletions count towards the CPU time.
    await asyncio.sleep(3)
    assert graphite.lines == expected, f"{graphite.lines - expected} duplicates have arrived, which could hide a loss"
    (site_cpu, _, wire), (eu_cpu, *_) = ([(end - start) / lines for start, end in zip(first, it.used())] for first, it in zip(before, (site, eu)))
    return lines / seconds, site_cpu * 1e6, eu_cpu * 1e6, site.proc("status", "VmHWM") / 1024, wire


async def measure(options, stack):
    async def start(server):
        stack.callback(server.kill)
        await server.start()
        return server

    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    graphite = await Graphite().open()
    epmd = start_epmd(stack)
    eu = await start(RabbitMq(folder, "eu", None, epmd))
    eu.far_end = graphite
    sites = {
        "agent": await start(Node(folder, "agent", "us", await Proxy(eu.input).open(), graphite, options.encoding)),
        "shovel": await start(RabbitMq(folder, "us", await Proxy(eu.amqp).open(), epmd)),
    }
    for queue, name in itertools.product(sites, ("c1", "c2")):
        await start(Node(folder, queue, name, eu.input, graphite, options.encoding))
    lines = (line for sender in fleet.senders("collectd", 20_000) for line in sender.report(time.time()))
    bodies = [b"".join(body) for body in zip(*[lines] * LINES_PER_MESSAGE)]
    rows = {queue: [] for queue in sites}
    for _, (queue, site) in itertools.product(range(options.runs), sites.items()):
        rows[queue].append(await run(queue, site, eu, graphite, bodies, options.metrics // LINES_PER_MESSAGE))

    medians = []
    for index, name in enumerate(MEASUREMENTS):
        medians.append([name, *(statistics.median(values[index] for values in runs) for runs in rows.values())])
    print(figures.table("", ["", f"Packetboat agent, `{options.encoding}`", "RabbitMQ with a shovel"], medians))


async def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--metrics", type=int, default=5_000_000, help="per run")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--encoding", choices=["columnar", "zstd", "plain"], default="columnar")
    with contextlib.ExitStack() as stack:
        await measure(parser.parse_args(), stack)


if __name__ == "__main__":
    asyncio.run(main())
