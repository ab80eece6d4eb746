#!/usr/bin/env python3
"""Measures the reference deployment beside vmagent. `tests/bench reference` builds and runs it.

    producers -> agent   -> WAN -> RabbitMQ -> two consumers -> Graphite stub      (once per variant)
    producers -> vmagent -> WAN -> vmagent

All sites get the same metrics at the same time. The topology sets neither `acks`, `encoding` nor `hold`.
The WAN has a 100 ms round trip. Each deployment has a second site, whose link is down while it gets the first metrics
of the run. At the end, that site delivers its backlog over 1 Mbit/s. A workload fails unless every metric arrives.

A WORKLOAD is collectd:RATE or node_exporter:RATE in metrics per second, or series:COUNT with one value per minute.
The workloads of a run share the broker and the machine. Standard error shows the process IDs after the warm-up.
"""

import argparse
import asyncio
import contextlib
import gc
import json
import statistics
import sys
import tempfile
import time
from array import array
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import figures
from everyday import PACKETBOAT, SLOW_BYTES_A_SECOND, FarEnd, Port, Relay, Vmagent
from rabbitmq import start_broker
from remote_write_speed import PROGRAMS
from wan import GraphiteReceiver, Receiver, VmagentTap, WanLink
from workloads import WORKLOADS, Workload

DEFAULT_WORKLOADS = ["collectd:20000", "series:1000000", "collectd:2000", "node_exporter:2000"]
MIN_WORKLOAD_SIZE = 1000
# For its first five minutes, an agent compacts held metrics as a sample for its spool estimate.
WARM_UP_SECONDS = 315
# A producer that is further behind its schedule no longer sends the stated rate.
MAX_PRODUCER_LAG_SECONDS = 2
SITES = ("live", "offline")
CONSUMERS = ("consumer-1", "consumer-2")
# The keys of the sites' links. If the sites hold nothing, the consumers keep their own copy of every metric.
VARIANTS: dict[str, dict[str, str]] = {
    "default": {},
    "no-hold": {"hold": "off"},
    "zstd": {"encoding": "zstd"},
    "plain": {"encoding": "plain"},
}

Results = dict[str, Any]


class Node(Relay):
    """An agent or a consumer. Each has its own topology file, because each reaches the broker at another address."""

    program = "Packetboat"
    counter = "packetboat_accepted_metrics_total"

    def __init__(self, folder: Path, name: str, far_end: FarEnd) -> None:
        super().__init__(folder, name, far_end)
        self.input = Port()
        self.topology = self.data.with_suffix(".yaml")
        if name in SITES:
            self.command = [PACKETBOAT, "agent", name, "-t", self.topology]
        else:
            self.command = [PACKETBOAT, "consumer", name, "-t", self.topology, "--dead-letters", self.data]


@dataclass
class Deployment:
    """Two sites, and the processes that receive their metrics on the other side of the WAN."""

    name: str
    live_site: Relay
    offline_site: Relay
    consumers: list[Relay]
    receiver: Receiver

    def usage(self) -> dict[str, float]:
        """Returns the totals so far, in CPU microseconds and bytes."""
        cpu, written, wire = self.live_site.used()
        return {
            "site_cpu": 1e6 * cpu,
            "receiver_cpu": 1e6 * sum(consumer.used()[0] for consumer in self.consumers),
            "written": written,
            "receiver_written": sum(consumer.used()[1] for consumer in self.consumers),
            "wire": wire,
            "wire_return": self.live_site.far_end.inbound_bytes,
        }


