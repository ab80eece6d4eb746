//! Reads a spool without owning it, whether or not its agent is running. Most read transactions are short, so that the
//! owner's write-ahead log does not grow.

pub(super) mod siblings;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::Wall;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use topology::model::WhenFull;

use crate::change::{self, Change, ChangeError, Touched};
use crate::file::{self, OpenError};
use crate::ids::DeliveryState::{self, Aside, Unacknowledged, Waiting};
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::report::{self, LinkReport};
use crate::space::limits::Usage;
use crate::space::usage_of;
use crate::tables::bodies::BodyReader;
use crate::tables::links::{self, ReplayHorizon, StoredLink};
use crate::tables::seen::SeenBatches;
use crate::tables::{
    dead_letters, deliveries, evicted, held, inspection, losses, migration, names, numbers, outages, owner,
    segments,
};
use crate::{
    DeadLetter, HeldTime, LinkConfig, LinkSet, Loss, NumberAccount, Outage, QueueConfig, Spool, SpoolConfig,
    SpoolError, StoredBatch, sqlite,
};

/// Rows fetched per read.
const SLICE: usize = 1000;

/// A spool that another process may own, opened for reading.
pub struct Inspection {
    db: Connection,
    path: PathBuf,
}

/// Selects the batches to show.
#[derive(Debug, Clone, Copy, Default)]
pub struct BatchFilter<'a> {
    /// Only batches of the named link.
    pub link: Option<&'a str>,
    /// Include batches that are waiting to be sent.
    pub waiting: bool,
    /// Include batches that are set aside.
    pub set_aside: bool,
    /// Include batches that are waiting for an end-to-end acknowledgement.
    pub unacknowledged: bool,
    /// Include these batches in retry backoff, if they are still queued.
    pub resting: &'a [RestingBatch],
}

/// A batch in retry backoff. This state exists only in the running agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestingBatch {
    /// The name of its link.
    pub link: String,
    /// Its first row. The batch may span several rows, because adjacent rows are sent as one batch.
    pub first_row: BatchId,
    /// Its last row.
    pub last_row: BatchId,
}

/// Deliveries of one link in one state.
struct DeliveryRange {
    link: LinkId,
    state: DeliveryState,
    rows: RangeInclusive<BatchId>,
}

impl Spool {
    /// The batches in retry backoff.
    pub fn resting_batches(&self) -> Vec<RestingBatch> {
        let mut batches = Vec::new();
        for (config, link) in self.config.links.iter().zip(&self.links) {
            for rows in link.leases.resting() {
                batches.push(RestingBatch {
                    link: config.name.clone(),
                    first_row: *rows.start(),
                    last_row: *rows.end(),
                });
            }
        }
        batches
    }

    /// The latest dead letters, newest first, with at most `max_bytes` bytes of each line.
    pub fn latest_dead_letters(&self, count: usize, max_bytes: usize) -> Result<Vec<DeadLetter>, SpoolError> {
        Ok(dead_letters::latest(&self.db, count, max_bytes)?)
    }
}

