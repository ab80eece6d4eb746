use std::time::Duration;

use tokio::time::advance;

use super::*;
use crate::backlog::lease_key;

/// One batch in the lease may be causing the failure. It must not keep the others in backoff forever.
#[tokio::test(start_paused = true)]
async fn batches_that_backed_off_together_are_retried_separately() {
    let leases = LinkLeases::new("eu", BatchRowId(3), None);
    leases.set_backoff_policy(BackoffPolicy::LINK);
    leases
        .table
        .lock()
        .in_flight
        .insert(BatchRowId(1), LeasedRows { last: BatchRowId(3), lane: Lane::Backlog });
    leases.table.lock().cursors = LanePair { fresh: BatchRowId(0), backlog: BatchRowId(3) };

    leases.back_off(lease_key(BatchRowId(1)));
    assert!(!leases.has_leasable_batch(Lane::Backlog));

    advance(Duration::from_secs(60)).await;
    leases.end_expired_backoffs();

    for row in BatchRowId::iter_range(&(BatchRowId(1)..=BatchRowId(3))) {
        let span = leases.next_rows_to_lease(Lane::Backlog);
        assert_eq!(span.rows, row..=row);
        leases.table.lock().released.backlog.remove(&row);
    }
}

/// The fresh lane releases the batches that have aged, which may be 100,000 single-line batches.
#[test]
fn a_span_leaves_out_the_leases_behind_it() {
    let leases = LinkLeases::new("eu", BatchRowId(1000), Some(BatchRowId(1000)));
    let single_row = |row| LeasedRows { last: row, lane: Lane::Fresh };
    for row in BatchRowId::iter_range(&(BatchRowId(4)..=BatchRowId(1000))) {
        leases.table.lock().release(row, single_row(row));
    }
    leases
        .table
        .lock()
        .in_flight
        .insert(BatchRowId(2), single_row(BatchRowId(2)));

    let span = leases.next_rows_to_lease(Lane::Backlog);

    assert_eq!(span.rows, BatchRowId(1)..=BatchRowId(3));
    assert_eq!(span.excluded_ranges, [(BatchRowId(2), BatchRowId(2))]);
    assert!(!leases.has_leasable_batch(Lane::Fresh));
}
