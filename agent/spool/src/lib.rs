//! The durable queue of one node: one directory, one SQLite file, one owner, one writer.
//!
//! # Usage
//!
//! | to | use |
//! |---|---|
//! | open a spool and run it | [`SpoolConfig`], [`Spool::open`], [`SpoolHandle::new`] |
//! | write | [`RawBatch::seal`], [`SpoolHandle::append`], [`SharedCommitResult`] |
//! | deliver | [`SpoolSource`] for an outbound link, [`QueueSubscribers`] for competing readers |
//! | aggregate | [`BucketRecords`], [`SpoolHandle::update_bucket`] |
//! | operate | [`Spool::report`], [`SpoolHandle::apply_change`] |
//! | read the spool of another process | [`ReadOnlySpool`] |
//!
//! This is `examples/outage.rs`:
//!
//! ```
#![doc = include_str!("../examples/outage.rs")]
//! ```
//!
//! # Design
//!
//! **Format.** `tables/schema.sql` defines the tables. A batch is a narrow row in `batch` plus its compressed lines in
//! `body`. `delivery` records the batch's state per link: queued, set aside, unacknowledged or held. The spool deletes
//! a batch once no link needs it. `tally` keeps running counters, so that no gauge has to scan the backlog; they are
//! updated in the same transaction as the rows they count. `seen` records the sequence numbers of batches that came
//! from other nodes or have left the spool.
//!
//! **Writing.** [`Spool`] is synchronous and gets `now` from its caller. `handle` runs it on a dedicated thread and
//! combines the batches of many senders into one [`SpoolTransaction`] when `commit_policy` says so. A sender gets its
//! receipt only after SQLite has fsynced the transaction to the write-ahead log (WAL). Leases exist only in memory
//! (`leases`), so after a crash every unconfirmed batch is queued again. `maintenance` runs once per second to return
//! free pages to the file system and retry set-aside batches.
//!
//! **Compaction.** The bodies of batches that have been queued or held for a while move into blocks, which use dictionary
//! and delta encoding (`block`, `maintenance/compaction.rs`). A compacted batch keeps its other rows.
//! `tables/bodies.rs` reads a body in either form.
//!
//! **End-to-end acknowledgements.** A link to a broker can keep its batches until a consumer acknowledges them
//! (`unacked`).
//!
//! **Replay.** A link can also hold delivered batches, and send them again on request, or if late data may have overwritten
//! them (`replay`).
//!
//! **Space.** One budget decides what may be written and what is reclaimed (`space`). The spool preallocates space for
//! confirmations before it appends a batch, and keeps a reserve file for file systems that cannot preallocate
//! (`file/reserve.rs`). This lets the backlog drain while the disk is full.
//!
//! **Recovery.** A corrupt file is renamed, and the spool continues in a new file. `salvage` copies the readable
//! batches in slices while the agent keeps running. If the file is deleted, the agent recreates it. Any WAL found at
//! startup is rewritten to disk, because an earlier fsync may have failed (`file/durable.rs`).
//!
//! **Logging.** `PACKETBOAT_LOG=spool=debug` logs each step of a batch under its [`BatchRowId`]: `batch=7`, or
//! `first=7 last=9` for a range. Changes are logged before their commit. If it fails, `transaction rolled back` follows.
//!
//! Only this crate uses rusqlite, and its SQL is in `tables` and `sqlite`. It contains no socket or protocol code.

mod batch_totals;
mod block;
mod buckets;
mod change;
mod commit_policy;
mod config;
mod error;
mod file;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/spool/mod.rs"]
pub mod fuzz;
mod global_batch_id;
mod handle;
mod ids;
mod inspect;
mod leases;
mod maintenance;
mod merge;
mod peer_batch;
mod raw_batch;
mod replay;
mod report;
mod salvage;
mod seal;
mod seq_range_set;
mod skew_correction;
mod space;
mod sqlite;
mod startup;
mod tables;
mod timestamp_bounds;
mod transaction;
mod unacked;
mod unsent;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::source::subscription;
use forwarder::wire::SendSeq;
use forwarder::{Epoch, Lane, LogThrottle, WallTime};
use rusqlite::{Connection, TransactionBehavior};

