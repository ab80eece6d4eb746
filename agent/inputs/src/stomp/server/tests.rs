//! Tests with real sockets and a real spool.

use forwarder::stomp::compression::{DictionaryFrameCodec, is_encoded_frame};
use std::sync::mpsc::sync_channel;

use forwarder::BackoffPolicy;
use line::{InputKind, LineSenderIdentity};
use metrics::NodeMetrics;
use pipeline::ingest::{DEFAULT_QUEUE, LineRouter};
use spool::{DeliveryOutcome, LinkIndex, SUBSCRIBER_BACKOFF, Spool, SpoolConfig, SpoolHandle, SpoolReport};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::*;
use crate::stomp::StompSessionLimits;

mod fairness;
mod limits;
mod nodes;
mod receipts;
mod reload;
mod subscribers;
mod tls;
mod users;

/// Timeout for each test step.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT: &str = "CONNECT\naccept-version:1.2\nhost:h\n\n\0";

fn default_settings() -> StompServerSettings {
    StompServerSettings::new("acme", "us-east", vec!["/queue/graphite".to_owned()])
}

fn settings_with_limits(limits: StompSessionLimits) -> StompServerSettings {
    StompServerSettings { limits, ..default_settings() }
}

/// Decides which clients may connect, and how much each may send.
struct AccessControl {
    users: UserDirectory,
    clients: ClientLimiter,
}

/// No users, and the default limits for each client.
fn open_access() -> AccessControl {
    AccessControl {
        users: UserDirectory::without_authentication(),
        clients: ClientLimiter::new(topology::model::ClientLimits::default()),
    }
}

/// No users, and a limit of `connections`.
fn access_with_connection_limit(connections: usize) -> AccessControl {
    let limits = topology::model::ClientLimits { connections, ..topology::model::ClientLimits::default() };
    AccessControl { clients: ClientLimiter::new(limits), ..open_access() }
}

/// A server on loopback with its own spool.
#[derive(Clone)]
struct TestStompServer {
    address: SocketAddr,
    spool: SpoolHandle,
    intake: Intake,
    subscribers: Arc<[QueueSubscribers]>,
    backend: watch::Sender<Arc<ReloadableStompState>>,
    stop: CancellationToken,
    _dir: Arc<TempDir>,
}

/// Runs `test` against a server whose intake is sealing batches.
async fn with_server<F: Future<Output = ()>>(
    settings: StompServerSettings,
    test: impl FnOnce(TestStompServer) -> F,
) {
    with_access_control(settings, open_access(), test).await;
}

/// Like `with_server`, with users or per-client limits.
async fn with_access_control<F: Future<Output = ()>>(
    settings: StompServerSettings,
    access: AccessControl,
    test: impl FnOnce(TestStompServer) -> F,
) {
    with_custom_server(settings, access, CancellationToken::new(), true, test).await;
}

/// Like `with_server`, but unless `seals_at_once` is set, batches are sealed only after `start_sealing` is cancelled.
async fn with_controlled_sealing<F: Future<Output = ()>>(
    settings: StompServerSettings,
    start_sealing: CancellationToken,
    seals_at_once: bool,
    test: impl FnOnce(TestStompServer) -> F,
) {
    with_custom_server(settings, open_access(), start_sealing, seals_at_once, test).await;
}

