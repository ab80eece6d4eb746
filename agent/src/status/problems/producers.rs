//! Producer problems: cardinality spikes, skewed timestamps, and producers that have stopped sending.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forwarder::Offset;
use forwarder::humanize::{ShellWord, grouped};
use line::Input;

use super::node::ahead;
use super::{Problem, Severity, Subject, age, foreign, metrics, some_of};
use crate::clients::habits::OddProducer;
use crate::ingest::cardinality::TallyShown;
use crate::status::Status;

/// A stopped producer is a warning only for this long, because it may have been decommissioned.
const STOP_WARNED: Duration = Duration::from_secs(3600);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems =
        Vec::from_iter(status.series.clients.iter().filter_map(|client| flood(status, client)));
    problems.extend(fleet_spike(status));
    problems.extend(uncounted(status));
    problems.extend([true, false].into_iter().filter_map(|is_ahead| off_time(status, is_ahead)));
    problems.extend(stopped(status));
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
    let place = most_under(beginning);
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
    } else if client.is_spiking() {
        (
            format!(
                "cardinality spike: {} new series in the last few minutes{place}",
                grouped(client.new_series.into())
            ),
            spike_remedy(status, beginning, &client.name),
        )
    } else {
        return None;
    };
    Some(Problem::new(Severity::Warning, Subject::Client(client.name.clone()), text, remedy))
}

fn fleet_spike(status: &Status) -> Option<Problem> {
    let spike = status.series.fleet_spike.as_ref()?;
    let beginning = spike.growing.as_deref().unwrap_or_default();
    let text = format!(
        "cardinality spike: {} new series from {} clients in the last few minutes{}",
        grouped(spike.new_series.into()),
        grouped(spike.clients),
        most_under(beginning)
    );
    let remedy = spike_remedy(status, beginning, &spike.top_client);
    Some(Problem::new(Severity::Warning, Subject::Other("series".to_owned()), text, remedy))
}

fn most_under(beginning: &str) -> String {
    if beginning.is_empty() { String::new() } else { format!(", most under {}", foreign(beginning)) }
}

fn spike_remedy(status: &Status, beginning: &str, client: &str) -> String {
    format!(
        "each series permanently uses database storage. Inspect them with {}. If they are unintended, fix the sender, \
         add a `drop` rule, or set `limits.series_per_client`. Otherwise list the address or network in \
         `expected_senders.new_series`",
        tap(status, beginning, client)
    )
}

/// The cardinality tracker is at capacity.
fn uncounted(status: &Status) -> Option<Problem> {
    let known = status.series.is_full.then(|| grouped(status.series.known))?;
    let text = format!(
        "cardinality tracking is full at {known}; further series raise no spike and count toward no limit"
    );
    let remedy = format!(
        "fix the sender that created them, or spread the producers across more agents. To start over, stop the agent \
         and delete {}",
        status.spool_dir.join("series.bin").display()
    );
    Some(Problem::new(Severity::Warning, Subject::Other("series".to_owned()), text, remedy))
}

/// The producers whose timestamps are off in one direction.
fn off_time(status: &Status, is_ahead: bool) -> Option<Problem> {
    let is_meant = |it: &&OddProducer| it.ahead_seconds.is_some_and(|seconds| (seconds > 0) == is_ahead);
    let off = Vec::from_iter(status.odd_producers.iter().filter(is_meant));
    let least = off.iter().filter_map(|it| it.ahead_seconds).min_by_key(|it| it.unsigned_abs())?;
    let text = format!(
        "timestamps are {}{} this host's clock ({})",
        at_least(&off),
        ahead(Offset(least.saturating_mul(1000))),
        example(&off)
    );
    let remedy = format!(
        "the database stores these metrics at the wrong time or drops them. Run `timedatectl` on both hosts, and \
         make sure that the client sends Unix time in seconds. Inspect them with {}. If the timestamps are correct, \
         list the client in `expected_senders.{}`",
        tap(status, "", &off[0].client),
        if is_ahead { "future_timestamps" } else { "old_timestamps" }
    );
    Some(Problem::new(Severity::Warning, clients(&off), text, remedy).since(off[0].since_ms))
}

/// The producers that have stopped, grouped by severity and input.
fn stopped(status: &Status) -> impl Iterator<Item = Problem> {
    // An entirely quiet input is reported separately.
    let is_alone =
        |it: &&OddProducer| !status.inputs.iter().any(|input| input.is_quiet && input.name == it.input);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for producer in status.odd_producers.iter().filter(|it| it.ahead_seconds.is_none()).filter(is_alone) {
        let severity = if status.now_ms.since(producer.since_ms) < STOP_WARNED {
            Severity::Warning
        } else {
            Severity::Info
        };
        groups.entry((severity, &producer.input)).or_default().push(producer);
    }
    groups.into_iter().map(|((severity, input), group)| {
        let latest = group[0].since_ms;
        let text = format!("stopped sending: no metrics for {}{} ({})", at_least(&group), age(status, latest), example(&group));
        let listener = if input == Input::Udp.as_str() { Input::Graphite.as_str() } else { input };
        let remedy = format!(
            "check that the client is running and can reach `listen.{listener}`. If it stopped on purpose, list it in \
             `expected_senders.stopped`, or wait a day"
        );
        Problem::new(severity, clients(&group), text, remedy).since(latest)
    })
}

/// Qualifies the minimum of a group, so that the text is true of each member.
fn at_least(group: &[&OddProducer]) -> &'static str {
    if group.len() > 1 { "at least " } else { "" }
}

/// Names a metric of the first producer in a non-empty group.
fn example(group: &[&OddProducer]) -> String {
    let from = if group.len() > 1 { format!(" from {}", group[0].client) } else { String::new() };
    format!("example{from}: {}", foreign(&group[0].example))
}

/// Names each client once, even if it uses several inputs.
fn clients(group: &[&OddProducer]) -> Subject {
    let mut named = BTreeSet::new();
    Subject::Client(some_of(group.iter().map(|it| &*it.client).filter(|&client| named.insert(client))))
}
