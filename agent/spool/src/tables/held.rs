//! Finds and reads held batches, and records their replay history.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Batch;
use forwarder::batch::{count_metrics, name_and_timestamp};
use forwarder::{TimeRange, WallTime, remote_write};
use rusqlite::{Connection, OptionalExtension, Row};
use topology::model::NamePattern;

use crate::LateDataPolicy;
use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::tables::bodies::BatchBodyReader;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::leased_batch;
use crate::tables::names::QueueAndOriginTables;
use crate::tables::sql::sql;

/// The comma-separated nodes that a batch has passed through.
pub(crate) type Hops = Option<Arc<str>>;

/// The content of a batch that a replay sends.
#[derive(Debug)]
pub(crate) struct ReplayCopy {
    pub(crate) hops: Hops,
    /// Lines, or a chunk of a remote write request.
    pub(crate) content: Vec<u8>,
}

/// The batches that replays need.
#[derive(Debug, Default)]
pub(crate) struct ReplayPins {
    pub(crate) links: BTreeMap<LinkRowId, LinkReplayPin>,
    /// Whether they are protected from eviction.
    pub(crate) is_enforced: bool,
    /// From these batches on, the links hold what they deliver for a correction. Only a lack of space evicts that.
    pub(crate) first_late_batches: BTreeMap<LinkRowId, BatchRowId>,
}

/// The batches that the replays of one link may need: their selection, and the later lines for the same points.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkReplayPin {
    pub(crate) first_batch: BatchRowId,
    pub(crate) last_selected_batch: BatchRowId,
    /// An upper bound on the timestamps of the selection, in seconds.
    pub(crate) last_timestamp: i64,
}

impl ReplayPins {
    fn contains(&self, link: LinkRowId, batch: BatchRowId) -> bool {
        self.links.get(&link).is_some_and(|pin| batch >= pin.first_batch)
    }

    /// The first batch of `link` that a correction will read, or may have to because it is undelivered.
    pub(crate) fn first_needed_for_correction(
        &self,
        db: &Connection,
        link: LinkRowId,
        policy: LateDataPolicy,
    ) -> Result<BatchRowId, rusqlite::Error> {
        let first_late = self.first_late_batches.get(&link).copied().unwrap_or(BatchRowId::MAX);
        if !policy.corrects_delays() {
            return Ok(first_late);
        }
        Ok(deliveries::first_in_transit(db, link, &(BatchRowId::MIN..=first_late))?.unwrap_or(first_late))
    }

