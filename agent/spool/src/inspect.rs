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
    SpoolError, SpoolLink, StoredBatch, sqlite,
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
        let links = self.config.links.iter().zip(&self.links);
        let resting = links.flat_map(|(link, SpoolLink { leases, .. })| {
            leases.resting().into_iter().map(|rows| RestingBatch {
                link: link.name.clone(),
                first_row: *rows.start(),
                last_row: *rows.end(),
            })
        });
        resting.collect()
    }

    /// The latest dead letters, newest first, with at most `bytes_max` bytes of each line.
    pub fn latest_dead_letters(&self, count: usize, bytes_max: usize) -> Result<Vec<DeadLetter>, SpoolError> {
        Ok(dead_letters::latest(&self.db, count, bytes_max)?)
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
        let spent = segments::spent(&self.db).unwrap_or_default().into_iter().map(|(_, bytes)| bytes);
        // The records and blocks of an older format cannot be read, so they count as backlog.
        let records_bytes = SeenBatches::count(&self.db, 0).map_or(0, |seen| seen.file_bytes());
        usage_of(&self.db, records_bytes, spent).map_err(|cause| self.failed(cause))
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
        let (mut links, mut link_sets) = (Vec::new(), Vec::new());
        for StoredLink { name, queue, .. } in links::all(&self.db)? {
            let queue = queues.iter().position(|known| *known == queue).unwrap_or(0);
            link_sets.push(LinkSet { queue, links: vec![LinkIndex(links.len())] });
            links.push(LinkConfig { name, ..LinkConfig::default() });
        }
        let dir = self.path.parent().map(Path::to_owned).unwrap_or_default();
        // The reserve size depends on the limit, so choose a limit that keeps the reserve at its current size. The
        // reserve is capped, so the real limit may be higher. The usage gives a second lower bound, because held
        // batches leave an eighth of the limit free.
        let reserve = fs::metadata(dir.join(file::RESERVE));
        let (pages, free) = sqlite::page_counts(&self.db)?;
        let least_bytes = pages.saturating_sub(free) * crate::sqlite::PAGE_BYTES / 7 * 8;
        Ok(SpoolConfig {
            dir,
            node: owner::node(&self.db)?,
            queues: queues.into_iter().map(|name| QueueConfig { name, refuse_at_bytes: None }).collect(),
            links,
            link_sets,
            gathered: Vec::new(),
            nodes: None,
            max_size_bytes: reserve.ok().map(|reserve| least_bytes.max(reserve.len() * 4)),
            when_full: WhenFull::Refuse,
            is_from_file: true,
        })
    }

    /// Calls `show` with each dead letter from `since` onward, oldest first.
    pub fn dead_letters(
        &self,
        since: Wall,
        mut show: impl FnMut(DeadLetter) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let mut after = 0;
        loop {
            let slice =
                dead_letters::find(&self.db, after, since, SLICE).map_err(|cause| self.failed(cause))?;
            let Some(last) = slice.last() else { return Ok(()) };
            after = last.id;
            for letter in slice {
                show(letter).map_err(OpenError::Output)?;
            }
        }
    }

    /// Recounts all rows against the tallies, checks that the tallies balance, and verifies every batch's checksum.
    /// Returns one message per error.
    pub fn verify(&self) -> Result<Vec<String>, OpenError> {
        let mut faults = inspection::recount(&self.db).map_err(|cause| self.failed(cause))?;
        faults.extend(inspection::unbalanced(&self.db).map_err(|cause| self.failed(cause))?);
        let (mut after, mut bodies) = (BatchId::NONE, BodyReader::default());
        while let Some(last) = inspection::check_bytes(&self.db, after, SLICE, &mut bodies, &mut faults)
            .map_err(|cause| self.failed(cause))?
        {
            after = last;
        }
        Ok(faults)
    }

    /// Calls `show` with every batch that matches `filter`, oldest first.
    pub fn batches(
        &self,
        filter: &BatchFilter<'_>,
        mut show: impl FnMut(StoredBatch) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let ranges = self.ranges(filter).map_err(|cause| self.failed(cause))?;
        let (mut after, mut bodies) = (BatchId::NONE, BodyReader::default());
        // Read one batch at a time, so that each read is short regardless of batch size.
        while let Some(id) = self.next_of(&ranges, after).map_err(|cause| self.failed(cause))? {
            after = id;
            if let Some(stored_batch) =
                inspection::stored_batch(&self.db, id, &mut bodies).map_err(|cause| self.failed(cause))?
            {
                show(stored_batch).map_err(OpenError::Output)?;
            }
        }
        Ok(())
    }

    fn ranges(&self, filter: &BatchFilter<'_>) -> Result<Vec<DeliveryRange>, rusqlite::Error> {
        let mut ranges = Vec::new();
        for (link, name) in links::names(&self.db)? {
            if filter.link.is_some_and(|only| only != name) {
                continue;
            }
            let all = |state| DeliveryRange { link, state, rows: BatchId::NONE..=BatchId::MAX };
            ranges.extend(filter.waiting.then(|| all(Waiting)));
            ranges.extend(filter.set_aside.then(|| all(Aside)));
            ranges.extend(filter.unacknowledged.then(|| all(Unacknowledged)));
            let resting = filter.resting.iter().filter(|resting| resting.link == name);
            let rows = resting.map(|resting| resting.first_row..=resting.last_row);
            ranges.extend(rows.map(|rows| DeliveryRange { link, state: Waiting, rows }));
        }
        Ok(ranges)
    }

    /// The first batch after `after` that is in one of `ranges`.
    fn next_of(&self, ranges: &[DeliveryRange], after: BatchId) -> Result<Option<BatchId>, rusqlite::Error> {
        let mut first = None;
        for DeliveryRange { link, state, rows } in ranges {
            let from = after.next().max(*rows.start());
            let found = deliveries::first_in(&self.db, *link, *state, &(from..=*rows.end()))?;
            first = first.into_iter().chain(found).min();
        }
        Ok(first)
    }

    fn failed(&self, cause: rusqlite::Error) -> OpenError {
        OpenError::Sqlite { path: self.path.clone(), cause }
    }
}
