//! Opens the spool file at startup. The first transaction stores the new epoch and the topology's links.

use std::sync::Arc;

use forwarder::{Epoch, Wall};
use rusqlite::{Connection, TransactionBehavior};
use tokio::time::Instant;

use crate::file::{SpoolFile, last_id};
use crate::leases::LinkLeases;
use crate::maintenance::aside::AsideRetries;
use crate::maintenance::compaction::Compactor;
use crate::salvage::Salvage;
use crate::space::limits::SpoolLimits;
use crate::sqlite;
use crate::tables::bodies::BodyReaders;
use crate::tables::dead_letters::DeadLetters;
use crate::tables::link_rows::LinkRows;
use crate::tables::schema::{self, Names};
use crate::tables::seen::SeenBatches;
use crate::{OpenError, Records, SpoolConfig, SpoolLink};

/// Generates a random epoch. Every startup gets a new one.
pub(crate) fn draw_epoch() -> Result<Epoch, std::io::Error> {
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
        let mut begun = Self::enter(file.open_database(now)?, config, limits, epoch);
        if begun.as_ref().is_err_and(sqlite::is_corrupt) {
            begun = Self::enter(file.replace_corrupt(now, last_id(now))?, config, limits, epoch);
        }
        begun.map_err(|cause| OpenError::sqlite(&file.database(), cause))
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
        schema::set_up(db, limits.log_bytes())?;
        let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        // Read every page of `tally`, so that corruption is detected while the file can still be replaced.
        tx.query_row("SELECT total(batches + lines + bytes) FROM tally", [], |_| Ok(()))?;
        let last_sequence = config.links.iter().map(|link| link.sequence).max().unwrap_or(0);
        let epochs = (0..=last_sequence).map(|sequence| epoch.of_sequence(sequence));
        let names =
            Names::start(&tx, config.queues.iter().map(|queue| queue.name.as_str()), &config.node, epochs)?;
        let rows = LinkRows::declare(&tx, config)?;
        let salvages = Salvage::unfinished(&tx, &config.dir)?;
        // Salvaged batches keep their ids, so new ids begin after them.
        let last_id = salvages.iter().map(Salvage::last).chain([schema::last_batch(&tx)?]).max().unwrap_or(0);
        let mut links = Vec::new();
        for (number, (row, link)) in rows.ids().into_iter().zip(&config.links).enumerate() {
            let last_waiting = schema::last_waiting(&tx, row)?;
            let mut retries = AsideRetries::default();
            let reasons = schema::set_aside_reasons(&tx, row)?;
            reasons.iter().for_each(|reason| retries.set_aside(reason, Instant::now()));
            // Everything that is already queued at startup is backlog.
            let border = link.fresh_first.then_some(last_id);
            let leases = Arc::new(LinkLeases::new(last_waiting, border));
            leases.renumber(number);
            links.push(SpoolLink { row, leases, retries });
        }
        let next_id = last_id + 1;
        schema::bound_clock_jump(&tx, last_id)?;
        let seen = SeenBatches::count(&tx, limits.max_size_bytes)?;
        let dead_letters = DeadLetters::count(&tx, config, limits)?;
        let (compactor, readers) = (Compactor::new(&tx)?, BodyReaders::default());
        tx.commit()?;
        rows.log(config);
        let next_seqs = vec![1; names.own.len()];
        let records =
            Records { epoch, next_id, next_seqs, names, seen, dead_letters, salvages, compactor, readers };
        Ok((links, records))
    }
}
