//! Turns the facts that a node stores into reports: its outages, losses, downtimes, breaks, gaps and unverified ranges.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use delivery::{
    AgentDowntime, ContactBreakCause, FaultKind, FaultReport, GraphiteRestartRecord, NodeRecord,
    RestartRecoveryState, UnverifiedRange, to_local_time,
};
use forwarder::{ClockOffset, LATE_AGE, WallTime};
use spool::{DropReason, LossEntry, Outage, RejectedSamplesSummary};
use topology::humanize::format_count;
use topology::text::truncate;

use crate::losses::{drop_reason, format_time_range, loss_cause};
use crate::next_hop::NextHopDetails;
use crate::outages::is_lag_outage;
use crate::sites::DeliveryGap;
use crate::{NodeKind, NodeStatus};

/// Each watermark repeats some reports, so their texts are short.
const MAX_TEXT_CHARS: usize = 250;

/// The record of a node's own faults, built from its `status`.
pub(crate) fn own_record(status: &NodeStatus) -> NodeRecord {
    let downtimes = status
        .downtimes
        .iter()
        .filter(|downtime| downtime.node == status.name);
    let unverified_ranges = status.unverified.iter().filter(|range| range.node == status.name);

    let mut reports = Vec::new();
    reports.extend(status.outages.iter().map(|view| outage_report(&view.outage, status)));
    reports.extend(status.losses.iter().map(loss_report));
    reports.extend(status.database_restarts.iter().map(break_report));
    reports.extend(downtimes.map(|downtime| downtime_report(downtime, status.kind)));
    reports.extend(unverified_ranges.map(unverified_report));
    for link in &status.spool.links {
        reports.extend(link.rejections.iter().map(rejection_report));
    }

    for report in &mut reports {
        report.text = truncate(&report.text, MAX_TEXT_CHARS);
    }
    reports.sort_by_key(|report| Reverse(report.sort_time()));

    // The nodes downstream keep the earlier reports, which were those of another spool.
    let since_ms = status.spool_created_ms.unwrap_or(WallTime::EPOCH);
    NodeRecord {
        since_ms: reports
            .iter()
            .filter_map(|report| report.closed_ms)
            .fold(since_ms, WallTime::min),
        until_ms: status.now_ms,
        total: reports.len(),
        reports,
        relayed_sites: BTreeSet::new(),
    }
}

/// The node's reports about its upstream sites, each with the site's name. The times are on this node's clock.
pub(super) fn observations(status: &NodeStatus) -> Vec<(String, FaultReport)> {
    let sites = upstream_sites(status);
    let mut reports = Vec::new();
    for downtime in status
        .downtimes
        .iter()
        .filter(|downtime| sites.contains(&downtime.node))
    {
        reports.push((downtime.node.clone(), downtime_report(downtime, NodeKind::Agent)));
    }
    for range in status.unverified.iter().filter(|range| range.node != status.name) {
        reports.push((range.node.clone(), unverified_report(range)));
    }
    for (site, report) in &mut reports {
        convert_times(report, status.origin_clocks.get(site).copied().unwrap_or_default());
    }

    reports.extend(status.gaps.iter().map(|gap| (gap.origin.clone(), gap_report(gap))));

    // A node that only relays has no gaps.
    for peer in &status.peers {
        if let Some(first_ms) = peer.silent_since_ms {
            reports.push((
                peer.name.clone(),
                FaultReport { kind: FaultKind::Delay, first_ms, ..FaultReport::default() },
            ));
        }
    }
    reports
}

/// Converts the times of a `report` from a clock that is ahead by `offset`.
pub(super) fn convert_times(report: &mut FaultReport, offset: ClockOffset) {
    if report.first_ms != WallTime::EPOCH {
        report.first_ms = to_local_time(report.first_ms, offset);
    }
    report.last_ms = report.last_ms.map(|time| to_local_time(time, offset));
    report.closed_ms = report.closed_ms.map(|time| to_local_time(time, offset));
}

/// The other agents whose metrics reach the node.
pub(super) fn upstream_sites(status: &NodeStatus) -> BTreeSet<String> {
    let origins = status.watermarks.iter().map(|watermark| &watermark.origin);
    let senders = status.peers.iter().map(|peer| &peer.name);
    origins
        .chain(senders)
        .chain(status.records.keys())
        .filter(|site| **site != status.name)
        .cloned()
        .collect()
}

fn outage_report(outage: &Outage, status: &NodeStatus) -> FaultReport {
    let kind = if outage.link.is_empty() {
        FaultKind::Rejecting
    } else if is_lag_outage(outage) {
        FaultKind::Delay
    } else {
        FaultKind::Outage
    };
    let next_hop = failed_next_hop(outage, status);

    FaultReport {
        kind,
        link: outage.link.clone(),
        remote: next_hop
            .map_or(&outage.link, |hop| hop.database.as_ref().unwrap_or(&hop.name))
            .clone(),
        is_database: next_hop.is_some_and(NextHopDetails::is_database),
        text: match &outage.error {
            Some(error) => format!("{}: {error}", outage.state),
            None => outage.state.clone(),
        },
        // A link counts as lagging once its oldest metric is late.
        first_ms: if kind == FaultKind::Delay {
            outage.began_ms - LATE_AGE
        } else {
            outage.began_ms
        },
        last_ms: outage.ended_ms,
        closed_ms: outage.drained_ms,
        // Until the backlog has drained, the stored peak may be lower than the current backlog.
        waited: outage.drained_ms.map_or(0, |_| outage.waited_lines.unsigned_abs()),
        ..FaultReport::default()
    }
}

