//! Drains a backlog into a real RabbitMQ, then empties the queue. The baseline is a minimal STOMP client that pipelines
//! the same message bodies with a large window.

use ::tests::ports::Port;
use ::tests::servers::broker::{Broker, Kind, fresh_queue};
use anyhow::Result;

use crate::bare_consumer::empty;
use crate::lines::Payload;
use crate::producer::{self, Sent};
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::usage::cpu_seconds_at_rest;

const LINES: usize = 4_000_000;
/// Lines per backlog SEND. Batches are sealed at this size, and two full batches do not fit into one SEND.
const LINES_PER_MESSAGE: usize = 1000;

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    const GROUP: &str = "drain to rabbitmq";
    if !Kind::RabbitMq.is_installed() {
        eprint!("RabbitMQ is not installed ... ");
        return Ok(());
    }

    let broker = Broker::shared(Kind::RabbitMq);
    let lines = bench.count(LINES).max(LINES_PER_MESSAGE);
    let baseline = bare(&broker, lines)?;
    let (transfer, cpu) = drain(&broker, bench, lines)?;

    let agent_rate = transfer.per_second();
    let baseline_rate = baseline.per_second();
    // On two cores, the agent's reads and decompression compete with the broker for CPU. The baseline's bodies are
    // pregenerated.
    report.add_pair(GROUP, "lines/s", agent_rate, baseline_rate, &[Mark::OfYardstick(0.6)]);
    report.add(GROUP, "CPU s/M lines", cpu);
    Ok(())
}

fn bare(broker: &Broker, lines: usize) -> Result<Sent> {
    let queue = fresh_queue("bench");
    let payload = Payload::stomp_to(&queue, lines.min(500_000), LINES_PER_MESSAGE);
    let sent = producer::stomp(broker.address(), &payload, lines)?;
    empty(broker.address(), &queue, sent.lines)?;
    Ok(sent)
}

/// Builds a backlog while the next hop is down, then points the link to the broker and drains it. Also returns CPU
/// seconds per million lines.
fn drain(broker: &Broker, bench: &Bench, lines: usize) -> Result<(Sent, f64)> {
    let queue = fresh_queue("bench");
    let closed_port = Port::free();
    let mut agent = Subject::before_broker(closed_port.address(), &queue);
    let sent = producer::plaintext(agent.graphite(), bench.plaintext(), lines)?;

    agent.stop()?;
    agent.lead(closed_port.address(), broker.address())?;
    agent.restart();
    agent.ready();
    let drained = agent.watch_drain(sent.lines)?;
    let cpu_seconds = cpu_seconds_at_rest(agent.process())?;

    drop(agent);
    empty(broker.address(), &queue, sent.lines)?;
    Ok((drained, cpu_seconds * 1e6 / sent.lines_f64()))
}
