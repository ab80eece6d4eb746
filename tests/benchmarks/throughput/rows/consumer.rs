//! Drains a real RabbitMQ queue through a consumer into a Graphite stub. The baseline is a minimal STOMP client that
//! only receives and acknowledges the same messages.

use ::tests::packetboat::Packetboat;
use ::tests::ports::Port;
use ::tests::scratch::Scratch;
use ::tests::servers::broker::{Broker, Kind, fresh_queue};
use anyhow::Result;

use crate::bare_consumer::consume;
use crate::graphite::Graphite;
use crate::lines::Payload;
use crate::producer::{self, Sent};
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::usage::{cpu_seconds_at_rest, peak_rss_mib};

/// The total line count for the run with 500 lines per message.
const LINES: usize = 4_000_000;
/// The total line count for the run with one line per message.
const SINGLE_LINES: usize = 100_000;
const DISTINCT_LINES: usize = 200_000;
/// A consumer keeps at most 64 MiB (1.1 million of these lines) in flight, and releases lines only 250 ms after Graphite's
/// FIN. The baseline does not wait.
const RATE: Mark = Mark::AtLeast(1_500_000.0);
/// The agent's memory target plus the 64 MiB in flight.
const PEAK_RSS: Mark = Mark::AtMost(96.0);
/// A consumer acknowledges messages individually, which is more work for the broker than the baseline's one ACK per 64
/// messages.
const RATE_OF_SINGLE_LINES: Mark = Mark::OfYardstick(0.4);

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    if !Kind::RabbitMq.is_installed() {
        eprint!("RabbitMQ is not installed ... ");
        return Ok(());
    }
    let broker = Broker::shared(Kind::RabbitMq);

    let lines = bench.count(LINES).max(500);
    pair("consumer of rabbitmq, 500 lines a message", &broker, lines, 500, RATE, report)?;

    let lines = bench.count(SINGLE_LINES);
    pair("consumer of rabbitmq, 1 line a message", &broker, lines, 1, RATE_OF_SINGLE_LINES, report)
}

fn pair(
    group: &str,
    broker: &Broker,
    lines: usize,
    lines_per_message: usize,
    target: Mark,
    report: &mut Report,
) -> Result<()> {
    let (queue, queued_lines) = fill(broker, lines, lines_per_message)?;
    let baseline = consume(broker.address(), &queue, queued_lines)?;

    let (queue, queued_lines) = fill(broker, lines, lines_per_message)?;
    let (transfer, peak_rss) = drain(broker, &queue, queued_lines)?;

    report.add_pair(group, "lines/s", transfer.per_second(), baseline.per_second(), &[target]);
    report.add(group, "CPU s/M lines", transfer.cpu_seconds_per_million());
    report.add_marked(group, "peak RSS MiB", peak_rss, PEAK_RSS);
    Ok(())
}

/// Fills a new queue. Returns its name and its number of lines.
fn fill(broker: &Broker, lines: usize, lines_per_message: usize) -> Result<(String, u64)> {
    let queue = fresh_queue("bench");
    let payload = Payload::stomp_to(&queue, lines.min(DISTINCT_LINES), lines_per_message);
    let sent = producer::stomp(broker.address(), &payload, lines)?;
    Ok((queue, sent.lines))
}

/// Drains a queue through a consumer. Returns the transfer, timed from the first line on, and the peak memory
/// in MiB.
fn drain(broker: &Broker, queue: &str, lines: u64) -> Result<(Sent, f64)> {
    let scratch = Scratch::new("bench");
    let http = Port::free();
    let graphite = Graphite::start()?;
    let topology = format!(
        "mesh: bench\nself_metrics: off\nqueue: {queue}\nbrokers:\n  eu: {{ urls: [\"stomp://{}\"], vhost: / }}\n\
         consumers:\n  graphite:\n    from: eu\n    graphite: [\"{}\"]\n    listen: {{ http: \"{}\" }}\n",
        broker.address(),
        graphite.address(),
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &topology);

    let consumer = Packetboat::consumer("graphite", &topology, http.address(), &scratch);
    let elapsed = graphite.wait_for_lines(lines);
    let cpu_seconds = cpu_seconds_at_rest(consumer.id())?;
    Ok((Sent { lines, elapsed, cpu_seconds }, peak_rss_mib(consumer.id())?))
}