pub use batch_totals::BatchTotals;
pub use buckets::{Bucket, BucketFragment, BucketRecords, StoredFragment};
pub use change::{
    BatchSelection, ChangedBatchTotals, SpoolChange, SpoolChangeAction, SpoolChangeError, SpoolChangeProgress,
};
pub use commit_policy::OpenBatchTiming;
pub use config::{LateDataPolicy, LinkSet, SpoolConfig, SpoolLinkConfig, SpoolQueueConfig};
pub use error::{SpoolClosedError, SpoolError, SpoolReadError};
use file::SpoolDirectory;
pub use file::SpoolOpenError;
use file::reserve::DiskReserve;
pub use file::reserve::{disk_free_bytes, memory_file_system};
pub use file::{CONTROL_SOCKET, has_database, is_spool_locked};
pub use global_batch_id::GlobalBatchId;
pub use handle::commit::{CommitError, SessionCommitChain, SharedCommitResult};
pub use handle::full_queues::{DEFAULT_QUEUE, FullQueues, SpoolFullCause};
pub use handle::prefetch::{PrefetchLimit, PrefetchPermit, PrefetchWindow};
pub use handle::source::SpoolSource;
pub use handle::subscribers::{
    QueueSubscribers, SUBSCRIBER_BACKOFF, SubscriberCountGuard, SubscriberDelivery,
};
pub use handle::{
    CommitObserver, CommitTrigger, ReadConsistency, SpoolHandle, SpoolThread, SpoolWriteRequest, WritePermit,
};
use ids::LinkRowId;
pub use ids::{BatchRowId, LinkIndex};
pub use inspect::siblings::warn_about_sibling_spools;
pub use inspect::{BatchInBackoff, ReadOnlySpool, StoredBatchFilter};
use leases::LinkLeases;
use leases::recent::RecentBatchCache;
pub use leases::unacked_summary::UnackedSummary;
use maintenance::SpoolMaintenanceState;
use maintenance::aside::SetAsideRetrySchedule;
use maintenance::compaction::Compactor;
pub use peer_batch::{PeerBatch, PeerBatchStorage};
pub use raw_batch::{NewDeadLetter, RawBatch};
pub use replay::ReplayCounters;
use replay::queue::ReplayQueue;
pub use replay::request::ReplaySelection;
pub use report::{SpoolLinkReport, SpoolReport};
use salvage::SalvageJob;
pub use seal::SealedBatch;
pub use seq_range_set::SeqRangeSet;
pub use skew_correction::SpoolReportSkewCorrector;
use space::budget::{SpaceBudget, SpoolWritePurpose};
use space::disk::log_full_disk;
pub use space::limits::{SpoolLimits, SpoolUsage};
use sqlite::PAGE_BYTES;
use startup::InitializedDatabase;
pub use startup::generate_epoch;
pub use tables::audit_records::{AuditRecords, EpochAuditTimes, SeqsByEpoch};
use tables::bodies::BatchBodyReadersByLane;
use tables::dead_letters::DeadLetterStore;
pub use tables::dead_letters::{DeadLetter, DeadLetterGroup, ForbiddenLines, mark_dead_letters_reviewed};
pub use tables::held::ReplayableTimeRange;
pub use tables::inspection::StoredBatch;
pub use tables::leased_batch::LeasedBatch;
pub use tables::links::ReplayHorizon;
pub use tables::losses::{DeletedUnackedMetrics, DropReason, LossEntry};
use tables::names::QueueAndOriginTables;
pub use tables::outages::MAX_OUTAGES;
pub use tables::outages::Outage;
pub use tables::rejections::RejectedSamplesSummary;
pub use tables::seen::SeqChunks;
use tables::seen::SeqRecordStore;
pub use tables::seen::SeqSetName;
use tables::{losses, outages};
pub use transaction::{BucketUpdate, SpoolTransaction};
use transaction::{
    CommitEffects, DroppedWhileLeased, OutcomeAwaitingSalvage, PeerBatchOutcome, SiteOrderedBatchRef,
};
use unacked::EndToEndAckTracker;
pub use unacked::ResendStats;
pub use unacked::ledger::{INITIAL_GRACE_PERIOD, ReaderAckReport};
pub use unacked::mode::LinkMode;
pub use unsent::{BacklogAcceptTimes, BacklogScan};

/// Approximate bytes written per transaction, excluding batch bodies: four pages in the WAL and the same pages in the
/// database.
const TRANSACTION_OVERHEAD_BYTES: u64 = 2 * 4 * PAGE_BYTES;

