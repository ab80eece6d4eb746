//! Connections that are refused, break, or carry what Graphite does not take.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::timeout;

use super::super::receiver::{Gate, Peer, Receiver};
use super::super::{Pool, PoolLimits};
use super::{Rig, TIME_LIMIT, ageless, first, limits, reads_all, soon, upstream};
use crate::batch::{Encoding, Lease, LeaseKey};
use crate::sink::{Event, Sink, SinkEnd};

#[tokio::test]
async fn a_peer_that_sends_data_is_not_graphite() {
    let receiver = Receiver::start(|mut peer| {
        peer.say("SSH-2.0-OpenSSH_9.2\r\n");
        peer.read_to_fin();
    });
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    rig.send_lines([1]).await;
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
    assert!(rig.health.last_error().expect("an error").contains("not a Graphite"));
}

#[tokio::test]
async fn after_a_restart_of_graphite_lost_batches_are_sent_again() {
    let before = Receiver::start(|mut peer| {
        peer.line();
        peer.reset();
    });
    let address = before.address();
    let mut rig = Rig::to(&before, 2, limits()).await;
    rig.send_lines(0..10).await;
    let lost = rig.lost().await;
    drop(before);
    let after = Receiver::start_at(address, reads_all());
    rig.send(lost).await;
    rig.persist(10).await;
    assert_eq!(rig.health.connections().clamp(1, 2), rig.health.connections());
    drop(after);
}

/// While there is no room, the pump waits only for events.
#[tokio::test]
async fn new_room_is_an_event() {
    let receiver = Receiver::start(first(|mut peer| {
        drop(peer.line());
        peer.reset();
    }));
    let mut rig = Rig::to(&receiver, 1, ageless()).await;
    rig.send_lines([7]).await;
    let lost = rig.lost().await;
    assert!(!rig.pool.has_room(), "no connection is open");
    let event = rig.any_event().await;
    assert!(matches!(event, Ok(Event::Room)), "{event:?}");
    assert!(rig.pool.has_room());
    rig.send(lost).await;
    rig.pool.hurry();
    assert_eq!(rig.confirmed().await, 7);
}

#[tokio::test]
async fn a_pool_without_connections_ends_and_releases_all_leases() {
    let receiver = Receiver::start(|peer| {
        peer.peek();
        peer.reset();
    });
    let endpoint = receiver.endpoint();
    let short = PoolLimits {
        down_after: Duration::from_millis(200),
        turnover_age: Duration::from_secs(3600),
        ..limits()
    };
    let mut rig = Rig::to(&receiver, 2, short).await;
    // Only the open connections are reset. After that nobody listens any more.
    rig.until(|rig| rig.health.connections() == 2).await;
    drop(receiver);
    rig.send_lines(0..2).await;
    let lease = rig.source.lease(2, None, "m.2 2 1700000000\n");
    rig.send(lease).await;
    let mut lost = Vec::new();
    let end = loop {
        match rig.event().await {
            Ok(Event::Lost(lease)) => lost.push(lease),
            Ok(other) => panic!("{other:?}"),
            Err(end) => break end,
        }
    };
    let SinkEnd::Closed(reason) = end else {
        panic!("{end:?}");
    };
    assert!(reason.contains(&endpoint.to_string()) && reason.contains("refused"), "{reason}");
    assert!(!rig.pool.has_room());
    assert_eq!((rig.pool.in_flight.leases, rig.health.connections()), (0, 0));
    drop(lost);
    assert_eq!(rig.source.given_back(), [0, 1, 2]);
}

/// A proxy whose Graphite is gone behaves like this.
#[tokio::test]
async fn connections_that_are_reset_at_once_do_not_keep_the_pool_open() {
    let receiver = Receiver::start(Peer::reset);
    let short = PoolLimits { down_after: Duration::from_millis(300), ..limits() };
    let mut rig = Rig::to(&receiver, 2, short).await;
    let end = loop {
        match rig.event().await {
            Ok(Event::Lost(lease)) => rig.send(lease).await,
            Ok(other) => panic!("{other:?}"),
            Err(end) => break end,
        }
    };
    assert!(matches!(&end, SinkEnd::Closed(reason) if reason.contains("no connection")), "{end:?}");
}

