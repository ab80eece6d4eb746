//! The loss list: when metrics were dropped, how many, on which link, and why. It is stored in the spool file and
//! bounded in length.
//!
//! Consecutive drops with the same link and reason are combined, so that a long outage is one entry. An entry's time
//! range is when the lost metrics were accepted, not their own timestamps. For live metrics both match the gap in the
//! graphs, but a single sender with an unset clock would stretch the timestamp range back to 1970.
//!
//! The table also lists unverified metrics, which may or may not be lost. The reason of a loss at a broker is followed
//! by the name of the agent that sent the metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};

use crate::BatchTotals;
use crate::ids::LinkRowId;

/// Maximum number of entries. Beyond that the oldest are deleted.
const MAX_LOSS_ENTRIES: i64 = 1000;
/// A drop within this time of the last one belongs to the same loss.
const MERGE_WINDOW: Duration = Duration::from_secs(10 * 60);

/// The reason of the entries for [`DeletedUnackedMetrics`].
const UNVERIFIED_REASON: &str = "unverified";

/// Why metrics were dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", prefix = "dropped:")]
pub enum DropReason {
    /// The spool reached its limit and dropped its oldest batches.
    SpoolLimit,
    /// The link's backlog reached the link's own limit, and the link dropped its oldest batches.
    LinkLimit,
    /// The set-aside batches reached their limit.
    SetAsideLimit,
    /// They waited longer than the `max_age` of their link.
    Expired,
    /// An operator discarded them.
    Discarded,
    /// Their data is corrupt, or they were in an unreadable part of the file.
    Corrupt,
    /// They arrived while the spool was full, over an input without backpressure such as UDP. They were never accepted.
    SpoolFull,
    /// They arrived over UDP faster than the agent could read them, and the kernel dropped them. Each datagram counts
    /// as one.
    UdpBuffer,
    /// This node rejected them although their sender has a receipt, and they did not fit into the dead letters.
    Refused,
    /// They arrived while the agent was draining, and their sender did not request a receipt.
    Drained,
    /// A broker confirmed them, but no node that consumes the queue has a record of them. A consumer can only
    /// estimate their count.
    AtBroker,
    /// A link sent them as text, which cannot carry the buckets of a native histogram or very long labels.
    SentAsText,
    /// They are in a spool file that was found in the place of the open one, and could not be merged.
    Unmerged,
}

impl DropReason {
    /// Every reason for which a link loses metrics.
    pub const LINK_REASONS: [Self; 6] = [
        Self::SpoolLimit,
        Self::LinkLimit,
        Self::SetAsideLimit,
        Self::Expired,
        Self::Discarded,
        Self::Corrupt,
    ];

    /// Every reason for which a node loses metrics that belong to no link.
    pub const NODE_REASONS: [Self; 8] = [
        Self::SpoolFull,
        Self::UdpBuffer,
        Self::Refused,
        Self::Drained,
        Self::AtBroker,
        Self::SentAsText,
        Self::Unmerged,
        Self::Corrupt,
    ];

    /// Its name in metrics, in JSON and in the list.
    pub fn as_str(self) -> &'static str {
        self.account_name().trim_start_matches("dropped:")
    }

    /// Its name in the tallies.
    pub(crate) fn account_name(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for DropReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An entry in the loss list. Its timestamps are [`WallTime::EPOCH`] if they were lost to corruption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossEntry {
    /// The link that lost them; empty if they were never accepted, or if it is unknown.
    pub link: String,
    /// A [`DropReason`].
    pub reason: String,
    /// The agent that sent them, if a broker lost them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// When the first of them were dropped.
    pub began_ms: WallTime,
    /// When the last of them were dropped.
    pub ended_ms: WallTime,
    /// Batches.
    pub batches: i64,
    /// Number of metrics, or 0 if the count was lost to corruption.
    pub lines: i64,
    /// When the first lost metric was accepted.
    pub accepted_first_ms: WallTime,
    /// When the last lost metric was accepted.
    pub accepted_last_ms: WallTime,
}

/// Metrics that a broker confirmed, and that the spool deleted without an end-to-end acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletedUnackedMetrics {
    /// Their number.
    pub lines: i64,
    /// When they were accepted. The period starts at [`WallTime::EPOCH`] if its start is unknown.
    pub accepted_at: TimeRange,
    /// When the last of them were deleted.
    pub deleted_at: WallTime,
}

