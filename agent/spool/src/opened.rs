//! Opens the spool file at startup. The first transaction stores the new epoch and the topology's links.

use std::sync::Arc;

use forwarder::{Epoch, Wall};
use rusqlite::{Connection, TransactionBehavior};
use tokio::time::Instant;

use crate::file::reserve::Reserve;
use crate::file::{SpoolFile, last_id};
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::leases::LinkLeases;
use crate::maintenance::aside::AsideRetries;
use crate::maintenance::compaction::Compactor;
use crate::salvage::Salvage;
use crate::space::budget::SpaceBudget;
use crate::space::limits::SpoolLimits;
use crate::tables::bodies::BodyReaders;
use crate::tables::dead_letters::DeadLetters;
use crate::tables::link_rows::LinkRows;
use crate::tables::names::Names;
use crate::tables::seen::SeenBatches;
use crate::tables::{batches, deliveries, migration, owner, runs, set_aside, tally};
use crate::{Disk, LinkConfig, OpenError, Records, Spool, SpoolConfig, SpoolError, SpoolLink, sqlite};

/// Generates an unguessable epoch from the system's random number generator.
pub fn draw_epoch() -> Result<Epoch, std::io::Error> {
    let mut epoch = [0; 16];
    getrandom::fill(&mut epoch).map_err(std::io::Error::from)?;
    Ok(Epoch(epoch))
}

/// An open file in which the current epoch and links are recorded.
pub(crate) struct OpenedSpool {
    pub(crate) db: Connection,
    pub(crate) links: Vec<SpoolLink>,
    pub(crate) records: Records,
}

impl OpenedSpool {
    /// Opens the file, or creates it. Replaces it if it turns out to be corrupt.
    pub(crate) fn open(
        file: &mut SpoolFile,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
        now: Wall,
    ) -> Result<Self, OpenError> {
        let db = file.open_database(now)?;
        let mut result = Self::enter(db, config, limits, epoch);

        if result.as_ref().is_err_and(sqlite::is_corrupt) {
            let new_db = file.replace_corrupt(now, last_id(now))?;
            result = Self::enter(new_db, config, limits, epoch);
        }

        result.map_err(|cause| OpenError::sqlite(&file.database(), cause))
    }

    /// Sets up `db` and runs the first transaction.
    pub(crate) fn enter(
        mut db: Connection,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
    ) -> Result<Self, rusqlite::Error> {
        let (links, records) = Self::record(&mut db, config, limits, epoch)?;
        Ok(Self { db, links, records })
    }

    /// Like [`Self::enter`], but `db` stays open after an error.
    pub(crate) fn record(
        db: &mut Connection,
        config: &SpoolConfig,
        limits: &SpoolLimits,
        epoch: Epoch,
    ) -> Result<(Vec<SpoolLink>, Records), rusqlite::Error> {
        sqlite::set_up(db, limits.log_bytes())?;
        let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;

        // Detect corrupt tallies while the file can still be replaced.
        tally::check(&tx)?;

        let last_sequence = config.links.iter().map(|link| link.sequence).max().unwrap_or(0);
        let epochs = (0..=last_sequence).map(|sequence| epoch.of_sequence(sequence));
        let queue_names = config.queues.iter().map(|queue| queue.name.as_str());
        let names = Names::start(&tx, queue_names, &config.node, epochs)?;
        let link_rows = LinkRows::declare(&tx, config)?;

        // Salvaged batches keep their ids, so new ids begin after them.
        let salvages = Salvage::unfinished(&tx, &config.dir)?;
        let mut last_id = batches::last(&tx)?;
        for salvage in &salvages {
            last_id = last_id.max(salvage.last());
        }

        let mut links = Vec::new();
        for (index, (id, link_config)) in LinkIndex::enumerate(link_rows.ids().into_iter().zip(&config.links))
        {
            let link = load_link(&tx, id, link_config, last_id)?;
            link.leases.set_index(index);
            links.push(link);
        }

        owner::bound_clock_jump(&tx, last_id)?;
        runs::trim(&tx)?;

        let records = Records {
            epoch,
            next_id: last_id.next(),
            next_seqs: vec![1; names.own.len()],
            names,
            seen: SeenBatches::count(&tx, limits.max_size_bytes)?,
            dead_letters: DeadLetters::count(&tx, config, limits.max_size_bytes)?,
            salvages,
            compactor: Compactor::new(&tx)?,
            readers: BodyReaders::default(),
        };

        tx.commit()?;
        link_rows.log(config);
        Ok((links, records))
    }
}

