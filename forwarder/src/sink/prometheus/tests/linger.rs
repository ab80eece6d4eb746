//! Tests which batches share a request.

use futures_util::FutureExt as _;

use super::*;
use crate::batch::{BatchOrigin, Epoch};

fn lease_with_hops(key: u64, lines: &str, hops: &[&str]) -> Lease {
    let hops = hops.iter().map(|&hop| hop.into()).collect();
    let mut batch = new_lease(key, lines).batch().clone();
    batch.origin = Some(BatchOrigin { hops, ..BatchOrigin::new("site", Epoch([7; 16])) });
    Lease::new(LeaseKey(key), batch, Arc::new(NoopLeaseOwner))
}

/// A batch that this node has accepted from a producer.
fn own_lease(key: u64, lines: &str) -> Lease {
    lease_with_hops(key, lines, &[])
}

/// A sink that has just delivered a batch.
async fn start_busy_sink() -> (ScriptedWriteServer, PrometheusSink) {
    let server = ScriptedWriteServer::start_database(|_| SUCCESS_RESPONSE.to_owned()).await;
    let mut sink = server.open_sink().await.unwrap();
    assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));
    (server, sink)
}

#[tokio::test]
async fn a_trickle_of_batches_shares_one_request() {
    let (server, mut sink) = start_busy_sink().await;
    let earlier_requests = server.request_count();

    // The paused clock keeps a slow machine from reaching the end of the flush interval.
    tokio::time::pause();
    sink.send(own_lease(0, "first 1 2\n")).await.unwrap();
    sink.flush();
    for key in 1..=30 {
        sink.send(own_lease(key, &format!("b{key} 1 2\n"))).await.unwrap();
        assert!(sink.next_event().now_or_never().is_none());
    }
    assert_eq!(sink.lingering.len(), 30);
    tokio::time::resume();

    for _ in 0..=30 {
        assert!(matches!(sink.next_event().await, Ok(SinkEvent::Confirmed(..))));
    }
    assert_eq!(server.request_count() - earlier_requests, 2);
}

#[tokio::test]
async fn a_batch_after_a_pause_does_not_linger() {
    let (_server, mut sink) = start_busy_sink().await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1)).await;

    sink.send(own_lease(2, "a 1 2\n")).await.unwrap();
    assert!(sink.next_event().now_or_never().is_none());
    assert_eq!((sink.lingering.len(), sink.jobs.len()), (0, 1));
}

/// Two consumers would otherwise reorder a series that has several samples per second.
#[tokio::test]
async fn a_batch_from_a_queue_does_not_linger() {
    let (_server, mut sink) = start_busy_sink().await;

    for lease in [lease_with_hops(2, "a 1 2\n", &["site"]), new_lease(3, "a 1 3\n")] {
        sink.send(lease).await.unwrap();
        assert_eq!(sink.lingering.len(), 0);
    }
}

/// Otherwise a catch-up would send one window per second.
#[tokio::test]
async fn a_full_sink_does_not_linger() {
    let (_server, mut sink) = start_busy_sink().await;
    let lines = format_lines((0..1000).map(|number| format!("a{number}")), 2);

    let mut key = 2;
    while sink.has_capacity() {
        sink.send(own_lease(key, &lines)).await.unwrap();
        key += 1;
    }
    assert_eq!(sink.lingering.len(), 0);
}
