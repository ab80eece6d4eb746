//! The open file, and the in-memory state that must change together with it.
//!
//! [`Store::transact`] commits a change, and then tells every part what has changed.

mod usage;

use forwarder::Epoch;
use rusqlite::{Connection, TransactionBehavior};

use crate::backlog::{Backlog, SpoolLink};
use crate::compaction::Compactor;
use crate::replay::queue::ReplayQueue;
use crate::salvage::SalvageJob;
use crate::space::Space;
use crate::sqlite::PAGE_BYTES;
use crate::startup::InitializedDatabase;
use crate::tables::bodies::BatchBodyReadersByLane;
use crate::tables::dead_letters::DeadLetterStore;
use crate::tables::held::ReplayPins;
use crate::tables::names::QueueAndOriginTables;
use crate::tables::seen::SeqRecordStore;
use crate::transaction::{CommitEffects, OutcomeAwaitingSalvage};
use crate::unacked::EndToEndAckTracker;
use crate::{BatchRowId, SpoolConfig, SpoolError, SpoolOpenError, SpoolTransaction, generate_epoch};

/// Approximate bytes written per transaction, excluding batch bodies: four pages in the WAL and the same pages in the
/// database.
const TRANSACTION_OVERHEAD_BYTES: u64 = 2 * 4 * PAGE_BYTES;

/// The database, and the parts of the spool that follow each commit.
pub(crate) struct Store {
    pub(crate) config: SpoolConfig,
    pub(crate) db: Connection,
    pub(crate) table_cache: CachedTableState,
    pub(crate) space: Space,
    pub(crate) backlog: Backlog,
    pub(crate) acks: EndToEndAckTracker,
    pub(crate) replays: ReplayQueue,
    pub(crate) postponed_outcomes: Vec<OutcomeAwaitingSalvage>,
    /// Whether a transaction was committed since the last tick.
    pub(crate) has_committed: bool,
    /// A lower bound on the file's count of accepted lines.
    pub(crate) accepted_lines: i64,
}

/// Cached sequence numbers, names and blocks from the file. They are reloaded when the file is replaced or the topology
/// changes.
pub(crate) struct CachedTableState {
    /// The current epoch of sequence 0.
    pub(crate) epoch: Epoch,
    pub(crate) next_id: BatchRowId,
    /// The next number in each sequence.
    pub(crate) next_seqs: Vec<u64>,
    pub(crate) names: QueueAndOriginTables,
    pub(crate) seq_records: SeqRecordStore,
    pub(crate) dead_letters: DeadLetterStore,
    /// Corrupt files that are not fully copied yet.
    pub(crate) salvages: Vec<SalvageJob>,
    pub(crate) compactor: Compactor,
    pub(crate) body_readers: BatchBodyReadersByLane,
}

impl Store {
    pub(crate) fn new(config: SpoolConfig, space: Space, database: InitializedDatabase) -> Self {
        let InitializedDatabase { db, links, table_cache } = database;
        let mut replays = ReplayQueue::load(&config.dir);
        replays.resume(table_cache.next_id.previous());
        let mut acks = EndToEndAckTracker::default();
        acks.reload(&db);

        Self {
            config,
            db,
            table_cache,
            space,
            backlog: Backlog::new(links),
            acks,
            replays,
            postponed_outcomes: Vec::new(),
            has_committed: false,
            accepted_lines: 0,
        }
    }

