#!/usr/bin/env python3
"""Measures the reference deployment beside vmagent, over links that are bad at the packet level. It needs root.

    producers -> agent   -> packet link -> RabbitMQ -> two consumers -> Graphite stub
    producers -> vmagent -> packet link -> vmagent

All cases run at the same time, and get the same 2,000 collectd metrics per second. Each site has its own network
namespace and link. After a warm-up on a clean link, the fault lasts for --seconds. The links are then repaired, and the
benchmark fails unless Packetboat delivers every line. `tests/bench bad-link` builds and runs it.
"""

import argparse
import asyncio
import contextlib
import ctypes
import gc
import json
import os
import random
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from array import array
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import figures
import packet_link
from everyday import PACKETBOAT, FarEnd, Lines, Port, Relay, Vmagent
from rabbitmq import start_broker
from reference import CONSUMERS, MAX_PRODUCER_LAG_SECONDS, Node
from remote_write_speed import PROGRAMS, http, total
from wan import GraphiteReceiver, Receiver, VmagentTap
from workloads import Collectd

METRICS_PER_SECOND = 2000
WARM_UP_SECONDS = 30
SAMPLE_SECONDS = 0.25
# A catch-up has ended once no more than this many seconds' worth of metrics are missing.
CAUGHT_UP_SECONDS = 5
# The metrics that are on their way when the fault ends have this long to arrive.
IN_TRANSIT_SECONDS = 3
FIREWALL_RESET_SECONDS = 120

Results = dict[str, Any]


@dataclass
class Case:
    """One row of the table."""

    title: str
    # Fields of `packet_link.Conditions`.
    conditions: dict[str, float] = field(default_factory=dict)
    seeds: int = 1
    up_seconds_per_minute: int = 60
    has_forgetful_firewall: bool = False
    # The link is down for the first half of the fault, and the measurement starts when it returns.
    is_catch_up: bool = False
    has_bbr: bool = False
    # Keys of the site's link. A case that has any runs without vmagent.
    link_keys: dict[str, str] = field(default_factory=dict)

    def has_default_pace(self) -> bool:
        """The pace that protects Graphite would hide the link's own limit."""
        return not self.is_catch_up and not self.link_keys and self.conditions.get("bits_per_second", 1e6) >= 1e6


LONG_AND_LOSSY = {"round_trip_seconds": 0.6, "loss": 0.1}
THIN = {"bits_per_second": 256e3, "queue_seconds": 4}
MEGABIT = {"bits_per_second": 1e6, "queue_seconds": 2}
CASES = {
    "clean": Case("clean"),
    "mtu": Case("MTU black hole at 1,280 bytes", {"mtu": 1280}),
    "firewall": Case("a firewall forgets its connections every 2 min", has_forgetful_firewall=True),
    "intermittent": Case("2 Mbit/s, up for 5 s per minute", {"bits_per_second": 2e6}, seeds=3, up_seconds_per_minute=5),
    "unpaced": Case("the same with `max_rate: unlimited`", {"bits_per_second": 2e6}, seeds=3, up_seconds_per_minute=5, link_keys={"max_rate": "unlimited"}),
    "loss": Case("20% loss", {"loss": 0.2}, seeds=3),
    "long": Case("600 ms, 10% loss", LONG_AND_LOSSY),
    "bbr": Case("600 ms, 10% loss, BBR", LONG_AND_LOSSY, has_bbr=True),
    "queue": Case("16 kbit/s behind an 8 s queue", {"bits_per_second": 16e3, "queue_seconds": 8}),
    "thin": Case("catch-up over 256 kbit/s", THIN, is_catch_up=True),
    "max-rate": Case("the same with `max_rate: 5000/s`", THIN, is_catch_up=True, link_keys={"max_rate": "5000/s"}),
    "megabit": Case("catch-up over 1 Mbit/s", MEGABIT, is_catch_up=True),
    "budget": Case("the same with `max_bandwidth: 600kbit/s`", MEGABIT, is_catch_up=True, link_keys={"max_bandwidth": "600kbit/s"}),
}


