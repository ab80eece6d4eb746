"""A simulated WAN link, and the receivers that record which metrics have crossed it."""

import asyncio
import contextlib
import ctypes
import re
import struct
import time
from array import array

from everyday import HOST, WAIT_SECONDS, FarEnd, Port

ONE_WAY_SECONDS = 0.05
# vmagent's default `-remoteWrite.maxBlockSize`.
MAX_REQUEST_BYTES = 8 << 20
# A probe is a metric whose value is its sequence number.
PROBE_LINE = re.compile(rb"probe_\d+ (\S+)")
PROBE_SAMPLE = re.compile(rb"probe_\d+\x12.\x09(.{8})", re.DOTALL)
SELF_METRICS_PREFIX = b"carbon.packetboat."


class WanLink(FarEnd):
    """A proxy with a 100 ms round trip. Its connections share `rate` outbound bytes per second."""

    def __init__(self, to: Port, rate: float | None = None) -> None:
        super().__init__()
        self.to = to
        self.rate = rate
        self.busy_until = 0.0
        self.inbound_bytes = 0

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(HOST, self.to.number)
        await asyncio.gather(self.copy(reader, far_writer, is_inbound=False), self.copy(far_reader, writer, is_inbound=True))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_inbound: bool) -> None:
        with contextlib.closing(writer):
            while data := await reader.read(4096 if self.rate else 1 << 16):
                if is_inbound:
                    self.inbound_bytes += len(data)
                elif self.rate:
                    # A timer that is a little late must not slow the link.
                    self.busy_until = max(self.busy_until, time.monotonic() - 0.05) + len(data) / self.rate
                    await asyncio.sleep(self.busy_until - time.monotonic())

                self.bytes += len(data)
                asyncio.get_running_loop().call_later(ONE_WAY_SECONDS, writer.write, data)
            await asyncio.sleep(ONE_WAY_SECONDS)


class Receiver(FarEnd):
    """The end of a measured path. It records the number of metrics, and when each probe first arrived."""

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self) -> None:
        self.count = 0
        self.last_arrival = time.monotonic()
        self.probe_arrivals: dict[int, float] = {}
        self.line_hashes = array("q")

    def record(self, count: int, probes: list[float]) -> None:
        if count:
            self.count += count
            self.last_arrival = time.monotonic()
        for probe in probes:
            self.probe_arrivals.setdefault(int(probe), self.last_arrival)

    async def wait_for(self, count: int, name: str) -> None:
        while self.count < count:
            if time.monotonic() > self.last_arrival + WAIT_SECONDS:
                raise RuntimeError(f"{name}: {count - self.count} metrics have not arrived")
            await asyncio.sleep(0.1)

    def duplicates(self) -> int:
        return len(self.line_hashes) - len(set(self.line_hashes))


class GraphiteReceiver(Receiver):
    """A Graphite stub that also records a hash of each line, so that duplicates cannot hide a loss."""

    async def answer(self, reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 20):
            if not data.endswith(b"\n"):
                data += await reader.readuntil(b"\n")

            lines = data.splitlines(keepends=True)
            if SELF_METRICS_PREFIX in data:
                lines = [line for line in lines if not line.startswith(SELF_METRICS_PREFIX)]

            self.line_hashes.extend(map(hash, lines))
            self.record(len(lines), [float(value) for value in PROBE_LINE.findall(data)])


class VmagentTap(Receiver):
    """A proxy that records the requests to a vmagent, whose own counters are cached for a second."""

    def __init__(self, to: Port) -> None:
        super().__init__()
        self.to = to
        self.buffer = ctypes.create_string_buffer(MAX_REQUEST_BYTES)
        self.decompress = ctypes.CDLL("libzstd.so.1").ZSTD_decompress
        self.decompress.argtypes = [ctypes.c_char_p, ctypes.c_size_t, ctypes.c_char_p, ctypes.c_size_t]
        self.decompress.restype = ctypes.c_ssize_t

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(HOST, self.to.number)
        with contextlib.closing(far_writer):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"\nContent-Length: (\d+)", head)
                assert length, head
                body = await reader.readexactly(int(length[1]))

                far_writer.write(head + body)
                response = await far_reader.readuntil(b"\r\n\r\n")
                assert response.startswith(b"HTTP/1.1 204"), response
                writer.write(response)
                self.record_request(body)

    def record_request(self, body: bytes) -> None:
        length = self.decompress(self.buffer, len(self.buffer), body, len(body))
        assert length >= 0, "vmagent sent a request that is not compressed with zstd"
        request = ctypes.string_at(self.buffer, length)

        # Each series in a request has one sample.
        probes = [struct.unpack("<d", value)[0] for value in PROBE_SAMPLE.findall(request)]
        self.record(request.count(b"\x08__name__"), probes)
