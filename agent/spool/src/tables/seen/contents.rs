//! The checksums of the batches that came from other nodes.
//!
//! A machine that is restored from a memory snapshot unknowingly reuses sequence numbers for different lines. Its clock
//! may be rolled back too, so only the content distinguishes such a batch from a duplicate.

use forwarder::Epoch;
use forwarder::source::subscription;
use rusqlite::{Connection, OptionalExtension, params};

use crate::Number;

/// Sequence numbers per row.
const CHUNK: u64 = 64;
/// An entry is the lowest byte of the sequence number, followed by the checksum.
const ENTRY_BYTES: usize = 5;
/// A row keeps this many of its newest entries. A longer row would need a page of its own.
const ENTRIES_MAX: usize = 192;

/// Estimates the file space of a row with `length` bytes of entries.
pub(super) fn row_bytes(length: usize) -> u64 {
    if length == 0 { 0 } else { (length as u64 + 34) * 3 / 2 }
}

/// Whether a batch with this sequence number and checksum was seen before.
pub(super) fn has(db: &Connection, number: &Number, content: u32) -> Result<bool, rusqlite::Error> {
    Ok(read(db, number.epoch, number.seq)?.as_chunks().0.contains(&entry(number.seq, content)))
}

pub(super) fn share_a_row(one: &subscription::BatchId, other: &subscription::BatchId) -> bool {
    (one.epoch, one.seq / CHUNK) == (other.epoch, other.seq / CHUNK)
}

/// Adds the checksums of `batches`, which [share a row](share_a_row). Returns the bytes by which the table grows.
pub(super) fn add(
    tx: &Connection,
    batches: &[subscription::BatchId],
    grown: u64,
) -> Result<u64, rusqlite::Error> {
    let Some(&subscription::BatchId { epoch, seq, .. }) = batches.first() else { return Ok(0) };
    let mut entries = read(tx, epoch, seq)?;
    let before = row_bytes(entries.len());
    for new in batches.iter().map(|batch| entry(batch.seq, batch.checksum)) {
        if !entries.as_chunks().0.contains(&new) {
            entries.extend(new);
        }
    }
    let entries = &entries[entries.len().saturating_sub(ENTRIES_MAX * ENTRY_BYTES)..];
    tx.prepare_cached(
        "INSERT OR REPLACE INTO content (epoch, chunk, grown, entries) VALUES (?1, ?2, ?3, ?4)",
    )?
    .execute(params![epoch.0, seq / CHUNK, grown, entries])?;
    Ok(row_bytes(entries.len()).saturating_sub(before))
}

/// Calls `show` with the origin and the batches of each row, oldest first.
pub(crate) fn each_batch(
    db: &Connection,
    mut show: impl FnMut(&str, &[subscription::BatchId]),
) -> Result<(), rusqlite::Error> {
    // Origin records are the only records without a space in their name.
    let mut rows = db.prepare(
        "SELECT epoch, chunk, entries, (SELECT record FROM seen WHERE epoch = content.epoch AND record NOT LIKE '% %')
         FROM content ORDER BY grown",
    )?;
    let mut rows = rows.query([])?;
    while let Some(row) = rows.next()? {
        let (epoch, first) = (Epoch(row.get(0)?), row.get::<_, u64>(1)?.wrapping_mul(CHUNK));
        let id = |&[low, checksum @ ..]: &[u8; ENTRY_BYTES]| subscription::BatchId {
            epoch,
            seq: first + u64::from(low) % CHUNK,
            checksum: u32::from_le_bytes(checksum),
        };
        if let Some(origin) = row.get_ref(3)?.as_str_or_null()? {
            show(origin, &Vec::from_iter(row.get_ref(2)?.as_blob()?.as_chunks().0.iter().map(id)));
        }
    }
    Ok(())
}

fn entry(seq: u64, content: u32) -> [u8; ENTRY_BYTES] {
    let mut entry = [seq.to_le_bytes()[0]; ENTRY_BYTES];
    entry[1..].copy_from_slice(&content.to_le_bytes());
    entry
}

fn read(db: &Connection, epoch: Epoch, seq: u64) -> Result<Vec<u8>, rusqlite::Error> {
    let mut read = db.prepare_cached("SELECT entries FROM content WHERE epoch = ?1 AND chunk = ?2")?;
    let entries = read.query_row(params![epoch.0, seq / CHUNK], |row| row.get(0));
    Ok(entries.optional()?.unwrap_or_default())
}
