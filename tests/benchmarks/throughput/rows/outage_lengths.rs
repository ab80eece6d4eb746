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
    let broker = Kind::RabbitMq.is_installed().then(|| Broker::shared(Kind::RabbitMq));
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
        for (seconds, to, run) in runs {
            let figures = run.join().ok().context("a measurement panicked")??;
            let group = format!("fresh lines to {to} after {seconds} s");
            report.add_marked(&group, "p99 ms", figures.p99_ms, Mark::AtMost(2000.0));
            report.add_marked(&group, "share of the link", figures.share_of_link, Mark::AtLeast(0.9));
        }
        Ok(())
    })
}

fn to_agent(bench: &Bench, outage: Duration) -> Result<Figures> {
    let (lines, port) = (TimedLines::lasting(bench.time(TIME))?, Port::free());
    let watch = lines.clone();
    let _stub = Upstream::watched(&port, move |body| watch.arrived(body));
    let hub = Subject::hub_before(port.address());
    let way = Proxy::before(hub.stomp());
    let edge = Subject::before_hub(way.address());
    way.throttle(TO_AGENT);
    interrupt(bench, &edge, &way, outage)?;
    time(&lines, &edge, &way, TO_AGENT)
}

fn to_broker(bench: &Bench, broker: &Broker, outage: Duration) -> Result<Figures> {
    let (lines, queue) = (TimedLines::lasting(bench.time(TIME))?, fresh_queue("bench"));
    let way = Proxy::before(broker.address());
    let edge = Subject::before_broker(way.address(), &queue);
    way.throttle(TO_BROKER);
    interrupt(bench, &edge, &way, outage)?;
    let (mut subscriber, watch) = (broker.connect(), lines.clone());
    subscriber.subscribe(&queue, 100)?;
    thread::spawn(move || {
        while let Ok(message) = subscriber.message()
            && subscriber.ack(&message).is_ok()
        {
            watch.arrived(message.text().as_bytes());
        }
    });
    time(&lines, &edge, &way, TO_BROKER)
}

/// Takes the connection down for `outage`. Returns once the agent has reconnected.
fn interrupt(bench: &Bench, edge: &Subject, way: &Proxy, outage: Duration) -> Result<()> {
    edge.linked();
    way.cut();
    producer::plaintext(edge.graphite(), bench.plaintext(), bench.count(BURST))?;
    let (began, bytes, step) = (Instant::now(), way.bytes_up(), Payload::plaintext(LINES_OF_STEP));
    let mut due = began;
    while way.bytes_up() == bytes {
        ensure!(began.elapsed() < outage + LIMIT, "the link did not come back");
        if began.elapsed() >= outage && way.is_cut() {
            way.restore();
        }
        producer::plaintext(edge.graphite(), &step, LINES_OF_STEP)?;
        due += STEP;
        sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

fn time(lines: &TimedLines, edge: &Subject, way: &Proxy, bytes_per_second: u64) -> Result<Figures> {
    let (began, bytes) = (Instant::now(), way.bytes_up());
    let departures = lines.send(edge.graphite())?;
    let carried = (way.bytes_up() - bytes) as f64 / began.elapsed().as_secs_f64();
    let p99_ms = percentile_ms(&lines.delays(&departures)?, 99);
    Ok(Figures { p99_ms, share_of_link: carried / bytes_per_second as f64 })
}
