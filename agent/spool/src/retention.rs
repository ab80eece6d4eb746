//! Retains the batches that a broker has confirmed until a node that reads the broker's queue acknowledges them.
//!
//! ```text
//! waiting --broker's receipt--> unacknowledged --acknowledged--> deleted, or held for a replay
//!    ^                            |        |
//!    '----------lost--------------'        '--evicted, or lost too often--> listed as unverified
//! ```
//!
//! An unacknowledged batch is a held batch with a marker that names its message (`tables/unacknowledged.rs`). The
//! markers are the source of truth. A bounded in-memory index of them (`ledger`) decides what the acknowledgements mean,
//! and its decisions are written with the next commit. After a crash, the readers simply repeat their acknowledgements.

pub(crate) mod ledger;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forwarder::Wall;
use parking_lot::Mutex;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::ledger::{Acknowledgement, Decision, Ledger, Outcome};
use crate::ids::{BatchId, LinkId};
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{links, losses};
use crate::{LinkConfig, LinkReport, Report, Spool, SpoolError, SpoolLink, UnverifiedMetrics};

/// Approximate maximum number of batches whose outcome is written in one transaction.
const SLICE_BATCHES: u64 = 256;
/// How long a removed link waits for its last acknowledgements, if the agent still receives any.
const REMOVED_LINK_WAITS: Duration = Duration::from_secs(30);
/// Number of markers that are read into a ledger per slice.
const LOADED_AT_ONCE: usize = 4096;

/// The unacknowledged messages of all links.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    ledgers: BTreeMap<LinkId, Ledger>,
    /// The decisions that are not committed yet.
    decided: VecDeque<(LinkId, Decision)>,
    /// Whether they have waited a whole tick for a commit to share.
    is_overdue: bool,
    /// The acknowledgements since the last tick.
    pub(crate) inbox: Arc<Mutex<Acknowledgement>>,
    /// The acknowledgements of the last tick. They may have overtaken the commit of the broker's receipt.
    previous: Acknowledgement,
    reloaded_at: Option<Instant>,
    pub(crate) resends: BTreeMap<LinkId, Resends>,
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
    /// The batches that are queued again, each with its line count.
    pub(crate) requeued: Vec<(LinkId, UnacknowledgedBatch, i64)>,
    /// The last evicted batch of each link.
    pub(crate) evicted: BTreeMap<LinkId, BatchId>,
    /// How many of the pending decisions were written, and when.
    pub(crate) decisions: (usize, Wall),
}

impl Retention {
    /// Starts over with the markers in `db`. They are loaded in the background.
    pub(crate) fn reload(&mut self, db: &Connection) {
        // If the file cannot be read, the next transaction reports the error.
        let links = links::ids(db).unwrap_or_default().into_iter();
        let links = links.filter(|&link| !unacknowledged::amount(db, link).is_ok_and(|it| it.batches == 0));
        self.ledgers = links.map(|link| (link, Ledger::unloaded())).collect();
        self.decided.clear();
        self.reloaded_at = Some(Instant::now());
    }

    /// A lower bound on the unacknowledged batches of `link`.
    pub(crate) fn first_batch(&self, link: LinkId) -> BatchId {
        let decided = self.decided.iter().filter(|it| it.0 == link).map(|(_, it)| *it.rows.start());
        decided.chain(self.ledgers.get(&link).and_then(Ledger::first_batch)).min().unwrap_or(BatchId::MAX)
    }

    /// When the broker confirmed the oldest unacknowledged message of `link`.
    pub(crate) fn oldest_confirmation(&self, link: LinkId) -> Option<Wall> {
        self.ledgers.get(&link)?.oldest_confirmation()
    }

    /// The decisions for the next transaction.
    pub(crate) fn next_decisions(&self) -> Vec<(LinkId, Decision)> {
        let mut batches = 0;
        let fits = |(_, it): &&(LinkId, Decision)| {
            let before = batches;
            batches += it.rows.start().abs_diff(*it.rows.end()) + 1;
            before < SLICE_BATCHES
        };
        self.decided.iter().take_while(fits).cloned().collect()
    }

