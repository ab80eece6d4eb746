//! Bounds the total size of the records, and tracks what was evicted.
//!
//! Each source gets an equal share of the budget, so a busy peer never displaces a quiet one. The newest checksums of
//! all sources get extra space, because a peer with a backlog has many batches in flight.
//!
//! An old epoch is evicted from all records together, so they never disagree about it. Only one timestamp per origin
//! remains: the latest acceptance time of an evicted batch. That timestamp travels with the batches, so
//! `packetboat audit` never compares different clocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::{Epoch, WallTime};
use rusqlite::{Connection, params};

use super::sources::{OriginSeqRecordStats, SeqRecordRowInfo, read_evicted_until};
use super::{ANY_ORIGIN, SeqChunks, SeqRecordStore, SeqSetName, find_chunk_row_with_size};

const MIB: u64 = 1024 * 1024;
const MAX_BUDGET_BYTES: u64 = 64 * MIB;
/// The records may use the spool limit divided by this.
const SPOOL_LIMIT_DIVISOR: u64 = 8;
/// Budget for the newest checksums: about 250,000 batches. A lane has at most 51,200 in flight.
const MAX_RECENT_CHECKSUM_BYTES: u64 = 2 * MIB;
/// The newest checksums may use the records' budget divided by this.
const RECENT_BUDGET_DIVISOR: u64 = 4;

const MIN_BYTES_PER_SOURCE: u64 = 8 * 1024;
/// Trimming a source of this size takes a few milliseconds.
const MAX_BYTES_PER_SOURCE: u64 = 4 * MIB;

/// Limit on epochs across all sources. `/numbers.json` lists each of them.
const MAX_TOTAL_EPOCHS: usize = 4096;
const MIN_EPOCHS_PER_SOURCE: usize = 4;
const MAX_EPOCHS_PER_SOURCE: usize = 256;

/// Limit on `seen` rows across all sources. Each adds up to 1.4 kB to `/numbers.json`, of which a command reads at most
/// 64 MiB.
const MAX_TOTAL_ROWS: usize = 32 * 1024;
const MIN_ROWS_PER_SOURCE: usize = 16;
const MAX_ROWS_PER_SOURCE: usize = 4096;

/// This many of a source's latest epochs are evicted row by row. Earlier epochs are evicted whole.
const LIVE_EPOCHS: usize = 2;

/// The space budget for the records in a spool with this limit.
pub(super) fn record_budget_bytes(max_size_bytes: u64) -> u64 {
    MAX_BUDGET_BYTES.min(max_size_bytes / SPOOL_LIMIT_DIVISOR)
}

/// Maximum number of epochs per source, given the number of sources.
pub(crate) fn max_epochs_per_source(sources: usize) -> usize {
    (MAX_TOTAL_EPOCHS / sources.max(1)).clamp(MIN_EPOCHS_PER_SOURCE, MAX_EPOCHS_PER_SOURCE)
}

/// The limits of one source.
#[derive(Debug, Clone, Copy)]
struct DedupRecordQuota {
    epochs: usize,
    rows: usize,
    bytes: u64,
    /// A checksum is kept until this many bytes of checksums have been added across all sources.
    recent_bytes: u64,
}

impl SeqRecordStore {
    fn per_source_limits(&self) -> DedupRecordQuota {
        let sources = self.sources.iter().len().max(1);
        let recent_bytes = MAX_RECENT_CHECKSUM_BYTES.min(self.budget_bytes / RECENT_BUDGET_DIVISOR);

        // Subtract the recent budget twice, because a source is trimmed only some time after its checksums stop being
        // recent.
        let bytes = (self.budget_bytes - 2 * recent_bytes) / sources as u64;
        DedupRecordQuota {
            epochs: max_epochs_per_source(sources),
            rows: (MAX_TOTAL_ROWS / sources).clamp(MIN_ROWS_PER_SOURCE, MAX_ROWS_PER_SOURCE),
            bytes: bytes.clamp(MIN_BYTES_PER_SOURCE, MAX_BYTES_PER_SOURCE),
            recent_bytes,
        }
    }

    /// The sources that exceed their share, unless trimming them again would gain little.
    fn sources_to_trim(&self) -> impl Iterator<Item = (&Arc<str>, &OriginSeqRecordStats)> {
        let share = self.per_source_limits();
        self.sources.iter().filter(move |(_, source)| {
            let has_too_many_epochs = source.epochs.len() > share.epochs;
            let is_too_large = source.bytes > share.bytes;
            let has_grown = source.bytes > source.bytes_after_trim + source.bytes_after_trim / 8;
            let has_aged = self.checksum_growth - source.checksum_growth_at_trim > share.recent_bytes / 2;
            has_too_many_epochs || (is_too_large && (has_grown || has_aged))
        })
    }

    /// Whether [`Self::trim_to_budget`] has work to do.
    pub(crate) fn is_trim_due(&self) -> bool {
        self.sources_to_trim().next().is_some()
    }

