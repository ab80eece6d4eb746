use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use topology::model;

use super::*;
use crate::batch::{Batch, BatchEncoding, BatchOrigin, BatchPart, Epoch, Lane, MAX_BATCH_RAW_BYTES};
use crate::stomp::StompClientSettings;
use crate::stomp::mock_peer::{CONNECTED, MockPeerFrame, MockStompPeer, open_mock_session_with};
use crate::wire::{self, BrokerMessageEnvelope, SenderStatus};

mod duplicates;
mod ending;
mod leasing;
mod senders;

/// Accepts lines without `bad`, and records everything that it must keep.
#[derive(Default)]
struct MockReaderNode {
    dead_letters: Arc<Mutex<Vec<(String, String)>>>,
    written: Arc<Mutex<Vec<DedupKey>>>,
    is_broken: bool,
    /// Notified when free space becomes available. `None` if space is unlimited.
    free_space: Option<Arc<Notify>>,
}

impl MockReaderNode {
    fn write_dead_letter(&self, body: &[u8], reason: &str) -> DeadLetterWrite {
        let entry = (String::from_utf8_lossy(body).into_owned(), reason.to_owned());
        let dead_letters = Arc::clone(&self.dead_letters);
        let free_space = self.free_space.clone();
        let is_broken = self.is_broken;

        let write = Box::pin(async move {
            if let Some(free_space) = free_space {
                free_space.notified().await;
            }
            if is_broken {
                return Err(DeadLetterWriteError("the spool failed".to_owned()));
            }
            dead_letters.lock().push(entry);
            Ok(())
        });
        DeadLetterWrite { bytes: body.len(), write }
    }

    fn dead_letter_reasons(&self) -> Vec<String> {
        self.dead_letters
            .lock()
            .iter()
            .map(|(_, reason)| reason.clone())
            .collect()
    }
}

impl LineValidator for MockReaderNode {
    fn validate(&self, body: &[u8], _: &str, _: BodySource) -> ValidatedBody {
        let text = String::from_utf8_lossy(body).into_owned();
        let (invalid_lines, valid_lines): (Vec<_>, Vec<_>) =
            text.lines().partition(|line| line.contains("bad"));

        let lines: String = valid_lines.iter().map(|line| format!("{line}\n")).collect();
        let dead_letters = if invalid_lines.is_empty() {
            None
        } else {
            Some(self.write_dead_letter(invalid_lines.join("\n").as_bytes(), "bad line"))
        };
        ValidatedBody { lines: lines.into(), dead_letters }
    }

    fn sink_validates_batches(&self) -> bool {
        false
    }

    fn store_for_retry(&self, _: &Batch) -> Option<BoxFuture<'static, Result<(), DeadLetterWriteError>>> {
        None
    }

    fn store_dead_letter(&self, body: &[u8], reason: &str, _: &str) -> DeadLetterWrite {
        self.write_dead_letter(body, reason)
    }
}

/// A watermark that consists of its sender's name.
struct MockWatermark {
    sender: String,
}

impl ReceivedWatermark for MockWatermark {
    fn sender(&self) -> &str {
        &self.sender
    }

    fn on_arrival(&self, _: SenderStatus) {}

    fn apply(self: Box<Self>) {}
}

impl DeliveryObserver for MockReaderNode {
    fn is_written(&self, _: &str, batch: DedupKey) -> bool {
        self.written.lock().contains(&batch)
    }

    fn on_duplicate(&self, _: &str) {}

    fn on_message_arrived(&self, _: BrokerMessageEnvelope<'_>) -> Option<BoxedMessageInProgressGuard> {
        None
    }

    fn on_batch_arrived(&self, _: &BatchOrigin, _: SenderStatus) {}

    fn parse_watermark(self: Arc<Self>, json: &[u8]) -> Option<Box<dyn ReceivedWatermark>> {
        Some(Box::new(MockWatermark { sender: String::from_utf8(json.to_vec()).ok()? }))
    }

