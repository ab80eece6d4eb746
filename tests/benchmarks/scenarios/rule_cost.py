#!/usr/bin/env python3
"""Measures the CPU time that rules cost, for `docs/benchmarks.md`.

    cargo build --profile dist && tests/benchmarks/scenarios/rule_cost.py target/dist/packetboat [OTHER_BINARY]

Each case has an agent that writes to a Graphite with `confirm: kernel`. The agents take turns with a million lines each, because
the speed of a shared machine changes within seconds. A row has the medians of the rounds, and of the ratios within each round.
The second case shows the error of the method. A second binary adds a row without rules, to compare two versions.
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
ROUNDS, LINES = 30, 1_000_000
# The number of series, and whether they come in another order each time.
LOADS = ((100_000, False), (1_000_000, False), (100_000, True))
IDLE = [{"drop": rf"regex \.debug{number}\.[0-9]+$"} for number in range(25)]
IDLE += [{"rename": rf"regex ^servers{number}\.([^.]+)\.cpu\.", "to": "cpu.$1."} for number in range(25)]
# The new names are as long as the old ones, so that they cost as much on their further way.
CASES = {
    "no rules": [],
    "no rules again": [],
    "50 expressions that change no name": IDLE,
    "the last one renames 1 %": [*IDLE[1:], {"rename": r"regex \.plugin(7)\.", "to": ".module$1."}],
    "the last one drops all": [*IDLE[1:], {"drop": r"regex ^collectd\."}],
    "the last one renames all": [*IDLE[1:], {"rename": r"regex ^collectd\.([^.]+)", "to": "machines.${1:upper}"}],
}


def lines(series, is_shuffled):
    chance, now = random.Random(1), int(time.time())
    names = [f"collectd.web{number // 100:03}.plugin{number % 100}.gauge-used" for number in range(series)]
    orders = ((at, chance.sample(names, series) if is_shuffled else names) for at in range(now - LINES // series, now))
    return "".join(f"{name} {chance.uniform(0, 1000):.2f} {at}\n" for at, order in orders for name in order).encode()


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


class Agent:
    def __init__(self, stack, binary, rules, sink):
        self.port, self.http, folder = free_port(), free_port(), stack.enter_context(tempfile.TemporaryDirectory())
        agent = {
            "listen": {"graphite": f"{HOST}:{self.port}", "http": f"{HOST}:{self.http}"},
            "spool": {"dir": folder},
            "forward": {"name": "graphite", "to": f"graphite://{HOST}:{sink}", "confirm": "kernel"},
        } | ({"rules": rules} if rules else {})
        topology = Path(folder, "topology.yaml")
        topology.write_text(json.dumps({"mesh": "bench", "agents": {"edge": agent}}))
        self.process = stack.enter_context(subprocess.Popen([binary, "agent", "edge", "-t", topology], stderr=subprocess.DEVNULL))
        stack.callback(self.process.terminate)
        while waiting(self.http) is None:
            assert self.process.poll() is None, "the agent has ended"
            time.sleep(0.05)

    def cpu_seconds(self):
        """Reads the clock that `clock_getcpuclockid` names. `/proc` counts only in steps of 10 ms."""
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def peak_mib(self):
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024

    def send(self, load):
        with socket.create_connection((HOST, self.port)) as producer:
            producer.sendall(load)
            producer.shutdown(socket.SHUT_WR)
            producer.recv(1)

    def cost(self, load):
        """The CPU seconds that it takes to carry `load`."""
        before = self.cpu_seconds()
        self.send(load)
        while waiting(self.http) != 0:
            time.sleep(0.02)
        return self.cpu_seconds() - before


def main(binary, *others):
    cases = {name: (binary, rules) for name, rules in CASES.items()} | {f"no rules, {other}": (other, []) for other in others}
    server = socket.create_server((HOST, 0))
    threading.Thread(target=graphite, args=(server,), daemon=True).start()
    for series, is_shuffled in LOADS:
        print(f"{series:,} series{', shuffled' * is_shuffled}")
        with contextlib.ExitStack() as stack:
            agents, load = {name: Agent(stack, *case, server.getsockname()[1]) for name, case in cases.items()}, lines(series, is_shuffled)
            rounds = [{name: agents[name].cost(load) for name in random.sample(list(cases), len(cases))} for _ in range(ROUNDS)]
            for name, agent in agents.items():
                seconds = statistics.median(costs[name] for costs in rounds)
                ratio = statistics.median(costs[name] / costs["no rules"] for costs in rounds)
                print(f"| {name} | {seconds:.3f} | {ratio:.3f} | {agent.peak_mib():.0f} |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
