//! Reads the inputs for a backlog's watermark: each site's oldest unsent metrics, and the send sequence numbers of the
//! sent metrics.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use forwarder::{Epoch, TimeRange};
use rusqlite::Connection;

use crate::ids::{BatchRowId, LinkRowId};
use crate::seq_range_set::SeqRangeSet;
use crate::tables::links;
use crate::tables::seen::{self, SeqSetName};
use crate::tables::tally::{self, LinkTallyTotals, TallyAccount};
use crate::tables::{deliveries, evicted};
use crate::{Spool, SpoolError};

/// Maximum batches read per slice, which takes a few milliseconds.
const MAX_BATCHES_PER_SLICE: i64 = 8192;
/// A watermark lists the send sequence numbers of this many runs (link starts). Earlier watermarks covered the older
/// runs.
const MAX_WATERMARK_RUNS: usize = 8;
/// Maximum number of ranges in a watermark. Each link outage starts a new range.
const MAX_WATERMARK_RANGES: usize = 48;

/// The accept times of the batches still queued in a backlog.
#[derive(Debug, Clone, Default)]
pub struct BacklogAcceptTimes {
    /// Keyed by the first node that a batch passed.
    pub by_site: HashMap<String, TimeRange>,
    /// Covers batches without a site: this node's own metrics, and ring batches, which may contain lines from any site.
    pub unknown_site: Option<TimeRange>,
}

impl BacklogAcceptTimes {
    /// Extends the period of the first site in `hops` to include `accepted_at`.
    fn extend_origin_period(&mut self, hops: Option<&str>, accepted_at: TimeRange) {
        let site = hops.and_then(|hops| hops.split(',').next());
        let period = match site {
            None | Some("") => self.unknown_site.get_or_insert(accepted_at),
            Some(site) => self.by_site.entry(site.to_owned()).or_insert(accepted_at),
        };
        *period = period.union(accepted_at);
    }
}

/// An incremental scan of a backlog's queued, set-aside and unacknowledged batches. Batches may be added or removed
/// between slices, but every batch that exists for the whole scan is counted.
#[derive(Debug, Clone, Default)]
pub struct BacklogScan {
    /// The acceptance times found so far.
    pub accept_times: BacklogAcceptTimes,
    /// Like `accept_times`, without the batches that are set aside, in retry backoff or orphaned. These stay in the
    /// spool even if the link works.
    pub sendable_accept_times: BacklogAcceptTimes,
    orphaned_links: Vec<LinkRowId>,
    /// In ascending order.
    rows_in_backoff: Vec<RangeInclusive<BatchRowId>>,
    /// The remaining links, each with the last batch read. The last entry is read next.
    link_cursors: Vec<(LinkRowId, BatchRowId)>,
    /// Lines accepted before the first slice.
    pub accepted_lines: i64,
    /// How many of those lines were no longer queued, set aside or unacknowledged.
    pub finished_lines: i64,
}

impl BacklogScan {
    /// Whether the scan is complete.
    pub fn is_complete(&self) -> bool {
        self.link_cursors.is_empty()
    }

    /// Reads one slice of the next link that has undelivered batches.
    fn read_next_accept_times(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        while let Some((link, cursor)) = self.link_cursors.pop() {
            let Some(first) = deliveries::next_undelivered(db, link, cursor)? else {
                self.read_tombstones(db, link)?;
                continue;
            };

            let last = first
                .checked_add(MAX_BATCHES_PER_SLICE - 1)
                .unwrap_or(BatchRowId::MAX);
            self.read_slice(db, link, first..=last)?;

            if deliveries::next_undelivered(db, link, last)?.is_some() {
                self.link_cursors.push((link, last));
            } else {
                self.read_tombstones(db, link)?;
            }
            break;
        }
        Ok(())
    }

    /// Reads the `rows` of `link`, in parts that are either all in retry backoff or not at all.
    fn read_slice(
        &mut self,
        db: &Connection,
        link: LinkRowId,
        rows: RangeInclusive<BatchRowId>,
    ) -> Result<(), rusqlite::Error> {
        let is_orphaned = self.orphaned_links.contains(&link);

        let mut next_row = Some(*rows.start());
        while let Some(first) = next_row
            && rows.contains(&first)
        {
            let next_backoff = self.rows_in_backoff.iter().find(|backoff| *backoff.end() >= first);
            let is_in_backoff = next_backoff.is_some_and(|backoff| backoff.contains(&first));
            let part_end = match next_backoff {
                Some(backoff) if is_in_backoff => *backoff.end(),
                Some(backoff) => backoff.start().previous(),
                None => BatchRowId::MAX,
            };

            let part = first..=part_end.min(*rows.end());
            deliveries::visit_undelivered_by_hops(db, link, &part, |hops, accepted_at, is_set_aside| {
                self.accept_times.extend_origin_period(hops, accepted_at);
                if !is_set_aside && !is_in_backoff && !is_orphaned {
                    self.sendable_accept_times.extend_origin_period(hops, accepted_at);
                }
            })?;
            next_row = part.end().checked_add(1);
        }
        Ok(())
    }

    /// Call this after the batches of `link`, so that an eviction during the scan hides nothing.
    fn read_tombstones(&mut self, db: &Connection, link: LinkRowId) -> Result<(), rusqlite::Error> {
        if let Some(tombstones) = evicted::evicted_metrics_for_link(db, link)? {
            self.accept_times.extend_origin_period(None, tombstones.accepted_at);
            self.sendable_accept_times
                .extend_origin_period(None, tombstones.accepted_at);
        }
        Ok(())
    }
}

