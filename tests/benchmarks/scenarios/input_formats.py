"""Generates the metrics of `inputs.py` from a seed, and encodes them in each input format.

The series resemble those of a Kubernetes cluster: every pod reports the same metrics, with four labels.
"""

import ctypes
import itertools
import pickle
import random
import struct
from collections.abc import Iterator
from dataclasses import dataclass

from remote_write_speed import field, varint

PODS = 240
METRICS_PER_POD = 40
CODES = ("200", "500")
SERIES = PODS * METRICS_PER_POD * len(CODES)
# Each series has this text exactly once in every format, so a receiver can count samples without parsing them.
NAMESPACE = "shopprod"

SERVICES = ("cart", "checkout", "search", "payments", "inventory", "gateway", "recommendations", "auth")
AREAS = ("http.server", "http.client", "db.client", "cache", "queue", "runtime.gc", "rpc.server", "worker")
QUANTITIES = (("requests", "1"), ("errors", "1"), ("duration", "s"), ("sent", "By"), ("received", "By"), ("wait", "ms"), ("retries", "1"))
# The characters of the random suffixes in pod names.
SUFFIX_CHARACTERS = "bcdfghjklmnpqrstvwxz2456789"
SNAPPY = ctypes.CDLL("libsnappy.so.1")


@dataclass(frozen=True)
class Series:
    """`name` and `unit` are those of OpenTelemetry."""

    name: str
    unit: str
    is_counter: bool
    service: str
    pod: str
    code: str

    def labels(self) -> list[tuple[str, str]]:
        return [("code", self.code), ("container", self.service), ("namespace", NAMESPACE), ("pod", self.pod)]

    def prometheus_name(self) -> str:
        return self.name.replace(".", "_")


@dataclass
class Sample:
    series: Series
    value: float
    time: float


