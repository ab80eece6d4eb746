//! Maps each link in the topology to a row in the `link` table. A backlog belongs to a row, so a renamed link keeps its
//! backlog if its row gets the new name.
//!
//! A link that is removed from the topology may leave an orphaned backlog. A new link on the same queue takes it over
//! if there is exactly one such link and one such backlog, and if its `match` covers those metrics. Backlogs orphaned
//! at an earlier startup are considered only if there is no newer one. If there is no orphaned backlog, the same rule
//! applies to a removed link's held batches.
//!
//! Ring shards have [their own rules](find_shard_successors).
//!
//! A link that existed at the previous startup never takes over a backlog. Otherwise removing an archive link would
//! send days of metrics twice.

use rusqlite::{Connection, params};
use topology::model::{LinkFilter, ShardLinkName, can_inherit_backlog, find_shard_successors};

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

/// A link of the topology, with the queue that it carries.
struct DeclaredLink<'a> {
    name: &'a str,
    queue: &'a str,
    filter: &'a LinkFilter,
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

    /// Assigns a row to each link of `config`. The rules are applied in order of precedence.
    fn assign_rows(&mut self, config: &SpoolConfig) {
        let links: Vec<DeclaredLink<'_>> = LinkIndex::all(config.links.len())
            .map(|link| DeclaredLink {
                name: &config.links[link].name,
                queue: config.queue_name(link),
                filter: &config.links[link].filter,
            })
            .collect();
        let is_same =
            |row: &LinkRow, link: &DeclaredLink<'_>| row.queue == link.queue && row.name == link.name;

        // A re-added link counts as new if its old row is empty, so that reverting a rename moves the backlog back.
        self.assign_matching_rows(&links, |row, link| {
            is_same(row, link) && (row.is_declared || row.has_batches())
        });

        // A link name includes its queue, except for the default queue, which may have changed.
        self.assign_matching_rows(&links, |row, link| {
            row.queue == link.queue
                && (row.name == qualified_link_name(link.name, link.queue)
                    || link.name == qualified_link_name(&row.name, &row.queue))
        });

        // The topology no longer has the row's queue, so the queue was renamed.
        let has_queue = |name: &str| config.queues.iter().any(|queue| queue.name == name);
        self.assign_matching_rows(&links, |row, link| row.name == link.name && !has_queue(&row.queue));

        // New links take over the batches of the links that they replace.
        for queue in &config.queues {
            self.assign_replaced_shards(&links, &queue.name);
            self.adopt_orphaned_row(&links, &queue.name, |row| row.has_backlog);
            self.adopt_orphaned_row(&links, &queue.name, |row| row.has_held_batches && !row.has_backlog);
        }

        self.assign_matching_rows(&links, is_same);
        self.rename_and_add_rows(&links);
    }

    /// Gives each link without a row the first unassigned row for which `is_match` holds.
    fn assign_matching_rows(
        &mut self,
        links: &[DeclaredLink<'_>],
        is_match: impl Fn(&LinkRow, &DeclaredLink<'_>) -> bool,
    ) {
        for (index, link) in LinkIndex::enumerate(links) {
            if self.has_row(index) {
                continue;
            }
            if let Some(row) = self
                .0
                .iter_mut()
                .find(|row| row.link.is_none() && is_match(row, link))
            {
                row.link = Some(index);
            }
        }
    }

    /// Assigns a removed link's row to a new link on the same queue, if there is exactly one new link and one row that
    /// `has_batches`.
    fn adopt_orphaned_row(
        &mut self,
        links: &[DeclaredLink<'_>],
        queue: &str,
        has_batches: impl Fn(&LinkRow) -> bool,
    ) {
        let new_links: Vec<LinkIndex> = self.unassigned_links(links, queue).collect();
        let [new_link] = new_links[..] else { return };

        // If links were removed since the previous startup, the new link replaces one of them, never an older link.
        let has_recent_removal = self.unassigned_rows(queue).any(|(_, row)| row.is_declared);
        let orphans: Vec<_> = self
            .unassigned_rows(queue)
            .filter(|(_, row)| has_batches(row) && (row.is_declared || !has_recent_removal))
            .collect();
        let [(row_index, orphan)] = orphans[..] else { return };

        if orphan.can_be_inherited_by(links, new_link) {
            self.transfer_row(row_index, links, new_link);
        }
    }

    /// Assigns each new shard on a queue the row of the shard that it replaces.
    fn assign_replaced_shards(&mut self, links: &[DeclaredLink<'_>], queue: &str) {
        let removed_links = self
            .unassigned_rows(queue)
            .filter(|(_, row)| row.is_declared)
            .map(|(row_index, row)| (row_index, &*row.name));
        let new_links = self
            .unassigned_links(links, queue)
            .map(|link| (link.0, links[link].name));
        for (row_index, link) in find_shard_successors(removed_links, new_links) {
            self.transfer_row(row_index, links, LinkIndex(link));
        }
    }

    /// Assigns the row at `row_index` to a new link.
    fn transfer_row(&mut self, row_index: usize, links: &[DeclaredLink<'_>], link: LinkIndex) {
        let row = &mut self.0[row_index];
        let old_name = row.name.clone();
        row.adopted_from = if row.has_batches() {
            Some(old_name.clone())
        } else {
            None
        };
        row.link = Some(link);

        // If an empty row already has the link's name, the two rows swap names.
        let DeclaredLink { name, queue, .. } = links[link];
        let conflicting_row = self
            .0
            .iter_mut()
            .find(|row| row.link.is_none() && row.queue == queue && row.name == name);
        if let Some(row) = conflicting_row {
            row.name = old_name;
        }
    }

    /// The links of a queue that have no row yet.
    fn unassigned_links(&self, links: &[DeclaredLink<'_>], queue: &str) -> impl Iterator<Item = LinkIndex> {
        LinkIndex::all(links.len()).filter(move |&link| links[link].queue == queue && !self.has_row(link))
    }

    /// The unassigned rows of a queue, with their indices.
    fn unassigned_rows(&self, queue: &str) -> impl Iterator<Item = (usize, &LinkRow)> {
        self.0
            .iter()
            .enumerate()
            .filter(move |(_, row)| row.link.is_none() && row.queue == queue)
    }

    /// Updates each row with its link's current name and queue. Adds a row for each link that has none.
    fn rename_and_add_rows(&mut self, links: &[DeclaredLink<'_>]) {
        for row in &mut self.0 {
            match row.link {
                Some(link) => {
                    row.name = links[link].name.to_owned();
                    row.queue = links[link].queue.to_owned();
                }
                // Names are unique, and another link now has this one.
                None if links.iter().any(|link| link.name == row.name) => {
                    row.name = qualified_link_name(&row.name, &row.queue);
                }
                None => {}
            }
        }

        for (index, link) in LinkIndex::enumerate(links) {
            if !self.has_row(index) {
                let id = self
                    .0
                    .iter()
                    .map(|row| row.id)
                    .max()
                    .unwrap_or(LinkRowId::NODE)
                    .next();
                self.0.push(LinkRow {
                    id,
                    name: link.name.to_owned(),
                    queue: link.queue.to_owned(),
                    link: Some(index),
                    ..LinkRow::default()
                });
            }
        }
    }

    fn has_row(&self, link: LinkIndex) -> bool {
        self.0.iter().any(|row| row.link == Some(link))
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

    /// Whether `successor` would get the metrics of this row's link.
    fn can_be_inherited_by(&self, links: &[DeclaredLink<'_>], successor: LinkIndex) -> bool {
        // Shards have their own rules.
        if ShardLinkName::parse(&self.name).is_some() || ShardLinkName::parse(links[successor].name).is_some()
        {
            return false;
        }

        let filters: Vec<_> = links
            .iter()
            .map(|link| {
                if link.queue == self.queue {
                    link.filter.clone()
                } else {
                    LinkFilter::default()
                }
            })
            .collect();
        can_inherit_backlog(&filters, successor.0, self.patterns.as_deref().unwrap_or_default())
    }

    fn has_batches(&self) -> bool {
        self.has_backlog || self.has_held_batches
    }

    fn is_orphaned(&self) -> bool {
        self.link.is_none() && self.has_backlog
    }
}

/// The name of `link` for its backlog of `queue`, if that is not the default queue.
fn qualified_link_name(link: &str, queue: &str) -> String {
    format!("{link}:{queue}")
}
