//! Counts the metrics in local spools that exceed a new limit. Opens the spools read-only.

use std::collections::HashMap;
use std::time::Duration;

use ::topology::model::{Agent, Mesh, WhenFull};
use ::topology::plan::{Bound, Effect, Limit};
use anyhow::Result;
use forwarder::Wall;
use forwarder::humanize::{grouped, size};
use spool::{Amount, Change, ChangeAction, Inspection, LinkReport, OpenError, Selection, SpoolLimits};

/// Describes the effect of `limit` on the current contents of its spool. Returns `None` if the spool is not local.
pub(super) fn count(old: &Mesh, effect: Effect, limit: &Limit, now_ms: i64) -> Result<Option<String>> {
    let agent = old.agent(&limit.agent)?;
    let spool = match Inspection::open(&agent.spool.dir) {
        Err(OpenError::Missing { .. }) => return Ok(None),
        opened => opened?,
    };
    // Agents on several hosts may have the same `spool.dir`.
    if spool.owner()? != agent.name {
        return Ok(None);
    }
    let links = spool.links()?;
    let link = links.iter().find(|link| Some(&link.name) == limit.backlog.as_ref());
    let amount = |of: fn(&LinkReport) -> Amount| match limit.backlog {
        Some(_) => link.map(of).unwrap_or_default(),
        None => stored_once(agent, &old.queue, &links, of),
    };
    let (waiting, held) = (amount(|link| link.backlog.plus(link.unacknowledged)), amount(|link| link.held));
    let dry_run = |selection: Selection, action| {
        let Some(link) = link else { return Ok(0) };
        let selection = Selection { link: Some(link.name.clone()), ..selection };
        let touched = spool.dry_run(Change { selection, action, is_dry_run: true });
        touched.map(|touched| touched.iter().map(|it| it.lines).sum())
    };
    let when_full = if effect == Effect::Refuse { WhenFull::Refuse } else { WhenFull::DropOldest };
    let (usage, limits) = (spool.usage()?, |bytes| SpoolLimits::of_size(bytes, when_full));
    let before = |time: Duration| Wall(now_ms) - time;
    Ok(Some(match limit.bound {
        Bound::Size(bytes) => {
            let (excess, taken) = match limit.backlog {
                Some(_) => (waiting.file_bytes().saturating_sub(bytes), waiting.file_bytes()),
                None => (limits(bytes).excess_bytes(usage), limits(bytes).needed_bytes(usage)),
            };
            let unacknowledged = amount(|link| link.unacknowledged);
            let mut state = format!("waiting metrics ({})", size(taken));
            if unacknowledged.lines > 0 {
                state += &format!(
                    ", including {} unacknowledged metrics, which are evicted first",
                    lines(unacknowledged)
                );
            }
            match beyond(waiting, excess, taken) {
                0 => told("", 0, waiting, &state),
                beyond if effect == Effect::Refuse && beyond > unacknowledged.lines.unsigned_abs() => {
                    format!("backpressure starts immediately, with {} {state}", lines(waiting))
                }
                beyond => told("about ", beyond, waiting, &state),
            }
        }
        // This is an upper bound: a batch is kept as long as any of its timestamps is within the limit.
        Bound::Age(age) => {
            let old = Selection {
                waiting: true,
                unacknowledged: true,
                accepted_before_ms: Some(before(age)),
                ..Selection::default()
            };
            told("up to ", dry_run(old, ChangeAction::Discard)?, waiting, "waiting metrics")
        }
        Bound::HeldFor(time) => {
            let confirmed_ms = Wall::EPOCH..=before(time);
            let old =
                ChangeAction::Replay { confirmed_ms, pattern: None, only_once: false, until_now: false };
            // The replay also selects unacknowledged batches, which `hold` does not limit.
            let expired = dry_run(Selection::default(), old)?.min(held.lines.unsigned_abs());
            told("up to ", expired, held, "held metrics")
        }
        // Held metrics can use only the space left by the backlog.
        Bound::HeldSize(bytes) if limit.backlog.is_none() => {
            let (excess, taken) =
                (limits(bytes).soft_excess_bytes(usage), limits(bytes).evictable_bytes(usage));
            told("about ", beyond(held, excess, taken.max(1)), held, "held metrics")
        }
        Bound::HeldSize(bytes) => {
            let taken = held.bytes.unsigned_abs();
            told("about ", beyond(held, taken.saturating_sub(bytes), taken), held, "held metrics")
        }
    }))
}

