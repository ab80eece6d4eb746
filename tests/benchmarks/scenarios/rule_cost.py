#!/usr/bin/env python3
"""Measures the CPU time that rules cost.

Each case has an agent that writes to a Graphite with `confirm: kernel`. The agents take turns with a million lines each, because
the speed of a shared machine changes within seconds. A row has the medians of the rounds, and of the ratios within each round.
The second case shows the error of the method. A second binary adds a row without rules, to compare two versions.
"""

import argparse
import contextlib
import json
import random
import socket
import statistics
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import figures

HOST = "127.0.0.1"
LINES = 1_000_000
# The number of series, and whether they come in another order each time.
LOADS = ((100_000, False), (1_000_000, False), (100_000, True))
IDLE = [{"drop": rf"regex \.debug{number}\.[0-9]+$"} for number in range(25)]
IDLE += [{"rename": rf"regex ^servers{number}\.([^.]+)\.cpu\.", "to": "cpu.$1."} for number in range(25)]
# The new names are as long as the old ones, so that they cost as much on their further way.
CASES = {
    "no rules": [],
    "no rules (control)": [],
    "change no names": IDLE,
    "rename 1%": [*IDLE[1:], {"rename": r"regex \.plugin(7)\.", "to": ".module$1."}],
    "drop all": [*IDLE[1:], {"drop": r"regex ^collectd\."}],
    "rename all": [*IDLE[1:], {"rename": r"regex ^collectd\.([^.]+)", "to": "machines.${1:upper}"}],
}


def lines(series, is_shuffled, count=LINES):
    chance, now = random.Random(1), int(time.time())
    names = [f"collectd.web{number // 100:03}.plugin{number % 100}.gauge-used" for number in range(series)]
    orders = ((at, chance.sample(names, series) if is_shuffled else names) for at in range(now - count // series, now))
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


def link_lines(http, account):
    """The metrics in an `account` of the agent's links, or None while the agent does not answer."""
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{HOST}:{http}/status.json") as answer:
        return sum(link[account]["lines"] for link in json.load(answer)["spool"]["links"])
    return None


def waiting(http):
    return link_lines(http, "backlog")


class MeasuredProcess:
    process: subprocess.Popen[bytes]

    def cpu_seconds(self):
        """Reads the clock that `clock_getcpuclockid` names. `/proc` counts only in steps of 10 ms."""
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def peak_mib(self):
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


class Agent(MeasuredProcess):
    def __init__(self, stack, binary, rules, sink, **keys):
        self.port, self.http, folder = free_port(), free_port(), stack.enter_context(tempfile.TemporaryDirectory())
        agent = {
            "listen": {"graphite": f"{HOST}:{self.port}", "http": f"{HOST}:{self.http}"},
            "spool": {"dir": folder},
            "forward": {"name": "graphite", "to": f"graphite://{HOST}:{sink}", "confirm": "kernel", "max_rate": "unlimited"},
            **keys,
        } | ({"rules": rules} if rules else {})
        topology = Path(folder, "topology.yaml")
        topology.write_text(json.dumps({"mesh": "bench", "self_metrics": "off", "agents": {"edge": agent}}))
        self.process = stack.enter_context(subprocess.Popen([binary, "agent", "edge", "-t", topology], stderr=subprocess.DEVNULL))
        stack.callback(self.process.terminate)
        while waiting(self.http) is None:
            assert self.process.poll() is None, "the agent has ended"
            time.sleep(0.05)

    def send(self, load):
        with socket.create_connection((HOST, self.port)) as producer:
            producer.sendall(load)
            producer.shutdown(socket.SHUT_WR)
            producer.recv(1)

    def cost(self, load, expected):
        """The CPU seconds that it takes to carry `load`. Fails unless the `expected` number of metrics is delivered."""
        delivered_before, cpu_before = link_lines(self.http, "delivered"), self.cpu_seconds()
        self.send(load)
        while waiting(self.http) != 0:
            assert self.process.poll() is None, "the agent has ended"
            time.sleep(0.02)
        seconds = self.cpu_seconds() - cpu_before

        delivered = link_lines(self.http, "delivered") - delivered_before
        assert delivered == expected, f"the agent delivered {delivered} metrics instead of {expected}"
        return seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("others", nargs="*", metavar="OTHER_BINARY")
    parser.add_argument("--rounds", type=int, default=30)
    options = parser.parse_args()

    cases = {name: (options.binary, rules) for name, rules in CASES.items()} | {f"no rules, {other}": (other, []) for other in options.others}
    server = socket.create_server((HOST, 0))
    threading.Thread(target=graphite, args=(server,), daemon=True).start()

    head = ["CPU seconds per million (ratio), peak memory"]
    rows = {name: [name] for name in cases}
    for series, is_shuffled in LOADS:
        head.append(f"{series:,} series{', shuffled' * is_shuffled}")
        with contextlib.ExitStack() as stack:
            agents, load = {name: Agent(stack, *case, server.getsockname()[1]) for name, case in cases.items()}, lines(series, is_shuffled)
            expected = dict.fromkeys(cases, LINES) | {"drop all": 0}
            rounds = [{name: agents[name].cost(load, expected[name]) for name in random.sample(list(cases), len(cases))} for _ in range(options.rounds)]
            for name, agent in agents.items():
                seconds = statistics.median(costs[name] for costs in rounds)
                ratio = statistics.median(costs[name] / costs["no rules"] for costs in rounds)
                rows[name].append(f"{seconds:.2f} ({ratio:.2f}), {agent.peak_mib():.0f} MiB")
    print(figures.table("", head, rows.values()))
    print("The link has `max_rate: unlimited`.")


if __name__ == "__main__":
    main()
