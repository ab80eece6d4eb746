//! A late answer may come from a timeout, so it confirms nothing.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

use super::super::PoolLimits;
use super::super::receiver::Receiver;
use super::{Rig, limits, reads_all};

const HOUR: Duration = Duration::from_secs(3600);

/// Starts a receiver that reads everything. For each `()` on the channel, it answers one half-close.
/// Connections without lines are answered at once.
fn answering() -> (SyncSender<()>, Receiver) {
    let (answer, answers) = sync_channel(1);
    let answers = Mutex::new(answers);
    let receiver = Receiver::start(move |mut peer| {
        if peer.line().is_some() {
            peer.read_to_fin();
            // Once the sender is gone, the receiver answers at once.
            answers.lock().recv().ok();
        }
    });
    (answer, receiver)
}

/// How many lines came on each connection that carried any.
fn carried(receiver: &Receiver) -> Vec<usize> {
    let lines = receiver.lines();
    let counts = (0..receiver.accepted()).map(|nth| lines.iter().filter(|(at, _)| *at == nth).count());
    counts.filter(|&count| count > 0).collect()
}

#[tokio::test]
async fn a_late_answer_confirms_nothing_and_half_as_much_is_sent_again() {
    let (answer, receiver) = answering();
    let patient = PoolLimits { answer_within: HOUR, ..limits() };
    let mut rig = Rig::to(&receiver, 1, patient).await;
    rig.send_lines(0..8).await;
    for expected in [8, 4, 2, 1, 1] {
        rig.until(|rig| rig.pool.closing.iter().any(|(_, connection)| connection.is_half_closed())).await;
        assert_eq!(rig.pool.closing.len(), 1, "the other connections wait for the answer");
        rig.pool.limits.answer_within = Duration::ZERO;
        answer.send(()).expect("a receiver");
        let mut lost = Vec::new();
        for _ in 0..expected {
            lost.push(rig.lost().await);
        }
        rig.pool.limits.answer_within = HOUR;
        for lease in lost {
            rig.send(lease).await;
        }
    }
    drop(answer);
    assert_eq!(rig.persist(8).await, 0, "quick answers confirm");
    assert_eq!(carried(&receiver), [8, 4, 2, 1, 1, 1, 2, 4, 1]);
}

/// A tunnel takes all bytes at once, so the kernel does not show how slow the path is.
#[tokio::test]
async fn a_batch_that_is_late_by_itself_goes_in_pieces() {
    let (answer, receiver) = answering();
    let mut rig = Rig::to(&receiver, 1, PoolLimits { answer_within: HOUR, ..limits() }).await;
    let lines: Vec<_> = (1000..2000).map(|number| format!("m.{number} 1 1700000000")).collect();
    let lease = rig.source.lease(1, None, lines.join("\n") + "\n");
    rig.send(lease).await;
    rig.until(|rig| rig.pool.closing.iter().any(|(_, connection)| connection.is_half_closed())).await;
    rig.pool.limits.answer_within = Duration::ZERO;
    answer.send(()).expect("a receiver");
    let lease = rig.lost().await;
    rig.pool.limits.answer_within = HOUR;
    rig.send(lease).await;
    answer.send(()).expect("a receiver");
    // The answer for the first piece does not confirm the batch.
    rig.until(|_| receiver.lines().len() == 2000).await;
    drop(answer);
    assert_eq!(rig.confirmed().await, 1);
    assert_eq!(carried(&receiver), [1000, 501, 499]);
    assert!(receiver.lines()[1000..].iter().map(|(_, line)| line).eq(&lines));
}

/// A proxy that closes idle connections could otherwise answer a half-close by chance.
#[tokio::test]
async fn a_long_idle_connection_is_replaced_before_it_is_used() {
    let receiver = Receiver::start(reads_all());
    let mut rig = Rig::to(&receiver, 1, PoolLimits { answer_within: HOUR, ..limits() }).await;
    let opened = rig.pool.slots[0].connection().expect("a connection").opened_at();
    let short = Duration::from_millis(500);
    rig.until(|_| opened.elapsed() > short).await;
    rig.pool.limits.answer_within = short;
    rig.send_lines([1]).await;
    assert_eq!(rig.persist(1).await, 0);
    assert!(receiver.lines().iter().all(|(nth, _)| *nth > 0), "{:?}", receiver.lines());
}