impl Inspection {
    /// Opens the spool in `dir` for reading.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        Self::read(file::existing_database(dir)?)
    }

    /// Opens the spool that this process owns. Only SQLite may open the file here, because closing any descriptor of a
    /// file releases all of the process's locks on it.
    pub fn open_own(dir: &Path) -> Result<Self, OpenError> {
        Self::read(file::database(dir))
    }

    fn read(path: PathBuf) -> Result<Self, OpenError> {
        match sqlite::open_to_read(&path) {
            Ok(db) => {
                // This may fail on a corrupt file. Each later read then reports its own error.
                drop(migration::read_as_present(&db));
                Ok(Self { db, path })
            }
            Err(cause) => Err(OpenError::Sqlite { path, cause }),
        }
    }

    /// The node that owns the spool.
    pub fn owner(&self) -> Result<String, OpenError> {
        owner::node(&self.db).map_err(|cause| self.failed(cause))
    }

    /// The tallies of every link.
    pub fn links(&self) -> Result<Vec<LinkReport>, OpenError> {
        report::links(&self.db, None).map_err(|cause| self.failed(cause))
    }

    /// Measures the file as the running spool does, for comparison with [`crate::SpoolLimits`].
    pub fn usage(&self) -> Result<Usage, OpenError> {
        let dead_block_bytes =
            segments::spent(&self.db).unwrap_or_default().into_iter().map(|(_, bytes)| bytes);
        // The records and blocks of an older format cannot be read, so they count as backlog.
        let records_bytes = SeenBatches::count(&self.db, 0).map_or(0, |records| records.file_bytes());
        usage_of(&self.db, records_bytes, dead_block_bytes).map_err(|cause| self.failed(cause))
    }

    /// When the next hops confirmed the held batches, for each link that holds any.
    pub fn held(&self) -> Result<Vec<HeldTime>, OpenError> {
        held::confirmation_times(&self.db).map_err(|cause| self.failed(cause))
    }

    /// How far back each link can replay.
    pub fn replay_horizons(&self) -> Result<Vec<ReplayHorizon>, OpenError> {
        links::replay_horizons(&self.db).map_err(|cause| self.failed(cause))
    }

    /// The batches that `change` would affect.
    pub fn dry_run(&self, change: Change) -> Result<Vec<Touched>, ChangeError> {
        change::dry_run(&self.db, change)
    }

    /// Reads all records in one transaction, for a consistent snapshot.
    pub fn numbers(&self) -> Result<NumberAccount, OpenError> {
        numbers::read(&self.db).map_err(|cause| self.failed(cause))
    }

    /// All stored losses, newest first.
    pub fn losses(&self) -> Result<Vec<Loss>, OpenError> {
        losses::since(&self.db, Wall::MIN).map_err(|cause| self.failed(cause))
    }

    /// The metrics that were deleted without an end-to-end acknowledgement, newest first.
    pub fn unverified(&self) -> Result<Vec<losses::UnverifiedMetrics>, OpenError> {
        let mut metrics = evicted::totals(&self.db).map_err(|cause| self.failed(cause))?;
        metrics.extend(losses::unverified(&self.db).map_err(|cause| self.failed(cause))?);
        Ok(metrics)
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, OpenError> {
        outages::all(&self.db).map_err(|cause| self.failed(cause))
    }

    /// A configuration for opening the spool while its agent is stopped, with the links and queues stored in the file.
    pub fn config(&self) -> Result<SpoolConfig, OpenError> {
        self.read_config().map_err(|cause| self.failed(cause))
    }

    fn read_config(&self) -> Result<SpoolConfig, rusqlite::Error> {
        let queues = names::queues(&self.db)?;

        // Each link gets a link set of its own.
        let mut links = Vec::new();
        let mut link_sets = Vec::new();
        for StoredLink { name, queue, .. } in links::all(&self.db)? {
            let queue_index = queues.iter().position(|queue_name| *queue_name == queue).unwrap_or(0);
            link_sets.push(LinkSet { queue: queue_index, links: vec![LinkIndex(links.len())] });
            links.push(LinkConfig { name, ..LinkConfig::default() });
        }

        let dir = self.path.parent().map(Path::to_owned).unwrap_or_default();
        let max_size_bytes = self.estimate_size_limit(&dir)?;

        Ok(SpoolConfig {
            dir,
            node: owner::node(&self.db)?,
            queues: queues.into_iter().map(|name| QueueConfig { name, refuse_at_bytes: None }).collect(),
            links,
            link_sets,
            gathered: Vec::new(),
            nodes: None,
            max_size_bytes,
            when_full: WhenFull::Refuse,
            is_from_file: true,
        })
    }

    /// Estimates the limit that the agent ran with. `None` if `dir` has no reserve file.
    fn estimate_size_limit(&self, dir: &Path) -> Result<Option<u64>, rusqlite::Error> {
        let (total_pages, free_pages) = sqlite::page_counts(&self.db)?;
        let Ok(reserve) = fs::metadata(dir.join(file::RESERVE)) else { return Ok(None) };

        // The reserve is a quarter of the limit, so this limit keeps the reserve at its current size.
        let limit_from_reserve = reserve.len() * 4;

        // The reserve is capped, so the real limit may be higher. The usage gives a second lower bound, because held
        // batches leave an eighth of the limit free.
        let used_bytes = total_pages.saturating_sub(free_pages) * sqlite::PAGE_BYTES;
        let limit_from_usage = used_bytes / 7 * 8;

        Ok(Some(limit_from_usage.max(limit_from_reserve)))
    }

    /// Calls `visit` with each dead letter from `since` onward, oldest first.
    pub fn dead_letters(
        &self,
        since: Wall,
        mut visit: impl FnMut(DeadLetter) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let mut cursor = 0;
        loop {
            let letters =
                dead_letters::find(&self.db, cursor, since, SLICE).map_err(|cause| self.failed(cause))?;
            let Some(last_letter) = letters.last() else { return Ok(()) };
            cursor = last_letter.id;

            for letter in letters {
                visit(letter).map_err(OpenError::Output)?;
            }
        }
    }

    /// Recounts all rows against the tallies, checks that the tallies balance, and verifies every batch's checksum.
    /// Returns one message per error.
    pub fn verify(&self) -> Result<Vec<String>, OpenError> {
        self.find_inconsistencies().map_err(|cause| self.failed(cause))
    }

    fn find_inconsistencies(&self) -> Result<Vec<String>, rusqlite::Error> {
        let mut errors = inspection::recount(&self.db)?;
        errors.extend(inspection::unbalanced(&self.db)?);

        let mut cursor = BatchId::NONE;
        let mut bodies = BodyReader::default();
        while let Some(last_id) = inspection::check_bytes(&self.db, cursor, SLICE, &mut bodies, &mut errors)?
        {
            cursor = last_id;
        }

        Ok(errors)
    }

    /// Calls `visit` with every batch that matches `filter`, oldest first.
    pub fn batches(
        &self,
        filter: &BatchFilter<'_>,
        mut visit: impl FnMut(StoredBatch) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let ranges = self.ranges(filter).map_err(|cause| self.failed(cause))?;
        let mut cursor = BatchId::NONE;
        let mut bodies = BodyReader::default();

        // Read one batch at a time, so that each read is short regardless of batch size.
        while let Some(id) = self.next_of(&ranges, cursor).map_err(|cause| self.failed(cause))? {
            cursor = id;

            let batch =
                inspection::stored_batch(&self.db, id, &mut bodies).map_err(|cause| self.failed(cause))?;
            if let Some(batch) = batch {
                visit(batch).map_err(OpenError::Output)?;
            }
        }
        Ok(())
    }

    fn ranges(&self, filter: &BatchFilter<'_>) -> Result<Vec<DeliveryRange>, rusqlite::Error> {
        const ALL_ROWS: RangeInclusive<BatchId> = BatchId::NONE..=BatchId::MAX;

        let mut ranges = Vec::new();
        for (link, name) in links::names(&self.db)? {
            if filter.link.is_some_and(|wanted_name| wanted_name != name) {
                continue;
            }

            if filter.waiting {
                ranges.push(DeliveryRange { link, state: Waiting, rows: ALL_ROWS });
            }
            if filter.set_aside {
                ranges.push(DeliveryRange { link, state: Aside, rows: ALL_ROWS });
            }
            if filter.unacknowledged {
                ranges.push(DeliveryRange { link, state: Unacknowledged, rows: ALL_ROWS });
            }

            for batch in filter.resting.iter().filter(|batch| batch.link == name) {
                ranges.push(DeliveryRange { link, state: Waiting, rows: batch.first_row..=batch.last_row });
            }
        }
        Ok(ranges)
    }

    /// The first batch after `cursor` that is in one of `ranges`.
    fn next_of(&self, ranges: &[DeliveryRange], cursor: BatchId) -> Result<Option<BatchId>, rusqlite::Error> {
        let mut lowest_id = None;

        for DeliveryRange { link, state, rows } in ranges {
            let unread_rows = cursor.next().max(*rows.start())..=*rows.end();
            let Some(id) = deliveries::first_in(&self.db, *link, *state, &unread_rows)? else { continue };
            if lowest_id.is_none_or(|lowest_id| id < lowest_id) {
                lowest_id = Some(id);
            }
        }

        Ok(lowest_id)
    }

    fn failed(&self, cause: rusqlite::Error) -> OpenError {
        OpenError::Sqlite { path: self.path.clone(), cause }
    }
}
