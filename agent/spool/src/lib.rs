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
//! receipt only after SQLite has fsynced the transaction to the write-ahead log (WAL).
//!
//! **Parts.** Each concern is a module with one type for its state. [`Spool`] composes them, and `maintenance` gives each
//! its turn. The parts that must follow every commit are in the `Store`, and the others borrow it for a step.
//!
//! | module | state | job |
//! |---|---|---|
//! | `store` | `Store` | the connection and the commits |
//! | `backlog` | `Backlog` | leases, which exist only in memory, and the retries of set-aside batches |
//! | `unacked` | `EndToEndAckTracker` | keeps a batch until a reader acknowledges it |
//! | `held` | `HeldBatches` | expires the delivered batches that a link holds |
//! | `replay` | `ReplayQueue` | sends held batches again, and corrects what late data has overwritten |
//! | `records` | `SeqRecordStore`, `RecordTrimmer` | the sequence numbers of batches that have arrived or left |
//! | `tables/dead_letters` | `DeadLetterStore` | the rejected lines |
//! | `space` | `Space` | one budget for what may be written and what is reclaimed, and a reserve for a full disk |
//! | `compaction` | `Compactor` | moves the bodies of old batches into blocks with dictionary and delta encoding |
//! | `expiry` | `BacklogExpiry` | drops batches at `max_age` |
//! | `recovery`, `salvage` | `FileRecovery`, `SalvageJob` | replaces a corrupt or deleted file, and copies what is readable |
//! | `merge` | `SpoolMerges` | takes over the backlog of a file that was mounted late |
//!
//! The spool stores facts, such as a receipt or an eviction. The `delivery` crate decides what they prove.
//!
//! **Logging.** `PACKETBOAT_LOG=spool=debug` logs each step of a batch under its [`BatchRowId`]: `batch=7`, or
//! `first=7 last=9` for a range. Changes are logged before their commit. If it fails, `transaction rolled back` follows.
//!
//! Only this crate uses rusqlite, and its SQL is in `tables` and `sqlite`. It contains no socket or protocol code.

mod backlog;
mod batch_totals;
mod block;
mod buckets;
mod change;
mod commit_policy;
mod compaction;
mod config;
mod error;
mod expiry;
mod file;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/spool/mod.rs"]
pub mod fuzz;
mod global_batch_id;
mod handle;
mod held;
mod ids;
mod inspect;
mod maintenance;
mod merge;
mod peer_batch;
mod raw_batch;
mod records;
mod recovery;
mod replay;
mod report;
mod salvage;
mod seal;
mod seq_range_set;
mod skew_correction;
mod space;
mod sqlite;
mod startup;
mod store;
mod tables;
mod timestamp_bounds;
mod transaction;
mod unacked;
mod unsent;

use std::path::Path;

use bytes::Bytes;
use forwarder::source::subscription;
use forwarder::wire::SendSeq;
use forwarder::{Epoch, Lane, WallTime};
use rusqlite::TransactionBehavior;
use tokio::time::Instant;

pub use backlog::unacked_summary::UnackedSummary;
pub use batch_totals::BatchTotals;
pub use buckets::{Bucket, BucketFragment, BucketRecords, StoredFragment};
pub use change::{
    BatchSelection, ChangedBatchTotals, SpoolChange, SpoolChangeAction, SpoolChangeError, SpoolChangeProgress,
};
pub use commit_policy::OpenBatchTiming;
pub use config::{LateDataPolicy, LinkSet, SpoolConfig, SpoolLinkConfig, SpoolQueueConfig};
pub use error::{SpoolClosedError, SpoolError, SpoolReadError};
use expiry::BacklogExpiry;
use file::SpoolDirectory;
pub use file::SpoolOpenError;
use file::reserve::DiskReserve;
pub use file::reserve::disk_free_bytes;
pub use file::volatile::memory_file_system;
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
use held::HeldBatches;
pub use ids::{BatchRowId, LinkIndex};
pub use inspect::siblings::warn_about_sibling_spools;
pub use inspect::{BatchInBackoff, ReadOnlySpool, StoredBatchFilter};
use merge::SpoolMerges;
pub use peer_batch::{PeerBatch, PeerBatchStorage};
pub use raw_batch::{NewDeadLetter, RawBatch};
use records::RecordTrimmer;
use recovery::FileRecovery;
pub use replay::ReplayCounters;
pub use replay::request::ReplaySelection;
pub use report::{SpoolLinkReport, SpoolReport};
pub use seal::SealedBatch;
pub use seq_range_set::SeqRangeSet;
pub use skew_correction::SpoolReportSkewCorrector;
use space::budget::{SpaceBudget, SpoolWritePurpose};
use space::disk::log_full_disk;
pub use space::limits::{SpoolLimits, SpoolUsage};
use space::{Space, SpaceSettings};
use startup::InitializedDatabase;
pub use startup::generate_epoch;
use store::Store;
pub use tables::audit_records::{AuditRecords, EpochAuditTimes, SeqsByEpoch};
pub use tables::dead_letters::{DeadLetter, DeadLetterGroup, ForbiddenLines, mark_dead_letters_reviewed};
pub use tables::held::ReplayableTimeRange;
pub use tables::inspection::StoredBatch;
pub use tables::leased_batch::LeasedBatch;
pub use tables::links::ReplayHorizon;
pub use tables::losses::{DeletedUnackedMetrics, DropReason, LossEntry};
pub use tables::outages::MAX_OUTAGES;
pub use tables::outages::Outage;
pub use tables::rejections::RejectedSamplesSummary;
pub use tables::seen::SeqChunks;
pub use tables::seen::SeqSetName;
use tables::{losses, outages};
use transaction::PeerBatchOutcome;
pub use transaction::{BucketUpdate, SpoolTransaction};
pub use unacked::ResendStats;
pub use unacked::ledger::{INITIAL_GRACE_PERIOD, ReaderAckReport};
pub use unacked::mode::LinkMode;
pub use unsent::{BacklogAcceptTimes, BacklogScan};

