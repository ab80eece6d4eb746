//! Producer problems: cardinality spikes, skewed timestamps, and producers that have stopped sending.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use access::clients::send_pattern::AnomalousProducer;
use forwarder::ClockOffset;
use line::InputKind;
use pipeline::ingest::CardinalityTallyView;
use topology::humanize::{ShellWord, format_thousands};

use super::node::format_clock_offset;
use super::{
    ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_metric_count, format_name_list,
    replace_backticks,
};
use crate::NodeStatus;

/// A stopped producer is a warning only for this long, because it may have been decommissioned.
const STOP_WARNING_DURATION: Duration = Duration::from_secs(3600);

pub(super) fn diagnose_producers(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems: Vec<_> = status
        .series
        .clients
        .iter()
        .filter_map(|client| diagnose_client_cardinality(status, client))
        .collect();
    problems.extend(diagnose_fleet_cardinality_spike(status));
    problems.extend(diagnose_full_cardinality_tracker(status));
    for is_ahead in [true, false] {
        problems.extend(diagnose_skewed_timestamps(status, is_ahead));
    }
    problems.extend(diagnose_stopped_producers(status));
    problems
}

/// The command that shows a client's metrics that begin with `prefix`.
fn format_tap_command(status: &NodeStatus, prefix: &str, client: &str) -> String {
    // A pattern ends at the first tag.
    let pattern = match prefix.split_once(';') {
        Some((path, _tags)) => path.to_owned(),
        None => format!("{prefix}**"),
    };
    let is_valid = topology::model::NamePattern::parse(&pattern).is_ok();
    let pattern = if is_valid {
        replace_backticks(&pattern)
    } else {
        "**".to_owned()
    };

    let dir = ShellWord::from_path(&status.spool_dir);
    format!("`packetboat tap --from {} --dir {dir} -- {}`", ShellWord::new(client), ShellWord::new(&pattern))
}

/// A client that has reached its cardinality limit, or that is causing a cardinality spike.
fn diagnose_client_cardinality(status: &NodeStatus, client: &CardinalityTallyView) -> Option<StatusProblem> {
    let subject = ProblemSubject::Client(client.name.clone());
    let prefix = client.growing.as_deref().unwrap_or_default();
    let prefix_note = format_growing_prefix_note(prefix);

    if client.refused_metrics > 0 {
        let text = format!(
            "cardinality limit reached at {} series: rejected {} for new series{prefix_note}",
            format_thousands(client.series.into()),
            format_metric_count(client.refused_metrics.into())
        );

        let dir = ShellWord::from_path(&status.spool_dir);
        let remedy = format!(
            "inspect them with `packetboat spool dead-letters --dir {dir}`. Raise \
             `limits.series_per_client`, or fix the sender and restart the agent; without a restart, its \
             series count toward the limit until the end of tomorrow (UTC)"
        );
        return Some(StatusProblem::new(
            ProblemKind::CardinalityLimit,
            Severity::Warning,
            subject,
            text,
            remedy,
        ));
    }

    if !client.is_spiking() {
        return None;
    }

    let count = format_thousands(client.new_series.into());
    let text = format!("cardinality spike: {count} new series in the last few minutes{prefix_note}");
    let remedy = cardinality_spike_remedy(status, prefix, &client.name);
    Some(StatusProblem::new(ProblemKind::CardinalitySpike, Severity::Warning, subject, text, remedy))
}

fn diagnose_fleet_cardinality_spike(status: &NodeStatus) -> Option<StatusProblem> {
    let spike = status.series.fleet_spike.as_ref()?;
    let prefix = spike.growing.as_deref().unwrap_or_default();

    let text = format!(
        "cardinality spike: {} new series from {} clients in the last few minutes{}",
        format_thousands(spike.new_series.into()),
        format_thousands(spike.clients),
        format_growing_prefix_note(prefix)
    );
    let remedy = cardinality_spike_remedy(status, prefix, &spike.top_client);
    Some(StatusProblem::new(
        ProblemKind::CardinalitySpike,
        Severity::Warning,
        ProblemSubject::Other("series".to_owned()),
        text,
        remedy,
    ))
}

fn format_growing_prefix_note(prefix: &str) -> String {
    if prefix.is_empty() {
        String::new()
    } else {
        format!(", most under {}", replace_backticks(prefix))
    }
}

fn cardinality_spike_remedy(status: &NodeStatus, prefix: &str, client: &str) -> String {
    format!(
        "each series permanently uses database storage. Inspect them with {}. If they are unintended, fix the sender, \
         add a `drop` rule, or set `limits.series_per_client`. Otherwise list the address or network in \
         `expected_senders.new_series`",
        format_tap_command(status, prefix, client)
    )
}

