#!/usr/bin/python3
"""A Nagios plugin that checks a Graphite target up to the watermark of a Packetboat site.

Each run evaluates the data points between the watermark of the previous run and the current one. Points that an outage
has delayed are therefore neither missed nor mistaken for silence.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import json
import math
import os
import re
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NoReturn

VERSION = "0.8.0"

OK, WARNING, CRITICAL, UNKNOWN = range(4)
STATUS_NAMES = ["OK", "WARNING", "CRITICAL", "UNKNOWN"]

STATE_FORMAT = 1
FIRST_RUN_SECONDS = 300
# A longer interval is spread over several runs, to limit the load on graphite-web.
MAX_RUN_SECONDS = 3600
WATERMARK_LOOKBACK_SECONDS = 3600
USUAL_STEP_SECONDS = 60
# Functions such as perSecond() need the points before the first one that they return.
LEADING_STEPS = 3
MAX_FINDINGS_IN_SUMMARY = 3
MAX_FINDINGS = 50
MAX_ERROR_BODY_BYTES = 500


class CheckError(Exception):
    """The check cannot be carried out."""


@dataclass
class Series:
    """A series from graphite-web. Each value covers the `step` seconds from its timestamp."""

    name: str
    start: int
    step: int
    values: list[float | None]

    def points_completed_by(self, end: int) -> list[tuple[int, float | None]]:
        count = max(0, (end - self.start) // self.step)
        return [(self.start + index * self.step, value) for index, value in enumerate(self.values[:count])]

    def last_value(self) -> float | None:
        for value in reversed(self.values):
            if value is not None:
                return value
        return None


@dataclass
class Threshold:
    """A Nagios threshold range, such as `10`, `10:`, `~:10` or `@10:20`."""

    low: float
    high: float
    alerts_inside: bool

    def is_breached_by(self, value: float) -> bool:
        return (self.low <= value <= self.high) == self.alerts_inside


@dataclass
class State:
    """What the previous run has evaluated, and its result."""

    evaluated_until: int | None = None
    status: int = UNKNOWN
    findings: list[str] = field(default_factory=lambda: ["nothing has been evaluated yet"])
    # The series that matched the target in the index of VictoriaMetrics, if `--silent` needed them.
    indexed_names: list[str] | None = None


class Graphite:
    """The render API of graphite-web or VictoriaMetrics."""

    def __init__(self, url: str, credentials_file: Path | None, timeout: int) -> None:
        self.url = url.rstrip("/")
        self.deadline = time.monotonic() + timeout
        self.credentials = credentials_file.read_bytes().strip() if credentials_file else None
        # Known after the first fetch.
        self.is_victoriametrics = False

    def fetch(self, target: str, start: int, end: int) -> list[Series]:
        try:
            # Only the raw format states the step of a series with a single point, but VictoriaMetrics rejects it.
            try:
                return [parse_raw_series(line) for line in self.render(target, start, end, "raw").splitlines()]
            except urllib.error.HTTPError as error:
                if error.code != http.HTTPStatus.BAD_REQUEST:
                    raise
            self.is_victoriametrics = True
            return [parse_json_series(series) for series in json.loads(self.render(target, start, end, "json"))]
        except (OSError, http.client.HTTPException) as error:
            raise CheckError(f"cannot query {self.url} for {target}: {describe_error(error)}") from error
        except (KeyError, TypeError, ValueError) as error:
            raise CheckError(f"the response of {self.url} is not from Graphite's render API; check --url") from error

    def fetch_indexed_names(self, pattern: str) -> list[str]:
        """Lists the series in VictoriaMetrics that match `pattern`, however old their points are."""
        try:
            names = json.loads(self.get("metrics/expand", {"query": pattern, "leavesOnly": 1}))
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise CheckError(f"cannot query {self.url}/metrics/expand for {pattern}: {describe_error(error)}") from error
        if not isinstance(names, list):
            raise CheckError(f"the response of {self.url}/metrics/expand is not from VictoriaMetrics; check --url")
        return names

    def render(self, target: str, start: int, end: int, response_format: str) -> str:
        query = {"target": target, "from": start, "until": end, "format": response_format, "noCache": "true"}
        return self.get("render", query)

    def get(self, path: str, query: dict[str, Any]) -> str:
        request = urllib.request.Request(f"{self.url}/{path}?{urllib.parse.urlencode(query)}")
        if self.credentials:
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(self.credentials).decode()}")

        with urllib.request.urlopen(request, timeout=max(1, self.deadline - time.monotonic())) as response:
            body: bytes = response.read()
        return body.decode(errors="replace")


def describe_error(error: Exception) -> str:
    """Includes the start of an HTTP error's response body, on the same line."""
    if not isinstance(error, urllib.error.HTTPError):
        return str(error)

    body = " ".join(error.read(MAX_ERROR_BODY_BYTES).decode(errors="replace").split())
    return f"{error}: {body}" if body else str(error)