/// Otherwise a consumer would subscribe each time a connection is accepted, and keep its
/// prefetch from other consumers.
#[tokio::test]
async fn a_pool_opens_again_only_once_a_connection_has_lasted() {
    let is_back = Arc::new(AtomicBool::new(false));
    let script = is_back.clone();
    let receiver = Receiver::start(move |mut peer: Peer| {
        if script.load(Ordering::SeqCst) {
            peer.read_to_fin();
        } else {
            peer.reset();
        }
    });
    let short = PoolLimits { down_after: Duration::from_millis(300), ..limits() };
    let mut rig = Rig::to(&receiver, 1, short).await;
    let end = rig.event().await.expect_err("no connection that lasts");
    assert!(matches!(&end, SinkEnd::Closed(_)), "{end:?}");

    let upstream = upstream(&[receiver.endpoint()], 1);
    // A connection has lasted once it was open for a tenth of this time.
    let patient = PoolLimits { down_after: Duration::from_secs(20), ..short };
    let open = || Pool::open(&upstream, patient, soon(), rig.health.clone());
    let dialled = receiver.accepted();
    let many = async {
        while receiver.accepted() <= dialled + 10 {
            yield_now().await;
        }
    };
    tokio::select! {
        _ = open() => panic!("no connection has lasted"),
        many = timeout(TIME_LIMIT, many) => many.expect("many dials"),
    }
    is_back.store(true, Ordering::SeqCst);
    rig.pool = timeout(TIME_LIMIT, open()).await.expect("a connection that lasts");
    rig.send_lines([1]).await;
    assert_eq!(rig.confirmed().await, 1);
    assert!(!rig.health.is_doubted());
}

#[tokio::test]
async fn dropping_the_pool_releases_all_leases() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(move |_peer| wait.wait());
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    let text = "m.held 1 1700000000\n".repeat(3000);
    for key in 0..200 {
        let lease = rig.source.lease(key, None, text.as_str());
        rig.send(lease).await;
    }
    assert!(rig.pool.slots.iter().any(|slot| slot.waiting() > 0));
    drop(rig.pool);
    assert_eq!(rig.source.given_back(), (0..200).collect::<Vec<_>>());
    assert_eq!(rig.health.connections(), 0);
    gate.open();
}

#[tokio::test]
async fn only_a_batch_that_does_not_decode_is_refused() {
    let receiver = Receiver::start(reads_all());
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    rig.send_lines([1]).await;
    let mut broken = rig.source.lease(2, None, "not zstd at all\n").batch().clone();
    rig.source.0.lock().clear();
    broken.encoding = Encoding::Zstd;
    let broken = Lease::new(LeaseKey(2), broken, rig.source.clone());
    rig.send(broken).await;
    rig.send_lines([3]).await;
    match rig.event().await.expect("an open pool") {
        Event::Refused(lease, reason) => {
            assert_eq!(lease.end(), LeaseKey(2));
            assert!(reason.contains("zstd"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(rig.all_confirmed(2).await, [1, 3]);
    assert_eq!(receiver.lines().len(), 2);
}

#[tokio::test]
async fn a_batch_that_kills_connections_is_suspected_and_the_others_pass() {
    let receiver = Receiver::start(|mut peer| {
        while let Some(line) = peer.line() {
            if line.contains("poison") {
                return peer.reset();
            }
        }
    });
    let mut rig = Rig::to(&receiver, 2, limits()).await;
    rig.send_lines(0..20).await;
    let poison = rig.source.lease(99, Some("us-east"), "poison 1 nan\n");
    rig.send(poison).await;
    rig.send_lines(20..40).await;
    let (mut confirmed, mut next) = (0, 100);
    let suspected = loop {
        match rig.event().await.expect("an open pool") {
            Event::Confirmed(lease, _) => {
                confirmed += 1;
                lease.end();
                rig.send_lines([next]).await;
                next += 1;
            }
            Event::Lost(lease) => rig.send(lease).await,
            // A lease that was lost twice together with this one is sent alone too, but is confirmed.
            Event::Suspected(lease) => break lease.end(),
            Event::Refused(_, reason) | Event::PutOff { reason, .. } => panic!("{reason}"),
            Event::Room => unreachable!("the rig skips these events"),
        }
    };
    assert_eq!(suspected, LeaseKey(99));
    rig.persist(40 + usize::try_from(next - 100).expect("count") - confirmed).await;
}
