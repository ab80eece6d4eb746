//! Drains a backlog into a real RabbitMQ. The yardstick is a bare STOMP client that writes the same bodies, far
//! ahead of its receipts. Afterwards the queue is emptied.

use ::tests::broker::{Broker, Kind, fresh_queue};
use ::tests::ports::Port;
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
/// The number of lines in one SEND of a backlog. A batch is sealed at this size, and two such batches do not
/// fit into one SEND.
const LINES_PER_MESSAGE: usize = 1000;

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    const GROUP: &str = "drain to rabbitmq";
    if !Kind::RabbitMq.is_installed() {
        eprint!("RabbitMQ is not installed ... ");
        return Ok(());
    }
    let broker = Broker::shared(Kind::RabbitMq);
    let lines = bench.count(LINES).max(LINES_PER_MESSAGE);
    let theirs = bare(&broker, lines)?;
    let (ours, cpu) = drain(&broker, bench, lines)?;
    let (ours_rate, theirs_rate) = (ours.per_second(), theirs.per_second());
    // On two cores, the agent reads and decompresses in time that the broker would use. The yardstick has its bodies ready.
    report.add_pair(GROUP, "lines/s", ours_rate, theirs_rate, &[Mark::OfYardstick(0.6)]);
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

/// Fills a backlog while nobody listens at the far end of the link. Then leads the link to the broker and
/// drains it. Also returns the CPU seconds for a million lines.
fn drain(broker: &Broker, bench: &Bench, lines: usize) -> Result<(Sent, f64)> {
    let (queue, way) = (fresh_queue("bench"), Port::free());
    let mut subject = Subject::before_broker(way.address(), &queue);
    let sent = producer::plaintext(subject.graphite(), bench.plaintext(), lines)?;
    subject.stop()?;
    subject.lead(way.address(), broker.address())?;
    subject.restart();
    subject.ready();
    let drained = subject.watch_drain(sent.lines)?;
    let cpu_seconds = cpu_seconds_at_rest(subject.process())?;
    drop(subject);
    empty(broker.address(), &queue, sent.lines)?;
    Ok((drained, cpu_seconds * 1e6 / sent.lines_f64()))
}
