//! Finds and reads held batches, and records their replay history.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use forwarder::batch::count_metrics;
use forwarder::{TimeRange, WallTime, remote_write};
use rusqlite::{Connection, OptionalExtension, Row};
use topology::model::NamePattern;

use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::tables::bodies::BatchBodyReader;
use crate::tables::deliveries::DeliveryToChange;
use crate::tables::leased_batch;
use crate::tables::names::QueueAndOriginTables;
use crate::tables::sql::sql;
use crate::{GlobalBatchId, RawBatch};

/// The replay history of a delivery.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeliveryReplayTimes {
    /// When the next hop first confirmed its lines.
    pub(crate) sent_at: Option<WallTime>,
    /// When any replay last queued it.
    pub(crate) requeued_at: Option<WallTime>,
    /// When `spool replay` last queued it.
    pub(crate) replayed_at: Option<WallTime>,
    /// The batch from which a replay with a pattern has copied its lines.
    pub(crate) copy_of: Option<BatchRowId>,
}

/// Stores the `history` of the queued batch `id`.
pub(crate) fn set_replay_history(
    tx: &Connection,
    link: LinkRowId,
    id: BatchRowId,
    history: DeliveryReplayTimes,
) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery SET sent_ms = ?3, replayed_ms = ?4, copy_of = ?5, requeued_ms = ?6
         WHERE link = ?1 AND state = " WAITING " AND batch = ?2"
    );
    let sent_ms = history.sent_at.map(|time| time.0);
    let requeued_ms = history.requeued_at.map(|time| time.0);
    let replayed_ms = history.replayed_at.map(|time| time.0);

    tx.prepare_cached(sql)?
        .execute((link, id, sent_ms, replayed_ms, history.copy_of, requeued_ms))?;
    Ok(())
}

/// Records that a replay has copied the lines of `delivery` that match `pattern`.
pub(crate) fn add_matched_pattern(
    tx: &Connection,
    delivery: &DeliveryToChange,
    pattern: &NamePattern,
) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE delivery SET matched = concat_ws(' ', matched, ?4) WHERE link = ?1 AND state = ?2 AND batch = ?3";
    tx.prepare_cached(sql)?
        .execute((delivery.link, delivery.state, delivery.batch, pattern.as_str()))?;
    Ok(())
}

/// The retention time of a link's held batches, if stored. It still applies after the link is removed.
pub(crate) fn read_hold_duration(
    db: &Connection,
    link: LinkRowId,
) -> Result<Option<Duration>, rusqlite::Error> {
    let mut statement = db.prepare_cached("SELECT hold_ms FROM link WHERE id = ?1")?;
    let hold_ms: Option<i64> = statement.query_row([link], |row| row.get(0))?;
    Ok(hold_ms.map(|ms| Duration::from_millis(ms.unsigned_abs())))
}

/// A held batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchHeldForReplay {
    pub(crate) batch: BatchRowId,
    pub(crate) link: LinkRowId,
    /// When the next hop confirmed it.
    pub(crate) confirmed_at: WallTime,
    /// The latest timestamp of its lines, in seconds since the Unix epoch.
    pub(crate) max_timestamp: i64,
}

/// Whether a link other than `link` needs or holds `batch`.
pub(crate) fn is_used_by_other_link(
    db: &Connection,
    link: LinkRowId,
    batch: BatchRowId,
) -> Result<bool, rusqlite::Error> {
    let sql = sql!(
        "SELECT EXISTS (SELECT 1 FROM link CROSS JOIN delivery
         WHERE link.id <> ?1 AND delivery.link = link.id AND delivery.state IN (" WAITING ", " ASIDE ", " HELD ", " UNACKNOWLEDGED ")
             AND delivery.batch = ?2)"
    );
    db.prepare_cached(sql)?.query_row((link, batch), |row| row.get(0))
}

/// The first held batch of any link that was confirmed at `since` or later.
pub(crate) fn first_held_confirmed_since(
    db: &Connection,
    since: WallTime,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT min((SELECT batch FROM delivery WHERE link = link.id AND state = " HELD " AND confirmed_ms >= ?1
         ORDER BY batch LIMIT 1)) FROM link"
    );
    db.query_row(sql, [since.0], |row| row.get(0))
}

