"""Sends metrics to an agent until SIGTERM, as programs do that request no receipt and never retry.

    senders.py HOST CONNECTIONS >sent

Each line that was written to a socket is printed. A new connection asks for a receipt ten times per second, and the
longest wait for one goes to standard error.
"""

import itertools
import pickle
import resource
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator

HOST = sys.argv[1]
CONNECTIONS = int(sys.argv[2])
PLAINTEXT = (HOST, 2003)
PICKLE = (HOST, 2004)
STOMP = (HOST, 61613)
# Timestamps count up from here, so that each line is a separate point.
FIRST_TIMESTAMP = int(time.time()) - 6000

stop = threading.Event()
sent: list[str] = []
waits: list[float] = []


def points(name: str, interval: float = 0.1) -> Iterator[tuple[str, int, int]]:
    for number in itertools.count():
        if stop.wait(interval):
            return
        sent.append(f"restart.{name} {number} {FIRST_TIMESTAMP + number}\n")
        yield f"restart.{name}", number, FIRST_TIMESTAMP + number


def lines(name: str, interval: float = 0.1) -> Iterator[bytes]:
    for point in points(name, interval):
        yield "{} {} {}\n".format(*point).encode()


def send_in_halves(address: tuple[str, int], messages: Iterator[bytes]) -> None:
    """Keeps one connection in the middle of a message at all times."""
    with socket.create_connection(address) as connection:
        tail = b""
        for message in messages:
            connection.sendall(tail + message[:11])
            tail = message[11:]
        connection.sendall(tail)


def plaintext() -> None:
    send_in_halves(PLAINTEXT, lines("plaintext"))


def pickles() -> None:
    bodies = (pickle.dumps([(name, (timestamp, value))]) for name, value, timestamp in points("pickle"))
    send_in_halves(PICKLE, (struct.pack("!I", len(body)) + body for body in bodies))


def udp() -> None:
    family, kind, _, _, address = socket.getaddrinfo(*PLAINTEXT, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as sender:
        for line in lines("udp"):
            sender.sendto(line, address)


def netcat() -> None:
    for line in lines("nc"):
        subprocess.run(["nc", "-q0", HOST, "2003"], input=line, check=True)


def one_shot_stomp() -> None:
    for line in lines("stomp"):
        with socket.create_connection(STOMP) as connection:
            connection.sendall(b"CONNECT\naccept-version:1.2\nhost:agent\n\n\0")
            assert connection.recv(4096).startswith(b"CONNECTED")
            time.sleep(0.2)
            connection.sendall(b"SEND\ndestination:/queue/graphite\n\n" + line + b"\0DISCONNECT\n\n\0")


def receipts() -> None:
    for line in lines("receipt"):
        started_at = time.monotonic()
        with socket.create_connection(PLAINTEXT) as connection:
            connection.sendall(line)
            connection.shutdown(socket.SHUT_WR)
            assert connection.recv(1) == b""
        waits.append(time.monotonic() - started_at)


def many_connections() -> None:
    connections = [socket.create_connection(PLAINTEXT) for _ in range(CONNECTIONS)]
    for connection, line in zip(itertools.cycle(connections), lines("many", 0.01)):
        connection.sendall(line)
    # A reset of a connection that had no turn since is an error too.
    for connection in connections:
        connection.shutdown(socket.SHUT_WR)
    assert all(connection.recv(1) == b"" for connection in connections)


def run(sender: Callable[[], None]) -> None:
    try:
        sender()
    except (OSError, AssertionError, subprocess.CalledProcessError) as error:
        failures.append(f"{sender.__name__}: {error!r}")


failures: list[str] = []
_, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
signal.signal(signal.SIGTERM, lambda *_: stop.set())

senders = [plaintext, pickles, udp, netcat, one_shot_stomp, receipts, many_connections]
threads = [threading.Thread(target=run, args=[sender]) for sender in senders]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()

sys.stdout.writelines(sent)
print(f"the longest wait for a receipt was {max(waits):.2f} s", *failures, sep="\n", file=sys.stderr)
sys.exit(1 if failures else 0)
