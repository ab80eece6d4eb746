//! Tests which connection proves that a Graphite was not about to end, and when an endpoint counts as failed.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::super::PoolLimits;
use super::super::connection::Connection;
use super::super::receiver::{Gate, Peer, Receiver};
use super::{Rig, first, limits, reads_all};
use crate::batch::LeaseKey;

/// A name may have several addresses, or may have moved to another address.
#[tokio::test]
async fn another_graphite_of_the_same_name_is_no_witness() {
    let (one, other) = (Receiver::start(reads_all()), Receiver::start(reads_all()));
    let long = PoolLimits { turnover_age: Duration::from_secs(3600), ..limits() };
    let mut rig = Rig::to(&one, 1, long).await;
    rig.send_lines([1]).await;
    rig.until(|rig| rig.pool.slots[0].load().leases == 1).await;

    let endpoint = rig.pool.slots[0].connection().expect("a connection").endpoint();
    let stream = TcpStream::connect(other.address()).await.expect("the other one");
    let now = Instant::now();
    let successor = Connection::new(stream, endpoint, now);
    let predecessor = rig.pool.slots[0].replace(successor, now).expect("a connection");
    rig.pool.closing.push((0, predecessor.close()));
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
}

#[tokio::test]
async fn a_graphite_that_closes_an_idle_connection_is_not_avoided() {
    let gate = Gate::default();
    let wait = gate.clone();
    let receiver = Receiver::start(first(move |_peer| wait.wait()));
    let short = PoolLimits { down_after: Duration::from_millis(100), ..limits() };
    let mut rig = Rig::to(&receiver, 1, short).await;
    let opened = Instant::now();
    rig.until(|_| opened.elapsed() > 2 * short.lasts()).await;
    gate.open();
    rig.until(|rig| receiver.accepted() > 1 && rig.pool.slots[0].stands()).await;
    assert_eq!(rig.pool.endpoints.avoided_until().next(), None);
}

/// Two processes share the address, and one of them ends. The successor of its connection leads to the other.
#[tokio::test]
async fn a_connection_to_another_process_of_the_address_is_no_witness() {
    let (gate, ended) = (Gate::default(), Gate::default());
    let (wait, tell, ending) = (gate.clone(), ended.clone(), Mutex::new(Vec::new()));
    let receiver = Receiver::start(move |mut peer| {
        if peer.nth >= 2 {
            return peer.read_to_fin();
        }
        let mut peers = ending.lock();
        peers.push(peer);
        if peers.len() == 2 {
            wait.wait();
            peers.drain(..).for_each(Peer::shut_down);
            tell.open();
        }
    });
    let mut rig = Rig::to(&receiver, 2, limits()).await;
    rig.until(|_| receiver.accepted() == 2).await;
    rig.send_lines([1]).await;
    rig.until(|rig| rig.pool.closing.iter().any(|(_, connection)| connection.is_half_closed())).await;
    gate.open();
    // The pool rests until both have ended. A busy machine could end the second one much later.
    ended.wait();
    assert_eq!(rig.lost().await.key(), LeaseKey(1));
}
