#!/usr/bin/env python3
"""Measures the way to a distant Prometheus, beside vmagent.

    tests/bench remote-write 0 80 300

Each relay takes the same requests while the database is away, and stops. Then its folder is measured. For each round
trip in milliseconds, it starts on a copy of that folder and delivers to a new Prometheus. Both relays have their
default settings. Prometheus has a window, because the queues of vmagent mix up the order of a series.
"""

import argparse
import asyncio
import contextlib
import functools
import os
import random
import re
import shutil
import socket
import statistics
import struct
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import figures

PACKETBOAT = os.environ.get("PACKETBOAT_BINARY", "packetboat")
PROGRAMS = Path("/var/cache/packetboat-tests/testing/usr/bin")
# Prometheus' `max_samples_per_send`.
SAMPLES_PER_REQUEST = 2000
SERIES_PER_HOST = 100
# All samples are younger than this, so that Prometheus takes them in order without its window.
SPAN_MS = 40 * 60 * 1000


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, content):
    return bytes([number << 3 | 2]) + varint(len(content)) + content


def snappy(message):
    """One literal, which is valid and saves nothing."""
    return varint(len(message)) + b"\xfc" + struct.pack("<I", len(message) - 1) + message


@functools.cache
def labels(series):
    host, metric = divmod(series, SERIES_PER_HOST)
    name = ["node_cpu_seconds_total", "node_network_receive_bytes_total", "node_memory_bytes", "node_up"][metric % 4]
    pairs = [("__name__", name), ("device", f"d{metric // 4}"), ("instance", f"web{host:04}:9100"), ("job", "node")]
    return b"".join(field(1, field(1, key.encode()) + field(2, text.encode())) for key, text in pairs)


def value(series, scrape):
    cpu = round(series * 7.91 + scrape * 3 + random.uniform(0, 3), 2)
    received = series * 99_991 + scrape * 50_000 + random.randrange(50_000)
    return [cpu, received, 4096 * (10**6 + series + random.randrange(500)), 1][series % 4]


def requests(series, samples):
    names, scrapes, now_ms = list(map(labels, range(series))), samples // series, int(time.time() * 1000)
    for first in range(0, samples, SAMPLES_PER_REQUEST):
        entries = []
        for number in range(first, first + SAMPLES_PER_REQUEST):
            scrape, own = divmod(number, series)
            time_ms = now_ms - SPAN_MS + scrape * SPAN_MS // scrapes + own // SERIES_PER_HOST
            sample = b"\x09" + struct.pack("<d", value(own, scrape)) + b"\x10" + varint(time_ms)
            entries.append(field(1, names[own] + field(2, sample)))
        yield snappy(b"".join(entries))


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def http(port, path, body=None):
    headers = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"} if body else {}
    with urllib.request.urlopen(urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers)) as answer:
        return answer.read().decode()


@contextlib.contextmanager
def running(command, port, page):
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(OSError):
                    http(port, page)
                    break
                time.sleep(0.02)
            yield
        finally:
            process.terminate()


def packetboat(folder, port, database):
    page = free_port()
    (folder / "topology.yaml").write_text(f"""mesh: speed
self_metrics: off
agents:
  site:
    listen: {{ remote_write: 127.0.0.1:{port}, http: 127.0.0.1:{page} }}
    spool: {{ dir: {folder}/data }}
    forward: {{ name: central, to: "prometheus+http://127.0.0.1:{database}" }}
""")
    return running([PACKETBOAT, "agent", "site", "-t", folder / "topology.yaml"], page, "/metrics")


def vmagent(folder, port, database):
    to = f"-remoteWrite.url=http://127.0.0.1:{database}/api/v1/write"
    command = [PROGRAMS / "vmagent", f"-httpListenAddr=127.0.0.1:{port}", f"-remoteWrite.tmpDataPath={folder}/data", to]
    return running(command, port, "/health")