class Site:
    """A network namespace with a packet link to this one. A neighbour there measures the round trip with UDP."""

    def __init__(self, stack: contextlib.ExitStack, number: int, seed: int) -> None:
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "ip link set lo up; echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder).stdout.readline()
        self.namespace = f"/proc/{holder.pid}/ns/net"
        self.number = number
        self.far_address = f"10.78.{number}.2"

        command = [sys.executable, packet_link.__file__, self.namespace, f"/proc/{os.getpid()}/ns/net", str(number), str(seed)]
        self.link = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        self.command_link("count")

        self.round_trips: list[float] = []
        self.echo_server = socket.socket(type=socket.SOCK_DGRAM)
        self.echo_server.bind((self.far_address, 7))
        self.neighbour = self.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        asyncio.get_running_loop().add_reader(self.echo_server, lambda: self.echo_server.sendto(*self.echo_server.recvfrom(8)))
        asyncio.get_running_loop().add_reader(self.neighbour, self.receive_echo)

    def call(self, function: Any, *arguments: Any) -> Any:
        with packet_link.inside(self.namespace):
            return function(*arguments)

    def command_link(self, command: str) -> int:
        """Returns the bytes so far."""
        print(command, file=self.link.stdin, flush=True)
        return int(self.link.stdout.readline())

    def use_bbr(self) -> None:
        self.call(subprocess.check_call, ["ip", "route", "change", self.far_address, "dev", f"wan{self.number}", "congctl", "bbr"])

    def send_echo(self) -> None:
        self.neighbour.sendto(struct.pack("d", time.monotonic()), (self.far_address, 7))

    def receive_echo(self) -> None:
        (sent_at,) = struct.unpack("d", self.neighbour.recv(8))
        self.round_trips.append(time.monotonic() - sent_at)

    def host(self, relay: Relay) -> None:
        """Makes `relay` run here."""

        async def read_counter(counter: str) -> float:
            return total(await asyncio.to_thread(self.call, http, relay.page.number, "/metrics"), counter)

        relay.command = ["nsenter", f"--net={self.namespace}", *relay.command]
        relay.read_counter = read_counter


