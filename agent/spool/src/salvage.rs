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
use batch::{Damaged, FoundBatch, is_only_held, read};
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
        let resume = |Unfinished { name, after, last, epoch }| {
            let (ids, bodies) = (Ids::new(after, last), BodyReader::default());
            Self { path: dir.join(&name), name, from: None, bodies, ids, epoch }
        };
        Ok(progress::unfinished(db)?.into_iter().map(resume).collect())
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
        let mut is_end = false;
        let (mut copied, mut tallies) = (Salvaged::default(), Tallies::default());
        let mut numbers = NewNumbers::new(self.epoch, self.ids.after);
        for _ in 0..SLICE_IDS {
            let next = self.from.as_ref().and_then(|from| Some((from, slice.ids.next(from)?)));
            let Some((from, id)) = next else {
                is_end = true;
                break;
            };
            if is_only_held(from, tx, id) {
                continue;
            }
            let found = match read(from, id, &mut self.bodies) {
                // A higher id is itself corrupt, and may already belong to a new batch.
                no_row @ (Ok(None) | Err(Damaged)) if id <= self.ids.last => {
                    Row::of_body(from, id, &mut numbers, now).map_or(no_row, |found| Ok(Some(found)))
                }
                found => found,
            };
            let done = match found {
                Ok(None) => Ok(()),
                Ok(Some(FoundBatch::Whole(row, bytes))) => {
                    row.copy(&bytes, from, self.epoch, tx, links, &mut tallies).map(|batch| {
                        copied.batches += 1;
                        copied.lines += batch.lines;
                        copied.accept(batch.accepted_at);
                        slice.bytes += batch.bytes;
                        slice.wait(id, batch.waits_for);
                        slice.set_aside.extend(batch.set_aside);
                    })
                }
                Ok(Some(FoundBatch::Lost(row))) => {
                    copied.unreadable_batches += 1;
                    slice.bytes += row.stored_bytes();
                    let lost = row.lose(from, self.epoch, tx, links, &mut tallies, now);
                    lost.map(|lines| copied.lost_lines += lines)
                }
                Err(Damaged) => {
                    copied.unreadable_batches += 1;
                    Ok(())
                }
            };
            match done {
                Err(error) if is_nonsense(&error) => copied.unreadable_batches += 1,
                done => done?,
            }
            if slice.bytes >= SLICE_BYTES {
                break;
            }
        }
        tallies.write(tx)?;
        let noted = progress::note(tx, &self.name, slice.ids.after, copied)?;
        if is_end {
            slice.end = Some(end(tx, &self.name, noted, now)?);
        }
        Ok(slice)
    }

    /// Records that `slice` is committed.
    pub(super) fn committed(&mut self, slice: &Slice) {
        self.ids = slice.ids;
    }
}

impl Slice {
    fn wait(&mut self, id: BatchId, links: Vec<LinkId>) {
        for link in links {
            match self.waiting.iter_mut().find(|(known, _)| *known == link) {
                Some((_, rows)) => *rows = *rows.start()..=id,
                None => self.waiting.push((link, id..=id)),
            }
        }
    }
}

/// Finishes the salvage of the file `name`. The last salvage to finish also balances the tallies.
fn end(tx: &Connection, name: &str, salvaged: Salvaged, now: Wall) -> Result<Salvaged, rusqlite::Error> {
    progress::delete(tx, name)?;
    if progress::any(tx)? {
        return Ok(salvaged);
    }
    tally::clear_salvage(tx)?;
    let lost = balance(tx, now, salvaged.accepted_at.unwrap_or(Period::at(now)))?;
    Ok(Salvaged { lost_lines: salvaged.lost_lines + lost.lines, ..salvaged })
}
