//! Counts the metrics in local spools that exceed a new limit. Opens the spools read-only.

use std::collections::HashMap;

use ::topology::model::{Agent, BacklogId, Mesh, OverflowPolicy};
use ::topology::plan::{SpoolLimitBound, TightenedLimit, TopologyChangeEffect};
use ::topology::text::format_size;
use anyhow::Result;
use forwarder::WallTime;
use spool::{
    BatchSelection, BatchTotals, ReadOnlySpool, ReplaySelection, SpoolChange, SpoolChangeAction, SpoolLimits,
    SpoolLinkReport, SpoolOpenError, SpoolUsage,
};
use topology::humanize::format_thousands;
use topology::text::pluralize;

/// Describes the effect of `limit` on the current contents of its spool. Returns `None` if the spool is not local.
pub(super) fn describe_limit_impact(
    old_mesh: &Mesh,
    effect: TopologyChangeEffect,
    limit: &TightenedLimit,
    now_ms: i64,
) -> Result<Option<String>> {
    let agent = old_mesh.agent(&limit.agent)?;
    let spool = match ReadOnlySpool::open(&agent.spool.dir) {
        Err(SpoolOpenError::Missing { .. }) => return Ok(None),
        result => result?,
    };
    // Agents on several hosts may have the same `spool.dir`.
    if spool.owner()? != agent.name {
        return Ok(None);
    }

    let links = spool.link_reports()?;
    let link = links.iter().find(|link| Some(&link.name) == limit.backlog.as_ref());
    let total = |select: fn(&SpoolLinkReport) -> BatchTotals| match limit.backlog {
        Some(_) => link.map(select).unwrap_or_default(),
        None => total_counting_shared_once(agent, &old_mesh.queue, &links, select),
    };
    let preview = SpoolLimitPreview {
        spool: &spool,
        effect,
        is_per_link: limit.backlog.is_some(),
        link,
        usage: spool.usage()?,
        undelivered: total(|link| link.backlog.plus(link.unacknowledged)),
        unacknowledged: total(|link| link.unacknowledged),
        held: total(|link| link.held),
    };

    let now = WallTime(now_ms);
    let description = match limit.bound {
        SpoolLimitBound::Size(max_bytes) => preview.describe_size_limit(max_bytes),
        SpoolLimitBound::Age(max_age) => preview.describe_age_limit(now - max_age)?,
        SpoolLimitBound::HoldTime(hold_time) => preview.describe_hold_time_limit(now - hold_time)?,
        SpoolLimitBound::HeldSize(max_bytes) => preview.describe_hold_size_limit(max_bytes),
    };
    Ok(Some(description))
}

/// The metrics that a new limit applies to: those of one link, or of the whole spool.
struct SpoolLimitPreview<'a> {
    spool: &'a ReadOnlySpool,
    effect: TopologyChangeEffect,
    is_per_link: bool,
    /// The link that the limit applies to, if the spool has it.
    link: Option<&'a SpoolLinkReport>,
    usage: SpoolUsage,
    /// The backlog plus the unacknowledged metrics.
    undelivered: BatchTotals,
    unacknowledged: BatchTotals,
    held: BatchTotals,
}

