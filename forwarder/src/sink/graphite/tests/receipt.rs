//! Tests which ends of a connection count as Graphite's receipt.

use std::time::Duration;

use super::super::PoolLimits;
use super::super::receiver::{Gate, Receiver};
use super::{Rig, ageless, first, limits, reads_all};
use crate::batch::LeaseKey;
use crate::sink::{Event, Sink};

/// With these limits the pool does not half-close by age. So a FIN is never an answer, however late it comes.
#[tokio::test]
async fn the_fin_that_answers_confirms_all_leases_in_order() {
    let receiver = Receiver::start(reads_all());
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    rig.send_lines(0..3).await;
    assert_eq!(rig.pool.in_flight.leases, 3);
    assert_eq!(rig.all_confirmed(3).await, [0, 1, 2]);
    assert_eq!(rig.pool.in_flight.leases, 0);
    let lines = [0, 1, 2].map(|key| (0, format!("m.{key} {key} 1700000000")));
    assert_eq!(receiver.lines(), lines);
    assert_eq!(rig.health.connections(), 1, "the successor is open");
    assert!(rig.source.given_back().is_empty());
}

#[tokio::test]
async fn an_early_fin_loses_the_leases_even_if_all_lines_were_read() {
    let receiver = Receiver::start(first(|mut peer| drop(peer.line())));
    let mut rig = Rig::to(&receiver, 1, ageless()).await;
    rig.send_lines([1]).await;
    let lease = rig.lost().await;
    assert!(rig.health.last_error().expect("an error").contains("before our half-close"));
    rig.send(lease).await;
    rig.pool.hurry();
    assert_eq!(rig.confirmed().await, 1);
    assert_eq!(receiver.lines().len(), 2);
}

#[tokio::test]
async fn an_early_fin_of_a_peer_that_still_reads_loses_the_leases() {
    let receiver = Receiver::start(first(|mut peer| {
        drop(peer.line());
        peer.half_close();
        peer.read_to_fin();
    }));
    let mut rig = Rig::to(&receiver, 1, ageless()).await;
    rig.send_lines([1]).await;
    let lease = rig.lost().await;
    rig.send(lease).await;
    rig.pool.hurry();
    assert_eq!(rig.confirmed().await, 1);
}

#[tokio::test]
async fn a_process_that_dies_with_unread_bytes_loses_the_leases() {
    let receiver = Receiver::start(first(|peer| peer.peek()));
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    rig.send_lines([1, 2]).await;
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
    let error = rig.health.last_error().expect("an error");
    assert!(error.contains(&receiver.address().to_string()), "{error}");
    assert!(error.contains("reset"), "{error}");
}

#[tokio::test]
async fn a_process_that_dies_after_the_half_close_with_unread_bytes_loses_the_leases() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(first(move |peer| {
        peer.peek();
        wait.wait();
    }));
    let mut rig = Rig::to(&receiver, 1, limits()).await;
    rig.send_lines([1]).await;
    rig.until(|rig| !rig.pool.closing.is_empty()).await;
    gate.open();
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
    assert!(receiver.lines().is_empty());
}

#[tokio::test]
async fn a_graphite_that_shuts_down_with_unread_bytes_loses_the_leases() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(move |mut peer| {
        if peer.nth < 2 {
            wait.wait();
            peer.shut_down();
        } else {
            peer.read_to_fin();
        }
    });
    let patient = PoolLimits { witness_after: Duration::from_secs(1), ..limits() };
    let mut rig = Rig::to(&receiver, 1, patient).await;
    rig.send_lines([1]).await;
    rig.until(|rig| rig.pool.closing.iter().any(|(_, c)| c.is_half_closed())).await;
    rig.until(|_| receiver.accepted() == 2).await;
    gate.open();
    let lease = rig.lost().await;
    assert!(receiver.lines().is_empty());
    rig.send(lease).await;
    assert_eq!(rig.confirmed().await, 1);
    assert_eq!(receiver.lines().len(), 1);
}

/// Confirmed lines were read by the Graphite process, whatever it does.
#[tokio::test]
async fn only_lines_that_were_read_are_confirmed() {
    let receiver = Receiver::start(|mut peer| {
        // A fixed mix of behaviours. One in three connections behaves well.
        let lines = peer.nth * 7 % 5;
        match peer.nth % 6 {
            0 | 3 => peer.read_to_fin(),
            1 => peer.reset(),
            2 => (0..lines).for_each(|_| drop(peer.line())),
            4 => {
                (0..lines).for_each(|_| drop(peer.line()));
                peer.reset();
            }
            // This closes the connection with a reset because of the unread bytes. carbon
            // does not do that when it ends.
            _ => peer.peek(),
        }
    });
    let mut rig = Rig::to(&receiver, 3, limits()).await;
    let mut confirmed = 0;
    for key in 0..200 {
        let origin = format!("origin-{}", key % 5);
        let lease = rig.source.lease(key, Some(&origin), format!("m.{key} 1 1700000000\n"));
        rig.send(lease).await;
    }
    while confirmed < 200 {
        match rig.event().await.expect("an open pool") {
            Event::Confirmed(lease, _) => {
                let text = format!("m.{} 1 1700000000", lease.end().0);
                assert!(receiver.lines().iter().any(|(_, line)| *line == text), "{text}");
                confirmed += 1;
            }
            // With so many resets, an innocent batch may be suspected. It is sent
            // again, and confirmed in the end.
            Event::Lost(lease) | Event::Suspected(lease) => rig.send(lease).await,
            Event::Refused(_, reason) | Event::PutOff { reason, .. } => panic!("{reason}"),
            Event::Room => unreachable!("the rig skips these events"),
        }
    }
    assert_eq!(rig.pool.in_flight.leases, 0);
}
