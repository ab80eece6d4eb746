//! Maps each link in the topology to a row in the `link` table. A backlog belongs to a row, so a renamed link keeps its
//! backlog if its row gets the new name.
//! [`find_successors`] decides which link that is.

use rusqlite::{Connection, params};
use topology::model::{BacklogSuccessor, NewBacklog, OldBacklog, find_successors};

use crate::ids::{LinkIndex, LinkRowId};
use crate::tables::sql::sql;
use crate::{SpoolConfig, SpoolLinkConfig};

/// The rows of the table `link`, each with the link of the topology that it belongs to.
#[derive(Debug)]
pub(crate) struct LinkRowAssignments(Vec<LinkRow>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LinkRow {
    id: LinkRowId,
    name: String,
    queue: String,
    confirmed_ms: Option<i64>,
    purged_ms: Option<i64>,
    /// The link's space-separated `match` patterns. If they are unknown, the link may have carried any metric.
    patterns: Option<String>,
    /// Retention of its held batches in milliseconds, if known.
    hold_ms: Option<i64>,
    /// Whether the retention was inherited from a link that this link replaced.
    is_hold_inherited: bool,
    /// Whether it has undelivered batches.
    has_backlog: bool,
    /// Whether it holds batches that the next hop has confirmed.
    has_held_batches: bool,
    /// Whether its link is in the topology. During assignment, this still refers to the previous startup.
    is_declared: bool,
    /// Its link in the topology, or `None` if the link was removed.
    link: Option<LinkIndex>,
    /// Its old name, if a new link took over its backlog.
    adopted_from: Option<String>,
}

impl LinkRowAssignments {
    /// Brings the table up to date with the links of `config`.
    pub(crate) fn sync_with_config(tx: &Connection, config: &SpoolConfig) -> Result<Self, rusqlite::Error> {
        let mut rows = Self::read(tx)?;
        rows.assign_rows(config);
        if !config.is_from_spool_file {
            for row in &mut rows.0 {
                row.apply_config(row.link.map(|link| &config.links[link]));
            }
        }

        rows.write(tx)?;
        Ok(rows)
    }

    /// The row of each link, in the order of the topology.
    pub(crate) fn ids(&self) -> Vec<LinkRowId> {
        let mut assignments: Vec<_> = self.0.iter().filter_map(|row| Some((row.link?, row.id))).collect();
        assignments.sort_unstable();
        assignments.into_iter().map(|(_, id)| id).collect()
    }

    /// Logs each backlog that a new link took over, and each orphaned backlog.
    pub(crate) fn log_takeovers_and_orphans(&self, config: &SpoolConfig) {
        for row in &self.0 {
            if let Some(from) = &row.adopted_from {
                tracing::info!(
                    from,
                    to = row.name,
                    queue = row.queue,
                    "a new link replaces an old one in the topology and takes over its metrics"
                );
            } else if row.is_orphaned() {
                tracing::warn!(
                    link = row.name,
                    queue = row.queue,
                    "a backlog is orphaned because its link is no longer in the topology; to send it over another link, run: {}",
                    config.suggest_move_command(&row.name, &row.queue).0
                );
            }
        }
    }

    fn read(tx: &Connection) -> Result<Self, rusqlite::Error> {
        let sql = sql!(
            "SELECT id, name, queue, confirmed_ms, declared,
                    EXISTS (SELECT 1 FROM delivery WHERE delivery.link = link.id
                            AND delivery.state IN " UNDELIVERED ")
                 OR EXISTS (SELECT 1 FROM tally WHERE link = link.id AND reason IN ('salvage', 'evicted') AND batches > 0),
                    EXISTS (SELECT 1 FROM delivery WHERE delivery.link = link.id AND delivery.state = " HELD "),
                    patterns, hold_ms, inherited IS 1, purged_ms
             FROM link ORDER BY id"
        );
        let mut statement = tx.prepare(sql)?;
        let rows = statement.query_map([], |row| {
            Ok(LinkRow {
                id: row.get(0)?,
                name: row.get(1)?,
                queue: row.get(2)?,
                confirmed_ms: row.get(3)?,
                is_declared: row.get(4)?,
                has_backlog: row.get(5)?,
                has_held_batches: row.get(6)?,
                patterns: row.get(7)?,
                hold_ms: row.get(8)?,
                is_hold_inherited: row.get(9)?,
                purged_ms: row.get(10)?,
                link: None,
                adopted_from: None,
            })
        })?;
        rows.collect::<Result<_, _>>().map(Self)
    }

    /// Deletes all rows and inserts them again, because two links may swap their names.
    fn write(&self, tx: &Connection) -> Result<(), rusqlite::Error> {
        tx.execute("DELETE FROM link", [])?;

        let mut insert = tx.prepare(
            "INSERT INTO link (id, name, queue, confirmed_ms, declared, patterns, hold_ms, inherited, purged_ms)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
        )?;
        for row in &self.0 {
            insert.execute(params![
                row.id,
                row.name,
                row.queue,
                row.confirmed_ms,
                row.is_declared,
                row.patterns,
                row.hold_ms,
                row.is_hold_inherited,
                row.purged_ms
            ])?;
        }
        Ok(())
    }

    /// Assigns a row to each link of `config`.
    fn assign_rows(&mut self, config: &SpoolConfig) {
        let links: Vec<_> = LinkIndex::all(config.links.len())
            .map(|link| NewBacklog {
                name: &config.links[link].name,
                queue: config.queue_name(link),
                filter: &config.links[link].filter,
            })
            .collect();
        let queues: Vec<_> = config.queues.iter().map(|queue| queue.name.as_str()).collect();
        let old_backlogs: Vec<_> = self.0.iter().map(LinkRow::to_old_backlog).collect();
        let successors = find_successors(&old_backlogs, &links, &queues);

        for (row, successor) in self.0.iter_mut().zip(successors) {
            match successor {
                BacklogSuccessor::SameLink(link) => row.assign(LinkIndex(link), &links[link]),
                BacklogSuccessor::NewLink(link) => {
                    if row.has_backlog || row.has_held_batches {
                        row.adopted_from = Some(row.name.clone());
                    }
                    row.assign(LinkIndex(link), &links[link]);
                }
                BacklogSuccessor::Orphan(name) => row.name = name,
            }
        }

        self.add_missing_rows(&links);
    }

    fn add_missing_rows(&mut self, links: &[NewBacklog<'_>]) {
        for (index, link) in LinkIndex::enumerate(links) {
            if self.0.iter().any(|row| row.link == Some(index)) {
                continue;
            }

            let last_id = self.0.iter().map(|row| row.id).max().unwrap_or(LinkRowId::NODE);
            let mut row = LinkRow { id: last_id.next(), ..LinkRow::default() };
            row.assign(index, link);
            self.0.push(row);
        }
    }
}

impl LinkRow {
    /// Stores the link's settings, which still apply after the link is removed.
    fn apply_config(&mut self, link: Option<&SpoolLinkConfig>) {
        self.is_declared = link.is_some();
        let Some(link) = link else { return };
        self.patterns = Some(link.filter.stored_form());

        self.is_hold_inherited =
            link.hold.is_none() && (self.is_hold_inherited || self.adopted_from.is_some());
        if !self.is_hold_inherited {
            let time_ms = link.hold.map_or(0, |hold| hold.time.as_millis());
            self.hold_ms = Some(i64::try_from(time_ms).unwrap_or(i64::MAX));
        }
    }

    fn assign(&mut self, index: LinkIndex, link: &NewBacklog<'_>) {
        self.link = Some(index);
        link.name.clone_into(&mut self.name);
        link.queue.clone_into(&mut self.queue);
    }

    fn to_old_backlog(&self) -> OldBacklog<'_> {
        OldBacklog {
            name: &self.name,
            queue: &self.queue,
            filter: self.patterns.as_deref().unwrap_or_default(),
            is_declared: self.is_declared,
            has_backlog: self.has_backlog,
            has_held_batches: self.has_held_batches,
        }
    }

    fn is_orphaned(&self) -> bool {
        self.link.is_none() && self.has_backlog
    }
}
