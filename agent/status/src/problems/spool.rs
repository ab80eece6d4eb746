//! Spool problems: losses and low free space.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::{LinkState, RoundedDuration};
use spool::{DropReason, LossEntry};
use topology::humanize::{ShellWord, format_count};
use topology::text::format_size;

use super::{Component, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};
use crate::forecast::ORDINARY_OUTAGE;
use crate::losses::{
    drop_reason, format_accepted_range, format_date, format_lost_count, loss_cause, loss_remedy,
};
use crate::next_hop::NextHopKind;
use crate::{NodeKind, NodeStatus};

const MIB: u64 = 1024 * 1024;
pub(super) const SECONDS_PER_HOUR: u64 = 3600;

/// How long a loss is a problem. After that, only `packetboat outages` lists it.
pub(super) const LOSS_DISPLAY_DURATION: Duration = Duration::from_secs(24 * 3600);
/// A loss is critical if metrics were dropped within this time.
const CRITICAL_LOSS_WINDOW: Duration = Duration::from_secs(10 * 60);
/// A loss is ongoing if metrics were dropped within this time.
const ONGOING_LOSS_WINDOW: Duration = Duration::from_secs(60);
const MAX_LISTED_LOSSES: usize = 5;
/// The smallest `max_size` that a topology allows.
const MIN_LINK_LIMIT_BYTES: u64 = 16 * MIB;
/// A spool counts as filling once its oldest metric is this old.
const MIN_FILLING_AGE: Duration = Duration::from_secs(5 * 60);
/// A spool that will be full within this time is critical.
const FULL_CRITICAL_SECONDS: u64 = ORDINARY_OUTAGE.as_secs();
/// A spool that will be full within this time is a warning.
const FULL_WARNING_SECONDS: u64 = 12 * SECONDS_PER_HOUR;
/// The capacity that a remedy suggests.
const SUGGESTED_CAPACITY: Duration = Duration::from_secs(24 * SECONDS_PER_HOUR);

/// The losses of the last day.
pub(super) fn diagnose_losses(status: &NodeStatus) -> Vec<StatusProblem> {
    let cutoff = status.now_ms - LOSS_DISPLAY_DURATION;
    let recent_losses: Vec<_> = status.losses.iter().filter(|loss| loss.ended_ms > cutoff).collect();
    let mut problems: Vec<_> = recent_losses
        .iter()
        .take(MAX_LISTED_LOSSES)
        .map(|loss| loss_problem(status, loss))
        .collect();

    if recent_losses.len() > MAX_LISTED_LOSSES {
        let more = recent_losses.len() - MAX_LISTED_LOSSES;
        let text =
            format!("lost metrics {} in the last day", format_count(more as u64, "more time", "more times"));
        let remedy = "`packetboat outages` lists every loss".to_owned();
        let start = recent_losses.last().map(|loss| loss.began_ms);

        let summary =
            StatusProblem::new(ProblemKind::DataLost, Severity::Warning, spool_subject(), text, remedy);
        problems.push(summary.with_start_time(start).with_phase(ProblemImpactTiming::Past));
    }
    problems
}

fn loss_problem(status: &NodeStatus, loss: &LossEntry) -> StatusProblem {
    let now = status.now_ms;
    let is_from_copy = status
        .links
        .iter()
        .any(|link| link.name == loss.link && link.is_copy());
    let severity = if drop_reason(loss) == Some(DropReason::Discarded) {
        Severity::Info
    } else if loss.ended_ms > now - CRITICAL_LOSS_WINDOW && !is_from_copy {
        Severity::Critical
    } else {
        Severity::Warning
    };

    let subject = match &loss.site {
        Some(site) => ProblemSubject::Other(format!("agent {site}")),
        None if loss.link.is_empty() => spool_subject(),
        None => ProblemSubject::Link(loss.link.clone()),
    };

    let cause = loss_cause(loss);
    let text = match loss.lines {
        0 => format!("may have lost metrics, count unknown ({cause})"),
        lines => format!(
            "lost {} {} from {} UTC ({cause})",
            format_lost_count(loss),
            if lines == 1 { "metric" } else { "metrics" },
            format_accepted_range(loss, &format_date(now))
        ),
    };
    let is_spool_still_full = status.spool.is_full && loss.ended_ms > now - ONGOING_LOSS_WINDOW;
    let remedy = if is_spool_still_full && drop_reason(loss) == Some(DropReason::SpoolFull) {
        full_spool_remedy(status)
    } else {
        loss_remedy(loss, &status.spool_dir)
    };

    let is_ongoing = loss.ended_ms > now - ONGOING_LOSS_WINDOW;
    let phase = if is_ongoing {
        ProblemImpactTiming::Losing
    } else {
        ProblemImpactTiming::Past
    };
    StatusProblem::new(ProblemKind::DataLost, severity, subject, text, remedy)
        .with_component(losing_component(status, loss))
        .with_start_time(loss.began_ms)
        .with_phase(phase)
}