class Trial:
    """One program in one case, with one seed."""

    def __init__(self, name: str, seed: int, site: Site, sender: Relay, consumers: list[Relay], receiver: Receiver) -> None:
        self.case = CASES[name]
        self.seed = seed
        self.site = site
        self.sender = sender
        self.consumers = consumers
        self.receiver = receiver
        self.results: Results = {"case": self.case.title, "site": sender.program, "seed": seed}

    def set_link(self, is_up: bool) -> int:
        return self.site.command_link(json.dumps(self.case.conditions | {"is_up": is_up}))

    async def run_fault(self, seconds: int) -> None:
        """Changes the link on schedule. The seed shifts the changes against the senders' timers."""
        self.set_link(is_up=not self.case.is_catch_up)
        jitter = random.Random(self.seed)

        if self.case.has_forgetful_firewall:
            for _ in range(seconds // FIREWALL_RESET_SECONDS):
                await asyncio.sleep(FIREWALL_RESET_SECONDS / 2 + jitter.random())
                self.site.command_link("forget")
                await asyncio.sleep(FIREWALL_RESET_SECONDS / 2 - 1)

        if self.case.up_seconds_per_minute < 60:
            began = time.monotonic()
            for minute in range(1, seconds // 60 + 1):
                self.set_link(is_up=False)
                down_at = began + 60 * minute - 3 * jitter.random()
                await asyncio.sleep(down_at - self.case.up_seconds_per_minute - time.monotonic())
                self.set_link(is_up=True)
                await asyncio.sleep(self.case.up_seconds_per_minute)
            self.set_link(is_up=False)

    async def measure(self, producer: "Producer", seconds: int) -> None:
        ends_at = time.monotonic() + seconds
        sent_before_fault = len(producer.line_hashes)
        if self.case.is_catch_up:
            await asyncio.sleep(seconds / 2)
            self.set_link(is_up=True)

        began = time.monotonic()
        bytes_before = self.site.command_link("count")
        arrived_before = self.receiver.count
        ages = []
        while time.monotonic() < ends_at:
            self.site.send_echo()
            await asyncio.sleep(SAMPLE_SECONDS)
            newest_sent_at = producer.probe_times[max(self.receiver.probe_arrivals)]
            ages.append(time.monotonic() - max(began, newest_sent_at))

            missing = len(producer.line_hashes) - self.receiver.count
            if self.case.is_catch_up and missing < CAUGHT_UP_SECONDS * METRICS_PER_SECOND:
                self.results["catch_up_seconds"] = time.monotonic() - began
                break

        wire_bytes = self.site.command_link("count") - bytes_before
        self.results["wire"] = wire_bytes / max(1, self.receiver.count - arrived_before)
        self.results["kbit_per_second"] = 8 * wire_bytes / (time.monotonic() - began) / 1000
        self.results["median_age"] = statistics.median(ages)
        self.results["max_age"] = max(ages)
        self.results["round_trip_ms"] = 1000 * statistics.median(self.site.round_trips)

        await asyncio.sleep(ends_at - time.monotonic())
        sent = len(producer.line_hashes) - sent_before_fault
        await asyncio.sleep(IN_TRANSIT_SECONDS)
        self.results["arrived"] = self.receiver.count
        self.results["sent"] = sent
        self.results["sent_before_fault"] = sent_before_fault

    async def finish(self, sent_hashes: array) -> None:
        """Verifies that Packetboat delivers every line over the repaired link. Duplicates do not count as delivered."""
        arrived = self.results.pop("arrived")
        if isinstance(self.receiver, GraphiteReceiver):
            arrived = len(set(self.receiver.line_hashes[:arrived]))
            while (distinct := len(set(self.receiver.line_hashes))) < len(sent_hashes):
                await self.receiver.wait_for(self.receiver.count + len(sent_hashes) - distinct, self.case.title)

            if missing := set(sent_hashes).difference(self.receiver.line_hashes):
                raise RuntimeError(f"{self.case.title}: {len(missing)} lines were lost or changed")
            self.results["duplicates"] = self.receiver.duplicates()

        delivered = (arrived - self.results.pop("sent_before_fault")) / self.results.pop("sent")
        self.results["delivered"] = min(1.0, max(0.0, delivered))


class Producer(Lines):
    """Sends the same metrics to all sites."""

    def __init__(self, trials: list[Trial]) -> None:
        self.workload = Collectd(METRICS_PER_SECOND)
        self.line_hashes = array("q")
        self.probe_times: dict[int, float] = {}
        self.connections = []
        for _ in self.workload.senders:
            self.connections.append(deque(trial.site.call(self.connect, trial.sender.input) for trial in trials))

    async def send_for(self, seconds: float) -> None:
        began = time.monotonic()
        for report in self.workload.reports(time.time()):
            if report.due > seconds:
                return
            await asyncio.sleep(began + report.due - time.monotonic())
            if time.monotonic() - began - report.due > MAX_PRODUCER_LAG_SECONDS:
                raise RuntimeError("the machine is too busy: the producers have fallen behind")

            sequence = len(self.probe_times) + 1
            report.metrics.insert(0, self.workload.probe(report.sender, sequence))
            self.probe_times[sequence] = time.monotonic()
            self.line_hashes.extend(map(hash, report.metrics))
            await self.send(report.sender, report.metrics)


def packetboat_trial(folder: Path, name: str, seed: int, site: Site, broker: Port) -> Trial:
    graphite = GraphiteReceiver()
    agent = Node(folder, "live", FarEnd())
    consumers = [Node(folder, consumer, graphite) for consumer in CONSUMERS]

    mesh = f"bench{site.number}"
    topology: dict[str, Any] = {"mesh": mesh, "queue": f"/queue/{mesh}", "consumers": {}}
    topology["agents"] = {
        agent.name: {
            "listen": {"graphite": str(agent.input), "http": str(agent.page)},
            "spool": {"dir": str(agent.data)},
            "forward": {"to": "mq"} | CASES[name].link_keys,
        }
    }
    pace = {} if CASES[name].has_default_pace() else {"max_rate": "unlimited"}
    for consumer in consumers:
        topology["consumers"][consumer.name] = {"from": "mq", "graphite": [str(graphite)], "listen": {"http": str(consumer.page)}} | pace

    for node in agent, *consumers:
        address = f"{site.far_address}:{broker.number}" if node is agent else broker
        topology["brokers"] = {"mq": {"urls": [f"stomp://{address}"], "vhost": "/"}}
        node.topology.write_text(json.dumps(topology))
    return Trial(name, seed, site, agent, [*consumers], graphite)


def vmagent_trial(folder: Path, name: str, seed: int, site: Site) -> Trial:
    hub = Vmagent(folder, "hub", FarEnd(), "remote_write")
    tap = VmagentTap(hub.input)
    sender = Vmagent(folder, "live", f"{site.far_address}:{tap.number}", "graphite")
    return Trial(name, seed, site, sender, [hub], tap)


async def start_trials(stack: contextlib.ExitStack, names: list[str]) -> list[Trial]:
    broker = await start_broker(stack)
    root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    print(f"logs are in {root}", file=sys.stderr, flush=True)

    trials: list[Trial] = []
    for name in names:
        for seed in range(1, CASES[name].seeds + 1):
            folder = root / f"{name}-{seed}"
            folder.mkdir()
            trials.append(packetboat_trial(folder, name, seed, Site(stack, len(trials), seed), broker))
            if not CASES[name].link_keys:
                trials.append(vmagent_trial(folder, name, seed, Site(stack, len(trials), seed)))

    for trial in trials:
        if trial.case.has_bbr:
            trial.site.use_bbr()
        trial.site.host(trial.sender)
        await trial.receiver.open()
        for relay in *trial.consumers, trial.sender:
            stack.callback(relay.kill)
            await relay.start()
    return trials


async def run(options: argparse.Namespace) -> list[Results]:
    with contextlib.ExitStack() as stack:
        trials = await start_trials(stack, options.cases or list(CASES))
        producer = Producer(trials)
        # Otherwise the producers would pause while Python searches all their series for garbage.
        gc.freeze()

        async def measure(trial: Trial) -> None:
            await asyncio.sleep(WARM_UP_SECONDS)
            await asyncio.gather(trial.run_fault(options.seconds), trial.measure(producer, options.seconds))

        await asyncio.gather(producer.send_for(WARM_UP_SECONDS + options.seconds), *map(measure, trials))

        for trial in trials:
            if isinstance(trial.receiver, GraphiteReceiver):
                trial.results["reconnects"] = await trial.sender.read_counter("packetboat_link_reconnects_total")
            trial.site.command_link("{}")
            trial.receiver.last_arrival = time.monotonic()
            print(json.dumps(trial.results), file=sys.stderr, flush=True)
        for trial in trials:
            await trial.finish(producer.line_hashes)
        return [trial.results for trial in trials]


def enter_new_namespace() -> None:
    """Moves this process to the far end of all links. TCP connections from the sites reach its loopback."""
    if ctypes.CDLL(None).unshare(packet_link.CLONE_NEWNET) != 0:
        sys.exit("this benchmark needs root, because it creates network namespaces")

    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    Path("/proc/sys/net/ipv4/conf/all/route_localnet").write_text("1")
    chain = "chain prerouting { type nat hook prerouting priority dstnat; ip protocol tcp dnat to 127.0.0.1; }"
    subprocess.check_call(["nft", f"table ip published {{ {chain}; }}"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--seconds", type=int, default=600, help="the length of the fault, in whole minutes (%(default)s)")
    parser.add_argument("--json", action="store_true", help="JSON lines instead of the table")
    options = parser.parse_args()
    if unknown := set(options.cases).difference(CASES):
        parser.error(f"unknown case '{unknown.pop()}'; use {', '.join(CASES)}")
    if options.seconds < 60 or options.seconds % 60:
        parser.error("--seconds must be a multiple of 60")

    enter_new_namespace()
    lines = [{"machine": figures.machine(PACKETBOAT, PROGRAMS), "seconds": options.seconds}, *asyncio.run(run(options))]
    print("\n".join(map(json.dumps, lines)) if options.json else figures.bad_link(lines))


if __name__ == "__main__":
    main()