def generate_series(draw: random.Random) -> list[Series]:
    metrics = draw.sample(list(itertools.product(AREAS, QUANTITIES)), METRICS_PER_POD)
    counters = set(draw.sample(metrics, METRICS_PER_POD // 2))

    series = []
    for _ in range(PODS):
        service = draw.choice(SERVICES)
        pod = "-".join([service, *("".join(draw.choices(SUFFIX_CHARACTERS, k=length)) for length in (10, 5))])
        for metric, code in itertools.product(metrics, CODES):
            area, (quantity, unit) = metric
            series.append(Series(f"{area}.{quantity}", unit, metric in counters, service, pod, code))
    return series


def generate_samples(seed: int, start: float, rate: int, has_new_names: bool) -> Iterator[Sample]:
    """Yields `rate` samples per second without end. With `has_new_names`, each round comes from new pods."""
    draw = random.Random(seed)
    series = generate_series(draw)
    values = [float(draw.randrange(10 ** draw.randint(1, 9))) for _ in series]

    for round_number in itertools.count():
        for index, own in enumerate(series):
            if own.is_counter:
                values[index] += draw.randrange(100)
            elif draw.random() < 0.5:
                values[index] = round(draw.uniform(0, 1000), 3)

            # All samples of a pod share a timestamp, as after a scrape.
            first_of_pod = index - index % (SERIES // PODS)
            yield Sample(own, values[index], start + (round_number * SERIES + first_of_pod) / rate)

        if has_new_names:
            series = generate_series(draw)


def dotted_name(series: Series) -> str:
    return f"{NAMESPACE}.{series.service}.{series.pod}.{series.name}.{series.code}"


def dotted_lines(samples: list[Sample]) -> bytes:
    return "".join(f"{dotted_name(sample.series)} {sample.value:.15g} {int(sample.time)}\n" for sample in samples).encode()


def tagged_lines(samples: list[Sample]) -> bytes:
    lines = []
    for sample in samples:
        tags = "".join(f";{label}={value}" for label, value in sample.series.labels())
        lines.append(f"{sample.series.prometheus_name()}{tags} {sample.value:.15g} {int(sample.time)}\n")
    return "".join(lines).encode()


def pickle_message(samples: list[Sample]) -> bytes:
    body = pickle.dumps([(dotted_name(sample.series), (int(sample.time), sample.value)) for sample in samples], protocol=2)
    return struct.pack("!I", len(body)) + body


def exporter_page(samples: list[Sample]) -> bytes:
    lines = []
    for sample in samples:
        labels = ",".join(f'{label}="{value}"' for label, value in sample.series.labels())
        lines.append(f"{sample.series.prometheus_name()}{{{labels}}} {sample.value:.15g}\n")
    return "".join(lines).encode()


def munin_values(samples: list[Sample]) -> bytes:
    """The output of a multigraph plugin with one graph per pod."""
    lines = []
    for pod, own in itertools.groupby(samples, lambda sample: sample.series.pod):
        lines.append(f"multigraph {NAMESPACE}_{pod.replace('-', '_')}\n")
        lines += [f"{sample.series.prometheus_name()}_{sample.series.code}.value {sample.value:.15g}\n" for sample in own]
    return "".join(lines).encode()


def remote_write_request(samples: list[Sample]) -> bytes:
    entries = []
    for sample in samples:
        labels = [("__name__", sample.series.prometheus_name()), *sample.series.labels()]
        encoded_labels = b"".join(field(1, field(1, label.encode()) + field(2, value.encode())) for label, value in labels)
        point = b"\x09" + struct.pack("<d", sample.value) + b"\x10" + varint(int(sample.time * 1000))
        entries.append(field(1, encoded_labels + field(2, point)))
    return snappy_compress(b"".join(entries))


def otlp_attributes(field_number: int, pairs: list[tuple[str, str]]) -> bytes:
    return b"".join(field(field_number, field(1, key.encode()) + field(2, field(1, value.encode()))) for key, value in pairs)


def otlp_metric(samples: list[Sample]) -> bytes:
    points = b""
    for sample in samples:
        time_and_value = b"\x19" + struct.pack("<Q", int(sample.time * 1e9)) + b"\x21" + struct.pack("<d", sample.value)
        points += field(1, time_and_value + otlp_attributes(7, sample.series.labels()))

    series = samples[0].series
    cumulative_and_monotonic = b"\x10\x02\x18\x01"
    data = field(7, points + cumulative_and_monotonic) if series.is_counter else field(5, points)
    return field(1, series.name.encode()) + field(2, f"The {series.name} of a pod.".encode()) + field(3, series.unit.encode()) + data


def otlp_request(samples: list[Sample]) -> bytes:
    """Each pod is a resource."""
    resources = []
    for (service, pod), of_pod in itertools.groupby(samples, lambda sample: (sample.series.service, sample.series.pod)):
        by_metric = itertools.groupby(of_pod, lambda sample: sample.series.name)
        metrics = b"".join(field(2, otlp_metric(list(own))) for _, own in by_metric)
        resource = otlp_attributes(1, [("service.name", service), ("service.instance.id", pod)])
        resources.append(field(1, field(1, resource) + field(2, metrics)))
    return b"".join(resources)


def snappy_compress(data: bytes) -> bytes:
    length = ctypes.c_size_t(32 + 2 * len(data))
    output = ctypes.create_string_buffer(length.value)
    SNAPPY.snappy_compress(data, ctypes.c_size_t(len(data)), output, ctypes.byref(length))
    return output.raw[: length.value]


def snappy_decompress(data: bytes) -> bytes | None:
    """Returns None if the data is invalid."""
    if SNAPPY.snappy_validate_compressed_buffer(data, ctypes.c_size_t(len(data))) != 0:
        return None

    length = ctypes.c_size_t()
    SNAPPY.snappy_uncompressed_length(data, ctypes.c_size_t(len(data)), ctypes.byref(length))
    output = ctypes.create_string_buffer(length.value)
    SNAPPY.snappy_uncompress(data, ctypes.c_size_t(len(data)), output, ctypes.byref(length))
    return output.raw
