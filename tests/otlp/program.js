// Measures once, and runs for so many seconds.
const { OTLPMetricExporter } = require("@opentelemetry/exporter-metrics-otlp-http");
const { detectResources, envDetector } = require("@opentelemetry/resources");
const { MeterProvider, PeriodicExportingMetricReader } = require("@opentelemetry/sdk-metrics");

const readers = [new PeriodicExportingMetricReader({ exporter: new OTLPMetricExporter() })];
const provider = new MeterProvider({ readers, resource: detectResources({ detectors: [envDetector] }) });
const meter = provider.getMeter("shop");
meter.createCounter("shop.orders").add(7, { country: "de" });
meter.createHistogram("shop.wait", { unit: "s" }).record(0.25);
setTimeout(() => provider.shutdown(), 1000 * process.argv[2]);
