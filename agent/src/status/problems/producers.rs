//! Producer problems: cardinality spikes, skewed timestamps, and producers that have stopped sending.

use std::time::Duration;

use forwarder::Offset;
use forwarder::humanize::{ShellWord, grouped};

use super::node::ahead;
use super::{Problem, Severity, Subject, age, foreign, metrics, some_of};
use crate::clients::habits::OddProducer;
use crate::ingest::cardinality::TallyShown;
use crate::status::Status;

/// This many new series from one client in the last few minutes count as a cardinality spike.
const FLOOD_SERIES: u32 = 10_000;
/// A stopped producer is a warning only for this long, because it may have been decommissioned.
const STOP_WARNED: Duration = Duration::from_secs(3600);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems =
        Vec::from_iter(status.series.clients.iter().filter_map(|client| flood(status, client)));
    problems.extend(uncounted(status));
    problems.extend(off_time(status));
    problems.extend([Severity::Warning, Severity::Info].into_iter().filter_map(|it| stopped(status, it)));
    problems
}

/// The command that shows a client's metrics with the prefix `beginning`.
fn tap(status: &Status, beginning: &str, client: &str) -> String {
    // A pattern ends at the first tag.
    let pattern = beginning.split_once(';').map_or(format!("{beginning}**"), |(path, _)| path.to_owned());
    let pattern =
        if topology::model::Pattern::parse(&pattern).is_ok() { foreign(&pattern) } else { "**".to_owned() };
    let dir = ShellWord::path(&status.spool_dir);
    format!("`packetboat tap --from {} --dir {dir} -- {}`", ShellWord::of(client), ShellWord::of(&pattern))
}

fn flood(status: &Status, client: &TallyShown) -> Option<Problem> {
    let beginning = client.growing.as_deref().unwrap_or_default();
    let place =
        if beginning.is_empty() { String::new() } else { format!(", most under {}", foreign(beginning)) };
    let (text, remedy) = if client.refused_metrics > 0 {
        let (series, refused) = (grouped(client.series.into()), metrics(client.refused_metrics.into()));
        let dir = ShellWord::path(&status.spool_dir);
        (
            format!("cardinality limit reached at {series} series: rejected {refused} for new series{place}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`. Raise `limits.series_per_client`, \
                 or fix the sender and restart the agent; without a restart, its series count toward the limit \
                 until the end of tomorrow (UTC)"
            ),
        )
    } else if client.new_series >= FLOOD_SERIES {
        (
            format!(
                "cardinality spike: {} new series in the last few minutes{place}",
                grouped(client.new_series.into())
            ),
            format!(
                "each series permanently uses database storage. Inspect them with {}. If they are unintended, fix \
                 the sender, add a `drop` rule, or set `limits.series_per_client`",
                tap(status, beginning, &client.name)
            ),
        )
    } else {
        return None;
    };
    Some(Problem::new(Severity::Warning, Subject::Client(client.name.clone()), text, remedy))
}

/// The cardinality tracker is at capacity.
fn uncounted(status: &Status) -> Option<Problem> {
    let largest =
        status.series.clients.iter().max_by_key(|client| client.series).filter(|_| status.series.is_full)?;
    let text = format!(
        "cardinality tracking is full at {}; further series are not counted or limited",
        grouped(status.series.known)
    );
    let remedy = format!(
        "{} sends the most series. If that is intended, spread the producers across more agents",
        largest.name
    );
    Some(Problem::new(Severity::Info, Subject::Other("series".to_owned()), text, remedy))
}

fn off_time(status: &Status) -> Option<Problem> {
    let off = Vec::from_iter(status.odd_producers.iter().filter(|it| it.ahead_seconds.is_some()));
    let first = off.first()?;
    let offset = Offset(first.ahead_seconds?.saturating_mul(1000));
    let text =
        format!("timestamps are {} this host's clock (example: {})", ahead(offset), foreign(&first.example));
    let remedy = format!(
        "the database stores these metrics at the wrong time or drops them. Run `timedatectl` on both hosts, and \
         make sure that the client sends Unix time in seconds. Inspect them with {}",
        tap(status, "", &first.client)
    );
    Some(Problem::new(Severity::Warning, clients(&off), text, remedy).since(first.since_ms))
}

/// The stopped producers that are rated at this `severity`.
fn stopped(status: &Status, severity: Severity) -> Option<Problem> {
    let is_meant = |it: &&OddProducer| {
        it.ahead_seconds.is_none()
            && (status.now_ms.since(it.since_ms) < STOP_WARNED) == (severity == Severity::Warning)
    };
    // An entirely quiet input is reported separately.
    let is_alone =
        |it: &&OddProducer| !status.inputs.iter().any(|input| input.is_quiet && input.name == it.input);
    let stopped = Vec::from_iter(status.odd_producers.iter().filter(is_meant).filter(is_alone));
    let first = stopped.first()?;
    let text = format!(
        "stopped sending: no metrics for {} (example: {})",
        age(status, first.since_ms),
        foreign(&first.example)
    );
    let remedy = format!(
        "check that the client is running and can reach `listen.{}`. If it was shut down on purpose, this clears \
         after a day",
        first.input
    );
    Some(Problem::new(severity, clients(&stopped), text, remedy).since(first.since_ms))
}

fn clients(producers: &[&OddProducer]) -> Subject {
    Subject::Client(some_of(producers.iter().map(|it| &*it.client)))
}
