//! Caches the most recent batches in memory for links that keep up. Reading them back from the file, verifying and
//! decoding them would cost a fifth of a live stream's CPU time.

use std::collections::VecDeque;

use forwarder::Batch;

use crate::LinkSet;
use crate::backlog::SpoolLink;
use crate::backlog::span::LeasableRowSpan;
use crate::ids::{BatchRowId, LinkIndex};
use crate::tables::leased_batch::LeasedBatchCollector;

/// Maximum cache size, as the total [`Batch::weight`].
const MAX_CACHE_BYTES: usize = 4 * 1024 * 1024;

/// A batch that was appended.
pub(crate) struct RecentBatch {
    pub(crate) id: BatchRowId,
    /// The number of its link set in the configuration.
    pub(crate) link_set: usize,
    pub(crate) batch: Batch,
}

impl RecentBatch {
    fn bytes(&self) -> usize {
        self.batch.weight()
    }
}

/// All batches committed since a given row.
pub(crate) struct RecentBatchCache {
    /// In row order.
    batches: VecDeque<RecentBatch>,
    bytes: usize,
    /// Every batch from this row onward is cached.
    first: BatchRowId,
}

impl Default for RecentBatchCache {
    fn default() -> Self {
        Self { batches: VecDeque::new(), bytes: 0, first: BatchRowId::MAX }
    }
}

impl RecentBatchCache {
    /// Prepares for a transaction that appends starting at row `next`. Returns whether any of `links` is keeping up and
    /// can use the cache for the new batches.
    pub(crate) fn prepare_for_append(&mut self, links: &[SpoolLink], next: BatchRowId) -> bool {
        if self.batches.is_empty() {
            debug_assert_eq!(self.bytes, 0, "an empty cache has no weight");
            self.first = next;
        }

        for link in links {
            link.leases.advance_idle_cursor(next);
        }
        links
            .iter()
            .any(|link| link.leases.new_batch_cursor().next() >= self.first)
    }

    /// Adds the batches that the transaction appended. `None` clears the cache: either no link needs it, or some
    /// batches may have been removed from the file.
    pub(crate) fn on_commit(&mut self, new_batches: Option<Vec<RecentBatch>>) {
        let Some(new_batches) = new_batches else {
            *self = Self::default();
            return;
        };
        debug_assert!(
            self.batches
                .back()
                .into_iter()
                .chain(&new_batches)
                .is_sorted_by(|batch, next| batch.id.next() == next.id),
            "the cached ids are consecutive"
        );

        self.bytes += new_batches.iter().map(RecentBatch::bytes).sum::<usize>();
        self.batches.extend(new_batches);

        while self.bytes > MAX_CACHE_BYTES {
            self.evict_oldest();
        }
    }

    /// Whether all batches in `span` are cached.
    pub(crate) fn covers(&self, span: &LeasableRowSpan) -> bool {
        span.is_open_ended() && *span.rows.start() >= self.first
    }

    /// Adds the batches in `span` that are queued for `link` to `collector`. Returns false if some of them may no
    /// longer be cached.
    pub(crate) fn try_lease_from_cache(
        &self,
        link: LinkIndex,
        link_sets: &[LinkSet],
        span: &LeasableRowSpan,
        collector: &mut LeasedBatchCollector,
    ) -> bool {
        if !self.covers(span) {
            return false;
        }

        let start = self.batches.partition_point(|entry| entry.id < *span.rows.start());
        for entry in self.batches.range(start..) {
            let is_queued = link_sets[entry.link_set].links.contains(&link)
                && span.may_contain_batch_from(entry.batch.lane())
                && span.is_outside_excluded_ranges(entry.id);
            if !is_queued {
                continue;
            }

            let has_capacity = collector.try_add(entry.id, entry.batch.clone());
            if !has_capacity {
                break;
            }
        }
        true
    }

    /// Evicts the batches that the cursors of all `links` have passed.
    pub(crate) fn evict_leased(&mut self, links: &[SpoolLink]) {
        let slowest_cursor = links
            .iter()
            .map(|link| link.leases.new_batch_cursor())
            .min()
            .unwrap_or(BatchRowId::NONE);
        while self.batches.front().is_some_and(|oldest| oldest.id <= slowest_cursor) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some(oldest) = self.batches.pop_front() {
            self.bytes -= oldest.bytes();
            self.first = oldest.id.next();
        }
    }
}
