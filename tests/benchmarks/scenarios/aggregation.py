#!/usr/bin/env python3
"""Measures aggregation beside carbon-c-relay and vmagent. `tests/bench aggregate` builds and runs it.

Each host reports 100 Graphite series per interval. The relays sum each series over the hosts of a cluster, and forward
only the sums. All relays get the same lines in real time. CPU time is the median of the intervals after the first, which
is listed separately because it fills the caches. Every result is compared with the sum of the values that were sent.

An agent without aggregates forwards all inputs instead. `--baseline` adds the same row for another binary.
"""

import argparse
import contextlib
import itertools
import json
import math
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

import figures
from remote_write_speed import PACKETBOAT, PROGRAMS, http
from rule_cost import HOST, Agent, MeasuredProcess, free_port, graphite

SERIES_PER_HOST = 100
# Every 211th host has the same values, so that generating them does not compete with the relays for the CPU.
DISTINCT_HOSTS = 211
CONNECTIONS = 20
WAIT_SECONDS = 5
# vmagent assigns points to buckets by arrival time, so nothing is sent in this fraction at each end of an interval.
QUIET_FRACTION = 0.05


class Server(MeasuredProcess):
    """A program that accepts metrics on `port`."""

    def __init__(self, stack, command, port):
        self.port = port
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(self.process.kill)

        while self.process.poll() is None:
            with contextlib.suppress(OSError), socket.create_connection((HOST, port)):
                return
            time.sleep(0.05)
        sys.exit(f"{command[0]} exited at startup with status {self.process.returncode}")


class GraphiteRecorder:
    """Receives the results of one relay as Graphite lines."""

    def __init__(self):
        self.server = socket.create_server((HOST, 0))
        self.port = self.server.getsockname()[1]
        self.lines = []
        threading.Thread(target=self.accept_connections, daemon=True).start()

    def accept_connections(self):
        while True:
            threading.Thread(target=self.read_lines, args=(self.server.accept()[0],), daemon=True).start()

    def read_lines(self, connection):
        with connection, connection.makefile() as lines, contextlib.suppress(OSError):
            for line in lines:
                self.lines.append(line)

    def points(self):
        for line in self.lines.copy():
            if not line.startswith("carbon."):
                name, value, timestamp = line.split()
                yield name, int(timestamp), float(value)


class VictoriaMetrics(Server):
    """Receives the results of vmagent, which cannot write Graphite lines."""

    def __init__(self, stack, folder):
        port = free_port()
        flags = [f"-httpListenAddr={HOST}:{port}", f"-storageDataPath={folder}/database", "-loggerLevel=ERROR"]
        super().__init__(stack, [PROGRAMS / "victoria-metrics", *flags], port)

    def points(self):
        http(self.port, "/internal/force_flush")
        for line in http(self.port, '/api/v1/export?match[]={__name__!=""}').splitlines():
            series = json.loads(line)
            for time_ms, value in zip(series["timestamps"], series["values"], strict=True):
                yield series["metric"]["__name__"], time_ms // 1000, value


def start_packetboat(stack, interval, sink_port):
    aggregate = {
        "match": "servers.*.*.*",
        "every": f"{interval}s",
        "wait": f"{WAIT_SECONDS}s",
        "outputs": {"sum": "clusters.$1.$3"},
        "timestamp": "end",
        "keep_inputs": False,
    }
    return Agent(stack, PACKETBOAT, [], sink_port, aggregates=[aggregate])


def start_carbon_c_relay(stack, folder, interval, sink_port):
    port = free_port()
    configuration = folder / "relay.conf"
    configuration.write_text(rf"""listen type linemode {HOST}:{port} proto tcp;
cluster sink forward {HOST}:{sink_port};
aggregate ^servers\.([^.]+)\.[^.]+\.(.+)
    every {interval} seconds expire after {interval + WAIT_SECONDS} seconds timestamp at end of bucket
    compute sum write to clusters.\1.\2
    send to sink stop;
""")
    # One worker avoids lock contention, and `-s` turns the relay's own statistics off.
    return Server(stack, ["carbon-c-relay", "-f", configuration, "-s", "-w", "1"], port)