    /// Whether `batch` may update a point that a replay selects, with the same timestamp. A running total does that.
    pub(crate) fn may_update_selection(
        &self,
        db: &Connection,
        batch: BatchRowId,
    ) -> Result<bool, rusqlite::Error> {
        let mut statement = db.prepare_cached("SELECT 1 FROM batch WHERE id = ?1 AND timestamp_min <= ?2")?;
        for pin in self.links.values() {
            if batch >= pin.first_batch && statement.exists((batch, pin.last_timestamp))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a replay would be incomplete without `batch`.
    pub(crate) fn is_essential(
        &self,
        db: &Connection,
        link: LinkRowId,
        batch: BatchRowId,
    ) -> Result<bool, rusqlite::Error> {
        let Some(pin) = self.links.get(&link).filter(|pin| batch >= pin.first_batch) else {
            return Ok(false);
        };
        let sql = "SELECT 1 FROM batch WHERE id = ?1 AND (id <= ?2 OR timestamp_min <= ?3)";
        db.prepare_cached(sql)?
            .exists((batch, pin.last_selected_batch, pin.last_timestamp))
    }
}

/// The oldest pinned batches of `link` that are not [essential](ReplayPins::is_essential). The search is bounded.
pub(crate) fn find_inessential(
    db: &Connection,
    link: LinkRowId,
    pin: LinkReplayPin,
) -> Result<Vec<BatchHeldForReplay>, rusqlite::Error> {
    let mut statement = db.prepare_cached(sql!(
        "SELECT batch.id, confirmed_ms, timestamp_max
         FROM (SELECT * FROM delivery WHERE link = ?1 AND state = " HELD " AND batch > ?2 ORDER BY batch LIMIT 32768) AS held
         CROSS JOIN batch ON batch.id = held.batch WHERE timestamp_min > ?3 AND copy_of IS NULL LIMIT 256"
    ))?;
    let batches = statement.query_map((link, pin.last_selected_batch, pin.last_timestamp), |row| {
        BatchHeldForReplay::from_row(link, row)
    })?;
    batches.collect()
}

/// A batch from which a replay has copied lines.
#[derive(Debug, Default)]
pub(crate) struct ReplayedBatch {
    pub(crate) batch: BatchRowId,
    /// Whether all its lines were selected.
    pub(crate) is_whole: bool,
    /// Whether `spool replay` has selected all its lines.
    pub(crate) is_by_command: bool,
    /// The patterns that have selected lines.
    pub(crate) patterns: Vec<NamePattern>,
}

/// Records that a replay has queued `batch`. Later replays skip it if it is a copy, and select its originals instead.
pub(crate) fn mark_as_requeued(
    tx: &Connection,
    link: LinkRowId,
    batch: BatchRowId,
    copy_of: Option<BatchRowId>,
    queued_at: WallTime,
) -> Result<(), rusqlite::Error> {
    let sql = sql!("UPDATE delivery SET copy_of = ?3, requeued_ms = ?4 WHERE link = ?1 AND state = " WAITING " AND batch = ?2");
    tx.prepare_cached(sql)?.execute((link, batch, copy_of, queued_at.0))?;
    Ok(())
}

/// Makes each copy of a finished correction, from `first_copy` on, its own original. Graphite can lose it like any batch,
/// and the batches that its lines come from may be long delivered.
pub(crate) fn mark_as_corrections(
    db: &Connection,
    link: LinkRowId,
    first_copy: BatchRowId,
) -> Result<(), rusqlite::Error> {
    let sql = sql!("UPDATE delivery SET copy_of = batch WHERE link = ?1 AND state = " HELD " AND batch >= ?2 AND copy_of IS NOT NULL");
    db.execute(sql, (link, first_copy))?;
    Ok(())
}

/// The number of lines in the replay copies among `rows` that `link` has in `state`.
pub(crate) fn count_copied_lines(
    db: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<i64, rusqlite::Error> {
    let sql =
        "SELECT coalesce(sum(batch.lines), 0) FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
        WHERE link = ?1 AND state = ?2 AND delivery.batch BETWEEN ?3 AND ?4 AND copy_of IS NOT NULL";
    db.prepare_cached(sql)?
        .query_row((link, state, rows.start(), rows.end()), |row| row.get(0))
}

/// Records that lines of `original` were sent again in a `period`, so that a replay of that period selects it.
pub(crate) fn record_replay(
    tx: &Connection,
    link: LinkRowId,
    original: &ReplayedBatch,
    period: TimeRange,
) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET sent_ms = coalesce(sent_ms, confirmed_ms), confirmed_ms = ?4,
             requeued_ms = iif(?5, ?3, requeued_ms), replayed_ms = iif(?6, ?3, replayed_ms),
             matched = iif(?7 = '', matched, concat_ws(' ', matched, ?7))
         WHERE link = ?1 AND state = " HELD " AND batch = ?2"
    );
    let ReplayedBatch { batch, is_whole, is_by_command, patterns } = original;
    let patterns: Vec<_> = patterns.iter().map(NamePattern::as_str).collect();
    let values = (link, batch, period.first.0, period.last.0, is_whole, is_by_command, patterns.join(" "));
    tx.prepare_cached(sql)?.execute(values)?;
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

impl BatchHeldForReplay {
    fn from_row(link: LinkRowId, row: &Row<'_>) -> Result<Self, rusqlite::Error> {
        Ok(Self {
            batch: row.get(0)?,
            link,
            confirmed_at: WallTime(row.get(1)?),
            max_timestamp: row.get(2)?,
        })
    }
}

/// The first held batch of `link` that was confirmed at `since` or later.
pub(crate) fn first_held_confirmed_since(
    db: &Connection,
    link: LinkRowId,
    since: WallTime,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql =
        sql!("SELECT min(batch) FROM delivery WHERE link = ?1 AND state = " HELD " AND confirmed_ms >= ?2");
    db.query_row(sql, (link, since.0), |row| row.get(0))
}

/// The first batch in `rows` that `link` holds, and that is not a copy made by a replay.
pub(crate) fn first_original(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch FROM delivery WHERE link = ?1 AND state = " HELD " AND batch BETWEEN ?2 AND ?3 AND copy_of IS NULL
         ORDER BY batch LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, rows.start(), rows.end()), |row| row.get(0))
        .optional()
}