/// The component that lost the metrics. A loss record does not name its broker, so a node with several names itself.
fn losing_component(status: &NodeStatus, loss: &LossEntry) -> Component {
    let brokers: BTreeSet<_> = status
        .links
        .iter()
        .flat_map(|link| &link.next_hops)
        .filter(|next_hop| next_hop.kind == NextHopKind::Broker)
        .map(|next_hop| &next_hop.name)
        .collect();

    match brokers.first() {
        Some(broker) if brokers.len() == 1 && drop_reason(loss) == Some(DropReason::AtBroker) => {
            Component::broker(broker)
        }
        _ => Component::node(&status.name),
    }
}

fn spool_subject() -> ProblemSubject {
    ProblemSubject::Other("spool".to_owned())
}

/// A spool or queue that is full.
pub(super) fn diagnose_full_spool(status: &NodeStatus) -> Vec<StatusProblem> {
    let new_problem = |subject, text: &str, remedy| {
        StatusProblem::new(ProblemKind::SpoolFull, Severity::Critical, subject, text.to_owned(), remedy)
            .with_start_time(status.forecast.full_since_ms)
            .with_phase(ProblemImpactTiming::Losing)
    };

    if status.spool.is_full {
        let text = if status.spool.is_wal_oversized() {
            "full because another process holds a read transaction: producers are blocked, UDP metrics are lost"
        } else {
            "full: producers are blocked, UDP metrics are lost"
        };
        return vec![new_problem(spool_subject(), text, full_spool_remedy(status))];
    }

    let mut problems = Vec::new();
    for queue in &status.spool.full_queues {
        let remedy = "fix the link that is behind, or raise the queue's `max_size`".to_owned();
        problems.push(new_problem(
            ProblemSubject::Queue(queue.clone()),
            "full: producers are blocked",
            remedy,
        ));
    }
    problems
}

/// The remedy when a reader keeps the write-ahead log from being reused.
fn blocking_reader_remedy(status: &NodeStatus) -> String {
    let file = status.spool_dir.join("spool.db");
    format!(
        "a reader, such as a backup or sqlite3, has made the write-ahead log grow to {}. Find it with `fuser -v {}`, and \
         stop it or let it finish; the agent then frees the space. Do not delete spool.db-wal",
        format_size(status.spool.wal_bytes),
        ShellWord::from_path(&file)
    )
}

/// A reader whose write-ahead log has taken a quarter of the space that the backlog leaves free.
fn diagnose_blocking_reader(status: &NodeStatus) -> Option<StatusProblem> {
    let spool = &status.spool;
    let bytes_until_limit = spool.limit_bytes.saturating_sub(spool.used_bytes + spool.wal_bytes);
    let free_bytes = bytes_until_limit.min(spool.disk_available_bytes.unwrap_or(u64::MAX));
    if spool.is_full || !spool.is_wal_oversized() || spool.wal_bytes < free_bytes / 3 {
        return None;
    }

    let text = format!(
        "filling up because another process holds a read transaction; {} left",
        format_size(free_bytes)
    );
    let problem = StatusProblem::new(
        ProblemKind::SpoolBlockedByReader,
        Severity::Warning,
        spool_subject(),
        text,
        blocking_reader_remedy(status),
    );
    Some(problem.with_phase(ProblemImpactTiming::Future))
}

fn full_spool_remedy(status: &NodeStatus) -> String {
    if status.spool.is_wal_oversized() {
        let mut remedy = blocking_reader_remedy(status);
        if status.spool.disk_shortfall_bytes.is_some() {
            remedy += ". The disk is full too";
        }
        return remedy;
    }

    let dir = ShellWord::from_path(&status.spool_dir);
    let limit = format_size(status.spool.limit_bytes);

    match status.spool.disk_shortfall_bytes {
        Some(0) => format!(
            "the disk has free space again; if this persists, raise the disk quota of the agent's user (`quota -s`), \
             or free up inodes (`df -i {dir}`)"
        ),
        Some(bytes) => format!(
            "the disk is full, not the spool: free up {} to resume ingestion (`df -h {dir}`)",
            format_size(bytes.next_multiple_of(MIB))
        ),
        None => links_filling_spool_remedy(status).unwrap_or_else(|| {
            format!("fix the link that is behind, or raise the spool's `max_size` above {limit}")
        }),
    }
}