    /// Runs `work` in one transaction and fsyncs it. On error, nothing changes.
    pub(crate) fn transact<T>(
        &mut self,
        work: impl FnOnce(&mut SpoolTransaction<'_>) -> Result<T, rusqlite::Error>,
    ) -> Result<T, SpoolError> {
        let replay_pins = self.replay_pins();
        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;

        let batches_to_cache = self.backlog.prepare_for_append(self.table_cache.next_id);
        let mut transaction = SpoolTransaction::new(
            &tx,
            &self.config,
            &self.backlog.links,
            &mut self.table_cache,
            self.backlog.dropped_while_leased(),
            replay_pins,
            batches_to_cache,
        );
        transaction.is_space_low = self.space.budget.is_low(0);

        let log_rollback = |error: &rusqlite::Error| tracing::debug!(%error, "transaction rolled back");
        let output = work(&mut transaction).inspect_err(log_rollback)?;
        let effects = transaction.prepare_commit().inspect_err(log_rollback)?;
        tx.commit().inspect_err(log_rollback)?;

        self.apply_commit_effects(effects);
        Ok(output)
    }

    /// Updates the in-memory state after a transaction has become durable.
    fn apply_commit_effects(&mut self, mut effects: CommitEffects) {
        self.has_committed = true;
        self.table_cache.next_id = effects.next_id;
        self.table_cache.next_seqs.clone_from(&effects.next_seqs);
        self.table_cache
            .dead_letters
            .on_commit(effects.dead_letters, &self.config.dir);

        let has_set_aside_changes = !effects.set_aside_changes.is_empty();
        self.backlog.on_commit(&mut effects);
        self.postponed_outcomes.extend(effects.postponed_outcomes);
        self.acks.on_commit(effects.unacked_changes, &self.backlog.links);

        for link in effects.incomplete_replays {
            self.replays.mark_incomplete(link);
        }

        // Account for the space. A batch is written to both the WAL and the database.
        self.space.budget.unmeasured_bytes += TRANSACTION_OVERHEAD_BYTES + 2 * effects.appended_bytes;
        for (link, bytes) in effects.ingested_bytes {
            self.space.budget.record_ingested(link, bytes);
        }
        if has_set_aside_changes || self.space.budget.needs_measurement() {
            self.refresh_usage();
        }
    }

    /// The held batches that replays need. New metrics take precedence, so the pins do not apply while the disk or the
    /// spool is full (I19).
    pub(crate) fn replay_pins(&self) -> ReplayPins {
        let has_space = !self.space.budget.is_disk_full
            && self.space.budget.limits.fits_with_held(self.space.budget.usage);
        self.replays.pins(has_space)
    }

    /// Switches to the file that `db` has opened.
    pub(crate) fn switch_database(&mut self, db: Connection) -> Result<(), SpoolError> {
        let database = InitializedDatabase::from_connection(
            db,
            &self.config,
            &self.space.budget.limits,
            self.table_cache.epoch,
        )?;
        self.backlog.clear_batch_cache();

        // The epoch stays the same, so ids and sequence numbers continue.
        let next_id = self.table_cache.next_id;
        let next_seqs = self.table_cache.next_seqs.clone();
        self.db = database.db;
        self.table_cache = CachedTableState { next_id, next_seqs, ..database.table_cache };

        for (link, new_link) in self.backlog.links.iter_mut().zip(database.links) {
            link.id = new_link.id;
            link.retries = new_link.retries;
        }

        self.acks.reload(&self.db);
        self.refresh_usage();
        Ok(())
    }

    /// Applies `config`, which must have the same directory, and starts a new epoch. The links named in `running` keep
    /// their leases. The batches of all other links are queued again, as after a restart. On error, nothing changes.
    ///
    /// The file stays open, so it keeps its space on a full disk, and a deleted file keeps its backlog. Link indices
    /// change, but an existing [`crate::SpoolHandle`] stays valid: it refers to a link through its leases, which track the
    /// current index.
    pub(crate) fn reconfigure(&mut self, config: SpoolConfig, running: &[String]) -> Result<(), SpoolError> {
        let epoch = generate_epoch().map_err(|cause| SpoolOpenError::from_io(&config.dir, cause))?;
        let limits = self.space.limits_for(&config);
        let (mut links, mut table_cache) =
            InitializedDatabase::record_epoch_and_links(&mut self.db, &config, &limits, epoch)?;

        // Postponed outcomes move to their link's new index, or are discarded with the link.
        let old_ids = self.backlog.carry_over_link_state(&mut links, &config, running);
        self.postponed_outcomes
            .retain_mut(|OutcomeAwaitingSalvage { link, .. }| {
                let Some(new_index) = SpoolLink::index_of(&links, old_ids[*link]) else {
                    return false;
                };
                *link = new_index;
                true
            });

        let has_removed_link = old_ids.iter().any(|&id| SpoolLink::index_of(&links, id).is_none());
        if has_removed_link {
            self.acks.start_removed_link_ack_wait();
        }

        table_cache.dead_letters.evicted_count += self.table_cache.dead_letters.evicted_count;
        // Never reuse an id: the cursors of the running links are past all earlier rows, including deleted ones.
        self.table_cache = CachedTableState {
            next_id: table_cache.next_id.max(self.table_cache.next_id),
            ..table_cache
        };

        self.config = config;
        self.backlog.replace_links(links);
        self.space.reconfigure(&self.config, limits);
        self.refresh_usage();
        Ok(())
    }
}
