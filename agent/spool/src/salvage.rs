//! Copies the readable part of a corrupt spool into its replacement: every intact batch, and the dead letters.
//!
//! `file/corrupt.rs` copies the small tables and records the corrupt file's name in the new file. The agent then starts
//! serving while a [`Salvage`] copies the batches in slices. Each transaction records its progress, so a crash loses
//! nothing. Batches keep their ids, which preserves their order and keeps leases valid. If a batch's deliveries are
//! unreadable, it is queued again for every matching link, because a duplicate is harmless and a loss is not. Batches
//! that are only held are skipped: the next hops already have them, and they must not delay the backlog.
//!
//! A corrupt page loses only the lines that it contains. `file/inner_pages.rs` rebuilds interior B-tree pages, and
//! `body` reconstructs a corrupt batch row. Compacted batches are the exception: a corrupt segment loses the rest of
//! its block, and a corrupt row loses its batch.
//!
//! During a salvage, the `salvage` account counts the batches that are not copied yet as part of the backlog. Whatever
//! remains in it at the end is lost, and `balance` counts it as dropped.

pub(super) mod balance;
mod batch;
mod body;
pub(super) mod damaged_log;
mod ids;
mod routing;
mod setback;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::{Epoch, Period, Wall};
use rusqlite::Connection;

use crate::file;
use crate::ids::{BatchId, LinkId};
use crate::salvage::balance::balance;
use crate::sqlite::{self, is_nonsense};
use crate::tables::bodies::BodyReader;
use crate::tables::salvage::batch_row::Row;
use crate::tables::salvage::progress::{self, Salvaged, Unfinished};
use crate::tables::tally::{self, Tallies};
use batch::{Copied, Damaged, FoundBatch, is_only_held, read};
use body::NewNumbers;
use ids::Ids;
use routing::KnownLink;

/// A slice ends after this many bytes of bodies.
pub(super) const SLICE_BYTES: u64 = 1024 * 1024;
/// A slice also ends after this many ids, readable or not. Tests use short slices, so that there are many.
const SLICE_IDS: usize = if cfg!(test) { 3 } else { 1024 };

/// A corrupt file whose batches are being copied.
pub(super) struct Salvage {
    path: PathBuf,
    name: String,
    /// Opened before the first slice.
    from: Option<Connection>,
    bodies: BodyReader,
    ids: Ids,
    /// The epoch for batches whose identity cannot be read.
    epoch: Epoch,
}

/// The result of one transaction.
pub(super) struct Slice {
    ids: Ids,
    /// Each link, with the range of copied batches that are queued for it.
    pub(super) waiting: Vec<(LinkId, RangeInclusive<BatchId>)>,
    /// Reasons for which copied batches are set aside, each with its link.
    pub(super) set_aside: Vec<(LinkId, String)>,
    bytes: u64,
    /// `None` while the file has more to copy.
    pub(super) end: Option<Salvaged>,
}

