//! The space budget. It compares the pages that SQLite really uses with the limit and the disk (`limits`), and every
//! writer checks it before the file grows (`budget`):
//!
//! | writer | checks |
//! |---|---|
//! | new metrics and dead letters | [`crate::store::Store::full_queues`] before they are read, [`Space::preallocate_growth`] before the commit |
//! | replay, move into a ring, salvage | [`reclaim::make_space`] before each slice |
//! | compaction, outage list, record trimming | [`Space::try_reserve_space`] |
//! | aggregation results | [`Space::try_preallocate_bytes`], but not the limit |
//! | the rejected rest of a batch | [`budget::SpaceBudget::is_low`] |
//! | delivery outcomes, drops and the loss list, retry, move to a link | nothing: they drain the spool, and the reserve is for them |
//!
//! Space is always reclaimed in the same order (`reclaim`): compact, evict held batches, evict unacknowledged
//! batches (`overflow`), then block or drop as configured. `disk` handles a full disk.

pub(crate) mod budget;
pub(crate) mod disk;
pub(crate) mod limits;
pub(crate) mod overflow;
pub(crate) mod reclaim;
pub(crate) mod shrink;

use std::path::PathBuf;

use forwarder::LogThrottle;
use rusqlite::Connection;
use topology::model::OverflowPolicy;

use self::budget::{FreeDiskSpaceLevel, SpaceBudget, SpoolWritePurpose};
use self::limits::SpoolUsage;
use crate::file::SpoolDirectory;
use crate::file::reserve::DiskReserve;
use crate::sqlite::{self, PAGE_BYTES};
use crate::tables::tally::{self, TallyAccount};
use crate::{Spool, SpoolConfig, SpoolLimits, disk_free_bytes};

/// The files of the spool, and the space that they may use.
pub(crate) struct Space {
    pub(crate) file: SpoolDirectory,
    pub(crate) budget: SpaceBudget,
    reserve: DiskReserve,
    settings: SpaceSettings,
    /// Throttles warnings about another process reading the file.
    pub(crate) reader_warnings: LogThrottle,
}

/// The part of the configuration that concerns the space.
pub(crate) struct SpaceSettings {
    dir: PathBuf,
    max_size_bytes: Option<u64>,
    when_full: OverflowPolicy,
    has_links: bool,
}

impl SpaceSettings {
    pub(crate) fn new(config: &SpoolConfig) -> Self {
        Self {
            dir: config.dir.clone(),
            max_size_bytes: config.max_size_bytes,
            when_full: config.when_full,
            has_links: !config.links.is_empty(),
        }
    }
}

/// The response to a request for space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpaceGrant {
    /// The slice may be written.
    Now,
    /// Space is still being reclaimed. Retry after serving other work.
    Soon,
    /// The links have to deliver some of their backlog first.
    AfterDelivery,
}

/// Measures the file, without its WAL. `dead_bytes` has the bytes of deleted batches per block.
pub(crate) fn read_file_usage(
    db: &Connection,
    records_bytes: u64,
    dead_bytes: impl Iterator<Item = u64> + Clone,
) -> Result<SpoolUsage, rusqlite::Error> {
    let (pages, free_pages) = sqlite::page_counts(db)?;
    Ok(SpoolUsage {
        pages_bytes: pages.saturating_sub(free_pages) * PAGE_BYTES,
        wal_bytes: 0,
        set_aside_bytes: tally::account_total(db, TallyAccount::Aside)?.estimated_file_bytes(),
        held_bytes: tally::account_total(db, TallyAccount::Held)?.estimated_file_bytes(),
        backlog_bytes: tally::account_total(db, TallyAccount::Backlog)?.estimated_file_bytes(),
        unacknowledged_bytes: tally::account_total(db, TallyAccount::Unacknowledged)?.estimated_file_bytes(),
        records_bytes,
        dead_bytes: dead_bytes.clone().sum(),
        max_dead_bytes_in_block: dead_bytes.max().unwrap_or(0),
    })
}

impl Spool {
    /// The configured or default `max_size`.
    pub fn limit_bytes(&self) -> u64 {
        self.store.space.budget.limits.max_size_bytes
    }
}

impl Space {
    pub(crate) fn new(
        config: &SpoolConfig,
        file: SpoolDirectory,
        reserve: DiskReserve,
        budget: SpaceBudget,
    ) -> Self {
        Self {
            file,
            budget,
            reserve,
            settings: SpaceSettings::new(config),
            reader_warnings: LogThrottle::default(),
        }
    }

    /// Applies a new `config`, and its result from [`Self::limits_for`].
    pub(crate) fn reconfigure(&mut self, config: &SpoolConfig, limits: SpoolLimits) {
        self.settings = SpaceSettings::new(config);
        self.budget.limits = limits;
        self.budget.reset_link_state();
        self.reserve.set_target_bytes(limits.reserve_bytes);
    }

    /// Whether one slice may be written for `purpose`. If so, its disk space is preallocated.
    pub(crate) fn try_reserve_space(&mut self, db: &Connection, purpose: SpoolWritePurpose) -> bool {
        let disk = if purpose == SpoolWritePurpose::Bookkeeping {
            FreeDiskSpaceLevel::Low
        } else {
            self.preallocate_for_slice(db)
        };
        self.budget.allows_write(purpose, disk)
    }

    /// Whether the spool has stopped accepting metrics, because of its limit or a full disk.
    pub(crate) fn is_full(&self) -> bool {
        self.budget.is_full()
    }

    /// Whether the file has not been created yet. Anything written in this state is discarded when it is created.
    pub(crate) fn is_without_file(&self) -> bool {
        self.file.is_placeholder()
    }

    pub(crate) fn limits_for(&self, config: &SpoolConfig) -> SpoolLimits {
        let max_size_bytes = match (self.settings.max_size_bytes, config.max_size_bytes) {
            // A temporarily full disk must not lower the default limit, or `drop_oldest` would drop metrics to meet it.
            (None, None) => Some(self.budget.limits.max_size_bytes),
            (_, new_limit) => new_limit,
        };

        let available_bytes = disk_free_bytes(&self.settings.dir).unwrap_or(0) + self.file.disk_bytes();
        SpoolLimits::new(max_size_bytes, config.when_full, available_bytes, self.file.database_bytes())
    }
}