impl SpoolLimitPreview<'_> {
    fn describe_size_limit(&self, max_bytes: u64) -> String {
        let (excess_bytes, used_bytes) = if self.is_per_link {
            let used_bytes = self.undelivered.estimated_file_bytes();
            (used_bytes.saturating_sub(max_bytes), used_bytes)
        } else {
            let limits = self.spool_limits(max_bytes);
            (limits.excess_bytes(self.usage), limits.unevictable_bytes(self.usage))
        };

        let mut label = format!("waiting metrics ({})", format_size(used_bytes));
        if self.unacknowledged.lines > 0 {
            label += &format!(
                ", including {} unacknowledged {} evicted first",
                format_line_count(self.unacknowledged),
                pluralize(self.unacknowledged.lines, "metric, which is", "metrics, which are")
            );
        }

        let excess_lines = estimate_excess_lines(self.undelivered, excess_bytes, used_bytes);
        if self.effect == TopologyChangeEffect::Refuse
            && excess_lines > self.unacknowledged.lines.unsigned_abs()
        {
            return format!(
                "backpressure starts immediately, with {} {label}",
                format_line_count(self.undelivered)
            );
        }
        format_lines_over_limit("about ", excess_lines, self.undelivered, &label)
    }

    /// The count is an upper bound: a batch is kept as long as any of its timestamps is within the limit.
    fn describe_age_limit(&self, cutoff: WallTime) -> Result<String> {
        let selection = BatchSelection {
            waiting: true,
            unacknowledged: true,
            accepted_before_ms: Some(cutoff),
            ..BatchSelection::default()
        };
        let expired_lines = self.count_affected_lines(selection, SpoolChangeAction::Discard)?;
        Ok(format_lines_over_limit("up to ", expired_lines, self.undelivered, "waiting metrics"))
    }

    fn describe_hold_time_limit(&self, cutoff: WallTime) -> Result<String> {
        let replay = SpoolChangeAction::Replay(ReplaySelection::from_time_range(WallTime::EPOCH..=cutoff));
        let selected_lines = self.count_affected_lines(BatchSelection::default(), replay)?;

        // The replay also selects unacknowledged batches, which `hold` does not limit.
        let expired_lines = selected_lines.min(self.held.lines.unsigned_abs());
        Ok(format_lines_over_limit("up to ", expired_lines, self.held, "held metrics"))
    }

    fn describe_hold_size_limit(&self, max_bytes: u64) -> String {
        let excess_lines = if self.is_per_link {
            let used_bytes = self.held.bytes.unsigned_abs();
            estimate_excess_lines(self.held, used_bytes.saturating_sub(max_bytes), used_bytes)
        } else {
            // Held metrics can use only the space left by the backlog.
            let limits = self.spool_limits(max_bytes);
            let excess_bytes = limits.soft_excess_bytes(self.usage);
            estimate_excess_lines(self.held, excess_bytes, limits.evictable_bytes(self.usage).max(1))
        };
        format_lines_over_limit("about ", excess_lines, self.held, "held metrics")
    }

    fn spool_limits(&self, max_bytes: u64) -> SpoolLimits {
        let when_full = if self.effect == TopologyChangeEffect::Refuse {
            OverflowPolicy::Refuse
        } else {
            OverflowPolicy::DropOldest
        };
        SpoolLimits::with_max_size(max_bytes, when_full)
    }

    /// Counts the lines of the link that `action` would affect, using a dry run.
    fn count_affected_lines(&self, selection: BatchSelection, action: SpoolChangeAction) -> Result<u64> {
        let Some(link) = self.link else { return Ok(0) };

        let selection = BatchSelection { link: Some(link.name.clone()), ..selection };
        let affected = self
            .spool
            .dry_run(SpoolChange { selection, action, is_dry_run: true })?;
        Ok(affected.iter().map(|batches| batches.lines).sum())
    }
}

fn format_line_count(amount: BatchTotals) -> String {
    format_thousands(amount.lines.unsigned_abs())
}

fn format_lines_over_limit(qualifier: &str, excess_lines: u64, total: BatchTotals, label: &str) -> String {
    if total.lines == 0 {
        "currently none".to_owned()
    } else if excess_lines == 0 {
        format!("currently none of {} {label}", format_line_count(total))
    } else {
        format!(
            "currently {qualifier}{} of {} {label}",
            format_thousands(excess_lines),
            format_line_count(total)
        )
    }
}

/// Estimates how many lines of `amount`, which occupies `used_bytes`, are in `excess_bytes`.
fn estimate_excess_lines(amount: BatchTotals, excess_bytes: u64, used_bytes: u64) -> u64 {
    let share = u128::from(amount.lines.unsigned_abs()) * u128::from(excess_bytes.min(used_bytes));
    u64::try_from(share / u128::from(used_bytes.max(1))).unwrap_or(u64::MAX)
}

