"""Times the commands that a user waits for, and the fsync that no acknowledgement can do without. Part of `inputs.py`."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

from everyday import Port, Relay
from input_formats import generate_samples, tagged_lines

MANY_LINES = 500_000
RUNNING_AGENTS = 20
DECLARED_AGENTS = 2000
FSYNCS = 100
FSYNC_INTERVAL = 0.03


class IdleAgent(Relay):
    """An agent that keeps what it receives."""

    program = "Packetboat"
    counter = "packetboat_accepted_metrics_total"

    def __init__(self, folder: Path, name: str, binary: str) -> None:
        super().__init__(folder, name, None)
        self.input = Port()
        self.keys = {"host": "127.0.0.1", "listen": {"stomp": str(self.input), "http": str(self.page)}, "spool": {"dir": str(self.data)}}
        self.command = [binary, "agent", name, "-t", folder / "running.yaml"]


def write_topology(file: Path, agents: dict[str, dict]) -> Path:
    file.write_text(json.dumps({"mesh": "commands", "agents": agents}))
    return file


def declared_agents(count: int) -> dict[str, dict]:
    forward = {"name": "graphite", "to": "graphite://graphite.example.net:2003"}
    return {f"site{number}": {"host": f"site{number}.example.net", "forward": forward} for number in range(count)}


def milliseconds(command: list, stdin: bytes = b"") -> float:
    began = time.monotonic()
    result = subprocess.run(command, input=stdin, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
    assert result.returncode == 0, (command, result.stderr[:2000])
    return 1000 * (time.monotonic() - began)


def time_commands(binary: str, seed: int) -> dict[str, float]:
    """Returns the milliseconds of each command."""
    lines = tagged_lines(list(itertools.islice(generate_samples(seed, time.time() - 60, 19_200, False), MANY_LINES)))

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        agents = [IdleAgent(folder, f"site{number}", binary) for number in range(RUNNING_AGENTS)]
        running = write_topology(folder / "running.yaml", {agent.name: agent.keys for agent in agents})
        single = write_topology(folder / "single.yaml", {agents[0].name: agents[0].keys})
        large = write_topology(folder / "large.yaml", declared_agents(DECLARED_AGENTS))
        for agent in agents:
            stack.callback(agent.kill)
            asyncio.run(agent.start())

        emit = [binary, "emit", "--to", str(agents[0].input)]
        export = [binary, "spool", "export", "--dir", agents[0].data]
        return {
            "`topology check`, 1 agent": milliseconds([binary, "topology", "check", "-t", single]),
            f"`topology check`, {DECLARED_AGENTS:,} agents": milliseconds([binary, "topology", "check", "-t", large]),
            "`status -t`, 1 agent": milliseconds([binary, "status", "-t", single]),
            f"`status -t`, {RUNNING_AGENTS} agents": milliseconds([binary, "status", "-t", running]),
            "`emit`, 1 metric": milliseconds([*emit, "room.temperature", "21.5"]),
            "`spool export`, 1 metric": milliseconds(export),
            f"`emit -`, {MANY_LINES:,} metrics": milliseconds([*emit, "-"], lines),
            f"`spool export`, {MANY_LINES:,} metrics": milliseconds(export),
        }


def written_bytes() -> int:
    return int(re.search(r"^write_bytes: (\d+)", Path("/proc/self/io").read_text(), re.MULTILINE)[1])


def measure_fsync() -> dict[str, float]:
    """Overwrites one byte of a file and syncs it. Returns the CPU microseconds and the written bytes per fsync."""
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(bytes(4096))
        os.fsync(file.fileno())

        cpu_seconds = 0.0
        bytes_before = written_bytes()
        for _ in range(FSYNCS):
            # After a pause, the CPU caches are as cold as those of a relay.
            time.sleep(FSYNC_INTERVAL)
            began = time.thread_time()
            os.pwrite(file.fileno(), b"x", 0)
            os.fdatasync(file.fileno())
            cpu_seconds += time.thread_time() - began
        return {"cpu": 1e6 * cpu_seconds / FSYNCS, "written": (written_bytes() - bytes_before) / FSYNCS}
