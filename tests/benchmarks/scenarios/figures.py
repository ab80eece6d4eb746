"""Formats benchmark results as Markdown."""

import math
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

# Traffic that costs much by its nature. It has a table of its own, and no marks.
COSTLY = ["closing senders", "random floats"]
# Metrics a second over the slow link if each batch is compressed by itself.
PLAIN_DRAIN = {"collectd": 10_400, "small senders": 8800, "node_exporter": 7400}
RIVALS = ["Packetboat, plaintext", "vmagent", "carbon-c-relay", "RabbitMQ, 500 lines a message"]
# The figures of `tests/bench rivals`.
COMPARED = {
    "metrics per second, end to end": ("live", "lines/s"),
    "CPU seconds per million, end to end": ("live", "CPU s/M lines"),
    "metrics ingested per second, link down": ("way out down", "lines/s"),
    "CPU seconds per million, link down": ("way out down", "CPU s/M lines"),
    "metrics per second, catch-up": ("drain", "lines/s"),
    "CPU seconds per million, catch-up": ("drain", "CPU s/M lines"),
    "ms of latency, 99th percentile; only RabbitMQ is asked for receipts": ("latency", "p99 ms"),
    "bytes on disk per metric": ("way out down", "B/line on disk"),
    "peak memory, MiB": ("memory", "peak RSS MiB"),
    "seconds from startup to first delivery of a backlog": ("start with a backlog", "s to the first out"),
    "metrics lost, link down": ("drain", "missing"),
    "metrics lost in a graceful restart with that backlog": ("start with a backlog", "missing"),
}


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
    """Formats the results of `tests/bench reference`, with ratios to vmagent for the same workload."""
    results = lines[1:]
    vmagent = {result["workload"]: result for result in results if result["site"] == "vmagent"}

    def compared(result, figure):
        if result["site"] == "vmagent":
            return short(result[figure])
        return f"{short(result[figure])} (ratio {result[figure] / vmagent[result['workload']][figure]:.2f})"

    traffic = []
    cost = []
    catch_up = []
    for result in results:
        names = [result["workload"], result["site"]]
        traffic.append([*names, compared(result, "wire"), result["wire_return"], result["p50_ms"], result["p99_ms"]])
        cpu = [compared(result, "site_cpu"), compared(result, "receiver_cpu")]
        cost.append([*names, *cpu, result["site_memory"], result["written"], result["receiver_written"]])
        if "backlog" in result:
            rate = compared(result, "catch_up")
            catch_up.append([*names, result["backlog"], rate, result["catch_up_wire"], f"{result['link_utilization']:.0%}"])

    duplicates = sum(result["duplicates"] for result in results)
    runs = lines[0]["runs"]
    text = f"The results are medians of {runs} runs. " if runs > 1 else ""
    text += f"Each workload was measured for {lines[0]['seconds']} s. Ratios are relative to vmagent. "
    text += f"Packetboat delivered every metric, with {duplicates:,} duplicates.\n\n"

    head = ["workload", "site"]
    cost_head = ["site CPU seconds per million", "receiver CPU seconds per million", "site peak memory, MiB", "site disk writes, bytes per metric"]
    cost_head.append("receiver disk writes")
    text += table("Traffic to a broker", [*head, "WAN bytes per metric", "of which inbound", "median latency, ms", "99th percentile"], traffic)
    text += table("CPU and memory", [*head, *cost_head], cost)
    text += table("Catch-up through a broker, with `max_rate: unlimited`", [*head, "backlog", "metrics per second over 1 Mbit/s", "bytes per metric", "link utilization"], catch_up)
    return text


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
            traffic.append([result["title"], f"{result['rate']:,}", cell(row, "cpu"), vmagent_cpu, *costs])

    runs = lines[0]["runs"]
    text = f"The results are medians of {runs} runs. " if runs > 1 else ""
    text += f"Each row was measured for {lines[0]['seconds']} s.\n\n"
    head = ["traffic", "metrics per second", "CPU seconds per million", "vmagent", "ratio"]
    text += table("", [*head, "disk writes, bytes per metric", "acknowledgement, ms", "peak memory, MiB"], traffic)
    if fsync := results.get(("fsync", "fsync")):
        text += f"A bare write and fsync took {short(fsync['cpu'])} µs of CPU time, and wrote {short(fsync['written'])} bytes.\n\n"
    return text + table("", ["command", "ms"], commands)


def bad_link(lines):
    """Formats the results of `tests/bench bad-link`. Each cell has one value per seed, followed by vmagent's."""
    columns = {
        "% delivered": lambda result: f"{100 * result['delivered']:.0f}",
        "newest metric's age in s, median": lambda result: f"{result['median_age']:.1f}",
        "maximum": lambda result: f"{result['max_age']:.0f}",
        "neighbour's round trip, ms": lambda result: f"{result['round_trip_ms']:,.0f}",
        "bytes per metric": lambda result: f"{result['wire']:.1f}" if result["delivered"] else "–",
        "catch-up, s": lambda result: short(result.get("catch_up_seconds")),
    }

    rows = []
    for case in dict.fromkeys(result["case"] for result in lines[1:]):
        ours, theirs = ([it for it in lines[1:] if (it["case"], it["site"]) == (case, site)] for site in ("Packetboat", "vmagent"))
        row = [case]
        for format_value in columns.values():
            cell = ", ".join(map(format_value, ours))
            if theirs:
                cell += f" ({', '.join(map(format_value, theirs))})"
            row.append(cell if any(character.isdigit() for character in cell) else "")
        for figure in "reconnects", "duplicates":
            row.append(", ".join(f"{result[figure]:,.0f}" for result in ours))
        rows.append(row)

    text = f"Each fault lasted {lines[0]['seconds']} s. The vmagent result is in parentheses, and lists have one value per seed. "
    text += "Packetboat delivered every metric after the repair.\n\n"
    return text + table("", ["link", *columns, "reconnects", "duplicates"], rows)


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


def find(lines, group, unit, rival):
    return next((it for it in lines if (it.get("group"), it.get("unit"), it.get("rival")) == (group, unit, rival)), {})


def rivals(lines):
    def title(rival):
        # The results have the version of the benchmark program, which may differ from the measured binary.
        if rival == RIVALS[0]:
            return "Packetboat"
        version = next((it["version"] for it in lines if it["rival"] == rival), "")
        return f"{rival.split(',')[0]} {upstream_version(version)}".strip()

    rows = [[name, *(find(lines, *key, it).get("median") for it in RIVALS)] for name, key in COMPARED.items()]
    return table("", ["maximum throughput", *map(title, RIVALS)], rows)
