use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use topology::model;

use super::*;
use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, Encoding, Epoch, Label, Lane, Part};
use crate::stomp::StompSettings;
use crate::stomp::peer::{CONNECTED, Peer, Sent, session_over};
use crate::wire::{self, Envelope, News};

mod duplicates;
mod ending;
mod leasing;

/// Accepts lines without `bad`, and records everything that it must keep.
#[derive(Default)]
struct LineKeeper {
    put_by: Arc<Mutex<Vec<(String, String)>>>,
    written: Arc<Mutex<Vec<BatchId>>>,
    is_broken: bool,
    /// Notified when free space becomes available. `None` if space is unlimited.
    room: Option<Arc<Notify>>,
}

impl LineKeeper {
    fn keep(&self, body: &[u8], reason: &str) -> BadLines {
        let entry = (String::from_utf8_lossy(body).into_owned(), reason.to_owned());
        let dead_letters = Arc::clone(&self.put_by);
        let free_space = self.room.clone();
        let is_broken = self.is_broken;

        let write = Box::pin(async move {
            if let Some(free_space) = free_space {
                free_space.notified().await;
            }
            if is_broken {
                return Err(InspectError("the spool failed".to_owned()));
            }
            dead_letters.lock().push(entry);
            Ok(())
        });
        BadLines { bytes: body.len(), saved: write }
    }

    fn reasons(&self) -> Vec<String> {
        self.put_by.lock().iter().map(|(_, reason)| reason.clone()).collect()
    }
}

impl LineValidator for LineKeeper {
    fn validate(&self, body: &[u8], _: &str, _: bool) -> Inspected {
        let text = String::from_utf8_lossy(body).into_owned();
        let (invalid_lines, valid_lines): (Vec<_>, Vec<_>) =
            text.lines().partition(|line| line.contains("bad"));

        let lines: String = valid_lines.iter().map(|line| format!("{line}\n")).collect();
        let dead_letters = if invalid_lines.is_empty() {
            None
        } else {
            Some(self.keep(invalid_lines.join("\n").as_bytes(), "bad line"))
        };
        Inspected { lines: lines.into(), bad_lines: dead_letters }
    }

    fn sink_validates_batches(&self) -> bool {
        false
    }

    fn store_for_retry(&self, _: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
        None
    }

    fn store_dead_letter(&self, body: &[u8], reason: &str, _: &str) -> BadLines {
        self.keep(body, reason)
    }
}

impl DeliveryObserver for LineKeeper {
    fn is_written(&self, _: &str, batch: BatchId) -> bool {
        self.written.lock().contains(&batch)
    }

    fn on_duplicate(&self, _: &str) {}

    fn on_message_arrived(&self, _: Envelope<'_>) -> Option<MessageGuard> {
        None
    }

    fn on_batch_arrived(&self, _: &Label, _: News) {}

    fn on_watermark_arrived(&self, _: &[u8], _: News) {}

    fn apply_watermark(&self, _: &[u8]) {}

    fn record_message(&self, record: Numbers) -> Option<BoxFuture<'static, ()>> {
        let written = Arc::clone(&self.written);
        Some(Box::pin(async move { written.lock().extend(record.parts) }))
    }
}

fn settings() -> SubscriptionSettings {
    SubscriptionSettings {
        queue: "/queue/graphite".to_owned(),
        mesh: "acme".into(),
        prefetch: 8,
        prefetch_max: 8,
        fresh_first: true,
        subscribe_headers: vec![("x-queue-type".to_owned(), "quorum".to_owned())],
        unacked_max: UNACKED_MAX,
        clock: Clock::manual(Arc::new(AtomicI64::new(7000))),
    }
}

struct Fixture {
    subscription: Subscription,
    driver: ConnectionDriver<DuplexStream>,
    peer: Peer,
    keeper: Arc<LineKeeper>,
}

/// A subscription whose SUBSCRIBE the peer has not read yet.
async fn fixture_with(node: LineKeeper, connected: &str, max_body_bytes: usize) -> Fixture {
    open_fixture(node, connected, settings(), max_body_bytes).await
}

async fn fixture_of(settings: SubscriptionSettings, max_body_bytes: usize) -> Fixture {
    open_fixture(LineKeeper::default(), CONNECTED, settings, max_body_bytes).await
}

async fn open_fixture(
    node: LineKeeper,
    connected: &str,
    settings: SubscriptionSettings,
    max_body_bytes: usize,
) -> Fixture {
    let stomp = StompSettings { body_bytes_max: max_body_bytes, ..StompSettings::default() };
    let (connection, peer) = session_over(1024 * 1024, connected, &stomp).await.unwrap();
    let node = Arc::new(node);
    let hooks = SubscriptionHooks { validator: node.clone(), observer: node.clone() };
    let (subscription, driver) = Subscription::open(connection, settings, hooks);
    Fixture { subscription, driver, peer, keeper: node }
}

async fn fixture() -> Fixture {
    fixture_with(LineKeeper::default(), CONNECTED, 1024 * 1024).await
}

fn message(id: u32, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "MESSAGE\ndestination:/queue/graphite\nsubscription:0\nmessage-id:m{id}\nack:a\\c{id}\n{headers}content-length:{length}\n\n"
    );
    [head.as_bytes(), body, b"\0\n"].concat()
}

fn lines_of(lease: &Lease) -> String {
    let mut lines = Vec::new();
    lease.batch().append_lines(&mut lines).unwrap();
    String::from_utf8(lines).unwrap()
}

async fn confirm(subscription: &mut Subscription, lease: Lease) {
    let receipt = Receipt::of(&lease);
    subscription.confirm(lease, receipt).await.unwrap();
}

/// Runs `script` concurrently with the driver, which must not exit first.
async fn beside<T>(driver: ConnectionDriver<DuplexStream>, script: impl Future<Output = T>) -> T {
    tokio::select! {
        exit = driver.run() => panic!("{exit}"),
        output = script => output,
    }
}

/// A subscription to a peer that responds to CONNECT like an agent.
async fn fixture_at_a_node() -> Fixture {
    let connected = "CONNECTED\nversion:1.2\nserver:packetboat/0.1.0\npacketboat-wire:1\n\n\0\n";
    fixture_with(LineKeeper::default(), connected, 1024).await
}

async fn nacked(peer: &mut Peer) -> (String, String) {
    let frame = peer.frame().await.unwrap();
    assert_eq!(frame.command(), "NACK", "{frame:?}");
    let header = |name| frame.header(name).unwrap().to_owned();
    (header("id"), header("packetboat-reason"))
}

async fn acked(peer: &mut Peer) -> String {
    let frame = peer.frame().await.unwrap();
    assert_eq!(frame.command(), "ACK", "{frame:?}");
    frame.header("id").unwrap().to_owned()
}