/// The remedy when failed or slow links fill the spool and starve a healthy link.
fn links_filling_spool_remedy(status: &NodeStatus) -> Option<String> {
    let (mut lagging_links, idle_links) = status.spool.partition_busy_and_idle_links();
    let find_link = |name: &str| status.links.iter().find(|link| link.name == name);
    let starved_link = idle_links
        .iter()
        .find(|report| find_link(&report.name).is_some_and(|link| link.state == LinkState::Up))?;

    // A subscriber backlog has no entry under `forward`.
    lagging_links.retain(|report| find_link(&report.name).is_some());
    if lagging_links.is_empty() {
        return None;
    }

    // Suggest limits that add up to half of the used space.
    let share_count = 2 * lagging_links.len() as u64;
    let link_limit_mib = (status.spool.used_bytes / share_count).max(MIN_LINK_LIMIT_BYTES) / MIB;

    let min_spool_bytes = share_count * MIN_LINK_LIMIT_BYTES;
    let spool_advice = if min_spool_bytes > status.spool.limit_bytes {
        format!(", give the spool `max_size: {}MiB`,", min_spool_bytes / MIB)
    } else {
        String::new()
    };

    let names: Vec<_> = lagging_links.iter().map(|report| report.name.as_str()).collect();
    let names = names.join(" and ");
    let target = if lagging_links.len() == 1 {
        "that link"
    } else {
        "each of them"
    };
    Some(format!(
        "link {} is starved because the backlog of {names} fills the spool: fix {names}, or give {target} \
         `max_size: {link_limit_mib}MiB`{spool_advice} and reload; a link at its limit drops its own oldest \
         metrics",
        starved_link.name
    ))
}

/// Whether the disk would fill up before the spool reaches its limit.
fn is_limited_by_disk(status: &NodeStatus) -> bool {
    let spool = &status.spool;
    let bytes_until_limit = spool.limit_bytes.saturating_sub(spool.used_bytes + spool.wal_bytes);
    spool
        .disk_available_bytes
        .is_some_and(|free_bytes| free_bytes < bytes_until_limit)
}

/// A spool that is running out of space.
pub(super) fn diagnose_filling_spool(status: &NodeStatus) -> impl Iterator<Item = StatusProblem> {
    let space_problem = diagnose_low_space(status).or_else(|| diagnose_low_capacity(status));
    diagnose_blocking_reader(status).into_iter().chain(space_problem)
}

/// A spool that a reboot would erase.
pub(super) fn diagnose_volatile_spool(status: &NodeStatus) -> Option<StatusProblem> {
    let text = format!("is on a {} file system, so a reboot loses the backlog", status.memory_file_system?);
    let remedy =
        "set `spool.dir` to a directory on a disk, or mount the disk before the agent starts".to_owned();
    Some(
        StatusProblem::new(ProblemKind::SpoolVolatile, Severity::Warning, spool_subject(), text, remedy)
            .with_phase(ProblemImpactTiming::Future),
    )
}

/// A spool that could not buffer an ordinary outage.
fn diagnose_low_capacity(status: &NodeStatus) -> Option<StatusProblem> {
    let NodeStatus { spool, forecast, kind, .. } = status;
    if !forecast.is_capacity_low || spool.is_full || *kind != NodeKind::Agent {
        return None;
    }

    let capacity_seconds = forecast.capacity_seconds?.max(1);
    let text = format!(
        "would last only {} in an outage; its limit is {}",
        RoundedDuration(Duration::from_secs(capacity_seconds)),
        format_size(spool.limit_bytes)
    );

    let suggested_bytes = (spool.limit_bytes / capacity_seconds).saturating_mul(SUGGESTED_CAPACITY.as_secs());
    let remedy = format!(
        "to buffer {}, give the spool `max_size: {}MiB` and reload",
        RoundedDuration(SUGGESTED_CAPACITY),
        suggested_bytes.div_ceil(MIB)
    );
    Some(
        StatusProblem::new(ProblemKind::SpoolTooSmall, Severity::Warning, spool_subject(), text, remedy)
            .with_phase(ProblemImpactTiming::Future),
    )
}

