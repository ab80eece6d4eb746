//! A slow Graphite is not down. The pool waits for one that hangs, and goes on with another one.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::super::connection::Connection;
use super::super::endpoints::AVOIDED_FOR;
use super::super::receiver::{Gate, Receiver};
use super::super::{Load, PoolLimits};
use super::{Rig, TIME_LIMIT, first, limits, reads_all, upstream};
use crate::batch::LeaseKey;
use crate::sink::{Event, Sink, SinkEnd};

/// Reads nothing before `gate` is opened.
fn hanging(gate: &Gate) -> Receiver {
    let gate = gate.clone();
    Receiver::start(move |mut peer| {
        gate.wait();
        peer.read_to_fin();
    })
}

#[tokio::test]
async fn a_graphite_that_never_answers_the_half_close_ends_the_pool_as_silent() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(move |mut peer| {
        peer.read_to_fin();
        wait.wait();
    });
    let patience = PoolLimits { confirm_within: Duration::from_millis(400), ..limits() };
    let mut rig = Rig::to(&receiver, 1, patience).await;
    rig.send_lines([1, 2]).await;
    let end = rig.event().await.expect_err("silence");
    assert_eq!(end, SinkEnd::Silent(patience.confirm_within));
    assert_eq!(rig.source.given_back(), [1, 2]);
    assert_eq!(rig.event().await.expect_err("still ended"), end);
    assert_eq!(rig.pool.send(rig.source.line(3)).await, Err(end));
    assert_eq!(rig.source.given_back(), [1, 2, 3]);
    gate.open();
}

#[tokio::test]
async fn a_connection_that_never_answers_is_given_up_while_others_confirm() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(first(move |mut peer| {
        peer.read_to_fin();
        wait.wait();
    }));
    let patience = PoolLimits { confirm_within: Duration::from_secs(5), ..limits() };
    let mut rig = Rig::to(&receiver, 1, patience).await;
    rig.send_lines([0]).await;
    rig.until(|rig| !rig.pool.closing.is_empty()).await;
    let mut key = 1;
    let lost = loop {
        rig.send_lines([key]).await;
        match rig.event().await.expect("an open pool") {
            Event::Confirmed(lease, _) => {
                lease.end();
            }
            Event::Lost(lease) => break lease.key(),
            other => panic!("{other:?}"),
        }
        key += 1;
    };
    assert_eq!(lost, LeaseKey(0));
    assert!(key > 1, "others were confirmed meanwhile");
    gate.open();
}

#[tokio::test]
async fn a_slow_graphite_is_not_down() {
    let gate = Gate::default();
    let receiver = hanging(&gate);
    let mut rig = Rig::to(&receiver, 2, limits()).await;
    let text = "m.slow 1 1700000000\n".repeat(3000);
    let mut sent = 0;
    while rig.pool.has_room() {
        let lease = rig.source.lease(sent, Some("us-east"), text.as_str());
        rig.send(lease).await;
        sent += 1;
    }
    let stuck = tokio::time::timeout(Duration::from_millis(300), rig.pool.event()).await;
    assert!(stuck.is_err(), "{stuck:?}");
    assert!(receiver.accepted() <= 2 + 2 * 2, "{} connections", receiver.accepted());
    gate.open();
    let mut keys = rig.all_confirmed(usize::try_from(sent).expect("count")).await;
    keys.sort_unstable();
    assert_eq!(keys, (0..sent).collect::<Vec<_>>());
    assert_eq!(receiver.lines().len() as u64, sent * 3000);
}

#[tokio::test]
async fn a_hung_graphite_does_not_stop_another() {
    let gate = Gate::default();
    let hung = hanging(&gate);
    let alive = Receiver::start(reads_all());
    let mut rig = Rig::open(&upstream(&[hung.endpoint(), alive.endpoint()], 2), limits()).await;
    let text = "m.hung 1 1700000000\n".repeat(3000);
    let mut sent = 0;
    for _ in 0..1000 {
        while rig.pool.has_room() {
            let origin = format!("origin-{}", sent % 7);
            let lease = rig.source.lease(sent, Some(&origin), text.as_str());
            rig.send(lease).await;
            sent += 1;
        }
        // Some leases are lost if the live Graphite was so slow that the slots moved to the other one. Then
        // no connection is left that proves that it did not shut down.
        rig.persist(1).await;
    }
    assert!(hung.lines().is_empty());
    gate.open();
    // The same happens to the leases of the hung Graphite, because the slots have left it, too.
    rig.persist(rig.pool.in_flight.leases).await;
}

#[tokio::test]
async fn a_graphite_that_hangs_is_left_for_another_one() {
    let gate = Gate::default();
    let (hung, alive) = (hanging(&gate), Receiver::start(reads_all()));
    let quick = PoolLimits { answer_within: Duration::from_millis(200), ..limits() };
    let mut rig = Rig::open(&upstream(&[hung.endpoint(), alive.endpoint()], 1), quick).await;
    rig.send_lines([1]).await;
    // On a busy machine, the live Graphite may be late, too. It then gets the line again.
    let lost = rig.persist(1).await;
    assert!(hung.lines().is_empty());
    assert!((1..=lost).contains(&alive.lines().len()), "{:?} after {lost} losses", alive.lines());
    gate.open();
}

