//! The space budget. It compares the pages that SQLite really uses with the limit and the disk (`limits`), and every
//! writer checks it before the file grows (`budget`):
//!
//! | writer | checks |
//! |---|---|
//! | new metrics and dead letters | [`Spool::full_queues`] before they are read, [`Spool::preallocate_growth`] before the commit |
//! | replay, move into a ring, salvage | [`Spool::make_space`] before each slice |
//! | compaction, outage list, record trimming | [`Spool::try_reserve_space`] |
//! | aggregation results | [`Spool::try_preallocate_bytes`], but not the limit |
//! | the rejected rest of a batch | [`budget::SpaceBudget::is_low`] |
//! | delivery outcomes, drops and the loss list, retry, move to a link | nothing: they drain the spool, and the reserve is for them |
//!
//! Space is always reclaimed in the same order (`reclaim`): compact, evict held batches, evict unacknowledged
//! batches (`overflow`), then block or drop as configured. `disk` handles a full disk.

pub(crate) mod budget;
pub(crate) mod disk;
pub(crate) mod limits;
mod overflow;
pub(crate) mod reclaim;

use std::sync::Arc;

use forwarder::WallTime;
use rusqlite::Connection;

use self::budget::{FreeDiskSpaceLevel, SpoolWritePurpose};
use self::limits::SpoolUsage;
use crate::ids::LinkIndex;
use crate::sqlite::{self, PAGE_BYTES};
use crate::tables::tally::{self, TallyAccount};
use crate::{Spool, SpoolError, SpoolQueueConfig};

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
        self.budget.limits.max_size_bytes
    }

    /// Measures disk usage. This costs a tenth of a small commit, so the spool measures only when it needs the result.
    pub(crate) fn refresh_usage(&mut self) {
        // If the usage cannot be read, the next transaction reports the error.
        if let Ok(usage) = self.usage() {
            self.budget.usage = usage;
            self.budget.unmeasured_bytes = 0;
        }
        self.disk.file.preallocate_wal_index();
    }

    pub(crate) fn usage(&self) -> Result<SpoolUsage, rusqlite::Error> {
        let usage = read_file_usage(
            &self.db,
            self.table_cache.seq_records.file_bytes(),
            self.table_cache.compactor.dead_bytes_per_block(),
        )?;
        Ok(SpoolUsage { wal_bytes: self.disk.file.wal_bytes(), ..usage })
    }

    /// Whether one slice may be written for `purpose`. If so, its disk space is preallocated.
    pub(crate) fn try_reserve_space(&mut self, purpose: SpoolWritePurpose) -> bool {
        let disk = if purpose == SpoolWritePurpose::Bookkeeping {
            FreeDiskSpaceLevel::Low
        } else {
            self.preallocate_for_slice()
        };
        self.budget.allows_write(purpose, disk)
    }

    /// Like [`Self::try_reserve_space`], but first compacts and evicts to make space for the slice.
    pub(crate) fn make_space(
        &mut self,
        purpose: SpoolWritePurpose,
        now: WallTime,
    ) -> Result<SpaceGrant, SpoolError> {
        self.refresh_usage();
        let changes_before = self.db.total_changes();

        for _ in 0..reclaim::reclaim_steps_after_commit(0) {
            let has_reclaimed = self.run_space_reclaim_step(self.budget.limits.max_slice_bytes(), now)?;
            if has_reclaimed {
                continue;
            }

            if !self.try_reserve_space(purpose) {
                return Ok(SpaceGrant::AfterDelivery);
            }
            // The steps may have deleted batches that the caller has selected.
            if self.db.total_changes() != changes_before {
                return Ok(SpaceGrant::Soon);
            }
            return Ok(SpaceGrant::Now);
        }
        Ok(SpaceGrant::Soon)
    }

    /// Whether a command may add to the backlog of `link`. Half of the link's own limit stays free for fresh metrics.
    pub(crate) fn link_has_space_for_command(&self, link: LinkIndex) -> Result<bool, rusqlite::Error> {
        // A link with end-to-end acknowledgements overflows at half of its limit, which a command must not cause.
        if self.config.links[link].awaits_acks
            && let Some(limit) = self.max_link_bytes(link)
        {
            return Ok(self.backlog_bytes(link)? <= limit / 4);
        }

        let Some(limit) = self.config.links[link].max_size_bytes else {
            return Ok(true);
        };
        Ok(self.backlog_bytes(link)? <= limit / 2)
    }

    /// File space used by the backlog of `link`. Fails if the file is too small to contain that much, so that a corrupt
    /// tally cannot make a limit drop healthy batches.
    pub(crate) fn backlog_bytes(&self, link: LinkIndex) -> Result<u64, rusqlite::Error> {
        let backlog = tally::link_total(&self.db, self.links[link].id, TallyAccount::Backlog)?;
        let (pages, _) = sqlite::page_counts(&self.db)?;

        let fits_in_file = u64::try_from(backlog.bytes).is_ok_and(|bytes| bytes <= pages * PAGE_BYTES);
        if backlog.batches < 0 || !fits_in_file {
            return Err(sqlite::corruption_error(
                "the counters show a larger backlog than the file can hold",
            ));
        }
        Ok(backlog.estimated_file_bytes())
    }

    /// Whether the spool has stopped accepting metrics, because of its limit or a full disk.
    pub(crate) fn is_full(&self) -> bool {
        self.budget.is_full()
    }

    /// Whether each queue is full, indexed by queue number. A queue is full if it is at its own limit or if
    /// [`Self::is_full`] is true.
    pub(crate) fn full_queues(&self) -> Arc<[bool]> {
        let is_full = self.is_full();
        let queues = self.config.queues.iter().enumerate();
        queues
            .map(|(queue_index, queue)| is_full || self.is_queue_at_limit(queue_index, queue))
            .collect()
    }

    fn is_queue_at_limit(&self, queue_index: usize, queue: &SpoolQueueConfig) -> bool {
        let Some(limit) = queue.reject_at_bytes else {
            return false;
        };
        let mut links = self
            .config
            .link_sets
            .iter()
            .filter(|set| set.queue == queue_index)
            .flat_map(|set| &set.links);

        // If the tallies cannot be read, the next transaction reports the error.
        links.any(|&link| self.backlog_bytes(link).is_ok_and(|bytes| bytes >= limit))
    }
}
