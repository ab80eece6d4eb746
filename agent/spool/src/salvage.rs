//! Copies the readable part of a corrupt spool into its replacement: every intact batch, and the dead letters.
//!
//! [`begin`] copies the small tables and records the corrupt file's name in the new file. The agent then starts serving
//! while a [`Salvage`] copies the batches in slices. Each transaction records its progress, so a crash loses nothing.
//! Batches keep their ids, which preserves their order and keeps leases valid. If a batch's deliveries are unreadable,
//! it is queued again for every matching link, because a duplicate is harmless and a loss is not. Batches that are only
//! held are skipped: the next hops already have them, and they must not delay the backlog.
//!
//! A corrupt page loses only the lines that it contains. `inner_pages` rebuilds interior B-tree pages, and `body`
//! reconstructs a corrupt batch row. Compacted batches are the exception: a corrupt segment loses the rest of its
//! block, and a corrupt row loses its batch.
//!
//! During a salvage, the `salvage` account counts the batches that are not copied yet as part of the backlog. Whatever
//! remains in it at the end is lost, and `balance` counts it as dropped.

pub(super) mod balance;
mod batch;
mod beginning;
mod body;
pub(super) mod damaged_log;
mod deliveries;
mod ids;
mod inner_pages;
mod setback;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::{Epoch, Period, Wall};
use rusqlite::{Connection, OpenFlags, params};

use crate::file::log::LogFiles;
use crate::salvage::balance::balance;
use crate::sqlite::{self, is_nonsense};
use crate::tables::bodies::BodyReader;
use crate::tables::migration;
use crate::tables::tally::Tallies;
use batch::{Damaged, FoundBatch, Row, is_only_held, read};
pub(super) use beginning::{begin, has_tables, replaced_by};
use body::NewNumbers;
use deliveries::KnownLink;
use ids::Ids;

/// The origin of batches whose real origin cannot be read.
const UNKNOWN_ORIGIN: &str = "unknown";
/// A slice ends after this many bytes of bodies.
pub(super) const SLICE_BYTES: u64 = 1024 * 1024;
/// A slice also ends after this many ids, readable or not. Tests use short slices, so that there are many.
const SLICE_IDS: usize = if cfg!(test) { 3 } else { 1024 };

fn open(path: &Path) -> Result<Connection, rusqlite::Error> {
    drop(LogFiles::prepare(path)?);
    let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.busy_timeout(sqlite::BUSY_TIMEOUT)?;
    // The first read needs disk space for the WAL index. After that, only corruption makes a page unreadable.
    match db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())) {
        Err(error) if sqlite::is_disk_full(&error) => Err(error),
        _ => {
            // This may fail on a corrupt file. The salvage then reads what it can.
            drop(migration::read_as_present(&db));
            Ok(db)
        }
    }
}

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
    /// Each link's row, with the range of copied batches that are queued for it.
    pub(super) waiting: Vec<(i64, RangeInclusive<i64>)>,
    /// Reasons for which copied batches are set aside, each with the row of the link.
    pub(super) set_aside: Vec<(i64, String)>,
    bytes: u64,
    /// `None` while the file has more to copy.
    pub(super) end: Option<Salvaged>,
}

/// The result of a salvage.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Salvaged {
    pub(super) batches: u64,
    pub(super) lines: u64,
    /// Batches that were found but have a corrupt row or body.
    pub(super) unreadable_batches: u64,
    /// Lost lines, summed over all links.
    pub(super) lost_lines: i64,
    /// When the first and the last of the copied lines were accepted.
    accepted_at: Option<Period>,
}

impl Salvage {
    /// The unfinished salvages that are recorded in the file `db` in `dir`.
    pub(super) fn unfinished(db: &Connection, dir: &Path) -> Result<Vec<Self>, rusqlite::Error> {
        let mut rows = db.prepare("SELECT file, after, last, epoch FROM salvage ORDER BY rowid")?;
        let salvages = rows.query_map([], |row| {
            let name: String = row.get(0)?;
            let ids = Ids::new(row.get(1)?, row.get(2)?);
            let bodies = BodyReader::default();
            Ok(Self { path: dir.join(&name), name, from: None, bodies, ids, epoch: Epoch(row.get(3)?) })
        })?;
        salvages.collect()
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
    pub(super) fn last(&self) -> i64 {
        self.ids.last
    }

    /// Whether one of `rows` may still have to be copied.
    pub(super) fn is_ahead_of(&self, rows: &RangeInclusive<i64>) -> bool {
        *rows.end() > self.ids.after && *rows.start() <= self.ids.last
    }

    /// Opens the corrupt file before a slice is copied. On error, the caller retries later. If the file was deleted,
    /// there is nothing more to copy.
    pub(super) fn open_file(&mut self) -> Result<(), rusqlite::Error> {
        if self.from.is_none() && self.path.exists() {
            self.from = Some(open(&self.path)?);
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
        let noted = note(tx, &self.name, slice.ids.after, copied)?;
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

impl Salvaged {
    fn accept(&mut self, at: Period) {
        self.accepted_at = Some(self.accepted_at.unwrap_or(at).join(at));
    }
}

impl Slice {
    fn wait(&mut self, id: i64, links: Vec<i64>) {
        for link in links {
            match self.waiting.iter_mut().find(|(known, _)| *known == link) {
                Some((_, rows)) => *rows = *rows.start()..=id,
                None => self.waiting.push((link, id..=id)),
            }
        }
    }
}

/// Records a salvage's progress. Returns its totals so far.
fn note(tx: &Connection, name: &str, after: i64, copied: Salvaged) -> Result<Salvaged, rusqlite::Error> {
    let sql = "UPDATE salvage SET after = ?2, batches = batches + ?3, lines = lines + ?4, unreadable = unreadable + ?5,
                   lost = lost + ?6,
                   first_ms = min(coalesce(first_ms, ?7), coalesce(?7, first_ms)),
                   last_ms = max(coalesce(last_ms, ?8), coalesce(?8, last_ms))
               WHERE file = ?1 RETURNING batches, lines, unreadable, lost, first_ms, last_ms";
    let Salvaged { batches, lines, unreadable_batches, lost_lines, accepted_at } = copied;
    let (first, last) = accepted_at.map(|at| (at.first.0, at.last.0)).unzip();
    let noted = params![name, after, batches, lines, unreadable_batches, lost_lines, first, last];
    tx.query_row(sql, noted, |row| {
        let accepted_at = sqlite::optional_period(row, 4)?;
        let (batches, lines, unreadable_batches) = (row.get(0)?, row.get(1)?, row.get(2)?);
        Ok(Salvaged { batches, lines, unreadable_batches, lost_lines: row.get(3)?, accepted_at })
    })
}

/// Finishes the salvage of the file `name`. The last salvage to finish also balances the tallies.
fn end(tx: &Connection, name: &str, salvaged: Salvaged, now: Wall) -> Result<Salvaged, rusqlite::Error> {
    tx.execute("DELETE FROM salvage WHERE file = ?1", [name])?;
    if tx.query_row("SELECT EXISTS (SELECT 1 FROM salvage)", [], |row| row.get(0))? {
        return Ok(salvaged);
    }
    tx.execute("DELETE FROM tally WHERE reason = 'salvage'", [])?;
    let lost = balance(tx, now, salvaged.accepted_at.unwrap_or(Period::at(now)))?;
    Ok(Salvaged { lost_lines: salvaged.lost_lines + lost.lines, ..salvaged })
}