def prometheus(folder, port):
    (folder / "prometheus.yml").write_text("storage: { tsdb: { out_of_order_time_window: 1d } }")
    command = [PROGRAMS / "prometheus", f"--config.file={folder}/prometheus.yml", "--web.enable-remote-write-receiver"]
    command += [f"--storage.tsdb.path={folder}/tsdb", f"--web.listen-address=127.0.0.1:{port}"]
    return running(command, port, "/-/ready")


class Distance:
    """A proxy that delays the bytes of each direction by half of the round trip. It sets no limit to their rate."""

    def __init__(self):
        self.port, self.to, self.seconds = free_port(), None, 0
        threading.Thread(target=asyncio.run, args=[self.serve()], daemon=True).start()

    async def serve(self):
        await (await asyncio.start_server(self.carry, "127.0.0.1", self.port)).serve_forever()

    async def carry(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if self.to:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.to)
                with contextlib.closing(far_writer):
                    await asyncio.gather(self.delay(reader, far_writer), self.delay(far_reader, writer))

    async def delay(self, reader, writer):
        while data := await reader.read(1 << 20):
            asyncio.get_running_loop().call_later(self.seconds / 2, writer.write, data)
        await asyncio.sleep(self.seconds / 2)
        writer.close()


def total(page, pattern):
    return sum(map(float, re.findall(rf"^{pattern}\S* (\S+)$", page, re.MULTILINE)))


def store(relay, folder, bodies, distance):
    """Returns the bytes that the folder has grown by. vmagent writes a part of its queue only when it stops."""
    sizes, port, distance.to = [], free_port(), None
    for sent in [], bodies:
        with relay(folder, port, distance.port):
            for body in sent:
                http(port, "/api/v1/write", body)
        sizes.append(sum(file.stat().st_size for file in (folder / "data").rglob("*") if file.is_file()))
    return sizes[1] - sizes[0]


def deliver(relay, stored, samples, distance):
    """Returns the samples a second from the start of the relay, and its requests."""
    with tempfile.TemporaryDirectory() as name:
        folder, distance.to = Path(name), free_port()
        shutil.copytree(stored / "data", folder / "data", ignore=shutil.ignore_patterns("*.sock"))
        with prometheus(folder, distance.to):
            began, arrived = time.monotonic(), 0
            with relay(folder, free_port(), distance.port):
                while arrived < samples:
                    time.sleep(0.1)
                    page, seconds = http(distance.to, "/metrics"), time.monotonic() - began
                    arrived = total(page, "prometheus_tsdb_head_samples_appended_total")
                    assert seconds < 600, f"{relay.__name__} has delivered {arrived:.0f} of {samples}"
    return samples / seconds, total(page, r'prometheus_http_requests_total\{\S*handler="/api/v1/write"')


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("round_trips", type=int, nargs="+", metavar="MS")
    parser.add_argument("--series", type=int, default=20_000)
    parser.add_argument("--samples", type=int, default=3_000_000)
    parser.add_argument("--runs", type=int, default=3)
    options, distance = parser.parse_args(), Distance()
    random.seed(1)
    bodies = list(requests(options.series, options.samples))
    with tempfile.TemporaryDirectory() as name:
        folders = {relay: Path(name) / relay.__name__ for relay in (packetboat, vmagent)}
        sizes = []
        for relay, folder in folders.items():
            folder.mkdir()
            sizes.append(store(relay, folder, bodies, distance) / options.samples)

        rows = [["disk space, bytes per sample", *sizes]]
        for ms in options.round_trips:
            distance.seconds, runs = ms / 1000, {relay: [] for relay in folders}
            for relay in list(folders) * options.runs:
                runs[relay].append(deliver(relay, folders[relay], options.samples, distance))

            row = [f"samples per second at {ms} ms RTT"]
            for results in runs.values():
                rate, sent = map(statistics.median, zip(*results, strict=True))
                row.append(f"{figures.short(rate)} ({sent:.0f} requests)")
            rows.append(row)
    print(figures.table("", ["", "Packetboat", "vmagent"], rows))


if __name__ == "__main__":
    main()