#[tokio::test]
async fn a_late_answer_of_an_endpoint_that_no_slot_uses_is_no_failure() {
    let gate = Gate::default();
    let slow = hanging(&gate);
    let other = Receiver::start(reads_all());
    let mut rig = Rig::open(&upstream(&[slow.endpoint(), other.endpoint()], 1), limits()).await;
    let endpoint = |rig: &Rig| rig.pool.slots[0].connection().map(Connection::endpoint);
    let slow_id = endpoint(&rig).expect("a connection");
    rig.send_lines([1]).await;
    rig.pool.endpoints.failed(slow_id, Instant::now());
    rig.until(|rig| endpoint(rig).is_some_and(|id| id != slow_id)).await;
    rig.pool.endpoints.worked(slow_id);

    gate.open();
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
    assert_eq!(rig.pool.endpoints.avoided_until().next(), None);
}

#[tokio::test]
async fn an_endpoint_with_too_many_unanswered_half_closes_stops_no_other() {
    let gate = Gate::default();
    let hung = hanging(&gate);
    let alive = Receiver::start(reads_all());
    // This long limit keeps its timers from waking the pool during the test.
    let patient = PoolLimits { down_after: Duration::from_secs(3600), ..limits() };
    let mut rig = Rig::open(&upstream(&[hung.endpoint(), alive.endpoint()], 2), patient).await;
    let endpoint = |rig: &Rig, slot: usize| rig.pool.slots[slot].connection().map(Connection::endpoint);
    rig.until(|rig| (0..2).all(|slot| endpoint(rig, slot).is_some())).await;
    let [hung_id, alive_id] = [0, 1].map(|slot| endpoint(&rig, slot).expect("a connection"));
    assert_ne!(hung_id, alive_id);

    // The live Graphite is marked as failed meanwhile, so the pool uses the one that hangs for everything.
    let asked = |rig: &Rig| rig.pool.closing.iter().filter(|(_, peer)| peer.endpoint() == hung_id).count();
    // Leases that the live Graphite got come back meanwhile, because no
    // connection is left to witness its FIN.
    let comes_back = |Rig { pool, .. }: &Rig| {
        let is_closing = pool.closing.iter().any(|(_, peer)| peer.endpoint() == alive_id);
        is_closing || !pool.answered.is_empty() || !pool.events.is_empty()
    };
    let mut sent = 0;
    while comes_back(&rig) || asked(&rig) < 4 || (0..2).any(|slot| endpoint(&rig, slot) != Some(hung_id)) {
        rig.pool.endpoints.failed(alive_id, Instant::now());
        if sent < 500 {
            let lease =
                rig.source.lease(sent, Some(&format!("origin-{}", sent % 7)), "m.hung 1 1700000000\n");
            rig.send(lease).await;
            sent += 1;
        }
        match timeout(Duration::from_millis(1), rig.pool.event()).await {
            Err(_) | Ok(Ok(Event::Room)) => {}
            Ok(Ok(Event::Confirmed(lease, _))) => drop(lease.end()),
            Ok(Ok(Event::Lost(lease))) => rig.send(lease).await,
            Ok(other) => panic!("{other:?}"),
        }
    }

    // The pool forgives the failure after a while, even if nothing else happens then.
    rig.send_lines([999]).await;
    rig.pool.endpoints.failed(alive_id, Instant::now() + Duration::from_millis(200) - AVOIDED_FOR);
    let by_itself = poll_fn(|cx| {
        let event = rig.pool.poll_event(cx);
        let is_back = (0..2).any(|slot| endpoint(&rig, slot) == Some(alive_id));
        if is_back || matches!(event, Poll::Ready(Ok(Event::Confirmed(..)))) {
            return Poll::Ready(());
        }
        assert!(matches!(event, Poll::Pending | Poll::Ready(Ok(Event::Room))), "{event:?}");
        Poll::Pending
    });
    timeout(TIME_LIMIT, by_itself).await.expect("the endpoint is dialled again");
    // Leases that were written to the hung Graphite wait there. Later ones do not.
    for key in 1000.. {
        rig.send_lines([key]).await;
        match timeout(Duration::from_millis(5), rig.pool.event()).await {
            Err(_) | Ok(Ok(Event::Room)) => assert!(key < 3000, "nothing is confirmed"),
            Ok(Ok(Event::Confirmed(lease, _))) => {
                lease.end();
                break;
            }
            Ok(other) => panic!("{other:?}"),
        }
    }
    assert!(hung.lines().is_empty());
    gate.open();
}

#[tokio::test]
async fn a_stalled_slot_passes_its_waiting_leases_to_another() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(first(move |mut peer| {
        wait.wait();
        peer.read_to_fin();
    }));
    let ageless = PoolLimits {
        turnover_age: Duration::from_secs(3600),
        turnover_bytes: u64::MAX,
        dry_after: Duration::from_secs(3600),
        ..PoolLimits::with_window(Load { leases: 2000, bytes: 256 * 1024 * 1024 })
    };
    let mut rig = Rig::to(&receiver, 2, ageless).await;
    rig.until(|rig| rig.health.connections() == 2).await;
    // This is more than one socket takes, and less than the open connections may carry.
    let text = "m.stalled 1 1700000000\n".repeat(2800);
    for key in 0..400 {
        let origin = format!("origin-{}", key % 8);
        let lease = rig.source.lease(key, Some(&origin), text.as_str());
        rig.send(lease).await;
    }
    let waiting =
        |rig: &Rig| rig.pool.slots.iter().map(super::super::slot::ConnectionSlot::waiting).sum::<usize>();
    assert!(waiting(&rig) > 0, "the test needs a slot that cannot write");
    rig.until(|rig| waiting(rig) == 0).await;
    assert!(rig.pool.slots.iter().any(|slot| slot.connection().is_some_and(|c| c.is_writing())));
    gate.open();
}