fn lines(amount: Amount) -> String {
    grouped(amount.lines.unsigned_abs())
}

fn told(accuracy: &str, beyond: u64, all: Amount, what: &str) -> String {
    match beyond {
        _ if all.lines == 0 => "currently none".to_owned(),
        0 => format!("currently none of {} {what}", lines(all)),
        _ => format!("currently {accuracy}{} of {} {what}", grouped(beyond), lines(all)),
    }
}

/// Estimates how many lines of `amount` are in the `excess` of the `taken` bytes.
fn beyond(amount: Amount, excess: u64, taken: u64) -> u64 {
    let share = u128::from(amount.lines.unsigned_abs()) * u128::from(excess.min(taken));
    u64::try_from(share / u128::from(taken.max(1))).unwrap_or(u64::MAX)
}

/// Totals the queued or held metrics of a spool, as selected by `of`, counting shared batches once. Links without
/// `match` share their batches, and subscribers share the batches of all links. A removed link is counted separately
/// because it may have had a `match`. A batch for several shards of a ring counts once per shard.
fn stored_once(
    agent: &Agent,
    default_queue: &str,
    links: &[LinkReport],
    of: fn(&LinkReport) -> Amount,
) -> Amount {
    let larger = |one: Amount, other: Amount| if one.bytes >= other.bytes { one } else { other };
    let sum = |one: Amount, other: Amount| Amount {
        batches: one.batches + other.batches,
        lines: one.lines + other.lines,
        bytes: one.bytes + other.bytes,
    };
    let mut queues: HashMap<&str, [Amount; 3]> = HashMap::new();
    for link in links {
        let (name, queue) = link.name.split_once(':').unwrap_or((&link.name, default_queue));
        let [subscribed, shared, matched] = queues.entry(queue).or_default();
        match agent.forward.iter().any(|it| it.name == name && !it.takes.reads_names()) {
            _ if name == "subscribers" => *subscribed = of(link),
            true => *shared = larger(*shared, of(link)),
            false => *matched = sum(*matched, of(link)),
        }
    }
    let of_queues =
        queues.into_values().map(|[subscribed, shared, matched]| larger(subscribed, sum(shared, matched)));
    of_queues.fold(Amount::default(), sum)
}

#[cfg(test)]
mod tests {

    use ::topology::Topology;
    use spool::{RawBatch, Spool, SpoolConfig};

    use super::*;

    #[test]
    fn the_backlog_of_a_removed_link_is_counted_separately() {
        let text = "mesh: m\nagents: { a: { forward: [{ name: x, to: 'graphite://x' }, { name: y, to: 'graphite://y' }] } }";
        let link = |(name, lines): (&str, i64)| LinkReport {
            name: name.to_owned(),
            backlog: Amount { batches: 1, lines, bytes: lines },
            ..LinkReport::default()
        };
        let links = [("x", 100), ("y", 70), ("gone", 5)].map(link);
        let stored =
            stored_once(&Topology::parse(text).unwrap().agents[0], "/queue/graphite", &links, |link| {
                link.backlog
            });
        assert_eq!(stored.lines, 105);
    }

    #[test]
    fn only_the_old_metrics_of_the_right_agent_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool =
            Spool::open(SpoolConfig::with_one_link(dir.path(), "us-east", "eu"), Wall(0)).unwrap();
        for (lines, at_ms) in [(3, 1000), (2, 100_000)] {
            let raw = "a 1 1\n".repeat(lines as usize).into_bytes();
            let batch = RawBatch {
                raw,
                lines,
                accepted_at: forwarder::Period::at(Wall(at_ms)),
                ..RawBatch::default()
            };
            let sealed = batch.seal(0);
            spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        }
        drop(spool);
        let counted = |agent: &str| {
            let text =
                format!("mesh: m\nagents: {{ {agent}: {{ spool: {{ dir: {} }} }} }}", dir.path().display());
            let bound = Bound::Age(Duration::from_secs(60));
            let limit = Limit { agent: agent.to_owned(), backlog: Some("eu".to_owned()), bound };
            count(&Topology::parse(&text).unwrap(), Effect::Drop, &limit, 120_000).unwrap()
        };
        assert_eq!(counted("us-east").as_deref(), Some("currently up to 3 of 5 waiting metrics"));
        assert_eq!(counted("another"), None);
    }
}
