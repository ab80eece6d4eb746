//! The durable queue of one node: one directory, one SQLite file, one owner, one writer.
//!
//! # Usage
//!
//! | to | use |
//! |---|---|
//! | open a spool and run it | [`SpoolConfig`], [`Spool::open`], [`SpoolHandle::new`] |
//! | write | [`RawBatch::seal`], [`SpoolHandle::append`], [`Commit`] |
//! | deliver | [`SpoolSource`] for an outbound link, [`Subscribers`] for competing readers |
//! | operate | [`Spool::report`], [`SpoolHandle::change`] |
//! | read the spool of another process | [`Inspection`] |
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
//! `body`. `delivery` records the batch's state per link: waiting, set aside, unacknowledged or held. The spool deletes
//! a batch once no link needs it. `tally` keeps running counters, so that no gauge has to scan the backlog; they are updated in the
//! same transaction as the rows they count. `seen` records the sequence numbers of batches that came from other nodes
//! or have left the spool.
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
//! (`retention`).
//!
//! **Space.** One budget decides what may be written and what is reclaimed (`space`). The spool preallocates space for
//! confirmations before it appends a batch, and keeps a reserve file for file systems that cannot preallocate
//! (`file/reserve.rs`). This lets the backlog drain while the disk is full.
//!
//! **Recovery.** A corrupt file is renamed, and the spool continues in a new file. `salvage` copies the readable
//! batches in slices while the agent keeps running. If the file is deleted, the agent recreates it. Any WAL found at
//! startup is rewritten to disk, because an earlier fsync may have failed (`file/durable.rs`).
//!
//! **Logging.** `PACKETBOAT_LOG=spool=debug` logs each step of a batch under its [`BatchId`]: `batch=7`, or
//! `first=7 last=9` for a range. Changes are logged before their commit. If it fails, `transaction rolled back` follows.
//!
//! Only this crate uses rusqlite, and its SQL is in `tables` and `sqlite`. It contains no socket or protocol code.

mod amount;
mod block;
#[cfg(test)]
#[path = "../../../tests/tools/cases.rs"]
mod cases;
mod change;
mod commit_policy;
mod config;
mod downgrade;
mod file;
mod handle;
mod ids;
mod inspect;
mod leases;
mod maintenance;
mod number;
mod number_set;
mod opened;
mod peer_batch;
mod report;
mod retention;
mod salvage;
mod seal;
mod space;
mod sqlite;
mod stamps;
mod tables;
mod transaction;
mod unsent;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::batch::count_metrics;
use forwarder::remote_write::Piece;
use forwarder::source::subscription;
use forwarder::wire::SendSeq;
use forwarder::{Epoch, Lane, LogThrottle, Period, Wall};
use line::{Checked, Input, Sender};
use rusqlite::{Connection, TransactionBehavior};