/// The oldest batch that one of `links` holds, and that is not `pinned` by a replay.
pub(crate) fn oldest_unpinned(
    db: &Connection,
    links: &[LinkRowId],
    pinned: &Range<BatchRowId>,
) -> Result<Option<BatchHeldForReplay>, rusqlite::Error> {
    let mut statement = db.prepare_cached(sql!(
        "SELECT batch, confirmed_ms, coalesce((SELECT timestamp_max FROM batch WHERE id = delivery.batch), 0)
         FROM delivery WHERE link = ?1 AND state = " HELD " AND batch >= ?2 ORDER BY batch LIMIT 1"
    ))?;

    let mut oldest: Option<BatchHeldForReplay> = None;
    for &link in links {
        let read_row = |row: &Row<'_>| {
            Ok(BatchHeldForReplay {
                batch: row.get(0)?,
                link,
                confirmed_at: WallTime(row.get(1)?),
                max_timestamp: row.get(2)?,
            })
        };

        let mut candidate = statement.query_row((link, BatchRowId::MIN), read_row).optional()?;
        if candidate.is_some_and(|candidate| pinned.contains(&candidate.batch)) {
            candidate = statement.query_row((link, pinned.end), read_row).optional()?;
        }

        let Some(candidate) = candidate else { continue };
        if oldest.is_none_or(|oldest| candidate.batch < oldest.batch) {
            oldest = Some(candidate);
        }
    }
    Ok(oldest)
}

/// Lines of a held batch.
pub(crate) struct LinesToReplay {
    /// The batch's origin, epoch and sequence number.
    pub(crate) global_id: GlobalBatchId,
    /// The comma-separated nodes that it passed through.
    pub(crate) hops: Option<String>,
    pub(crate) batch: RawBatch,
}

impl LinesToReplay {
    /// Reads the lines that match `pattern` from the batch of `delivery`. Returns `None` if there are none or the
    /// body is corrupt.
    pub(crate) fn read(
        db: &Connection,
        names: &mut QueueAndOriginTables,
        bodies: &mut BatchBodyReader,
        delivery: &DeliveryToChange,
        pattern: Option<&NamePattern>,
    ) -> Result<Option<Self>, rusqlite::Error> {
        let id = delivery.batch;
        let result = leased_batch::read_single_batch(db, names, bodies, delivery.link, delivery.state, id);
        let Some(batch) = result.optional()?.flatten() else {
            return Ok(None);
        };

        let mut raw = Vec::new();
        if batch.append_content(&mut raw).is_err() {
            return Ok(None);
        }
        let Some(batch_origin) = &batch.origin else {
            return Ok(None);
        };
        let [part] = &batch.parts[..] else { return Ok(None) };

        if let Some(pattern) = pattern {
            raw = select_matching_lines(&raw, pattern);
        }
        let lines = count_metrics(&raw);
        if lines == 0 {
            return Ok(None);
        }

        let sql = "SELECT timestamp_min, timestamp_max FROM batch WHERE id = ?1";
        let timestamps = db
            .prepare_cached(sql)?
            .query_row([id], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let hops = if batch_origin.hops.is_empty() {
            None
        } else {
            Some(batch_origin.hops.join(","))
        };
        Ok(Some(Self {
            global_id: GlobalBatchId {
                origin: batch_origin.node.clone(),
                epoch: batch_origin.epoch,
                seq: part.seq,
            },
            hops,
            batch: RawBatch {
                raw,
                lines,
                accepted_at: batch.accepted_time_range(),
                timestamps,
                ..RawBatch::default()
            },
        }))
    }
}

/// The lines whose metric name matches.
fn select_matching_lines(lines: &[u8], pattern: &NamePattern) -> Vec<u8> {
    if remote_write::is_remote_write_chunk(lines) {
        return remote_write::select_entries_by_name(lines, |name| pattern.matches(name)).unwrap_or_default();
    }

    let mut selection = Vec::new();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let name_end = line.iter().position(|&byte| byte == b' ').unwrap_or(line.len());
        if pattern.matches(&line[..name_end]) {
            selection.extend_from_slice(line);
        }
    }
    selection
}

/// Holds the `rows` that are in `state`, stamped with the link's last confirmation time. Returns their count.
pub(crate) fn mark_held(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<usize, rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET state = " HELD ", reason = NULL,
             confirmed_ms = coalesce((SELECT confirmed_ms FROM link WHERE id = ?1), 0)
         WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4"
    );
    tx.prepare_cached(sql)?
        .execute((link, state, rows.start(), rows.end()))
}

/// The time range in which the next hop confirmed a link's held batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayableTimeRange {
    /// The name of the link.
    pub link: String,
    /// The first and the last confirmation.
    pub confirmed_at: TimeRange,
    /// Whether the link is in the topology.
    pub is_declared: bool,
}

/// The confirmation times for each link that holds batches.
pub(crate) fn confirmation_times(db: &Connection) -> Result<Vec<ReplayableTimeRange>, rusqlite::Error> {
    let sql = sql!(
        "SELECT name, min(coalesce(sent_ms, delivery.confirmed_ms)), max(delivery.confirmed_ms), declared
         FROM link CROSS JOIN delivery ON delivery.link = link.id AND delivery.state = " HELD " GROUP BY link.id"
    );
    let mut statement = db.prepare(sql)?;
    let periods = statement.query_map([], |row| {
        Ok(ReplayableTimeRange {
            link: row.get(0)?,
            confirmed_at: TimeRange::from_ms(row.get(1)?, row.get(2)?),
            is_declared: row.get(3)?,
        })
    })?;
    periods.collect()
}
