"""Measures the input for OTLP beside that of vmagent.

Both get the same requests with their links down, and translate names as Prometheus does. A connection waits for each answer.
"""

import argparse
import concurrent.futures
import http.client
import random
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import (
    ExportMetricsServiceRequest,
)
from remote_write_speed import total

VMAGENT = "/var/cache/packetboat-tests/testing/usr/bin/vmagent"
SERIES = 20_000
# Connections, points in a request, and whether some are histograms.
LOADS = [(8, 100, True), (64, 100, True), (8, 1000, True), (8, 10_000, True), (8, 1000, False), (8, 10_000, False)]
BOUNDS = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10]
TIME_NS = time.time_ns() - 1800 * 10**9


def attributes(pairs):
    return [{"key": key, "value": {"string_value": text}} for key, text in pairs.items()]


def resource(host, with_histograms):
    """A program with 100 points."""
    metrics = []
    for number in range(10):
        kind = "histogram" if with_histograms and number < 2 else "sum"
        points = []
        for route in range(10):
            counts = [random.randrange(1000) for _ in range(len(BOUNDS) + 1)]
            histogram = {"count": sum(counts), "sum": random.random(), "bucket_counts": counts, "explicit_bounds": BOUNDS}
            own = attributes({"http.route": f"/shop/{route}", "http.request.method": "GET", "url.scheme": "https"})
            point = {"attributes": own, "time_unix_nano": TIME_NS, "start_time_unix_nano": TIME_NS - 10**12}
            points.append(point | (histogram if kind == "histogram" else {"as_int": sum(counts)}))
        data = {"data_points": points, "aggregation_temporality": 2}
        metrics.append({"name": f"http.server.m{number}", "unit": "s", "description": "Duration of requests.", kind: data})
    own = attributes({"service.name": "shop", "service.instance.id": f"i{host}", "host.name": f"web{host}"})
    request = {"resource": {"attributes": own}, "scope_metrics": [{"metrics": metrics}]}
    return ExportMetricsServiceRequest(resource_metrics=[request]).SerializeToString()


def requests(points, with_histograms, rounds):
    hosts = [resource(host, with_histograms) for host in range(SERIES // 100)]
    times = [(TIME_NS + 10**10 * it).to_bytes(8, "little") for it in range(rounds)]
    parts = [host.replace(times[0], now) for now in times for host in hosts]
    return [b"".join(parts[first : first + points // 100]) for first in range(0, len(parts), points // 100)]


def reserved():
    port = socket.socket()
    port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    port.bind(("127.0.0.1", 0))
    return port, f"127.0.0.1:{port.getsockname()[1]}"


def send(address, path, bodies):
    connection = http.client.HTTPConnection(address, timeout=60)
    for body in bodies:
        connection.request("POST", path, body, {"Content-Type": "application/x-protobuf"})
        answer = connection.getresponse()
        assert (answer.status, answer.read()) == (200, b"")


def cpu_seconds(process):
    return sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().split()[13:15])) / 100


def measure(options, is_vmagent, connections, bodies):
    (own, address), (away, nobody), (own_page, page) = reserved(), reserved(), reserved()
    with own, away, own_page, tempfile.TemporaryDirectory() as folder:
        agent = f"listen: {{ otlp: {address}, http: {page} }}, spool: {{ dir: {folder}/a }}, "
        agent += f"forward: {{ name: p, to: 'prometheus+http://{nobody}' }}"
        Path(folder, "t.yaml").write_text(f"mesh: m\nagents: {{ a: {{ {agent} }} }}")
        command, path = [options.binary, "agent", "a", "-t", f"{folder}/t.yaml"], "/v1/metrics"
        counter = "packetboat_accepted_metrics_total"
        if is_vmagent:
            page, counter = address, "vmagent_rows_inserted_total"
            command = [VMAGENT, f"-httpListenAddr={address}", f"-remoteWrite.url=http://{nobody}/api/v1/write"]
            command += [f"-remoteWrite.tmpDataPath={folder}", "-opentelemetry.usePrometheusNaming"]
            path = "/opentelemetry" + path
        process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        try:
            time.sleep(1)
            began, before = time.monotonic(), cpu_seconds(process)
            with concurrent.futures.ThreadPoolExecutor(connections) as pool:
                list(pool.map(lambda it: send(address, path, bodies[it::connections]), range(connections)))
            points = options.rounds * SERIES
            rate, cpu = points / (time.monotonic() - began), (cpu_seconds(process) - before) / points * 1e6

            # A histogram point becomes several samples.
            with urllib.request.urlopen(f"http://{page}/metrics") as answer:
                samples = total(answer.read().decode(), counter)
            assert samples >= points, f"{counter} is {samples} after {points} points"
            return rate, cpu
        finally:
            process.kill()
            process.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=25, help=f"points per run for each of the {SERIES:,} series (%(default)s)")
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()

    print(f"Each run sends {options.rounds * SERIES:,} points. The vmagent result is in parentheses.\n")
    print("| connections | points per request | points per second | CPU seconds per million |\n|---|---|---|---|")
    for connections, points, with_histograms in LOADS:
        bodies = requests(points, with_histograms, options.rounds)
        runs = [measure(options, False, connections, bodies) + measure(options, True, connections, bodies) for _ in range(options.runs)]
        rate, cpu, other_rate, other_cpu = map(statistics.median, zip(*runs, strict=True))
        print(
            f"| {connections} | {points:,}, {'20% histograms' if with_histograms else 'only sums'} "
            f"| {round(rate, -3):,.0f} ({round(other_rate, -3):,.0f}; ratio {rate / other_rate:.2f}) "
            f"| {cpu:.2f} ({other_cpu:.2f}; ratio {cpu / other_cpu:.2f}) |",
            flush=True,
        )


if __name__ == "__main__":
    main()