def parse_json_series(series: dict[str, Any]) -> Series:
    times = [int(timestamp) for _, timestamp in series["datapoints"]]
    step = times[1] - times[0] if len(times) > 1 else USUAL_STEP_SECONDS
    return Series(series["target"], times[0] if times else 0, max(1, step), [value for value, _ in series["datapoints"]])


def parse_raw_series(line: str) -> Series:
    """Parses `NAME,START,END,STEP|VALUE,VALUE`. The name may contain both separators."""
    header, fields = line.rsplit("|", 1)
    name, start, _, step = header.rsplit(",", 3)

    values: list[float | None] = []
    for text in fields.split(",") if fields else []:
        is_missing = text == "None" or math.isnan(float(text))
        values.append(None if is_missing else float(text))
    return Series(name, int(float(start)), max(1, int(float(step))), values)


def to_path_segment(name: str) -> str:
    return "_".join(re.findall(r"[A-Za-z0-9_-]+", name))


def fetch_watermark(graphite: Graphite, site: str, database: str | None, now: int) -> tuple[int, str]:
    """Returns the watermark of `site`, which is 0 if it is unknown, and the series that it is from."""
    site = to_path_segment(site)
    databases = to_path_segment(database) if database else "*"
    start = now - WATERMARK_LOOKBACK_SECONDS

    target = f"carbon.packetboat.*.complete_until.{databases}.{site}"
    reports: dict[str, dict[str, tuple[int, str]]] = {}
    for series in graphite.fetch(target, start, now):
        node, _, database_name, _ = series.name.split(".")[2:]
        reports.setdefault(database_name, {})[node] = (int(series.last_value() or 0), series.name)

    # VictoriaMetrics omits the series of a writer that has been silent for the whole range.
    if graphite.is_victoriametrics:
        for name in graphite.fetch_indexed_names(target):
            node, _, database_name, _ = name.split(".")[2:]
            reports.setdefault(database_name, {}).setdefault(node, (0, name))
    if not reports:
        raise CheckError(f"Graphite has no series {target}; check --site, and `self_metrics` in the topology")

    covering_writers = set()
    for series in graphite.fetch(f"carbon.packetboat.*.covers_all_writers.{databases}", start, now):
        if series.last_value() == 1:
            node, _, database_name = series.name.split(".")[2:]
            covering_writers.add((database_name, node))

    # A database that only the site itself writes to is its local copy, unless there is no other.
    remote_databases = [name for name, writers in reports.items() if list(writers) != [site]]

    watermarks = []
    for name in remote_databases or reports:
        covering = [report for node, report in reports[name].items() if (name, node) in covering_writers]
        watermarks.append(max(covering) if covering else min(reports[name].values()))
    return min(watermarks)


def fetch_interval(graphite: Graphite, target: str, start: int, end: int) -> list[Series]:
    """Fetches `target`, including the point that covers `start`."""
    all_series = graphite.fetch(target, start - LEADING_STEPS * USUAL_STEP_SECONDS, end)

    step = max((series.step for series in all_series), default=USUAL_STEP_SECONDS)
    if step > USUAL_STEP_SECONDS:
        return graphite.fetch(target, start - LEADING_STEPS * step, end)
    return all_series


