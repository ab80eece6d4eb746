//! Measures the latency of fresh metrics when a low-bandwidth link reconnects after short and long outages.
//!
//! The agent keeps running. It receives a burst at the start of the outage, and 10,000 lines per second throughout.

use std::thread::{self, scope, sleep};
use std::time::{Duration, Instant};

use ::tests::faults::proxy::FaultProxy;
use ::tests::ports::TestPort;
use ::tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use anyhow::{Context as _, Result, ensure};

use super::WAIT_TIMEOUT;
use crate::agent_under_test::AgentUnderTest;
use crate::latency_probes::{LatencyProbes, percentile_ms};
use crate::lines::BenchPayload;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;

const OUTAGES_SECONDS: [u64; 4] = [5, 20, 80, 600];
const BURST_LINES: usize = 1_000_000;
/// Lines sent per [`STEP`] during the outage.
const LINES_PER_STEP: usize = 1000;
const STEP: Duration = Duration::from_millis(100);
/// How long fresh lines are timed.
const MEASUREMENT_TIME: Duration = Duration::from_secs(15);
/// Bytes per second, of all connections together.
const AGENT_LINK_BANDWIDTH: u64 = 100_000;
/// A broker gets the lines without compression.
const BROKER_LINK_BANDWIDTH: u64 = 2_000_000;

struct RecoveryResults {
    p99_ms: f64,
    share_of_link: f64,
}

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let broker = if BrokerKind::RabbitMq.is_installed() {
        Some(BrokerServer::shared(BrokerKind::RabbitMq))
    } else {
        None
    };

    // All outages begin together, so that the row lasts as long as the longest one.
    scope(|scope| {
        let mut runs = Vec::new();
        for seconds in OUTAGES_SECONDS {
            let outage = bench.scaled_duration(Duration::from_secs(seconds));
            runs.push((seconds, "an agent", scope.spawn(move || measure_agent_link(bench, outage))));
            if let Some(broker) = &broker {
                runs.push((
                    seconds,
                    "rabbitmq",
                    scope.spawn(move || measure_broker_link(bench, broker, outage)),
                ));
            }
        }

        for (seconds, next_hop, run) in runs {
            let results = run.join().ok().context("a measurement panicked")??;
            let group = format!("fresh lines to {next_hop} after {seconds} s");
            report.add_with_target(&group, "p99 ms", results.p99_ms, BenchTarget::AtMost(2000.0));
            report.add_with_target(
                &group,
                "share of the link",
                results.share_of_link,
                BenchTarget::AtLeast(0.9),
            );
        }
        Ok(())
    })
}

fn measure_agent_link(bench: &BenchContext, outage: Duration) -> Result<RecoveryResults> {
    let lines = LatencyProbes::with_duration(bench.scaled_duration(MEASUREMENT_TIME))?;
    let port = TestPort::reserve();
    let recorder = lines.clone();
    let _stub = CountingUpstream::start_with_callback(&port, move |body| recorder.record_arrivals(body));
    let hub = AgentUnderTest::start_hub_with_upstream(port.address());
    let proxy = FaultProxy::new(hub.stomp_address());
    let edge = AgentUnderTest::start_edge(proxy.address());

    proxy.throttle(AGENT_LINK_BANDWIDTH);
    simulate_outage(bench, &edge, &proxy, outage)?;
    measure_fresh_lines(&lines, &edge, &proxy, AGENT_LINK_BANDWIDTH)
}

fn measure_broker_link(
    bench: &BenchContext,
    broker: &BrokerServer,
    outage: Duration,
) -> Result<RecoveryResults> {
    let lines = LatencyProbes::with_duration(bench.scaled_duration(MEASUREMENT_TIME))?;
    let queue = unique_queue("bench");
    let proxy = FaultProxy::new(broker.address());
    let edge = AgentUnderTest::with_broker(proxy.address(), &queue);

    proxy.throttle(BROKER_LINK_BANDWIDTH);
    simulate_outage(bench, &edge, &proxy, outage)?;

    let mut subscriber = broker.connect();
    let recorder = lines.clone();
    subscriber.subscribe(&queue, 100)?;
    thread::spawn(move || {
        while let Ok(message) = subscriber.read_message() {
            if subscriber.ack(&message).is_err() {
                break;
            }
            recorder.record_arrivals(message.body_text().as_bytes());
        }
    });

    measure_fresh_lines(&lines, &edge, &proxy, BROKER_LINK_BANDWIDTH)
}

/// Takes the connection down for `outage`. Returns once the agent has reconnected.
fn simulate_outage(
    bench: &BenchContext,
    edge: &AgentUnderTest,
    proxy: &FaultProxy,
    outage: Duration,
) -> Result<()> {
    edge.wait_for_link();
    proxy.disconnect();
    producer::send_plaintext(
        edge.graphite_address(),
        bench.plaintext_payload(),
        bench.scaled_count(BURST_LINES),
    )?;

    let start = Instant::now();
    let mut bytes_before = 0;
    let step = BenchPayload::plaintext(LINES_PER_STEP);
    let mut due = start;
    while proxy.is_disconnected() || proxy.bytes_up() == bytes_before {
        ensure!(start.elapsed() < outage + WAIT_TIMEOUT, "the link did not come back");
        if start.elapsed() >= outage && proxy.is_disconnected() {
            // Bytes that were in flight when the link went down may have been counted since.
            bytes_before = proxy.bytes_up();
            proxy.restore();
        }

        producer::send_plaintext(edge.graphite_address(), &step, LINES_PER_STEP)?;
        due += STEP;
        sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

fn measure_fresh_lines(
    lines: &LatencyProbes,
    edge: &AgentUnderTest,
    proxy: &FaultProxy,
    bytes_per_second: u64,
) -> Result<RecoveryResults> {
    let start = Instant::now();
    let bytes_before = proxy.bytes_up();
    let send_times = lines.send(edge.graphite_address())?;
    let throughput = (proxy.bytes_up() - bytes_before) as f64 / start.elapsed().as_secs_f64();

    let p99_ms = percentile_ms(&lines.wait_for_latencies(&send_times)?, 99);
    Ok(RecoveryResults { p99_ms, share_of_link: throughput / bytes_per_second as f64 })
}