/// A spool that will be full soon, and a disk that cannot hold the whole spool.
fn diagnose_low_space(status: &NodeStatus) -> Option<StatusProblem> {
    let spool = &status.spool;
    if spool.is_full {
        return None;
    }

    let free_bytes = spool
        .disk_available_bytes
        .unwrap_or(u64::MAX)
        .saturating_add(spool.evictable_bytes());
    let critical_free_bytes = spool.limit_bytes / 20;
    let disk_fills_first = is_limited_by_disk(status);

    // A brief outage is no reason to warn about a small spool.
    let is_lasting = spool
        .undelivered_since()
        .is_some_and(|oldest| status.now_ms.since(oldest) >= MIN_FILLING_AGE);
    let is_a_tenth_full = spool.unevictable_bytes() >= spool.limit_bytes / 10;
    let full_seconds = status.forecast.full_seconds.filter(|_| is_lasting || is_a_tenth_full);

    let severity = match full_seconds {
        Some(seconds) if seconds < FULL_CRITICAL_SECONDS => Severity::Critical,
        Some(seconds) if seconds < FULL_WARNING_SECONDS => Severity::Warning,
        _ if disk_fills_first && free_bytes < critical_free_bytes => Severity::Critical,
        _ if disk_fills_first => Severity::Warning,
        _ => return None,
    };

    let usage = if disk_fills_first {
        let mut text =
            format!("the disk has only {} left", format_size(spool.disk_available_bytes.unwrap_or(0)));
        if spool.links.iter().any(|link| link.held.batches > 0) {
            text += &format!(" (held metrics can free another {})", format_size(spool.evictable_bytes()));
        }
        text
    } else {
        format!("{} of {} used", format_size(spool.needed_bytes()), format_size(spool.limit_bytes))
    };
    let text = match full_seconds {
        Some(seconds) => format!("full in {}; {usage}", RoundedDuration(Duration::from_secs(seconds))),
        None => format!("{usage}, but the spool limit is {}", format_size(spool.limit_bytes)),
    };

    let dir = ShellWord::from_path(&status.spool_dir);
    let remedy = if disk_fills_first && status.kind == NodeKind::Consumer {
        format!("free up disk space (`df -h {dir}`)")
    } else if disk_fills_first {
        format!("free up disk space (`df -h {dir}`), or lower the spool's `max_size`")
    } else {
        "fix the link that is behind, or raise the spool's `max_size`".to_owned()
    };

    Some(
        StatusProblem::new(ProblemKind::SpoolFilling, severity, spool_subject(), text, remedy)
            .with_phase(ProblemImpactTiming::Future),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_of_a_full_spool_has_its_own_remedy() {
        let remedies = ["`max_size`", "`df -h ", "`df -i ", "`fuser -v "];
        let cases = [
            (MIB, None, "`max_size`"),
            (MIB, Some(MIB), "`df -h "),
            (MIB, Some(0), "`df -i "),
            (16 * MIB, None, "`fuser -v "),
            (8 * MIB, Some(MIB), "`fuser -v "),
        ];

        for (wal_bytes, disk_shortfall_bytes, expected) in cases {
            let spool = spool::SpoolReport {
                is_full: true,
                limit_bytes: 16 * MIB,
                wal_bytes,
                disk_shortfall_bytes,
                ..Default::default()
            };
            let problem = diagnose_full_spool(&NodeStatus { spool, ..NodeStatus::default() }).remove(0);

            for remedy in remedies {
                assert_eq!(problem.remedy.contains(remedy), remedy == expected, "{problem:?}");
            }
        }
    }

    #[test]
    fn a_small_spool_is_reported_with_a_size_that_lasts_a_day() {
        let mut status = NodeStatus { kind: NodeKind::Agent, ..NodeStatus::default() };
        status.spool.limit_bytes = 60 * MIB;
        status.forecast.capacity_seconds = Some(240);
        assert_eq!(diagnose_low_capacity(&status), None);

        status.forecast.is_capacity_low = true;
        let problem = diagnose_low_capacity(&status).unwrap();
        assert_eq!(problem.text, "would last only 4m in an outage; its limit is 60.0 MiB");
        assert_eq!(problem.remedy, "to buffer 1d, give the spool `max_size: 21600MiB` and reload");
    }

    #[test]
    fn a_long_read_is_reported_before_it_fills_the_spool() {
        let is_reported = |wal_bytes| {
            let spool = spool::SpoolReport { limit_bytes: 1024 * MIB, wal_bytes, ..Default::default() };
            diagnose_blocking_reader(&NodeStatus { spool, ..NodeStatus::default() }).is_some()
        };

        assert_eq!([20 * MIB, 300 * MIB].map(is_reported), [false, true]);
    }
}