impl Salvage {
    /// The unfinished salvages that are recorded in the file `db` in `dir`.
    pub(super) fn unfinished(db: &Connection, dir: &Path) -> Result<Vec<Self>, rusqlite::Error> {
        let mut salvages = Vec::new();
        for Unfinished { name, after, last, epoch } in progress::unfinished(db)? {
            salvages.push(Self {
                path: dir.join(&name),
                name,
                from: None,
                bodies: BodyReader::default(),
                ids: Ids::new(after, last),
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
        drop(self.from);
        for suffix in ["", "-wal", "-shm"] {
            // If this fails, the operator can still delete the file.
            drop(fs::remove_file(sqlite::with_suffix(&self.path, suffix)));
        }
    }

    /// The highest id that a batch in the corrupt file may have.
    pub(super) fn last(&self) -> BatchId {
        self.ids.last
    }

    /// Whether one of `rows` may still have to be copied.
    pub(super) fn is_ahead_of(&self, rows: &RangeInclusive<BatchId>) -> bool {
        *rows.end() > self.ids.after && *rows.start() <= self.ids.last
    }

    /// Opens the corrupt file before a slice is copied. On error, the caller retries later. If the file was deleted,
    /// there is nothing more to copy.
    pub(super) fn open_file(&mut self) -> Result<(), rusqlite::Error> {
        if self.from.is_none() && self.path.exists() {
            self.from = Some(file::corrupt::open(&self.path)?);
        }
        Ok(())
    }

    /// Copies the next batches in transaction `tx`. A batch with unreadable deliveries is queued for the `links` that
    /// carry its queue. Call [`Salvage::committed`] after the commit.
    pub(super) fn copy_slice(
        &mut self,
        tx: &Connection,
        links: &[KnownLink<'_>],
        now: Wall,
    ) -> Result<Slice, rusqlite::Error> {
        let mut slice =
            Slice { ids: self.ids, waiting: Vec::new(), set_aside: Vec::new(), bytes: 0, end: None };
        let mut totals = Salvaged::default();
        let mut tallies = Tallies::default();
        let mut new_seqs = NewNumbers::new(self.epoch, self.ids.after);
        let mut is_finished = false;

        for _ in 0..SLICE_IDS {
            let Some(corrupt_db) = &self.from else {
                is_finished = true;
                break;
            };
            let Some(id) = slice.ids.next(corrupt_db) else {
                is_finished = true;
                break;
            };
            if is_only_held(corrupt_db, tx, id) {
                continue;
            }

            let mut read_result = read(corrupt_db, id, &mut self.bodies);
            let is_row_missing = matches!(read_result, Ok(None) | Err(Damaged));
            // A higher id is itself corrupt, and may already belong to a new batch.
            let is_valid_id = id <= self.ids.last;
            if is_row_missing
                && is_valid_id
                && let Some(batch) = Row::of_body(corrupt_db, id, &mut new_seqs, now)
            {
                read_result = Ok(Some(batch));
            }

            match read_result {
                Ok(Some(FoundBatch::Whole(row, body))) => {
                    match row.copy(&body, corrupt_db, self.epoch, tx, links, &mut tallies) {
                        Ok(batch) => {
                            totals.batches += 1;
                            totals.lines += batch.lines;
                            totals.accept(batch.accepted_at);
                            slice.add_batch(id, batch);
                        }
                        Err(error) if is_nonsense(&error) => totals.unreadable_batches += 1,
                        Err(error) => return Err(error),
                    }
                }
                Ok(Some(FoundBatch::Lost(row))) => {
                    totals.unreadable_batches += 1;
                    slice.bytes += row.stored_bytes();
                    match row.lose(corrupt_db, self.epoch, tx, links, &mut tallies, now) {
                        Ok(lines) => totals.lost_lines += lines,
                        Err(error) if is_nonsense(&error) => totals.unreadable_batches += 1,
                        Err(error) => return Err(error),
                    }
                }
                Ok(None) => {}
                Err(Damaged) => totals.unreadable_batches += 1,
            }

            if slice.bytes >= SLICE_BYTES {
                break;
            }
        }

        tallies.write(tx)?;
        let file_totals = progress::note(tx, &self.name, slice.ids.after, totals)?;
        if is_finished {
            slice.end = Some(end(tx, &self.name, file_totals, now)?);
        }
        Ok(slice)
    }

    /// Records that `slice` is committed.
    pub(super) fn committed(&mut self, slice: &Slice) {
        self.ids = slice.ids;
    }
}

impl Slice {
    fn add_batch(&mut self, id: BatchId, batch: Copied) {
        self.bytes += batch.bytes;
        self.set_aside.extend(batch.set_aside);

        for link in batch.waits_for {
            match self.waiting.iter_mut().find(|(queued_link, _)| *queued_link == link) {
                Some((_, rows)) => *rows = *rows.start()..=id,
                None => self.waiting.push((link, id..=id)),
            }
        }
    }
}

/// Finishes the salvage of the file `name`. The last salvage to finish also balances the tallies.
fn end(tx: &Connection, name: &str, totals: Salvaged, now: Wall) -> Result<Salvaged, rusqlite::Error> {
    progress::delete(tx, name)?;
    if progress::any(tx)? {
        return Ok(totals);
    }

    tally::clear_salvage(tx)?;
    let loss = balance(tx, now, totals.accepted_at.unwrap_or(Period::at(now)))?;
    Ok(Salvaged { lost_lines: totals.lost_lines + loss.lines, ..totals })
}
