//! Tests with real sockets and a real spool.

use std::sync::mpsc::sync_channel;

use forwarder::BackoffPolicy;
use line::{Input, Sender};
use spool::{LinkIndex, Report, SUBSCRIBER_BACKOFF, Spool, SpoolConfig, SpoolHandle, Verdict};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::*;
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::ingest::route::Router;
use crate::metrics::Metrics;
use crate::stomp::SessionLimits;

mod limits;
mod nodes;
mod receipts;
mod reload;
mod subscribers;
mod tls;
mod turns;
mod users;

/// Timeout for each test step.
const TIME_LIMIT: Duration = Duration::from_secs(120);
const CONNECT: &str = "CONNECT\naccept-version:1.2\nhost:h\n\n\0";

/// Runs one session over a simulated connection.
pub(crate) async fn serve_one(
    stream: tokio::io::DuplexStream,
    backend: watch::Receiver<Arc<Backend>>,
    clock: Clock,
) {
    let limits = SessionLimits::default();
    let context = Common {
        limits,
        budget: Budget::new(limits.shared_bytes),
        subscriber_places: Budget::new(limits.subscribers),
        backend,
        clients: everybody().clients,
        clock,
        stop: CancellationToken::new(),
    };

    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let client = ClientIdentity { address: peer.ip(), names: Vec::new(), permit: None };
    let (reader, writer) = tokio::io::split(stream);
    run_session(reader, writer, peer, client, Arc::new(context), 1).await;
}

fn settings() -> Settings {
    Settings::new("acme", "us-east", vec!["/queue/graphite".to_owned()])
}

fn with_limits(limits: SessionLimits) -> Settings {
    Settings { limits, ..settings() }
}

/// Decides which clients may connect, and how much each may send.
struct AccessControl {
    users: Users,
    clients: Clients,
}

/// No users, and the default limits for each client.
fn everybody() -> AccessControl {
    AccessControl { users: Users::everybody(), clients: Clients::new(topology::model::Limits::default()) }
}

/// No users, and a limit of `connections`.
fn at_most(connections: usize) -> AccessControl {
    let limits = topology::model::Limits { connections, ..topology::model::Limits::default() };
    AccessControl { clients: Clients::new(limits), ..everybody() }
}

/// A server on loopback with its own spool.
#[derive(Clone)]
struct Rig {
    address: SocketAddr,
    spool: SpoolHandle,
    intake: Intake,
    subscribers: Arc<[Subscribers]>,
    backend: watch::Sender<Arc<Backend>>,
    stop: CancellationToken,
    _dir: Arc<TempDir>,
}

/// Runs `test` against a server whose intake is sealing batches.
async fn with_server<F: Future<Output = ()>>(settings: Settings, test: impl FnOnce(Rig) -> F) {
    with_guests(settings, everybody(), test).await;
}

/// Like `with_server`, with users or per-client limits.
async fn with_guests<F: Future<Output = ()>>(
    settings: Settings,
    access: AccessControl,
    test: impl FnOnce(Rig) -> F,
) {
    with_server_that(settings, access, CancellationToken::new(), true, test).await;
}

/// Like `with_server`, but unless `seals_at_once` is set, batches are sealed only after `start_sealing` is cancelled.
async fn with_server_that_seals<F: Future<Output = ()>>(
    settings: Settings,
    start_sealing: CancellationToken,
    seals_at_once: bool,
    test: impl FnOnce(Rig) -> F,
) {
    with_server_that(settings, everybody(), start_sealing, seals_at_once, test).await;
}