    /// Trims the sources that exceed their share. Leaves some for the next call if there is much to read.
    pub(crate) fn trim_to_budget(&mut self, tx: &Connection) -> Result<(), rusqlite::Error> {
        let share = self.per_source_limits();

        let mut due_sources = Vec::new();
        let mut bytes_to_read = 0;
        for (name, source) in self.sources_to_trim() {
            if bytes_to_read >= MAX_BYTES_PER_SOURCE {
                break;
            }
            bytes_to_read += source.bytes;
            due_sources.push((Arc::clone(name), source.epochs.clone()));
        }

        // Trim to below the share, so that the next batch does not exceed it again.
        let target_bytes = share.bytes / 8 * 7;
        for (name, epochs) in due_sources {
            // Reset the sizes. Trimming recounts them.
            for &epoch in &epochs {
                self.sources.update_epoch_size(epoch, u64::MAX, 0);
            }

            // The checksums get the space that the sequence numbers leave.
            let remaining_epochs = self.trim_seqs(tx, &epochs, share)?;
            let seq_bytes = self.sources.get(&name).map_or(0, |source| source.bytes);
            self.trim_checksums(tx, &remaining_epochs, target_bytes.saturating_sub(seq_bytes), share)?;
            self.sources.on_source_trimmed(&name, self.checksum_growth);
        }
        Ok(())
    }

    /// Trims a source's sequence numbers to half its share. Returns the remaining epochs.
    fn trim_seqs(
        &mut self,
        tx: &Connection,
        epochs: &[Epoch],
        share: DedupRecordQuota,
    ) -> Result<Vec<Epoch>, rusqlite::Error> {
        let rows = SeqRecordRowInfo::read_seq_rows(tx, epochs)?;
        let max_bytes = share.bytes / 2;

        // The rows are sorted newest first, so the oldest rows exceed the limits.
        let mut remaining_epochs = Vec::new();
        let mut excess_rows = Vec::new();
        let mut bytes = 0;
        for (index, row) in rows.iter().enumerate() {
            self.sources.update_epoch_size(row.epoch, 0, row.bytes);
            if row.is_eviction_marker() {
                continue;
            }

            bytes += row.bytes;
            if bytes > max_bytes || index >= share.rows {
                excess_rows.push(row);
            } else if !remaining_epochs.contains(&row.epoch) {
                remaining_epochs.push(row.epoch);
            }
        }

        // Evict several epochs at a time, so that not every new epoch causes a scan of all rows.
        let target_epochs = share.epochs - share.epochs / 8;
        remaining_epochs.truncate(target_epochs);

        // Only the latest epochs may lose single rows. Any other epoch with an excess row is evicted whole.
        let live_epochs = remaining_epochs[..LIVE_EPOCHS.min(remaining_epochs.len())].to_vec();
        remaining_epochs
            .retain(|epoch| live_epochs.contains(epoch) || excess_rows.iter().all(|row| row.epoch != *epoch));

        for epoch in epochs.iter().filter(|epoch| !remaining_epochs.contains(epoch)) {
            self.evict_epoch(tx, *epoch)?;
        }

        excess_rows.retain(|row| live_epochs.contains(&row.epoch));
        self.evict_rows(tx, &excess_rows)?;
        Ok(remaining_epochs)
    }

    /// Evicts the oldest checksums of `epochs` beyond `max_bytes`, except for the recent ones.
    fn trim_checksums(
        &mut self,
        tx: &Connection,
        epochs: &[Epoch],
        max_bytes: u64,
        share: DedupRecordQuota,
    ) -> Result<(), rusqlite::Error> {
        let mut delete = tx.prepare_cached("DELETE FROM content WHERE epoch = ?1 AND chunk = ?2")?;
        let mut bytes = 0;
        for row in SeqRecordRowInfo::read_checksum_rows(tx, epochs)? {
            bytes += row.bytes;
            let is_recent = row.update_counter.unsigned_abs() + share.recent_bytes > self.checksum_growth;
            if bytes <= max_bytes || is_recent {
                self.sources.update_epoch_size(row.epoch, 0, row.bytes);
            } else {
                delete.execute(params![row.epoch.0, row.first])?;
            }
        }
        Ok(())
    }

    /// Deletes rows of `seen`, and records the highest evicted chunk per record and epoch.
    fn evict_rows(&mut self, tx: &Connection, rows: &[&SeqRecordRowInfo]) -> Result<(), rusqlite::Error> {
        let mut highest_chunks: BTreeMap<(&str, Epoch), u64> = BTreeMap::new();
        for row in rows {
            tx.prepare_cached("DELETE FROM seen WHERE epoch = ?1 AND record = ?2 AND first = ?3")?
                .execute(params![row.epoch.0, row.record, row.first])?;
            self.sources.update_epoch_size(row.epoch, row.bytes, 0);

            let record = match SeqSetName::parse(&row.record) {
                SeqSetName::NoChecksum => continue,
                SeqSetName::EvictedFrom(record) => record,
                _ => &row.record,
            };
            let last = highest_chunks.entry((record, row.epoch)).or_default();
            *last = row.last.max(*last);
        }

        for ((record, epoch), last) in highest_chunks {
            let marker_name = SeqSetName::EvictedFrom(record).to_string();
            let (marker_end, replaced_bytes) = match find_chunk_row_with_size(tx, &marker_name, epoch, 0)? {
                Some((old_marker, bytes)) => (last.max(old_marker.last), bytes),
                None => (last, 0),
            };
            self.write_row(tx, &marker_name, epoch, &SeqChunks::new_complete(0, marker_end), replaced_bytes)?;
        }
        Ok(())
    }