pub use amount::Amount;
use change::pin::Pin;
pub use change::{Change, ChangeAction, ChangeError, ChangeProgress, Selection, Touched};
pub use commit_policy::OpenLines;
pub use config::{BacklogName, LinkConfig, LinkSet, QueueConfig, SpoolConfig};
pub use downgrade::DowngradeError;
pub use file::OpenError;
use file::SpoolFile;
pub use file::durable::fsync;
pub use file::header::stored_version;
use file::reserve::Reserve;
pub use file::reserve::disk_free_bytes;
pub use file::{CONTROL_SOCKET, has_database, is_owned};
pub use handle::commit::{Commit, CommitChain, CommitError};
pub use handle::full_queues::{DEFAULT_QUEUE, FullQueues};
pub use handle::prefetch::{Prefetch, PrefetchWindow, Prefetched};
pub use handle::source::SpoolSource;
pub use handle::subscribers::{Delivery, SUBSCRIBER_BACKOFF, SubscriberGuard, Subscribers};
pub use handle::{CommitObserver, CommitTrigger, Entry, ReadConsistency, Slot, SpoolHandle, SpoolThread};
use ids::LinkId;
pub use ids::{BatchId, LinkIndex};
pub use inspect::siblings::warn_of_siblings;
pub use inspect::{BatchFilter, Inspection, RestingBatch};
use leases::LinkLeases;
pub use leases::outstanding::Outstanding;
use leases::recent::RecentBatches;
use maintenance::Maintenance;
use maintenance::aside::AsideRetries;
use maintenance::compaction::Compactor;
pub use number::Number;
pub use number_set::NumberSet;
use opened::OpenedSpool;
pub use opened::draw_epoch;
pub use peer_batch::{PeerBatch, StoredAs};
pub use report::{LinkReport, Report};
pub use retention::Resends;
use retention::Retention;
pub use retention::ledger::Acknowledgement;
use salvage::Salvage;
pub use seal::Sealed;
use space::budget::{Purpose, SpaceBudget};
use space::disk::log_full_disk;
pub use space::limits::{SpoolLimits, Usage};
use sqlite::PAGE_BYTES;
pub use stamps::Stamps;
use tables::bodies::BodyReaders;
pub use tables::dead_letters::DeadLetter;
use tables::dead_letters::DeadLetters;
pub use tables::held::HeldTime;
pub use tables::inspection::StoredBatch;
pub use tables::leased_batch::LeasedBatch;
pub use tables::links::ReplayHorizon;
pub use tables::losses::{DropReason, Loss, UnverifiedMetrics};
use tables::names::Names;
pub use tables::numbers::{EpochNumbers, EpochTimes, NumberAccount};
pub use tables::outages::KEPT_MAX as OUTAGES_MAX;
pub use tables::outages::Outage;
pub use tables::refusals::Refusal;
pub use tables::seen::Chunks;
pub use tables::seen::Record;
use tables::seen::SeenBatches;
use tables::{losses, outages};
pub use transaction::SpoolTransaction;
use transaction::{DroppedWhileLeased, InsertOutcome, Postponed, Written};
pub use unsent::{Unsent, Waiting};

/// Approximate bytes written per transaction, excluding batch bodies: four pages in the WAL and the same pages in the
/// database.
const TRANSACTION_BYTES: u64 = 2 * 4 * PAGE_BYTES;

/// A second corruption within this time is fatal. A disk that corrupts each new file would otherwise fill up with
/// corrupt files.
const MIN_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(60);

/// A batch whose lines are not compressed yet.
#[derive(Debug, Default)]
pub struct RawBatch {
    /// LF-terminated lines, or a chunk of a remote write request.
    pub raw: Vec<u8>,
    /// Number of lines.
    pub lines: u32,
    /// When the first and the last line were accepted.
    pub accepted_at: Period,
    /// Bounds of the lines' timestamps, in seconds since the Unix epoch.
    pub timestamps: (i64, i64),
    /// Number of lines that are counted as accepted in another batch, such as ring replicas.
    pub copies: u32,
    /// Number of remaining lines per [`Input`], for the counters.
    pub inputs: [u32; Input::ALL.len()],
    /// Rejected lines that arrived with the batch.
    pub dead_letters: Vec<NewDeadLetter>,
}

/// A rejected line or message body that is about to be stored as a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDeadLetter {
    /// When it was rejected.
    pub at: Wall,
    /// The sender.
    pub from: Sender,
    /// The reason.
    pub reason: Cow<'static, str>,
    /// The line, or the whole body.
    pub line: Vec<u8>,
}