/// Metrics of one origin that are dropped together.
#[derive(Debug, Clone)]
pub(crate) struct DroppedMetrics {
    pub(crate) origin: Arc<str>,
    pub(crate) reason: DropReason,
    pub(crate) amount: BatchTotals,
    /// When the first and the last of them were accepted.
    pub(crate) accepted_at: TimeRange,
    /// When they are dropped.
    pub(crate) dropped_at: WallTime,
}

/// Adds a drop of `link` to the latest loss, or begins a new loss.
pub(crate) fn record_drop(
    tx: &Connection,
    link: LinkRowId,
    dropped: &DroppedMetrics,
) -> Result<(), rusqlite::Error> {
    let DroppedMetrics { reason, amount, accepted_at, dropped_at, .. } = *dropped;
    let reason_text = match reason {
        DropReason::AtBroker => &format!("{reason} {}", dropped.origin),
        _ => reason.as_str(),
    };
    extend_or_insert_loss(tx, link, reason_text, amount, accepted_at, dropped_at)
}

/// Lists `metrics` of `link` as unverified for good.
pub(crate) fn record_unverified(
    tx: &Connection,
    link: LinkRowId,
    metrics: DeletedUnackedMetrics,
) -> Result<(), rusqlite::Error> {
    let amount = BatchTotals { lines: metrics.lines, ..BatchTotals::default() };
    extend_or_insert_loss(tx, link, UNVERIFIED_REASON, amount, metrics.accepted_at, metrics.deleted_at)
}

fn extend_or_insert_loss(
    tx: &Connection,
    link: LinkRowId,
    reason: &str,
    amount: BatchTotals,
    accepted_at: TimeRange,
    dropped_at: WallTime,
) -> Result<(), rusqlite::Error> {
    let BatchTotals { batches, lines, .. } = amount;
    let TimeRange { first, last } = accepted_at;

    // Extend the latest entry with this link and reason, if it is recent.
    let merge_cutoff = dropped_at - MERGE_WINDOW;
    let updated_rows = tx
        .prepare_cached(
            "UPDATE loss SET began_ms = min(began_ms, ?3), ended_ms = max(ended_ms, ?3),
                 batches = batches + ?4, lines = lines + ?5,
                 accepted_first_ms = min(accepted_first_ms, ?6), accepted_last_ms = max(accepted_last_ms, ?7)
             WHERE id = (SELECT id FROM loss WHERE link = ?1 AND reason = ?2 ORDER BY id DESC LIMIT 1)
               AND ended_ms >= ?8",
        )?
        .execute(params![link, reason, dropped_at.0, batches, lines, first.0, last.0, merge_cutoff.0])?;
    if updated_rows > 0 {
        return Ok(());
    }

    tx.prepare_cached(
        "INSERT INTO loss (link, reason, began_ms, ended_ms, batches, lines, accepted_first_ms, accepted_last_ms)
         VALUES (?1, ?2, ?3, ?3, ?4, ?5, ?6, ?7)",
    )?
    .execute(params![link, reason, dropped_at.0, batches, lines, first.0, last.0])?;
    tx.execute("DELETE FROM loss WHERE id <= ?1", [tx.last_insert_rowid() - MAX_LOSS_ENTRIES])?;
    Ok(())
}

/// Records that corruption may have lost an unknown number of metrics.
pub(crate) fn record_uncounted_loss(tx: &Connection, now: WallTime) -> Result<(), rusqlite::Error> {
    let loss = DroppedMetrics {
        origin: Arc::default(),
        reason: DropReason::Corrupt,
        amount: BatchTotals::default(),
        accepted_at: TimeRange::default(),
        dropped_at: now,
    };
    record_drop(tx, LinkRowId::NODE, &loss)
}