/// The metrics of one queue, grouped by how its links share batches.
#[derive(Default)]
struct QueueTotalsBySharing {
    subscribers: BatchTotals,
    /// The maximum over the links that share their batches.
    shared: BatchTotals,
    /// The sum over the other links.
    separate: BatchTotals,
}

/// Totals the queued or held metrics of a spool, as selected by `select`, counting shared batches once. Links without
/// `match` share their batches, and subscribers share the batches of all links. A removed link is counted separately
/// because it may have had a `match`. A batch for several shards of a ring counts once per shard.
fn total_counting_shared_once(
    agent: &Agent,
    default_queue: &str,
    links: &[SpoolLinkReport],
    select: fn(&SpoolLinkReport) -> BatchTotals,
) -> BatchTotals {
    let mut queues: HashMap<&str, QueueTotalsBySharing> = HashMap::new();
    for report in links {
        let (name, queue) = match BacklogId::parse(&report.name) {
            BacklogId::Link { link, queue } => (link, queue.unwrap_or(default_queue)),
            BacklogId::Subscribers(queue) => {
                queues.entry(queue).or_default().subscribers = select(report);
                continue;
            }
        };
        let shares_batches = agent
            .forward
            .iter()
            .any(|link| link.name == name && link.ring.is_none() && !link.filter.depends_on_names());

        let amounts = queues.entry(queue).or_default();
        if shares_batches {
            amounts.shared = max_by_bytes(amounts.shared, select(report));
        } else {
            amounts.separate = amounts.separate.plus(select(report));
        }
    }

    let mut total = BatchTotals::default();
    for amounts in queues.into_values() {
        let link_amount = amounts.shared.plus(amounts.separate);
        total = total.plus(max_by_bytes(amounts.subscribers, link_amount));
    }
    total
}

fn max_by_bytes(first: BatchTotals, second: BatchTotals) -> BatchTotals {
    if first.bytes >= second.bytes { first } else { second }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ::topology::Topology;
    use spool::{RawBatch, Spool, SpoolConfig};

    use super::*;

    #[test]
    fn the_backlog_of_a_removed_link_is_counted_separately() {
        let text = "mesh: m\nagents: { a: { forward: [{ name: x, to: 'graphite://x' }, { name: y, to: 'graphite://y' }] } }";
        let link = |name: &str, lines: i64| SpoolLinkReport {
            name: name.to_owned(),
            backlog: BatchTotals { batches: 1, lines, bytes: lines },
            ..SpoolLinkReport::default()
        };
        let links = [link("x", 100), link("y", 70), link("gone", 5)];
        let mesh = Topology::parse(text).unwrap();

        let total =
            total_counting_shared_once(&mesh.agents[0], "/queue/graphite", &links, |link| link.backlog);

        assert_eq!(total.lines, 105);
    }

    #[test]
    fn only_the_old_metrics_of_the_right_agent_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool =
            Spool::open(SpoolConfig::with_one_link(dir.path(), "us-east", "eu"), WallTime(0)).unwrap();
        for (lines, at_ms) in [(3, 1000), (2, 100_000)] {
            let raw = "a 1 1\n".repeat(lines as usize).into_bytes();
            let batch = RawBatch {
                raw,
                lines,
                accepted_at: forwarder::TimeRange::from_instant(WallTime(at_ms)),
                ..RawBatch::default()
            };
            let sealed = batch.seal(0);
            spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        }
        drop(spool);

        let describe = |agent: &str| {
            let text =
                format!("mesh: m\nagents: {{ {agent}: {{ spool: {{ dir: {} }} }} }}", dir.path().display());
            let bound = SpoolLimitBound::Age(Duration::from_secs(60));
            let limit = TightenedLimit {
                agent: agent.to_owned(),
                backlog: Some("eu".to_owned()),
                bound,
            };
            describe_limit_impact(
                &Topology::parse(&text).unwrap(),
                TopologyChangeEffect::Drop,
                &limit,
                120_000,
            )
            .unwrap()
        };

        assert_eq!(describe("us-east").as_deref(), Some("currently up to 3 of 5 waiting metrics"));
        assert_eq!(describe("another"), None);
    }
}
