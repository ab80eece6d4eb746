#!/usr/bin/env python3
"""Measures time and memory of an agent under crowds of producers and exporters.

Each row starts an agent of its own, with a crowd of 1x and of 10x the size. Meanwhile another producer sends a metric ten
times a second, and the row shows how long the slowest one took to reach Graphite.
"""

import asyncio
import contextlib
import resource
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HOST = "127.0.0.1"
LINES = b"".join(b"crowd.metric%d 1\n" % number for number in range(10))
REQUESTS = {
    "graphite": (LINES, b""),
    "unix": (LINES, b""),
    "stomp": (b"CONNECT\n\n\0SEND\ndestination:/queue/graphite\nreceipt:1\n\n" + LINES + b"\0", b"RECEIPT"),
    "post": (b"POST / HTTP/1.1\r\nHost: edge\r\nContent-Length: %d\r\n\r\n" % len(LINES) + LINES, b"accepted"),
}
PLAIN = list(REQUESTS)
OVER_TLS = ["graphite+tls", "stomp+tls", "post+tls"]


def free_port():
    with socket.create_server((HOST, 0)) as server:
        return server.getsockname()[1]


class Scene:
    """An agent between a crowd and a Graphite that counts."""

    def __init__(self, folder, keys):
        self.folder = Path(folder)
        self.ports = {key: free_port() for key in ["graphite", *keys]}
        self.arrived = 0
        self.slowest = 0
        self.clients = []
        self.tls = ssl.create_default_context(cafile=self.certificate())

    def certificate(self):
        command = "openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -out cert.pem -subj /CN=edge"
        names = ["-addext", f"subjectAltName=IP:{HOST}"]
        subprocess.run(command.split() + names, cwd=self.folder, check=True, capture_output=True)
        return self.folder / "cert.pem"

    async def start(self, poll):
        graphite = await serve(self.count)
        listen = {key: f"{self.folder}/edge.sock" if key == "unix" else f"{HOST}:{port}" for key, port in self.ports.items()}
        tls = f"tls: {{ cert: {self.folder}/cert.pem, key: {self.folder}/key.pem }}" if "stomp+tls" in listen else ""
        topology = self.folder / "topology.yaml"
        topology.write_text(f"""mesh: crowds
self_metrics: off
agents:
  edge:
    listen: {listen}
    {tls}
    limits: {{ connections_per_client: 16384 }}
    spool: {{ dir: {self.folder}/spool }}
    forward: {{ name: graphite, to: "graphite://{graphite}" }}
    poll: {poll}
""")
        log = self.folder / "log"
        self.agent = await asyncio.create_subprocess_exec(sys.argv[1], "agent", "edge", "-t", topology, stderr=log.open("w"))
        await until(lambda: "ready" in log.read_text() or self.agent.returncode is not None)
        assert self.agent.returncode is None, log.read_text()

    async def count(self, reader, writer):
        rest = b""
        while piece := await reader.read(1 << 20):
            lines, _, rest = (rest + piece).rpartition(b"\n")
            others = lines.split(b"other ")[1:]
            self.arrived += lines.count(b"\n") + bool(lines) - len(others)
            self.slowest = max([self.slowest] + [time.time() - float(other.split(b" ")[0]) for other in others])
        writer.close()

    async def send_others(self):
        _, writer = await asyncio.open_connection(HOST, self.ports["graphite"])
        while True:
            writer.write(b"other %f\n" % time.time())
            await asyncio.sleep(0.1)

    async def produce(self, key):
        """Sends some lines, and stays connected."""
        if key == "unix":
            reader, writer = await asyncio.open_unix_connection(self.folder / "edge.sock")
        else:
            reader, writer = await asyncio.open_connection(HOST, self.ports[key], ssl=self.tls if "tls" in key else None)
        request, answer = REQUESTS[key.removesuffix("+tls")]
        writer.write(request)
        self.clients.append(writer)
        if answer:
            await reader.readuntil(answer)

    def peak_mib(self):
        status = Path(f"/proc/{self.agent.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) / 1024

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.agent.pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / 100


async def serve(handle):
    async def quietly(reader, writer):
        with contextlib.suppress(ConnectionError, asyncio.CancelledError, asyncio.IncompleteReadError):
            await handle(reader, writer)

    server = await asyncio.start_server(quietly, HOST, 0)
    return f"{HOST}:{server.sockets[0].getsockname()[1]}"


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.02)