/// Creates the leases and the retry schedule of link `id`. `last_batch` is the highest batch id in the spool.
fn load_link(
    db: &Connection,
    id: LinkId,
    config: &LinkConfig,
    last_batch: BatchId,
) -> Result<SpoolLink, rusqlite::Error> {
    let last_queued = deliveries::last_waiting(db, id)?;

    let mut retries = AsideRetries::default();
    for reason in &set_aside::reasons(db, id)? {
        retries.set_aside(reason, Instant::now());
    }

    // Everything that is already queued at startup is backlog.
    let lane_border = if config.fresh_first { Some(last_batch) } else { None };
    let leases = Arc::new(LinkLeases::new(&config.name, last_queued, lane_border));

    Ok(SpoolLink { id, leases, retries })
}

impl Spool {
    /// Like [`Spool::open`], but tolerates a full disk: the spool then has no file and accepts nothing until there is
    /// space to create one. This lets a consumer, which needs its spool only for invalid lines, start on a full disk.
    pub fn open_or_wait(config: SpoolConfig, now: Wall) -> Result<Self, OpenError> {
        match Self::open(config.clone(), now) {
            Err(error) if error.is_disk_full() => {
                tracing::error!(
                    dir = %config.dir.display(), %error,
                    "no disk space for dead letters: messages with invalid lines stay at the broker; free some space"
                );
                Self::without_file(config)
            }
            result => result,
        }
    }

    fn without_file(config: SpoolConfig) -> Result<Self, OpenError> {
        let file = SpoolFile::missing(&config.dir);
        let epoch = draw_epoch().map_err(|cause| OpenError::io(&config.dir, cause))?;
        let limits = SpoolLimits::new(config.max_size_bytes, config.when_full, 0, 0);
        let reserve = Reserve::take(file.reserve(), limits.reserve_bytes);

        let open_in_memory = || {
            let mut db = Connection::open_in_memory()?;
            migration::migrate(&mut db)?;
            OpenedSpool::enter(db, &config, &limits, epoch)
        };
        let database = open_in_memory().map_err(|cause| OpenError::sqlite(&file.database(), cause))?;

        let is_disk_full = true;
        Ok(Self::new(config, Disk::new(file, reserve), SpaceBudget::new(limits, is_disk_full), database))
    }

    /// Whether the file has not been created yet. Anything written in this state is discarded when it is created.
    pub(crate) fn is_without_file(&self) -> bool {
        self.disk.file.is_missing()
    }

    /// Creates the file if there is enough free space now.
    pub(crate) fn make_file(&mut self, now: Wall) -> Result<(), SpoolError> {
        if self.disk_lacks_bytes() != Some(0) {
            return Ok(());
        }

        let mut new_spool = match Self::open(self.config.clone(), now) {
            Ok(spool) => spool,
            Err(error) if error.is_disk_full() => return Ok(()),
            Err(error) => return Err(error.into()),
        };

        // Keep the current leases, because the sources hold references to them.
        for (new_link, current_link) in new_spool.links.iter_mut().zip(&self.links) {
            current_link.leases.added(BatchId::FIRST, new_link.leases.last_committed());
            new_link.leases = Arc::clone(&current_link.leases);
        }

        *self = new_spool;
        self.log_room();
        Ok(())
    }
}
