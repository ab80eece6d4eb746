"""A program for `opentelemetry-instrument`. It measures once, and runs for so many seconds."""

import sys
import time

from opentelemetry import metrics

meter = metrics.get_meter("shop")
meter.create_counter("shop.orders").add(7, {"country": "de"})
meter.create_histogram("shop.wait", unit="s").record(0.25)
time.sleep(int(sys.argv[1]))
