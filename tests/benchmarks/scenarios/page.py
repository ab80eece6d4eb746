#!/usr/bin/env python3
"""Regenerates the results in docs/benchmarks.md. `tests/bench page` builds and runs it.

It runs the given steps, or all of them, and continues after a failure. Each step leaves its output and log in the
results directory. The page then gets every result there that is from this binary and this kind of machine.
The other sections say that they were not measured.
"""

import argparse
import contextlib
import hashlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import figures
from remote_write_speed import PACKETBOAT, PROGRAMS

ROOT = Path(__file__).resolve().parents[3]
THROUGHPUT_ROWS = ["plaintext", "STOMP", "latency", "growth", "idle", "agent", "brokers", "consumer", "fresh"]
RIVALS = ["plaintext", "vmagent", "carbon-c-relay", "RabbitMQ, 500"]
TIMEOUT_SECONDS = 3600
SHORT_TIMEOUT_SECONDS = 480


@dataclass
class Step:
    """A benchmark that fills one section, with the options of its full and short forms."""

    benchmark: str
    full: str = ""
    short: str = ""
    # The function that turns JSON lines into Markdown. The other benchmarks print Markdown.
    format_json: Callable[[list[Any]], str] | None = None

    def command(self, is_short: bool) -> str:
        return f"tests/bench {self.benchmark} {self.short if is_short else self.full}".strip()


def only(names: list[str]) -> str:
    return " ".join(f"--only {shlex.quote(name)}" for name in names)


STEPS = {
    "reference": Step("reference --backlog 1000000 --warm-up 75", "--seconds 600", "--seconds 120", figures.reference),
    "shovel": Step("shovel", "--metrics 5000000 --runs 5", "--metrics 5000000 --runs 3"),
    "everyday": Step("everyday", "--seconds 600", "--seconds 60", figures.everyday),
    "drain": Step("acks drain --graphite-rate 10000", "--backlog 1500000", "--backlog 600000"),
    "replay": Step("acks replay --graphite-rate 10000", "--backlog 800000", "--backlog 400000"),
    "series": Step("series --series 200000 1000000 5000000", "--warm-up-minutes 2 --minutes 8", "--warm-up-minutes 1 --minutes 2"),
    "throughput": Step(f"throughput {only(THROUGHPUT_ROWS)}", "--runs 5", "--runs 1 --scale 0.5", figures.full_speed),
    "rivals": Step(f"rivals {only(RIVALS)}", "--runs 1", "--runs 1", figures.rivals),
    "full-spool": Step("full-spool", "--mib 4096", "--mib 256"),
    "remote-write": Step("remote-write 0 80 300", "--samples 3000000 --runs 3", "--samples 1000000 --runs 1"),
    "otlp": Step("otlp", "--rounds 25 --runs 5", "--rounds 10 --runs 1"),
    "rules": Step("rules", "--rounds 30", "--rounds 5"),
    "tags": Step("tags", "--series 1000000 --rounds 7", "--series 200000 --rounds 5"),
    "aggregate": Step("aggregate", "--rounds 5", "--rounds 2"),
    "connections": Step("connections"),
    "scale": Step("scale", "--real 600", "--real 0"),
}
# These steps send at fixed rates, so a short run starts them together.
CONCURRENT_STEPS = ["drain", "replay", "everyday"]


def describe_setup() -> dict[str, Any]:
    """Returns what all results on the page must have in common."""
    setup = figures.machine(PACKETBOAT, PROGRAMS)
    del setup["date"]
    setup["sha256"] = hashlib.sha256(Path(PACKETBOAT).read_bytes()).hexdigest()

    rabbitmq = subprocess.check_output(["dpkg-query", "-W", "-f=${Version}", "rabbitmq-server"], text=True)
    setup["rabbitmq"] = figures.upstream_version(rabbitmq)
    setup["prometheus"] = figures.upstream_version((PROGRAMS / "../../prometheus.version").read_text())
    return setup


def start_step(name: str, options: argparse.Namespace) -> subprocess.Popen[bytes]:
    step = STEPS[name]
    command = shlex.split(step.command(options.short))
    if step.format_json:
        command.append("--json")

    print(f"{name}: {shlex.join(command)}", file=sys.stderr)
    (options.results / f"{name}.json").unlink(missing_ok=True)
    with (options.results / f"{name}.out").open("w") as output, (options.results / f"{name}.log").open("w") as log:
        return subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=log, start_new_session=True)


