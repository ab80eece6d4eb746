//! Copies the readable part of a corrupt spool into its replacement: every intact batch, and the dead letters.
//!
//! `file/corrupt.rs` copies the small tables and records the corrupt file's name in the new file. The agent then starts
//! serving while a [`SalvageJob`] copies the batches in slices. Each transaction records its progress, so a crash loses
//! nothing. Batches keep their ids, which preserves their order and keeps leases valid. If a batch's deliveries are
//! unreadable, it is queued again for every matching link, because a duplicate is harmless and a loss is not. Batches
//! that are only held are skipped: the next hops already have them, and they must not delay the backlog.
//!
//! A corrupt page loses only the lines that it contains. `file/interior_pages.rs` rebuilds interior B-tree pages, and
//! `body` reconstructs a corrupt batch row. Compacted batches are the exception: a corrupt segment loses the rest of
//! its block, and a corrupt row loses its batch.
//!
//! During a salvage, the `salvage` account counts the batches that are not copied yet as part of the backlog. Whatever
//! remains in it at the end is lost, and `balance` counts it as dropped.

pub(super) mod balance;
mod batch;
mod body;
mod context;
pub(super) mod corrupt_wal;
mod cursor;
mod routing;
pub(crate) mod steps;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::{Epoch, TimeRange, WallTime};
use rusqlite::{Connection, Transaction};

use crate::file;
use crate::ids::{BatchRowId, LinkRowId};
use crate::salvage::balance::balance_tallies;
use crate::sqlite::{self, is_constraint_violation};
use crate::tables::bodies::BatchBodyReader;
use crate::tables::salvage::batch_row::SalvagedBatchRow;
use crate::tables::salvage::progress::{self, SalvageTotals, UnfinishedSalvage};
use crate::tables::tally::{self, TallyChanges};
use batch::{
    CopiedBatchInfo, CorruptRowError, SalvagedBatch, is_kept_only_for_replay, read_batch_to_salvage,
};
use body::SalvageSeqAllocator;
use context::{LinkWithConfig, SalvageContext};
use cursor::SalvageCursor;

/// A slice ends after this many bytes of bodies.
pub(super) const MAX_SLICE_BYTES: u64 = 1024 * 1024;
/// A slice also ends after this many ids, readable or not. Tests use short slices, so that there are many.
const MAX_IDS_PER_SLICE: usize = if cfg!(test) { 3 } else { 1024 };

/// A corrupt file whose batches are being copied.
pub(super) struct SalvageJob {
    path: PathBuf,
    name: String,
    /// Opened before the first slice.
    corrupt_db: Option<Connection>,
    bodies: BatchBodyReader,
    cursor: SalvageCursor,
    /// The epoch for batches whose identity cannot be read.
    epoch: Epoch,
}

/// The result of one transaction.
pub(super) struct SalvageSlice {
    cursor: SalvageCursor,
    /// Each link, with the range of copied batches that are queued for it.
    pub(super) queued_ranges: Vec<(LinkRowId, RangeInclusive<BatchRowId>)>,
    /// Reasons for which copied batches are set aside, each with its link.
    pub(super) set_aside: Vec<(LinkRowId, String)>,
    bytes: u64,
    /// `None` while the file has more to copy.
    pub(super) final_totals: Option<SalvageTotals>,
}

impl SalvageJob {
    /// The unfinished salvages that are recorded in the file `db` in `dir`.
    pub(super) fn load_unfinished(db: &Connection, dir: &Path) -> Result<Vec<Self>, rusqlite::Error> {
        let mut salvages = Vec::new();
        for UnfinishedSalvage { name, last_processed_id: after, max_id, epoch } in
            progress::read_unfinished(db)?
        {
            salvages.push(Self {
                path: dir.join(&name),
                name,
                corrupt_db: None,
                bodies: BatchBodyReader::default(),
                cursor: SalvageCursor::new(after, max_id),
                epoch,
            });
        }
        Ok(salvages)
    }

    /// The path of the corrupt file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the corrupt file to free space on a full disk. Everything readable must already have been copied.
    pub(super) fn delete_file(self) {
        drop(self.corrupt_db);
        for suffix in ["", "-wal", "-shm"] {
            // If this fails, the operator can still delete the file.
            drop(fs::remove_file(sqlite::with_suffix(&self.path, suffix)));
        }
    }

    /// The highest id that a batch in the corrupt file may have.
    pub(super) fn max_batch_id(&self) -> BatchRowId {
        self.cursor.max_id
    }

    /// Whether one of `rows` may still have to be copied.
    pub(super) fn has_uncopied_rows_in(&self, rows: &RangeInclusive<BatchRowId>) -> bool {
        *rows.end() > self.cursor.last_visited_id && *rows.start() <= self.cursor.max_id
    }

