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
    let mut problems: Vec<_> =
        status.series.clients.iter().filter_map(|client| flood(status, client)).collect();
    problems.extend(fleet_spike(status));
    problems.extend(uncounted(status));
    for is_ahead in [true, false] {
        problems.extend(off_time(status, is_ahead));
    }
    problems.extend(stopped(status));
    problems
}

/// The command that shows a client's metrics that begin with `prefix`.
fn tap(status: &Status, prefix: &str, client: &str) -> String {
    // A pattern ends at the first tag.
    let pattern = match prefix.split_once(';') {
        Some((path, _tags)) => path.to_owned(),
        None => format!("{prefix}**"),
    };
    let is_valid = topology::model::Pattern::parse(&pattern).is_ok();
    let pattern = if is_valid { foreign(&pattern) } else { "**".to_owned() };

    let dir = ShellWord::path(&status.spool_dir);
    format!("`packetboat tap --from {} --dir {dir} -- {}`", ShellWord::of(client), ShellWord::of(&pattern))
}

/// A client that has reached its cardinality limit, or that is causing a cardinality spike.
fn flood(status: &Status, client: &TallyShown) -> Option<Problem> {
    let subject = Subject::Client(client.name.clone());
    let prefix = client.growing.as_deref().unwrap_or_default();
    let prefix_note = most_under(prefix);

    if client.refused_metrics > 0 {
        let text = format!(
            "cardinality limit reached at {} series: rejected {} for new series{prefix_note}",
            grouped(client.series.into()),
            metrics(client.refused_metrics.into())
        );

        let dir = ShellWord::path(&status.spool_dir);
        let remedy = format!(
            "inspect them with `packetboat spool dead-letters --dir {dir}`. Raise \
             `limits.series_per_client`, or fix the sender and restart the agent; without a restart, its \
             series count toward the limit until the end of tomorrow (UTC)"
        );
        return Some(Problem::new(Severity::Warning, subject, text, remedy));
    }

    if !client.is_spiking() {
        return None;
    }

    let count = grouped(client.new_series.into());
    let text = format!("cardinality spike: {count} new series in the last few minutes{prefix_note}");
    let remedy = spike_remedy(status, prefix, &client.name);
    Some(Problem::new(Severity::Warning, subject, text, remedy))
}

fn fleet_spike(status: &Status) -> Option<Problem> {
    let spike = status.series.fleet_spike.as_ref()?;
    let prefix = spike.growing.as_deref().unwrap_or_default();

    let text = format!(
        "cardinality spike: {} new series from {} clients in the last few minutes{}",
        grouped(spike.new_series.into()),
        grouped(spike.clients),
        most_under(prefix)
    );
    let remedy = spike_remedy(status, prefix, &spike.top_client);
    Some(Problem::new(Severity::Warning, Subject::Other("series".to_owned()), text, remedy))
}

fn most_under(prefix: &str) -> String {
    if prefix.is_empty() { String::new() } else { format!(", most under {}", foreign(prefix)) }
}

fn spike_remedy(status: &Status, prefix: &str, client: &str) -> String {
    format!(
        "each series permanently uses database storage. Inspect them with {}. If they are unintended, fix the sender, \
         add a `drop` rule, or set `limits.series_per_client`. Otherwise list the address or network in \
         `expected_senders.new_series`",
        tap(status, prefix, client)
    )
}

/// The cardinality tracker is at capacity.
fn uncounted(status: &Status) -> Option<Problem> {
    if !status.series.is_full {
        return None;
    }

    let count = grouped(status.series.known);
    let text = format!(
        "cardinality tracking is full at {count}; further series raise no spike and count toward no limit"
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
    let group: Vec<_> = status
        .odd_producers
        .iter()
        .filter(|producer| producer.ahead_seconds.is_some_and(|seconds| (seconds > 0) == is_ahead))
        .collect();
    let min_skew_seconds = group
        .iter()
        .filter_map(|producer| producer.ahead_seconds)
        .min_by_key(|seconds| seconds.unsigned_abs())?;

    let text = format!(
        "timestamps are {}{} this host's clock ({})",
        at_least(&group),
        ahead(Offset(min_skew_seconds.saturating_mul(1000))),
        example(&group)
    );

    let remedy = format!(
        "the database stores these metrics at the wrong time or drops them. Run `timedatectl` on both hosts, and \
         make sure that the client sends Unix time in seconds. Inspect them with {}. If the timestamps are correct, \
         list the client in `expected_senders.{}`",
        tap(status, "", &group[0].client),
        if is_ahead { "future_timestamps" } else { "old_timestamps" }
    );
    Some(Problem::new(Severity::Warning, clients(&group), text, remedy).since(group[0].since_ms))
}

/// The producers that have stopped, grouped by severity and input.
fn stopped(status: &Status) -> impl Iterator<Item = Problem> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for producer in &status.odd_producers {
        let has_stopped = producer.ahead_seconds.is_none();
        // An entirely quiet input is reported separately.
        let is_input_quiet = status.inputs.iter().any(|input| input.is_quiet && input.name == producer.input);
        if !has_stopped || is_input_quiet {
            continue;
        }

        let is_recent = status.now_ms.since(producer.since_ms) < STOP_WARNED;
        let severity = if is_recent { Severity::Warning } else { Severity::Info };
        groups.entry((severity, &producer.input)).or_default().push(producer);
    }

    groups
        .into_iter()
        .map(|((severity, input), group)| stopped_group_problem(status, severity, input, &group))
}

/// The problem of a non-empty `group` of stopped producers, which is sorted most recent first.
fn stopped_group_problem(
    status: &Status,
    severity: Severity,
    input: &str,
    group: &[&OddProducer],
) -> Problem {
    let latest_stop = group[0].since_ms;
    let text = format!(
        "stopped sending: no metrics for {}{} ({})",
        at_least(group),
        age(status, latest_stop),
        example(group)
    );

    let listener = if input == Input::Udp.as_str() { Input::Graphite.as_str() } else { input };
    let remedy = format!(
        "check that the client is running and can reach `listen.{listener}`. If it stopped on purpose, list \
         it in `expected_senders.stopped`, or wait a day"
    );
    Problem::new(severity, clients(group), text, remedy).since(latest_stop)
}

/// Qualifies the minimum of a group, so that the text is true of each member.
fn at_least(group: &[&OddProducer]) -> &'static str {
    if group.len() > 1 { "at least " } else { "" }
}

/// Names a metric of the first producer in a non-empty group.
fn example(group: &[&OddProducer]) -> String {
    let attribution = if group.len() > 1 { format!(" from {}", group[0].client) } else { String::new() };
    format!("example{attribution}: {}", foreign(&group[0].example))
}

/// Names each client once, even if it uses several inputs.
fn clients(group: &[&OddProducer]) -> Subject {
    let mut seen_names = BTreeSet::new();
    let mut names = Vec::new();
    for producer in group {
        if seen_names.insert(&producer.client) {
            names.push(producer.client.as_str());
        }
    }

    Subject::Client(some_of(names.into_iter()))
}
