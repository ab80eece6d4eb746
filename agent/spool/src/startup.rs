//! Opens the spool file at startup. The first transaction stores the new epoch and the topology's links.

use std::sync::Arc;

use forwarder::{Epoch, WallTime};
use rusqlite::{Connection, TransactionBehavior};
use tokio::time::Instant;

use crate::backlog::set_aside::SetAsideRetrySchedule;
use crate::backlog::{LinkLeases, SpoolLink};
use crate::compaction::Compactor;
use crate::file::reserve::DiskReserve;
use crate::file::{SpoolDirectory, batch_id_upper_bound};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::salvage::SalvageJob;
use crate::space::Space;
use crate::space::budget::SpaceBudget;
use crate::space::limits::SpoolLimits;
use crate::store::{CachedTableState, Store};
use crate::tables::bodies::BatchBodyReadersByLane;
use crate::tables::dead_letters::DeadLetterStore;
use crate::tables::link_rows::LinkRowAssignments;
use crate::tables::names::QueueAndOriginTables;
use crate::tables::seen::SeqRecordStore;
use crate::tables::{batches, deliveries, migration, owner, runs, set_aside, tally};
use crate::{Spool, SpoolConfig, SpoolError, SpoolLinkConfig, SpoolOpenError, sqlite};

/// Generates an unguessable epoch from the system's random number generator.
pub fn generate_epoch() -> Result<Epoch, std::io::Error> {
    let mut epoch = [0; 16];
    getrandom::fill(&mut epoch).map_err(std::io::Error::from)?;
    Ok(Epoch(epoch))
}

/// An open file in which the current epoch and links are recorded.
pub(crate) struct InitializedDatabase {
    pub(crate) db: Connection,
    pub(crate) links: Vec<SpoolLink>,
    pub(crate) table_cache: CachedTableState,
}

impl InitializedDatabase {
    /// Opens the file, or creates it. Replaces it if it turns out to be corrupt.
    pub(crate) fn open(
        file: &mut SpoolDirectory,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
        now: WallTime,
    ) -> Result<Self, SpoolOpenError> {
        let db = file.open_database(now)?;
        let mut result = Self::from_connection(db, config, limits, epoch);

        if result.as_ref().is_err_and(sqlite::is_corrupt) {
            let new_db = file.replace_corrupt_database(now, batch_id_upper_bound(now))?;
            result = Self::from_connection(new_db, config, limits, epoch);
        }

        result.map_err(|cause| SpoolOpenError::from_sqlite(&file.database_path(), cause))
    }

    /// Sets up `db` and runs the first transaction.
    pub(crate) fn from_connection(
        mut db: Connection,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
    ) -> Result<Self, rusqlite::Error> {
        let (links, table_cache) = Self::record_epoch_and_links(&mut db, config, limits, epoch)?;
        Ok(Self { db, links, table_cache })
    }

    /// Like [`Self::from_connection`], but `db` stays open after an error.
    pub(crate) fn record_epoch_and_links(
        db: &mut Connection,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
    ) -> Result<(Vec<SpoolLink>, CachedTableState), rusqlite::Error> {
        sqlite::configure_connection(db, limits.normal_wal_bytes())?;
        let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;

        // Detect corrupt tallies while the file can still be replaced.
        tally::verify_tallies_readable(&tx)?;

        let last_sequence = config.links.iter().map(|link| link.sequence).max().unwrap_or(0);
        let epochs = (0..=last_sequence).map(|sequence| epoch.for_sequence(sequence));
        let queue_names = config.queues.iter().map(|queue| queue.name.as_str());
        let names = QueueAndOriginTables::initialize(&tx, queue_names, &config.node, epochs)?;
        let link_rows = LinkRowAssignments::sync_with_config(&tx, config)?;

        // Salvaged batches keep their ids, so new ids begin after them.
        let salvages = SalvageJob::load_unfinished(&tx, &config.dir)?;
        let mut last_id = batches::last_batch_id(&tx)?;
        for salvage in &salvages {
            last_id = last_id.max(salvage.max_batch_id());
        }

        let mut links = Vec::new();
        for (index, (id, link_config)) in LinkIndex::enumerate(link_rows.ids().into_iter().zip(&config.links))
        {
            let link = load_link(&tx, id, link_config, last_id)?;
            link.leases.set_index(index);
            links.push(link);
        }

        owner::clamp_clock_jump_marker(&tx, last_id)?;
        runs::delete_unused_runs(&tx)?;

        let table_cache = CachedTableState {
            epoch,
            next_id: last_id.next(),
            next_seqs: vec![1; names.own_identity_ids.len()],
            names,
            seq_records: SeqRecordStore::load(&tx, limits.max_size_bytes)?,
            dead_letters: DeadLetterStore::load_and_trim(&tx, config, limits.max_size_bytes)?,
            salvages,
            compactor: Compactor::new(&tx)?,
            body_readers: BatchBodyReadersByLane::default(),
        };

        tx.commit()?;
        link_rows.log_takeovers_and_orphans(config);
        Ok((links, table_cache))
    }
}

