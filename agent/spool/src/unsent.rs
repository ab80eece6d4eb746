//! Reads the inputs for a backlog's watermark: each site's oldest unsent metrics, and the send sequence numbers of the
//! sent metrics.

use std::collections::HashMap;

use forwarder::{Epoch, Period};
use rusqlite::Connection;

use crate::ids::{BatchId, LinkId};
use crate::number_set::NumberSet;
use crate::tables::links;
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

impl Waiting {
    /// Extends the period of the first site in `hops` to include `accepted_at`.
    fn extend_period(&mut self, hops: Option<&str>, accepted_at: Period) {
        let site = hops.and_then(|hops| hops.split(',').next());
        let period = match site {
            None | Some("") => self.of_any_site.get_or_insert(accepted_at),
            Some(site) => self.by_site.entry(site.to_owned()).or_insert(accepted_at),
        };
        *period = period.join(accepted_at);
    }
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

    /// Reads one slice of the next link that has undelivered batches.
    fn read_slice(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        while let Some((link, cursor)) = self.to_read.pop() {
            let Some(first) = deliveries::next_undelivered(db, link, cursor)? else {
                self.read_tombstones(db, link)?;
                continue;
            };

            let last = first.checked_add(SLICE_BATCHES - 1).unwrap_or(BatchId::MAX);
            deliveries::unsent_by_hops(db, link, &(first..=last), |hops, accepted_at| {
                self.waiting.extend_period(hops, accepted_at);
            })?;

            if deliveries::next_undelivered(db, link, last)?.is_some() {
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
        if let Some(tombstones) = evicted::total(db, link)? {
            self.waiting.extend_period(None, tombstones.accepted_at);
        }
        Ok(())
    }
}

impl Spool {
    /// Starts scanning the unsent batches of `backlog`. Orphaned batches are included, because a command may move them
    /// into it. `None` if there is no such backlog or a salvage is in progress.
    pub fn unsent(&self, backlog: &str) -> Result<Option<Unsent>, SpoolError> {
        let links = links::all(&self.db)?;
        if !self.records.salvages.is_empty() {
            return Ok(None);
        }
        let Some(owner) = links.iter().find(|link| link.name == backlog) else { return Ok(None) };
        let orphans = links.iter().filter(|link| !link.is_declared && link.queue == owner.queue);

        let mut scan = Unsent::default();
        for link in std::iter::once(owner).chain(orphans) {
            let accounts = Accounts::read(&self.db, link.id)?;
            let accepted = accounts.get(Account::Accepted);
            let mut ended = accepted;
            for account in [Account::Backlog, Account::Aside, Account::Unacknowledged, Account::Evicted] {
                ended = ended.minus(accounts.get(account));
            }

            scan.to_read.push((link.id, BatchId::NONE));
            scan.accepted = scan.accepted.saturating_add(accepted.lines);
            scan.ended = scan.ended.saturating_add(ended.lines);
        }
        Ok(Some(scan))
    }

    /// Reads the next slice. `None` if the file turns out to be corrupt.
    pub fn read_unsent(&self, mut scan: Unsent) -> Result<Option<Unsent>, SpoolError> {
        scan.read_slice(&self.db)?;
        if self.records.salvages.is_empty() { Ok(Some(scan)) } else { Ok(None) }
    }

    /// The latest send sequence numbers that brokers have confirmed for `queues`, and the number of lines that `backlog`
    /// has delivered.
    pub fn issued(&self, backlog: &str, queues: &[String]) -> Result<(NumberSet, u64), SpoolError> {
        let mut runs = Vec::new();
        for queue in queues {
            let record = Record::Issued(queue).to_string();
            for run in self.records.seen.runs(&record) {
                runs.push((record.clone(), run));
            }
        }

        let mut send_seqs = NumberSet::default();
        let mut remaining_ranges = RANGES_MAX;
        for (record, run) in runs.into_iter().take(RUNS_MAX) {
            let ranges = seen::ranges(&self.db, &record, run, 0, usize::MAX)?;
            let latest_seqs = NumberSet::of_epoch(run, ranges).last(remaining_ranges);
            remaining_ranges -= latest_seqs.range_count();
            send_seqs = send_seqs.union(&latest_seqs);
        }

        let delivered_lines = match links::id_of(&self.db, backlog)? {
            Some(link) => tally::amount(&self.db, link, Account::Delivered)?.lines.unsigned_abs(),
            None => 0,
        };
        Ok((send_seqs, delivered_lines))
    }

    /// The latest runs of `sender` from which messages have been processed here.
    pub fn redeemed_runs(&self, sender: &str) -> Vec<Epoch> {
        let record = Record::Redeemed(sender).to_string();
        self.records.seen.runs(&record).into_iter().take(RUNS_MAX).collect()
    }

    /// Looks up which of the `send_seqs` of `sender` have been processed here. Reads about `max_ranges` ranges per run.
    pub fn redeemed(
        &self,
        sender: &str,
        send_seqs: &NumberSet,
        max_ranges: usize,
    ) -> Result<NumberSet, SpoolError> {
        let record = Record::Redeemed(sender).to_string();

        let mut processed_seqs = NumberSet::default();
        for (run, first_seq) in send_seqs.firsts() {
            let Some(run) = Epoch::parse(run) else { continue };
            let ranges = seen::ranges(&self.db, &record, run, first_seq, max_ranges)?;
            processed_seqs = processed_seqs.union(&NumberSet::of_epoch(run, ranges));
        }
        Ok(processed_seqs)
    }
}
