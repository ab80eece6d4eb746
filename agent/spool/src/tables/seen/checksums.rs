//! The checksums of the batches that came from other nodes.
//!
//! A machine that is restored from a memory snapshot unknowingly reuses sequence numbers for different lines. Its clock
//! may be rolled back too, so only the content distinguishes such a batch from a duplicate.

use forwarder::Epoch;
use forwarder::source::subscription;
use rusqlite::{Connection, OptionalExtension, params};

use crate::GlobalBatchId;

/// Sequence numbers per row.
const SEQS_PER_ROW: u64 = 64;
/// An entry is the lowest byte of the sequence number, followed by the checksum.
const ENTRY_BYTES: usize = 5;
/// A row keeps this many of its newest entries. A longer row would need a page of its own.
const MAX_ENTRIES_PER_ROW: usize = 192;

/// Estimates the file space of a row with `length` bytes of entries.
pub(super) fn estimate_row_bytes(length: usize) -> u64 {
    const ROW_OVERHEAD_BYTES: u64 = 34;

    if length == 0 {
        return 0;
    }
    (length as u64 + ROW_OVERHEAD_BYTES) * 3 / 2
}

/// Whether a batch with this sequence number and checksum was seen before.
pub(super) fn has_checksum(
    db: &Connection,
    batch_id: &GlobalBatchId,
    checksum: u32,
) -> Result<bool, rusqlite::Error> {
    let entries = read_checksum_row(db, batch_id.epoch, batch_id.seq)?;
    Ok(contains_entry(&entries, encode_entry(batch_id.seq, checksum)))
}

pub(super) fn is_in_same_row(batch: &subscription::DedupKey, other: &subscription::DedupKey) -> bool {
    batch.epoch == other.epoch && batch.seq / SEQS_PER_ROW == other.seq / SEQS_PER_ROW
}

/// Adds the checksums of `batches`, which [share a row](is_in_same_row). Returns the bytes by which the table grows.
pub(super) fn add_checksums_to_row(
    tx: &Connection,
    batches: &[subscription::DedupKey],
    growth_counter: u64,
) -> Result<u64, rusqlite::Error> {
    let Some(&subscription::DedupKey { epoch, seq, .. }) = batches.first() else {
        return Ok(0);
    };
    let mut entries = read_checksum_row(tx, epoch, seq)?;
    let old_bytes = estimate_row_bytes(entries.len());

    for batch in batches {
        let new_entry = encode_entry(batch.seq, batch.checksum);
        if !contains_entry(&entries, new_entry) {
            entries.extend(new_entry);
        }
    }
    let excess_bytes = entries.len().saturating_sub(MAX_ENTRIES_PER_ROW * ENTRY_BYTES);
    let entries = &entries[excess_bytes..];

    tx.prepare_cached(
        "INSERT OR REPLACE INTO content (epoch, chunk, grown, entries) VALUES (?1, ?2, ?3, ?4)",
    )?
    .execute(params![epoch.0, seq / SEQS_PER_ROW, growth_counter, entries])?;
    Ok(estimate_row_bytes(entries.len()).saturating_sub(old_bytes))
}

/// Calls `visit` with the origin and the batches of each row, oldest first.
pub(crate) fn visit_dedup_keys(
    db: &Connection,
    mut visit: impl FnMut(&str, &[subscription::DedupKey]),
) -> Result<(), rusqlite::Error> {
    // Origin records are the only records without a space in their name.
    let mut statement = db.prepare(
        "SELECT epoch, chunk, entries, (SELECT record FROM seen WHERE epoch = content.epoch AND record NOT LIKE '% %')
         FROM content ORDER BY grown",
    )?;
    let mut rows = statement.query([])?;

    while let Some(row) = rows.next()? {
        let epoch = Epoch(row.get(0)?);
        let first_seq = row.get::<_, u64>(1)?.wrapping_mul(SEQS_PER_ROW);
        let Some(origin) = row.get_ref(3)?.as_str_or_null()? else {
            continue;
        };

        let (entries, _) = row.get_ref(2)?.as_blob()?.as_chunks();
        let batches: Vec<_> = entries
            .iter()
            .map(|&entry| decode_entry(entry, epoch, first_seq))
            .collect();
        visit(origin, &batches);
    }
    Ok(())
}

fn encode_entry(seq: u64, checksum: u32) -> [u8; ENTRY_BYTES] {
    let mut entry = [0; ENTRY_BYTES];
    entry[0] = seq.to_le_bytes()[0];
    entry[1..].copy_from_slice(&checksum.to_le_bytes());
    entry
}

/// Decodes an entry of the row that starts at `first_seq`.
fn decode_entry(entry: [u8; ENTRY_BYTES], epoch: Epoch, first_seq: u64) -> subscription::DedupKey {
    let [low_seq_byte, checksum @ ..] = entry;
    subscription::DedupKey {
        epoch,
        seq: first_seq + u64::from(low_seq_byte) % SEQS_PER_ROW,
        checksum: u32::from_le_bytes(checksum),
    }
}

fn contains_entry(entries: &[u8], entry: [u8; ENTRY_BYTES]) -> bool {
    let (entries, _) = entries.as_chunks();
    entries.contains(&entry)
}

fn read_checksum_row(db: &Connection, epoch: Epoch, seq: u64) -> Result<Vec<u8>, rusqlite::Error> {
    let mut statement = db.prepare_cached("SELECT entries FROM content WHERE epoch = ?1 AND chunk = ?2")?;
    let entries = statement.query_row(params![epoch.0, seq / SEQS_PER_ROW], |row| row.get(0));
    Ok(entries.optional()?.unwrap_or_default())
}