/// A second corruption within this time is fatal. A disk that corrupts each new file would otherwise fill up with
/// corrupt files.
const MIN_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(60);

/// The open spool. Dropping it releases the directory.
pub struct Spool {
    config: SpoolConfig,
    db: Connection,
    disk: SpoolDiskState,
    budget: SpaceBudget,
    /// In configuration order.
    links: Vec<SpoolLink>,
    table_cache: CachedTableState,
    in_memory: VolatileSpoolState,
    maintenance: SpoolMaintenanceState,
}

/// The files of the spool.
struct SpoolDiskState {
    file: SpoolDirectory,
    reserve: DiskReserve,
    /// When a corrupt file was last replaced.
    replaced_at: Option<WallTime>,
    /// Throttles warnings about another process reading the file.
    reader_warnings: LogThrottle,
    /// Throttles errors about a deleted file that cannot be recreated.
    recreate_warnings: LogThrottle,
}

/// Cached sequence numbers, names and blocks from the file. They are reloaded when the file is replaced or the topology
/// changes.
struct CachedTableState {
    /// The current epoch of sequence 0.
    epoch: Epoch,
    next_id: BatchRowId,
    /// The next number in each sequence.
    next_seqs: Vec<u64>,
    names: QueueAndOriginTables,
    seq_records: SeqRecordStore,
    dead_letters: DeadLetterStore,
    /// Corrupt files that are not fully copied yet.
    salvages: Vec<SalvageJob>,
    compactor: Compactor,
    body_readers: BatchBodyReadersByLane,
}

/// State that is not stored in the database.
#[derive(Default)]
struct VolatileSpoolState {
    batch_cache: RecentBatchCache,
    postponed_outcomes: Vec<OutcomeAwaitingSalvage>,
    dropped_while_leased: DroppedWhileLeased,
    /// Rows with a corrupt body that have not been dropped yet.
    corrupt_batches: BTreeSet<BatchRowId>,
    replays: ReplayQueue,
    ack_tracker: EndToEndAckTracker,
    /// The other spool files whose backlogs are being merged into this one.
    merges: Vec<merge::SpoolMerge>,
}

/// A configured link: its id, its leases, and the retries of its set-aside batches.
struct SpoolLink {
    id: LinkRowId,
    leases: Arc<LinkLeases>,
    retries: SetAsideRetrySchedule,
}

impl SpoolLink {
    /// The position of link `id` in `links`. `None` if the link is not configured.
    fn index_of(links: &[Self], id: LinkRowId) -> Option<LinkIndex> {
        links.iter().position(|link| link.id == id).map(LinkIndex)
    }
}

impl SpoolDiskState {
    fn new(file: SpoolDirectory, reserve: DiskReserve) -> Self {
        Self {
            file,
            reserve,
            replaced_at: None,
            reader_warnings: LogThrottle::default(),
            recreate_warnings: LogThrottle::default(),
        }
    }
}

/// The next hop's response to a leased batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The next hop accepted the batch.
    Delivered,
    /// A broker confirmed the batch in this message and lane. The spool keeps it until a reader acknowledges it.
    Retained(SendSeq, Lane),
    /// The next hop rejected the batch. The spool keeps it with this reason.
    SetAside(String),
    /// The next hop accepted the batch except for some lines, which the spool keeps with the reason.
    PartiallyAccepted {
        /// Complete LF-terminated lines, or a chunk of a remote write request.
        rejected_lines: Bytes,
        /// Why the next hop rejected them.
        reason: String,
    },
}

impl Spool {
    /// Opens or creates the spool. The caller must have validated the whole topology.
    pub fn open(config: SpoolConfig, now: WallTime) -> Result<Self, SpoolOpenError> {
        let epoch = generate_epoch().map_err(|cause| SpoolOpenError::from_io(&config.dir, cause))?;
        Self::open_with_epoch(config, now, epoch)
    }