    fn evict_epoch(&mut self, tx: &Connection, epoch: Epoch) -> Result<(), rusqlite::Error> {
        for sql in [
            "DELETE FROM seen WHERE epoch = ?1",
            "DELETE FROM content WHERE epoch = ?1",
            "DELETE FROM lost WHERE epoch = ?1",
        ] {
            tx.prepare_cached(sql)?.execute([epoch.0])?;
        }

        let Some(metadata) = self.sources.remove_epoch(epoch) else {
            return Ok(());
        };
        if let Some(accepted_at) = metadata.accepted_at {
            record_seq_eviction(tx, &metadata.source, accepted_at.last)?;
        }
        Ok(())
    }

    /// The sources that belong to none of `nodes`.
    pub(crate) fn sources_excluding_nodes(&self, nodes: &[String]) -> Vec<Arc<str>> {
        let is_obsolete = |name: &&Arc<str>| match SeqSetName::parse(name) {
            SeqSetName::Origin(node) | SeqSetName::Via(node) | SeqSetName::ProcessedFrom(node) => {
                nodes.iter().all(|known_node| known_node != node)
            }
            SeqSetName::SentTo(_) => false,
            _ => true,
        };
        self.sources
            .iter()
            .map(|(name, _)| name)
            .filter(is_obsolete)
            .cloned()
            .collect()
    }

    /// Evicts all of a source's records, including its name.
    pub(crate) fn evict_source(&mut self, tx: &Connection, name: &str) -> Result<(), rusqlite::Error> {
        let epochs = self
            .sources
            .get(name)
            .map(|source| source.epochs.clone())
            .unwrap_or_default();
        for epoch in epochs {
            self.evict_epoch(tx, epoch)?;
        }

        if let Some(until) = read_evicted_until(tx, name)? {
            tx.execute("DELETE FROM forgotten WHERE origin = ?1", [name])?;
            record_seq_eviction(tx, ANY_ORIGIN, until)?;
        }
        Ok(())
    }

    /// Records that part of the records was lost to corruption, so nothing can be proven about the sequence numbers up
    /// to now.
    pub(crate) fn mark_all_incomplete(tx: &Connection) -> Result<(), rusqlite::Error> {
        tx.execute("DELETE FROM content WHERE epoch NOT IN (SELECT epoch FROM seen)", [])?;
        let mut seen = Self::load(tx, u64::MAX)?;

        let highest_chunks: Vec<(Epoch, u64)> = tx
            .prepare("SELECT epoch, max(last) FROM seen GROUP BY epoch")?
            .query_map([], |row| Ok((Epoch(row.get(0)?), row.get(1)?)))?
            .collect::<Result<_, _>>()?;
        let marker_name = SeqSetName::EvictedFrom("").to_string();
        for (epoch, last) in highest_chunks {
            seen.write_row(tx, &marker_name, epoch, &SeqChunks::new_complete(0, last), 0)?;
        }

        record_seq_eviction(tx, ANY_ORIGIN, accept_time_upper_bound(tx)?)
    }

    /// Deletes rows with impossible values that were copied from a corrupt file. Returns whether there were any.
    pub(crate) fn delete_invalid_rows(tx: &Connection) -> Result<bool, rusqlite::Error> {
        tx.execute("DELETE FROM content WHERE min(chunk, grown) < 0", [])?;
        let deleted_rows =
            tx.execute("DELETE FROM seen WHERE min(first, last, checksum) < 0 OR length(epoch) <> 16", [])?;
        Ok(deleted_rows > 0)
    }
}

/// Records that entries were evicted for batches of `source` that were accepted up to `until`.
pub(crate) fn record_seq_eviction(
    tx: &Connection,
    source: &str,
    until: WallTime,
) -> Result<(), rusqlite::Error> {
    let origin = if SeqSetName::parse(source).has_unexpected_origin() {
        ANY_ORIGIN
    } else {
        source
    };
    let sql = "INSERT INTO forgotten VALUES (?1, ?2) ON CONFLICT DO UPDATE SET until_ms = max(until_ms, ?2)";
    tx.prepare_cached(sql)?.execute(params![origin, until.0])?;
    Ok(())
}

/// An upper bound for the unknown acceptance time of a batch that has already arrived. Allows for an hour of clock skew
/// at the origin.
pub(crate) fn accept_time_upper_bound(db: &Connection) -> Result<WallTime, rusqlite::Error> {
    db.query_row("SELECT unixepoch('now', '+1 hour') * 1000", [], |row| row.get(0).map(WallTime))
}
