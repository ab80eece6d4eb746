//! Tells whether a spool or a queue is full, and how much a limit has to drop.

use std::sync::Arc;

use topology::model::WhenFull;

use crate::spool::tables::schema;
use crate::spool::{QueueConfig, Sealed, Spool};

impl Spool {
    /// Whether the spool takes nothing more, because of its limit or a full disk.
    pub fn is_full(&self) -> bool {
        self.disk.is_full || self.disk.limits.is_full(self.disk.usage)
    }

    /// Whether a limit may drop the oldest batches before something is appended.
    pub(in crate::spool) fn drops_oldest(&self) -> bool {
        self.disk.limits.when_full == WhenFull::DropOldest
            || self.config.links.iter().any(|link| link.max_size_bytes.is_some())
    }

    /// By queue number, whether the spool takes nothing more for the queue. The reason is the queue's own
    /// limit, or [`Self::is_full`].
    pub(in crate::spool) fn full_queues(&self) -> Arc<[bool]> {
        let is_full = self.is_full();
        let queues = self.config.queues.iter().enumerate();
        queues.map(|(number, queue)| is_full || self.is_at_limit(number, queue)).collect()
    }

    fn is_at_limit(&self, number: usize, queue: &QueueConfig) -> bool {
        let Some(limit) = queue.refuse_at_bytes else { return false };
        let sets = self.config.link_sets.iter().filter(|set| set.queue == number);
        let waits = |link: &usize| {
            // If the tallies cannot be read, the next transaction reports the error.
            let bytes = schema::backlog_bytes(&self.db, self.links[*link].row).unwrap_or(0);
            u64::try_from(bytes).unwrap_or(0) >= limit
        };
        sets.flat_map(|set| &set.links).any(waits)
    }

    /// Whether the disk is full. Then the spool takes nothing, whatever its limit.
    pub(in crate::spool) fn is_disk_full(&self) -> bool {
        self.disk.is_full
    }

    /// Bytes of the oldest batches to drop before `sealed` is appended.
    pub(in crate::spool) fn bytes_to_drop<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> u64 {
        if self.disk.limits.when_full == WhenFull::Refuse {
            return 0;
        }
        match self.excess_bytes() {
            0 => 0,
            excess => excess + sealed.map(Sealed::stored_bytes).sum::<u64>(),
        }
    }

    /// Bytes that `sealed` takes in the file, by link.
    pub(in crate::spool) fn incoming_bytes<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> Vec<u64> {
        let mut incoming = vec![0; self.links.len()];
        for sealed in sealed {
            let bytes = schema::file_bytes_of(1, sealed.stored_bytes());
            self.config.link_sets[sealed.link_set].links.iter().for_each(|&link| incoming[link] += bytes);
        }
        incoming
    }

    /// Bytes by which the pages in use exceed the limit.
    pub(in crate::spool) fn excess_bytes(&self) -> u64 {
        self.disk.limits.excess_bytes(self.disk.usage)
    }
}