def stop_step(process: subprocess.Popen[bytes]) -> None:
    """Kills the step's process group, so that nothing disturbs the next measurement."""
    # SIGTERM lets `tests/bench` remove its files.
    with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGTERM)
        process.wait(10)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run_together(names: list[str], options: argparse.Namespace, setup: dict[str, Any]) -> list[str]:
    """Runs these steps at the same time. Returns the steps that failed."""
    began = time.monotonic()
    deadline = began + (SHORT_TIMEOUT_SECONDS if options.short else TIMEOUT_SECONDS)
    failed = []
    with contextlib.ExitStack() as stack:
        processes = {}
        for name in names:
            processes[name] = start_step(name, options)
            stack.callback(stop_step, processes[name])

        for name, process in processes.items():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic())

            record = {
                "setup": setup,
                "date": time.strftime("%Y-%m-%d"),
                "command": STEPS[name].command(options.short),
                "concurrent": [other for other in names if other != name],
                "succeeded": process.returncode == 0,
            }
            (options.results / f"{name}.json").write_text(json.dumps(record))
            print(f"{name}: {'finished' if record['succeeded'] else 'FAILED'} after {time.monotonic() - began:.0f} s", file=sys.stderr)
            if not record["succeeded"]:
                failed.append(name)
    return failed


def format_section(name: str, record: dict[str, Any], output: str) -> str:
    text = f"    {record['command']}\n\n"
    if record["concurrent"]:
        text += f"This ran at the same time as {' and '.join(f'`{other}`' for other in record['concurrent'])}.\n\n"
    if not record["succeeded"]:
        text += "**This benchmark failed, so its results are incomplete.**\n\n"

    format_json = STEPS[name].format_json
    if format_json and output:
        return text + format_json([json.loads(line) for line in output.splitlines() if line])
    return text + output


def replace_section(page: str, name: str, text: str) -> str:
    section = re.search(rf"<!-- begin {name} -->(.*?)<!-- end {name} -->", page, re.DOTALL)
    if not section:
        sys.exit(f"the page has no section for {name}; add <!-- begin {name} --> and <!-- end {name} -->")
    return f"{page[: section.start(1)]}\n\n{text.rstrip()}\n\n{page[section.end(1) :]}"


def write_page(options: argparse.Namespace, setup: dict[str, Any]) -> None:
    page = options.page.read_text()
    dates = set()
    for name in STEPS:
        file = options.results / f"{name}.json"
        record = json.loads(file.read_text()) if file.exists() else {}
        if record.get("setup") == setup:
            dates.add(record["date"])
            text = format_section(name, record, file.with_suffix(".out").read_text())
        else:
            print(f"{name}: not measured with this binary on this machine", file=sys.stderr)
            text = "Not measured."
        page = replace_section(page, name, text)

    if not dates:
        sys.exit(f"{options.results} has no results for this binary; run the steps first")

    text = f"Measured on {' and '.join(sorted(dates))} "
    text += "with {packetboat}, vmagent {vmagent}, RabbitMQ {rabbitmq} and Prometheus {prometheus},\n".format(**setup)
    text += "on {cores} cores of {cpu} with {disk}.".format(**setup)
    options.page.write_text(replace_section(page, "machine", text))


def main() -> None:
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=", ".join(STEPS))
    parser.add_argument("--short", action="store_true", help="shorter and fewer runs, with noisier results")
    parser.add_argument("--write-only", action="store_true", help="write the page from earlier results")
    parser.add_argument("--results", type=Path, default=target / "figures", metavar="DIR", help="(target/figures)")
    parser.add_argument("--page", type=Path, default=ROOT / "docs/benchmarks.md", metavar="FILE", help="(docs/benchmarks.md)")
    options = parser.parse_args()
    for name in options.steps:
        if name not in STEPS:
            parser.error(f"unknown step '{name}'; use {', '.join(STEPS)}")

    # The steps have their own process groups, so only this process can stop them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.results.mkdir(parents=True, exist_ok=True)
    setup = describe_setup()

    failed = []
    pending = [] if options.write_only else list(options.steps or STEPS)
    while pending:
        names = pending[:1]
        if options.short and pending[0] in CONCURRENT_STEPS:
            names = [name for name in CONCURRENT_STEPS if name in pending]
        failed += run_together(names, options, setup)
        pending = [name for name in pending if name not in names]

    write_page(options, setup)
    if failed:
        sys.exit(f"these steps failed: {', '.join(failed)}; see their logs in {options.results}")


if __name__ == "__main__":
    main()
