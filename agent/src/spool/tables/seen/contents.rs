//! The checksums of the batches that came from other nodes.
//!
//! A machine that returns to a snapshot with its memory gives the same numbers to other lines, and cannot know it. Its
//! clock may return too. So only the content tells such a batch from a duplicate.

use rusqlite::{Connection, OptionalExtension, params};

use crate::spool::Number;

/// Numbers that share a row.
const CHUNK: u64 = 64;
/// The lowest byte of a number, and its checksum.
const ENTRY_BYTES: usize = 5;
/// A row keeps this many of its newest entries. A longer row would need a page of its own.
const ENTRIES_MAX: usize = 192;

/// Estimates the bytes of the file that a row with `length` bytes of entries takes.
pub(super) fn row_bytes(length: usize) -> u64 {
    if length == 0 { 0 } else { (length as u64 + 34) * 3 / 2 }
}

/// Whether a batch with this number and this checksum came before.
pub(super) fn has(db: &Connection, number: &Number, content: u32) -> Result<bool, rusqlite::Error> {
    Ok(read(db, number)?.as_chunks().0.contains(&entry(number, content)))
}

/// Adds the checksum of a batch. Returns the bytes by which the table grows.
pub(super) fn add(
    tx: &Connection,
    number: &Number,
    content: u32,
    grown: u64,
) -> Result<u64, rusqlite::Error> {
    let mut entries = read(tx, number)?;
    let before = row_bytes(entries.len());
    entries.extend(entry(number, content));
    let entries = &entries[entries.len().saturating_sub(ENTRIES_MAX * ENTRY_BYTES)..];
    tx.prepare_cached(
        "INSERT OR REPLACE INTO content (epoch, chunk, grown, entries) VALUES (?1, ?2, ?3, ?4)",
    )?
    .execute(params![number.epoch.0, number.seq / CHUNK, grown, entries])?;
    Ok(row_bytes(entries.len()).saturating_sub(before))
}

fn entry(number: &Number, content: u32) -> [u8; ENTRY_BYTES] {
    let mut entry = [number.seq.to_le_bytes()[0]; ENTRY_BYTES];
    entry[1..].copy_from_slice(&content.to_le_bytes());
    entry
}

fn read(db: &Connection, number: &Number) -> Result<Vec<u8>, rusqlite::Error> {
    let mut read = db.prepare_cached("SELECT entries FROM content WHERE epoch = ?1 AND chunk = ?2")?;
    let entries = read.query_row(params![number.epoch.0, number.seq / CHUNK], |row| row.get(0));
    Ok(entries.optional()?.unwrap_or_default())
}
