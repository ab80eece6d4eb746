"""Formats benchmark results as Markdown."""

import math
import os
import re
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

# Traffic that costs much by its nature. It has a table of its own, and no marks.
COSTLY = ["closing senders", "random floats"]
# Metrics a second over the slow link if each batch is compressed by itself.
PLAIN_DRAIN = {"collectd": 10_400, "small senders": 8800, "node_exporter": 7400}


def machine(packetboat, programs):
    """Describes this machine and the two programs."""

    def said(*command):
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split("\n")[-2].strip()

    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    vmagent = (programs / "../../victoria-metrics.version").read_text()
    return {
        "date": time.strftime("%Y-%m-%d"),
        "cpu": cpu[1] if cpu else os.uname().machine,
        "cores": len(os.sched_getaffinity(0)),
        "disk": said("df", "--output=fstype", tempfile.gettempdir()),
        "packetboat": said(packetboat, "--version"),
        "vmagent": upstream_version(vmagent),
    }


def upstream_version(of_package):
    return re.match(r"(\d+:)?([\d.]*)", of_package)[2]


def short(value):
    """About three digits. A figure that was not measured is a dash."""
    if value is None:
        return "–"
    if value >= 1e6:
        return f"{short(value / 1e6)} M"
    decimals = min(3, 2 - math.floor(math.log10(value))) if value > 0 else 0
    return f"{round(value, decimals):,.{max(0, decimals)}f}"


def table(title, head, rows):
    cells = [[cell if isinstance(cell, str) else short(cell) for cell in row] for row in [head, *rows]]
    lines = [f"| {' | '.join(row)} |" for row in cells]
    lines.insert(1, "|---" * len(head) + "|")
    return (f"### {title}\n\n" if title else "") + "\n".join(lines) + "\n\n" if rows else ""


def reference(lines):
    """Formats the results of `tests/bench reference`, with one column per workload."""
    results = {(result["workload"], result["site"]): result for result in lines[1:]}
    workloads = list(dict.fromkeys(workload for workload, _ in results))

    def row(title, figure, site="Packetboat"):
        cells = []
        for workload in workloads:
            ours, theirs = (results.get((workload, name), {}).get(figure) for name in (site, "vmagent"))
            cells.append(f"{short(ours)} ({short(theirs)})")
        return [title, *cells]

    rows = [
        row("WAN bytes per metric", "wire"),
        row("median latency, ms", "p50_ms"),
        row("site CPU seconds per million", "site_cpu"),
        row("receiver CPU seconds per million", "receiver_cpu"),
        row("the same with the consumers' own copies", "receiver_cpu", "Packetboat, `hold: off`"),
        row("site peak memory, MiB", "site_memory"),
        row("site disk writes, bytes per metric", "written"),
        row("catch-up over 1 Mbit/s, metrics per second", "catch_up"),
    ]

    duplicates = sum(result["duplicates"] for result in results.values())
    runs = lines[0]["runs"]
    text = f"The results are medians of {runs} runs. " if runs > 1 else ""
    text += f"The vmagent result is in parentheses. Packetboat delivered every metric, with {duplicates:,} duplicates.\n\n"
    return text + table("", ["", *workloads], rows)


