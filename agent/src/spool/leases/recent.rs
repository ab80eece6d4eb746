//! Keeps the most recent batches in memory. A link that keeps up gets its batches from here. Reading them
//! back from the file, checking and decoding them took a fifth of the CPU of a live stream.

use std::collections::VecDeque;

use forwarder::{Batch, Lane};

use crate::spool::leases::Span;
use crate::spool::tables::leased_batch::LeaseReply;
use crate::spool::{LinkSet, SpoolLink};

/// The most bytes that are kept in memory: the [`Batch::weight`] of all batches.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// A batch that was appended.
pub(crate) struct RecentBatch {
    pub(crate) id: i64,
    /// The number of its link set in the configuration.
    pub(crate) link_set: usize,
    pub(crate) batch: Batch,
}

impl RecentBatch {
    fn bytes(&self) -> usize {
        self.batch.weight()
    }
}

/// Every batch that was committed from one row on.
pub(crate) struct RecentBatches {
    /// In the order of their rows.
    batches: VecDeque<RecentBatch>,
    bytes: usize,
    /// Every batch from this row on is here.
    first: i64,
}

impl Default for RecentBatches {
    fn default() -> Self {
        Self { batches: VecDeque::new(), bytes: 0, first: i64::MAX }
    }
}

impl RecentBatches {
    /// Prepares for a transaction that appends from row `next` on. Returns whether one of `links` keeps up,
    /// so that it can get the new batches from here.
    pub(crate) fn prepare(&mut self, links: &[SpoolLink], next: i64) -> bool {
        if self.batches.is_empty() {
            self.first = next;
        }
        links.iter().for_each(|link| link.leases.skip_to(next));
        links.iter().any(|link| link.leases.cursor() + 1 >= self.first)
    }

    /// Adds the batches that the transaction appended. `None` means that no link wants them, or that some
    /// batches may be gone from the file. Then everything here is forgotten.
    pub(crate) fn committed(&mut self, recent: Option<Vec<RecentBatch>>) {
        let Some(recent) = recent else {
            *self = Self::default();
            return;
        };
        self.bytes += recent.iter().map(RecentBatch::bytes).sum::<usize>();
        self.batches.extend(recent);
        while self.bytes > BYTES_MAX {
            self.forget_oldest();
        }
    }

    /// Adds to `reply` the batches in `span` that wait for link number `link`. Returns false if some of
    /// them may no longer be in memory.
    pub(crate) fn lease(
        &self,
        link: usize,
        link_sets: &[LinkSet],
        span: &Span,
        reply: &mut LeaseReply,
    ) -> bool {
        let from = *span.rows.start();
        if !span.is_open_ended() || from < self.first {
            return false;
        }
        let is_waiting = |recent: &&RecentBatch| {
            let links = &link_sets[recent.link_set].links;
            let lane = recent.batch.label.as_ref().map_or(Lane::Fresh, |label| label.lane);
            links.contains(&link) && span.takes(lane) && span.is_free(recent.id)
        };
        let skipped = self.batches.partition_point(|recent| recent.id < from);
        let mut waiting = self.batches.range(skipped..).filter(is_waiting);
        while waiting.next().is_some_and(|recent| reply.add(recent.id, recent.batch.clone())) {}
        true
    }

    /// Forgets the batches before the cursors of all `links`.
    pub(crate) fn forget_leased(&mut self, links: &[SpoolLink]) {
        let leased = links.iter().map(|link| link.leases.cursor()).min().unwrap_or(0);
        while self.batches.front().is_some_and(|oldest| oldest.id <= leased) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.batches.pop_front() {
            self.bytes -= oldest.bytes();
            self.first = oldest.id + 1;
        }
    }
}