/// Creates the leases and the retry schedule of link `id`. `last_batch` is the highest batch id in the spool.
fn load_link(
    db: &Connection,
    id: LinkRowId,
    config: &SpoolLinkConfig,
    last_batch: BatchRowId,
) -> Result<SpoolLink, rusqlite::Error> {
    let last_queued = deliveries::last_queued_batch(db, id)?;

    let mut retries = SetAsideRetrySchedule::default();
    for reason in &set_aside::distinct_reasons(db, id)? {
        retries.on_rejection(reason, Instant::now());
    }

    // Everything that is already queued at startup is backlog.
    let lane_border = if config.fresh_first { Some(last_batch) } else { None };
    let leases = Arc::new(LinkLeases::new(&config.name, last_queued, lane_border));

    Ok(SpoolLink { id, leases, retries })
}

impl Spool {
    /// Like [`Spool::open`], but tolerates a full disk: the spool then has no file and accepts nothing until there is
    /// space to create one. This lets a consumer, which needs its spool only for invalid lines, start on a full disk.
    pub fn open_tolerating_full_disk(config: SpoolConfig, now: WallTime) -> Result<Self, SpoolOpenError> {
        match Self::open(config.clone(), now) {
            Err(error) if error.is_disk_full() => {
                tracing::error!(
                    dir = %config.dir.display(), %error,
                    "no disk space for dead letters: messages with invalid lines stay at the broker; free some space"
                );
                Self::open_without_file(config)
            }
            result => result,
        }
    }

    fn open_without_file(config: SpoolConfig) -> Result<Self, SpoolOpenError> {
        let file = SpoolDirectory::new_placeholder(&config.dir);
        let epoch = generate_epoch().map_err(|cause| SpoolOpenError::from_io(&config.dir, cause))?;
        let limits = SpoolLimits::new(config.max_size_bytes, config.when_full, 0, 0);
        let reserve = DiskReserve::create(file.reserve_path(), limits.reserve_bytes);

        let open_in_memory = || {
            let mut db = Connection::open_in_memory()?;
            migration::migrate(&mut db)?;
            InitializedDatabase::from_connection(db, &config, &limits, epoch)
        };
        let database =
            open_in_memory().map_err(|cause| SpoolOpenError::from_sqlite(&file.database_path(), cause))?;

        let is_disk_full = true;
        let space = Space::new(&config, file, reserve, SpaceBudget::new(limits, is_disk_full));
        Ok(Self::new(Store::new(config, space, database)))
    }

    /// Creates the file if there is enough free space now.
    pub(crate) fn try_create_file(&mut self, now: WallTime) -> Result<(), SpoolError> {
        if self.store.space.disk_bytes_needed_to_resume() != Some(0) {
            return Ok(());
        }

        let mut new_spool = match Self::open(self.store.config.clone(), now) {
            Ok(spool) => spool,
            Err(error) if error.is_disk_full() => return Ok(()),
            Err(error) => return Err(error.into()),
        };

        // Keep the current leases, because the sources hold references to them.
        for (new_link, current_link) in new_spool
            .store
            .backlog
            .links
            .iter_mut()
            .zip(&self.store.backlog.links)
        {
            current_link
                .leases
                .rewind_for_requeued_rows(BatchRowId::FIRST, new_link.leases.last_committed());
            new_link.leases = Arc::clone(&current_link.leases);
        }

        *self = new_spool;
        self.store.space.log_disk_space_recovered();
        Ok(())
    }
}
