//! The outage list in the spool file. Its length is bounded.

use forwarder::WallTime;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

/// Maximum number of outages. Beyond that the oldest are deleted.
pub const MAX_OUTAGES: usize = 300;

/// A period in which a link delivered nothing or lagged, or in which producers were rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage<Time = WallTime> {
    /// The name of the link. Empty for the producers.
    pub link: String,
    /// The link's last state before it recovered: `down`, `stalled`, `refused`, `paused` or `lagging`. For producers,
    /// the agent's state: `full` or `draining`.
    pub state: String,
    /// The last error of the link.
    pub error: Option<String>,
    /// When the link stopped carrying metrics.
    pub began_ms: Time,
    /// When the link was up again. `None` while the outage lasts.
    pub ended_ms: Option<Time>,
    /// When the backlog from the outage finished draining.
    pub drained_ms: Option<Time>,
    /// The peak number of queued metrics.
    pub waited_lines: i64,
}

impl<Time: Copy> Outage<Time> {
    /// Converts the timestamps to another clock.
    pub fn map_times<Other>(&self, convert: impl Fn(Time) -> Other) -> Outage<Other> {
        Outage {
            link: self.link.clone(),
            state: self.state.clone(),
            error: self.error.clone(),
            began_ms: convert(self.began_ms),
            ended_ms: self.ended_ms.map(&convert),
            drained_ms: self.drained_ms.map(&convert),
            waited_lines: self.waited_lines,
        }
    }
}

/// Inserts or replaces outages. `outages` must include every undrained outage of the links that it mentions, because a
/// clock step changes the timestamps that identify them.
pub(crate) fn upsert(tx: &Connection, outages: &[Outage]) -> Result<(), rusqlite::Error> {
    for outage in outages {
        tx.execute("DELETE FROM outage WHERE link = ?1 AND drained_ms IS NULL", [&outage.link])?;
    }

    let mut insert = tx.prepare_cached(
        "INSERT OR REPLACE INTO outage (link, began_ms, ended_ms, drained_ms, state, error, waited)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)",
    )?;
    for outage in outages {
        let outage = outage.map_times(|time| time.0);
        insert.execute((
            outage.link,
            outage.began_ms,
            outage.ended_ms,
            outage.drained_ms,
            outage.state,
            outage.error,
            outage.waited_lines,
        ))?;
    }

    tx.execute(
        "DELETE FROM outage
         WHERE began_ms <= (SELECT began_ms FROM outage ORDER BY began_ms DESC LIMIT 1 OFFSET ?1)",
        [MAX_OUTAGES],
    )?;
    Ok(())
}

/// All outages, the newest first.
pub(crate) fn read_all(db: &Connection) -> Result<Vec<Outage>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT link, began_ms, ended_ms, drained_ms, state, error, waited FROM outage ORDER BY began_ms DESC",
    )?;
    let outages = statement.query_map([], |row| {
        let outage = Outage {
            link: row.get(0)?,
            began_ms: row.get(1)?,
            ended_ms: row.get(2)?,
            drained_ms: row.get(3)?,
            state: row.get(4)?,
            error: row.get(5)?,
            waited_lines: row.get(6)?,
        };
        Ok(outage.map_times(WallTime))
    })?;
    outages.collect()
}
