//! Drains a backlog into a real RabbitMQ, then empties the queue. The baseline is a minimal STOMP client that pipelines
//! the same message bodies with a large window.

use ::tests::ports::TestPort;
use ::tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use anyhow::Result;

use crate::agent_under_test::AgentUnderTest;
use crate::bare_consumer::drain_queue;
use crate::lines::BenchPayload;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::usage::cpu_seconds_when_idle;

const LINES: usize = 4_000_000;
/// Lines per backlog SEND. Batches are sealed at this size, and two full batches do not fit into one SEND.
const LINES_PER_MESSAGE: usize = 1000;

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    const GROUP: &str = "drain to rabbitmq";
    if !BrokerKind::RabbitMq.is_installed() {
        eprint!("RabbitMQ is not installed ... ");
        return Ok(());
    }

    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let lines = bench.scaled_count(LINES).max(LINES_PER_MESSAGE);
    let baseline = measure_baseline(&broker, lines)?;
    let (transfer, cpu) = drain(&broker, bench, lines)?;

    let agent_rate = transfer.lines_per_second();
    let baseline_rate = baseline.lines_per_second();
    // On two cores, the agent's reads and decompression compete with the broker for CPU. The baseline's bodies are
    // pregenerated.
    report.add_with_baseline(
        GROUP,
        "lines/s",
        agent_rate,
        baseline_rate,
        &[BenchTarget::MinBaselineRatio(0.6)],
    );
    report.add(GROUP, "CPU s/M lines", cpu);
    Ok(())
}

fn measure_baseline(broker: &BrokerServer, lines: usize) -> Result<TransferStats> {
    let queue = unique_queue("bench");
    let payload = BenchPayload::stomp_for_queue(&queue, lines.min(500_000), LINES_PER_MESSAGE);
    let sent = producer::send_stomp(broker.address(), &payload, lines)?;
    drain_queue(broker.address(), &queue, sent.lines)?;
    Ok(sent)
}

/// Builds a backlog while the next hop is down, then points the link to the broker and drains it. Also returns CPU
/// seconds per million lines.
fn drain(broker: &BrokerServer, bench: &BenchContext, lines: usize) -> Result<(TransferStats, f64)> {
    let queue = unique_queue("bench");
    let closed_port = TestPort::reserve();
    let mut agent = AgentUnderTest::with_broker(closed_port.address(), &queue);
    let sent = producer::send_plaintext(agent.graphite_address(), bench.plaintext_payload(), lines)?;

    agent.stop()?;
    agent.replace_address(closed_port.address(), broker.address())?;
    agent.restart();
    agent.wait_until_ready();
    let drained = agent.wait_for_drain(sent.lines)?;
    let cpu_seconds = cpu_seconds_when_idle(agent.process_id())?;

    drop(agent);
    drain_queue(broker.address(), &queue, sent.lines)?;
    Ok((drained, cpu_seconds * 1e6 / sent.lines_f64()))
}