    /// Like [`Self::open`], for simulations that must be reproducible. The `epoch` must never have been used before.
    pub fn open_with_epoch(config: SpoolConfig, now: WallTime, epoch: Epoch) -> Result<Self, SpoolOpenError> {
        let mut file = SpoolDirectory::lock(&config.dir)?;

        let free_bytes = disk_free_bytes(&config.dir)
            .map_err(|cause| SpoolOpenError::Io { path: config.dir.clone(), cause })?;
        // Space that the spool already uses counts as free. Otherwise every restart would compute a lower limit.
        let available_bytes = free_bytes + file.disk_bytes();
        let limits =
            SpoolLimits::new(config.max_size_bytes, config.when_full, available_bytes, file.database_bytes());
        let mut reserve = DiskReserve::create(file.reserve_path(), limits.reserve_bytes);

        let was_wal_corrupt = salvage::corrupt_wal::has_commits_after_corruption(&file.database_path());
        let mut open_result = InitializedDatabase::open(&mut file, &config, &limits, epoch, now);

        // On a full disk, try again with the space of the reserve.
        let is_disk_full = open_result.as_ref().is_err_and(SpoolOpenError::is_disk_full);
        if is_disk_full {
            file.delete_socket_if_out_of_inodes();
            let release_result = reserve.release();
            open_result = InitializedDatabase::open(&mut file, &config, &limits, epoch, now);
            if open_result.is_ok() {
                log_full_disk(release_result, &config);
            }
        }

        let disk = SpoolDiskState::new(file, reserve);
        let budget = SpaceBudget::new(limits, is_disk_full);
        let mut spool = Self::new(config, disk, budget, open_result?);

        if was_wal_corrupt {
            spool.record_wal_corruption(now);
        }
        if let Err(error) = spool.migrate_provisional_batches() {
            tracing::debug!(%error, "cannot migrate the provisional batches; the next start tries again");
        }
        spool.note_newest_values_files(now);
        spool.refresh_usage();
        spool.preallocate_wal();
        Ok(spool)
    }

    fn new(
        config: SpoolConfig,
        disk: SpoolDiskState,
        budget: SpaceBudget,
        database: InitializedDatabase,
    ) -> Self {
        let InitializedDatabase { db, links, table_cache } = database;
        let mut in_memory = VolatileSpoolState {
            replays: ReplayQueue::load(&config.dir),
            merges: merge::SpoolMerge::open_all(&config),
            ..VolatileSpoolState::default()
        };
        in_memory.replays.resume(table_cache.next_id.previous());
        in_memory.ack_tracker.reload(&db);

        Self {
            config,
            db,
            disk,
            budget,
            links,
            table_cache,
            in_memory,
            maintenance: SpoolMaintenanceState::default(),
        }
    }

