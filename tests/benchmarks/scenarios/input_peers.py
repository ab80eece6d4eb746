"""The programs around a relay in `inputs.py`: producers for each input, and stubs that count what arrives."""

import asyncio
import contextlib
import re
import socket
import ssl
from pathlib import Path

from everyday import HOST, FarEnd, Port
from input_formats import NAMESPACE, snappy_decompress

MARKER = NAMESPACE.encode()
STOMP_CONNECT = b"CONNECT\n\n\0"


async def read_http_message(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Returns the head and the body of a request or a response."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"\ncontent-length: (\d+)", head, re.IGNORECASE)
    return head, await reader.readexactly(int(length[1]) if length else 0)


def stomp_send(lines: bytes, headers: bytes = b"") -> bytes:
    return b"SEND\ndestination:/queue/graphite\npersistent:true\n" + headers + b"\n" + lines + b"\0"


class Producer:
    """Writes to one connection, and waits for nothing."""

    # Whether `send` returns only after an acknowledgement.
    waits = False

    def __init__(self, address: Port | Path, tls: ssl.SSLContext | None) -> None:
        self.address = address
        self.tls = tls

    async def connect(self) -> None:
        if isinstance(self.address, Path):
            self.reader, self.writer = await asyncio.open_unix_connection(self.address)
        else:
            self.reader, self.writer = await asyncio.open_connection(HOST, self.address.number, ssl=self.tls)

    async def open(self) -> None:
        await self.connect()

    async def send(self, payload: bytes) -> None:
        self.writer.write(payload)
        await self.writer.drain()


class Datagrams(Producer):
    async def open(self) -> None:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.connect((HOST, self.address.number))

    async def send(self, payload: bytes) -> None:
        self.socket.send(payload)


class Script(Producer):
    """Opens a connection for each message, and closes it at once."""

    async def open(self) -> None:
        pass

    async def send(self, payload: bytes) -> None:
        await self.connect()
        await self.converse(payload)
        self.writer.close()

    async def converse(self, payload: bytes) -> None:
        self.writer.write(payload)


class WaitingScript(Script):
    """Half-closes the connection and waits, as `nc -N` does."""

    waits = True

    async def converse(self, payload: bytes) -> None:
        self.writer.write(payload)
        self.writer.write_eof()
        await self.reader.read()


class StompScript(Script):
    """Sends what Ruby's stomp gem sends by default, without any receipt."""

    async def converse(self, payload: bytes) -> None:
        self.writer.write(STOMP_CONNECT)
        await self.reader.readuntil(b"\0")
        self.writer.write(stomp_send(payload))
        self.writer.write(b"DISCONNECT\n\n\0")


class StompReceipts(Producer):
    waits = True

    async def open(self) -> None:
        await self.connect()
        self.writer.write(STOMP_CONNECT)
        await self.reader.readuntil(b"\0")

    async def send(self, payload: bytes) -> None:
        self.writer.write(stomp_send(payload, b"receipt:1\n"))
        frame = await self.reader.readuntil(b"\0")
        assert b"RECEIPT" in frame, frame


class HttpPost(Producer):
    waits = True
    path = "/"
    headers = ""

    async def send(self, payload: bytes) -> None:
        head = f"POST {self.path} HTTP/1.1\r\nHost: {HOST}\r\n{self.headers}Content-Length: {len(payload)}\r\n\r\n"
        self.writer.write(head.encode() + payload)
        head, body = await read_http_message(self.reader)
        assert head.startswith(b"HTTP/1.1 20"), head + body

        # vmagent ends each connection after two minutes.
        if b"connection: close" in head.lower():
            self.writer.close()
            await self.connect()


class RemoteWrite(HttpPost):
    path = "/api/v1/write"
    headers = "Content-Type: application/x-protobuf\r\nContent-Encoding: snappy\r\n"


class Otlp(HttpPost):
    path = "/v1/metrics"
    headers = "Content-Type: application/x-protobuf\r\n"


class VmagentOtlp(Otlp):
    path = "/opentelemetry/v1/metrics"


class Exporter(FarEnd):
    """Serves its `pages` in turn, and counts the samples."""

    def __init__(self, pages: list[bytes], samples_per_page: int) -> None:
        super().__init__()
        self.pages = pages
        self.samples_per_page = samples_per_page
        self.samples = 0

    def next_page(self) -> bytes:
        page = self.pages[self.samples // self.samples_per_page % len(self.pages)]
        self.samples += self.samples_per_page
        return page

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await read_http_message(reader):
            page = self.next_page()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))


class MuninNode(Exporter):
    """Has one plugin."""

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host = b"host%d" % self.number
        responses = {b"cap": b"cap multigraph\n", b"nodes": host + b"\n.\n", b"list": b"pods\n", b"config": b".\n"}

        writer.write(b"# munin node at %s\n" % host)
        while (line := await reader.readline()) and (command := line.split()[0]) != b"quit":
            writer.write(self.next_page() + b".\n" if command == b"fetch" else responses[command])


class GraphiteStub(FarEnd):
    samples = 0

    async def answer(self, reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 20):
            if not data.endswith(b"\n"):
                data += await reader.readuntil(b"\n")
            self.samples += data.count(MARKER)


class RemoteWriteStub(FarEnd):
    """Accepts only remote write 1.0 with snappy, so that both relays do the same work."""

    samples = 0

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self.tls = tls

    async def open(self) -> "RemoteWriteStub":
        self.server = await asyncio.start_server(self.serve, sock=self.socket, ssl=self.tls)
        return self

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError):
            while True:
                status = self.store(*await read_http_message(reader))
                writer.write(b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % status)

    def store(self, head: bytes, body: bytes) -> bytes:
        """Returns the status of the response."""
        if not head.startswith(b"POST /api/v1/write"):
            return b"404 Not Found"
        if b"v2.Request" in head or b"zstd" in head:
            return b"415 Unsupported Media Type"

        message = snappy_decompress(body)
        if message is None:
            return b"400 Bad Request"
        self.samples += message.count(MARKER)
        return b"204 No Content"