async def producers(scene, keys, count):
    # Python needs long for a handshake of TLS.
    at_once = 10 if keys == OVER_TLS else count // 10
    for _ in range(count // at_once):
        await asyncio.gather(*(scene.produce(key) for key in keys for _ in range(at_once)))
    await until(lambda: scene.arrived >= len(keys) * count * LINES.count(b"\n"))


async def stalled_posts(scene, count):
    """Each request sends most of a large body."""
    body = b"crowd.%s 1\n" % (b"m" * 1000) * 200
    for _ in range(count):
        _, writer = await asyncio.open_connection(HOST, scene.ports["post"])
        writer.write(b"POST / HTTP/1.1\r\nHost: edge\r\nContent-Length: %d\r\n\r\n" % (len(body) + 1) + body)
        scene.clients.append(writer)
    await until(lambda: scene.arrived >= count * 200)


async def exporters(count, lines):
    page = b"".join(b'node_cpu_seconds_total{cpu="%d",mode="idle"} 12345.6\n' % number for number in range(lines))

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + page)
        await writer.drain()
        writer.close()

    return str({"prometheus": [await serve(answer) for _ in range(count)], "every": "1h"})


async def endless_munin_nodes(count, ended):
    async def answer(reader, writer):
        writer.write(b"# munin node at h%d\ncap spool\n" % writer.get_extra_info("sockname")[1])
        try:
            for number in range(10**9):
                writer.write(b"multigraph %05000d\na.value U\na.type DERIVE\n" % number)
                await writer.drain()
                await asyncio.sleep(0)
        finally:
            ended.append(writer)

    return str({"munin": [await serve(answer) for _ in range(count)], "every": "1h"})


async def row(name, work, keys=(), poll="[]"):
    with tempfile.TemporaryDirectory() as folder:
        scene = Scene(folder, keys)
        await scene.start(poll)
        others, began = asyncio.create_task(scene.send_others()), time.monotonic()
        try:
            await work(scene)
            seconds = time.monotonic() - began
            await asyncio.sleep(0.3)
            await until(lambda: scene.slowest > 0)
            print(f"| {name} | {seconds:.1f} s | {scene.cpu_seconds():.2f} s | {scene.peak_mib():.0f} MiB | {scene.slowest:.2f} s |", flush=True)
        finally:
            others.cancel()
            scene.agent.kill()
            await scene.agent.wait()
            for client in scene.clients:
                client.transport.abort()


async def main():
    print("| clients | duration | CPU time | peak memory | worst latency |\n|---|---|---|---|---|")
    for keys in [*([key] for key in PLAIN), PLAIN, OVER_TLS]:
        # The agent keeps an eighth of its files for other work.
        most = min(5000, (files * 7 // 8 - 200) // len(keys) // 100 * 100)
        for count in [most // 10, most]:
            await row(f"{count:,} producers per input: {', '.join(keys)}", lambda it, k=keys, n=count: producers(it, k, n), keys)
    for count in [200, 2000]:
        await row(f"{count:,} POSTs that stall after 200 kB", lambda it, n=count: stalled_posts(it, n), ["post"])
    for count, lines in [(30, 2000), (300, 2000), (3, 200_000), (30, 200_000)]:
        poll = await exporters(count, lines)
        await row(f"{count} exporters with {lines:,} lines", lambda it, n=count * lines: until(lambda: it.arrived >= n), poll=poll)
    for count in [1, 10]:
        ended = []
        poll = await endless_munin_nodes(count, ended)
        await row(f"munin-nodes with endless responses: {count}", lambda _, e=ended, n=count: until(lambda: len(e) >= n), poll=poll)


if len(sys.argv) != 2:
    sys.exit(__doc__)
_, files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
asyncio.run(main())
