#!/usr/bin/env python3
"""Records a real collectd and a real node_exporter on this machine, for `tests/fleet.py`. It takes 15 minutes.

    deploy/release/install-packages collectd-core prometheus-node-exporter && tests/recorded/record.py

Each file has a line for each series: its name, a tab, and its values as the program wrote them, 10 s apart. Keep the
machine busy meanwhile, because the values of an idle one compress too well.
"""

import collections
import contextlib
import lzma
import re
import socket
import subprocess
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

INTERVAL = 10
READINGS = 90
PLUGINS = "contextswitch cpu disk entropy interface irq load memory processes protocols swap uptime users vmem"
# These collectors tell no address and no name of the machine.
COLLECTORS = """conntrack cpu diskstats entropy filefd filesystem loadavg meminfo netdev netstat pressure schedstat
    sockstat softnet stat time timex udp_queues vmstat"""
# Devices that stay idle would add series that cost nothing.
IDLE = re.compile(r"(loop|ifb|zram)\d")


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def collectd():
    with tempfile.TemporaryDirectory() as folder, socket.create_server(("127.0.0.1", 0)) as server:
        plugins = "".join(f"LoadPlugin {name}\n" for name in [*PLUGINS.split(), "df", "write_graphite"])
        config = Path(folder) / "collectd.conf"
        config.write_text(f"""Hostname "HOST"
BaseDir "{folder}"
Interval {INTERVAL}
{plugins}<Plugin df>
  MountPoint "/"
</Plugin>
<Plugin protocols>
  Value "/^(Tcp|Udp|Ip):/"
</Plugin>
<Plugin write_graphite>
  <Node "recorder">
    Host "127.0.0.1"
    Port "{server.getsockname()[1]}"
    Prefix "collectd."
  </Node>
</Plugin>
""")
        end = time.monotonic() + (READINGS + 2) * INTERVAL
        with running("/usr/sbin/collectd", "-f", "-C", config), server.accept()[0].makefile() as lines:
            while time.monotonic() < end:
                yield next(lines).split()[:2]


def node_exporter():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    flags = [f"--collector.{name}" for name in ["disable-defaults", *COLLECTORS.split()]]
    flags += ["--collector.filesystem.mount-points-exclude=^/.", f"--web.listen-address={address}"]
    with running("prometheus-node-exporter", *flags):
        for _ in range(READINGS):
            time.sleep(INTERVAL)
            with urllib.request.urlopen(f"http://{address}/metrics") as page:
                yield from (line.rsplit(" ", 1) for line in page.read().decode().splitlines() if line[0] != "#")


def record(program):
    series = collections.defaultdict(list)
    for name, value in program():
        # A rate is unknown at its first reading.
        if value.lower() != "nan" and not IDLE.search(name):
            series[name].append(value)
    whole = [f"{name}\t{' '.join(values[:READINGS])}\n" for name, values in series.items() if len(values) >= READINGS]
    Path(__file__).with_name(f"{program.__name__}.txt.xz").write_bytes(lzma.compress("".join(whole).encode()))


with ThreadPoolExecutor() as pool:
    list(pool.map(record, [collectd, node_exporter]))