def start_vmagent(stack, folder, interval, sink_port):
    # The `graphite` action avoids a regular expression. Without `match`, no filter runs before it.
    rename = {"action": "graphite", "match": "servers.*.*.*", "labels": {"__name__": "clusters.${1}.${3}"}}
    aggregate = {"interval": f"{interval}s", "input_relabel_configs": [rename], "outputs": ["sum_samples"], "keep_metric_names": True}
    configuration = folder / "aggregates.yaml"
    configuration.write_text(json.dumps([aggregate]))

    port = free_port()
    flags = [
        f"-graphiteListenAddr={HOST}:{port}",
        f"-httpListenAddr={HOST}:{free_port()}",
        f"-streamAggr.config={configuration}",
        f"-remoteWrite.url=http://{HOST}:{sink_port}/api/v1/write",
        f"-remoteWrite.tmpDataPath={folder}/vmagent",
        "-loggerLevel=ERROR",
    ]
    return Server(stack, [PROGRAMS / "vmagent", *flags], port)


class IntervalTraffic:
    """The reports of all hosts in one interval, and their sums."""

    def __init__(self, seed, options):
        self.hosts = options.series // SERIES_PER_HOST
        self.clusters = options.outputs // SERIES_PER_HOST

        generator = random.Random(seed)
        values = [[generator.randrange(1, 100_000) / 100 for _ in range(SERIES_PER_HOST)] for _ in range(DISTINCT_HOSTS)]
        self.templates = [b"".join(b"servers.HOST.requests_%d %.2f TIME\n" % point for point in enumerate(row)) for row in values]

        self.sums = {}
        for cluster in range(self.clusters):
            rows = [values[host % DISTINCT_HOSTS] for host in range(cluster, self.hosts, self.clusters)]
            for metric, column in enumerate(zip(*rows, strict=True)):
                self.sums[f"clusters.cluster{cluster}.requests_{metric}"] = math.fsum(column)

    def send(self, start, interval, connections):
        """Spreads the hosts evenly across the interval. Each item of `connections` has one socket per relay."""
        for host in range(self.hosts):
            due = start + interval * (QUIET_FRACTION + (1 - 2 * QUIET_FRACTION) * host / self.hosts)
            name = b"cluster%d.web%05d" % (host % self.clusters, host)
            report = self.templates[host % DISTINCT_HOSTS].replace(b"HOST", name).replace(b"TIME", b"%d" % due)

            sleep_until(due)
            sockets = connections[host % CONNECTIONS]
            for connection in random.sample(sockets, len(sockets)):
                connection.sendall(report)

        if time.time() > start + interval:
            sys.exit("the relays did not keep up with the input; use an idle machine, or a longer --interval")


def sleep_until(unix_time):
    time.sleep(max(0, unix_time - time.time()))


def send_all_intervals(relays, options, stack):
    """Returns each relay's CPU seconds at the interval boundaries, and the expected sums by name and timestamp."""
    intervals = [IntervalTraffic(seed, options) for seed in range(1 + options.rounds)]
    connections = [[stack.enter_context(socket.create_connection((HOST, relay.port))) for relay in relays.values()] for _ in range(CONNECTIONS)]

    start = math.ceil(time.time() / options.interval) * options.interval
    sleep_until(start)
    cpu_readings = {name: [relay.cpu_seconds()] for name, relay in relays.items()}

    expected = {}
    for traffic in intervals:
        traffic.send(start, options.interval, connections)
        end = start + options.interval
        expected.update({(name, end): value for name, value in traffic.sums.items()})

        sleep_until(end)
        for name, relay in relays.items():
            cpu_readings[name].append(relay.cpu_seconds())
        start = end
    return cpu_readings, expected


