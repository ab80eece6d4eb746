#!/usr/bin/env python3
"""Measures the CPU time and memory that a `tag` rule costs.

The agents take turns to accept one sample per series and deliver it to a hub. A row has the medians of the rounds.
"""

import argparse
import contextlib
import json
import random
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import figures
from remote_write_speed import http, requests
from rule_cost import HOST, Agent, free_port, lines, waiting

RULES = {"rules": [{"tag": "**", "with": {"dc": "eu"}}]}
# The keys of the agent, and of its link.
CASES = {"no rules": ({}, {}), "on the agent": (RULES, {}), "on the link": ({}, RULES)}


class Site(Agent):
    def __init__(self, stack, binary, listener, keys, link_keys):
        self.port, self.http, folder = free_port(), free_port(), stack.enter_context(tempfile.TemporaryDirectory())
        listen = {listener: f"{HOST}:{self.port}", "http": f"{HOST}:{self.http}"}
        agents = {"hub": {"listen": {"stomp": f"{HOST}:{free_port()}"}}, "site": {"listen": listen, "forward": {"to": "hub"} | link_keys} | keys}
        agents = {name: agent | {"host": HOST, "spool": {"dir": f"{folder}/{name}"}} for name, agent in agents.items()}
        topology = Path(folder, "topology.yaml")
        topology.write_text(json.dumps({"mesh": "bench", "self_metrics": "off", "agents": agents}))
        for name in agents:
            self.process = stack.enter_context(subprocess.Popen([binary, "agent", name, "-t", topology], stderr=subprocess.DEVNULL))
            stack.callback(self.process.terminate)
        while waiting(self.http) is None:
            assert self.process.poll() is None, "the agent has ended"
            time.sleep(0.05)

    def send(self, load):
        if isinstance(load, bytes):
            return super().send(load)
        return [http(self.port, "/api/v1/write", body) for body in load]


def measure(listener, options, stack):
    """Returns one table cell per case."""
    sites = {name: Site(stack, options.binary, listener, *case) for name, case in CASES.items()}
    rounds = []
    for _ in range(options.rounds):
        if listener == "graphite":
            load = lines(options.series, False, options.series)
        else:
            load = list(requests(options.series, options.series))
        rounds.append({name: sites[name].cost(load, options.series) for name in random.sample(list(CASES), len(CASES))})

    cells = []
    for name, site in sites.items():
        seconds = statistics.median(costs[name] for costs in rounds)
        ratio = statistics.median(costs[name] / costs["no rules"] for costs in rounds)
        cells.append(f"{seconds * 1e6 / options.series:.2f} ({ratio:.2f}), {site.peak_mib():.0f} MiB")
    return cells


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--series", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()

    rows = []
    for listener, title in ("graphite", "Graphite lines"), ("remote_write", "remote write"):
        with contextlib.ExitStack() as stack:
            rows.append([title, *measure(listener, options, stack)])
    print(figures.table("", ["CPU seconds per million (ratio), peak memory", *CASES], rows))


if __name__ == "__main__":
    main()
