//! Reads the inputs for a backlog's watermark: each site's oldest unsent metrics, and the send sequence numbers of the
//! sent metrics.

use std::collections::HashMap;

use forwarder::{Epoch, Period};
use rusqlite::Connection;

use crate::ids::{BatchId, LinkId};
use crate::number_set::NumberSet;
use crate::tables::links::{self, StoredLink};
use crate::tables::seen::{self, Record};
use crate::tables::tally::{self, Account, Accounts};
use crate::tables::{deliveries, evicted};
use crate::{Spool, SpoolError};

/// Maximum batches read per slice, which takes a few milliseconds.
const SLICE_BATCHES: i64 = 8192;
/// A watermark lists the send sequence numbers of this many runs (link starts). Earlier watermarks covered the older
/// runs.
const RUNS_MAX: usize = 8;
/// Maximum number of ranges in a watermark. Each link outage starts a new range.
const RANGES_MAX: usize = 48;

/// The accept times of the batches still queued in a backlog.
#[derive(Debug, Clone, Default)]
pub struct Waiting {
    /// Keyed by the first node that a batch passed.
    pub by_site: HashMap<String, Period>,
    /// Covers batches without a site: this node's own metrics, and ring batches, which may contain lines from any site.
    pub of_any_site: Option<Period>,
}

/// An incremental scan of a backlog's queued, set-aside and unacknowledged batches. Batches may be added or removed
/// between slices, but every batch that exists for the whole scan is counted.
#[derive(Debug, Clone, Default)]
pub struct Unsent {
    /// The acceptance times found so far.
    pub waiting: Waiting,
    /// The remaining links, each with the last batch read. The last entry is read next.
    to_read: Vec<(LinkId, BatchId)>,
    /// Lines accepted before the first slice.
    pub accepted: i64,
    /// How many of those lines were no longer queued, set aside or unacknowledged.
    pub ended: i64,
}

impl Unsent {
    /// Whether the scan is complete.
    pub fn is_read(&self) -> bool {
        self.to_read.is_empty()
    }

    fn read_slice(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        let next = |link, after| deliveries::next_undelivered(db, link, after);
        while let Some((link, after)) = self.to_read.pop() {
            let Some(first) = next(link, after)? else {
                self.read_tombstones(db, link)?;
                continue;
            };
            let last = first.checked_add(SLICE_BATCHES - 1).unwrap_or(BatchId::MAX);
            deliveries::unsent_by_hops(db, link, &(first..=last), |hops, time| {
                let period = match hops.and_then(|hops| hops.split(',').next()) {
                    None | Some("") => self.waiting.of_any_site.get_or_insert(time),
                    Some(site) => self.waiting.by_site.entry(site.to_owned()).or_insert(time),
                };
                *period = time.join(*period);
            })?;
            if next(link, last)?.is_some() {
                self.to_read.push((link, last));
            } else {
                self.read_tombstones(db, link)?;
            }
            break;
        }
        Ok(())
    }

    /// Call this after the batches of `link`, so that an eviction during the scan hides nothing.
    fn read_tombstones(&mut self, db: &Connection, link: LinkId) -> Result<(), rusqlite::Error> {
        if let Some(evicted) = evicted::total(db, link)? {
            let period = self.waiting.of_any_site.get_or_insert(evicted.accepted_at);
            *period = period.join(evicted.accepted_at);
        }
        Ok(())
    }
}

impl Spool {
    /// Starts scanning the unsent batches of `backlog`. Orphaned batches are included, because a command may move them
    /// into it. `None` if there is no such backlog or a salvage is in progress.
    pub fn unsent(&self, backlog: &str) -> Result<Option<Unsent>, SpoolError> {
        let links = links::all(&self.db)?;
        let own = links.iter().find(|link| link.name == backlog).filter(|_| self.records.salvages.is_empty());
        let Some(own) = own else { return Ok(None) };
        let is_gone = |link: &&StoredLink| !link.is_declared && link.queue == own.queue;
        let mut unsent = Unsent::default();
        for link in [own].into_iter().chain(links.iter().filter(is_gone)) {
            let accounts = Accounts::read(&self.db, link.id)?;
            let accepted = accounts.get(Account::Accepted);
            let mut ended = accepted;
            for undelivered in [Account::Backlog, Account::Aside, Account::Unacknowledged, Account::Evicted] {
                ended = ended.minus(accounts.get(undelivered));
            }

            unsent.to_read.push((link.id, BatchId::NONE));
            unsent.accepted = unsent.accepted.saturating_add(accepted.lines);
            unsent.ended = unsent.ended.saturating_add(ended.lines);
        }
        Ok(Some(unsent))
    }

    /// Reads the next slice. `None` if the file turns out to be corrupt.
    pub fn read_unsent(&self, mut unsent: Unsent) -> Result<Option<Unsent>, SpoolError> {
        unsent.read_slice(&self.db)?;
        Ok(self.records.salvages.is_empty().then_some(unsent))
    }

    /// The latest send sequence numbers that brokers have confirmed for `queues`, and the number of lines that `backlog`
    /// has delivered.
    pub fn issued(&self, backlog: &str, queues: &[String]) -> Result<(NumberSet, u64), SpoolError> {
        let (mut issued, mut room) = (NumberSet::default(), RANGES_MAX);
        let mut runs = Vec::new();
        for record in queues.iter().map(|queue| Record::Issued(queue).to_string()) {
            runs.extend(self.records.seen.runs(&record).into_iter().map(|run| (record.clone(), run)));
        }
        for (record, run) in runs.into_iter().take(RUNS_MAX) {
            let send_seqs =
                NumberSet::of_epoch(run, seen::ranges(&self.db, &record, run, 0, usize::MAX)?).last(room);
            room -= send_seqs.range_count();
            issued = issued.union(&send_seqs);
        }
        let delivered =
            links::id_of(&self.db, backlog)?.map(|link| tally::amount(&self.db, link, Account::Delivered));
        Ok((issued, delivered.transpose()?.unwrap_or_default().lines.unsigned_abs()))
    }

    /// The latest runs of `sender` from which messages have been processed here.
    pub fn redeemed_runs(&self, sender: &str) -> Vec<Epoch> {
        self.records.seen.runs(&Record::Redeemed(sender).to_string()).into_iter().take(RUNS_MAX).collect()
    }

    /// Looks up which of the `wanted` send sequence numbers of `sender` have been processed here. Reads about
    /// `ranges_max` ranges per run.
    pub fn redeemed(
        &self,
        sender: &str,
        wanted: &NumberSet,
        ranges_max: usize,
    ) -> Result<NumberSet, SpoolError> {
        let (record, mut redeemed) = (Record::Redeemed(sender).to_string(), NumberSet::default());
        for (run, from) in wanted.firsts().filter_map(|(run, from)| Some((Epoch::parse(run)?, from))) {
            redeemed = redeemed
                .union(&NumberSet::of_epoch(run, seen::ranges(&self.db, &record, run, from, ranges_max)?));
        }
        Ok(redeemed)
    }
}