def inputs(lines):
    """Formats the results of `tests/bench inputs`. The figures of a baseline follow those of Packetboat in parentheses."""
    results = {(result["row"], result["program"]): result for result in lines[1:]}

    def cell(row, figure):
        value = results[row, "Packetboat"].get(figure)
        baseline = results.get((row, "baseline"), {}).get(figure)
        text = f"{value:.2f}" if value and figure == "ratio" else short(value)
        return text if baseline is None else f"{text} ({short(baseline)})"

    traffic = []
    commands = []
    for (row, program), result in results.items():
        if program == "Packetboat" and "ms" in result:
            commands.append([row, cell(row, "ms")])
        elif program == "Packetboat":
            vmagent_cpu = results.get((row, "vmagent"), {}).get("cpu")
            costs = [cell(row, figure) for figure in ("ratio", "written", "response_ms", "memory")]
            rate = f"{result['rate']:,}" if result["rate"] else "unlimited"
            traffic.append([result["title"], rate, cell(row, "cpu"), vmagent_cpu, *costs])

    runs = lines[0]["runs"]
    text = f"The results are medians of {runs} runs. " if runs > 1 else ""
    text += f"Each row was measured for {lines[0]['seconds']} s.\n\n"
    head = ["traffic", "metrics per second", "CPU seconds per million", "vmagent", "ratio"]
    text += table("", [*head, "disk writes, bytes per metric", "acknowledgement, ms", "peak memory, MiB"], traffic)
    if fsync := results.get(("fsync", "fsync")):
        text += f"A bare write and fsync took {short(fsync['cpu'])} µs of CPU time, and wrote {short(fsync['written'])} bytes.\n\n"
    return text + table("", ["command", "ms"], commands)


def bad_link(lines):
    """Formats the results of `tests/bench bad-link`. A case with several seeds shows its medians."""
    columns = {
        "% delivered": lambda median: f"{100 * median('delivered'):.0f}",
        "median age, s": lambda median: f"{median('median_age'):.1f}",
        "maximum age, s": lambda median: f"{median('max_age'):.0f}",
        "neighbour's round trip, ms": lambda median: f"{median('round_trip_ms'):,.0f}",
    }

    def format_cells(case, site):
        results = [result for result in lines[1:] if (result["case"], result["site"]) == (case, site)]
        if not results:
            return ["–"] * len(columns)
        return [format_cell(lambda figure: statistics.median(result[figure] for result in results)) for format_cell in columns.values()]

    rows = []
    for case in dict.fromkeys(result["case"] for result in lines[1:]):
        pairs = zip(format_cells(case, "Packetboat"), format_cells(case, "vmagent"), strict=True)
        rows.append([case, *(f"{ours} ({theirs})" for ours, theirs in pairs)])

    duplicates = sum(result["duplicates"] for result in lines[1:] if result["site"] == "Packetboat")
    text = f"The vmagent result is in parentheses. After the repair, Packetboat delivered every metric, with {duplicates:,.0f} duplicates in all.\n\n"
    return text + table("", ["link", *columns], rows)


class Row:
    """The figures of one row of `tests/bench everyday`."""

    def __init__(self, traffic, rate, lines):
        self.traffic, self.rate, self.name = traffic, rate, f"{traffic}, {rate:,}"
        own = [it for it in lines if (it["traffic"], it["rate"]) == (traffic, rate)]
        self.ours, self.theirs = ({it["relay"]: it for it in own if it["program"] == name} for name in ("Packetboat", "vmagent"))
        for relays in self.ours, self.theirs:
            relays["both"] = {"memory": max(relays[link]["memory"] for link in ("up", "down"))}
            relays["next hop"] = {"memory": relays["up"]["memory of next hop"]}

    @classmethod
    def all(cls, lines, is_costly=False):
        rows = dict.fromkeys((it["traffic"], it["rate"]) for it in lines[1:] if (it["traffic"] in COSTLY) == is_costly)
        return [cls(*row, lines[1:]) for row in rows]

    def ratio(self, relay, figure):
        return self.ours[relay][figure] / self.theirs[relay][figure]

    def pair(self, relay, figure):
        return f"{short(self.ours[relay][figure])} ({short(self.theirs[relay][figure])})"

    def compared(self, relay, figure):
        return f"{self.pair(relay, figure).removesuffix(')')}; ratio {self.ratio(relay, figure):.2f})"

    def gigabytes_a_day(self):
        return self.ours["up"]["written"] * self.rate * 86_400 / 1e9