async fn with_server_that<F: Future<Output = ()>>(
    settings: Settings,
    access: AccessControl,
    start_sealing: CancellationToken,
    seals_at_once: bool,
    test: impl FnOnce(Rig) -> F,
) {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let config = SpoolConfig {
        max_size_bytes: Some(4 << 20),
        gathered: vec!["web".to_owned()],
        ..SpoolConfig::with_one_link(dir.path(), "us-east", "eu")
    };
    let spool = Spool::open(config, forwarder::Wall(0)).unwrap();
    let metrics = Arc::new(Metrics::new().unwrap());
    let (spool, worker) = SpoolHandle::new(spool, Arc::clone(&metrics), Clock::system());
    let observer = metrics.link_observer("eu", "agent");
    let backoff = BackoffPolicy {
        first: Duration::from_millis(1),
        longest: Duration::from_millis(50),
        ..SUBSCRIBER_BACKOFF
    };
    let subscribers = Subscribers::new(spool.clone(), LinkIndex::FIRST, backoff, observer, Clock::system());
    // The thread ends, with or without an error, once every `SpoolHandle` is dropped.
    std::thread::spawn(|| worker.run());

    let intake = Intake::new(Router::to_one_link(), spool.clone(), metrics, Clock::system(), None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stop = CancellationToken::new();
    let AccessControl { users, clients } = access;
    let subscribers = Arc::new([subscribers]);
    let backend = Backend { settings: Arc::new(settings), users, intake: intake.clone(), subscribers };
    let rig = Rig {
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
        intake.keep_sealing(CancellationToken::new()).await;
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
    timeout(2 * TIME_LIMIT, all_tasks).await.expect("the server did not stop");
}

impl Rig {
    async fn connect(&self) -> Client {
        let mut client = Client::connect_tcp(self.address).await;
        client.say(CONNECT).await;
        client.hears("CONNECTED\n").await;
        client.hears("\n\n\0\n").await;
        client
    }

    async fn report(&self) -> Report {
        self.spool.report().await.unwrap()
    }

    /// Leases batches from the link's backlog.
    async fn lease_backlog(&self) -> Vec<spool::LeasedBatch> {
        let lease =
            |spool: &mut Spool| spool.lease(LinkIndex::FIRST, forwarder::Lane::Backlog, 1 << 20).unwrap();
        self.spool.inspect(lease).await.unwrap()
    }

    /// Waits until the spool has accepted this many lines.
    async fn has_accepted(&self, lines: i64) {
        let poll_report = async {
            while self.report().await.accepted.lines != lines {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIME_LIMIT, poll_report).await.unwrap_or_else(|_| panic!("{lines} lines never came"));
    }

    /// Fills the spool up to its limit.
    async fn fill(&self) {
        let sender = Sender { input: Input::Stomp, peer: "test".into() };
        let mut random = 1_u64;
        while !self.intake.full().all() {
            let mut lines = String::new();
            for _ in 0..500 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                lines += &format!("noise.m{random:x} {random} 1600000000\n");
            }

            let mut validated_lines = line::Checked::default();
            line::check(lines.as_bytes(), 0, &mut validated_lines);
            self.intake
                .accept_whole(&sender, &settings().destinations, &mut [validated_lines], Vec::new())
                .await
                .committed()
                .await
                .unwrap();
            self.report().await;
        }
    }

    /// Empties the spool.
    async fn drain(&self) {
        let deliver_all = self.spool.inspect(|spool| {
            while let Some(batch) =
                spool.lease(LinkIndex::FIRST, forwarder::Lane::Backlog, 1 << 20).unwrap().into_iter().next()
            {
                spool
                    .transact(|writer| {
                        writer.settle(LinkIndex::FIRST, batch.first..=batch.last, &Verdict::Delivered)
                    })
                    .unwrap();
            }
        });
        deliver_all.await.unwrap();
        self.intake.room(DEFAULT_QUEUE).await;
    }

    fn stop(self) {
        self.stop.cancel();
    }
}

struct Client {
    stream: TcpStream,
    /// Text that was read and that no test step has used yet.
    heard: String,
}

impl Client {
    /// Opens a TCP connection without sending CONNECT.
    async fn connect_tcp(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        Self { stream, heard: String::new() }
    }

    async fn say(&mut self, frames: &str) {
        self.stream.write_all(frames.as_bytes()).await.unwrap();
    }

    /// Reads until `expected` arrives, and returns the text before it.
    #[track_caller]
    fn hears<'a>(&'a mut self, expected: &'a str) -> impl Future<Output = String> + 'a {
        let caller = std::panic::Location::caller();
        async move {
            loop {
                if let Some(index) = self.heard.find(expected) {
                    let earlier_text = self.heard[..index].to_owned();
                    self.heard.drain(..index + expected.len());
                    return earlier_text;
                }

                let is_open = self.read().await;
                assert!(is_open, "{caller}: closed before {expected:?}, after {:?}", self.heard);
            }
        }
    }

    /// Waits for the receipt `id`. Earlier frames, such as a MESSAGE, remain available to read.
    async fn is_told(&mut self, id: &str) {
        let earlier_text = self.hears(&receipt(id)).await;
        self.heard.insert_str(0, &earlier_text);
    }

    /// Does a round trip that needs no disk access, and returns the text received before the response.
    async fn is_answered(&mut self, id: &str) -> String {
        self.say(&format!("BEGIN\ntransaction:{id}\nreceipt:{id}\n\n\0ABORT\ntransaction:{id}\n\n\0")).await;
        self.hears(&receipt(id)).await
    }

    /// Reads until the server closes, and returns the text.
    async fn hears_the_end(&mut self) -> String {
        while self.read().await {}
        std::mem::take(&mut self.heard)
    }

    /// Reads once. Returns `false` if the server has closed the connection.
    async fn read(&mut self) -> bool {
        let mut bytes = vec![0; 1 << 16];
        let result = timeout(TIME_LIMIT, self.stream.read(&mut bytes)).await;
        let bytes_read = result.unwrap_or_else(|_| panic!("nothing comes after {:?}", self.heard)).unwrap();
        self.heard += &String::from_utf8_lossy(&bytes[..bytes_read]);
        bytes_read > 0
    }
}

fn send(receipt: impl std::fmt::Display, body: &str) -> String {
    format!("SEND\ndestination:/queue/graphite\nreceipt:{receipt}\n\n{body}\0\n")
}

fn receipt(id: impl std::fmt::Display) -> String {
    format!("RECEIPT\nreceipt-id:{id}\n\n\0\n")
}

fn receipt_refusing(id: impl std::fmt::Display, lines: u64) -> String {
    format!("RECEIPT\nreceipt-id:{id}\npacketboat-refused-lines:{lines}\n\n\0\n")
}

/// The whole text of an ERROR's body.
fn error_text(response: &str) -> &str {
    let start = response.find("ERROR\n").unwrap_or_else(|| panic!("no ERROR in {response:?}"));
    response[start..].split("\n\n").nth(1).unwrap()
}
