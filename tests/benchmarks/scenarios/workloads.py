"""The workloads of `reference.py`: which metrics are due at what time, and how producers send them."""

import itertools
import math
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass

import fleet
import many_series
from everyday import Lines, Relay, Requests
from remote_write_speed import SAMPLES_PER_REQUEST, field, varint

MAX_PROBES_PER_SECOND = 20


@dataclass
class Report:
    """Metrics that one sender writes together, `due` seconds after the start."""

    due: float
    sender: int
    metrics: list[bytes]
    has_probe: bool


class Workload:
    """The traffic of one site."""

    title: str
    interval = fleet.INTERVAL
    listener = "graphite"

    def reports(self, start: float) -> Iterator[Report]:
        """Yields reports without end. Their timestamps begin at the Unix time `start`."""
        raise NotImplementedError

    async def connect(self, sites: list[Relay]) -> Lines | Requests:
        raise NotImplementedError

    def probe(self, sender: int, sequence: int) -> bytes:
        return b"probe_%d %d %d\n" % (sender, sequence, time.time())

    def sends_probes(self, sender: int, senders: int) -> bool:
        return sender % math.ceil(senders / self.interval / MAX_PROBES_PER_SECOND) == 0


class Collectd(Workload):
    traffic = "collectd"

    def __init__(self, rate: int) -> None:
        self.title = f"{self.traffic}, {rate:,} per second"
        self.senders = fleet.senders(self.traffic, rate)

    def reports(self, start: float) -> Iterator[Report]:
        for offset in itertools.count(step=self.interval):
            for number, sender in enumerate(self.senders):
                due = offset + sender.moment
                yield Report(due, number, sender.report(start + due), self.sends_probes(number, len(self.senders)))

    async def connect(self, sites: list[Relay]) -> Lines | Requests:
        producer = Lines()
        await producer.open(sites, [], self.senders)
        return producer


class NodeExporter(Collectd):
    """Scrapes on the same schedule, which a Prometheus collects into full requests. Each request has a probe."""

    traffic = "node_exporter"
    listener = "remote_write"

    def reports(self, start: float) -> Iterator[Report]:
        size = SAMPLES_PER_REQUEST - 1
        pending: list[bytes] = []
        for scrape in super().reports(start):
            pending += scrape.metrics
            if len(pending) >= size:
                yield Report(scrape.due, 0, pending[:size], has_probe=True)
                del pending[:size]

    async def connect(self, sites: list[Relay]) -> Requests:
        producer = Requests()
        await producer.open(sites)
        return producer

    def probe(self, sender: int, sequence: int) -> bytes:
        label = field(1, b"__name__") + field(2, b"probe_%d" % sender)
        sample = b"\x09" + struct.pack("<d", sequence) + b"\x10" + varint(int(time.time() * 1000))
        return field(1, field(1, label) + field(2, sample))


class WholeReports(Lines):
    """A producer that sends each report in one write, on connections that the hosts share."""

    async def send(self, number: int, lines: list[bytes]) -> None:
        self.write(number % len(self.connections), b"".join(lines))


class ManySeries(Workload):
    interval = many_series.INTERVAL

    def __init__(self, series: int) -> None:
        recording = fleet.recording("collectd")
        self.title = f"{series:,} series"
        self.hosts = round(series / len(recording))
        self.templates = [many_series.Template(number, recording) for number in range(many_series.DISTINCT_HOSTS)]

    def reports(self, start: float) -> Iterator[Report]:
        for offset in itertools.count(step=self.interval):
            reports = []
            for host in range(self.hosts):
                # Generating all templates at once would delay the probes that are in flight.
                if host < len(self.templates):
                    reports.append(self.templates[host].next_report())

                due = offset + self.interval * host / self.hosts
                lines = many_series.host_report(host, reports, start + due).splitlines(keepends=True)
                yield Report(due, host, lines, self.sends_probes(host, self.hosts))

    async def connect(self, sites: list[Relay]) -> Lines:
        producer = WholeReports()
        await producer.open(sites, [], range(many_series.CONNECTIONS))
        return producer


WORKLOADS = {"collectd": Collectd, "node_exporter": NodeExporter, "series": ManySeries}
