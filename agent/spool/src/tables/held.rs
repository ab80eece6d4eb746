//! Finds and reads held batches, and records their replay history as space-separated markers in `delivery.reason`.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use forwarder::batch::count_metrics;
use forwarder::{Period, Wall, remote_write};
use rusqlite::{Connection, OptionalExtension, Row};
use topology::model::Pattern;

use crate::ids::DeliveryState::{self, Held};
use crate::ids::{BatchId, LinkId};
use crate::tables::bodies::BodyReader;
use crate::tables::leased_batch;
use crate::tables::names::Names;
use crate::tables::sql::sql;
use crate::tables::tally::{Account, Accounts};
use crate::{Number, RawBatch};

/// Marks a delivery that a replay added. The marker stays while the link holds the batch.
pub(crate) const REPLAYED: &str = "replayed";
/// Followed by a pattern: a replay has copied the lines that match it.
pub(crate) const MATCHED: &str = "match:";
/// Followed by the id of a held batch: this batch is a copy of some of its lines.
pub(crate) const COPY_OF: &str = "copy:";

/// Adds markers to a queued or held delivery.
pub(crate) fn mark(
    tx: &Connection,
    link: LinkId,
    batch: BatchId,
    marks: &str,
) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery SET reason = concat_ws(' ', reason, ?3)
         WHERE link = ?1 AND state IN (" WAITING ", " HELD ") AND batch = ?2"
    );
    tx.prepare_cached(sql)?.execute((link, batch, marks)).map(drop)
}

/// When the next hop confirmed a batch, if the link holds it.
pub(crate) fn confirmed_at(
    db: &Connection,
    link: LinkId,
    batch: BatchId,
) -> Result<Option<Wall>, rusqlite::Error> {
    let sql = sql!("SELECT confirmed_ms FROM delivery WHERE link = ?1 AND state = " HELD " AND batch = ?2");
    db.prepare_cached(sql)?.query_row((link, batch), |row| row.get(0).map(Wall)).optional()
}

/// The retention time of a link's held batches, if stored. It still applies after the link is removed.
pub(crate) fn time(db: &Connection, link: LinkId) -> Result<Option<Duration>, rusqlite::Error> {
    let mut read = db.prepare_cached("SELECT hold_ms FROM link WHERE id = ?1")?;
    let ms: Option<i64> = read.query_row([link], |row| row.get(0))?;
    Ok(ms.map(|ms| Duration::from_millis(ms.unsigned_abs())))
}

/// A held batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeldBatch {
    pub(crate) batch: BatchId,
    pub(crate) link: LinkId,
    /// When the next hop confirmed it.
    pub(crate) confirmed_at: Wall,
    /// The latest timestamp of its lines, in seconds since the Unix epoch.
    pub(crate) timestamp_max: i64,
}

/// Whether a link other than `link` needs or holds `batch`.
pub(crate) fn is_shared(db: &Connection, link: LinkId, batch: BatchId) -> Result<bool, rusqlite::Error> {
    let sql = sql!(
        "SELECT EXISTS (SELECT 1 FROM link CROSS JOIN delivery
         WHERE link.id <> ?1 AND delivery.link = link.id AND delivery.state IN (" WAITING ", " ASIDE ", " HELD ")
             AND delivery.batch = ?2)"
    );
    db.prepare_cached(sql)?.query_row((link, batch), |row| row.get(0))
}

/// The first held batch of any link that was confirmed at `from` or later.
pub(crate) fn first_confirmed_from(db: &Connection, from: Wall) -> Result<Option<BatchId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT min((SELECT batch FROM delivery WHERE link = link.id AND state = " HELD " AND confirmed_ms >= ?1
         ORDER BY batch LIMIT 1)) FROM link"
    );
    db.query_row(sql, [from.0], |row| row.get(0))
}

/// The oldest batch that one of `links` holds, and that is not `pinned` by a replay.
pub(crate) fn oldest(
    db: &Connection,
    links: &[LinkId],
    pinned: &Range<BatchId>,
) -> Result<Option<HeldBatch>, rusqlite::Error> {
    find_oldest(db, links, pinned, BatchId::MIN, true)
}

/// Like [`oldest`], but starts at batch `from` and skips the batches that are waiting for an acknowledgement.
pub(crate) fn oldest_acknowledged(
    db: &Connection,
    links: &[LinkId],
    pinned: &Range<BatchId>,
    from: BatchId,
) -> Result<Option<HeldBatch>, rusqlite::Error> {
    find_oldest(db, links, pinned, from, false)
}

/// Removes the `links` that hold only unacknowledged batches, which [`oldest_acknowledged`] would scan in vain.
pub(crate) fn with_acknowledged(db: &Connection, links: &[LinkId]) -> Result<Vec<LinkId>, rusqlite::Error> {
    let mut found = Vec::new();
    for &link in links {
        let accounts = Accounts::read(db, link)?;
        let [held, unacknowledged] =
            [Account::Held, Account::Unacknowledged].map(|it| accounts.get(it).batches);
        found.extend((unacknowledged == 0 || held > unacknowledged).then_some(link));
    }
    Ok(found)
}

