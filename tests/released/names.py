#!/usr/bin/python3 -B
"""Holds the names that a running binary shows against names.txt. Programs of users rely on these names.

    tests/released/names.py check BINARY    fails if a name is gone, or if the list lacks a new one
    tests/released/names.py add BINARY      adds the new names to the list, and never removes one
"""

import contextlib
import json
import re
import sys
from pathlib import Path

from scene import NODES, Scene, until

LIST = Path(__file__).parent / "names.txt"
# The keys of these JSON objects are data, such as the names of nodes.
MAPS = (".missing", ".drain_seconds", ".kept", ".records", ".records.*", ".epochs", ".forgotten_ms")
MAPS += (".origins", ".unreachable", ".unexplained", ".not_provable")
# The values of these labels are fixed words, which alerts may name.
WORDS = ("input", "reason")


def commands(scene, words):
    """A command with its arguments, flags and defaults, and the commands below it."""
    text = scene.run(*words, "-h")
    if not text:
        return
    command = " ".join(["packetboat", *words])
    yield f"command {command}"
    sections = dict(re.findall(r"^(\w+):\n((?: .*\n)+)", text, re.MULTILINE))
    for word in re.findall(r"^  (?!help)(\S+)", sections.get("Commands", ""), re.MULTILINE):
        yield from commands(scene, [*words, word])
    for place, entry in enumerate(re.split(r"^  [<\[]", sections.get("Arguments", ""), flags=re.MULTILINE)[1:], 1):
        yield from details(f"argument {command} {place}", entry)
    for entry in re.split(r"^ {2,6}(?=-)", sections.get("Options", ""), flags=re.MULTILINE)[1:]:
        short, flag, value = re.match(r"(?:(-\w), )?(--[\w-]+)( <)?", entry).groups()
        if flag != "--help":
            for name in filter(None, (short, flag)):
                yield from details(f"flag {command} {name}{' VALUE' if value else ''}", entry)


def details(name, text):
    yield name
    for default in re.findall(r"\[default: (?:http://)?(\S+?)\]", text):
        yield f"{name}, default {default}"
    for variable in re.findall(r"\[env: (\w+)", text):
        yield f"{name}, environment {variable}"
    for values in re.findall(r"\[possible values: (.+?)\]", text):
        yield from (f"{name}, value {value}" for value in values.split(", "))


def topology_keys(schema, path):
    """The keys of a JSON Schema and their fixed values. The keys in a list count like those of a single entry."""
    yield from (f"{path}: {value}" for value in schema.get("enum", []))
    for key, inner in schema.get("properties", {}).items():
        yield f"{path}.{key}"
        yield from topology_keys(inner, f"{path}.{key}")
    if isinstance(schema.get("additionalProperties"), dict):
        yield from topology_keys(schema["additionalProperties"], f"{path}.*")
    for inner in filter(None, [*schema.get("anyOf", []), schema.get("items")]):
        yield from topology_keys(inner, path)


def json_keys(value, path):
    if isinstance(value, list):
        for inner in value:
            yield from json_keys(inner, f"{path}[]")
    elif isinstance(value, dict):
        for key, inner in value.items():
            if path.endswith(MAPS):
                yield from json_keys(inner, f"{path}.*")
            else:
                yield f"{path}.{key}"
                yield from json_keys(inner, f"{path}.{key}")


def metrics(text):
    for name, kind in re.findall(r"^# TYPE (\S+) (\w+)", text, re.MULTILINE):
        yield f"metric {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        for label, value in re.findall(r'(\w+)="(.*?)"', labels):
            yield f"label {name} {label}={value}" if label in WORDS else f"label {name} {label}"


def pages(scene, listed):
    source = (LIST.parents[2] / "agent/src/http.rs").read_text()
    for path in {"/", *re.findall(r'\.route\("(.+?)"', source), *of_kind("path ", listed)}:
        for text in filter(None, (scene.page(node, path) for node in NODES)):
            yield f"path {path}"
            if path == "/metrics":
                yield from metrics(text)
            elif path.endswith(".json"):
                yield from json_keys(json.loads(text), f"json {path} ")


def outputs(scene):
    """The keys of the commands that print JSON."""
    for command in ("spool dead-letters", "spool rejects", "outages"):
        for line in scene.run(*command.split(), "--json", "--dir", scene.folder / "edge").splitlines():
            yield from json_keys(json.loads(line), f"json {command} ")
    yield from json_keys(json.loads(scene.run("audit", "--json", "-t", scene.topology) or "{}"), "json audit ")
    # Below these keys are the pages /status.json.
    yield from (f"json status .{key}" for key in json.loads(scene.run("status", "--json", "-t", scene.topology) or "{}"))


def of_kind(kind, listed):
    return [name.removeprefix(kind) for name in sorted(listed) if name.startswith(kind)]


def fixed_names(scene, listed):
    found = set(topology_keys(json.loads(scene.run("topology", "schema") or "{}"), "topology "))
    found.update(commands(scene, []))
    # The help leaves out hidden commands and aliases.
    for hidden in of_kind("command packetboat ", listed - found):
        found.update(commands(scene, hidden.split()))
    return found


def main(action, binary):
    listed = set(LIST.read_text().splitlines())
    with Scene(binary) as scene:
        found = fixed_names(scene, listed)
        scene.play()

        def has_all():
            # A neighbour reports its backlog and its problems only together with a batch.
            scene.send("far", "more")
            scene.send("hub", "more", more="dead.letter one 1700000000\n")
            found.update(pages(scene, listed), outputs(scene))
            return listed <= found

        # Some names show only a moment after their event.
        if not has_all() and action == "check":
            with contextlib.suppress(TimeoutError):
                until("all names", has_all, seconds=60)
    if action == "add":
        LIST.write_text("".join(f"{name}\n" for name in sorted(listed | found)))
        return 0
    for name in sorted(listed - found):
        print(f"GONE: {name}; bring it back, as an alias if it has a new name")
    for name in sorted(found - listed):
        print(f"NEW: {name}; run tests/released/names.py add {binary}")
    return int(listed != found)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 and sys.argv[1] in ("check", "add") else __doc__)
