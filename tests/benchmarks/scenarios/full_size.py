#!/usr/bin/env python3
"""Takes a spool of the default size through its life: fill, restart, replay an hour, lower the limit, drain.

Prints the duration, the slowest receipt and the peak memory of each phase. A probe requests a receipt 20 times per second.
It needs 5 GiB in TMPDIR. PACKETBOAT_BINARY names the program.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import re
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path
from typing import ClassVar

PACKETBOAT = os.environ.get("PACKETBOAT_BINARY", "packetboat")
HOST = "127.0.0.1"
DEFAULT_MIB = 4096
# One hour at 10,000 metrics per second.
HOUR = 36_000_000
WAIT_SECONDS = 1800


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def until(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.02)
    raise TimeoutError


def reports():
    """Half of the series are counters. The others have random names, or filling the spool would take billions of lines."""
    now = int(time.time())
    for number in range(100):
        lines = []
        for series in range(5000):
            lines.append(f"web{series // 50}.if{series % 50}.octets {series * 999_983 + number * 7919} {now + number}\n")
            lines.append(f"trace.{random.getrandbits(384):x} {random.random()} {now + number}\n")
        yield "".join(lines).encode()


class Graphite(socketserver.BaseRequestHandler):
    # Several threads append to this, which needs no lock.
    line_counts: ClassVar[list[int]] = []

    def handle(self):
        with contextlib.suppress(OSError):
            while data := self.request.recv(1 << 20):
                self.line_counts.append(data.count(b"\n"))


class Agent:
    def __init__(self, folder, graphite):
        self.folder, self.graphite, self.process = folder, graphite, None
        self.stomp, self.plaintext, self.http, self.nowhere = free_ports(4)

    def configure(self, mib, is_link_up):
        listen = {"stomp": self.stomp, "graphite": self.plaintext, "http": self.http}
        to = f"graphite://{HOST}:{self.graphite if is_link_up else self.nowhere}"
        edge = {
            "listen": {name: f"{HOST}:{port}" for name, port in listen.items()},
            "spool": {"dir": str(self.folder / "spool"), "max_size": f"{mib}MiB", "when_full": "drop_oldest"},
            "forward": {"name": "out", "to": to, "max_rate": "unlimited", "hold": {"for": "24h"}},
        }
        (self.folder / "topology.yaml").write_text(json.dumps({"mesh": "bench", "agents": {"edge": edge}}))
        if self.process:
            self.process.send_signal(signal.SIGHUP)

    def start(self):
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen([PACKETBOAT, "agent", "edge", "-t", self.folder / "topology.yaml"], stderr=log)
        until(self.spool)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def spool(self):
        with urllib.request.urlopen(f"http://{HOST}:{self.http}/status.json") as response:
            return json.load(response)["spool"]

    def lines(self, account):
        return self.spool()["links"][0][account]["lines"]

    def probe(self, stop, latencies):
        with socket.create_connection((HOST, self.stomp)) as connection:
            frame = b"CONNECT\naccept-version:1.2\nhost:/\n\n\0"
            while not latencies or not stop.wait(0.05):
                began = time.monotonic()
                connection.sendall(frame)
                assert connection.recv(4096).lstrip().startswith((b"CONNECTED", b"RECEIPT"))
                latencies.append(time.monotonic() - began)
                frame = b"SEND\ndestination:/queue/graphite\nreceipt:1\n\nprobe 1\n\0"

    @contextlib.contextmanager
    def phase(self, name):
        proc, stop, latencies, began = Path(f"/proc/{self.process.pid}"), threading.Event(), [], time.monotonic()
        (proc / "clear_refs").write_text("5")
        probe = threading.Thread(target=self.probe, args=(stop, latencies), daemon=True)
        probe.start()
        yield
        assert probe.is_alive(), "the probe failed"
        stop.set()
        probe.join()
        peak_kib = int(re.search(r"VmHWM:\s*(\d+)", (proc / "status").read_text())[1])
        print(
            f"| {name} | {time.monotonic() - began:.0f} s | {1000 * max(latencies):.0f} ms | {peak_kib >> 10} MiB "
            f"| {self.lines('backlog'):,} | {self.lines('held'):,} |",
            flush=True,
        )


def measure(agent, mib):
    traffic = itertools.cycle(list(reports()))
    print("| phase, with `max_rate: unlimited` | duration | slowest receipt | peak memory | backlog afterwards | held afterwards |\n|---|---|---|---|---|---|")
    with agent.phase(f"fill {mib:,} MiB at full speed"), socket.create_connection((HOST, agent.plaintext)) as connection:
        while agent.lines("dropped_spool_limit") == 0:
            for report in itertools.islice(traffic, 10):
                connection.sendall(report)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
    agent.stop()
    began = time.monotonic()
    agent.start()
    print(f"| start with the full spool | {1000 * (time.monotonic() - began):.0f} ms | – | – | – | – |", flush=True)
    with agent.phase("deliver and hold"):
        agent.configure(mib, is_link_up=True)
        until(lambda: agent.lines("held") >= HOUR * mib // DEFAULT_MIB)
        agent.configure(mib, is_link_up=False)
        time.sleep(5)
    with agent.phase("replay the held metrics"):
        expected_backlog = agent.lines("backlog") + agent.lines("held")
        # The full spool evicted the first held metrics, so the command reports a partial replay and exits with 1.
        subprocess.run([PACKETBOAT, "spool", "replay", "--dir", agent.folder / "spool", "--from", "1h"], check=False, stdout=sys.stderr)
        assert agent.lines("backlog") >= 0.99 * expected_backlog, "the held metrics were not replayed"
    with agent.phase("halve the limit"):
        agent.configure(mib // 2, is_link_up=False)
        until(lambda: agent.spool()["used_bytes"] >> 20 < mib // 2)
    with agent.phase("drain"):
        agent.configure(mib // 2, is_link_up=True)
        # The probe keeps a few lines in flight.
        until(lambda: agent.lines("backlog") < 500)
    subprocess.run([PACKETBOAT, "spool", "verify", "--dir", agent.folder / "spool"], check=True, stdout=sys.stderr)
    delivered = agent.lines("delivered")
    assert sum(Graphite.line_counts) >= delivered, f"Graphite lacks some of the {delivered} delivered metrics"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=DEFAULT_MIB, help="the spool size (%(default)s)")
    mib = parser.parse_args().mib
    if mib < 32:
        parser.error("--mib must be at least 32, because the limit is halved and a spool needs 16 MiB")

    with tempfile.TemporaryDirectory() as folder, socketserver.ThreadingTCPServer((HOST, 0), Graphite) as graphite:
        threading.Thread(target=graphite.serve_forever, daemon=True).start()
        agent = Agent(Path(folder), graphite.server_address[1])
        agent.configure(mib, is_link_up=False)
        try:
            agent.start()
            measure(agent, mib)
        finally:
            agent.stop()


if __name__ == "__main__":
    main()