async fn with_custom_server<F: Future<Output = ()>>(
    settings: StompServerSettings,
    access: AccessControl,
    start_sealing: CancellationToken,
    seals_at_once: bool,
    test: impl FnOnce(TestStompServer) -> F,
) {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let config = SpoolConfig {
        max_size_bytes: Some(4 << 20),
        fully_routed_origins: vec!["web".to_owned()],
        ..SpoolConfig::with_one_link(dir.path(), "us-east", "eu")
    };
    let spool = Spool::open(config, forwarder::WallTime(0)).unwrap();
    let metrics = Arc::new(NodeMetrics::new().unwrap());
    let (spool, worker) = SpoolHandle::new(spool, pipeline::count_commits_in(&metrics), Clock::system());
    let observer = metrics.link_observer("eu", "agent");
    let backoff = BackoffPolicy {
        initial_delay: Duration::from_millis(1),
        max_delay: Duration::from_millis(50),
        ..SUBSCRIBER_BACKOFF
    };
    let subscribers =
        QueueSubscribers::new(spool.clone(), LinkIndex::FIRST, backoff, observer, Clock::system());
    // The thread ends, with or without an error, once every `SpoolHandle` is dropped.
    std::thread::spawn(|| worker.run());

    let intake = Intake::new(LineRouter::with_one_link(), spool.clone(), metrics, Clock::system(), None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stop = CancellationToken::new();
    let AccessControl { users, clients } = access;
    let subscribers = Arc::new([subscribers]);
    let backend = ReloadableStompState {
        settings: Arc::new(settings),
        users,
        intake: intake.clone(),
        subscribers,
    };
    let rig = TestStompServer {
        address: listener.local_addr().unwrap(),
        spool,
        intake: intake.clone(),
        subscribers: Arc::clone(&backend.subscribers),
        backend: watch::Sender::new(Arc::new(backend)),
        stop: stop.clone(),
        _dir: dir,
    };

    let seal_batches = async {
        if !seals_at_once {
            start_sealing.cancelled().await;
        }
        intake.run_batch_sealers(CancellationToken::new()).await;
    };
    let backend = rig.backend.subscribe();
    let server_and_test =
        async { tokio::join!(serve(listener, backend, clients, Clock::system(), stop.clone()), test(rig)) };
    let all_tasks = async {
        tokio::select! {
            ((), ()) = server_and_test => {}
            () = seal_batches => {}
        }
    };
    timeout(2 * TEST_TIMEOUT, all_tasks)
        .await
        .expect("the server did not stop");
}

impl TestStompServer {
    async fn connect(&self) -> RawStompClient {
        let mut client = RawStompClient::connect_tcp(self.address).await;
        client.write(CONNECT).await;
        client.read_until("CONNECTED\n").await;
        client.read_until("\n\n\0\n").await;
        client
    }

    async fn report(&self) -> SpoolReport {
        self.spool.report().await.unwrap()
    }

    /// Leases batches from the link's backlog.
    async fn lease_backlog(&self) -> Vec<spool::LeasedBatch> {
        let lease = |spool: &mut Spool| {
            spool
                .lease(LinkIndex::FIRST, forwarder::Lane::Backlog, 1 << 20)
                .unwrap()
        };
        self.spool.run_on_thread(lease).await.unwrap()
    }

    /// Waits until the spool has accepted this many lines.
    async fn wait_for_accepted_lines(&self, lines: i64) {
        let poll_report = async {
            while self.report().await.accepted.lines != lines {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, poll_report)
            .await
            .unwrap_or_else(|_| panic!("{lines} lines never came"));
    }

    /// Fills the spool up to its limit.
    async fn fill_spool(&self) {
        let sender = LineSenderIdentity { input: InputKind::Stomp, peer: "test".into() };
        let mut random = 1_u64;
        while !self.intake.full_queues().are_all_full() {
            let mut lines = String::new();
            for _ in 0..500 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                lines += &format!("noise.m{random:x} {random} 1600000000\n");
            }

            let mut validated_lines = line::ValidatedLines::default();
            line::validate_lines(lines.as_bytes(), 0, &mut validated_lines);
            self.intake
                .accept_transaction(
                    &sender,
                    &default_settings().destinations,
                    &mut [validated_lines],
                    Vec::new(),
                )
                .await
                .expedite_and_wait()
                .await
                .unwrap();
            self.report().await;
        }
    }

    /// Empties the spool.
    async fn empty_spool(&self) {
        let deliver_all = self.spool.run_on_thread(|spool| {
            while let Some(batch) = spool
                .lease(LinkIndex::FIRST, forwarder::Lane::Backlog, 1 << 20)
                .unwrap()
                .into_iter()
                .next()
            {
                spool
                    .transact(|writer| {
                        writer.apply_outcome(
                            LinkIndex::FIRST,
                            batch.first..=batch.last,
                            &DeliveryOutcome::Delivered,
                        )
                    })
                    .unwrap();
            }
        });
        deliver_all.await.unwrap();
        self.intake.wait_for_capacity(DEFAULT_QUEUE).await;
    }

    fn stop(self) {
        self.stop.cancel();
    }
}

struct RawStompClient {
    stream: TcpStream,
    /// Text that was read and that no test step has used yet.
    received_text: String,
    undecoded: Vec<u8>,
    codec: DictionaryFrameCodec,
}

impl RawStompClient {
    /// Opens a TCP connection without sending CONNECT.
    async fn connect_tcp(address: SocketAddr) -> Self {
        Self::new(TcpStream::connect(address).await.unwrap())
    }

    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            received_text: String::new(),
            undecoded: Vec::new(),
            codec: DictionaryFrameCodec::default(),
        }
    }

    async fn write(&mut self, frames: &str) {
        self.stream.write_all(frames.as_bytes()).await.unwrap();
    }

    /// Reads until `expected` arrives, and returns the text before it.
    #[track_caller]
    fn read_until<'a>(&'a mut self, expected: &'a str) -> impl Future<Output = String> + 'a {
        let caller = std::panic::Location::caller();
        async move {
            loop {
                if let Some(index) = self.received_text.find(expected) {
                    let earlier_text = self.received_text[..index].to_owned();
                    self.received_text.drain(..index + expected.len());
                    return earlier_text;
                }

                let is_open = self.read().await;
                assert!(is_open, "{caller}: closed before {expected:?}, after {:?}", self.received_text);
            }
        }
    }

    /// Waits for the receipt `id`. Earlier frames, such as a MESSAGE, remain available to read.
    async fn wait_for_receipt(&mut self, id: &str) {
        let earlier_text = self.read_until(&receipt_frame(id)).await;
        self.received_text.insert_str(0, &earlier_text);
    }

    /// Does a round trip that needs no disk access, and returns the text received before the response.
    async fn round_trip(&mut self, id: &str) -> String {
        self.write(&format!("BEGIN\ntransaction:{id}\nreceipt:{id}\n\n\0ABORT\ntransaction:{id}\n\n\0"))
            .await;
        self.read_until(&receipt_frame(id)).await
    }

    /// Reads until the server closes, and returns the text.
    async fn read_to_end(&mut self) -> String {
        while self.read().await {}
        std::mem::take(&mut self.received_text)
    }

    /// Reads once. Returns `false` if the server has closed the connection.
    async fn read(&mut self) -> bool {
        let mut bytes = vec![0; 1 << 16];
        let result = timeout(TEST_TIMEOUT, self.stream.read(&mut bytes)).await;
        let bytes_read = result
            .unwrap_or_else(|_| panic!("nothing comes after {:?}", self.received_text))
            .unwrap();
        self.undecoded.extend(&bytes[..bytes_read]);
        while let Some(bytes) = self.take_decoded() {
            self.received_text += &String::from_utf8_lossy(&bytes);
        }
        bytes_read > 0
    }

    /// Takes the next encoded frame, which only a node gets, or the next line of an ordinary frame.
    fn take_decoded(&mut self) -> Option<Vec<u8>> {
        if is_encoded_frame(&self.undecoded) {
            let decoded = self.codec.decode_frame(&self.undecoded).unwrap()?;
            self.undecoded.drain(..decoded.encoded_bytes);
            return Some([&decoded.frame[..], b"\0\n"].concat());
        }

        let length = self.undecoded.split_inclusive(|&byte| byte == b'\n').next()?.len();
        Some(self.undecoded.drain(..length).collect())
    }
}

fn send_frame(receipt: impl std::fmt::Display, body: &str) -> String {
    format!("SEND\ndestination:/queue/graphite\nreceipt:{receipt}\n\n{body}\0\n")
}

fn receipt_frame(id: impl std::fmt::Display) -> String {
    format!("RECEIPT\nreceipt-id:{id}\n\n\0\n")
}

fn receipt_with_rejected_lines(id: impl std::fmt::Display, lines: u64) -> String {
    format!("RECEIPT\nreceipt-id:{id}\npacketboat-refused-lines:{lines}\n\n\0\n")
}

/// The whole text of an ERROR's body.
fn error_text(response: &str) -> &str {
    let start = response
        .find("ERROR\n")
        .unwrap_or_else(|| panic!("no ERROR in {response:?}"));
    response[start..].split("\n\n").nth(1).unwrap()
}
