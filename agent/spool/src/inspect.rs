//! Reads a spool without owning it, whether or not its agent is running. Most read transactions are short, so that the
//! owner's write-ahead log does not grow.

pub(super) mod siblings;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::{TimeRange, WallTime};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use topology::model::OverflowPolicy;

use crate::change::{self, ChangedBatchTotals, SpoolChange, SpoolChangeError};
use crate::file::{self, SpoolOpenError};
use crate::ids::BatchDeliveryState::{self, Held, Queued, SetAside, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::replay::queue::ReplayQueue;
use crate::report::{self, SpoolLinkReport};
use crate::space::limits::SpoolUsage;
use crate::space::read_file_usage;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::links::{self, ReplayHorizon, StoredLink};
use crate::tables::seen::SeqRecordStore;
use crate::tables::{
    audit_records, dead_letters, deliveries, evicted, fragments, held, inspection, losses, migration, names,
    outages, owner, segments,
};
use crate::{
    AuditRecords, DeadLetter, DeadLetterGroup, LinkSet, LossEntry, Outage, ReplayableTimeRange, Spool,
    SpoolConfig, SpoolError, SpoolLinkConfig, SpoolQueueConfig, StoredBatch, sqlite,
};

/// Rows fetched per read.
const ROWS_PER_READ: usize = 1000;

/// A spool that another process may own, opened for reading.
pub struct ReadOnlySpool {
    db: Connection,
    path: PathBuf,
}

/// Selects the batches to show.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoredBatchFilter<'a> {
    /// Only batches of the named link.
    pub link: Option<&'a str>,
    /// Include batches that are waiting to be sent.
    pub queued: bool,
    /// Include batches that are set aside.
    pub set_aside: bool,
    /// Include batches that are waiting for an end-to-end acknowledgement.
    pub unacknowledged: bool,
    /// Include delivered batches that are retained for replay, but not the copies that a replay has made of them.
    pub held: bool,
    /// Include these batches in retry backoff, if they are still queued.
    pub in_backoff: &'a [BatchInBackoff],
    /// Only batches that may have a line with a timestamp in this range.
    pub timestamps: Option<TimeRange>,
}

/// A batch in retry backoff. This state exists only in the running agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchInBackoff {
    /// The name of its link.
    pub link: String,
    /// Its first row. The batch may span several rows, because adjacent rows are sent as one batch.
    pub first_row: BatchRowId,
    /// Its last row.
    pub last_row: BatchRowId,
}

/// Deliveries of one link in one state.
struct SameStateDeliveries {
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: RangeInclusive<BatchRowId>,
}

impl Spool {
    /// The batches in retry backoff.
    pub fn batches_in_backoff(&self) -> Vec<BatchInBackoff> {
        let mut batches = Vec::new();
        for (config, link) in self.store.config.links.iter().zip(&self.store.backlog.links) {
            for rows in link.leases.rows_in_backoff() {
                batches.push(BatchInBackoff {
                    link: config.name.clone(),
                    first_row: *rows.start(),
                    last_row: *rows.end(),
                });
            }
        }
        batches
    }

    /// The latest dead letter of each sender and reason, newest first, and at most `limit` of them.
    pub fn latest_dead_letters(&self, limit: usize) -> Result<Vec<DeadLetterGroup>, SpoolError> {
        Ok(dead_letters::read_latest_groups(&self.store.db, limit)?)
    }
}

impl ReadOnlySpool {
    /// Opens the spool in `dir` for reading.
    pub fn open(dir: &Path) -> Result<Self, SpoolOpenError> {
        Self::open_database(file::existing_database_path(dir)?)
    }

    /// Opens the spool that this process owns. Only SQLite may open the file here, because closing any descriptor of a
    /// file releases all of the process's locks on it.
    pub fn open_in_owner_process(dir: &Path) -> Result<Self, SpoolOpenError> {
        Self::open_database(file::database_path(dir))
    }

