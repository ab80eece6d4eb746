//! Leases the batches of a link, from memory or from the file.

use std::sync::Arc;

use forwarder::batch::BATCH_OVERHEAD_BYTES;
use forwarder::{ClockReading, Lane, LeaseOwner};
use rusqlite::Connection;

use super::corruption::drop_corrupt_batches;
use crate::backlog::recent::RecentBatchCache;
use crate::backlog::span::LeasableRowSpan;
use crate::backlog::table::lease_key;
use crate::backlog::{Backlog, SpoolLink};
use crate::expiry::BacklogExpiry;
use crate::ids::{BatchRowId, LinkIndex};
use crate::store::{CachedTableState, Store};
use crate::tables::deliveries;
use crate::tables::leased_batch::{self, LeasedBatchCollector};
use crate::{LeasedBatch, SpoolConfig, SpoolError};

/// Total [weight](forwarder::Batch::weight) of the rows to read ahead at a time. Full batches use about a sixth of that
/// in memory.
const READ_AHEAD_BYTES: usize = 2 * 1024 * 1024;
/// A read-ahead starts no further read once it has this weight.
const SUFFICIENT_READ_AHEAD_BYTES: usize = READ_AHEAD_BYTES / 2;

impl Backlog {
    /// Leases the oldest queued batches in a lane of `link`: first a set-aside batch that is due, then released
    /// batches, then batches that were never leased. Their total weight is at most `max_bytes`, except that the first
    /// batch is always included. Corrupt batches are skipped and recorded for `drop_corrupt_batches`.
    pub(crate) fn lease(
        &mut self,
        db: &Connection,
        config: &SpoolConfig,
        table_cache: &mut CachedTableState,
        link: LinkIndex,
        lane: Lane,
        max_bytes: usize,
    ) -> Result<Vec<LeasedBatch>, SpoolError> {
        let newest_lane = self.links[link].leases.lane_for_new_batches();
        if lane == newest_lane
            && let Some(retry) = self.lease_set_aside(db, config, table_cache, link)?
        {
            return Ok(vec![retry]);
        }

        let span = self.links[link].leases.next_rows_to_lease(lane);
        // A released lease is removed from the table as a whole, so all its rows must be leased now.
        let mut collector = LeasedBatchCollector::new(if span.is_released_lease() {
            usize::MAX
        } else {
            max_bytes
        });
        if lane == Lane::Backlog {
            collector.max_joined_lines = self.links[link].leases.pacer.lock().max_backlog_batch_lines();
        }
        let was_cached =
            self.batch_cache
                .try_lease_from_cache(link, &config.link_sets, &span, &mut collector);
        if !was_cached {
            self.read_queued_batches(db, table_cache, link, &span, &mut collector)?;
        }
        let mut batches = collector.into_batches();

        // An ordered link sends all its batches as fresh.
        let wire_lane = if newest_lane == Lane::Fresh { lane } else { Lane::Fresh };
        for LeasedBatch { batch, .. } in &mut batches {
            if let Some(origin) = &mut batch.origin {
                origin.lane = wire_lane;
            }
        }

        // Mark the batches as leased only after the read. Otherwise a failed read would leave them leased until the
        // next restart.
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        leases.record_leases(&span, &batches);
        self.batch_cache.evict_leased(&self.links);

        if span.is_released_lease() {
            // A limit may have dropped some of these batches. A late receipt can no longer arrive for them.
            for id in BatchRowId::iter_range(&span.rows) {
                self.dropped_while_leased.remove(&(*link_id, id));
            }
        }
        Ok(batches)
    }

    /// Decodes a slice of the block that contains the lane's next batch. Returns false if it has not reached that batch
    /// yet, for example after a restart. The source then repeats its request, so that commits never wait for a whole
    /// block.
    pub(crate) fn decode_toward_next_batch(
        &mut self,
        db: &Connection,
        table_cache: &mut CachedTableState,
        link: LinkIndex,
        lane: Lane,
    ) -> Result<bool, SpoolError> {
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        let span = leases.next_rows_to_lease(lane);
        let rows = &span.rows;

        let is_cached = self.batch_cache.covers(&span);
        let is_too_new_for_block = lane == Lane::Fresh && !table_cache.compactor.is_eligible(*rows.start());
        if is_cached || is_too_new_for_block {
            return Ok(true);
        }

        let next = deliveries::first_queued_with_block(db, *link_id, rows)?;
        let Some((id, Some(block))) = next else { return Ok(true) };

        let released_row = if span.is_released_lease() { Some(id) } else { None };
        let reader = table_cache.body_readers.lane_reader(*link_id, lane, released_row);
        Ok(reader.decode_slice_toward(db, block, id)?)
    }

