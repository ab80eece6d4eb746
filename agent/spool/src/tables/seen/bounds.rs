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

use forwarder::{Epoch, Wall};
use rusqlite::{Connection, params};

use super::sources::{Source, StoredRow, forgotten_until};
use super::{ANY_ORIGIN, Chunks, Record, SeenBatches, find};

const MIB: u64 = 1024 * 1024;
const ROOM_BYTES_MAX: u64 = 64 * MIB;
/// Budget for the newest checksums: about 250,000 batches. A lane has at most 51,200 in flight.
const RECENT_BYTES_MAX: u64 = 2 * MIB;
const SHARE_BYTES_MIN: u64 = 8 * 1024;
/// Trimming a source of this size takes a few milliseconds.
const SHARE_BYTES_MAX: u64 = 4 * MIB;
/// Limit on epochs across all sources. `/numbers.json` lists each of them.
const EPOCHS_IN_ALL: usize = 4096;
/// Limit on `seen` rows across all sources. Each adds up to 1.4 kB to `/numbers.json`, of which a command reads at most
/// 64 MiB.
const ROWS_IN_ALL: usize = 32 * 1024;
/// This many of a source's latest epochs are evicted row by row. Earlier epochs are evicted whole.
const EPOCHS_LIVE: usize = 2;

/// The space budget for the records in a spool with this limit.
pub(super) fn room_bytes(max_size_bytes: u64) -> u64 {
    ROOM_BYTES_MAX.min(max_size_bytes / 8)
}

/// Maximum number of epochs per source, given the number of sources.
pub(crate) fn epochs_max(sources: usize) -> usize {
    (EPOCHS_IN_ALL / sources.max(1)).clamp(4, 256)
}

/// The limits of one source.
#[derive(Debug, Clone, Copy)]
struct Share {
    epochs: usize,
    rows: usize,
    bytes: u64,
    /// A checksum is kept until this many bytes of checksums have been added across all sources.
    recent_bytes: u64,
}

