//! Retains the batches that a broker has confirmed until a node that reads the broker's queue acknowledges them.
//!
//! ```text
//! queued ---broker's receipt--> unacknowledged --acknowledged--> deleted, or held for a replay
//!    ^                            |        |
//!    '----------lost--------------'        '--overflow--> tombstone --> acknowledged, or listed as lost
//! ```
//!
//! An unacknowledged batch is undelivered data, and only overflow evicts it (`space/overflow.rs`). The file is the
//! source of truth. A bounded in-memory index of its messages (`ledger`) decides what the acknowledgements mean, and
//! its decisions are written with the next commit. After a crash, the readers simply repeat their acknowledgements.

pub(crate) mod ledger;
pub(crate) mod mode;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Epoch, WallTime};
use parking_lot::Mutex;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::ledger::{AckWaitOutcome, EndToEndAckDecision, LinkCondition, ReaderAckReport, UnackedLedger};
use crate::backlog::SpoolLink;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::replay::late_data::{Delay, request_correction};
use crate::store::Store;
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{evicted, links, losses, runs};
use crate::{DeletedUnackedMetrics, Spool, SpoolError};

/// The minimum interval between log lines about resends and evictions.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Approximate maximum number of batches whose outcome is written in one transaction.
const MAX_BATCHES_PER_TRANSACTION: u64 = 256;
/// How long a removed link waits for its last acknowledgements, if the agent still receives any.
const REMOVED_LINK_ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of batches that are read into a ledger per slice.
const BATCHES_PER_LOAD: usize = 4096;

/// The unacknowledged messages of all links.
#[derive(Debug, Default)]
pub(crate) struct EndToEndAckTracker {
    ledgers: BTreeMap<LinkRowId, UnackedLedger>,
    /// The decisions that are not committed yet.
    pending_decisions: VecDeque<(LinkRowId, EndToEndAckDecision)>,
    /// Whether decisions from an earlier tick are still pending. Decisions are normally written as part of another
    /// commit, and get their own transaction only once they are overdue.
    are_decisions_overdue: bool,
    pub(crate) shared: Arc<Mutex<SharedEndToEndAckState>>,
    /// The acknowledgements of the last tick, which are applied a second time. A message enters its ledger only when
    /// the broker's receipt is committed, and a fast reader can acknowledge it before that.
    previous_report: ReaderAckReport,
    /// When the ledgers were last reloaded or a link was removed. `REMOVED_LINK_ACK_TIMEOUT` counts from here.
    removed_link_wait_started_at: Option<Instant>,
    pub(crate) resends: BTreeMap<LinkRowId, ResendStats>,
    unlogged_lines: BTreeMap<LinkRowId, UnloggedResendsAndEvictions>,
    logged_at: Option<Instant>,
}

/// The state that the agent's tasks share with the spool thread.
#[derive(Debug, Default)]
pub(crate) struct SharedEndToEndAckState {
    /// The acknowledgements since the last tick.
    pub(crate) inbox: ReaderAckReport,
    /// The recent runs of all links.
    pub(crate) runs: BTreeSet<Epoch>,
    /// Whether the agent has stopped accepting metrics.
    pub(crate) is_draining: bool,
}

/// The lines that a link has resent and evicted since that was last logged.
#[derive(Debug, Default)]
struct UnloggedResendsAndEvictions {
    resent: i64,
    evicted: i64,
}

/// The metrics that a link has resent since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResendStats {
    /// Their number.
    pub lines: i64,
    /// When the last of them were resent.
    pub last_ms: Option<WallTime>,
    /// When metrics that had already been resent were last lost again.
    pub lost_again_ms: Option<WallTime>,
}

/// The changes that one transaction makes to the unacknowledged batches.
#[derive(Debug, Default)]
pub(crate) struct UnackedBatchChanges {
    pub(crate) added: Vec<(LinkRowId, UnacknowledgedBatch)>,
    /// The batches that are queued again, whether for a resend or by a command.
    pub(crate) requeued: BTreeMap<LinkRowId, Vec<BatchRowId>>,
    pub(crate) resent: Vec<ResentBatch>,
    pub(crate) evicted_lines: Vec<(LinkRowId, i64)>,
    /// How many of the pending decisions were written.
    pub(crate) decision_count: usize,
}

/// A batch that is queued again because no reader will acknowledge its message.
#[derive(Debug)]
pub(crate) struct ResentBatch {
    pub(crate) link: LinkRowId,
    pub(crate) lines: i64,
    /// Whether it has been resent before.
    pub(crate) is_repeated: bool,
    pub(crate) resent_at: WallTime,
}

