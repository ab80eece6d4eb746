//! Copies one batch from a corrupt file into the new one.

use std::sync::Arc;

use forwarder::crc::crc32c;
use forwarder::{Epoch, Period, Wall};
use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension, params};

use super::body::{Content, NewNumbers};
use super::{KnownLink, UNKNOWN_ORIGIN, deliveries};
use crate::tables::bodies::BodyReader;
use crate::tables::losses::{self, Dropped};
use crate::tables::schema::{self, Names};
use crate::tables::segments;
use crate::tables::tally::{Account, Tallies};
use crate::{Amount, DropReason, tables::seen};

/// The number of columns in the `batch` table, followed by the indices of two of them.
const COLUMNS: usize = 17;
const QUEUE_AT: usize = 1;
const IDENTITY_AT: usize = 2;

/// The row of a batch in the corrupt file.
pub(super) struct Row {
    id: i64,
    columns: Vec<Value>,
    identity: Identity,
    seq: u64,
    /// The batch's original sequence number, if this node renumbered it.
    part_of: Option<String>,
    /// `None` if it cannot be read.
    queue: Option<i64>,
    /// The block that stores its content.
    block: Option<i64>,
    lines: i64,
    stored_bytes: i64,
    accepted_at: Period,
}

/// The source of a batch's origin and epoch.
#[derive(Clone, Copy)]
enum Identity {
    /// A row of the table `identity` in the corrupt file.
    Stored(i64),
    /// The batch gets a new sequence number in this epoch.
    New(Epoch),
}

/// A batch in the corrupt file.
pub(super) enum FoundBatch {
    /// Its body is intact.
    Whole(Row, Vec<u8>),
    /// Its body is corrupt.
    Lost(Row),
}

/// The batch's row is corrupt.
pub(super) struct Damaged;

impl From<rusqlite::Error> for Damaged {
    fn from(_: rusqlite::Error) -> Self {
        Self
    }
}

/// Whether batch `id` is held and no link still needs it. On a read error, the batch counts as needed.
pub(super) fn is_only_held(from: &Connection, tx: &Connection, id: i64) -> bool {
    let has = |state| {
        let links = schema::link_rows(tx)?;
        let sql = "SELECT 1 FROM delivery WHERE link = ?1 AND state = ?2 AND batch = ?3";
        let mut delivery = from.prepare_cached(sql)?;
        let mut found = links.iter().map(|link| delivery.exists(params![link, state, id]));
        found.try_fold(false, |any, found| Ok::<_, rusqlite::Error>(any || found?))
    };
    let states =
        || Ok::<_, rusqlite::Error>(has(schema::HELD)? && !has(schema::WAITING)? && !has(schema::ASIDE)?);
    states().unwrap_or(false)
}

/// Reads batch `id`; `None` if there is none.
pub(super) fn read(
    from: &Connection,
    id: i64,
    bodies: &mut BodyReader,
) -> Result<Option<FoundBatch>, Damaged> {
    let mut batch = from.prepare_cached("SELECT * FROM batch WHERE id = ?1")?;
    let read = batch.query_row([id], |row| {
        let columns =
            (0..row.as_ref().column_count()).map(|column| row.get(column)).collect::<Result<_, _>>()?;
        let found = Row {
            id,
            columns,
            identity: Identity::Stored(row.get(IDENTITY_AT)?),
            seq: row.get("seq")?,
            part_of: row.get("part_of")?,
            queue: row.get("queue")?,
            // An earlier release has no such column.
            block: row.get("block").unwrap_or_default(),
            lines: row.get("lines")?,
            stored_bytes: row.get("stored_bytes")?,
            accepted_at: Period::from_ms(row.get("accepted_first_ms")?, row.get("accepted_last_ms")?),
        };
        Ok((found, row.get::<_, u32>("checksum")?, row.get("inline").unwrap_or_default()))
    });
    let Some((mut row, checksum, inline)) = read.optional()? else { return Ok(None) };
    let own = read_body(from, id).or(inline).filter(|bytes| crc32c(bytes) == checksum);
    row.block = row.block.filter(|_| own.is_none());
    let compacted = || bodies.unchecked(from, id, row.block, None).ok()?.map(Vec::from);
    Ok(Some(match own.or_else(compacted) {
        Some(bytes) => FoundBatch::Whole(row, bytes),
        None => FoundBatch::Lost(row),
    }))
}

fn read_body(from: &Connection, id: i64) -> Option<Vec<u8>> {
    from.prepare_cached("SELECT bytes FROM body WHERE id = ?1").ok()?.query_row([id], |row| row.get(0)).ok()
}

/// A batch that was copied into the new file.
pub(super) struct Copied {
    pub(super) lines: u64,
    pub(super) accepted_at: Period,
    pub(super) bytes: u64,
    pub(super) waits_for: Vec<i64>,
    pub(super) set_aside: Vec<(i64, String)>,
}

impl Row {
    /// Reconstructs the row of batch `id` from its body, if the body is intact. The acceptance time is set to `now`, so
    /// that `max_age` drops nothing based on a guess.
    pub(super) fn of_body(
        from: &Connection,
        id: i64,
        numbers: &mut NewNumbers,
        now: Wall,
    ) -> Option<FoundBatch> {
        let bytes = read_body(from, id)?;
        let Content { encoding, lines, raw_bytes, timestamps } = Content::of(&bytes)?;
        let (lines, stored_bytes) = (i64::from(lines), i64::try_from(bytes.len()).ok()?);
        let (epoch, seq) = numbers.draw();
        // In column order. `copy` fills in the queue and the identity.
        let names = [id, 0, 0, seq.into()];
        let body =
            [lines, raw_bytes.into(), stored_bytes, schema::encoding_to_row(encoding), crc32c(&bytes).into()];
        let times = [now.0, now.0, timestamps.0, timestamps.1];
        let columns = names.into_iter().chain(body).chain(times).map(Value::Integer);
        let row = Self {
            id,
            columns: columns.collect(),
            identity: Identity::New(epoch),
            seq: seq.into(),
            part_of: None,
            queue: None,
            block: None,
            lines,
            stored_bytes,
            accepted_at: Period::at(now),
        };
        Some(FoundBatch::Whole(row, bytes))
    }