/// An error from an open spool. The variant determines how the owner recovers.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// The disk is full. The owner rejects new batches and keeps sending.
    #[error("the disk is full")]
    Full(#[source] rusqlite::Error),
    /// The file is corrupt. The owner sets it aside, salvages it and continues.
    #[error("the spool file is corrupt")]
    Corrupt(#[source] rusqlite::Error),
    /// Any other error. The owner exits the process without sending another receipt.
    #[error("the spool failed: check its disk and the kernel log")]
    Fatal(#[source] rusqlite::Error),
    /// A new file could not be opened, either to replace a corrupt file or after space was freed on a full disk. The
    /// owner exits the process.
    #[error("the spool could not be reopened")]
    Open(#[from] OpenError),
}

impl From<rusqlite::Error> for SpoolError {
    fn from(error: rusqlite::Error) -> Self {
        if sqlite::is_disk_full(&error) {
            Self::Full(error)
        } else if sqlite::is_corrupt(&error) {
            Self::Corrupt(error)
        } else {
            Self::Fatal(error)
        }
    }
}

/// The spool thread has exited, and the process is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the spool is closed")]
pub struct SpoolClosed;

/// Why a read through a [`SpoolHandle`] failed.
#[derive(Debug, thiserror::Error)]
pub enum SpoolReadError {
    /// The spool thread has exited.
    #[error(transparent)]
    Closed(#[from] SpoolClosed),
    /// The query failed. A later one may succeed.
    #[error(transparent)]
    Failed(#[from] SpoolError),
}

/// The open spool. Dropping it releases the directory.
pub struct Spool {
    config: SpoolConfig,
    db: Connection,
    disk: Disk,
    budget: SpaceBudget,
    /// In configuration order.
    links: Vec<SpoolLink>,
    records: Records,
    in_memory: InMemory,
    maintenance: Maintenance,
}

/// The files of the spool.
struct Disk {
    file: SpoolFile,
    reserve: Reserve,
    /// When a corrupt file was last replaced.
    replaced_at: Option<Wall>,
    /// Throttles warnings about another process reading the file.
    reader_warnings: LogThrottle,
    /// Throttles errors about a deleted file that cannot be recreated.
    copy_warnings: LogThrottle,
}

/// Cached sequence numbers, names and blocks from the file. They are reloaded when the file is replaced or the topology
/// changes.
struct Records {
    /// The current epoch of sequence 0.
    epoch: Epoch,
    next_id: BatchId,
    /// The next number in each sequence.
    next_seqs: Vec<u64>,
    names: Names,
    seen: SeenBatches,
    dead_letters: DeadLetters,
    /// Corrupt files that are not fully copied yet.
    salvages: Vec<Salvage>,
    compactor: Compactor,
    readers: BodyReaders,
}

/// State that is not stored in the database.
#[derive(Default)]
struct InMemory {
    recent: RecentBatches,
    postponed: Vec<Postponed>,
    dropped_while_leased: DroppedWhileLeased,
    /// Rows with a corrupt body that have not been dropped yet.
    damaged: BTreeSet<BatchId>,
    pin: Option<Pin>,
    retention: Retention,
}

/// A configured link: its id, its leases, and the retries of its set-aside batches.
struct SpoolLink {
    id: LinkId,
    leases: Arc<LinkLeases>,
    retries: AsideRetries,
}

impl SpoolLink {
    /// The position of link `id` in `links`. `None` if the link is not configured.
    fn index_of(links: &[Self], id: LinkId) -> Option<LinkIndex> {
        links.iter().position(|link| link.id == id).map(LinkIndex)
    }
}

impl Disk {
    fn new(file: SpoolFile, reserve: Reserve) -> Self {
        Self {
            file,
            reserve,
            replaced_at: None,
            reader_warnings: LogThrottle::default(),
            copy_warnings: LogThrottle::default(),
        }
    }
}

/// The next hop's response to a leased batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The next hop accepted the batch.
    Delivered,
    /// A broker confirmed the batch in this message and lane. The spool keeps it until a reader acknowledges it.
    Retained(SendSeq, Lane),
    /// The next hop rejected the batch. The spool keeps it with this reason.
    SetAside(String),
    /// The next hop accepted the batch except for some lines, which the spool keeps with the reason.
    TakenInPart {
        /// Complete LF-terminated lines, or a chunk of a remote write request.
        left: Bytes,
        /// Why the next hop rejected them.
        reason: String,
    },
}

impl RawBatch {
    /// Attributes `lines` of the batch to `input`. Up to `copies` of them count as copies instead, and are subtracted
    /// from `copies`.
    pub fn count(&mut self, lines: u32, input: Input, copies: &mut u32) {
        let copy_count = lines.min(*copies);
        *copies -= copy_count;
        self.copies += copy_count;
        self.inputs[input as usize] += lines - copy_count;
    }

    /// Creates a batch from a chunk of a remote write request. A chunk without samples uses its acceptance time as its
    /// timestamp.
    pub fn of_piece(chunk: Piece, accepted_at: Period) -> Self {
        let accepted_seconds = (accepted_at.first.seconds(), accepted_at.last.seconds());
        let timestamps = chunk.timestamps().unwrap_or(accepted_seconds);

        Self { lines: chunk.metrics(), raw: chunk.content, accepted_at, timestamps, ..Self::default() }
    }

    /// Creates a batch from stored content: lines, or a chunk of a remote write request.
    pub fn of_content(content: Vec<u8>, accepted_at: Period) -> Self {
        if let Ok(mut chunk) = Piece::read(&content) {
            chunk.content = content;
            return Self::of_piece(chunk, accepted_at);
        }

        // The lines are validated only to find their timestamps.
        let mut validated_lines = Checked::default();
        line::check_accepted(&content, 0, &mut validated_lines);
        let timestamps = validated_lines.timestamps.unwrap_or_default();

        let lines = count_metrics(&content);
        Self { raw: content, lines, accepted_at, timestamps, ..Self::default() }
    }
}

impl Spool {
    /// Opens or creates the spool. The caller must have validated the whole topology.
    pub fn open(config: SpoolConfig, now: Wall) -> Result<Self, OpenError> {
        let epoch = draw_epoch().map_err(|cause| OpenError::io(&config.dir, cause))?;
        Self::open_with_epoch(config, now, epoch)
    }

    /// Like [`Self::open`], for simulations that must be reproducible. The `epoch` must never have been used before.
    pub fn open_with_epoch(config: SpoolConfig, now: Wall, epoch: Epoch) -> Result<Self, OpenError> {
        let mut file = SpoolFile::lock(&config.dir)?;

        let free_bytes = disk_free_bytes(&config.dir)
            .map_err(|cause| OpenError::Io { path: config.dir.clone(), cause })?;
        // Space that the spool already uses counts as free. Otherwise every restart would compute a lower limit.
        let available_bytes = free_bytes + file.disk_bytes();
        let limits =
            SpoolLimits::new(config.max_size_bytes, config.when_full, available_bytes, file.database_bytes());
        let mut reserve = Reserve::take(file.reserve(), limits.reserve_bytes);

        let was_wal_corrupt = salvage::damaged_log::hides_commits(&file.database());
        let mut open_result = OpenedSpool::open(&mut file, &config, &limits, epoch, now);

        // On a full disk, try again with the space of the reserve.
        let is_disk_full = open_result.as_ref().is_err_and(OpenError::is_disk_full);
        if is_disk_full {
            file.free_an_inode();
            let release_result = reserve.release();
            open_result = OpenedSpool::open(&mut file, &config, &limits, epoch, now);
            if open_result.is_ok() {
                log_full_disk(release_result, &config);
            }
        }

        let disk = Disk::new(file, reserve);
        let budget = SpaceBudget::new(limits, is_disk_full);
        let mut spool = Self::new(config, disk, budget, open_result?);

        if was_wal_corrupt {
            spool.note_damaged_log(now);
        }
        spool.measure();
        spool.claim_log();
        Ok(spool)
    }

    fn new(config: SpoolConfig, disk: Disk, budget: SpaceBudget, database: OpenedSpool) -> Self {
        let OpenedSpool { db, links, records } = database;
        let mut in_memory = InMemory { pin: Pin::load(&config.dir), ..InMemory::default() };
        in_memory.retention.reload(&db);

        Self { config, db, disk, budget, links, records, in_memory, maintenance: Maintenance::default() }
    }

    /// Runs `work` in one transaction and fsyncs it. On error, nothing changes.
    pub fn transact<T>(
        &mut self,
        work: impl FnOnce(&mut SpoolTransaction<'_>) -> Result<T, rusqlite::Error>,
    ) -> Result<T, SpoolError> {
        let pinned_ids = self.pinned();
        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;

        let is_cache_needed = self.in_memory.recent.prepare(&self.links, self.records.next_id);
        let batches_to_cache = if is_cache_needed { Some(Vec::new()) } else { None };
        let mut transaction = SpoolTransaction::new(
            &tx,
            &self.config,
            &self.links,
            &mut self.records,
            &self.in_memory.dropped_while_leased,
            pinned_ids,
            batches_to_cache,
        );
        transaction.is_space_low = self.budget.is_low(0);

        let log_rollback = |error: &rusqlite::Error| tracing::debug!(%error, "transaction rolled back");
        let output = work(&mut transaction).inspect_err(log_rollback)?;
        let effects = transaction.finish().inspect_err(log_rollback)?;
        tx.commit().inspect_err(log_rollback)?;

        self.apply_commit_effects(effects);
        Ok(output)
    }

    /// Updates the in-memory state after a transaction has become durable.
    fn apply_commit_effects(&mut self, mut effects: Written) {
        self.maintenance.was_used = true;
        self.records.next_id = effects.next_id;
        self.records.next_seqs.clone_from(&effects.next_seqs);
        self.in_memory.recent.committed(effects.recent.take());
        self.records.dead_letters.committed(effects.dead_letters, &self.config.dir);
        effects.remember_dropped(&mut self.in_memory.dropped_while_leased);

        // Offer the new batches to the links.
        for (link, row, site) in effects.by_site {
            let overtakes_backlog = self.links[link].leases.came_from(row, &site);
            if overtakes_backlog {
                // The cache would still contain this row after it has been sent.
                self.forget_recent();
            }
        }
        for (link, last_id) in self.links.iter().zip(effects.last_appended) {
            for rows in effects.late.iter().filter(|rows| *rows.start() <= last_id) {
                link.leases.came_late(rows);
            }
            link.leases.committed(last_id);
        }

        // Apply the outcomes of the leases.
        self.in_memory.postponed.extend(effects.postponed);
        for (link, rows) in effects.settled {
            self.links[link].leases.settled(&rows);
        }
        self.in_memory.retention.committed(effects.retention, &self.links);
        let has_set_aside_changes = !effects.asides.is_empty();
        self.note_asides(effects.asides);

        // Account for the space. A batch is written to both the WAL and the database.
        self.budget.unmeasured_bytes += TRANSACTION_BYTES + 2 * effects.appended_bytes;
        for (link, bytes) in effects.ingested {
            self.budget.ingested(link, bytes);
        }
        if has_set_aside_changes || self.budget.needs_measurement() {
            self.measure();
        }
    }

    /// Switches to a new file. [`Spool::salvage`] then copies the readable batches from the corrupt file. Leases stay
    /// valid.
    fn replace_corrupt(&mut self, now: Wall, cause: rusqlite::Error) -> Result<(), SpoolError> {
        if self.disk.replaced_at.is_some_and(|time| now < time + MIN_REPLACEMENT_INTERVAL) {
            return Err(SpoolError::Fatal(cause));
        }
        self.disk.replaced_at = Some(now);

        // SQLite must not have the file open while it is moved.
        self.db = Connection::open_in_memory()?;

        let last_id = self.records.next_id.previous();
        let db = match self.disk.file.replace_corrupt(now, last_id) {
            Err(error) if error.is_disk_full() => {
                self.give_up_reserve();
                self.disk.file.replace_corrupt(now, last_id)?
            }
            result => result?,
        };
        self.switch_to(db)
    }

    /// Switches to the file that `db` has opened.
    fn switch_to(&mut self, db: Connection) -> Result<(), SpoolError> {
        let database = OpenedSpool::enter(db, &self.config, &self.budget.limits, self.records.epoch)?;
        self.forget_recent();

        // The epoch stays the same, so ids and sequence numbers continue.
        let next_id = self.records.next_id;
        let next_seqs = self.records.next_seqs.clone();
        self.db = database.db;
        self.records = Records { next_id, next_seqs, ..database.records };

        for (link, new_link) in self.links.iter_mut().zip(database.links) {
            link.id = new_link.id;
            link.retries = new_link.retries;
        }

        self.in_memory.retention.reload(&self.db);
        self.measure();
        Ok(())
    }

    /// Calls `visit` with the recorded batches from other nodes and their origin, oldest first.
    pub fn each_recorded_batch(
        &self,
        visit: impl FnMut(&str, &[subscription::BatchId]),
    ) -> Result<(), SpoolError> {
        Ok(tables::seen::each_batch(&self.db, visit)?)
    }

    /// The directory of the spool.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// The losses that ended at `since` or later, newest first.
    pub fn losses(&self, since: Wall) -> Result<Vec<Loss>, SpoolError> {
        Ok(losses::since(&self.db, since)?)
    }

    /// Inserts or updates entries in the outage list. Returns false if the disk is full.
    pub(crate) fn write_outages(&mut self, outages: &[Outage]) -> Result<bool, SpoolError> {
        if !self.may_write(Purpose::Bookkeeping) {
            return Ok(false);
        }

        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        outages::write(&tx, outages)?;
        tx.commit()?;
        Ok(true)
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, SpoolError> {
        Ok(outages::all(&self.db)?)
    }

    /// Applies `config`, which must have the same directory, and starts a new epoch. The links named in `running` keep
    /// their leases. The batches of all other links are queued again, as after a restart. On error, nothing changes.
    ///
    /// The file stays open, so it keeps its space on a full disk, and a deleted file keeps its backlog. Link indices
    /// change, but an existing [`SpoolHandle`] stays valid: it refers to a link through its leases, which track the
    /// current index.
    fn reconfigure(&mut self, config: SpoolConfig, running: &[String]) -> Result<(), SpoolError> {
        let epoch = draw_epoch().map_err(|cause| OpenError::io(&config.dir, cause))?;
        let limits = self.limits_for(&config);
        let (mut links, mut records) = OpenedSpool::record(&mut self.db, &config, &limits, epoch)?;

        // Postponed outcomes move to their link's new index, or are discarded with the link.
        let old_ids = self.replace_links(&mut links, &config, running);
        self.in_memory.postponed.retain_mut(|(link, ..)| {
            let Some(new_index) = SpoolLink::index_of(&links, old_ids[*link]) else { return false };
            *link = new_index;
            true
        });

        records.dead_letters.trimmed += self.records.dead_letters.trimmed;
        // Never reuse an id: the cursors of the running links are past all earlier rows, including deleted ones.
        self.records = Records { next_id: records.next_id.max(self.records.next_id), ..records };

        self.config = config;
        self.links = links;
        self.budget.limits = limits;
        self.disk.reserve.resize(limits.reserve_bytes);

        self.maintenance.forget_links();
        self.budget.forget_links();
        self.forget_recent();
        self.measure();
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
    fn replace_links(
        &mut self,
        links: &mut [SpoolLink],
        config: &SpoolConfig,
        running: &[String],
    ) -> Vec<LinkId> {
        let old_ids = self.links.iter().map(|link| link.id).collect();
        let mut old_links: HashMap<LinkId, SpoolLink> =
            std::mem::take(&mut self.links).into_iter().map(|link| (link.id, link)).collect();

        for (index, link) in LinkIndex::enumerate(links) {
            let Some(old_link) = old_links.get_mut(&link.id) else { continue };
            link.retries.keep_earlier(&old_link.retries);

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