/// The cardinality tracker is at capacity.
fn diagnose_full_cardinality_tracker(status: &NodeStatus) -> Option<StatusProblem> {
    if !status.series.is_full {
        return None;
    }

    let count = format_thousands(status.series.known);
    let text = format!(
        "cardinality tracking is full at {count}; further series raise no spike and count toward no limit"
    );
    let remedy = format!(
        "fix the sender that created them, or spread the producers across more agents. To start over, stop the agent \
         and delete {}",
        status.spool_dir.join("series.bin").display()
    );
    Some(StatusProblem::new(
        ProblemKind::CardinalityTrackerFull,
        Severity::Warning,
        ProblemSubject::Other("series".to_owned()),
        text,
        remedy,
    ))
}

/// The producers whose timestamps are off in one direction.
fn diagnose_skewed_timestamps(status: &NodeStatus, is_ahead: bool) -> Option<StatusProblem> {
    let group: Vec<_> = status
        .anomalous_producers
        .iter()
        .filter(|producer| {
            producer
                .ahead_seconds
                .is_some_and(|seconds| (seconds > 0) == is_ahead)
        })
        .collect();
    let min_skew_seconds = group
        .iter()
        .filter_map(|producer| producer.ahead_seconds)
        .min_by_key(|seconds| seconds.unsigned_abs())?;

    let text = format!(
        "timestamps are {}{} this host's clock ({})",
        at_least_qualifier(&group),
        format_clock_offset(ClockOffset(min_skew_seconds.saturating_mul(1000))),
        format_example_metric(&group)
    );

    let remedy = format!(
        "the database stores these metrics at the wrong time or drops them. Run `timedatectl` on both hosts, and \
         make sure that the client sends Unix time in seconds. Inspect them with {}. If the timestamps are correct, \
         list the client in `expected_senders.{}`",
        format_tap_command(status, "", &group[0].client),
        if is_ahead {
            "future_timestamps"
        } else {
            "old_timestamps"
        }
    );
    Some(
        StatusProblem::new(
            ProblemKind::ClientClockSkew,
            Severity::Warning,
            client_group_subject(&group),
            text,
            remedy,
        )
        .with_start_time(group[0].since_ms),
    )
}

/// The producers that have stopped, grouped by severity and input.
fn diagnose_stopped_producers(status: &NodeStatus) -> impl Iterator<Item = StatusProblem> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for producer in &status.anomalous_producers {
        let has_stopped = producer.has_stopped();
        // An entirely quiet input is reported separately.
        let is_input_quiet = status
            .inputs
            .iter()
            .any(|input| input.is_quiet && input.name == producer.input);
        if !has_stopped || is_input_quiet {
            continue;
        }

        let is_recent = status.now_ms.since(producer.since_ms) < STOP_WARNING_DURATION;
        let severity = if is_recent { Severity::Warning } else { Severity::Info };
        groups.entry((severity, &producer.input)).or_default().push(producer);
    }

    groups
        .into_iter()
        .map(|((severity, input), group)| stopped_group_problem(status, severity, input, &group))
}

/// The problem of a non-empty `group` of stopped producers, which is sorted most recent first.
fn stopped_group_problem(
    status: &NodeStatus,
    severity: Severity,
    input: &str,
    group: &[&AnomalousProducer],
) -> StatusProblem {
    let latest_stop = group[0].since_ms;
    let text = format!(
        "stopped sending: no metrics for {}{} ({})",
        at_least_qualifier(group),
        format_age(status, latest_stop),
        format_example_metric(group)
    );

    let listener = if input == InputKind::Udp.as_str() {
        InputKind::Graphite.as_str()
    } else {
        input
    };
    let remedy = format!(
        "check that the client is running and can reach `listen.{listener}`. If it stopped on purpose, list \
         it in `expected_senders.stopped`, or wait a day"
    );
    StatusProblem::new(ProblemKind::ClientStopped, severity, client_group_subject(group), text, remedy)
        .with_start_time(latest_stop)
}

/// Qualifies the minimum of a group, so that the text is true of each member.
fn at_least_qualifier(group: &[&AnomalousProducer]) -> &'static str {
    if group.len() > 1 { "at least " } else { "" }
}

/// Names a metric of the first producer in a non-empty group.
fn format_example_metric(group: &[&AnomalousProducer]) -> String {
    let attribution = if group.len() > 1 {
        format!(" from {}", group[0].client)
    } else {
        String::new()
    };
    format!("example{attribution}: {}", replace_backticks(&group[0].example))
}

/// Names each client once, even if it uses several inputs.
fn client_group_subject(group: &[&AnomalousProducer]) -> ProblemSubject {
    let mut seen_names = BTreeSet::new();
    let mut names = Vec::new();
    for producer in group {
        if seen_names.insert(&producer.client) {
            names.push(producer.client.as_str());
        }
    }

    ProblemSubject::Client(format_name_list(names.into_iter()))
}