    /// Opens the corrupt file before a slice is copied. On error, the caller retries later. If the file was deleted,
    /// there is nothing more to copy.
    pub(super) fn open_file(&mut self) -> Result<(), rusqlite::Error> {
        if self.corrupt_db.is_none() && self.path.exists() {
            self.corrupt_db = Some(file::corrupt::open_corrupt_database(&self.path)?);
        }
        Ok(())
    }

    /// Copies the next batches in transaction `tx`. A batch with unreadable deliveries is queued for the `links` that
    /// carry its queue. Call [`SalvageJob::on_slice_committed`] after the commit.
    pub(super) fn copy_slice(
        &mut self,
        tx: &Transaction<'_>,
        links: &[LinkWithConfig<'_>],
        now: WallTime,
    ) -> Result<SalvageSlice, rusqlite::Error> {
        let mut slice = SalvageSlice {
            cursor: self.cursor,
            queued_ranges: Vec::new(),
            set_aside: Vec::new(),
            bytes: 0,
            final_totals: None,
        };
        let mut totals = SalvageTotals::default();
        let mut tallies = TallyChanges::default();
        let mut new_seqs = SalvageSeqAllocator::new(self.epoch, self.cursor.last_visited_id);
        let mut is_finished = false;

        for _ in 0..MAX_IDS_PER_SLICE {
            let Some(corrupt_db) = &self.corrupt_db else {
                is_finished = true;
                break;
            };
            let Some(id) = slice.cursor.advance(corrupt_db) else {
                is_finished = true;
                break;
            };

            let context = SalvageContext { corrupt_db, new_db: tx, links, salvage_epoch: self.epoch };
            if is_kept_only_for_replay(context, id) {
                continue;
            }

            let mut read_result = read_batch_to_salvage(corrupt_db, id, &mut self.bodies);
            let is_row_missing = matches!(read_result, Ok(None) | Err(CorruptRowError));
            // The corrupt file has no batch above `max_id`, so a higher id was read from a corrupt page. New batches
            // are numbered after `max_id`, so that id may already be in use in the new file.
            let is_valid_id = id <= self.cursor.max_id;
            if is_row_missing
                && is_valid_id
                && let Some(batch) =
                    SalvagedBatchRow::reconstruct_from_body(corrupt_db, id, &mut new_seqs, now)
            {
                read_result = Ok(Some(batch));
            }

            match read_result {
                Ok(Some(SalvagedBatch::Intact(row, body))) => {
                    match row.copy_to_new_file(&body, context, &mut tallies) {
                        Ok(batch) => {
                            totals.batches += 1;
                            totals.lines += batch.lines;
                            totals.extend_accepted_period(batch.accepted_at);
                            slice.add_batch(id, batch);
                        }
                        Err(error) if is_constraint_violation(&error) => totals.unreadable_batches += 1,
                        Err(error) => return Err(error),
                    }
                }
                Ok(Some(SalvagedBatch::CorruptBody(row))) => {
                    totals.unreadable_batches += 1;
                    slice.bytes += row.stored_bytes();
                    match row.record_loss(context, &mut tallies, now) {
                        Ok(lines) => totals.lost_lines += lines,
                        Err(error) if is_constraint_violation(&error) => totals.unreadable_batches += 1,
                        Err(error) => return Err(error),
                    }
                }
                Ok(None) => {}
                Err(CorruptRowError) => totals.unreadable_batches += 1,
            }

            if slice.bytes >= MAX_SLICE_BYTES {
                break;
            }
        }

        tallies.write(tx)?;
        let file_totals = progress::record_progress(tx, &self.name, slice.cursor.last_visited_id, totals)?;
        if is_finished {
            slice.final_totals = Some(finish_salvage(tx, &self.name, file_totals, now)?);
        }
        Ok(slice)
    }

    /// Records that `slice` is committed.
    pub(super) fn on_slice_committed(&mut self, slice: &SalvageSlice) {
        self.cursor = slice.cursor;
    }
}

impl SalvageSlice {
    fn add_batch(&mut self, id: BatchRowId, batch: CopiedBatchInfo) {
        self.bytes += batch.bytes;
        self.set_aside.extend(batch.set_aside);

        for link in batch.queued_links {
            match self
                .queued_ranges
                .iter_mut()
                .find(|(queued_link, _)| *queued_link == link)
            {
                Some((_, rows)) => *rows = *rows.start()..=id,
                None => self.queued_ranges.push((link, id..=id)),
            }
        }
    }
}

/// Finishes the salvage of the file `name`. The last salvage to finish also balances the tallies.
fn finish_salvage(
    tx: &Connection,
    name: &str,
    totals: SalvageTotals,
    now: WallTime,
) -> Result<SalvageTotals, rusqlite::Error> {
    progress::delete_salvage(tx, name)?;
    if progress::has_unfinished_salvage(tx)? {
        return Ok(totals);
    }

    tally::clear_salvage_accounts(tx)?;
    let loss = balance_tallies(tx, now, totals.accepted_at.unwrap_or(TimeRange::from_instant(now)))?;
    Ok(SalvageTotals { lost_lines: totals.lost_lines + loss.lines, ..totals })
}