def packetboat_deployment(folder: Path, mesh: str, listener: str, variant: str, broker: Port) -> Deployment:
    link_keys = dict(VARIANTS[variant])
    if listener == "remote_write" and variant == "zstd":
        link_keys["encoding"] = "remote_write"

    folder.mkdir()
    graphite = GraphiteReceiver()
    live_site = Node(folder, "live", WanLink(broker))
    offline_site = Node(folder, "offline", WanLink(broker, SLOW_BYTES_A_SECOND))
    consumers = [Node(folder, name, graphite) for name in CONSUMERS]

    topology: dict[str, Any] = {"mesh": mesh, "queue": f"/queue/{mesh}", "agents": {}, "consumers": {}}
    for site in live_site, offline_site:
        topology["agents"][site.name] = {
            "listen": {listener: str(site.input), "http": str(site.page)},
            "spool": {"dir": str(site.data)},
            "forward": {"to": "mq"} | link_keys,
        }
    for consumer in consumers:
        topology["consumers"][consumer.name] = {"from": "mq", "graphite": [str(graphite)], "max_rate": "unlimited", "listen": {"http": str(consumer.page)}}

    for node in live_site, offline_site, *consumers:
        address = node.far_end if node.name in SITES else broker
        topology["brokers"] = {"mq": {"urls": [f"stomp://{address}"], "vhost": "/"}}
        node.topology.write_text(json.dumps(topology))

    name = ", ".join(["Packetboat", *(f"`{key}: {value}`" for key, value in link_keys.items())])
    return Deployment(name, live_site, offline_site, [*consumers], graphite)


def vmagent_deployment(folder: Path, listener: str) -> Deployment:
    hub = Vmagent(folder, "hub", FarEnd(), "remote_write")
    tap = VmagentTap(hub.input)
    live_site = Vmagent(folder, "live", WanLink(tap), listener)
    offline_site = Vmagent(folder, "offline", WanLink(tap, SLOW_BYTES_A_SECOND), listener)
    return Deployment("vmagent", live_site, offline_site, [hub], tap)