    /// Applies the `changes` of a committed transaction.
    pub(crate) fn committed(&mut self, changes: RetentionChanges, links: &[SpoolLink]) {
        let RetentionChanges { added, requeued, evicted, decisions: (count, now) } = changes;
        self.decided.drain(..count);
        added.iter().for_each(|(link, batch)| self.ledgers.entry(*link).or_default().add(batch));
        evicted
            .into_iter()
            .for_each(|(link, last)| self.ledgers.entry(link).or_default().forget_through(last));
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        for (link, batch, lines) in requeued {
            let resends = self.resends.entry(link).or_default();
            (resends.lines, resends.last_ms) = (resends.lines + lines, Some(now));
            resends.lost_again_ms = (batch.resends > 0).then_some(now).or(resends.lost_again_ms);
            rows.entry(link).or_default().push(batch.id);
        }
        for (link, mut rows) in links.iter().filter_map(|link| Some((link, rows.remove(&link.id)?))) {
            rows.sort_unstable();
            link.leases.replayed(&rows);
        }
    }
}

impl Spool {
    /// Evaluates the acknowledgements that have arrived. Call this about once per second.
    pub(crate) fn tick_retention(&mut self, now: Wall) -> Result<(), SpoolError> {
        let is_patient = self.config.links.iter().any(|it| it.awaits_acks)
            && self.in_memory.retention.reloaded_at.is_some_and(|at| at.elapsed() < REMOVED_LINK_WAITS);
        let Retention { ledgers, decided, is_overdue, inbox, previous, .. } = &mut self.in_memory.retention;
        let mut news = std::mem::take(&mut *inbox.lock());
        news.done = std::mem::replace(previous, news.clone()).done.union(&news.done);
        *is_overdue = !decided.is_empty();
        for (&id, ledger) in ledgers {
            let link = SpoolLink::index_of(&self.links, id).filter(|&it| self.config.links[it].awaits_acks);
            let leases = link.map(|link| &self.links[link].leases);
            let run = leases.and_then(|it| it.outstanding.lock().run);
            let mut decisions = ledger.judge(&news, run, Instant::now());
            match leases {
                Some(leases) => {
                    let outstanding = &mut *leases.outstanding.lock();
                    (outstanding.oldest, outstanding.lanes) = (ledger.oldest(), ledger.lanes());
                }
                None if is_patient && SpoolLink::index_of(&self.links, id).is_none() => {}
                None => decisions.extend(ledger.decide_all(Outcome::Unawaited)),
            }
            decided.extend(decisions.into_iter().map(|decision| (id, decision)));
        }
        self.check_limits(now)
    }

    /// Updates [`crate::Outstanding::is_near_limit`] for the links that have a backlog.
    fn check_limits(&self, now: Wall) -> Result<(), SpoolError> {
        let links = self.links.iter().zip(&self.config.links).filter(|(_, config)| config.awaits_acks);
        let report =
            links.clone().any(|(link, _)| link.leases.has_backlog()).then(|| self.report()).transpose()?;
        for (link, config) in links {
            let is_near_limit = report.as_ref().is_some_and(|report| {
                report.links.iter().any(|it| it.name == config.name && is_near_limit(report, it, config, now))
            });
            link.leases.outstanding.lock().is_near_limit = is_near_limit;
        }
        Ok(())
    }

    /// Writes decisions that have found no commit to share, or loads markers. Returns whether it did anything.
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
            let Some(from) = ledger.load_from() else { continue };
            let batches = unacknowledged::find(&self.db, link, &(from..=BatchId::MAX), LOADED_AT_ONCE)?;
            ledger.load(&batches, batches.get(LOADED_AT_ONCE - 1).map(|last| last.id.next()));
            return Ok(true);
        }
        Ok(false)
    }

    /// The metrics that were deleted without an acknowledgement, newest first.
    pub fn unverified(&self) -> Result<Vec<UnverifiedMetrics>, SpoolError> {
        Ok(losses::unverified(&self.db)?)
    }
}

/// Whether the spool is three quarters full, or a backlog is halfway to a limit at which it drops metrics.
fn is_near_limit(spool: &Report, link: &LinkReport, config: &LinkConfig, now: Wall) -> bool {
    spool.free_bytes() < spool.needed_bytes() / 3
        || !spool.full_queues.is_empty()
        || config.max_size_bytes.is_some_and(|max| link.backlog.file_bytes() > max / 2)
        || config.max_age.zip(link.oldest_ms).is_some_and(|(max, oldest)| now.since(oldest) > max / 2)
}