/// The links that hold batches, unless these are only a few unacknowledged batches that other links have yet to send. Evicting those
/// would free no space.
pub(crate) fn worth_evicting(db: &Connection) -> Result<Vec<LinkId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT id FROM link AS own WHERE
             (SELECT total(batches) FROM tally WHERE link = own.id AND reason = 'held') > 1024
             OR EXISTS (SELECT 1 FROM delivery WHERE link = own.id AND state = " HELD " AND NOT (" UNACKNOWLEDGED " AND EXISTS (
                 SELECT 1 FROM link CROSS JOIN delivery AS other
                 WHERE other.link = link.id AND other.state = " WAITING " AND other.batch = delivery.batch)))"
    );
    db.prepare_cached(sql)?.query_map([], |row| row.get(0))?.collect()
}

fn find_oldest(
    db: &Connection,
    links: &[LinkId],
    pinned: &Range<BatchId>,
    from: BatchId,
    unacknowledged_too: bool,
) -> Result<Option<HeldBatch>, rusqlite::Error> {
    let mut first = db.prepare_cached(sql!(
        "SELECT batch, confirmed_ms, coalesce((SELECT timestamp_max FROM batch WHERE id = delivery.batch), 0)
         FROM delivery WHERE link = ?1 AND state = " HELD " AND batch >= ?2 AND (?3 OR NOT " UNACKNOWLEDGED ")
         ORDER BY batch LIMIT 1"
    ))?;
    let mut oldest: Option<HeldBatch> = None;
    for &link in links {
        let held = |row: &Row<'_>| {
            Ok(HeldBatch {
                batch: row.get(0)?,
                link,
                confirmed_at: Wall(row.get(1)?),
                timestamp_max: row.get(2)?,
            })
        };
        let first = match first.query_row((link, from, unacknowledged_too), held).optional()? {
            Some(found) if pinned.contains(&found.batch) => {
                first.query_row((link, pinned.end, unacknowledged_too), held).optional()?
            }
            found => found,
        };
        oldest = oldest.into_iter().chain(first).min_by_key(|held| held.batch);
    }
    Ok(oldest)
}

/// Lines of a held batch.
pub(crate) struct HeldLines {
    /// The batch's origin, epoch and sequence number.
    pub(crate) number: Number,
    /// The comma-separated nodes that it passed through.
    pub(crate) hops: Option<String>,
    pub(crate) batch: RawBatch,
}

impl HeldLines {
    /// Reads the lines that match `pattern` from batch `id`, held by `link`. Returns `None` if there are none or the
    /// body is corrupt.
    pub(crate) fn read(
        db: &Connection,
        names: &mut Names,
        bodies: &mut BodyReader,
        (link, id): (LinkId, BatchId),
        pattern: Option<&Pattern>,
    ) -> Result<Option<Self>, rusqlite::Error> {
        let held = leased_batch::read_one(db, names, bodies, link, Held, id);
        let Some(batch) = held.optional()?.flatten() else { return Ok(None) };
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

/// Holds the `rows` that are in `state`, stamped with the link's last confirmation time. Returns their count.
pub(crate) fn add(
    tx: &Connection,
    link: LinkId,
    state: DeliveryState,
    rows: &RangeInclusive<BatchId>,
) -> Result<usize, rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET state = " HELD ", reason = iif(state = " WAITING ", reason, NULL),
             confirmed_ms = coalesce((SELECT confirmed_ms FROM link WHERE id = ?1), 0)
         WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4"
    );
    tx.prepare_cached(sql)?.execute((link, state, rows.start(), rows.end()))
}

/// The time range in which the next hop confirmed a link's held batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldTime {
    /// The name of the link.
    pub link: String,
    /// The first and the last confirmation.
    pub confirmed: Period,
    /// Whether the link is in the topology.
    pub is_declared: bool,
}

/// The confirmation times for each link that holds batches.
pub(crate) fn confirmation_times(db: &Connection) -> Result<Vec<HeldTime>, rusqlite::Error> {
    let sql = sql!(
        "SELECT name, min(delivery.confirmed_ms), max(delivery.confirmed_ms), declared
         FROM link CROSS JOIN delivery ON delivery.link = link.id AND delivery.state = " HELD " GROUP BY link.id"
    );
    let held = |row: &Row<'_>| {
        Ok(HeldTime {
            link: row.get(0)?,
            confirmed: Period::from_ms(row.get(1)?, row.get(2)?),
            is_declared: row.get(3)?,
        })
    };
    db.prepare(sql)?.query_map([], held)?.collect()
}
