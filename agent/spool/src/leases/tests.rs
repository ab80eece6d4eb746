use std::time::Duration;

use tokio::time::advance;

use super::*;

/// One batch in the lease may be causing the failure. It must not keep the others in backoff forever.
#[tokio::test(start_paused = true)]
async fn batches_that_backed_off_together_are_retried_separately() {
    let leases = LinkLeases::new("eu", BatchId(3), None);
    leases.set_backoff_policy(BackoffPolicy::LINK);
    leases.table.lock().out.insert(BatchId(1), LeasedRows { last: BatchId(3), lane: Lane::Backlog });
    leases.table.lock().cursors = LanePair { fresh: BatchId(0), backlog: BatchId(3) };

    leases.back_off(key_of(BatchId(1)));
    assert!(!leases.has_waiting(Lane::Backlog));

    advance(Duration::from_secs(60)).await;
    leases.wake_rested();

    for row in BatchId::each(&(BatchId(1)..=BatchId(3))) {
        let span = leases.next_span(Lane::Backlog);
        assert_eq!(span.rows, row..=row);
        leases.table.lock().given_back.backlog.remove(&row);
    }
}

/// The fresh lane releases the batches that have aged, which may be 100,000 single-line batches.
#[test]
fn a_span_leaves_out_the_leases_behind_it() {
    let leases = LinkLeases::new("eu", BatchId(1000), Some(BatchId(1000)));
    let single_row = |row| LeasedRows { last: row, lane: Lane::Fresh };
    for row in BatchId::each(&(BatchId(4)..=BatchId(1000))) {
        leases.table.lock().give_back(row, single_row(row));
    }
    leases.table.lock().out.insert(BatchId(2), single_row(BatchId(2)));

    let span = leases.next_span(Lane::Backlog);

    assert_eq!(span.rows, BatchId(1)..=BatchId(3));
    assert_eq!(span.taken, [(BatchId(2), BatchId(2))]);
    assert!(!leases.has_waiting(Lane::Fresh));
}
