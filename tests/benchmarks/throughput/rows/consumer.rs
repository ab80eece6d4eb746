//! Drains a real RabbitMQ queue through a consumer into a Graphite stub. The baseline is a minimal STOMP client that
//! only receives and acknowledges the same messages.

use ::tests::packetboat::PacketboatProcess;
use ::tests::ports::TestPort;
use ::tests::scratch::ScratchDir;
use ::tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use anyhow::Result;

use crate::bare_consumer::consume;
use crate::graphite::CountingGraphite;
use crate::lines::BenchPayload;
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::usage::{cpu_seconds_when_idle, peak_rss_mib};

/// The total line count for the run with 500 lines per message.
const LINES: usize = 4_000_000;
/// The total line count for the run with one line per message.
const SINGLE_LINES: usize = 100_000;
const DISTINCT_LINES: usize = 200_000;
/// A consumer keeps at most 64 MiB (1.1 million of these lines) in flight, and releases lines only 250 ms after
/// Graphite's FIN. The baseline does not wait.
const RATE_TARGET: BenchTarget = BenchTarget::AtLeast(1_500_000.0);
/// The agent's memory target plus the 64 MiB in flight.
const PEAK_RSS_TARGET: BenchTarget = BenchTarget::AtMost(96.0);
/// A consumer acknowledges messages individually, which is more work for the broker than the baseline's one ACK per 64
/// messages.
const SINGLE_LINE_RATE_TARGET: BenchTarget = BenchTarget::MinBaselineRatio(0.4);

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    if !BrokerKind::RabbitMq.is_installed() {
        eprint!("RabbitMQ is not installed ... ");
        return Ok(());
    }
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);

    let lines = bench.scaled_count(LINES).max(500);
    compare_with_baseline(
        "consumer of rabbitmq, 500 lines a message",
        &broker,
        lines,
        500,
        RATE_TARGET,
        report,
    )?;

    let lines = bench.scaled_count(SINGLE_LINES);
    compare_with_baseline(
        "consumer of rabbitmq, 1 line a message",
        &broker,
        lines,
        1,
        SINGLE_LINE_RATE_TARGET,
        report,
    )
}

fn compare_with_baseline(
    group: &str,
    broker: &BrokerServer,
    lines: usize,
    lines_per_message: usize,
    target: BenchTarget,
    report: &mut BenchReport,
) -> Result<()> {
    let (queue, queued_lines) = fill_queue(broker, lines, lines_per_message)?;
    let baseline = consume(broker.address(), &queue, queued_lines)?;

    let (queue, queued_lines) = fill_queue(broker, lines, lines_per_message)?;
    let (transfer, peak_rss) = drain(broker, &queue, queued_lines)?;

    report.add_with_baseline(
        group,
        "lines/s",
        transfer.lines_per_second(),
        baseline.lines_per_second(),
        &[target],
    );
    report.add(group, "CPU s/M lines", transfer.cpu_seconds_per_million());
    report.add_with_target(group, "peak RSS MiB", peak_rss, PEAK_RSS_TARGET);
    Ok(())
}

/// Fills a new queue. Returns its name and its number of lines.
fn fill_queue(broker: &BrokerServer, lines: usize, lines_per_message: usize) -> Result<(String, u64)> {
    let queue = unique_queue("bench");
    let payload = BenchPayload::stomp_for_queue(&queue, lines.min(DISTINCT_LINES), lines_per_message);
    let sent = producer::send_stomp(broker.address(), &payload, lines)?;
    Ok((queue, sent.lines))
}

/// Drains a queue through a consumer. Returns the transfer, timed from the first line on, and the peak memory
/// in MiB.
fn drain(broker: &BrokerServer, queue: &str, lines: u64) -> Result<(TransferStats, f64)> {
    let scratch = ScratchDir::new("bench");
    let http = TestPort::reserve();
    let graphite = CountingGraphite::start()?;
    let topology = format!(
        "mesh: bench\nself_metrics: off\nqueue: {queue}\nbrokers:\n  eu: {{ urls: [\"stomp://{}\"], vhost: / }}\n\
         consumers:\n  graphite:\n    from: eu\n    graphite: [\"{}\"]\n    max_rate: unlimited\n    listen: {{ http: \"{}\" }}\n",
        broker.address(),
        graphite.address(),
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &topology);

    let consumer = PacketboatProcess::start_consumer("graphite", &topology, http.address(), &scratch);
    let elapsed = graphite.wait_for_lines(lines);
    let cpu_seconds = cpu_seconds_when_idle(consumer.pid())?;
    Ok((TransferStats { lines, elapsed, cpu_seconds }, peak_rss_mib(consumer.pid())?))
}