impl EndToEndAckTracker {
    /// Starts over with the messages in `db`. They are loaded in the background.
    pub(crate) fn reload(&mut self, db: &Connection) {
        // If the file cannot be read, the next transaction reports the error.
        let links = links::all_ids(db).unwrap_or_default();
        self.shared
            .lock()
            .runs
            .extend(runs::all_run_epochs(db).unwrap_or_default());

        self.ledgers.clear();
        for link in links {
            let is_known_empty =
                read_unacked_batches(db, link, BatchRowId::FIRST, 1).is_ok_and(|batches| batches.is_empty());
            if !is_known_empty {
                self.ledgers.insert(link, UnackedLedger::new_unloaded());
            }
        }

        self.pending_decisions.clear();
        self.removed_link_wait_started_at = Some(Instant::now());
    }

    /// Starts the wait for the last acknowledgements of a link that a reload has removed.
    pub(crate) fn start_removed_link_ack_wait(&mut self) {
        self.removed_link_wait_started_at = Some(Instant::now());
    }

    /// When the broker confirmed the oldest unacknowledged message of `link`.
    pub(crate) fn oldest_confirmation(&self, link: LinkRowId) -> Option<WallTime> {
        self.ledgers.get(&link)?.oldest_confirmation()
    }

    /// The decisions for the next transaction.
    pub(crate) fn peek_pending_decisions(&self) -> Vec<(LinkRowId, EndToEndAckDecision)> {
        let mut decisions = Vec::new();
        let mut batch_count = 0;

        for (link, decision) in &self.pending_decisions {
            if batch_count >= MAX_BATCHES_PER_TRANSACTION {
                break;
            }
            batch_count += decision.rows.start().abs_diff(*decision.rows.end()) + 1;
            decisions.push((*link, decision.clone()));
        }

        decisions
    }

    /// Empties the inbox. The result also repeats the messages that were acknowledged in the last tick.
    fn take_acknowledgements(&mut self) -> ReaderAckReport {
        let mut report = std::mem::take(&mut self.shared.lock().inbox);
        let previous_report = std::mem::replace(&mut self.previous_report, report.clone());

        report.done = previous_report.done.union(&report.done);
        report
    }

    /// Applies the `changes` of a committed transaction.
    pub(crate) fn on_commit(&mut self, mut changes: UnackedBatchChanges, links: &[SpoolLink]) {
        self.pending_decisions.drain(..changes.decision_count);
        for (link, batch) in &changes.added {
            self.ledgers.entry(*link).or_default().add(batch);
        }

        for link in links {
            if let Some(mut rows) = changes.requeued.remove(&link.id) {
                rows.sort_unstable();
                link.leases.on_rows_replayed(&rows);
            }
        }

        for batch in changes.resent {
            let resends = self.resends.entry(batch.link).or_default();
            resends.lines += batch.lines;
            resends.last_ms = Some(batch.resent_at);
            if batch.is_repeated {
                resends.lost_again_ms = Some(batch.resent_at);
            }
            self.unlogged_lines.entry(batch.link).or_default().resent += batch.lines;
        }
        for (link, lines) in changes.evicted_lines {
            self.unlogged_lines.entry(link).or_default().evicted += lines;
        }
    }
}

impl Spool {
    /// Evaluates the acknowledgements that have arrived. Call this about once per second.
    pub(crate) fn evaluate_reader_acks(&mut self, now: WallTime) -> Result<(), SpoolError> {
        let tracker = &mut self.store.acks;
        let receives_acks = self.store.config.links.iter().any(|link| link.awaits_acks);
        let is_in_removal_grace_period = receives_acks
            && tracker
                .removed_link_wait_started_at
                .is_some_and(|time| time.elapsed() < REMOVED_LINK_ACK_TIMEOUT);

        let report = tracker.take_acknowledgements();
        // Set the flag before adding this tick's decisions, so that they have one tick to share another commit.
        tracker.are_decisions_overdue = !tracker.pending_decisions.is_empty();

        for (&id, ledger) in &mut tracker.ledgers {
            let index = SpoolLink::index_of(&self.store.backlog.links, id);
            let decisions = match index {
                Some(index) if self.store.config.links[index].awaits_acks => {
                    apply_ack_report_to_link(ledger, &report, &self.store.backlog.links[index])
                }
                // The link was removed, or no longer uses end-to-end acknowledgements.
                _ => {
                    let mut decisions =
                        ledger.take_acked_and_lost(&report, LinkCondition::default(), Instant::now());
                    let is_still_waiting = index.is_none() && is_in_removal_grace_period;
                    if !is_still_waiting {
                        decisions.extend(ledger.resolve_all_as(AckWaitOutcome::Unawaited));
                    }
                    decisions
                }
            };

            tracker
                .pending_decisions
                .extend(decisions.into_iter().map(|decision| (id, decision)));
        }

        for link in LinkIndex::all(self.store.backlog.links.len()) {
            if let Some(ledger) = self.store.acks.ledgers.get(&self.store.backlog.links[link].id) {
                let late_batches = ledger.late_batches(Instant::now());
                request_correction(&mut self.store, link, late_batches, Delay::SlowReader)?;
            }
        }

        log_resends_and_evictions(&mut self.store)?;
        self.publish_overflow_state(now)
    }