/// A consumer's link has two next hops. The first is its database, and an error at its source names that address.
fn failed_next_hop<'a>(outage: &Outage, status: &'a NodeStatus) -> Option<&'a NextHopDetails> {
    let next_hops = &status.links.iter().find(|link| link.name == outage.link)?.next_hops;
    let error = outage.error.as_deref().unwrap_or_default();

    next_hops
        .iter()
        .find(|next_hop| next_hop.addresses.iter().any(|address| error.contains(address)))
        .or(next_hops.first())
}

fn loss_report(loss: &LossEntry) -> FaultReport {
    let kind = match drop_reason(loss) {
        Some(
            DropReason::SpoolLimit
            | DropReason::LinkLimit
            | DropReason::Expired
            | DropReason::Discarded
            | DropReason::SpoolFull
            | DropReason::Drained,
        ) => FaultKind::Overflow,
        _ => FaultKind::Loss,
    };
    let is_period_known = loss.accepted_last_ms != WallTime::EPOCH;

    FaultReport {
        kind,
        link: loss.link.clone(),
        text: loss_cause(loss),
        first_ms: loss.accepted_first_ms,
        dropped_ms: Some(loss.began_ms),
        last_ms: Some(if is_period_known {
            loss.accepted_last_ms
        } else {
            loss.ended_ms
        }),
        closed_ms: Some(loss.ended_ms),
        lost: loss.lines.unsigned_abs(),
        is_unverified: loss.lines == 0,
        ..FaultReport::default()
    }
}

fn break_report(restart: &GraphiteRestartRecord) -> FaultReport {
    let GraphiteRestartRecord { cause, state, first_ms, last_ms, detected_ms, .. } = *restart;
    let recovery = match state {
        RestartRecoveryState::Waiting => "not replayed yet",
        RestartRecoveryState::Replaying => "being replayed",
        RestartRecoveryState::Replayed => "replayed",
        RestartRecoveryState::Unverified => "unverified",
    };
    let server = &restart.server;
    let event = match cause {
        ContactBreakCause::WriterStopped => format!("stopped and could not watch {server}"),
        ContactBreakCause::WriterCrashed => format!("crashed and could not watch {server}"),
        _ => format!("found that {server} {} ({})", cause.describe_effect(), cause.describe()),
    };

    let mut text = format!("{event}, and the latest deliveries are {recovery}");
    if state == RestartRecoveryState::Unverified {
        text += &format!(" ({} UTC)", format_time_range(first_ms, last_ms, ""));
    }
    if let Some(reason) = &restart.reason {
        text += &format!(": {reason}");
    }

    // The deliveries at risk end at the break, unless later breaks have extended them.
    FaultReport {
        kind: FaultKind::Break,
        remote: restart.server.clone(),
        text,
        first_ms: detected_ms.min(last_ms),
        last_ms: (!restart.is_ongoing).then_some(detected_ms.max(last_ms)),
        closed_ms: restart.ended_ms,
        is_unverified: state != RestartRecoveryState::Replayed,
        ..FaultReport::default()
    }
}

/// The producers of an agent that is not running may have dropped their metrics.
fn downtime_report(downtime: &AgentDowntime, kind: NodeKind) -> FaultReport {
    FaultReport {
        kind: FaultKind::Downtime,
        first_ms: downtime.first_ms,
        last_ms: Some(downtime.last_ms),
        closed_ms: Some(downtime.last_ms),
        is_unverified: kind != NodeKind::Consumer,
        ..FaultReport::default()
    }
}

fn unverified_report(range: &UnverifiedRange) -> FaultReport {
    FaultReport {
        kind: FaultKind::Unverified,
        text: range.describe(),
        first_ms: range.first_ms,
        last_ms: Some(range.last_ms),
        closed_ms: Some(range.detected_ms),
        is_unverified: true,
        ..FaultReport::default()
    }
}

/// Rejected samples are kept and retried, so this report lasts until they are delivered or discarded.
fn rejection_report(samples: &RejectedSamplesSummary) -> FaultReport {
    let RejectedSamplesSummary { site, reason, .. } = samples;
    let amount = format_count(samples.lines.unsigned_abs(), "metric", "metrics");
    FaultReport {
        kind: FaultKind::Unverified,
        text: format!("the database rejected {amount} from {site} as {reason}, and they are set aside"),
        first_ms: samples.first_ms,
        last_ms: Some(samples.last_ms),
        is_unverified: true,
        ..FaultReport::default()
    }
}

fn gap_report(gap: &DeliveryGap) -> FaultReport {
    let is_permanent = gap.resumed_ms.is_some();
    FaultReport {
        kind: FaultKind::Delay,
        remote: gap.database.clone(),
        is_database: true,
        text: if is_permanent {
            gap.describe_permanent_cause()
        } else {
            String::new()
        },
        first_ms: gap.first_ms,
        last_ms: gap.closed_at().map(|_| gap.last_ms),
        closed_ms: gap.closed_at(),
        is_unverified: is_permanent,
        ..FaultReport::default()
    }
}
