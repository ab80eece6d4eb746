#!/usr/bin/env python3
"""tag_cost.py BINARY: measures the CPU time and memory that a `tag` rule costs for a million series.

The agents take turns to accept one sample per series and deliver it to a hub. A row has the medians of the rounds.
"""

import contextlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from remote_write_speed import http, requests
from rule_cost import HOST, Agent, free_port, lines, waiting

SERIES, ROUNDS = 1_000_000, 7
RULES = {"rules": [{"tag": "**", "with": {"dc": "eu"}}]}
# The keys of the agent, and of its link.
CASES = {"no rules": ({}, {}), "on the agent": (RULES, {}), "on the link": ({}, RULES)}


class Site(Agent):
    def __init__(self, stack, listener, keys, link_keys):
        self.port, self.http, folder = free_port(), free_port(), stack.enter_context(tempfile.TemporaryDirectory())
        listen = {listener: f"{HOST}:{self.port}", "http": f"{HOST}:{self.http}"}
        agents = {"hub": {"listen": {"stomp": f"{HOST}:{free_port()}"}}, "site": {"listen": listen, "forward": {"to": "hub"} | link_keys} | keys}
        agents = {name: agent | {"host": HOST, "spool": {"dir": f"{folder}/{name}"}} for name, agent in agents.items()}
        topology = Path(folder, "topology.yaml")
        topology.write_text(json.dumps({"mesh": "bench", "agents": agents}))
        for name in agents:
            self.process = stack.enter_context(subprocess.Popen([sys.argv[1], "agent", name, "-t", topology], stderr=subprocess.DEVNULL))
            stack.callback(self.process.terminate)
        while waiting(self.http) is None:
            assert self.process.poll() is None, "the agent has ended"
            time.sleep(0.05)

    def send(self, load):
        if isinstance(load, bytes):
            return super().send(load)
        return [http(self.port, "/api/v1/write", body) for body in load]


for listener, generate in {"graphite": lambda: lines(SERIES, False), "remote_write": lambda: list(requests(SERIES, SERIES))}.items():
    with contextlib.ExitStack() as stack:
        sites = {name: Site(stack, listener, *case) for name, case in CASES.items()}
        loads = (generate() for _ in range(ROUNDS))
        rounds = [{name: sites[name].cost(load) for name in random.sample(list(CASES), len(CASES))} for load in loads]
        for name, site in sites.items():
            seconds = statistics.median(costs[name] for costs in rounds)
            ratio = statistics.median(costs[name] / costs["no rules"] for costs in rounds)
            print(f"{listener}, {name}: {seconds:.2f} CPU seconds ({ratio - 1:+.0%}), {site.peak_mib():.0f} MiB", flush=True)