class Run:
    """One workload, sent to all deployments."""

    def __init__(self, workload: Workload, deployments: list[Deployment], max_backlog: int) -> None:
        self.workload = workload
        self.deployments = deployments
        self.max_backlog = max_backlog
        self.backlog = 0
        self.sent_hashes = array("q")
        self.probe_times: dict[int, float] = {}
        self.results: dict[str, Results] = {}
        for deployment in deployments:
            self.results[deployment.name] = {"workload": workload.title, "site": deployment.name, "duplicates": 0}

    def log(self, message: str) -> None:
        print(f"{self.workload.title}: {message}", file=sys.stderr, flush=True)

    async def start(self, stack: contextlib.ExitStack) -> None:
        for deployment in self.deployments:
            await deployment.receiver.open()
            await deployment.live_site.far_end.open()
            for relay in *deployment.consumers, deployment.live_site, deployment.offline_site:
                stack.callback(relay.kill)
                await relay.start()

        self.live_producer = await self.workload.connect([deployment.live_site for deployment in self.deployments])
        self.offline_producer = await self.workload.connect([deployment.offline_site for deployment in self.deployments])

        # Otherwise the producers would pause while Python searches all their series for garbage.
        gc.freeze()
        self.began = time.monotonic()
        self.reports = self.workload.reports(time.time())

    async def send_until(self, seconds: float) -> float:
        """Sends reports until this time after the start. Returns the longest delay behind the schedule."""
        max_lag = 0.0
        for report in self.reports:
            await asyncio.sleep(self.began + report.due - time.monotonic())
            max_lag = max(max_lag, time.monotonic() - self.began - report.due)

            if report.has_probe:
                sequence = len(self.probe_times) + 1
                report.metrics.insert(0, self.workload.probe(report.sender, sequence))
                self.probe_times[sequence] = time.monotonic()

            await self.live_producer.send(report.sender, report.metrics)
            self.sent_hashes.extend(map(hash, report.metrics))
            if self.backlog < self.max_backlog:
                await self.offline_producer.send(report.sender, report.metrics)
                self.backlog += len(report.metrics)

            if report.due >= seconds:
                break
        return max_lag

    async def measure_steady_state(self, warm_up: int, seconds: int) -> None:
        await self.send_until(warm_up)
        for deployment in self.deployments:
            consumers = " ".join(str(consumer.process.pid) for consumer in deployment.consumers)
            self.log(f"measuring {deployment.name}: site PID {deployment.live_site.process.pid}, receiver PIDs {consumers}")

        warm_up_metrics = len(self.sent_hashes)
        warm_up_probes = len(self.probe_times)
        usage_before = {deployment.name: deployment.usage() for deployment in self.deployments}
        arrived_before = {deployment.name: deployment.receiver.count for deployment in self.deployments}
        max_lag = await self.send_until(warm_up + seconds)
        if max_lag > MAX_PRODUCER_LAG_SECONDS:
            raise RuntimeError(f"the machine is too busy for {self.workload.title}: the producers fell {max_lag:.1f} s behind")

        for deployment in self.deployments:
            results = self.results[deployment.name]
            results["site_memory"] = deployment.live_site.proc("status", "VmHWM") / 1024

            # Metrics that a site is still buffering have not caused any traffic yet.
            sent = len(self.sent_hashes) - warm_up_metrics
            arrived = deployment.receiver.count - arrived_before[deployment.name]
            if not arrived:
                raise RuntimeError(f"{deployment.name} delivered nothing:\n{deployment.live_site.log.read_text()[-2000:]}")
            for figure, total in deployment.usage().items():
                metrics = sent if figure in ("site_cpu", "written") else arrived
                results[figure] = (total - usage_before[deployment.name][figure]) / metrics

        await self.verify_delivery(len(self.sent_hashes))
        for deployment in self.deployments:
            arrivals = deployment.receiver.probe_arrivals
            latencies = [arrivals[probe] - sent_at for probe, sent_at in self.probe_times.items() if probe > warm_up_probes]
            percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
            self.results[deployment.name] |= {"probes": len(latencies), "p50_ms": 1000 * percentiles[49], "p99_ms": 1000 * percentiles[98]}

    async def measure_catch_up(self) -> None:
        # A restart ends the reconnect backoff, so that all of a site's connections start together.
        for deployment in self.deployments:
            await deployment.offline_site.has_taken(self.backlog)
        await asyncio.gather(*(deployment.offline_site.stop() for deployment in self.deployments))

        for deployment in self.deployments:
            deployment.receiver.reset()
            await deployment.offline_site.far_end.open()
            await deployment.offline_site.start()
            self.log(f"catching up with {deployment.name}: PID {deployment.offline_site.process.pid}")

        await asyncio.gather(*map(self.time_catch_up, self.deployments))
        await self.verify_delivery(self.backlog)

    async def time_catch_up(self, deployment: Deployment) -> None:
        await self.wait_for_distinct(deployment, self.backlog)
        link = deployment.offline_site.far_end
        seconds = deployment.receiver.last_arrival - link.began
        self.results[deployment.name] |= {
            "backlog": self.backlog,
            "catch_up": self.backlog / seconds,
            "catch_up_wire": link.bytes / self.backlog,
            "link_utilization": (link.bytes - link.inbound_bytes) / seconds / SLOW_BYTES_A_SECOND,
        }

    async def wait_for_distinct(self, deployment: Deployment, count: int) -> None:
        receiver = deployment.receiver
        await receiver.wait_for(count, deployment.name)
        while receiver.count < (with_duplicates := count + receiver.duplicates()):
            await receiver.wait_for(with_duplicates, deployment.name)

    async def verify_delivery(self, count: int) -> None:
        """Waits for the first `count` metrics. Plaintext lines must reach Graphite unchanged."""
        # Comparing hashes blocks the event loop, so it must wait until no probe is in flight.
        for deployment in self.deployments:
            await deployment.receiver.wait_for(count, deployment.name)

        for deployment in self.deployments:
            await self.wait_for_distinct(deployment, count)
            receiver = deployment.receiver
            if not isinstance(receiver, GraphiteReceiver):
                continue

            self.results[deployment.name]["duplicates"] += receiver.count - count
            if self.workload.listener == "graphite":
                missing = set(self.sent_hashes[:count]).difference(receiver.line_hashes)
                if missing:
                    raise RuntimeError(f"{deployment.name}: {len(missing)} lines were lost or changed")


