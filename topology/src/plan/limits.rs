//! Finds the limits of a spool that a change makes tighter.

use std::time::Duration;

use super::backlogs::Backlog;
use super::{Change, Changes, Effect};
use crate::check::measures::{write_duration, write_size};
use crate::model::{Agent, Hold, Mesh, SPOOL_BYTES_DEFAULT, SpoolSettings, WhenFull};

/// A new or tighter limit. Only the spool can tell how many metrics are beyond it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// The agent that owns the spool, by its name in the old topology.
    pub agent: String,
    /// The backlog, by its name in the old topology. `None`: the whole spool.
    pub backlog: Option<String>,
    /// The new bound.
    pub bound: Bound,
}

/// The bound of a [`Limit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// The bytes on disk of the metrics that wait.
    Size(u64),
    /// The time that metrics have waited.
    Age(Duration),
    /// The time since held metrics were confirmed.
    HeldFor(Duration),
    /// The stored bytes of held metrics.
    HeldSize(u64),
}

/// A backlog, with the mesh and the agent that it belongs to.
pub(super) type Placed<'a> = (&'a Mesh, &'a Agent, &'a Backlog<'a>);

impl Changes {
    fn limit(&mut self, effect: Effect, node: &str, text: String, limit: Limit) {
        self.0.push(Change { effect, node: node.to_owned(), text, limit: Some(limit) });
    }

    pub(super) fn spool_limit(&mut self, before: &Agent, now: &Agent) {
        let bytes = |spool: &SpoolSettings| spool.max_size_bytes.unwrap_or(SPOOL_BYTES_DEFAULT);
        if bytes(&now.spool) >= bytes(&before.spool) && now.spool.when_full == before.spool.when_full {
            return;
        }
        let (effect, action) = at_limit(now.spool.when_full);
        let size = write_size(bytes(&now.spool));
        match now.spool.max_size_bytes {
            Some(bytes) => {
                let limit = Limit { agent: before.name.clone(), backlog: None, bound: Bound::Size(bytes) };
                self.limit(effect, &now.name, format!("its spool {action} beyond {size}"), limit.clone());
                let holds = |agent: &Agent| agent.forward.iter().any(|link| link.hold.is_some());
                if holds(before)
                    && holds(now)
                    && bytes < before.spool.max_size_bytes.unwrap_or(SPOOL_BYTES_DEFAULT)
                {
                    let text = format!("its spool deletes the held metrics that do not fit into {size}");
                    self.limit(
                        Effect::Drop,
                        &now.name,
                        text,
                        Limit { bound: Bound::HeldSize(bytes), ..limit },
                    );
                }
            }
            None => {
                let limit = format!("{size}, half of the free space, or the size that it has already");
                self.add(effect, &now.name, format!("its spool {action} beyond its default limit: {limit}"));
            }
        }
    }

    /// Compares the limits of a backlog with those of the one that has its metrics afterwards.
    pub(super) fn backlog_limits(&mut self, before: Placed<'_>, now: Placed<'_>) {
        let ((old, old_agent, old_backlog), (new, agent, backlog)) = (before, now);
        let name = backlog.name(new);
        let mut add = |effect, text: String, bound| {
            let limit = Limit { agent: old_agent.name.clone(), backlog: Some(old_backlog.name(old)), bound };
            self.limit(effect, &agent.name, format!("`{name}` {text}"), limit);
        };
        for when_full in [WhenFull::DropOldest, WhenFull::Refuse] {
            if let Some(bytes) = tighter(old_backlog.max_bytes(when_full), backlog.max_bytes(when_full)) {
                let (effect, action) = at_limit(when_full);
                add(effect, format!("{action} beyond {}", write_size(bytes)), Bound::Size(bytes));
            }
        }
        let [(old_age, old_hold), (age, hold)] = [old_backlog, backlog]
            .map(|it| it.settings.map_or((None, None), |link| (link.max_age, link.hold)));
        if let Some(age) = tighter(old_age, age) {
            add(
                Effect::Drop,
                format!("drops metrics that have waited for {}", write_duration(age)),
                Bound::Age(age),
            );
        }
        match (old_hold, hold) {
            // A link that takes over held metrics keeps them for the time of the old link.
            (Some(_), None) if old_backlog.link == backlog.link => {
                add(
                    Effect::Drop,
                    "deletes the metrics that it holds for a replay".to_owned(),
                    Bound::HeldSize(0),
                );
            }
            (Some(old_hold), Some(Hold { time, max_size_bytes })) => {
                if time < old_hold.time {
                    add(
                        Effect::Drop,
                        format!("deletes held metrics after {}", write_duration(time)),
                        Bound::HeldFor(time),
                    );
                }
                if let Some(bytes) = tighter(old_hold.max_size_bytes, max_size_bytes) {
                    add(
                        Effect::Drop,
                        format!("deletes held metrics beyond {}", write_size(bytes)),
                        Bound::HeldSize(bytes),
                    );
                }
            }
            _ => {}
        }
    }
}

impl Backlog<'_> {
    /// The size at which it acts as `when_full` says, because of its link or its queue.
    fn max_bytes(&self, when_full: WhenFull) -> Option<u64> {
        let of_queue = self.declared.max_size_bytes.filter(|_| self.declared.when_full == when_full);
        let of_link =
            self.settings.filter(|link| link.when_full == when_full).and_then(|link| link.max_size_bytes);
        of_queue.into_iter().chain(of_link).min()
    }
}

fn at_limit(when_full: WhenFull) -> (Effect, &'static str) {
    match when_full {
        WhenFull::DropOldest => (Effect::Drop, "drops its oldest metrics"),
        WhenFull::Refuse => (Effect::Refuse, "lets producers wait"),
    }
}

/// The limit `now`, if it is new or lower.
pub(super) fn tighter<T: Ord>(before: Option<T>, now: Option<T>) -> Option<T> {
    now.filter(|now| before.is_none_or(|before| *now < before))
}
