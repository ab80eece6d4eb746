//! Held batches. A link with `hold` keeps what the next hop has confirmed, so that an operator can send it again.
//!
//! Held batches lie in the spool's own room. They go first when that room is needed, so they never make the spool
//! full. Deleting them is no loss.

use std::time::Duration;

use forwarder::batch::count_metrics;
use forwarder::{Reading, Wall, remote_write};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::time::Instant;
use topology::model::Pattern;

use crate::spool::tables::held::{self, HeldBatch};
use crate::spool::tables::schema::{self, HELD, Names};
use crate::spool::tables::tally::{self, Account};
use crate::spool::transaction::DELETED_AT_ONCE;
use crate::spool::upkeep::expiry::young_timestamps;
use crate::spool::{Amount, Number, RawBatch, Spool, SpoolError};

/// The spool deletes held batches for no longer than this in a second.
const DELETES_FOR: Duration = Duration::from_millis(20);
/// On a full disk, producers wait for the room anyway.
const DELETES_FOR_FULL_DISK: Duration = Duration::from_millis(200);

/// How long the batches of a link that is gone stay, if the file does not know its `hold`.
const UNKNOWN_HOLD: Duration = Duration::from_secs(7 * 24 * 3600);

/// Lines of a held batch.
pub(crate) struct HeldLines {
    /// The number of the batch.
    pub(crate) number: Number,
    /// The names of the nodes that it passed, joined by commas.
    pub(crate) hops: Option<String>,
    pub(crate) batch: RawBatch,
}

impl HeldLines {
    /// Reads the lines that `pattern` matches in a batch that a link holds, by the rows of both. Returns `None` if
    /// there are none, or if the bytes are damaged.
    pub(crate) fn read(
        db: &Connection,
        names: &mut Names,
        (link, id): (i64, i64),
        pattern: Option<&Pattern>,
    ) -> Result<Option<Self>, rusqlite::Error> {
        let mut held = db.prepare_cached(schema::LEASE)?;
        let held = held.query_row(params![link, HELD, id, id], |row| schema::read_batch(row, names, db));
        let Some(batch) = held.optional()?.and_then(|(_, batch)| batch) else { return Ok(None) };
        let mut raw = Vec::new();
        let (Ok(()), Some(label), [part]) = (batch.append_content(&mut raw), &batch.label, &batch.parts[..])
        else {
            return Ok(None);
        };
        if let Some(pattern) = pattern {
            raw = matching(&raw, pattern);
        }
        let lines = count_metrics(&raw);
        if lines == 0 {
            return Ok(None);
        }
        let timestamps = "SELECT timestamp_min, timestamp_max FROM batch WHERE id = ?1";
        let timestamps =
            db.prepare_cached(timestamps)?.query_row([id], |row| Ok((row.get(0)?, row.get(1)?)))?;
        Ok(Some(Self {
            number: Number { origin: label.origin.clone(), epoch: label.epoch, seq: part.seq },
            hops: (!label.hops.is_empty()).then(|| label.hops.join(",")),
            batch: RawBatch { raw, lines, accepted_at: batch.accepted(), timestamps, ..RawBatch::default() },
        }))
    }
}

/// The lines whose metric name matches.
fn matching(lines: &[u8], pattern: &Pattern) -> Vec<u8> {
    if remote_write::is_request(lines) {
        return remote_write::select_by_name(lines, |name| pattern.matches(name)).unwrap_or_default();
    }
    let name = |line: &[u8]| line.iter().position(|&byte| byte == b' ').unwrap_or(line.len());
    let lines = lines.split_inclusive(|&byte| byte == b'\n');
    lines.filter(|line| pattern.matches(&line[..name(line)])).flatten().copied().collect()
}

impl Spool {
    /// Bytes of held batches that have to make room for others.
    pub(crate) fn held_excess_bytes(&self) -> u64 {
        match self.config.is_from_file {
            // Only the agent knows the limit.
            true => 0,
            false if self.disk.is_full => self.disk.usage.held_bytes,
            false => self.disk.limits.held_excess_bytes(self.disk.usage),
        }
    }

    /// Deletes the held batches that are beyond the time or the size that their link allows, or that take room from
    /// others. Call it about once a second.
    pub(crate) fn look_after_held(&mut self, now: Reading) -> Result<(), SpoolError> {
        if self.disk.usage.held_bytes == 0 {
            return Ok(());
        }
        let until = Instant::now() + if self.disk.is_full { DELETES_FOR_FULL_DISK } else { DELETES_FOR };
        while self.held_excess_bytes() > 0 && Instant::now() < until {
            self.make_room_of_held()?;
        }
        for row in schema::link_rows(&self.db)? {
            let link = self.links.iter().position(|link| link.row == row);
            let bytes_max = link.and_then(|link| self.config.links[link].hold?.max_size_bytes);
            let bytes_max = bytes_max.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(i64::MAX);
            let before = match held::time(&self.db, row)?.unwrap_or(UNKNOWN_HOLD) {
                Duration::ZERO => Wall::MAX,
                // The batches from before a jump of the clock may be younger than they seem.
                time if self.upkeep.jumped_at.is_some_and(|at| now.steady().since(at) < time) => Wall::MIN,
                time => now.wall - time,
            };
            while Instant::now() < until && self.drop_some_held(row, before, bytes_max, now.wall)? {}
        }
        Ok(())
    }

    /// Deletes held batches whose room others need, in one transaction.
    pub(crate) fn make_room_of_held(&mut self) -> Result<(), SpoolError> {
        match self.held_excess_bytes() {
            0 => Ok(()),
            excess => self.transact(|transaction| transaction.drop_held_excess(excess)),
        }
    }

    /// Deletes the oldest batches that the link in row `link` holds, if they were confirmed before `before` or
    /// exceed `bytes_max`. Returns whether there may be more.
    fn drop_some_held(
        &mut self,
        link: i64,
        before: Wall,
        bytes_max: i64,
        now: Wall,
    ) -> Result<bool, SpoolError> {
        let excess = tally::amount(&self.db, link, Account::Held)?.bytes.saturating_sub(bytes_max);
        // The clock may have been corrected between two starts.
        let young = young_timestamps(before, now);
        let is_wanted = |dropped: &Amount, held: HeldBatch| {
            let is_old = held.confirmed_at < before && !young.contains(&held.timestamp_max);
            dropped.batches < DELETED_AT_ONCE && (is_old || dropped.bytes < excess)
        };
        // An idle spool must stay idle, so look before the transaction.
        match held::oldest(&self.db, &[link])? {
            Some(oldest) if is_wanted(&Amount::default(), oldest) => {}
            _ => return Ok(false),
        }
        let dropped = self.transact(|transaction| transaction.drop_held(&[link], is_wanted))?;
        Ok(dropped.batches == DELETED_AT_ONCE)
    }
}