    fn open_database(path: PathBuf) -> Result<Self, SpoolOpenError> {
        match sqlite::open_read_only(&path) {
            Ok(db) => {
                // This may fail on a corrupt file. Each later read then reports its own error.
                drop(migration::create_compatibility_views(&db));
                Ok(Self { db, path })
            }
            Err(cause) => Err(SpoolOpenError::Sqlite { path, cause }),
        }
    }

    /// The node that owns the spool.
    pub fn owner(&self) -> Result<String, SpoolOpenError> {
        owner::node_name(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// The tallies of every link.
    pub fn link_reports(&self) -> Result<Vec<SpoolLinkReport>, SpoolOpenError> {
        report::read_link_reports(&self.db, &self.replays(), None).map_err(|cause| self.to_open_error(cause))
    }

    /// See [`crate::SpoolReport::open_bucket_points`].
    pub fn open_bucket_points(&self) -> Result<i64, SpoolOpenError> {
        fragments::count_open_points(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// Measures the file as the running spool does, for comparison with [`crate::SpoolLimits`].
    pub fn usage(&self) -> Result<SpoolUsage, SpoolOpenError> {
        let dead_block_bytes = segments::dead_bytes_in_head_blocks(&self.db)
            .unwrap_or_default()
            .into_iter()
            .map(|(_, bytes)| bytes);
        // The records and blocks of an older format cannot be read, so they count as backlog.
        let records_bytes = SeqRecordStore::load(&self.db, 0).map_or(0, |records| records.file_bytes());
        read_file_usage(&self.db, records_bytes, dead_block_bytes).map_err(|cause| self.to_open_error(cause))
    }

    /// When the next hops confirmed the held batches, for each link that holds any.
    pub fn held_confirmation_times(&self) -> Result<Vec<ReplayableTimeRange>, SpoolOpenError> {
        held::confirmation_times(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// How far back each link can replay.
    pub fn replay_horizons(&self) -> Result<Vec<ReplayHorizon>, SpoolOpenError> {
        links::replay_horizons(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// The batches that `change` would affect.
    pub fn dry_run(&self, change: SpoolChange) -> Result<Vec<ChangedBatchTotals>, SpoolChangeError> {
        change::dry_run_change(&self.db, &self.replays(), change)
    }

    fn replays(&self) -> ReplayQueue {
        ReplayQueue::load(&self.path.with_file_name(""))
    }

    /// Reads all records in one transaction, for a consistent snapshot.
    pub fn audit_records(&self) -> Result<AuditRecords, SpoolOpenError> {
        audit_records::read_audit_records(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// All stored losses, newest first.
    pub fn losses(&self) -> Result<Vec<LossEntry>, SpoolOpenError> {
        losses::read_since(&self.db, WallTime::MIN).map_err(|cause| self.to_open_error(cause))
    }

    /// The metrics that were deleted without an end-to-end acknowledgement, newest first.
    pub fn unverified_metrics(&self) -> Result<Vec<losses::DeletedUnackedMetrics>, SpoolOpenError> {
        let mut metrics =
            evicted::evicted_metrics_per_link(&self.db).map_err(|cause| self.to_open_error(cause))?;
        metrics.extend(losses::read_unverified(&self.db).map_err(|cause| self.to_open_error(cause))?);
        Ok(metrics)
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, SpoolOpenError> {
        outages::read_all(&self.db).map_err(|cause| self.to_open_error(cause))
    }

    /// A configuration for opening the spool while its agent is stopped, with the links and queues stored in the file.
    pub fn config(&self) -> Result<SpoolConfig, SpoolOpenError> {
        self.reconstruct_config().map_err(|cause| self.to_open_error(cause))
    }

    fn reconstruct_config(&self) -> Result<SpoolConfig, rusqlite::Error> {
        let queues = names::queue_names(&self.db)?;

        // Each link gets a link set of its own.
        let mut links = Vec::new();
        let mut link_sets = Vec::new();
        for StoredLink { name, queue, .. } in links::read_all(&self.db)? {
            let queue_index = queues.iter().position(|queue_name| *queue_name == queue).unwrap_or(0);
            link_sets.push(LinkSet { queue: queue_index, links: vec![LinkIndex(links.len())] });
            links.push(SpoolLinkConfig { name, ..SpoolLinkConfig::default() });
        }

        let dir = self.path.parent().map(Path::to_owned).unwrap_or_default();
        let max_size_bytes = self.estimate_size_limit(&dir)?;

        Ok(SpoolConfig {
            dir,
            node: owner::node_name(&self.db)?,
            queues: queues
                .into_iter()
                .map(|name| SpoolQueueConfig { name, reject_at_bytes: None })
                .collect(),
            links,
            link_sets,
            fully_routed_origins: Vec::new(),
            nodes: None,
            max_size_bytes,
            when_full: OverflowPolicy::Refuse,
            is_from_spool_file: true,
        })
    }

    /// Estimates the limit that the agent ran with. `None` if `dir` has no reserve file.
    fn estimate_size_limit(&self, dir: &Path) -> Result<Option<u64>, rusqlite::Error> {
        let (total_pages, free_pages) = sqlite::page_counts(&self.db)?;
        let Ok(reserve) = fs::metadata(dir.join(file::RESERVE_FILE)) else {
            return Ok(None);
        };

        // The reserve is a quarter of the limit, so this limit keeps the reserve at its current size.
        let limit_from_reserve = reserve.len() * 4;

        // The reserve is capped, so the real limit may be higher. The usage gives a second lower bound, because held
        // batches leave an eighth of the limit free.
        let used_bytes = total_pages.saturating_sub(free_pages) * sqlite::PAGE_BYTES;
        let limit_from_usage = used_bytes / 7 * 8;

        Ok(Some(limit_from_usage.max(limit_from_reserve)))
    }

    /// Calls `visit` with each dead letter from `since` onward, oldest first.
    pub fn visit_dead_letters(
        &self,
        since: WallTime,
        mut visit: impl FnMut(DeadLetter) -> std::io::Result<()>,
    ) -> Result<(), SpoolOpenError> {
        let mut cursor = 0;
        loop {
            let letters = dead_letters::find_since(&self.db, cursor, since, ROWS_PER_READ)
                .map_err(|cause| self.to_open_error(cause))?;
            let Some(last_letter) = letters.last() else {
                return Ok(());
            };
            cursor = last_letter.id;

            for letter in letters {
                visit(letter).map_err(SpoolOpenError::Output)?;
            }
        }
    }

    /// Recounts all rows against the tallies, checks that the tallies balance, and verifies every batch's checksum.
    /// Returns one message per error.
    pub fn verify(&self) -> Result<Vec<String>, SpoolOpenError> {
        self.find_inconsistencies().map_err(|cause| self.to_open_error(cause))
    }

    fn find_inconsistencies(&self) -> Result<Vec<String>, rusqlite::Error> {
        let mut errors = inspection::find_tally_mismatches(&self.db)?;
        errors.extend(inspection::describe_unbalanced_links(&self.db)?);
        errors.extend(fragments::verify(&self.db)?);

        let mut cursor = BatchRowId::NONE;
        let mut bodies = BatchBodyReader::default();
        while let Some(last_id) =
            inspection::verify_bodies(&self.db, cursor, ROWS_PER_READ, &mut bodies, &mut errors)?
        {
            cursor = last_id;
        }

        Ok(errors)
    }

    /// Calls `visit` with every batch that matches `filter`, oldest first.
    pub fn visit_batches(
        &self,
        filter: &StoredBatchFilter<'_>,
        mut visit: impl FnMut(StoredBatch) -> std::io::Result<()>,
    ) -> Result<(), SpoolOpenError> {
        let ranges = self
            .matching_ranges(filter)
            .map_err(|cause| self.to_open_error(cause))?;
        let mut cursor = BatchRowId::NONE;
        let mut bodies = BatchBodyReader::without_compression();

        // Read one batch at a time, so that each read is short regardless of batch size.
        while let Some(id) = self
            .next_selected_batch(&ranges, filter.timestamps, cursor)
            .map_err(|cause| self.to_open_error(cause))?
        {
            cursor = id;

            let batch = inspection::read_stored_batch(&self.db, id, &mut bodies)
                .map_err(|cause| self.to_open_error(cause))?;
            if let Some(batch) = batch {
                visit(batch).map_err(SpoolOpenError::Output)?;
            }
        }
        Ok(())
    }

    fn matching_ranges(
        &self,
        filter: &StoredBatchFilter<'_>,
    ) -> Result<Vec<SameStateDeliveries>, rusqlite::Error> {
        const ALL_ROWS: RangeInclusive<BatchRowId> = BatchRowId::NONE..=BatchRowId::MAX;

        let mut ranges = Vec::new();
        for (link, name) in links::link_names(&self.db)? {
            if filter.link.is_some_and(|wanted_name| wanted_name != name) {
                continue;
            }

            if filter.queued {
                ranges.push(SameStateDeliveries { link, state: Queued, rows: ALL_ROWS });
            }
            if filter.set_aside {
                ranges.push(SameStateDeliveries { link, state: SetAside, rows: ALL_ROWS });
            }
            if filter.unacknowledged {
                ranges.push(SameStateDeliveries { link, state: Unacknowledged, rows: ALL_ROWS });
            }
            // A running agent may deliver a batch between two queries, so the later state is searched last.
            if filter.held {
                ranges.push(SameStateDeliveries { link, state: Held, rows: ALL_ROWS });
            }

            for batch in filter.in_backoff.iter().filter(|batch| batch.link == name) {
                ranges.push(SameStateDeliveries {
                    link,
                    state: Queued,
                    rows: batch.first_row..=batch.last_row,
                });
            }
        }
        Ok(ranges)
    }

    /// The first batch after `cursor` that is in one of `ranges`, and overlaps `timestamps`.
    fn next_selected_batch(
        &self,
        ranges: &[SameStateDeliveries],
        timestamps: Option<TimeRange>,
        mut cursor: BatchRowId,
    ) -> Result<Option<BatchRowId>, rusqlite::Error> {
        // Each condition skips the batches that it rules out, until both agree.
        while let Some(id) = self.next_batch_in(ranges, cursor)? {
            let Some(timestamps) = timestamps else {
                return Ok(Some(id));
            };
            match inspection::first_batch_overlapping(&self.db, id, timestamps)? {
                Some(next_id) if next_id > id => cursor = BatchRowId(next_id.0 - 1),
                result => return Ok(result),
            }
        }
        Ok(None)
    }

    /// The first batch after `cursor` that is in one of `ranges`.
    fn next_batch_in(
        &self,
        ranges: &[SameStateDeliveries],
        cursor: BatchRowId,
    ) -> Result<Option<BatchRowId>, rusqlite::Error> {
        let mut lowest_id = None;

        for SameStateDeliveries { link, state, rows } in ranges {
            let unread_rows = cursor.next().max(*rows.start())..=*rows.end();
            let first_id = match state {
                Held => held::first_original(&self.db, *link, &unread_rows)?,
                _ => deliveries::first_batch_in_state(&self.db, *link, *state, &unread_rows)?,
            };
            let Some(id) = first_id else { continue };
            if lowest_id.is_none_or(|lowest_id| id < lowest_id) {
                lowest_id = Some(id);
            }
        }

        Ok(lowest_id)
    }

    fn to_open_error(&self, cause: rusqlite::Error) -> SpoolOpenError {
        SpoolOpenError::Sqlite { path: self.path.clone(), cause }
    }
}