/// The open spool. Dropping it releases the directory.
pub struct Spool {
    store: Store,
    expiry: BacklogExpiry,
    held: HeldBatches,
    records: RecordTrimmer,
    merges: SpoolMerges,
    recovery: FileRecovery,
    /// When the links were last told how close they are to a limit.
    overflow_updated_at: Option<Instant>,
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
                log_full_disk(release_result, &SpaceSettings::new(&config));
            }
        }

        let space = Space::new(&config, file, reserve, SpaceBudget::new(limits, is_disk_full));
        let mut spool = Self::new(Store::new(config, space, open_result?));
        let Self { store, recovery, .. } = &mut spool;

        if was_wal_corrupt {
            recovery.record_wal_corruption(store, now);
        }
        if let Err(error) = unacked::migrate_provisional_batches(store) {
            tracing::debug!(%error, "cannot migrate the provisional batches; the next start tries again");
        }
        replay::late_data::note_newest_values_files(store, now);
        store.refresh_usage();
        store.space.preallocate_wal();
        Ok(spool)
    }

    fn new(store: Store) -> Self {
        Self {
            merges: SpoolMerges::open(&store.config),
            store,
            expiry: BacklogExpiry::default(),
            held: HeldBatches::default(),
            records: RecordTrimmer::default(),
            recovery: FileRecovery::default(),
            overflow_updated_at: None,
        }
    }

    /// Runs `work` in one transaction and fsyncs it. On error, nothing changes.
    pub fn transact<T>(
        &mut self,
        work: impl FnOnce(&mut SpoolTransaction<'_>) -> Result<T, rusqlite::Error>,
    ) -> Result<T, SpoolError> {
        self.store.transact(work)
    }

    /// Leases the oldest queued batches in a lane of `link`: at least one, and otherwise up to a weight of `max_bytes`.
    pub fn lease(
        &mut self,
        link: LinkIndex,
        lane: Lane,
        max_bytes: usize,
    ) -> Result<Vec<LeasedBatch>, SpoolError> {
        let Store { backlog, db, config, table_cache, .. } = &mut self.store;
        backlog.lease(db, config, table_cache, link, lane, max_bytes)
    }

    /// Clears the cache of recent batches, as an idle second does. The next leases are read from the file.
    pub fn clear_batch_cache(&mut self) {
        self.store.backlog.clear_batch_cache();
    }

    /// See [`Store::reconfigure`].
    fn reconfigure(&mut self, config: SpoolConfig, running: &[String]) -> Result<(), SpoolError> {
        self.store.reconfigure(config, running)?;
        self.expiry.restart_sweeps();
        self.records = RecordTrimmer::default();
        Ok(())
    }

    /// Calls `visit` with the recorded batches from other nodes and their origin, oldest first.
    pub fn visit_dedup_keys(
        &self,
        visit: impl FnMut(&str, &[subscription::DedupKey]),
    ) -> Result<(), SpoolError> {
        Ok(tables::seen::visit_dedup_keys(&self.store.db, visit)?)
    }

    /// The directory of the spool.
    pub fn dir(&self) -> &Path {
        &self.store.config.dir
    }

    /// The losses that ended at `since` or later, newest first.
    pub fn losses(&self, since: WallTime) -> Result<Vec<LossEntry>, SpoolError> {
        Ok(losses::read_since(&self.store.db, since)?)
    }

    /// Inserts or updates entries in the outage list. Returns false if the disk is full.
    pub(crate) fn write_outages(&mut self, outages: &[Outage]) -> Result<bool, SpoolError> {
        if !self
            .store
            .space
            .try_reserve_space(&self.store.db, SpoolWritePurpose::Bookkeeping)
        {
            return Ok(false);
        }

        let tx = self
            .store
            .db
            .transaction_with_behavior(TransactionBehavior::Immediate)?;
        outages::upsert(&tx, outages)?;
        tx.commit()?;
        Ok(true)
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, SpoolError> {
        Ok(outages::read_all(&self.store.db)?)
    }
}

#[cfg(test)]
mod tests;