    /// The evicted metrics whose acknowledgement is no longer expected, newest first.
    pub fn unverified_metrics(&self) -> Result<Vec<DeletedUnackedMetrics>, SpoolError> {
        Ok(losses::read_unverified(&self.store.db)?)
    }

    /// The evicted metrics that are still waiting for their acknowledgement, with one entry per link.
    pub fn evicted_metrics(&self) -> Result<Vec<DeletedUnackedMetrics>, SpoolError> {
        Ok(evicted::evicted_metrics_per_link(&self.store.db)?)
    }
}

/// Migrates the held batches that 0.7.0 has left with their send sequence numbers. The watermarks of their link then
/// list those messages for the readers to verify.
pub(crate) fn migrate_provisional_batches(store: &mut Store) -> Result<(), SpoolError> {
    let messages = unacknowledged::find_provisional_messages(&store.db)?;
    if messages.is_empty() {
        return Ok(());
    }
    store.transact(|transaction| transaction.hand_over_to_readers(&messages))
}

fn log_resends_and_evictions(store: &mut Store) -> Result<(), SpoolError> {
    let EndToEndAckTracker { unlogged_lines, logged_at, .. } = &mut store.acks;
    if unlogged_lines.is_empty() || logged_at.is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
        return Ok(());
    }
    *logged_at = Some(Instant::now());

    for (id, link) in links::link_names(&store.db)? {
        let UnloggedResendsAndEvictions { resent, evicted } = unlogged_lines.remove(&id).unwrap_or_default();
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

/// Does one step of the tracker's background work. Returns whether it did anything.
pub(crate) fn run_ack_tracker_step(store: &mut Store, now: WallTime) -> Result<bool, SpoolError> {
    let tracker = &store.acks;
    if tracker.pending_decisions.is_empty() {
        return load_next_ledger_slice(store);
    }
    if !tracker.are_decisions_overdue {
        return Ok(false);
    }

    commit_overdue_ack_decisions(store, now)?;
    Ok(true)
}

/// Writes the next pending decisions in a transaction of their own.
fn commit_overdue_ack_decisions(store: &mut Store, now: WallTime) -> Result<(), SpoolError> {
    let decisions = store.acks.peek_pending_decisions();

    // Clear the flag during the transaction, so that an error delays the retry until the next tick sets it
    // again. After a success, restore it, because more decisions may be waiting than fit into one transaction.
    store.acks.are_decisions_overdue = false;
    store.transact(|transaction| transaction.apply_ack_decisions(&decisions, now))?;
    store.acks.are_decisions_overdue = true;
    Ok(())
}

/// Reads more batches into the first ledger that needs them. Returns false if none does.
fn load_next_ledger_slice(store: &mut Store) -> Result<bool, SpoolError> {
    for (&link, ledger) in &mut store.acks.ledgers {
        let Some(first_id) = ledger.next_batch_to_load() else {
            continue;
        };
        let batches = read_unacked_batches(&store.db, link, first_id, BATCHES_PER_LOAD)?;

        // Only a full slice can be followed by more batches.
        let resume_id = batches.get(BATCHES_PER_LOAD - 1).map(|batch| batch.id);
        ledger.load(&batches, resume_id);
        return Ok(true);
    }

    Ok(false)
}

/// Applies `report` to the `ledger` of a running `link`, and publishes which of its messages remain unacknowledged.
fn apply_ack_report_to_link(
    ledger: &mut UnackedLedger,
    report: &ReaderAckReport,
    link: &SpoolLink,
) -> Vec<EndToEndAckDecision> {
    let condition = link.leases.unacked_summary.lock().condition;
    let decisions = ledger.take_acked_and_lost(report, condition, Instant::now());

    let mut summary = link.leases.unacked_summary.lock();
    summary.oldest = ledger.oldest_per_run();
    summary.lanes = ledger.lanes();

    decisions
}

/// Up to `limit` unacknowledged batches and tombstones of `link`, starting at batch `from`.
fn read_unacked_batches(
    db: &Connection,
    link: LinkRowId,
    from: BatchRowId,
    limit: usize,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let rows = from..=BatchRowId::MAX;
    let mut batches = unacknowledged::find(db, link, &rows, limit)?;
    batches.extend(evicted::find_tombstones(db, link, &rows, limit)?);

    batches.sort_by_key(|batch| batch.id);
    batches.truncate(limit);
    Ok(batches)
}
