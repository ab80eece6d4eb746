//! Measures the latency of fresh metrics when a low-bandwidth link reconnects after short and long outages.
//!
//! The agent keeps running. It receives a burst at the start of the outage, and 10,000 lines per second throughout.

use std::thread::{self, scope, sleep};
use std::time::{Duration, Instant};

use ::tests::faults::proxy::Proxy;
use ::tests::ports::Port;
use ::tests::servers::broker::{Broker, Kind, fresh_queue};
use anyhow::{Context as _, Result, ensure};

use super::LIMIT;
use crate::lines::Payload;
use crate::producer;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::timed_lines::{TimedLines, percentile_ms};
use crate::upstream::Upstream;

const OUTAGES_SECONDS: [u64; 4] = [5, 20, 80, 600];
const BURST: usize = 1_000_000;
/// Lines sent per [`STEP`] during the outage.
const LINES_OF_STEP: usize = 1000;
const STEP: Duration = Duration::from_millis(100);
/// How long fresh lines are timed.
const TIME: Duration = Duration::from_secs(15);
/// Bytes per second, of all connections together.
const TO_AGENT: u64 = 100_000;
/// A broker gets the lines without compression.
const TO_BROKER: u64 = 2_000_000;

struct Figures {
    p99_ms: f64,
    share_of_link: f64,
}

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let broker = if Kind::RabbitMq.is_installed() { Some(Broker::shared(Kind::RabbitMq)) } else { None };

    // All outages begin together, so that the row lasts as long as the longest one.
    scope(|scope| {
        let mut runs = Vec::new();
        for seconds in OUTAGES_SECONDS {
            let outage = bench.time(Duration::from_secs(seconds));
            runs.push((seconds, "an agent", scope.spawn(move || to_agent(bench, outage))));
            if let Some(broker) = &broker {
                runs.push((seconds, "rabbitmq", scope.spawn(move || to_broker(bench, broker, outage))));
            }
        }

        for (seconds, next_hop, run) in runs {
            let results = run.join().ok().context("a measurement panicked")??;
            let group = format!("fresh lines to {next_hop} after {seconds} s");
            report.add_marked(&group, "p99 ms", results.p99_ms, Mark::AtMost(2000.0));
            report.add_marked(&group, "share of the link", results.share_of_link, Mark::AtLeast(0.9));
        }
        Ok(())
    })
}

fn to_agent(bench: &Bench, outage: Duration) -> Result<Figures> {
    let lines = TimedLines::lasting(bench.time(TIME))?;
    let port = Port::free();
    let recorder = lines.clone();
    let _stub = Upstream::watched(&port, move |body| recorder.arrived(body));
    let hub = Subject::hub_before(port.address());
    let proxy = Proxy::before(hub.stomp());
    let edge = Subject::before_hub(proxy.address());

    proxy.throttle(TO_AGENT);
    interrupt(bench, &edge, &proxy, outage)?;
    time(&lines, &edge, &proxy, TO_AGENT)
}

fn to_broker(bench: &Bench, broker: &Broker, outage: Duration) -> Result<Figures> {
    let lines = TimedLines::lasting(bench.time(TIME))?;
    let queue = fresh_queue("bench");
    let proxy = Proxy::before(broker.address());
    let edge = Subject::before_broker(proxy.address(), &queue);

    proxy.throttle(TO_BROKER);
    interrupt(bench, &edge, &proxy, outage)?;

    let mut subscriber = broker.connect();
    let recorder = lines.clone();
    subscriber.subscribe(&queue, 100)?;
    thread::spawn(move || {
        while let Ok(message) = subscriber.message() {
            if subscriber.ack(&message).is_err() {
                break;
            }
            recorder.arrived(message.text().as_bytes());
        }
    });

    time(&lines, &edge, &proxy, TO_BROKER)
}

/// Takes the connection down for `outage`. Returns once the agent has reconnected.
fn interrupt(bench: &Bench, edge: &Subject, proxy: &Proxy, outage: Duration) -> Result<()> {
    edge.linked();
    proxy.cut();
    producer::plaintext(edge.graphite(), bench.plaintext(), bench.count(BURST))?;

    let start = Instant::now();
    let bytes_before = proxy.bytes_up();
    let step = Payload::plaintext(LINES_OF_STEP);
    let mut due = start;
    while proxy.bytes_up() == bytes_before {
        ensure!(start.elapsed() < outage + LIMIT, "the link did not come back");
        if start.elapsed() >= outage && proxy.is_cut() {
            proxy.restore();
        }

        producer::plaintext(edge.graphite(), &step, LINES_OF_STEP)?;
        due += STEP;
        sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

fn time(lines: &TimedLines, edge: &Subject, proxy: &Proxy, bytes_per_second: u64) -> Result<Figures> {
    let start = Instant::now();
    let bytes_before = proxy.bytes_up();
    let send_times = lines.send(edge.graphite())?;
    let throughput = (proxy.bytes_up() - bytes_before) as f64 / start.elapsed().as_secs_f64();

    let p99_ms = percentile_ms(&lines.delays(&send_times)?, 99);
    Ok(Figures { p99_ms, share_of_link: throughput / bytes_per_second as f64 })
}