def everyday(lines):
    rows, name = Row.all(lines), "workload, metrics per second"
    text = f"Each workload was measured for {lines[0]['seconds']} s. "
    text += "The vmagent result is in parentheses, followed by the ratio of Packetboat to vmagent.\n\n"
    text += table(
        "Typical traffic: CPU and memory",
        [name, "% of a core, link up", "% of a core, link down", "peak memory, MiB", "next hop peak memory, MiB"],
        [
            [it.name, *(it.compared(link, "cpu") for link in ("up", "down")), *(it.pair(who, "memory") for who in ("both", "next hop"))]
            for it in rows
        ],
    )
    text += table(
        "Typical traffic: bytes per metric",
        [name, "on the link", "in the spool", "disk writes, link up", "GB written per day"],
        [
            [it.name, it.compared("up", "wire"), it.compared("down", "spool"), it.pair("up", "written"), it.gigabytes_a_day()]
            for it in rows
        ],
    )
    text += table(
        "Expensive traffic",
        [name, "% of a core, link up", "bytes per metric on the link", "in the spool", "GB written per day"],
        [
            [it.name, it.compared("up", "cpu"), it.compared("up", "wire"), it.compared("down", "spool"), it.gigabytes_a_day()]
            for it in Row.all(lines, is_costly=True)
        ],
    )
    full = [it for it in rows if "drain" in it.ours["down"]]
    text += table(
        "Catch-up over 1 Mbit/s",
        ["workload, metrics per second", "metrics delivered per second"],
        [[it.name, it.compared("down", "drain")] for it in full],
    )
    return text + "".join(ring(it) for it in rows if "ring1-up" in it.ours)


def ring(row):
    def figures(name, way):
        up, down = row.ours[f"{way}-up"], row.ours[f"{way}-down"]
        return [name, up["cpu"], down["cpu"], down["spool"], up["written"]]

    return table(
        "Rings and hubs",
        [row.name, "% of a core, up", "down", "bytes per metric in the spool", "bytes written per metric, link up"],
        [
            figures("one link", "graphite"),
            figures("12 shards", "ring1"),
            figures("12 shards, 2 replicas", "ring2"),
            figures("a hub of 10 sites, one link", "hub-graphite"),
            figures("a hub of 10 sites, 12 shards", "hub-ring1"),
        ],
    )


def marks(lines):
    """Compares ordinary traffic with its marks. Each is an upper bound that a figure must keep, and one that it should."""
    rows = []
    for it in Row.all(lines):
        # A fifth of what collectd's traffic costs without group commit, and never more than 400 bytes.
        written = {2000: 244, 20_000: 74}.get(it.rate, 400) if it.traffic == "collectd" else 400
        found = [
            ("CPU, link up, × vmagent", it.ratio("up", "cpu"), 1.3, 0.8),
            ("CPU, link down, × vmagent", it.ratio("down", "cpu"), 1.3, 0.8),
            ("bytes on the link, × vmagent", it.ratio("up", "wire"), 0.4, 0.25),
            ("bytes in the spool, × vmagent", it.ratio("down", "spool"), 0.4, 0.25),
            ("bytes written per metric", it.ours["up"]["written"], written, 115 if it.rate == 2000 else written),
            ("MiB of memory, also at a hub or with a ring", max(relay["memory"] for relay in it.ours.values()), 64, 64),
        ]
        if drain := it.ours["down"].get("drain"):
            found.append(("time of a backlog, × batches compressed alone", PLAIN_DRAIN[it.traffic] / drain, 1 / 3, 1 / 5))
        for figure, value, must, aim in found:
            rows.append([figure, it.name, value, must, aim, "aim" if value <= aim else "must" if value <= must else "MISSED"])
    order = list(dict.fromkeys(row[0] for row in rows))
    rows.sort(key=lambda row: order.index(row[0]))
    return table("Marks", ["figure", "metrics per second", "measured", "must", "aim", "met"], rows)
