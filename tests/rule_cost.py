#!/usr/bin/env python3
"""Measures the CPU time that rules cost, for `docs/performance.md`.

    cargo build --profile dist && tests/rule_cost.py target/dist/packetboat [OTHER_BINARY]

An agent takes 5 million lines of 10,000 series, and writes them to a Graphite with `confirm: kernel`.
The cases take turns, and each row is the median of its runs.
A second binary adds a row without rules, to compare two versions.
"""

import contextlib
import json
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

HOST = "127.0.0.1"
RUNS, SERIES, STEPS, REPEATS = 7, 10_000, 100, 5
IDLE = [{"drop": f"collectd.*.debug{number}.**"} for number in range(25)]
IDLE += [{"rename": f"servers{number}.*.cpu.**", "to": "cpu.$1.$2"} for number in range(25)]
CASES = {
    "no rules": [],
    "50 rules that change no name": IDLE,
    "the last of 50 drops 1 % of the metrics": [*IDLE[1:], {"drop": "collectd.*.plugin7.**"}],
    "the last of 50 renames 1 %": [*IDLE[1:], {"rename": "collectd.*.plugin7.**", "to": "seven.$1.$2"}],
    "the last of 50 renames all": [*IDLE[1:], {"rename": "collectd.**", "to": "hosts.$1"}],
}


def lines():
    chance, now = random.Random(1), int(time.time())
    names = [f"collectd.web{series // 100:03}.plugin{series % 100}.gauge-used" for series in range(SERIES)]
    return "".join(f"{name} {chance.uniform(0, 1000):.2f} {now - STEPS + step}\n" for step in range(STEPS) for name in names).encode()


def free_port():
    with socket.create_server((HOST, 0)) as server:
        return server.getsockname()[1]


def graphite(server):
    def read(connection):
        with connection, contextlib.suppress(OSError):
            while connection.recv(1 << 20):
                pass

    while True:
        threading.Thread(target=read, args=(server.accept()[0],), daemon=True).start()


def waiting(http):
    """The metrics in the spool, or None while the agent does not answer."""
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{HOST}:{http}/status.json") as answer:
        return sum(link["backlog"]["lines"] for link in json.load(answer)["spool"]["links"])
    return None


def run(binary, rules, load, sink):
    """The CPU seconds for a million lines, and the peak memory in MiB."""
    port, http = free_port(), free_port()
    with tempfile.TemporaryDirectory() as folder:
        agent = {
            "listen": {"graphite": f"{HOST}:{port}", "http": f"{HOST}:{http}"},
            "spool": {"dir": folder},
            "forward": {"name": "graphite", "to": f"graphite://{HOST}:{sink}", "confirm": "kernel"},
        } | ({"rules": rules} if rules else {})
        topology = Path(folder, "topology.yaml")
        topology.write_text(json.dumps({"mesh": "bench", "agents": {"edge": agent}}))
        with subprocess.Popen([binary, "agent", "edge", "-t", topology], stderr=subprocess.DEVNULL) as process:
            while waiting(http) is None:
                assert process.poll() is None, "the agent has ended"
                time.sleep(0.05)
            with socket.create_connection((HOST, port)) as producer:
                for _ in range(REPEATS):
                    producer.sendall(load)
                producer.shutdown(socket.SHUT_WR)
                producer.recv(1)
            while waiting(http) != 0:
                time.sleep(0.1)
            own = Path(f"/proc/{process.pid}")
            ticks = sum(map(int, (own / "stat").read_text().split()[13:15]))
            peak = int((own / "status").read_text().split("VmHWM:")[1].split()[0])
            process.terminate()
    return ticks / 100 / (SERIES * STEPS * REPEATS / 1e6), peak / 1024


def main(binary, *others):
    cases = {name: (binary, rules) for name, rules in CASES.items()} | {f"no rules, {other}": (other, []) for other in others}
    server, load = socket.create_server((HOST, 0)), lines()
    threading.Thread(target=graphite, args=(server,), daemon=True).start()
    rounds = [{name: run(*case, load, server.getsockname()[1]) for name, case in cases.items()} for _ in range(RUNS)]
    for name in cases:
        seconds, memory = (statistics.median(figures[name][part] for figures in rounds) for part in (0, 1))
        ratio = statistics.median(figures[name][0] / figures["no rules"][0] for figures in rounds)
        print(f"| {name} | {seconds:.3f} | {ratio:.2f} | {memory:.0f} |")


if __name__ == "__main__":
    main(*sys.argv[1:])
