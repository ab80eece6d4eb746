//! Merges a shard's small batches during compaction. Otherwise their rows would use as much space as their compacted
//! lines.
//!
//! Consecutive batches are merged into the last of them, so that a reader that scans the backlog in slices misses no
//! line. Graphite does not use sequence numbers, so no next hop sees a gap. Only batches of the current epoch are
//! merged, because an earlier topology may have sent older batches to a node.

use std::ops::RangeInclusive;

use forwarder::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use forwarder::{Period, remote_write};
use rusqlite::params;

use super::ring::AGES_APART_MAX;
use super::{Counted, SpoolTransaction};
use crate::block::Contents;
use crate::sqlite::all_rows;
use crate::tables::schema::{self, WAITING};
use crate::tables::seen::Record;
use crate::tables::tally::Account;
use crate::{Amount, Spool};

/// `max_age` keeps a batch whose latest timestamp is recent but not in the future. This limit stops one sender's clock
/// skew from deciding that for a whole merge.
const TIMESTAMPS_APART_SECONDS_MAX: u64 = 120;

/// Selects a link's queued batches in a row range. The last column is true if the batch has no hops, no replay markers
/// and no other link. Even a shard may share batches, for example after a salvage.
const CANDIDATES: &str = "
    SELECT id, identity, lines, accepted_first_ms, accepted_last_ms, timestamp_min, timestamp_max,
        coalesce(hops, reason) IS NULL AND id NOT IN (
            SELECT other.batch FROM link CROSS JOIN delivery AS other
            WHERE link.id <> ?1 AND other.link = link.id AND other.state IN (0, 1, 2) AND other.batch BETWEEN ?2 AND ?3)
    FROM delivery CROSS JOIN batch ON id = batch WHERE link = ?1 AND state = 0 AND batch BETWEEN ?2 AND ?3 ORDER BY batch";
const GROW: &str = "
    UPDATE batch SET lines = ?2, raw_bytes = ?3, accepted_first_ms = ?4, accepted_last_ms = ?5, timestamp_min = ?6, timestamp_max = ?7
    WHERE id = ?1";

/// Consecutive batches in a shard's backlog.
#[derive(Debug)]
pub(crate) struct Merge {
    /// The row of the shard's link.
    link: i64,
    /// The row range, which also contains batches of other links.
    pub(crate) rows: RangeInclusive<i64>,
    lines: i64,
    raw_bytes: usize,
    accepted_at: Period,
    timestamps: (i64, i64),
}

impl Merge {
    /// Combines this merge with `next`, if the result fits in one batch.
    fn and(&self, next: &Self) -> Option<Self> {
        let both = Self {
            link: self.link,
            rows: *self.rows.start()..=*next.rows.end(),
            lines: self.lines.checked_add(next.lines)?,
            raw_bytes: self.raw_bytes + next.raw_bytes,
            accepted_at: self.accepted_at.join(next.accepted_at),
            timestamps: (self.timestamps.0.min(next.timestamps.0), self.timestamps.1.max(next.timestamps.1)),
        };
        let fits = (0..=BATCH_LINES_MAX.into()).contains(&both.lines)
            && self.timestamps.1.abs_diff(next.timestamps.1) <= TIMESTAMPS_APART_SECONDS_MAX
            && both.raw_bytes <= BATCH_RAW_BYTES_MAX
            && both.accepted_at.last.since(both.accepted_at.first) <= AGES_APART_MAX;
        fits.then_some(both)
    }
}

impl Spool {
    /// Finds the merges of two or more batches in `contents`, which are queued for the link rows in `links`. An
    /// ineligible batch ends the current merge, which preserves the line order.
    pub(crate) fn find_merges(
        &self,
        links: &[i64],
        contents: &Contents,
    ) -> Result<Vec<Merge>, rusqlite::Error> {
        let shard = self
            .links
            .iter()
            .zip(&self.config.links)
            .find(|(it, config)| links == [it.row] && config.ring.is_some());
        let (Some((shard, _)), Some((last, _))) = (shard, contents.iter().last()) else {
            return Ok(Vec::new());
        };
        let candidates = all_rows(&self.db, CANDIDATES, [shard.row, contents.first(), last])?;
        let (mut merges, mut open, mut contents) = (Vec::new(), None::<Merge>, contents.iter().peekable());
        for (id, identity, lines, first_ms, last_ms, earliest, latest, is_bare) in candidates {
            let content = contents.next_if(|&(next, _)| next == id).filter(|(_, content)| {
                is_bare
                    && !remote_write::is_request(content)
                    && self.records.names.own.contains(&identity)
                    && shard.leases.is_free(id)
            });
            let (accepted_at, timestamps) = (Period::from_ms(first_ms, last_ms), (earliest, latest));
            let next = content.map(|(_, it)| Merge {
                link: shard.row,
                rows: id..=id,
                lines,
                raw_bytes: it.len(),
                accepted_at,
                timestamps,
            });
            match open.as_ref().zip(next.as_ref()).and_then(|(open, next)| open.and(next)) {
                Some(both) => open = Some(both),
                None => merges.extend(std::mem::replace(&mut open, next)),
            }
        }
        Ok(merges.into_iter().chain(open).filter(|merge| merge.rows.start() < merge.rows.end()).collect())
    }
}

impl SpoolTransaction<'_> {
    /// Collapses the rows of `merge` into one. The same transaction must compact their merged content.
    pub(crate) fn apply_merge(&mut self, merge: &Merge) -> Result<(), rusqlite::Error> {
        let Merge { link, lines, raw_bytes, accepted_at, timestamps: (earliest, latest), .. } = *merge;
        let (first, last) = (*merge.rows.start(), *merge.rows.end());
        self.written.recent = None;
        for Counted { origin, epoch, seqs, amount, .. } in
            self.list_deliveries(link, WAITING, first, last - 1)?
        {
            self.ends.add(Record::Renumbered, epoch, seqs);
            for account in [Account::Accepted, Account::Backlog] {
                self.tallies.add(
                    link,
                    &origin,
                    account,
                    Amount::default().minus(Amount { lines: 0, ..amount }),
                );
            }
        }
        for delete in [
            "DELETE FROM body WHERE id IN (SELECT batch FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4)",
            "DELETE FROM batch WHERE id IN (SELECT batch FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4)",
            schema::DELETE_DELIVERIES,
        ] {
            self.tx.prepare_cached(delete)?.execute([link, WAITING, first, last - 1])?;
        }
        let grown =
            params![last, lines, raw_bytes, accepted_at.first.0, accepted_at.last.0, earliest, latest];
        self.tx.prepare_cached(GROW)?.execute(grown).map(drop)
    }
}
