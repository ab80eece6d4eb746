#!/usr/bin/env python3
"""Measures every input and output, beside vmagent where it has that protocol. `tests/bench inputs` builds and runs it.

In each row, all relays get the same metrics at the same time, with their default settings. They forward them to a remote
write stub, unless the row names another output. vmagent has no STOMP input, so it gets the script's metrics as plaintext.
A burst keeps both cores busy, so there the relays take turns. A row fails unless every metric arrives. The row `commands`
times the commands that a user waits for.
"""

import argparse
import asyncio
import contextlib
import gc
import itertools
import json
import multiprocessing
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import figures
import input_peers as peers
from everyday import HOST, PACKETBOAT, WAIT_SECONDS, Port, Relay
from input_commands import measure_fsync, time_commands
from input_formats import generate_samples
from input_rows import BURST_METRICS, POLLED_TARGETS, ROWS, Row
from remote_write_speed import PROGRAMS

# At the low rate, every series has had its first value by then.
WARM_UP_SECONDS = 11
# Together, this many rows leave most of two cores idle.
ROWS_PER_TURN = 7
SHARDS = 12
POLL_INTERVAL = "10s"
# A polled target repeats its values after this many polls.
DISTINCT_PAGES = 8

Results = dict[str, Any]


class Certificate:
    """A self-signed certificate for the loopback address."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "cert.pem"
        self.key = folder / "cert.key"
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj", "/CN=bench"]
        command += ["-addext", f"subjectAltName=IP:{HOST}", "-addext", "basicConstraints=CA:FALSE", "-out", self.file, "-keyout", self.key]
        subprocess.run(command, check=True, capture_output=True)

    def client_context(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.file)

    def server_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(self.file, self.key)
        return context


class MeasuredRelay(Relay):
    """A relay with its own producer or polled targets, and its own stubs."""

    def __init__(self, folder: Path, name: str, row: Row, peer: type, messages: list[bytes], certificate: Certificate) -> None:
        if row.output.startswith("remote_write"):
            self.stubs = [peers.RemoteWriteStub(certificate.server_context() if row.output.endswith("+tls") else None)]
        else:
            self.stubs = [peers.GraphiteStub() for _ in range(SHARDS if row.output == "ring" else 1)]
        super().__init__(folder, name, self.stubs[0])

        self.row = row
        self.certificate = certificate
        self.has_tls_input = row.input.endswith("+tls")
        self.input = self.data.with_suffix(".sock") if row.input == "unix" else Port()
        self.targets = []
        self.producer = None
        if issubclass(peer, peers.Exporter):
            self.targets = [peer(messages[number::POLLED_TARGETS], row.metrics_per_message) for number in range(POLLED_TARGETS)]
        else:
            self.producer = peer(self.input, certificate.client_context() if self.has_tls_input else None)
        self.produced = 0
        self.response_times = []

    def sent(self) -> int:
        return self.produced + sum(target.samples for target in self.targets)

    async def delivered(self) -> int:
        return sum(stub.samples for stub in self.stubs)

    async def taken(self) -> int:
        """Only checks that the relay has started."""
        _, writer = await asyncio.open_connection(HOST, self.page.number)
        writer.close()
        return 0

    async def open(self, stack: contextlib.ExitStack) -> None:
        for server in *self.stubs, *self.targets:
            await server.open()
        stack.callback(self.kill)
        await self.start()
        if self.producer:
            await self.producer.open()

    async def produce(self, messages: list[bytes], began: float) -> None:
        for number, message in enumerate(messages):
            await asyncio.sleep(began + number * self.row.metrics_per_message / self.row.rate - time.monotonic())
            sent_at = time.monotonic()
            await self.producer.send(message)
            self.response_times.append(time.monotonic() - sent_at)
            self.produced += self.row.metrics_per_message

    async def measure(self, messages: list[bytes], began: float, seconds: int) -> Results:
        async with asyncio.TaskGroup() as tasks:
            if self.producer:
                tasks.create_task(self.produce(messages, began))

            await asyncio.sleep(began + WARM_UP_SECONDS - time.monotonic())
            cpu_before, written_before, _ = self.used()
            sent_before = self.sent()
            self.response_times.clear()

            await asyncio.sleep(began + WARM_UP_SECONDS + seconds - time.monotonic())
            cpu, written, _ = self.used()
            metrics = self.sent() - sent_before

        if metrics < 0.9 * seconds * self.row.rate:
            raise RuntimeError(f"{self.row.title}: {self.name} got only {metrics / seconds:.0f} metrics per second")
        await self.has_counted(self.delivered, self.sent())

        results = self.usage_per_metric(cpu - cpu_before, written - written_before, metrics)
        if self.producer and self.producer.waits:
            results["response_ms"] = 1000 * statistics.median(self.response_times)
        return results

    async def measure_burst(self, messages: list[bytes]) -> Results:
        cpu_before, written_before, _ = self.used()
        for message in messages:
            await self.producer.send(message)
            # Let the stub read.
            await asyncio.sleep(0)
        await self.has_counted(self.delivered, BURST_METRICS)

        cpu, written, _ = self.used()
        return self.usage_per_metric(cpu - cpu_before, written - written_before, BURST_METRICS)

    def usage_per_metric(self, cpu_seconds: float, written_bytes: int, metrics: int) -> Results:
        return {"cpu": 1e6 * cpu_seconds / metrics, "written": written_bytes / metrics, "memory": self.proc("status", "VmHWM") / 1024}


class Agent(MeasuredRelay):
    program = "Packetboat"

    def configure(self, binary: str) -> None:
        agent = {"listen": {"http": str(self.page)}, "spool": {"dir": str(self.data)}, "forward": self.link()}
        if self.targets:
            agent["poll"] = {self.row.input: list(map(str, self.targets)), "every": POLL_INTERVAL}
        else:
            agent["listen"][self.row.input] = str(self.input)
        if self.has_tls_input:
            agent["tls"] = {"cert": str(self.certificate.file), "key": str(self.certificate.key)}

        agents = {"site": agent}
        topology = self.data.with_suffix(".yaml")
        self.command = [binary, "agent", "site", "-t", topology]
        self.hub = None
        if self.row.output == "agent":
            self.hub = Hub(self.data.parent, f"{self.name}-hub", self.stubs[0], [binary, "agent", "hub", "-t", topology])
            agents["hub"] = self.hub.keys
        topology.write_text(json.dumps({"mesh": "inputs", "agents": agents}))

    def link(self) -> Results:
        match self.row.output:
            case "remote_write":
                return {"name": "database", "to": f"prometheus+http://{self.far_end}"}
            case "remote_write+tls":
                return {"name": "database", "to": f"prometheus+https://{self.far_end}", "tls": {"ca": str(self.certificate.file)}}
            case "graphite":
                return {"name": "database", "to": f"graphite://{self.far_end}"}
            case "ring":
                return {"graphite": {"ring": [f"{stub}:{number}" for number, stub in enumerate(self.stubs)]}}
            case _:
                return {"to": "hub"}

    async def open(self, stack: contextlib.ExitStack) -> None:
        if self.hub:
            stack.callback(self.hub.kill)
            await self.hub.start()
        await super().open(stack)


class Hub(Relay):
    """An agent between the measured agent and its stub."""

    program = "Packetboat"
    counter = "packetboat_accepted_metrics_total"

    def __init__(self, folder: Path, name: str, stub: peers.GraphiteStub, command: list) -> None:
        super().__init__(folder, name, stub)
        self.command = command
        forward = {"name": "database", "to": f"graphite://{stub}"}
        self.keys = {"listen": {"stomp": str(Port()), "http": str(self.page)}, "spool": {"dir": str(self.data)}, "forward": forward}


class Vmagent(MeasuredRelay):
    program = "vmagent"

    def configure(self) -> None:
        self.command = [PROGRAMS / "vmagent", f"-remoteWrite.tmpDataPath={self.data}", "-opentelemetry.usePrometheusNaming"]
        if self.row.input in ("graphite", "stomp"):
            self.command.append(f"-graphiteListenAddr={self.input}")
        else:
            self.page = self.input
        self.command.append(f"-httpListenAddr={self.page}")

        if self.has_tls_input:
            self.command += ["-tls", f"-tlsCertFile={self.certificate.file}", f"-tlsKeyFile={self.certificate.key}"]
        if self.row.output.endswith("+tls"):
            self.command += [f"-remoteWrite.url=https://{self.far_end}/api/v1/write", f"-remoteWrite.tlsCAFile={self.certificate.file}"]
        else:
            self.command.append(f"-remoteWrite.url=http://{self.far_end}/api/v1/write")

        if self.targets:
            config = self.data.with_suffix(".yaml")
            job = {"job_name": "pods", "scrape_interval": POLL_INTERVAL, "static_configs": [{"targets": list(map(str, self.targets))}]}
            config.write_text(json.dumps({"scrape_configs": [job]}))
            self.command.append(f"-promscrape.config={config}")


def generate_messages(row: Row, options: argparse.Namespace) -> list[bytes]:
    # The timestamps end in the past, so that no relay holds a sample back.
    metrics = BURST_METRICS if row.is_burst else (WARM_UP_SECONDS + options.seconds + 1) * row.rate
    samples = generate_samples(options.seed, time.time() - metrics / row.rate, row.rate, row.has_new_names)

    count = metrics // row.metrics_per_message
    if issubclass(row.peer, peers.Exporter):
        count = DISTINCT_PAGES * POLLED_TARGETS
    return [row.encode(list(itertools.islice(samples, row.metrics_per_message))) for _ in range(count)]


async def measure(name: str, options: argparse.Namespace, barrier: threading.Barrier, stack: contextlib.ExitStack) -> list[Results]:
    row = ROWS[name]
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    certificate = Certificate(folder)
    messages = generate_messages(row, options)
    gc.freeze()

    relays = []
    for program, binary in options.binaries.items():
        relays.append(Agent(folder, program, row, row.peer, messages, certificate))
        relays[-1].configure(binary)
    if row.vmagent_peer:
        relays.append(Vmagent(folder, "vmagent", row, row.vmagent_peer, messages, certificate))
        relays[-1].configure()

    # Generating messages keeps a core busy, so no row may start before all have theirs.
    barrier.wait(10 * WAIT_SECONDS)
    for relay in relays:
        await relay.open(stack)
    print(f"{name}: " + ", ".join(f"{relay.name} has PID {relay.process.pid}" for relay in relays), file=sys.stderr, flush=True)

    if row.is_burst:
        results = [await relay.measure_burst(messages) for relay in relays]
    else:
        # The relays take turns, so that none runs on the caches that another has just warmed up or evicted.
        began = time.monotonic()
        offset = row.metrics_per_message / row.rate / len(relays)
        results = await asyncio.gather(*(relay.measure(messages, began + number * offset, options.seconds) for number, relay in enumerate(relays)))
    return [{"row": name, "program": relay.name} | own for relay, own in zip(relays, results, strict=True)]


def run_row(name: str, options: argparse.Namespace, barrier: threading.Barrier) -> list[Results]:
    # The relays are killed before the event loop closes, or they would reconnect to its stubs.
    with asyncio.Runner() as runner, contextlib.ExitStack() as stack:
        return runner.run(measure(name, options, barrier, stack))


def run_once(options: argparse.Namespace) -> list[Results]:
    steady_rows = [name for name in options.rows if name in ROWS and not ROWS[name].is_burst]
    turns = list(itertools.batched(steady_rows, ROWS_PER_TURN, strict=False))
    turns += [(name,) for name in options.rows if name in ROWS and ROWS[name].is_burst]

    results = []
    for names in turns:
        with multiprocessing.Manager() as manager, ProcessPoolExecutor(len(names)) as pool:
            barrier = manager.Barrier(len(names))
            for future in [pool.submit(run_row, name, options, barrier) for name in names]:
                results += future.result()

    if "commands" in options.rows:
        results.append({"row": "fsync", "program": "fsync"} | measure_fsync())
        for program, binary in options.binaries.items():
            results += [{"row": command, "program": program, "ms": ms} for command, ms in time_commands(binary, options.seed).items()]
    return results


def combine_runs(runs: list[list[Results]]) -> list[Results]:
    """Returns the median of each figure. A ratio to vmagent is computed within each run first."""
    values = defaultdict(lambda: defaultdict(list))
    for run in runs:
        vmagent_cpu = {result["row"]: result["cpu"] for result in run if result["program"] == "vmagent"}
        for result in run:
            own = values[result["row"], result["program"]]
            for figure in result.keys() - {"row", "program"}:
                own[figure].append(result[figure])
            if result["row"] in vmagent_cpu:
                own["ratio"].append(result["cpu"] / vmagent_cpu[result["row"]])

    combined = []
    for (name, program), own in values.items():
        description = {"title": ROWS[name].title, "rate": None if ROWS[name].is_burst else ROWS[name].rate} if name in ROWS else {}
        combined.append({"row": name, "program": program} | description | {figure: statistics.median(all) for figure, all in own.items()})
    return combined


def parse_options() -> argparse.Namespace:
    all_rows = [*ROWS, "commands"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", choices=all_rows, metavar="ROW", help=", ".join(all_rows))
    parser.add_argument("--seed", type=int, default=1, help="determines the names and the values (%(default)s)")
    parser.add_argument("--seconds", type=int, default=20, help="measured after the warm-up (%(default)s)")
    parser.add_argument("--runs", type=int, default=1, help="the results are their medians (%(default)s)")
    parser.add_argument("--baseline", metavar="BINARY", help="also measures this binary, in the same runs")
    parser.add_argument("--json", action="store_true", help="JSON lines instead of the tables")

    options = parser.parse_args()
    if options.seconds < 1 or options.seconds % 10 or options.runs < 1:
        parser.error("--seconds must be a multiple of the poll interval, which is 10, and --runs at least 1")
    options.rows = options.rows or all_rows
    options.binaries = {"Packetboat": PACKETBOAT} | ({"baseline": options.baseline} if options.baseline else {})
    return options


def main() -> None:
    options = parse_options()
    lines = [{"machine": figures.machine(PACKETBOAT, PROGRAMS), "seconds": options.seconds, "runs": options.runs}]
    lines += combine_runs([run_once(options) for _ in range(options.runs)])
    print("\n".join(map(json.dumps, lines)) if options.json else figures.inputs(lines))


if __name__ == "__main__":
    main()
