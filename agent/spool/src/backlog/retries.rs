//! Retries of batches that got no response and are in backoff, and of batches that were set aside.

use std::ops::RangeInclusive;

use forwarder::{BackoffPolicy, Lane, LeaseKey, RetryQueue};
use tokio::time::Instant;

use super::LinkLeases;
use super::table::{LeaseTable, LeasedRows, first_row_of_lease};
use crate::ids::BatchRowId;

impl LinkLeases {
    /// Sets the retry backoff policy. Call this before any batch goes into backoff.
    pub(crate) fn set_backoff_policy(&self, policy: BackoffPolicy) {
        self.table.lock().retry_queue = RetryQueue::new(policy);
    }

    /// Ends a lease that got no response from the next hop. The batch may be the cause, so it goes into retry backoff.
    pub(crate) fn back_off(&self, key: LeaseKey) {
        let first = first_row_of_lease(key);
        let mut table = self.table.lock();
        let Some(rows) = table.in_flight.remove(&first) else {
            return;
        };

        table.cancel_overtaking(first, self.last_committed());
        let is_in_backoff = table.retry_queue.back_off(key, rows, Instant::now()).is_ok();
        if !is_in_backoff {
            table.release(first, rows);
        }
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, backoff = is_in_backoff, "lease released");
        self.wake_sources();
    }

    /// Requeues a lease whose backoff has expired. A lease may combine many batches, of which only one caused the
    /// failure, so an outbound link retries each batch separately.
    pub(super) fn end_backoff(&self, table: &mut LeaseTable, key: LeaseKey, rows: LeasedRows) {
        let first = first_row_of_lease(key);
        if table.retry_queue.is_for_link() {
            for row in BatchRowId::iter_range(&(first..=rows.last)) {
                table.release(row, LeasedRows { last: row, ..rows });
            }
        } else {
            table.release(first, rows);
        }
        self.wake_sources();
    }

    /// Requeues the batches whose backoff has expired. Returns the next expiry time.
    pub(crate) fn end_expired_backoffs(&self) -> Option<Instant> {
        let mut table = self.table.lock();
        let now = Instant::now();

        while let Some((key, rows)) = table.retry_queue.take_due(now) {
            self.end_backoff(&mut table, key, rows);
        }
        table.retry_queue.next_retry_at()
    }

    /// Requeues all batches that are in backoff.
    pub(crate) fn end_all_backoffs(&self) {
        let mut table = self.table.lock();
        while let Some((key, rows)) = table.retry_queue.take_matching(|_, _| true) {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// If both lanes are empty, ends the backoff early for one batch that is not a suspect; see
    /// [`RetryQueue::take_blameless`].
    pub(crate) fn end_backoff_of_non_suspect(&self) {
        if Lane::ALL.into_iter().any(|lane| self.has_unsent(lane)) {
            return;
        }

        let mut table = self.table.lock();
        if let Some((key, rows)) = table.retry_queue.take_blameless() {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// Whether a batch has been requeued since the next hop last responded to it.
    pub(crate) fn is_redelivery(&self, key: LeaseKey) -> bool {
        self.table.lock().retry_queue.has_failed_before(key)
    }

    /// The rows of each batch in backoff.
    pub(crate) fn rows_in_backoff(&self) -> Vec<RangeInclusive<BatchRowId>> {
        self.table
            .lock()
            .retry_queue
            .iter()
            .map(|(key, rows)| first_row_of_lease(key)..=rows.last)
            .collect()
    }

    /// Marks the set-aside `row` as leased again.
    pub(crate) fn lease_for_retry(&self, row: BatchRowId) {
        let mut table = self.table.lock();
        debug_assert!(!table.is_in_flight(row), "a batch in flight is not retried: {row}");
        table
            .in_flight
            .insert(row, LeasedRows { last: row, lane: Lane::Backlog });
        table.retried_rows.insert(row);
    }

    /// Whether a leased batch was set aside before.
    pub(crate) fn is_set_aside_retry(&self, key: LeaseKey) -> bool {
        self.table.lock().retried_rows.contains(&first_row_of_lease(key))
    }

    /// Requeues set-aside rows, to be leased one at a time. A row that is currently leased stays leased.
    pub(crate) fn requeue_set_aside_rows(&self, rows: &[BatchRowId]) {
        self.on_commit(rows.iter().copied().max().unwrap_or(BatchRowId::NONE));

        let mut table = self.table.lock();
        table.retried_rows.extend(rows);
        for &row in rows {
            let is_leased = table.is_in_flight(row) || table.find_read_ahead_batch(row).is_some();
            if !is_leased {
                table.release(row, LeasedRows { last: row, lane: Lane::Backlog });
            }
        }
        self.wake_sources();
    }
}