async def measure(number: int, options: argparse.Namespace, broker: Port) -> list[Results]:
    kind, size = options.workloads[number]
    workload = WORKLOADS[kind](size)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        deployments = []
        for variant in options.variants:
            mesh = f"bench{number}-{variant}"
            deployments.append(packetboat_deployment(folder / mesh, mesh, workload.listener, variant, broker))
        deployments.append(vmagent_deployment(folder, workload.listener))

        run = Run(workload, deployments, options.backlog)
        await run.start(stack)

        run.log(f"warming up for {options.warm_up} s, with logs in {folder}")
        await run.measure_steady_state(options.warm_up, options.seconds)
        if run.backlog:
            await run.measure_catch_up()
        return list(run.results.values())


def run_workload(number: int, options: argparse.Namespace, broker: Port) -> list[Results]:
    return asyncio.run(measure(number, options, broker))


def parse_workload(text: str) -> tuple[str, int]:
    kind, _, size = text.partition(":")
    if kind not in WORKLOADS or not size.isdecimal() or int(size) < MIN_WORKLOAD_SIZE:
        kinds = ", ".join(f"{name}:N" for name in WORKLOADS)
        raise argparse.ArgumentTypeError(f"invalid workload '{text}'; use one of {kinds}, where N is at least {MIN_WORKLOAD_SIZE}")
    return kind, int(size)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", type=parse_workload, metavar="WORKLOAD", help=f"({' '.join(DEFAULT_WORKLOADS)})")
    parser.add_argument(
        "--variant",
        dest="variants",
        action="append",
        choices=VARIANTS,
        help="may be repeated; zstd means remote_write for node_exporter (default and no-hold)",
    )
    parser.add_argument("--seconds", type=int, default=300, help="measured after the warm-up (%(default)s)")
    parser.add_argument("--warm-up", type=int, default=WARM_UP_SECONDS, metavar="SECONDS", help="(%(default)s)")
    parser.add_argument("--runs", type=int, default=1, help="the results are their medians (%(default)s)")
    parser.add_argument("--backlog", type=int, default=1_000_000, metavar="METRICS", help="at most; 0 skips the catch-up (%(default)s)")
    parser.add_argument("--json", action="store_true", help="JSON lines instead of the tables")

    options = parser.parse_args()
    if options.seconds < 5 or options.runs < 1:
        parser.error("--seconds must be at least 5, and --runs at least 1")
    options.workloads = options.workloads or [parse_workload(text) for text in DEFAULT_WORKLOADS]
    options.variants = list(dict.fromkeys(options.variants or ["default", "no-hold"]))
    return options


def run_all_workloads(options: argparse.Namespace) -> list[Results]:
    results = []
    with contextlib.ExitStack() as stack:
        broker = asyncio.run(start_broker(stack))
        pool = stack.enter_context(ProcessPoolExecutor(len(options.workloads)))
        futures = [pool.submit(run_workload, number, options, broker) for number in range(len(options.workloads))]
        for future in futures:
            results += future.result()
    return results


def combine_runs(runs: tuple[Results, ...]) -> Results:
    """Returns the medians of one deployment's figures, and the sum of its duplicates."""
    combined = dict(runs[0])
    for figure, value in runs[0].items():
        if not isinstance(value, str):
            combined[figure] = statistics.median(results[figure] for results in runs)
    combined["duplicates"] = sum(results["duplicates"] for results in runs)
    return combined


def main() -> None:
    options = parse_options()
    lines = [{"machine": figures.machine(PACKETBOAT, PROGRAMS), "seconds": options.seconds, "runs": options.runs}]

    runs = []
    for number in range(options.runs):
        runs.append(run_all_workloads(options))
        print(f"run {number + 1} of {options.runs}: {json.dumps(runs[-1])}", file=sys.stderr, flush=True)
    lines += map(combine_runs, zip(*runs, strict=True))

    print("\n".join(map(json.dumps, lines)) if options.json else figures.reference(lines))


if __name__ == "__main__":
    main()
