"""generated.py AGENT PROMETHEUS: sends the same seeded requests to both. The agent gets each in another form."""

import gzip
import itertools
import random
import sys
import time
import urllib.request

import grpc
from google.protobuf import json_format
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import (
    ExportMetricsServiceRequest,
)
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2_grpc import (
    MetricsServiceStub,
)

NAMES = ["http.server.{}", "9lives.{}", "a..b__{}-", "total.{}.seconds", "größe/{}:x", "ratio.{}", "Up.{}.bytes"]
UNITS = ["", "s", "ms", "By", "1", "%", "{request}", "By/s", "{packet}/m", "1/s", "kg/m3", "Cel", "[degF]", "TiBy", "a b"]
KEYS = ["http.route", "http_route", "http-route", "a..b", "1st", "_own", "__two", "Host", "name", "le", "job", "zoné"]
VALUES = [
    *({"string_value": text} for text in ["GET", "/a b;c", "", "größe", "~x", "x" * 200]),
    *({"double_value": number} for number in [0.5, 3.0, 1e21, 1e-7]),
    {"bool_value": False},
    {"int_value": -7},
    {"bytes_value": b"\xff\x00"},
    {"array_value": {"values": [{"string_value": 'a"b'}, {"double_value": 2.0}, {}]}},
    {"kvlist_value": {"values": [{"key": "z", "value": {"int_value": 1}}, {"key": "a", "value": {"bool_value": True}}]}},
]
NOW_NS = time.time_ns()


def attributes(**texts):
    own = [{"key": key, "value": random.choice(VALUES)} for key in random.sample(KEYS, random.randrange(5))]
    return own + [{"key": key, "value": {"string_value": text}} for key, text in texts.items()]


def counts(length):
    return [random.randrange(1, 1000) for _ in range(length)]


def fields(kind):
    if kind in ("gauge", "sum"):
        floats = [random.random(), 0.0, float("inf"), float("nan"), -1e300]
        return random.choice([{"as_int": random.randrange(-5, 2**62)}, {"as_double": random.choice(floats)}])
    if kind == "summary":
        return {"count": 3, "sum": 2.5, "quantile_values": [{"quantile": it, "value": it * 7} for it in [0, 0.99, 1]]}
    if kind == "histogram":
        bounds = sorted(random.sample([-1, 0, 1e-7, 0.25, 5, 1e22], random.randrange(6)))
        buckets = counts(len(bounds) + 1)
        return {"count": sum(buckets), "sum": random.choice([None, 9.5]), "explicit_bounds": bounds, "bucket_counts": buckets}
    sides = {it: {"offset": random.randrange(-9, 9), "bucket_counts": counts(random.randrange(9))} for it in ["positive", "negative"]}
    count = 2 + sum(sum(side["bucket_counts"]) for side in sides.values())
    return {"count": count, "zero_count": 2, "sum": 1.5, "scale": random.randrange(-4, 12), **sides}


def metric(number):
    kind = random.choice(["gauge", "sum", "histogram", "exponential_histogram", "summary"])
    own, points = attributes(), []
    for age in [400, 60]:
        time_ns = NOW_NS - age * 10**9
        point = {"attributes": own, "time_unix_nano": time_ns, "start_time_unix_nano": NOW_NS - 10**12, **fields(kind)}
        point["flags"] = int(kind != "exponential_histogram" and random.random() < 0.1)
        if kind != "summary" and random.random() < 0.3:
            ids = {"trace_id": random.randbytes(16), "span_id": random.randbytes(8)}
            user = [{"key": "user.id", "value": random.choice([VALUES[0], VALUES[5]])}]
            point["exemplars"] = [{"as_double": 0.2, "time_unix_nano": time_ns, "filtered_attributes": user, **ids}]
        points.append(point)
    data = {"data_points": points}
    if kind not in ("gauge", "summary"):
        data["aggregation_temporality"] = 1 + number % 2
    if kind == "sum":
        data["is_monotonic"] = random.random() < 0.5
    return {"name": random.choice(NAMES).format(number), "unit": random.choice(UNITS), "description": "Help.", kind: data}


def resource(number):
    identity = {"service.name": f"shop{number}", "service.namespace": "eu", "service.instance.id": str(number)}
    identity.pop(random.choice([*identity, ""]), None)
    metrics = [metric(100 * number + it) for it in range(20)]
    return {"resource": {"attributes": attributes(**identity)}, "scope_metrics": [{"scope": {"name": "s"}, "metrics": metrics}]}


def post(url, body, kind, is_compressed):
    headers = {"Content-Type": f"application/{kind}"} | ({"Content-Encoding": "gzip"} if is_compressed else {})
    # An iterator is sent in chunks.
    body = iter([gzip.compress(body)]) if is_compressed else body
    with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=60) as answer:
        text = answer.read()
        assert text in (b"", b"{}"), text


random.seed(40)
agent, prometheus = sys.argv[1:]
for number, (kind, is_compressed) in enumerate(itertools.product(["grpc", "x-protobuf", "json"], [False, True])):
    request = ExportMetricsServiceRequest(resource_metrics=[resource(10 * number + it) for it in range(5)])
    post(f"http://{prometheus}/api/v1/otlp/v1/metrics", request.SerializeToString(), "x-protobuf", False)
    if kind == "grpc":
        with grpc.insecure_channel(agent, compression=grpc.Compression.Gzip if is_compressed else None) as channel:
            answer = MetricsServiceStub(channel).Export(request, timeout=60)
            assert not answer.HasField("partial_success"), answer
    else:
        body = json_format.MessageToJson(request).encode() if kind == "json" else request.SerializeToString()
        post(f"http://{agent}/v1/metrics", body, kind, is_compressed)
