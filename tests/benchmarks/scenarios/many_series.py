#!/usr/bin/env python3
"""Measures a site with many series beside vmagent. `tests/bench series` builds and runs it.

Hosts send the collectd traffic of `everyday.py` once per minute, each report in one write. All relays get the same
metrics in real time. The warm-up counts only for memory and spool size. The hubs buffer all that they receive.
"""

import argparse
import asyncio
import contextlib
import tempfile
import time
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import figures
import fleet
from everyday import Agent, FarEnd, Lines, Proxy, Vmagent, in_turns

INTERVAL = 60
CONNECTIONS = 500
# Generating millions of values per minute would take a core, so every 211th host has the same values. Such hosts are
# further apart than any compressor looks back.
DISTINCT_HOSTS = 211


class Template(fleet.Plaintext):
    """Generates reports with placeholders for the host and the timestamp."""

    @staticmethod
    def name(recorded, _):
        return recorded

    def next_report(self):
        readings = [self.report(0) for _ in range(INTERVAL // fleet.INTERVAL)]
        return b"".join(readings[0]).replace(b" 0\n", b" TIME\n")


def host_report(host: int, reports: list[bytes], now: float) -> bytes:
    """Fills in the placeholders for one host. `reports` has one report per template."""
    name = b"%s%d_example_net" % ((b"web", b"db", b"cache")[host % 3], host * 7919 % 1_000_003)
    return reports[host % DISTINCT_HOSTS].replace(b"HOST", name).replace(b"TIME", b"%d" % now)


async def relays_in(folder):
    """Returns the relays that get their metrics from other relays, and those that get them from the hosts."""
    ours, theirs = Agent(folder, "hub", FarEnd(), "stomp", None), Vmagent(folder, "hub", FarEnd(), "remote_write")
    return [ours, theirs], [
        Agent(folder, "link up", await Proxy(ours.input).open(), "graphite", "hub"),
        Vmagent(folder, "link up", await Proxy(theirs.input).open(), "graphite"),
        Agent(folder, "link down", FarEnd(), "graphite", "hub"),
        Vmagent(folder, "link down", FarEnd(), "graphite"),
    ]


async def play(rounds, hosts, connections):
    """Sends the `rounds` of reports, with the hosts spread evenly across the interval."""
    began = time.monotonic()
    for number, reports in enumerate(rounds):
        for host in range(hosts):
            await asyncio.sleep(began + (number + host / hosts) * INTERVAL - time.monotonic())
            report = host_report(host, reports, time.time())
            for connection in in_turns(connections[host % CONNECTIONS]):
                connection.sendall(report)


async def measure(size, options, stack):
    """Returns the results for `size` series, by program and relay name."""
    series = fleet.recording("collectd")
    templates = [Template(number, series) for number in range(DISTINCT_HOSTS)]
    rounds = [[it.next_report() for it in templates] for _ in range(options.warm_up_minutes + options.minutes)]
    hosts = round(size / len(series))
    hubs, sites = await relays_in(Path(stack.enter_context(tempfile.TemporaryDirectory())))
    relays = hubs + sites
    for relay in relays:
        stack.callback(relay.kill)
        await relay.start()
    connections = [deque(Lines.connect(site.input) for site in sites) for _ in range(CONNECTIONS)]
    await play(rounds[:options.warm_up_minutes], hosts, connections)
    before = [relay.used() for relay in relays]
    await play(rounds[options.warm_up_minutes:], hosts, connections)
    after = [relay.used() for relay in relays]

    sent, counted = (hosts * len(series) * count for count in (len(rounds), options.minutes))
    for relay in relays:
        await relay.has_taken(sent)

    results = {}
    for relay, first, last in zip(relays, before, after, strict=True):
        cpu, _, wire = ((end - start) / counted for start, end in zip(first, last, strict=True))
        memory = relay.proc("status", "VmHWM") / 1024
        # The file of known series does not grow with the backlog.
        stored = (await relay.stop() - sum(file.stat().st_size for file in relay.data.glob("series.bin"))) / sent
        results[relay.program, relay.name] = {"cpu": cpu * 1e6, "memory": memory, "wire": wire, "stored": stored}
    return results


def run_size(size, options):
    with contextlib.ExitStack() as stack:
        return asyncio.run(measure(size, options, stack))


def print_table(results_by_size, head, columns):
    """Prints one row per size. Each column is a relay name and a figure."""
    rows = []
    for size, results in results_by_size.items():
        row = [f"{size:,}"]
        for relay, figure in columns:
            ours = figures.short(results["Packetboat", relay][figure])
            theirs = figures.short(results["vmagent", relay][figure])
            row.append(f"{ours} ({theirs})")
        rows.append(row)
    print(figures.table("", ["series", *head], rows), end="")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--series", type=int, nargs="+", default=[2_000_000], help="several sizes run at the same time")
    parser.add_argument("--warm-up-minutes", type=int, default=2)
    parser.add_argument("--minutes", type=int, default=8, help="measured after the warm-up")
    options = parser.parse_args()

    with ProcessPoolExecutor(len(options.series)) as pool:
        futures = {size: pool.submit(run_size, size, options) for size in options.series}
        results = {size: future.result() for size, future in futures.items()}

    print("The vmagent result is in parentheses.\n")
    relays = ["link up", "link down", "hub"]
    for figure, title in ("cpu", "CPU seconds per million"), ("memory", "peak memory in MiB"):
        print_table(results, [f"{title}, link to a hub", "link down", "hub"], [(relay, figure) for relay in relays])
    print_table(results, ["bytes per metric to a hub", "on disk, link down"], [("link up", "wire"), ("link down", "stored")])


if __name__ == "__main__":
    main()