def count_errors(sink, expected, deadline):
    """Waits until the `deadline` for all results, and counts the incorrect ones by kind."""
    points = list(sink.points())
    while len(points) < len(expected) and time.time() < deadline:
        time.sleep(1)
        points = list(sink.points())

    last_timestamp = max(timestamp for _, timestamp in expected)
    received = defaultdict(list)
    for name, timestamp, value in points:
        # vmagent writes zeros after the input has stopped.
        if timestamp <= last_timestamp or value != 0:
            received[name, timestamp].append(value)

    errors = Counter()
    for key in expected.keys() | received.keys():
        if key not in received:
            errors["missing"] += 1
        elif key not in expected:
            errors["unexpected"] += 1
        elif not all(math.isclose(value, expected[key]) for value in received[key]):
            errors["wrong"] += 1
    return errors


def measure(options, stack):
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    sinks = {"Packetboat": GraphiteRecorder(), "carbon-c-relay": GraphiteRecorder(), "vmagent": VictoriaMetrics(stack, folder)}
    discarding_sink = socket.create_server((HOST, 0))
    threading.Thread(target=graphite, args=(discarding_sink,), daemon=True).start()

    relays = {
        "Packetboat": start_packetboat(stack, options.interval, sinks["Packetboat"].port),
        "carbon-c-relay": start_carbon_c_relay(stack, folder, options.interval, sinks["carbon-c-relay"].port),
        "vmagent": start_vmagent(stack, folder, options.interval, sinks["vmagent"].port),
        "Packetboat without aggregates": Agent(stack, PACKETBOAT, [], discarding_sink.getsockname()[1]),
    }
    if options.baseline:
        relays["baseline without aggregates"] = Agent(stack, options.baseline, [], discarding_sink.getsockname()[1])

    cpu_readings, expected = send_all_intervals(relays, options, stack)

    # carbon-c-relay delays each output series by a random part of an interval.
    deadline = time.time() + options.interval + 3 * WAIT_SECONDS
    errors = {name: count_errors(sink, expected, deadline) for name, sink in sinks.items()}

    rows = []
    for name, relay in relays.items():
        first_cost, *costs = ((after - before) * 1e6 / options.series for before, after in itertools.pairwise(cpu_readings[name]))
        cpu = f"{statistics.median(costs):.2f} ({min(costs):.2f} to {max(costs):.2f})"

        verdict = None
        if name in errors:
            verdict = ", ".join(f"{count:,} {kind}" for kind, count in sorted(errors[name].items())) or "all correct"
        rows.append([name, cpu, f"{first_cost:.2f}", relay.peak_mib(), verdict])

    head = ["relay", "CPU seconds per million points (range)", "first interval", "peak memory in MiB", f"{len(expected):,} results"]
    print(figures.table("", head, rows), end="")
    if errors["Packetboat"]:
        sys.exit("the results of Packetboat are incorrect")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--series", type=int, default=1_000_000, help="input series (1000000)")
    parser.add_argument("--outputs", type=int, default=10_000, help="output series (10000)")
    parser.add_argument("--interval", type=int, default=40, metavar="SECONDS", help="the length of a bucket (40)")
    parser.add_argument("--rounds", type=int, default=5, help="the intervals after the first (5)")
    parser.add_argument("--baseline", metavar="BINARY", help="another Packetboat binary, which runs without aggregates")
    options = parser.parse_args()

    if options.series % SERIES_PER_HOST or options.outputs % SERIES_PER_HOST or not 0 < options.outputs <= options.series:
        parser.error(f"--series and --outputs must be positive multiples of {SERIES_PER_HOST}, with no more outputs than series")
    if options.interval < 1 or options.rounds < 1:
        parser.error("--interval and --rounds must be at least 1")
    if not shutil.which("carbon-c-relay"):
        sys.exit("carbon-c-relay is missing; run: sudo tests/tools/install packages")

    with contextlib.ExitStack() as stack:
        measure(options, stack)


if __name__ == "__main__":
    main()