    fn record_delivered_message(&self, record: ReceivedMessageInfo) -> Option<BoxFuture<'static, ()>> {
        let written = Arc::clone(&self.written);
        Some(Box::pin(async move { written.lock().extend(record.parts) }))
    }
}

fn default_settings() -> SubscriptionSettings {
    SubscriptionSettings {
        queue: "/queue/graphite".to_owned(),
        mesh: "acme".into(),
        prefetch: 8,
        max_prefetch: 8,
        splits_backlog: false,
        probes_with_empty_line: false,
        fresh_first: true,
        subscribe_headers: vec![("x-queue-type".to_owned(), "quorum".to_owned())],
        unacked_timeout: UNACKED_MESSAGE_TIMEOUT,
        clock: Clock::manual(Arc::new(AtomicI64::new(7000))),
    }
}

struct SubscriptionFixture {
    subscription: StompSubscription,
    driver: SubscriptionDriver,
    peer: MockStompPeer,
    node: Arc<MockReaderNode>,
}

/// A subscription whose SUBSCRIBE the peer has not read yet.
async fn fixture_with(node: MockReaderNode, connected: &str, max_body_bytes: usize) -> SubscriptionFixture {
    open_fixture(node, connected, default_settings(), max_body_bytes).await
}

async fn fixture_with_settings(settings: SubscriptionSettings, max_body_bytes: usize) -> SubscriptionFixture {
    open_fixture(MockReaderNode::default(), CONNECTED, settings, max_body_bytes).await
}

async fn open_fixture(
    node: MockReaderNode,
    connected: &str,
    settings: SubscriptionSettings,
    max_body_bytes: usize,
) -> SubscriptionFixture {
    let stomp = StompClientSettings { max_body_bytes, ..StompClientSettings::default() };
    let (connection, peer) = open_mock_session_with(1024 * 1024, connected, &stomp).await.unwrap();
    let node = Arc::new(node);
    let hooks = SubscriptionHooks {
        validator: node.clone(),
        observer: node.clone(),
        senders: None,
    };
    let (subscription, driver) = StompSubscription::open(connection, settings, hooks);
    SubscriptionFixture { subscription, driver, peer, node }
}

async fn broker_fixture() -> SubscriptionFixture {
    fixture_with(MockReaderNode::default(), CONNECTED, 1024 * 1024).await
}

fn message_frame(id: u32, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "MESSAGE\ndestination:/queue/graphite\nsubscription:0\nmessage-id:m{id}\nack:a\\c{id}\n{headers}content-length:{length}\n\n"
    );
    [head.as_bytes(), body, b"\0\n"].concat()
}

fn leased_lines(lease: &Lease) -> String {
    let mut lines = Vec::new();
    lease.batch().append_lines(&mut lines).unwrap();
    String::from_utf8(lines).unwrap()
}

async fn confirm(subscription: &mut StompSubscription, lease: Lease) {
    let receipt = Receipt::for_lease(&lease);
    subscription.confirm(lease, receipt).await.unwrap();
}

/// Runs `script` concurrently with the driver, which must not exit first.
async fn run_with_driver<T>(driver: SubscriptionDriver, script: impl Future<Output = T>) -> T {
    tokio::select! {
        exit = driver.run() => panic!("{exit}"),
        output = script => output,
    }
}

/// A subscription to a peer that responds to CONNECT like an agent.
async fn agent_fixture() -> SubscriptionFixture {
    let connected = "CONNECTED\nversion:1.2\nserver:packetboat/0.7.0\npacketboat-wire:1\n\n\0\n";
    fixture_with(MockReaderNode::default(), connected, 1024).await
}

async fn expect_nack(peer: &mut MockStompPeer) -> (String, String) {
    let frame = peer.read_frame().await.unwrap();
    assert_eq!(frame.command(), "NACK", "{frame:?}");
    let header = |name| frame.header(name).unwrap().to_owned();
    (header("id"), header("packetboat-reason"))
}

async fn expect_ack(peer: &mut MockStompPeer) -> String {
    let frame = peer.read_frame().await.unwrap();
    assert_eq!(frame.command(), "ACK", "{frame:?}");
    frame.header("id").unwrap().to_owned()
}
