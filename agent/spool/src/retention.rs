//! Retains the batches that a broker has confirmed until a node that reads the broker's queue acknowledges them.
//!
//! ```text
//! waiting --broker's receipt--> unacknowledged --acknowledged--> deleted, or held for a replay
//!    ^                            |        |
//!    '----------lost--------------'        '--overflow--> tombstone --> acknowledged, or listed as lost
//! ```
//!
//! An unacknowledged batch is undelivered data, and only overflow evicts it (`space/overflow.rs`). The file is the source
//! of truth. A bounded in-memory index of its messages (`ledger`) decides what the acknowledgements mean, and its
//! decisions are written with the next commit. After a crash, the readers simply repeat their acknowledgements.

pub(crate) mod ledger;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Epoch, Wall};
use parking_lot::Mutex;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::ledger::{Acknowledgement, Decision, Ledger, Outcome};
use crate::ids::{BatchId, LinkId};
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{evicted, links, losses, runs};
use crate::{Spool, SpoolError, SpoolLink, UnverifiedMetrics};

/// The minimum interval between log lines about resends and evictions.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Approximate maximum number of batches whose outcome is written in one transaction.
const SLICE_BATCHES: u64 = 256;
/// How long a removed link waits for its last acknowledgements, if the agent still receives any.
const REMOVED_LINK_WAITS: Duration = Duration::from_secs(30);
/// Number of batches that are read into a ledger per slice.
const LOADED_AT_ONCE: usize = 4096;

/// The unacknowledged messages of all links.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    ledgers: BTreeMap<LinkId, Ledger>,
    /// The decisions that are not committed yet.
    decided: VecDeque<(LinkId, Decision)>,
    /// Whether they have waited a whole tick for a commit to share.
    is_overdue: bool,
    pub(crate) shared: Arc<Mutex<SharedRetention>>,
    /// The acknowledgements of the last tick. They may have overtaken the commit of the broker's receipt.
    previous: Acknowledgement,
    reloaded_at: Option<Instant>,
    pub(crate) resends: BTreeMap<LinkId, Resends>,
    unlogged: BTreeMap<LinkId, UnloggedLines>,
    logged_at: Option<Instant>,
}

/// The state that the agent's tasks share with the spool thread.
#[derive(Debug, Default)]
pub(crate) struct SharedRetention {
    /// The acknowledgements since the last tick.
    pub(crate) inbox: Acknowledgement,
    /// The recent runs of all links.
    pub(crate) runs: BTreeSet<Epoch>,
    /// Whether the agent has stopped accepting metrics.
    pub(crate) is_draining: bool,
}

/// The lines that a link has resent and evicted since that was last logged.
#[derive(Debug, Default)]
struct UnloggedLines {
    resent: i64,
    evicted: i64,
}

/// The metrics that a link has resent since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resends {
    /// Their number.
    pub lines: i64,
    /// When the last of them were resent.
    pub last_ms: Option<Wall>,
    /// When metrics that had already been resent were last lost again.
    pub lost_again_ms: Option<Wall>,
}

/// The changes that one transaction makes to the unacknowledged batches.
#[derive(Debug, Default)]
pub(crate) struct RetentionChanges {
    pub(crate) added: Vec<(LinkId, UnacknowledgedBatch)>,
    /// The batches that are queued again, whether for a resend or by a command.
    pub(crate) requeued: BTreeMap<LinkId, Vec<BatchId>>,
    pub(crate) resent: Vec<ResentBatch>,
    pub(crate) evicted_lines: Vec<(LinkId, i64)>,
    /// How many of the pending decisions were written.
    pub(crate) decision_count: usize,
}

/// A batch that is queued again because no reader will acknowledge its message.
#[derive(Debug)]
pub(crate) struct ResentBatch {
    pub(crate) link: LinkId,
    pub(crate) lines: i64,
    /// Whether it has been resent before.
    pub(crate) is_repeated: bool,
    pub(crate) at: Wall,
}

impl Retention {
    /// Starts over with the messages in `db`. They are loaded in the background.
    pub(crate) fn reload(&mut self, db: &Connection) {
        // If the file cannot be read, the next transaction reports the error.
        let links = links::ids(db).unwrap_or_default();
        self.shared.lock().runs.extend(runs::all(db).unwrap_or_default());

        self.ledgers.clear();
        for link in links {
            let is_known_empty =
                next_messages(db, link, BatchId::FIRST, 1).is_ok_and(|batches| batches.is_empty());
            if !is_known_empty {
                self.ledgers.insert(link, Ledger::unloaded());
            }
        }

        self.decided.clear();
        self.reloaded_at = Some(Instant::now());
    }

    /// When the broker confirmed the oldest unacknowledged message of `link`.
    pub(crate) fn oldest_confirmation(&self, link: LinkId) -> Option<Wall> {
        self.ledgers.get(&link)?.oldest_confirmation()
    }

    /// The decisions for the next transaction.
    pub(crate) fn next_decisions(&self) -> Vec<(LinkId, Decision)> {
        let mut decisions = Vec::new();
        let mut batch_count = 0;

        for (link, decision) in &self.decided {
            if batch_count >= SLICE_BATCHES {
                break;
            }
            batch_count += decision.rows.start().abs_diff(*decision.rows.end()) + 1;
            decisions.push((*link, decision.clone()));
        }

        decisions
    }

    /// Empties the inbox. The result also repeats the messages that were acknowledged in the last tick.
    fn take_acknowledgements(&mut self) -> Acknowledgement {
        let mut report = std::mem::take(&mut self.shared.lock().inbox);
        let previous_report = std::mem::replace(&mut self.previous, report.clone());

        report.done = previous_report.done.union(&report.done);
        report
    }

