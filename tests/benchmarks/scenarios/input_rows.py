"""The rows of `inputs.py`: what is sent, how, and where the relays forward it."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import input_formats as formats
import input_peers as peers

# Each series has one value per second, or per ten seconds.
FULL_RATE = formats.SERIES
LOW_RATE = formats.SERIES // 10
SCRIPT_RATE = 33
POLLED_TARGETS = 24
BURST_METRICS = 1_500_000


@dataclass(frozen=True)
class Row:
    title: str
    # A key under `listen` or `poll`.
    input: str
    encode: Callable[[list[formats.Sample]], bytes]
    metrics_per_message: int
    rate: int
    peer: type[peers.Producer | peers.Exporter] = peers.Producer
    # How vmagent gets the same messages. None if it has no such input or output.
    vmagent_peer: type[peers.Producer | peers.Exporter] | None = None
    # One of remote_write, remote_write+tls, graphite, ring and agent.
    output: str = "remote_write"
    has_new_names: bool = False
    # Whether the producer sends BURST_METRICS as fast as the relay reads them. `rate` then only spaces their timestamps.
    is_burst: bool = False

    def beside_vmagent(self) -> "Row":
        return replace(self, vmagent_peer=self.peer)


SCRIPT = Row("plaintext, one connection per metric", "graphite", formats.dotted_lines, 1, SCRIPT_RATE, peers.Script).beside_vmagent()
DOTTED = Row("plaintext, dotted", "graphite", formats.dotted_lines, 80, FULL_RATE).beside_vmagent()
TAGGED = replace(DOTTED, title="plaintext, tagged", encode=formats.tagged_lines)
BURST = replace(TAGGED, title="a burst of 1.5 million tagged lines", metrics_per_message=2000, is_burst=True)
ONLY_OURS = replace(DOTTED, vmagent_peer=None)
REMOTE_WRITE = Row("remote write, 2,000 per request", "remote_write", formats.remote_write_request, 2000, FULL_RATE, peers.RemoteWrite).beside_vmagent()
OTLP = Row("OTLP, 2,000 per request", "otlp", formats.otlp_request, 2000, FULL_RATE, peers.Otlp, peers.VmagentOtlp)
STOMP = Row("STOMP with receipts, 500 per frame", "stomp", formats.dotted_lines, 500, FULL_RATE, peers.StompReceipts)
POST = Row("HTTP POST, 2,000 per request", "post", formats.dotted_lines, 2000, FULL_RATE, peers.HttpPost)
PER_TARGET = formats.SERIES // POLLED_TARGETS

ROWS = {
    "script-stomp": replace(SCRIPT, title="STOMP without a receipt, one connection per metric", input="stomp", peer=peers.StompScript),
    "script-plaintext": SCRIPT,
    "script-waiting": replace(SCRIPT, title="the same, and the script waits", peer=peers.WaitingScript).beside_vmagent(),
    "single-lines": replace(DOTTED, title="plaintext, one line per write", metrics_per_message=1, rate=LOW_RATE),
    "udp": Row("UDP, 10 per datagram", "graphite", formats.dotted_lines, 10, LOW_RATE, peers.Datagrams).beside_vmagent(),
    "dotted": DOTTED,
    "tagged": TAGGED,
    "new-names": replace(DOTTED, title="plaintext, every name new", has_new_names=True),
    "remote-write-20": replace(REMOTE_WRITE, title="remote write, 20 per request", metrics_per_message=20, rate=LOW_RATE),
    "remote-write-2000": REMOTE_WRITE,
    "remote-write-tls": replace(REMOTE_WRITE, title="the same with TLS on both sides", input="remote_write+tls", output="remote_write+tls"),
    "otlp-80": replace(OTLP, title="OTLP, 80 per request", metrics_per_message=80, rate=LOW_RATE),
    "otlp-2000": OTLP,
    "scrape": Row(f"scraping {POLLED_TARGETS} exporters", "prometheus", formats.exporter_page, PER_TARGET, LOW_RATE, peers.Exporter).beside_vmagent(),
    "munin": Row(f"polling {POLLED_TARGETS} munin-nodes", "munin", formats.munin_values, PER_TARGET, LOW_RATE, peers.MuninNode),
    "plaintext-tls": replace(ONLY_OURS, title="plaintext over TLS", input="graphite+tls"),
    "unix": replace(ONLY_OURS, title="Unix socket", input="unix"),
    "pickle": replace(ONLY_OURS, title="pickle, 500 per message", input="pickle", encode=formats.pickle_message, metrics_per_message=500),
    "stomp-1": replace(STOMP, title="STOMP with receipts, 1 per frame", metrics_per_message=1, rate=SCRIPT_RATE),
    "stomp-500": STOMP,
    "post-20": replace(POST, title="HTTP POST, 20 per request", metrics_per_message=20, rate=LOW_RATE),
    "post-2000": POST,
    "to-graphite": replace(ONLY_OURS, title="plaintext to Graphite", output="graphite"),
    "to-ring": replace(ONLY_OURS, title="plaintext to a ring of 12", output="ring"),
    "to-agent": replace(ONLY_OURS, title="plaintext to another agent", output="agent"),
    "remote-write-to-graphite": replace(REMOTE_WRITE, title="remote write to Graphite", output="graphite", vmagent_peer=None),
    "burst": BURST,
    "burst-new-names": replace(BURST, title="the same with every name new", has_new_names=True),
}
