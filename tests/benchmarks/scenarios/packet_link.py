#!/usr/bin/env python3
"""Relays IP packets between two network namespaces, with seeded loss, delay, a rate and a queue. It needs root.

    packet_link.py NEAR_NAMESPACE FAR_NAMESPACE NUMBER SEED

A namespace is a file such as /run/netns/NAME. The near end gets the address 10.78.NUMBER.1, and the far end .2.
Each line on standard input is a JSON object with fields of `Conditions`, which replace the current conditions, or the
word `forget` or `count`. The response is one line with the bytes that have been offered to the link, once the command
has taken effect. The link disappears when standard input closes.

The privileged tests and `bad_link.py` use it, because many kernels lack netem.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_PACKET_INFO = 0x1001
TCP_PROTOCOL = 6
SYN_FLAG = 0x02


@dataclass
class Conditions:
    """The state of the link. Loss, rate and queue apply to each direction."""

    is_up: bool = True
    round_trip_seconds: float = 0.1
    loss: float = 0.0
    bits_per_second: float = 100e6
    # A packet that would have to wait longer is dropped.
    queue_seconds: float = 2.0
    # A larger packet is dropped without an ICMP message.
    mtu: int = 1500


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Moves this thread into a network namespace. Sockets and processes stay where they were created."""

    def enter(file: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(file, CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter or leave {namespace}")

    with open("/proc/thread-self/ns/net") as original, open(namespace) as target:
        enter(target.fileno())
        try:
            yield
        finally:
            enter(original.fileno())


def create_device(namespace: str, name: str, address: str, peer: str) -> int:
    """Returns the descriptor of a new tun device. Its route uses cubic, which is the default on Debian."""
    with inside(namespace):
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN_WITHOUT_PACKET_INFO))
        for command in f"address add {address}/32 dev {name}", f"link set {name} up", f"route add {peer} dev {name} congctl cubic":
            subprocess.run(["ip", *command.split()], check=True)
    return device


class Firewall:
    """A stateful firewall. It drops TCP packets of connections whose SYN it has not seen."""

    def __init__(self) -> None:
        self.connections: set[frozenset[bytes]] = set()

    def allows(self, packet: bytes) -> bool:
        is_tcp_over_ipv4 = packet[0] >> 4 == 4 and packet[9] == TCP_PROTOCOL
        if not is_tcp_over_ipv4:
            return True

        segment = packet[4 * (packet[0] & 0x0F) :]
        ports = frozenset((segment[0:2], segment[2:4]))
        if segment[13] & SYN_FLAG:
            self.connections.add(ports)
        return ports in self.connections


class Direction:
    """The packets on their way from one device to the other."""

    def __init__(self, source: int, destination: int, seed: str) -> None:
        self.source = source
        self.destination = destination
        self.random = random.Random(seed)
        self.busy_until = 0.0
        self.in_transit: deque[tuple[float, bytes]] = deque()

    def accept(self, packet: bytes, conditions: Conditions, now: float) -> None:
        is_queue_full = self.busy_until - now > conditions.queue_seconds
        if not conditions.is_up or len(packet) > conditions.mtu or is_queue_full:
            return

        self.busy_until = max(self.busy_until, now) + 8 * len(packet) / conditions.bits_per_second
        if self.random.random() >= conditions.loss:
            self.in_transit.append((self.busy_until + conditions.round_trip_seconds / 2, packet))

    def deliver_due_packets(self, now: float) -> None:
        while self.in_transit and self.in_transit[0][0] <= now:
            os.write(self.destination, self.in_transit.popleft()[1])

    def drop_all(self) -> None:
        self.in_transit.clear()
        self.busy_until = 0.0


def relay(directions: list[Direction]) -> None:
    conditions = Conditions()
    firewall = Firewall()
    offered_bytes = 0

    while True:
        arrivals = [direction.in_transit[0][0] for direction in directions if direction.in_transit]
        timeout = max(0.0, min(arrivals) - time.monotonic()) if arrivals else None
        readable, _, _ = select.select([sys.stdin, *(direction.source for direction in directions)], [], [], timeout)

        for direction in directions:
            if direction.source in readable:
                packet = os.read(direction.source, 1 << 16)
                offered_bytes += len(packet)
                if firewall.allows(packet):
                    direction.accept(packet, conditions, time.monotonic())
            direction.deliver_due_packets(time.monotonic())

        if sys.stdin not in readable:
            continue

        command = sys.stdin.readline().strip()
        if not command:
            return
        if command == "forget":
            firewall = Firewall()
        elif command != "count":
            conditions = Conditions(**json.loads(command))

        if not conditions.is_up:
            for direction in directions:
                direction.drop_all()
        print(offered_bytes, flush=True)


def main() -> None:
    near_namespace, far_namespace, number, seed = sys.argv[1:]
    near_address, far_address = f"10.78.{number}.1", f"10.78.{number}.2"
    near = create_device(near_namespace, f"wan{number}", near_address, far_address)
    far = create_device(far_namespace, f"wan{number}", far_address, near_address)
    relay([Direction(near, far, f"outbound {seed}"), Direction(far, near, f"inbound {seed}")])


if __name__ == "__main__":
    main()
