//! The read-ahead buffer: batches that the spool thread has read and that no source has picked up yet.

use std::ops::Range;

use forwarder::pace::Traffic;
use forwarder::{Batch, Lane, LeaseKey, WallTime};
use tokio::time::Instant;

use super::LinkLeases;
use super::table::{ReadAheadBatch, first_row_of_lease, lease_key};
use crate::LeasedBatch;
use crate::ids::BatchRowId;

/// A source requests more batches when fewer than this are ready. At full speed they last 10 to 20 ms, during which the
/// spool thread writes and fsyncs the confirmations.
const MIN_READY_BATCHES: usize = 96;
/// After a read, the spool thread decodes the 13th to 24th ready batch while the link's task handles the first twelve.
/// A read returns about 36 full batches, so this balances the work between the two threads.
const DECODE_AHEAD_RANGE: Range<usize> = 12..24;

/// The next batch in the read-ahead buffer.
pub(crate) enum ReadyBatch {
    Taken(LeaseKey, Batch, Traffic),
    /// The pacer holds it back.
    PausedUntil(Instant),
}

impl LinkLeases {
    /// Buffers batches that were just leased in `lane` until a source picks them up.
    pub(crate) fn buffer_read_ahead(&self, lane: Lane, batches: Vec<LeasedBatch>) {
        // An ordered link uses the fresh lane only for overtaking.
        let is_overtaking = lane == Lane::Fresh && self.lane_for_new_batches == Lane::Backlog;

        let mut table = self.table.lock();
        for LeasedBatch { first, batch, .. } in batches {
            let Some(rows) = table.in_flight.remove(&first) else {
                continue;
            };
            if is_overtaking && !table.overtaking.can_still_overtake(first) {
                table.release(first, rows);
            } else {
                table.ready[lane].insert(first, ReadAheadBatch { rows, batch });
            }
        }

        // The fresh lane's source may be waiting for batches that the other source requested.
        if self.is_backlog_lane_disconnected() {
            self.wake_sources();
        }
    }

    /// Decodes some batches that will soon be sent in `lane`. Only the spool thread may call this, which guarantees
    /// that the rows are not reread concurrently.
    pub(crate) fn decode_ahead(&self, lane: Lane) {
        let table = self.table.lock();
        let upcoming_batches: Vec<_> = table.ready[lane]
            .iter()
            .take(DECODE_AHEAD_RANGE.end)
            .skip(DECODE_AHEAD_RANGE.start)
            .map(|(&first, ready)| (first, ready.batch.clone()))
            .collect();
        drop(table);

        for (first, mut batch) in upcoming_batches {
            batch.cache_plain_content();

            // A source may have picked up the batch while it was being decoded.
            if let Some(ready) = self.table.lock().ready[lane].get_mut(&first) {
                ready.batch = batch;
            }
        }
    }

    /// Hands out the oldest batch that is ready for the source of `lane`. From now on the batch is in flight.
    pub(crate) fn take_ready(&self, lane: Lane) -> Option<ReadyBatch> {
        let mut table = self.table.lock();

        let carries_backlog = self.is_backlog_lane_disconnected() && table.ready[lane].is_empty();
        let lane = if table.has_overtaking_rows() {
            Lane::Fresh
        } else if carries_backlog {
            Lane::Backlog
        } else {
            lane
        };
        if table.must_resend_released_first(lane) {
            return None;
        }

        let (_, next) = table.ready[lane].first_key_value()?;
        let is_fresh_in_order =
            self.lane_for_new_batches == Lane::Backlog && next.rows.last > table.last_aged_row;
        let traffic = if lane == Lane::Fresh || is_fresh_in_order {
            Traffic::Fresh
        } else {
            Traffic::Backlog
        };
        if let Some(time) = self.pacer.lock().paused_until(traffic) {
            return Some(ReadyBatch::PausedUntil(time));
        }

        let (first, ReadAheadBatch { rows, batch }) = table.ready[lane].pop_first()?;
        table
            .overtaking
            .on_sent(rows.last, lane == Lane::Fresh, Instant::now());
        table.in_flight.insert(first, rows);

        let last_sent = &mut table.last_sent[if traffic == Traffic::Fresh {
            Lane::Fresh
        } else {
            Lane::Backlog
        }];
        *last_sent = rows.last.max(*last_sent);
        if table.return_to_postponed_rows(self.last_committed()) {
            self.wake_sources();
        }
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, ?lane, "batches leased");
        Some(ReadyBatch::Taken(lease_key(first), batch, traffic))
    }

    #[cfg(test)]
    pub(crate) fn take_unpaced(&self, lane: Lane) -> Option<(LeaseKey, Batch)> {
        match self.take_ready(lane)? {
            ReadyBatch::Taken(key, batch, _) => Some((key, batch)),
            ReadyBatch::PausedUntil(_) => panic!("the link is paced"),
        }
    }

    /// Whether `lane` needs more batches to be read ahead.
    pub(crate) fn needs_read_ahead(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        table.ready[lane].len() < MIN_READY_BATCHES || table.must_resend_released_first(lane)
    }

    /// The exclusive upper bound of the rows that `lane` needs: unbounded if few batches are ready, otherwise the first
    /// ready row.
    pub(crate) fn read_ahead_bound(&self, lane: Lane) -> BatchRowId {
        let table = self.table.lock();
        let ready = &table.ready[lane];
        match ready.first_key_value() {
            Some((&first, _)) if ready.len() >= MIN_READY_BATCHES => first,
            _ => BatchRowId::MAX,
        }
    }

    /// Whether `lane` has a released lease that starts before `row`.
    pub(crate) fn has_released_before(&self, lane: Lane, row: BatchRowId) -> bool {
        self.table
            .lock()
            .oldest_released(lane)
            .is_some_and(|(first, _)| first < row)
    }

    /// Releases the lease on row `id` if it is read ahead or in backoff, because the row is about to be dropped or
    /// moved. Returns false if the batch is already in flight.
    pub(crate) fn try_recall(&self, id: BatchRowId) -> bool {
        let mut table = self.table.lock();
        table.retried_rows.remove(&id);

        if let Some((lane, first)) = table.find_read_ahead_batch(id)
            && let Some(ready) = table.ready[lane].remove(&first)
        {
            table.release(first, ready.rows);
            self.wake_sources();
        } else if let Some((key, rows)) = table
            .retry_queue
            .take_matching(|key, rows| (first_row_of_lease(key)..=rows.last).contains(&id))
        {
            self.end_backoff(&mut table, key, rows);
        }

        !table.is_in_flight(id)
    }

    /// Releases the read-ahead batches that contain a line accepted before `cutoff`.
    pub(crate) fn recall_read_ahead_older_than(&self, cutoff: WallTime) {
        let mut table = self.table.lock();
        for lane in Lane::ALL {
            if table.recall_read_ahead(lane, |_, ready| ready.batch.accepted_time_range().first < cutoff) {
                self.wake_sources();
            }
        }
    }
}