/// The latest timestamp of a line in `first_batch` or a later batch, in seconds.
pub(crate) fn latest_timestamp(db: &Connection, first_batch: BatchRowId) -> Result<i64, rusqlite::Error> {
    let sql = "SELECT coalesce(max(timestamp_max), 0) FROM batch WHERE id >= ?1";
    db.query_row(sql, [first_batch], |row| row.get(0))
}

/// The oldest batch that one of `links` holds, and that the `pins` do not protect.
pub(crate) fn oldest_unpinned(
    db: &Connection,
    links: &[LinkRowId],
    pins: &ReplayPins,
) -> Result<Option<BatchHeldForReplay>, rusqlite::Error> {
    let mut statement = db.prepare_cached(sql!(
        "SELECT batch, confirmed_ms, coalesce((SELECT timestamp_max FROM batch WHERE id = delivery.batch), 0)
         FROM delivery WHERE link = ?1 AND state = " HELD " ORDER BY batch LIMIT 1"
    ))?;

    let mut oldest: Option<BatchHeldForReplay> = None;
    for &link in links {
        let read_row = |row: &Row<'_>| BatchHeldForReplay::from_row(link, row);
        let Some(candidate) = statement.query_row([link], read_row).optional()? else {
            continue;
        };
        if pins.is_enforced && pins.contains(link, candidate.batch) {
            continue;
        }
        if oldest.is_none_or(|oldest| candidate.batch < oldest.batch) {
            oldest = Some(candidate);
        }
    }
    Ok(oldest)
}

/// The first held batch of `link` that was confirmed within `window` of its last confirmation.
pub(crate) fn first_of_last_deliveries(
    db: &Connection,
    link: LinkRowId,
    window: Duration,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = "SELECT min(batch) FROM delivery WHERE link = ?1 AND state = ?2
               AND confirmed_ms >= (SELECT max(confirmed_ms) FROM delivery WHERE link = ?1 AND state = ?2) - ?3";
    let window_ms = i64::try_from(window.as_millis()).unwrap_or(i64::MAX);
    db.query_row(sql, (link, BatchDeliveryState::Held, window_ms), |row| row.get(0))
}

/// Reads the batch of `delivery`. Returns `None` if it is corrupt.
pub(crate) fn read_content(
    db: &Connection,
    names: &mut QueueAndOriginTables,
    bodies: &mut BatchBodyReader,
    delivery: &DeliveryToChange,
) -> Result<Option<ReplayCopy>, rusqlite::Error> {
    let result =
        leased_batch::read_single_batch(db, names, bodies, delivery.link, delivery.state, delivery.batch);
    Ok(result.optional()?.flatten().and_then(ReplayCopy::from_batch))
}

impl ReplayCopy {
    /// `None` if the batch is corrupt.
    pub(crate) fn from_batch(batch: Batch) -> Option<Self> {
        let mut content = Vec::new();
        batch.append_content(&mut content).ok()?;
        Some(Self { hops: hops_of(&batch), content })
    }
}

pub(crate) fn hops_of(batch: &Batch) -> Hops {
    let origin = batch.origin.as_ref().filter(|origin| !origin.hops.is_empty())?;
    Some(origin.hops.join(",").into())
}

/// The number of metrics in a batch's `content` whose names match.
pub(crate) fn count_matching_metrics(content: &[u8], pattern: &NamePattern) -> u64 {
    if remote_write::is_remote_write_chunk(content) {
        let selection = remote_write::select_entries_by_name(content, |name| pattern.matches(name));
        return count_metrics(&selection.unwrap_or_default()).into();
    }

    let lines = content.split_inclusive(|&byte| byte == b'\n');
    let names = lines.map(|line| name_and_timestamp(line).0);
    names.filter(|name| pattern.matches(name)).count() as u64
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

/// Holds `batch`, which was never queued for `link`.
pub(crate) fn insert_held(
    tx: &Connection,
    link: LinkRowId,
    batch: BatchRowId,
    confirmed_at: WallTime,
) -> Result<(), rusqlite::Error> {
    let sql = sql!("INSERT INTO delivery (link, state, batch, confirmed_ms) VALUES (?1, " HELD ", ?2, ?3)");
    tx.prepare_cached(sql)?.execute((link, batch, confirmed_at.0))?;
    Ok(())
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