    /// Moves batches that are no longer fresh to the backlog lane, and wakes the links that have a backlog. Call this
    /// about once per second.
    pub(crate) fn advance_lane_borders(&mut self, table_cache: &CachedTableState) {
        let now = tokio::time::Instant::now();
        let freshness = &mut self.freshness;
        freshness.record_sample(table_cache.next_id.previous(), now);

        for SpoolLink { leases, .. } in &self.links {
            leases.advance_lane_border(freshness.last_backlog_row(leases.last_committed(), now));

            // A link whose only connection is opened on demand has no source running that would do this.
            leases.end_expired_backoffs();
            if leases.has_backlog() {
                leases.wake_sources();
            }
        }
    }

    /// Clears the cache of recent batches, as an idle second does. The next leases are read from the file.
    pub(crate) fn clear_batch_cache(&mut self) {
        self.batch_cache = RecentBatchCache::default();
    }

    /// Reads the batches in `span` that are queued for `link` from the file into `collector`.
    fn read_queued_batches(
        &mut self,
        db: &Connection,
        table_cache: &mut CachedTableState,
        link: LinkIndex,
        span: &LeasableRowSpan,
        collector: &mut LeasedBatchCollector,
    ) -> Result<(), SpoolError> {
        let link_id = self.links[link].id;
        let names = &mut table_cache.names;
        let released_row = if span.is_released_lease() {
            Some(*span.rows.start())
        } else {
            None
        };
        let bodies = table_cache.body_readers.lane_reader(link_id, span.lane, released_row);

        // Returns whether to read on. A corrupt batch is `None`.
        let on_batch = |id, batch| match batch {
            Some(batch) => collector.try_add(id, batch),
            None => {
                self.corrupt_batches.insert(id);
                true
            }
        };
        leased_batch::visit_queued_batches(
            db,
            names,
            bodies,
            link_id,
            &span.rows,
            |id| span.is_outside_excluded_ranges(id),
            on_batch,
        )?;
        Ok(())
    }

    /// Releases batches that were just leased.
    pub(crate) fn release_leases(&self, link: LinkIndex, batches: &[LeasedBatch]) {
        for batch in batches {
            self.links[link].leases.release(lease_key(batch.first));
        }
    }
}

/// How much `lease` counts toward [`READ_AHEAD_BYTES`].
fn read_ahead_weight(lease: &LeasedBatch) -> usize {
    lease.batch.raw_bytes() + lease.batch.parts.len() * BATCH_OVERHEAD_BYTES
}

/// Reads batches ahead for one lane of `link`. Drops batches that have expired at `now`, so that a fast link cannot
/// send them before the `max_age` sweep finds them.
pub(crate) fn read_ahead(
    store: &mut Store,
    expiry: &mut BacklogExpiry,
    link: LinkIndex,
    lane: Lane,
    now: ClockReading,
) -> Result<(), SpoolError> {
    let leases = Arc::clone(&store.backlog.links[link].leases);
    let needed_before = leases.read_ahead_bound(lane);

    // Each released lease needs a separate read, so one read may not be enough. There may be thousands of them, so
    // stop once enough is buffered.
    let mut total_weight = 0;
    while total_weight < SUFFICIENT_READ_AHEAD_BYTES {
        let has_needed_rows = match needed_before {
            BatchRowId::MAX => store.backlog.can_lease(link, lane),
            row => leases.has_released_before(lane, row),
        };
        if !has_needed_rows {
            break;
        }

        let has_reached_next_batch =
            store
                .backlog
                .decode_toward_next_batch(&store.db, &mut store.table_cache, link, lane)?;
        if !has_reached_next_batch {
            break;
        }

        let batches = store.backlog.lease(
            &store.db,
            &store.config,
            &mut store.table_cache,
            link,
            lane,
            READ_AHEAD_BYTES - total_weight,
        )?;
        let weight: usize = batches.iter().map(read_ahead_weight).sum();
        total_weight += weight.max(BATCH_OVERHEAD_BYTES);

        match expiry.drop_expired_in_leases(store, link, &batches, now) {
            Ok(false) => leases.buffer_read_ahead(lane, batches),
            // Some batches have expired. The next read finds the remaining ones.
            Ok(true) => store.backlog.release_leases(link, &batches),
            Err(error) => {
                store.backlog.release_leases(link, &batches);
                return Err(error);
            }
        }
    }

    // This thread has spare time for decompression only while it is not decoding blocks.
    if store.config.links[link].is_uncompressed && store.table_cache.body_readers.dictionary_bytes() == 0 {
        leases.decode_ahead(lane);
    }

    drop_corrupt_batches(store, now.wall)
}