    /// Applies the `changes` of a committed transaction.
    pub(crate) fn committed(&mut self, mut changes: RetentionChanges, links: &[SpoolLink]) {
        self.decided.drain(..changes.decision_count);
        for (link, batch) in &changes.added {
            self.ledgers.entry(*link).or_default().add(batch);
        }

        for link in links {
            if let Some(mut rows) = changes.requeued.remove(&link.id) {
                rows.sort_unstable();
                link.leases.replayed(&rows);
            }
        }

        for batch in changes.resent {
            let resends = self.resends.entry(batch.link).or_default();
            resends.lines += batch.lines;
            resends.last_ms = Some(batch.at);
            if batch.is_repeated {
                resends.lost_again_ms = Some(batch.at);
            }
            self.unlogged.entry(batch.link).or_default().resent += batch.lines;
        }
        for (link, lines) in changes.evicted_lines {
            self.unlogged.entry(link).or_default().evicted += lines;
        }
    }
}

impl Spool {
    /// Evaluates the acknowledgements that have arrived. Call this about once per second.
    pub(crate) fn tick_retention(&mut self, now: Wall) -> Result<(), SpoolError> {
        let retention = &mut self.in_memory.retention;
        let receives_acks = self.config.links.iter().any(|link| link.awaits_acks);
        let do_removed_links_wait =
            receives_acks && retention.reloaded_at.is_some_and(|time| time.elapsed() < REMOVED_LINK_WAITS);

        let report = retention.take_acknowledgements();
        retention.is_overdue = !retention.decided.is_empty();

        for (&id, ledger) in &mut retention.ledgers {
            let index = SpoolLink::index_of(&self.links, id);
            let decisions = match index {
                Some(index) if self.config.links[index].awaits_acks => {
                    evaluate_for_link(ledger, &report, &self.links[index])
                }
                // The link was removed, or no longer uses end-to-end acknowledgements.
                _ => {
                    let mut decisions = ledger.judge(&report, None, false, Instant::now());
                    let is_still_waiting = index.is_none() && do_removed_links_wait;
                    if !is_still_waiting {
                        decisions.extend(ledger.decide_all(Outcome::Unawaited));
                    }
                    decisions
                }
            };

            retention.decided.extend(decisions.into_iter().map(|decision| (id, decision)));
        }

        self.log_resends_and_evictions()?;
        self.update_overflow(now)
    }

    fn log_resends_and_evictions(&mut self) -> Result<(), SpoolError> {
        let Retention { unlogged, logged_at, .. } = &mut self.in_memory.retention;
        if unlogged.is_empty() || logged_at.is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
            return Ok(());
        }
        *logged_at = Some(Instant::now());

        for (id, link) in links::names(&self.db)? {
            let UnloggedLines { resent, evicted } = unlogged.remove(&id).unwrap_or_default();
            if resent > 0 {
                tracing::warn!(link, metrics = resent, "resending metrics that no consumer has acknowledged");
            }
            if evicted > 0 {
                tracing::warn!(
                    link,
                    metrics = evicted,
                    "evicted unacknowledged metrics to free space, so the broker has the only copy; check the \
                     consumers and the database, or raise `max_size`"
                );
            }
        }
        Ok(())
    }

    /// Writes decisions that have found no commit to share, or loads messages. Returns whether it did anything.
    pub(crate) fn work_on_retention(&mut self, now: Wall) -> Result<bool, SpoolError> {
        let retention = &mut self.in_memory.retention;

        if !retention.decided.is_empty() {
            if !retention.is_overdue {
                return Ok(false);
            }

            let decisions = retention.next_decisions();
            // After an error, the next tick retries.
            retention.is_overdue = false;
            self.transact(|transaction| transaction.decide(&decisions, now))?;
            self.in_memory.retention.is_overdue = true;
            return Ok(true);
        }

        for (&link, ledger) in &mut retention.ledgers {
            let Some(first_id) = ledger.load_from() else { continue };
            let batches = next_messages(&self.db, link, first_id, LOADED_AT_ONCE)?;

            // Only a full slice can be followed by more batches.
            let resume_id = batches.get(LOADED_AT_ONCE - 1).map(|batch| batch.id);
            ledger.load(&batches, resume_id);
            return Ok(true);
        }

        Ok(false)
    }

    /// The evicted metrics whose acknowledgement is no longer expected, newest first.
    pub fn unverified(&self) -> Result<Vec<UnverifiedMetrics>, SpoolError> {
        Ok(losses::unverified(&self.db)?)
    }

    /// The evicted metrics that are still waiting for their acknowledgement, with one entry per link.
    pub fn evicted(&self) -> Result<Vec<UnverifiedMetrics>, SpoolError> {
        Ok(evicted::totals(&self.db)?)
    }
}

/// Applies `report` to the `ledger` of a running `link`, and publishes which of its messages remain unacknowledged.
fn evaluate_for_link(ledger: &mut Ledger, report: &Acknowledgement, link: &SpoolLink) -> Vec<Decision> {
    let snapshot = link.leases.outstanding.lock().clone();
    let decisions = ledger.judge(report, snapshot.run, snapshot.has_silent_reader, Instant::now());

    let mut summary = link.leases.outstanding.lock();
    summary.oldest = ledger.oldest();
    summary.lanes = ledger.lanes();

    decisions
}

/// Up to `limit` unacknowledged batches and tombstones of `link`, starting at batch `from`.
fn next_messages(
    db: &Connection,
    link: LinkId,
    from: BatchId,
    limit: usize,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let rows = from..=BatchId::MAX;
    let mut batches = unacknowledged::find(db, link, &rows, limit)?;
    batches.extend(evicted::find(db, link, &rows, limit)?);

    batches.sort_by_key(|batch| batch.id);
    batches.truncate(limit);
    Ok(batches)
}