def fetch_existing_names(graphite: Graphite, target: str) -> list[str]:
    """VictoriaMetrics omits a series without points in the requested range, so only its index shows a long silence."""
    if "(" in target:
        raise CheckError(
            "on VictoriaMetrics, --silent cannot detect a stopped series inside a function; "
            "move --silent to a separate check whose --target has no functions"
        )
    return graphite.fetch_indexed_names(target)


def select_expected_names(names: list[str], previous_names: list[str] | None) -> set[str]:
    """Leaves out the names that are new in this run, because the index is up to ten seconds ahead of the render API."""
    if previous_names is None:
        return set(names)
    return set(names) & set(previous_names)


def add_omitted_series(all_series: list[Series], expected_names: set[str], start: int, end: int) -> list[Series]:
    """Adds a series of nulls for each expected name that is not in `all_series`, as graphite-web would."""
    omitted_names = expected_names - {series.name for series in all_series}
    nulls: list[float | None] = [None] * ((end - start) // USUAL_STEP_SECONDS)
    return all_series + [Series(name, start, USUAL_STEP_SECONDS, nulls) for name in sorted(omitted_names)]


def fetch_names_with_values(graphite: Graphite, target: str, start: int, end: int) -> set[str]:
    return {series.name for series in graphite.fetch(target, start, end) if series.last_value() is not None}


def remove_new_series(graphite: Graphite, target: str, all_series: list[Series], end: int, now: int) -> list[Series]:
    """Removes the series whose first value is after `end`. Fresh metrics overtake a backlog, so a new host looks silent."""
    empty_names = set()
    for series in all_series:
        if all(value is None for _, value in series.points_completed_by(end)):
            empty_names.add(series.name)
    if not empty_names:
        return all_series

    start = max(end - max(series.step for series in all_series), now - MAX_RUN_SECONDS)
    new_names = empty_names & fetch_names_with_values(graphite, target, start, now)
    return [series for series in all_series if series.name not in new_names]


def find_breach(series: Series, threshold: Threshold | None, start: int, end: int) -> str | None:
    """Describes the points that breach `threshold`, and were completed after `start`."""
    if threshold is None:
        return None

    breaches = []
    for timestamp, value in series.points_completed_by(end):
        if timestamp + series.step > start and value is not None and threshold.is_breached_by(value):
            breaches.append((timestamp, value))
    if not breaches:
        return None

    first_time, first_value = breaches[0]
    text = f"{series.name} was {first_value:.10g} at {format_time(first_time)}"
    if len(breaches) > 1:
        text += f" ({len(breaches)} points until {format_time(breaches[-1][0])})"
    return text


def find_silence(series: Series, limit: int | None, start: int, end: int) -> str | None:
    """Describes a gap of at least `limit` seconds that is still open, or has ended after `start`."""
    if limit is None:
        return None

    gap_start = series.start
    gap_end = series.start
    has_value = False
    ended_gap = None
    for timestamp, value in series.points_completed_by(end):
        if value is None:
            gap_end = timestamp + series.step
            continue

        # The time before the first value of a new series is no gap.
        if has_value and gap_end > start and gap_end - gap_start >= limit:
            ended_gap = f"{series.name} was silent from {format_time(gap_start)} to {format_time(gap_end)}"
        has_value = True
        gap_start = gap_end = timestamp + series.step

    if gap_end - gap_start < limit:
        return ended_gap
    return f"{series.name} is silent since {format_time(gap_start)}{'' if has_value else ' or earlier'}"


def evaluate(
    graphite: Graphite, options: argparse.Namespace, previous: State, expected_names: set[str], complete_until: int, now: int
) -> State:
    """Evaluates the points that have become complete since the `previous` run. Without any, its result stands."""
    start = previous.evaluated_until or complete_until - FIRST_RUN_SECONDS
    end = min(complete_until, start + MAX_RUN_SECONDS)
    if end <= start:
        return previous

    # A gap that reaches the limit in this interval may have begun before it.
    lookback = options.silent + USUAL_STEP_SECONDS if options.silent else 0
    all_series = fetch_interval(graphite, options.target, start - 2 * lookback, end)
    all_series = add_omitted_series(all_series, expected_names, start - 2 * lookback, end)
    if not all_series:
        raise CheckError(f"no series matches {options.target}")
    if options.silent:
        all_series = remove_new_series(graphite, options.target, all_series, end, now)

    new_values: list[float | None] = []
    findings = []
    for series in all_series:
        new_values += [value for timestamp, value in series.points_completed_by(end) if timestamp + series.step > start]
        if breach := find_breach(series, options.critical, start, end):
            findings.append((CRITICAL, breach))
        elif breach := find_breach(series, options.warning, start, end):
            findings.append((WARNING, breach))
        if silence := find_silence(series, options.silent, start, end):
            findings.append((CRITICAL, silence))

    if findings:
        findings.sort(key=lambda finding: -finding[0])
        return State(end, findings[0][0], [text for _, text in findings])
    if not new_values:
        return State(end, previous.status, previous.findings)
    if not options.silent and all(value is None for value in new_values):
        # Producers may send less often than Graphite's step.
        if fetch_names_with_values(graphite, options.target, end - MAX_RUN_SECONDS, end):
            return State(end, previous.status, previous.findings)
        return State(end, UNKNOWN, [f"{options.target} has no values since {format_time(end - MAX_RUN_SECONDS)}"])
    return State(end, OK, [f"{len(all_series)} series within limits"])


def load_state(path: Path) -> State:
    try:
        fields = json.loads(path.read_text())
        if fields["format"] != STATE_FORMAT:
            raise ValueError(f"unknown format {fields['format']}")
        return State(fields["evaluated_until"], fields["status"], fields["findings"], fields.get("indexed_names"))
    except FileNotFoundError:
        return State()
    except (KeyError, TypeError, ValueError) as error:
        raise CheckError(f"{path} is not a state file of this plugin ({error}); choose another --state-file") from error


def save_state(path: Path, state: State) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    new_path = path.with_name(f"{path.name}.{os.getpid()}")
    with new_path.open("w") as file:
        json.dump({"format": STATE_FORMAT, **asdict(state)}, file)
        file.flush()
        os.fsync(file.fileno())
    new_path.replace(path)


def format_time(timestamp: int) -> str:
    is_today = time.gmtime(timestamp)[:3] == time.gmtime()[:3]
    return time.strftime("%H:%M:%S UTC" if is_today else "%Y-%m-%d %H:%M:%S UTC", time.gmtime(timestamp))


def print_result(status: int, summary: str, performance_data: str = "", details: list[str] | None = None) -> None:
    """Nagios treats anything after a `|` as performance data."""
    first_line = f"GRAPHITE {STATUS_NAMES[status]} - {summary}".replace("|", "/")
    print(f"{first_line} | {performance_data}" if performance_data else first_line)
    for line in details or []:
        print(line.replace("|", "/"))


def run_check(options: argparse.Namespace) -> int:
    now = int(time.time())
    graphite = Graphite(options.url, options.credentials_file, options.timeout)
    state = load_state(options.state_file)

    watermark, source = fetch_watermark(graphite, options.site, options.database, now)
    if watermark > 0:
        indexed_names = None
        expected_names: set[str] = set()
        if options.silent and graphite.is_victoriametrics:
            indexed_names = fetch_existing_names(graphite, options.target)
            expected_names = select_expected_names(indexed_names, state.indexed_names)

        state = evaluate(graphite, options, state, expected_names, min(watermark, now) - options.delay, now)
        state.indexed_names = indexed_names
        save_state(options.state_file, state)

    status = state.status
    summary = "; ".join(state.findings[:MAX_FINDINGS_IN_SUMMARY])
    details = []
    if len(state.findings) > MAX_FINDINGS_IN_SUMMARY:
        summary += f"; and {len(state.findings) - MAX_FINDINGS_IN_SUMMARY} more"
        details = state.findings[:MAX_FINDINGS]

    lag = "U"
    is_behind = True
    if state.evaluated_until is not None:
        summary += f"; checked until {format_time(state.evaluated_until)}"
        lag = f"{now - state.evaluated_until}s"
        # After a long outage, this check needs several runs to reach a watermark that is already current.
        is_behind = now - max(watermark, state.evaluated_until + options.delay) > options.max_lag
    if is_behind:
        reason = f"by {(now - state.evaluated_until) // 60} min" if state.evaluated_until else "by an unknown time"
        summary = f"site {options.site} is behind {reason}: {summary}"
        details.append(f"The watermark is from {source}{'' if watermark else ', which has no recent value'}.")
        if status == OK:
            status = UNKNOWN

    print_result(status, summary, f"lag={lag};;;0", details)
    return status


def parse_threshold(text: str) -> Threshold:
    low, _, high = text.removeprefix("@").rpartition(":")
    try:
        threshold = Threshold(-math.inf if low == "~" else float(low or 0), float(high or "inf"), text.startswith("@"))
        if (low or high) and threshold.low <= threshold.high:
            return threshold
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a range such as 10 (0 to 10), 10: (at least 10) or ~:10")


def parse_seconds(text: str) -> int:
    match = re.fullmatch(r"([0-9]+)([smh]?)", text)
    if not match:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 90s, 5m or 1h")
    return int(match[1]) * {"m": 60, "h": 3600}.get(match[2], 1)


class PluginArgumentParser(argparse.ArgumentParser):
    """Nagios would read the usual exit status of a usage error as CRITICAL."""

    def error(self, message: str) -> NoReturn:
        raise CheckError(message)


def attach_thresholds(arguments: list[str]) -> list[str]:
    """Joins each threshold with its option, because argparse reads a range such as -5:5 as another option."""
    joined: list[str] = []
    for argument in arguments:
        if joined and joined[-1] in ("-w", "--warning", "-c", "--critical"):
            joined[-1] += f"={argument}"
        else:
            joined.append(argument)
    return joined


def parse_options() -> argparse.Namespace:
    parser = PluginArgumentParser(description=__doc__)
    add = parser.add_argument
    add("-V", "--version", action="version", version=f"%(prog)s (Packetboat) {VERSION}")
    add("--url", required=True, help="the base URL of graphite-web")
    add("--site", required=True, help="the agent that accepts the target's metrics")
    add("--target", required=True, help="any Graphite target, such as 'us.*.load'")
    add("--state-file", required=True, type=Path, metavar="FILE", help="where this check, and no other, saves its position")
    add("-w", "--warning", type=parse_threshold, metavar="RANGE", help="warn about any value outside this range")
    add("-c", "--critical", type=parse_threshold, metavar="RANGE", help="any value outside this range is critical")
    add("--silent", type=parse_seconds, metavar="DURATION", help="a series without a value for this long is critical")
    add("--delay", type=parse_seconds, default="30s", metavar="DURATION",
        help="how long producers take to send a point (default: %(default)s)")
    add("--max-lag", type=parse_seconds, default="4m", metavar="DURATION",
        help="with an older watermark, the site is behind (default: %(default)s)")
    add("--database", metavar="HOST:PORT", help="use only the watermarks for this database")
    add("--credentials-file", type=Path, metavar="FILE", help="a file with USER:PASSWORD for basic authentication")
    add("-t", "--timeout", type=parse_seconds, default="30s", metavar="DURATION",
        help="how long to wait for graphite-web (default: %(default)s)")

    options = parser.parse_args(attach_thresholds(sys.argv[1:]))
    if not (options.warning or options.critical or options.silent):
        parser.error("nothing to check; pass --warning, --critical or --silent")
    if options.silent == 0:
        parser.error("--silent must be longer than the interval between two points")
    url = urllib.parse.urlsplit(options.url)
    if url.scheme not in ("http", "https") or url.username:
        parser.error("--url must begin with http:// or https://, and credentials belong in --credentials-file")
    return options


def main() -> int:
    try:
        return run_check(parse_options())
    # Python's exit status for an uncaught exception would mean WARNING.
    except Exception as error:  # noqa: BLE001
        print_result(UNKNOWN, str(error))
        return UNKNOWN


if __name__ == "__main__":
    sys.exit(main())