/// Restores the entries missing from a corrupt loss list, using the drop counts in the tallies.
pub(crate) fn restore_losses_from_tallies(tx: &Connection) -> Result<(), rusqlite::Error> {
    tx.execute_batch(
        "INSERT INTO loss (link, reason, began_ms, ended_ms, batches, lines, accepted_first_ms, accepted_last_ms)
         SELECT link, reason, 0, 0, CAST(total(batches) AS INTEGER), CAST(total(lines) AS INTEGER), 0, 0 FROM (
             SELECT link, replace(reason, 'dropped:', '') AS reason, batches, lines FROM tally
             WHERE tally.reason LIKE 'dropped:%'
             UNION ALL SELECT link, iif(reason LIKE 'at_broker %', 'at_broker', reason), -batches, -lines FROM loss)
         GROUP BY link, reason HAVING total(lines) > 0",
    )
}

/// Removes a drop from the list, because the metrics turned out to be delivered.
pub(crate) fn revert_drop(
    tx: &Connection,
    link: LinkRowId,
    dropped: &DroppedMetrics,
) -> Result<(), rusqlite::Error> {
    let DroppedMetrics { reason, amount, dropped_at, .. } = dropped;
    tx.prepare_cached(
        "UPDATE loss SET batches = batches - ?4, lines = lines - ?5
         WHERE id = (SELECT id FROM loss WHERE link = ?1 AND reason = ?2 AND ?3 BETWEEN began_ms AND ended_ms
                     ORDER BY id DESC LIMIT 1)",
    )?
    .execute(params![link, reason.as_str(), dropped_at.0, amount.batches, amount.lines])?;

    tx.prepare_cached("DELETE FROM loss WHERE lines <= 0 AND link = ?1")?
        .execute([link])?;
    Ok(())
}

/// The losses that ended at `since` or later, newest first.
pub(crate) fn read_since(db: &Connection, since: WallTime) -> Result<Vec<LossEntry>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT coalesce(name, ''), reason, began_ms, ended_ms, batches, lines, accepted_first_ms, accepted_last_ms
         FROM loss LEFT JOIN link ON link.id = loss.link WHERE ended_ms >= ?1 AND reason <> ?2 ORDER BY loss.id DESC",
    )?;

    let losses = statement.query_map((since.0, UNVERIFIED_REASON), |row| {
        let mut words = row.get_ref(1)?.as_str()?.split(' ').map(str::to_owned);
        Ok(LossEntry {
            link: row.get(0)?,
            reason: words.next().unwrap_or_default(),
            site: words.next(),
            began_ms: WallTime(row.get(2)?),
            ended_ms: WallTime(row.get(3)?),
            batches: row.get(4)?,
            lines: row.get(5)?,
            accepted_first_ms: WallTime(row.get(6)?),
            accepted_last_ms: WallTime(row.get(7)?),
        })
    })?;
    losses.collect()
}

/// The unverified metrics of all links, newest first.
pub(crate) fn read_unverified(db: &Connection) -> Result<Vec<DeletedUnackedMetrics>, rusqlite::Error> {
    let sql = "SELECT lines, accepted_first_ms, accepted_last_ms, ended_ms FROM loss WHERE reason = ?1 ORDER BY ended_ms DESC";
    let mut statement = db.prepare_cached(sql)?;
    let entries = statement.query_map([UNVERIFIED_REASON], |row| {
        Ok(DeletedUnackedMetrics {
            lines: row.get(0)?,
            accepted_at: TimeRange::from_ms(row.get(1)?, row.get(2)?),
            deleted_at: WallTime(row.get(3)?),
        })
    })?;
    entries.collect()
}

/// Metrics that the spool did not accept and that will not be resent, summed for one reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InputLoss {
    pub(crate) reason: DropReason,
    pub(crate) lines: u64,
    /// When the first and the last of them arrived.
    pub(crate) arrived_at: TimeRange,
}