    /// Runs `work` in one transaction and fsyncs it. On error, nothing changes.
    pub fn transact<T>(
        &mut self,
        work: impl FnOnce(&mut SpoolTransaction<'_>) -> Result<T, rusqlite::Error>,
    ) -> Result<T, SpoolError> {
        let replay_pins = self.replay_pins();
        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;

        let is_cache_needed = self
            .in_memory
            .batch_cache
            .prepare_for_append(&self.links, self.table_cache.next_id);
        let batches_to_cache = if is_cache_needed { Some(Vec::new()) } else { None };
        let mut transaction = SpoolTransaction::new(
            &tx,
            &self.config,
            &self.links,
            &mut self.table_cache,
            &self.in_memory.dropped_while_leased,
            replay_pins,
            batches_to_cache,
        );
        transaction.is_space_low = self.budget.is_low(0);

        let log_rollback = |error: &rusqlite::Error| tracing::debug!(%error, "transaction rolled back");
        let output = work(&mut transaction).inspect_err(log_rollback)?;
        let effects = transaction.prepare_commit().inspect_err(log_rollback)?;
        tx.commit().inspect_err(log_rollback)?;

        self.apply_commit_effects(effects);
        Ok(output)
    }

    /// Updates the in-memory state after a transaction has become durable.
    fn apply_commit_effects(&mut self, mut effects: CommitEffects) {
        self.maintenance.has_committed = true;
        self.table_cache.next_id = effects.next_id;
        self.table_cache.next_seqs.clone_from(&effects.next_seqs);
        self.in_memory.batch_cache.on_commit(effects.batches_to_cache.take());
        self.table_cache
            .dead_letters
            .on_commit(effects.dead_letters, &self.config.dir);
        effects.update_dropped_while_leased(&mut self.in_memory.dropped_while_leased);

        for (link, row, lines) in effects.appended_lines {
            let is_old = effects.backlog_lane_rows.iter().any(|rows| rows.contains(&row));
            let lane = if is_old { Lane::Backlog } else { Lane::Fresh };
            self.links[link].leases.pacer.lock().on_accepted(lane, lines.into());
        }

        // Offer the new batches to the links.
        for SiteOrderedBatchRef { link, row, site } in effects.site_ordered_rows {
            let overtakes_backlog = self.links[link].leases.register_and_try_overtake(row, &site);
            if overtakes_backlog {
                // The cache would still contain this row after it has been sent.
                self.clear_batch_cache();
            }
        }
        for (link, last_id) in self.links.iter().zip(effects.last_appended) {
            for rows in effects
                .backlog_lane_rows
                .iter()
                .filter(|rows| *rows.start() <= last_id)
            {
                link.leases.assign_to_backlog_lane(rows);
            }
            link.leases.on_commit(last_id);
        }

        // Apply the outcomes of the leases.
        self.in_memory.postponed_outcomes.extend(effects.postponed_outcomes);
        for (link, rows) in effects.settled_leases {
            self.links[link].leases.on_outcomes_committed(&rows);
        }
        self.in_memory
            .ack_tracker
            .on_commit(effects.unacked_changes, &self.links);
        let has_set_aside_changes = !effects.set_aside_changes.is_empty();
        self.apply_set_aside_changes(effects.set_aside_changes);

        for link in effects.incomplete_replays {
            self.in_memory.replays.mark_incomplete(link);
        }

        // Account for the space. A batch is written to both the WAL and the database.
        self.budget.unmeasured_bytes += TRANSACTION_OVERHEAD_BYTES + 2 * effects.appended_bytes;
        for (link, bytes) in effects.ingested_bytes {
            self.budget.record_ingested(link, bytes);
        }
        if has_set_aside_changes || self.budget.needs_measurement() {
            self.refresh_usage();
        }
    }

    /// Switches to a new file. [`Spool::run_salvage_step`] then copies the readable batches from the corrupt file.
    /// Leases stay valid.
    fn replace_corrupt_file(&mut self, now: WallTime, cause: rusqlite::Error) -> Result<(), SpoolError> {
        if self
            .disk
            .replaced_at
            .is_some_and(|time| now < time + MIN_REPLACEMENT_INTERVAL)
        {
            return Err(SpoolError::Fatal(cause));
        }
        self.disk.replaced_at = Some(now);

        // Held batches are not salvaged.
        for link in self.in_memory.replays.unfinished_links() {
            self.in_memory.replays.mark_incomplete(link);
        }

        // SQLite must not have the file open while it is moved.
        self.db = Connection::open_in_memory()?;

        let last_id = self.table_cache.next_id.previous();
        let db = match self.disk.file.replace_corrupt_database(now, last_id) {
            Err(error) if error.is_disk_full() => {
                self.enter_disk_full_mode();
                self.disk.file.replace_corrupt_database(now, last_id)?
            }
            result => result?,
        };
        self.switch_database(db)
    }

    /// Switches to the file that `db` has opened.
    fn switch_database(&mut self, db: Connection) -> Result<(), SpoolError> {
        let database = InitializedDatabase::from_connection(
            db,
            &self.config,
            &self.budget.limits,
            self.table_cache.epoch,
        )?;
        self.clear_batch_cache();

        // The epoch stays the same, so ids and sequence numbers continue.
        let next_id = self.table_cache.next_id;
        let next_seqs = self.table_cache.next_seqs.clone();
        self.db = database.db;
        self.table_cache = CachedTableState { next_id, next_seqs, ..database.table_cache };

        for (link, new_link) in self.links.iter_mut().zip(database.links) {
            link.id = new_link.id;
            link.retries = new_link.retries;
        }

        self.in_memory.ack_tracker.reload(&self.db);
        self.refresh_usage();
        Ok(())
    }

    /// Calls `visit` with the recorded batches from other nodes and their origin, oldest first.
    pub fn visit_dedup_keys(
        &self,
        visit: impl FnMut(&str, &[subscription::DedupKey]),
    ) -> Result<(), SpoolError> {
        Ok(tables::seen::visit_dedup_keys(&self.db, visit)?)
    }

    /// The directory of the spool.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// The losses that ended at `since` or later, newest first.
    pub fn losses(&self, since: WallTime) -> Result<Vec<LossEntry>, SpoolError> {
        Ok(losses::read_since(&self.db, since)?)
    }

    /// Inserts or updates entries in the outage list. Returns false if the disk is full.
    pub(crate) fn write_outages(&mut self, outages: &[Outage]) -> Result<bool, SpoolError> {
        if !self.try_reserve_space(SpoolWritePurpose::Bookkeeping) {
            return Ok(false);
        }

        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        outages::upsert(&tx, outages)?;
        tx.commit()?;
        Ok(true)
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, SpoolError> {
        Ok(outages::read_all(&self.db)?)
    }

    /// Applies `config`, which must have the same directory, and starts a new epoch. The links named in `running` keep
    /// their leases. The batches of all other links are queued again, as after a restart. On error, nothing changes.
    ///
    /// The file stays open, so it keeps its space on a full disk, and a deleted file keeps its backlog. Link indices
    /// change, but an existing [`SpoolHandle`] stays valid: it refers to a link through its leases, which track the
    /// current index.
    fn reconfigure(&mut self, config: SpoolConfig, running: &[String]) -> Result<(), SpoolError> {
        let epoch = generate_epoch().map_err(|cause| SpoolOpenError::from_io(&config.dir, cause))?;
        let limits = self.limits_for(&config);
        let (mut links, mut table_cache) =
            InitializedDatabase::record_epoch_and_links(&mut self.db, &config, &limits, epoch)?;

        // Postponed outcomes move to their link's new index, or are discarded with the link.
        let old_ids = self.carry_over_link_state(&mut links, &config, running);
        self.in_memory
            .postponed_outcomes
            .retain_mut(|OutcomeAwaitingSalvage { link, .. }| {
                let Some(new_index) = SpoolLink::index_of(&links, old_ids[*link]) else {
                    return false;
                };
                *link = new_index;
                true
            });

        let has_removed_link = old_ids.iter().any(|&id| SpoolLink::index_of(&links, id).is_none());
        if has_removed_link {
            self.in_memory.ack_tracker.start_removed_link_ack_wait();
        }

        table_cache.dead_letters.evicted_count += self.table_cache.dead_letters.evicted_count;
        // Never reuse an id: the cursors of the running links are past all earlier rows, including deleted ones.
        self.table_cache = CachedTableState {
            next_id: table_cache.next_id.max(self.table_cache.next_id),
            ..table_cache
        };

        self.config = config;
        self.links = links;
        self.budget.limits = limits;
        self.disk.reserve.set_target_bytes(limits.reserve_bytes);

        self.maintenance.reset_link_state();
        self.budget.reset_link_state();
        self.clear_batch_cache();
        self.refresh_usage();
        Ok(())
    }

    fn limits_for(&self, config: &SpoolConfig) -> SpoolLimits {
        let max_size_bytes = match (self.config.max_size_bytes, config.max_size_bytes) {
            // A temporarily full disk must not lower the default limit, or `drop_oldest` would drop metrics to meet it.
            (None, None) => Some(self.budget.limits.max_size_bytes),
            (_, new_limit) => new_limit,
        };

        let available_bytes = disk_free_bytes(&config.dir).unwrap_or(0) + self.disk.file.disk_bytes();
        SpoolLimits::new(max_size_bytes, config.when_full, available_bytes, self.disk.file.database_bytes())
    }

    /// Moves retries and leases from the current links to the new `links`. Returns the ids of the replaced links.
    fn carry_over_link_state(
        &mut self,
        links: &mut [SpoolLink],
        config: &SpoolConfig,
        running: &[String],
    ) -> Vec<LinkRowId> {
        let old_ids = self.links.iter().map(|link| link.id).collect();
        let mut old_links: HashMap<LinkRowId, SpoolLink> = std::mem::take(&mut self.links)
            .into_iter()
            .map(|link| (link.id, link))
            .collect();

        for (index, link) in LinkIndex::enumerate(links) {
            let Some(old_link) = old_links.get_mut(&link.id) else {
                continue;
            };
            link.retries.keep_earlier_due_times(&old_link.retries);

            if running.contains(&config.links[index].name) {
                std::mem::swap(&mut link.leases, &mut old_link.leases);
                link.leases.set_index(index);
            }
        }

        for old_link in old_links.values() {
            old_link.leases.retire();
        }
        old_ids
    }
}

#[cfg(test)]
mod tests;