    /// Copies the batch with its `bytes` and deliveries in transaction `tx`. For a compacted batch, also copies its
    /// block.
    pub(super) fn copy(
        mut self,
        bytes: &[u8],
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
    ) -> Result<Copied, rusqlite::Error> {
        let (origin, epoch) = self.identity(from, epoch, tx)?;
        self.columns[IDENTITY_AT] = Value::Integer(Names::row_of(tx, &origin, epoch)?);
        let deliveries = deliveries::find(from, tx, links, self.id, self.queue, Some(bytes))?;
        if let (None, Some((link, ..))) = (self.queue, deliveries.first()) {
            let sql = "SELECT coalesce(min(queue.id), 1) FROM link JOIN queue ON queue.name = link.queue WHERE link.id = ?1";
            self.columns[QUEUE_AT] = tx.prepare_cached(sql)?.query_row([link], |row| row.get(0))?;
        }
        self.columns.resize(COLUMNS, Value::Null);
        self.columns[COLUMNS - 2..].clone_from_slice(&[self.block.into(), Value::Null]);
        let places = ["?"; COLUMNS].join(", ");
        tx.prepare_cached(&format!("INSERT INTO batch VALUES ({places})"))?
            .execute(rusqlite::params_from_iter(&self.columns))?;
        match self.block {
            Some(block) => segments::copy(from, tx, block)?,
            None => drop(tx.prepare_cached(schema::INSERT_BODY)?.execute(params![self.id, bytes])?),
        }
        let (mut waits_for, mut set_aside) = (Vec::new(), Vec::new());
        for (link, state, reason) in deliveries {
            tx.prepare_cached(schema::INSERT_DELIVERY)?.execute(params![link, state, self.id, reason])?;
            let is_waiting = state == schema::WAITING;
            let account = if is_waiting { Account::Backlog } else { Account::Aside };
            tallies.transfer(link, &origin, Account::Salvage, account, self.amount());
            waits_for.extend(is_waiting.then_some(link));
            set_aside.extend(reason.filter(|_| !is_waiting).map(|reason| (link, reason)));
        }
        Ok(Copied {
            lines: self.lines.unsigned_abs(),
            accepted_at: self.accepted_at,
            bytes: bytes.len() as u64,
            waits_for,
            set_aside,
        })
    }

    /// Records the batch as lost in transaction `tx`, and exempts its sequence number from deduplication so that a
    /// resend is accepted. Returns the lost lines, summed over all links.
    pub(super) fn lose(
        &self,
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
        at: Wall,
    ) -> Result<i64, rusqlite::Error> {
        let (origin, epoch) = self.identity(from, epoch, tx)?;
        let sent_as = self.part_of.as_deref().and_then(|number| {
            let (start, seq) = number.rsplit_once(':')?;
            Some((Epoch::parse(start.rsplit_once(':')?.1)?, seq.parse().ok()?))
        });
        let (epoch, seq) = sent_as.unwrap_or((epoch, self.seq));
        seen::note_lost(tx, epoch, seq)?;
        let deliveries = deliveries::find(from, tx, links, self.id, self.queue, None)?;
        let (reason, amount, accepted_at) = (DropReason::Corrupt, self.amount(), self.accepted_at);
        for (link, ..) in &deliveries {
            tallies.transfer(*link, &origin, Account::Salvage, Account::Dropped(reason), amount);
            let dropped = Dropped { origin: Arc::clone(&origin), reason, amount, accepted_at, at };
            losses::add(tx, *link, &dropped)?;
        }
        Ok(self.lines * i64::try_from(deliveries.len()).unwrap_or(i64::MAX))
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.unsigned_abs()
    }

    fn amount(&self) -> Amount {
        Amount { batches: 1, lines: self.lines, bytes: self.stored_bytes }
    }

    /// The batch's origin and epoch. If they are unreadable, the batch gets an epoch derived from `epoch`, so that it
    /// is never mistaken for another node's batch. Its origin is then the only origin in the tallies, or `unknown` if
    /// there is not exactly one.
    fn identity(
        &self,
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
    ) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
        let epoch = match self.identity {
            Identity::New(epoch) => epoch,
            Identity::Stored(id) => match read_identity(from, id) {
                Ok(known) => return Ok(known),
                Err(_) => Epoch((u128::from_be_bytes(epoch.0) ^ u128::from(id.unsigned_abs())).to_be_bytes()),
            },
        };
        let sql = "SELECT coalesce((SELECT min(origin) FROM tally WHERE reason = 'accepted'
                       HAVING min(origin) = max(origin)), ?1)";
        Ok((tx.query_row(sql, [UNKNOWN_ORIGIN], |row| row.get(0))?, epoch))
    }
}

/// Reads a row of `identity`, falling back to the table's covering index.
fn read_identity(from: &Connection, id: i64) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
    let read = |sql| from.prepare_cached(sql)?.query_row([id], |row| Ok((row.get(0)?, Epoch(row.get(1)?))));
    read("SELECT origin, epoch FROM identity WHERE id = ?1").or_else(|_| {
        read("SELECT origin, epoch FROM identity INDEXED BY sqlite_autoindex_identity_1 WHERE id = ?1")
    })
}
