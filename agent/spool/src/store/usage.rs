//! Measures what the file and each backlog use, and compares that with their limits.

use std::sync::Arc;
use std::time::Duration;

use crate::space::limits::SpoolUsage;
use crate::space::read_file_usage;
use crate::sqlite::{self, BUSY_TIMEOUT, PAGE_BYTES, checkpoint};
use crate::store::Store;
use crate::tables::tally::{self, TallyAccount};
use crate::{LinkIndex, SpoolError, SpoolQueueConfig};

impl Store {
    /// Measures disk usage. This costs a tenth of a small commit, so the spool measures only when it needs the result.
    pub(crate) fn refresh_usage(&mut self) {
        // If the usage cannot be read, the next transaction reports the error.
        if let Ok(usage) = self.usage() {
            self.space.budget.usage = usage;
            self.space.budget.unmeasured_bytes = 0;
        }
        self.space.file.preallocate_wal_index();
    }

    pub(crate) fn usage(&self) -> Result<SpoolUsage, rusqlite::Error> {
        let usage = read_file_usage(
            &self.db,
            self.table_cache.seq_records.file_bytes(),
            self.table_cache.compactor.dead_bytes_per_block(),
        )?;
        Ok(SpoolUsage { wal_bytes: self.space.file.wal_bytes(), ..usage })
    }

    /// File space used by the backlog of `link`. Fails if the file is too small to contain that much, so that a corrupt
    /// tally cannot make a limit drop healthy batches.
    pub(crate) fn backlog_bytes(&self, link: LinkIndex) -> Result<u64, rusqlite::Error> {
        let backlog = tally::link_total(&self.db, self.backlog.links[link].id, TallyAccount::Backlog)?;
        let (pages, _) = sqlite::page_counts(&self.db)?;

        let fits_in_file = u64::try_from(backlog.bytes).is_ok_and(|bytes| bytes <= pages * PAGE_BYTES);
        if backlog.batches < 0 || !fits_in_file {
            return Err(sqlite::corruption_error(
                "the counters show a larger backlog than the file can hold",
            ));
        }
        Ok(backlog.estimated_file_bytes())
    }

    /// The `max_size` of `link` or of its queue, whichever is smaller.
    pub(crate) fn max_link_bytes(&self, link: LinkIndex) -> Option<u64> {
        let queue =
            &self.config.queues[self.config.link_sets[self.config.first_link_set_containing(link)].queue];
        match (self.config.links[link].max_size_bytes, queue.reject_at_bytes) {
            (Some(link_limit), Some(queue_limit)) => Some(link_limit.min(queue_limit)),
            (Some(limit), None) | (None, Some(limit)) => Some(limit),
            (None, None) => None,
        }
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

    /// Whether each queue is full, indexed by queue number. A queue is full if it is at its own limit or if
    /// [`Self::is_full`] is true.
    pub(crate) fn full_queues(&self) -> Arc<[bool]> {
        let is_full = self.space.is_full();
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

    /// Truncates a WAL that grew beyond its normal size while another process was reading the file. The WAL counts as
    /// used space. Usually the next commit truncates it, but there is no next commit if the WAL fills the spool and
    /// there is nothing to confirm.
    pub(crate) fn truncate_wal(&mut self) -> Result<(), SpoolError> {
        // Do not wait for a reader. The next tick retries.
        self.db.busy_timeout(Duration::ZERO)?;
        let checkpoint_result = checkpoint(&self.db, "TRUNCATE");
        self.db.busy_timeout(BUSY_TIMEOUT)?;

        self.space.preallocate_wal();
        checkpoint_result?;

        self.refresh_usage();
        if self.space.is_full() && self.space.budget.is_wal_oversized() {
            self.space.warn_about_blocking_reader();
        }
        Ok(())
    }
}
