#!/usr/bin/env python3
"""Regenerates the results in docs/benchmarks.md. `tests/bench page` builds and runs it.

It runs the given steps, or all of them, one after the other. Each step leaves its output and log in the results
directory. The page is written only once every step has passed with this binary on this kind of machine.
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
TIMEOUT_SECONDS = 3600


@dataclass
class Step:
    """A benchmark that fills one section."""

    arguments: str
    # The function that turns JSON lines into Markdown. The other benchmarks print Markdown.
    format_json: Callable[[list[Any]], str] | None = None

    def command(self) -> str:
        return f"tests/bench {self.arguments}"


STEPS = {
    "reference": Step("reference --seconds 60 --backlog 400000", figures.reference),
    "inputs": Step("inputs --runs 3", figures.inputs),
    "bad-link": Step("bad-link --seconds 600", figures.bad_link),
    "shovel": Step("shovel --runs 3"),
}


def describe_setup() -> dict[str, Any]:
    """Returns what all results on the page must have in common."""
    setup = figures.machine(PACKETBOAT, PROGRAMS)
    del setup["date"]
    setup["sha256"] = hashlib.sha256(Path(PACKETBOAT).read_bytes()).hexdigest()

    rabbitmq = subprocess.check_output(["dpkg-query", "-W", "-f=${Version}", "rabbitmq-server"], text=True)
    setup["rabbitmq"] = figures.upstream_version(rabbitmq)
    return setup


def start_step(name: str, results: Path) -> subprocess.Popen[bytes]:
    step = STEPS[name]
    command = shlex.split(step.command())
    if step.format_json:
        command.append("--json")

    print(f"{name}: {shlex.join(command)}", file=sys.stderr)
    with (results / f"{name}.out").open("w") as output, (results / f"{name}.log").open("w") as log:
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


def run_step(name: str, results: Path, setup: dict[str, Any]) -> None:
    """Runs a step, and leaves a record in `results` only if it passes."""
    record_file = results / f"{name}.json"
    record_file.unlink(missing_ok=True)

    began = time.monotonic()
    process = start_step(name, results)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(TIMEOUT_SECONDS)
        has_passed = process.returncode == 0
    finally:
        stop_step(process)

    print(f"{name}: {'passed' if has_passed else 'FAILED'} after {time.monotonic() - began:.0f} s", file=sys.stderr)
    if has_passed:
        record_file.write_text(json.dumps({"setup": setup, "date": time.strftime("%Y-%m-%d"), "command": STEPS[name].command()}))


def format_section(step: Step, output: str) -> str:
    if step.format_json:
        output = step.format_json([json.loads(line) for line in output.splitlines() if line])
    return f"    {step.command()}\n\n{output}"


def replace_section(page: str, name: str, text: str) -> str:
    section = re.search(rf"<!-- begin {name} -->(.*?)<!-- end {name} -->", page, re.DOTALL)
    if not section:
        sys.exit(f"the page has no section for {name}; add <!-- begin {name} --> and <!-- end {name} -->")
    return f"{page[: section.start(1)]}\n\n{text.rstrip()}\n\n{page[section.end(1) :]}"


def write_page(options: argparse.Namespace, setup: dict[str, Any]) -> None:
    page = options.page.read_text()
    dates = set()
    missing = []
    for name, step in STEPS.items():
        file = options.results / f"{name}.json"
        record = json.loads(file.read_text()) if file.exists() else {}
        if record.get("setup") == setup and record["command"] == step.command():
            dates.add(record["date"])
            page = replace_section(page, name, format_section(step, file.with_suffix(".out").read_text()))
        else:
            missing.append(name)

    if missing:
        sys.exit(f"the page is unchanged, because these steps have not passed with this binary: {' '.join(missing)}; see {options.results}")

    text = f"Measured on {' and '.join(sorted(dates))} "
    text += "with {packetboat}, vmagent {vmagent} and RabbitMQ {rabbitmq},\n".format(**setup)
    text += "on {cores} cores of {cpu} with {disk}.".format(**setup)
    options.page.write_text(replace_section(page, "machine", text))


def main() -> None:
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=", ".join(STEPS))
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

    if not options.write_only:
        for name in options.steps or STEPS:
            run_step(name, options.results, setup)
    write_page(options, setup)


if __name__ == "__main__":
    main()
