//! Converts the text markers of format 4 and earlier to delivery columns.
//!
//! Up to format 4, `delivery.reason` of a waiting or held batch has these space-separated markers, in this order:
//!
//! | marker | meaning |
//! |---|---|
//! | `sent:RUN:NUMBER,LANE,DESTINATION` | the held batch is unacknowledged. RUN has 32 hexadecimal digits |
//! | `resent:COUNT` | it has been resent |
//! | `copy:BATCH`, `replayed` | a replay has queued it |
//! | `match:PATTERN`, repeated | a replay has copied the matching lines |

use rusqlite::Connection;

use super::SchemaVersion;
use crate::tables::sql::sql;

/// The markers of an old delivery, with a space before each.
const MARKERS: &str = sql!("iif(state = " ASIDE ", '', ' ' || reason)");
const IS_UNACKNOWLEDGED: &str = sql!("(state = " HELD " AND substr(reason, 1, 5) IS 'sent:')");
/// The `epoch`, `lane` and `destination` in a `sent:` marker. CAST reads the leading digits.
const RUN_COLUMNS: &str =
    "unhex(substr(reason, 6, 32)), CAST(substr(reason, instr(reason, ',') + 1) AS INTEGER),
    CAST(substr(reason, instr(reason, ',') + 3) AS INTEGER)";
const SEND_SEQ: &str = "CAST(substr(reason, 39) AS INTEGER)";

/// An expression for the text after the first marker that starts with `prefix`. It is NULL without such a marker.
fn text_after_marker_sql(prefix: &str) -> String {
    format!("substr({MARKERS}, nullif(instr({MARKERS}, ' {prefix}'), 0) + length(' {prefix}'))")
}

/// Expressions for `replayed_ms`, `copy_of` and `matched`. A replay used to leave its time as the acceptance time.
fn replay_history_sql() -> String {
    format!(
        "iif({replayed} NOTNULL, (SELECT accepted_first_ms FROM main.batch WHERE id = delivery.batch), NULL),
         CAST({copy} AS INTEGER), replace({patterns}, ' match:', ' ')",
        replayed = text_after_marker_sql("replayed"),
        copy = text_after_marker_sql("copy:"),
        patterns = text_after_marker_sql("match:"),
    )
}

/// A query for the tally rows that move the unacknowledged batches out of the held account.
fn tally_corrections_sql() -> String {
    format!(
        "SELECT link, origin, column1, column2 * count(*), column2 * sum(lines), column2 * sum(stored_bytes)
         FROM main.link CROSS JOIN main.delivery ON delivery.link = link.id
             CROSS JOIN main.batch ON batch.id = delivery.batch CROSS JOIN identity ON identity.id = batch.identity
             CROSS JOIN (VALUES ('held', -1), ('unacknowledged', 1))
         WHERE {IS_UNACKNOWLEDGED} GROUP BY link, origin, column1"
    )
}

/// An estimate of `link.purged_ms`: unless a link holds all that it has delivered, it has purged everything before its
/// first held batch.
const PURGED_MS: &str = sql!(
    "iif((SELECT total(iif(reason = 'held', -batches, batches)) FROM main.tally
          WHERE link = link.id AND reason IN ('delivered', 'held')) > 0,
         coalesce((SELECT confirmed_ms FROM main.delivery WHERE link = link.id AND state = " HELD " ORDER BY batch),
                  link.confirmed_ms),
         NULL)"
);

/// Replaces the markers in a file whose tables already have the current definitions.
pub(super) fn convert_markers_to_columns(tx: &Connection) -> Result<(), rusqlite::Error> {
    tx.execute_batch(&format!("UPDATE link SET purged_ms = {PURGED_MS}"))?;

    tx.execute_batch(&format!(
        "DELETE FROM tally WHERE reason = 'unacknowledged';
         INSERT INTO tally {corrections} ON CONFLICT DO UPDATE SET
             batches = batches + excluded.batches, lines = lines + excluded.lines, bytes = bytes + excluded.bytes",
        corrections = tally_corrections_sql(),
    ))?;

    // The offset account is the negative of the former count. After a rollback, release 0.2.0 may have deleted
    // unacknowledged batches without updating it.
    tx.execute_batch(
        "INSERT INTO loss (link, reason, began_ms, ended_ms, batches, lines, accepted_first_ms, accepted_last_ms)
             SELECT link, 'unverified', now, now, -sum(batches), -sum(lines), 0, now
             FROM tally, (SELECT 1000 * unixepoch() AS now)
             WHERE reason IN ('unacknowledged', 'unacknowledged_offset') GROUP BY link HAVING sum(batches) < 0;
         DELETE FROM tally WHERE reason = 'unacknowledged_offset'",
    )?;

    tx.execute_batch(&format!(
        "INSERT INTO run (epoch, lane, destination) SELECT DISTINCT {RUN_COLUMNS} FROM delivery WHERE {IS_UNACKNOWLEDGED};
         UPDATE delivery SET
             state = iif({IS_UNACKNOWLEDGED}, {unacknowledged}, state),
             run = (SELECT id FROM run WHERE {IS_UNACKNOWLEDGED} AND (epoch, lane, destination) = ({RUN_COLUMNS})),
             number = iif({IS_UNACKNOWLEDGED}, {SEND_SEQ}, NULL),
             resends = CAST({resends} AS INTEGER),
             (replayed_ms, copy_of, matched) = ({history}),
             reason = NULL
         WHERE {MARKERS} <> ''",
        unacknowledged = sql!(UNACKNOWLEDGED),
        resends = text_after_marker_sql("resent:"),
        history = replay_history_sql(),
    ))
}

/// Shows the deliveries, tallies and links of an old file with the columns that read-only commands need.
pub(super) fn create_views(db: &Connection, schema: SchemaVersion) -> Result<(), rusqlite::Error> {
    let confirmed_ms = if schema == SchemaVersion::V1Early {
        "NULL"
    } else {
        "confirmed_ms"
    };
    let columns = format!("batch, reason, {confirmed_ms}, NULL, NULL, {}", replay_history_sql());
    // Unlike a computed state, the union lets SQLite use the primary key.
    db.execute_batch(&format!(
        "CREATE TEMP VIEW delivery (link, state, batch, reason, confirmed_ms, sent_ms, requeued_ms, replayed_ms, copy_of, matched) AS
             SELECT link, state, {columns} FROM main.delivery WHERE NOT {IS_UNACKNOWLEDGED} UNION ALL
             SELECT link, CAST({unacknowledged} AS INTEGER), {columns} FROM main.delivery WHERE {IS_UNACKNOWLEDGED};
         CREATE TEMP VIEW tally AS
             SELECT * FROM main.tally WHERE reason NOT LIKE 'unacknowledged%' UNION ALL {corrections}",
        unacknowledged = sql!(UNACKNOWLEDGED),
        corrections = tally_corrections_sql(),
    ))?;

    let settings = match schema {
        SchemaVersion::V1Early => return Ok(()),
        SchemaVersion::V1Late => "NULL AS patterns, NULL AS hold_ms, NULL AS inherited",
        _ => "patterns, hold_ms, inherited",
    };
    db.execute_batch(&format!(
        "CREATE TEMP VIEW link AS
             SELECT id, name, queue, confirmed_ms, declared, {settings}, {PURGED_MS} AS purged_ms FROM main.link"
    ))
}