impl SeenBatches {
    fn share(&self) -> Share {
        let (sources, recent_bytes) =
            (self.sources.all().len().max(1), RECENT_BYTES_MAX.min(self.room_bytes / 4));
        // Subtract the recent budget twice, because a source is trimmed only some time after its checksums stop being
        // recent.
        let bytes = (self.room_bytes - 2 * recent_bytes) / sources as u64;
        Share {
            epochs: epochs_max(sources),
            rows: (ROWS_IN_ALL / sources).clamp(16, 4096),
            bytes: bytes.clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX),
            recent_bytes,
        }
    }

    /// The sources that exceed their share, unless trimming them again would gain little.
    fn due(&self) -> impl Iterator<Item = (&Arc<str>, &Source)> {
        let share = self.share();
        self.sources.all().filter(move |(_, source)| {
            let has_grown = source.bytes > source.trimmed_bytes + source.trimmed_bytes / 8;
            let has_aged = self.content_growth - source.trimmed_at > share.recent_bytes / 2;
            source.epochs.len() > share.epochs || source.bytes > share.bytes && (has_grown || has_aged)
        })
    }

    /// Whether [`Self::trim`] has work to do.
    pub(crate) fn is_trim_due(&self) -> bool {
        self.due().next().is_some()
    }

    /// Trims the sources that exceed their share. Leaves some for the next call if there is much to read.
    pub(crate) fn trim(&mut self, tx: &Connection) -> Result<(), rusqlite::Error> {
        let (share, mut bytes) = (self.share(), 0);
        let due = self.due().take_while(|(_, source)| {
            bytes += source.bytes;
            bytes - source.bytes < SHARE_BYTES_MAX
        });
        let due: Vec<_> = due.map(|(name, source)| (Arc::clone(name), source.epochs.clone())).collect();
        for (name, epochs) in due {
            // Reset the sizes. Trimming recounts them.
            epochs.iter().for_each(|epoch| self.sources.resize(*epoch, u64::MAX, 0));
            let epochs = self.trim_numbers(tx, &epochs, share)?;
            let numbers_bytes = self.sources.get(&name).map_or(0, |source| source.bytes);
            self.trim_contents(tx, &epochs, (share.bytes / 8 * 7).saturating_sub(numbers_bytes), share)?;
            self.sources.trimmed(&name, self.content_growth);
        }
        Ok(())
    }

    /// Trims a source's sequence numbers to half its share. Returns the remaining epochs.
    fn trim_numbers(
        &mut self,
        tx: &Connection,
        epochs: &[Epoch],
        share: Share,
    ) -> Result<Vec<Epoch>, rusqlite::Error> {
        let rows = StoredRow::numbers(tx, epochs)?;
        let (mut kept, mut old, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (place, row) in rows.iter().enumerate() {
            self.sources.resize(row.epoch, 0, row.bytes);
            if row.is_note() {
                continue;
            }
            bytes += row.bytes;
            if bytes > share.bytes / 2 || place >= share.rows {
                old.push(row);
            } else if !kept.contains(&row.epoch) {
                kept.push(row.epoch);
            }
        }
        // Evict several epochs at a time, so that not every new epoch causes a scan of all rows.
        kept.truncate(share.epochs - share.epochs / 8);
        let live = kept[..EPOCHS_LIVE.min(kept.len())].to_vec();
        kept.retain(|epoch| live.contains(epoch) || old.iter().all(|row| row.epoch != *epoch));
        for epoch in epochs.iter().filter(|epoch| !kept.contains(epoch)) {
            self.forget_epoch(tx, *epoch)?;
        }
        old.retain(|row| live.contains(&row.epoch));
        self.forget_rows(tx, &old)?;
        Ok(kept)
    }

    fn trim_contents(
        &mut self,
        tx: &Connection,
        epochs: &[Epoch],
        bytes_max: u64,
        share: Share,
    ) -> Result<(), rusqlite::Error> {
        let mut delete = tx.prepare_cached("DELETE FROM content WHERE epoch = ?1 AND chunk = ?2")?;
        let mut bytes = 0;
        for row in StoredRow::contents(tx, epochs)? {
            bytes += row.bytes;
            if bytes <= bytes_max || row.grown.unsigned_abs() + share.recent_bytes > self.content_growth {
                self.sources.resize(row.epoch, 0, row.bytes);
            } else {
                delete.execute(params![row.epoch.0, row.first])?;
            }
        }
        Ok(())
    }

    /// Deletes rows of `seen`, and records the highest evicted chunk per record and epoch.
    fn forget_rows(&mut self, tx: &Connection, rows: &[&StoredRow]) -> Result<(), rusqlite::Error> {
        let mut reached: BTreeMap<(&str, Epoch), u64> = BTreeMap::new();
        for row in rows {
            tx.prepare_cached("DELETE FROM seen WHERE epoch = ?1 AND record = ?2 AND first = ?3")?
                .execute(params![row.epoch.0, row.record, row.first])?;
            self.sources.resize(row.epoch, row.bytes, 0);
            let record = match Record::of(&row.record) {
                Record::Unchecked => continue,
                Record::Forgotten(record) => record,
                _ => &row.record,
            };
            let last = reached.entry((record, row.epoch)).or_default();
            *last = row.last.max(*last);
        }
        for ((record, epoch), last) in reached {
            let note = Record::Forgotten(record).to_string();
            let (before, bytes) =
                find(tx, &note, epoch, 0)?.map_or((0, 0), |(note, bytes)| (note.last, bytes));
            self.write(tx, &note, epoch, &Chunks::complete(0, last.max(before)), bytes)?;
        }
        Ok(())
    }

    fn forget_epoch(&mut self, tx: &Connection, epoch: Epoch) -> Result<(), rusqlite::Error> {
        for sql in [
            "DELETE FROM seen WHERE epoch = ?1",
            "DELETE FROM content WHERE epoch = ?1",
            "DELETE FROM lost WHERE epoch = ?1",
        ] {
            tx.prepare_cached(sql)?.execute([epoch.0])?;
        }
        let Some(facts) = self.sources.remove(epoch) else { return Ok(()) };
        facts.accepted_at.map_or(Ok(()), |at| note_forgotten(tx, &facts.source, at.last))
    }

    /// The sources that belong to none of `nodes`.
    pub(crate) fn sources_besides(&self, nodes: &[String]) -> Vec<Arc<str>> {
        let is_gone = |name: &&Arc<str>| match Record::of(name) {
            Record::Origin(node) | Record::Via(node) | Record::Redeemed(node) => {
                nodes.iter().all(|it| it != node)
            }
            Record::Issued(_) => false,
            _ => true,
        };
        self.sources.all().map(|(name, _)| name).filter(is_gone).cloned().collect()
    }

    /// Evicts all of a source's records, including its name.
    pub(crate) fn forget_source(&mut self, tx: &Connection, name: &str) -> Result<(), rusqlite::Error> {
        for epoch in self.sources.get(name).map(|source| source.epochs.clone()).unwrap_or_default() {
            self.forget_epoch(tx, epoch)?;
        }
        if let Some(until) = forgotten_until(tx, name)? {
            tx.execute("DELETE FROM forgotten WHERE origin = ?1", [name])?;
            note_forgotten(tx, ANY_ORIGIN, until)?;
        }
        Ok(())
    }

    /// Records that part of the records was lost to corruption, so nothing can be proven about the sequence numbers up
    /// to now.
    pub(crate) fn forget_all(tx: &Connection) -> Result<(), rusqlite::Error> {
        tx.execute("DELETE FROM content WHERE epoch NOT IN (SELECT epoch FROM seen)", [])?;
        let mut seen = Self::count(tx, u64::MAX)?;
        let mut last = tx.prepare("SELECT epoch, max(last) FROM seen GROUP BY epoch")?;
        let last = last.query_map([], |row| Ok((Epoch(row.get(0)?), row.get::<_, u64>(1)?)))?;
        for (epoch, last) in last.collect::<Result<Vec<_>, _>>()? {
            seen.write(tx, &Record::Forgotten("").to_string(), epoch, &Chunks::complete(0, last), 0)?;
        }
        note_forgotten(tx, ANY_ORIGIN, latest_possible(tx)?)
    }

    /// Deletes rows with impossible values that were copied from a corrupt file. Returns whether there were any.
    pub(crate) fn delete_nonsense(tx: &Connection) -> Result<bool, rusqlite::Error> {
        tx.execute("DELETE FROM content WHERE min(chunk, grown) < 0", [])?;
        Ok(tx.execute("DELETE FROM seen WHERE min(first, last, checksum) < 0 OR length(epoch) <> 16", [])?
            > 0)
    }
}

/// Records that entries were evicted for batches of `source` that were accepted up to `until`.
pub(crate) fn note_forgotten(tx: &Connection, source: &str, until: Wall) -> Result<(), rusqlite::Error> {
    let origin = if Record::of(source).is_via() { ANY_ORIGIN } else { source };
    let sql = "INSERT INTO forgotten VALUES (?1, ?2) ON CONFLICT DO UPDATE SET until_ms = max(until_ms, ?2)";
    tx.prepare_cached(sql)?.execute(params![origin, until.0]).map(drop)
}

/// An upper bound for the unknown acceptance time of a batch that has already arrived. Allows for an hour of clock skew
/// at the origin.
pub(crate) fn latest_possible(db: &Connection) -> Result<Wall, rusqlite::Error> {
    db.query_row("SELECT unixepoch('now', '+1 hour') * 1000", [], |row| row.get(0).map(Wall))
}
