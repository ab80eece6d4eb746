"""Makes the metrics of many hosts from the recordings of one, which are in `tests/fixtures/recorded/`.

Each sender reports every 10 s, at a moment of its own, and starts at another place of the recording. Each series gets
a factor of its own, and a counter also a base. So no two hosts have the same values, and each value keeps the digits
and the steps of the original. The same arguments give the same values.
"""

import functools
import itertools
import lzma
import math
import random
import re
import struct
from decimal import Decimal
from pathlib import Path

from remote_write_speed import field, varint

INTERVAL = 10
SMALL_SERIES = 10
# A constant below this, such as a flag or a limit, is the same on every host.
COMMON_MAX = 100_000
# A value with more than nine decimals, such as a ratio, is not rounded.
SCALE_MAX = 10**9


class Recorded:
    """One series of a recording."""

    def __init__(self, line):
        self.name, texts = line.split("\t")
        numbers = [Decimal(text) for text in texts.split()]
        self.values = list(map(float, numbers))
        self.scale = 10 ** max(0, *(-number.normalize().as_tuple().exponent for number in numbers))
        # collectd writes each rate with six decimals.
        is_rate = all(number.as_tuple().exponent == -6 for number in numbers)
        self.form = ".6f" if is_rate else ".15g"
        self.is_constant = len(set(numbers)) == 1
        self.is_counter = not self.is_constant and not is_rate and numbers == sorted(numbers)
        # In units of the last decimal. Memory comes in pages, for example.
        self.step = math.gcd(*(int(number * self.scale) for number in numbers), 4096 * self.is_constant)

    def of_a_host(self, draw, start):
        """Endless values, from reading number `start` on."""
        factor, first = draw.uniform(0.3, 3), self.values[0]
        if self.is_constant:
            return itertools.repeat(first if abs(first) < COMMON_MAX else self.rounded(factor * first))
        return self.changing(self.is_counter * self.values[-1] * draw.uniform(0, 100), factor, start)

    def changing(self, base, factor, start):
        while True:
            for place in range(start, len(self.values)):
                yield self.rounded(base + factor * self.values[place])
            # A counter goes on counting when the recording repeats.
            base, start = base + self.is_counter * factor * (self.values[-1] - self.values[0]), 0

    def rounded(self, value):
        return value if self.scale > SCALE_MAX else round(value * self.scale / self.step) * self.step / self.scale


@functools.cache
def recording(program):
    with lzma.open(Path(__file__).parents[2] / f"fixtures/recorded/{program}.txt.xz", "rt") as file:
        return list(map(Recorded, file))


class Sender:
    """A host, or a program on one. `moment` is the time of its reports within the interval, in seconds."""

    def __init__(self, number, series):
        draw = random.Random(number)
        role, site = draw.choice(["web", "db", "cache", "worker"]), draw.choice(["fra", "ams", "lon"])
        self.moment, host = draw.uniform(0, INTERVAL), f"{role}{number:03}.{site}.example.net"
        start = draw.randrange(len(series[0].values))
        self.series = [(self.name(it.name, host), it.form, it.of_a_host(draw, start)) for it in series]


class Plaintext(Sender):
    @staticmethod
    def name(recorded, host):
        return recorded.replace("HOST", host.replace(".", "_"))

    def report(self, now):
        """One line for each series."""
        return [f"{name} {next(values):{form}} {int(now)}\n".encode() for name, form, values in self.series]


class RandomFloats(Plaintext):
    """Has the same names. Its values have 17 digits, and no relation to each other."""

    def __init__(self, number, series):
        super().__init__(number, series)
        values = iter(random.Random(number).random, None)
        self.series = [(name, "", values) for name, *_ in self.series]


class Exporter(Sender):
    @staticmethod
    def name(recorded, host):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', recorded))
        labels |= {"__name__": recorded.partition("{")[0], "instance": f"{host}:9100", "job": "node"}
        pairs = [(key.encode(), text.encode()) for key, text in sorted(labels.items()) if text]
        return b"".join(field(1, field(1, key) + field(2, text)) for key, text in pairs)

    def report(self, now):
        """One entry of a request of remote write for each series."""
        time = b"\x10" + varint(int(now * 1000))
        samples = ((name, b"\x09" + struct.pack("<d", next(values)) + time) for name, _, values in self.series)
        return [field(1, name + field(2, sample)) for name, sample in samples]


def senders(traffic, rate):
    """The senders of about `rate` metrics a second, in the order of their moments."""
    kind = {"node_exporter": Exporter, "random floats": RandomFloats}.get(traffic, Plaintext)
    series = recording("node_exporter" if kind is Exporter else "collectd")
    each = SMALL_SERIES if traffic.endswith("senders") else len(series)
    parts = itertools.cycle(series[first : first + each] for first in range(0, len(series) - each + 1, each))
    return sorted(map(kind, range(round(rate * INTERVAL / each)), parts), key=lambda sender: sender.moment)