impl Spool {
    /// Starts scanning the unsent batches of `backlog`. Orphaned batches are included, because a command may move them
    /// into it. `None` if there is no such backlog or a salvage or merge is in progress.
    pub fn begin_backlog_scan(&self, backlog: &str) -> Result<Option<BacklogScan>, SpoolError> {
        let links = links::read_all(&self.store.db)?;
        if !self.store.table_cache.salvages.is_empty() || !self.merges.is_empty() {
            return Ok(None);
        }
        let Some(owner) = links.iter().find(|link| link.name == backlog) else {
            return Ok(None);
        };
        let orphans = links
            .iter()
            .filter(|link| !link.is_declared && link.queue == owner.queue);

        let mut scan = BacklogScan::default();
        scan.orphaned_links.extend(orphans.clone().map(|link| link.id));
        if let Some(link) = self.store.backlog.links.iter().find(|link| link.id == owner.id) {
            scan.rows_in_backoff = link.leases.rows_in_backoff();
            scan.rows_in_backoff.sort_by_key(|rows| *rows.start());
        }

        if let Some(time) = self.store.replays.unsettled_since(owner.id) {
            let requested_at = TimeRange::from_instant(time);
            scan.accept_times.extend_origin_period(None, requested_at);
            scan.sendable_accept_times.extend_origin_period(None, requested_at);

            // The end of a replay must count as a change of the backlog.
            scan.finished_lines -= 1;
        }

        for link in std::iter::once(owner).chain(orphans) {
            let accounts = LinkTallyTotals::read(&self.store.db, link.id)?;
            let accepted = accounts.get(TallyAccount::Accepted);
            let mut ended = accepted;
            for account in [
                TallyAccount::Backlog,
                TallyAccount::Aside,
                TallyAccount::Unacknowledged,
                TallyAccount::Evicted,
            ] {
                ended = ended.minus(accounts.get(account));
            }

            scan.link_cursors.push((link.id, BatchRowId::NONE));
            scan.accepted_lines = scan.accepted_lines.saturating_add(accepted.lines);
            scan.finished_lines = scan.finished_lines.saturating_add(ended.lines);
        }
        Ok(Some(scan))
    }

    /// Reads the next slice. `None` if the file turns out to be corrupt.
    pub fn continue_backlog_scan(&self, mut scan: BacklogScan) -> Result<Option<BacklogScan>, SpoolError> {
        scan.read_next_accept_times(&self.store.db)?;
        if self.store.table_cache.salvages.is_empty() {
            Ok(Some(scan))
        } else {
            Ok(None)
        }
    }

    /// The latest send sequence numbers that brokers have confirmed for `queues`, and the number of lines that `backlog`
    /// has delivered.
    pub fn send_seqs_and_delivered_lines(
        &self,
        backlog: &str,
        queues: &[String],
    ) -> Result<(SeqRangeSet, u64), SpoolError> {
        let mut runs = Vec::new();
        for queue in queues {
            let record = SeqSetName::SentTo(queue).to_string();
            for run in self.store.table_cache.seq_records.run_epochs(&record) {
                runs.push((record.clone(), run));
            }
        }

        let mut send_seqs = SeqRangeSet::default();
        let mut remaining_ranges = MAX_WATERMARK_RANGES;
        for (record, run) in runs.into_iter().take(MAX_WATERMARK_RUNS) {
            let ranges = seen::read_seq_ranges(&self.store.db, &record, run, 0, usize::MAX)?;
            let latest_seqs =
                SeqRangeSet::from_ranges(run, ranges).highest_ranges_per_epoch(remaining_ranges);
            remaining_ranges -= latest_seqs.range_count();
            send_seqs = send_seqs.union(&latest_seqs);
        }

        let delivered_lines = match links::find_id_by_name(&self.store.db, backlog)? {
            Some(link) => tally::link_total(&self.store.db, link, TallyAccount::Delivered)?
                .lines
                .unsigned_abs(),
            None => 0,
        };
        Ok((send_seqs, delivered_lines))
    }

    /// Deletes the send sequence numbers that a broker has confirmed for `queue`, once the readers have a watermark
    /// that lists them.
    pub fn forget_send_seqs(&mut self, queue: &str) -> Result<(), SpoolError> {
        let record = SeqSetName::SentTo(queue).to_string();
        if self.store.table_cache.seq_records.run_epochs(&record).is_empty() {
            return Ok(());
        }
        self.store
            .transact(|transaction| transaction.forget_confirmed_send_seqs(queue))
    }

    /// The latest runs of `sender` from which messages have been processed here.
    pub fn processed_runs(&self, sender: &str) -> Vec<Epoch> {
        let record = SeqSetName::ProcessedFrom(sender).to_string();
        self.store
            .table_cache
            .seq_records
            .run_epochs(&record)
            .into_iter()
            .take(MAX_WATERMARK_RUNS)
            .collect()
    }

    /// Looks up which of the `send_seqs` of `sender` have been processed here. Reads about `max_ranges` ranges per run.
    pub fn processed_send_seqs(
        &self,
        sender: &str,
        send_seqs: &SeqRangeSet,
        max_ranges: usize,
    ) -> Result<SeqRangeSet, SpoolError> {
        let record = SeqSetName::ProcessedFrom(sender).to_string();

        let mut processed_seqs = SeqRangeSet::default();
        for (run, first_seq) in send_seqs.lowest_per_epoch() {
            let Some(run) = Epoch::parse(run) else { continue };
            let ranges = seen::read_seq_ranges(&self.store.db, &record, run, first_seq, max_ranges)?;
            processed_seqs = processed_seqs.union(&SeqRangeSet::from_ranges(run, ranges));
        }
        Ok(processed_seqs)
    }
}
