//! The problems in the metrics of producers: too many new series, wrong timestamps, or none any more.

use std::time::Duration;

use forwarder::Offset;

use super::node::ahead;
use super::{Problem, Severity, Subject, age, foreign, metrics, some_of};
use crate::clients::habits::OddProducer;
use crate::humanize::{ShellWord, grouped};
use crate::ingest::cardinality::TallyShown;
use crate::status::Status;

/// A client floods if it has sent so many new series in the last minutes.
const FLOOD_SERIES: u32 = 10_000;
/// A producer that has stopped is a warning for this long. It may be meant to stay away.
const STOP_WARNED: Duration = Duration::from_secs(3600);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems =
        Vec::from_iter(status.series.clients.iter().filter_map(|client| flood(status, client)));
    problems.extend(uncounted(status));
    problems.extend(off_time(status));
    problems.extend([Severity::Warning, Severity::Info].into_iter().filter_map(|it| stopped(status, it)));
    problems
}

/// The command that shows the metrics of a client that begin so.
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
            format!("is at its limit with {series} series: {refused} of new ones refused{place}"),
            format!(
                "`packetboat spool dead-letters --dir {dir}` shows them. Raise `limits.series_per_client`. Or correct the sender, and restart the agent, because its series count until tomorrow is over"
            ),
        )
    } else if client.new_series >= FLOOD_SERIES {
        (
            format!("has sent {} new series in the last minutes{place}", grouped(client.new_series.into())),
            format!(
                "each takes room in the database for ever. {} shows them. If they are not meant, correct the sender, `drop` them \
                 by a rule, or set `limits.series_per_client`",
                tap(status, beginning, &client.name)
            ),
        )
    } else {
        return None;
    };
    Some(Problem::new(Severity::Warning, Subject::Client(client.name.clone()), text, remedy))
}

/// The agent has no room to remember a further series.
fn uncounted(status: &Status) -> Option<Problem> {
    let largest =
        status.series.clients.iter().max_by_key(|client| client.series).filter(|_| status.series.is_full)?;
    let text =
        format!("knows {} of them, and neither counts nor limits further ones", grouped(status.series.known));
    let remedy =
        format!("{} sends most. If that is meant, share the producers among more agents", largest.name);
    Some(Problem::new(Severity::Info, Subject::Other("series".to_owned()), text, remedy))
}

fn off_time(status: &Status) -> Option<Problem> {
    let off = Vec::from_iter(status.odd_producers.iter().filter(|it| it.ahead_seconds.is_some()));
    let first = off.first()?;
    let offset = Offset(first.ahead_seconds?.saturating_mul(1000));
    let text =
        format!("its timestamps are {} this host's clock, as in {}", ahead(offset), foreign(&first.example));
    let remedy = format!(
        "the database stores them at wrong times, or drops them. Run `timedatectl` on both hosts, and let the program send \
         seconds since 1970 in UTC. {} shows them",
        tap(status, "", &first.client)
    );
    Some(Problem::new(Severity::Warning, clients(&off), text, remedy).since(first.since_ms))
}

/// The producers that have stopped, as far as that has this `severity`.
fn stopped(status: &Status, severity: Severity) -> Option<Problem> {
    let is_meant = |it: &&OddProducer| {
        it.ahead_seconds.is_none()
            && (status.now_ms.since(it.since_ms) < STOP_WARNED) == (severity == Severity::Warning)
    };
    // A whole input that is quiet is a problem of its own.
    let is_alone =
        |it: &&OddProducer| !status.inputs.iter().any(|input| input.is_quiet && input.name == it.input);
    let stopped = Vec::from_iter(status.odd_producers.iter().filter(is_meant).filter(is_alone));
    let first = stopped.first()?;
    let text = format!(
        "has stopped: no metrics for {}, such as {}",
        age(status, first.since_ms),
        foreign(&first.example)
    );
    let remedy = format!(
        "does its host run, and does its program reach `listen.{}`? If it is meant to be gone, the agent forgets it after a day",
        first.input
    );
    Some(Problem::new(severity, clients(&stopped), text, remedy).since(first.since_ms))
}

fn clients(producers: &[&OddProducer]) -> Subject {
    Subject::Client(some_of(producers.iter().map(|it| &*it.client)))
}
