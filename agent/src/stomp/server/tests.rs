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
    let [budget, subscriber_places] = [limits.shared_bytes, limits.subscribers].map(Budget::new);
    let clients = everybody().clients;
    let common =
        Common { limits, budget, subscriber_places, backend, clients, clock, stop: CancellationToken::new() };
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let client = ClientIdentity { address: peer.ip(), names: Vec::new(), permit: None };
    run_session(tokio::io::split(stream), peer, client, Arc::new(common), 1).await;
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

async fn with_server_that_seals<F: Future<Output = ()>>(
    settings: Settings,
    sealing: CancellationToken,
    at_once: bool,
    test: impl FnOnce(Rig) -> F,
) {
    with_server_that(settings, everybody(), sealing, at_once, test).await;
}

async fn with_server_that<F: Future<Output = ()>>(
    settings: Settings,
    access: AccessControl,
    sealing: CancellationToken,
    at_once: bool,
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
    let (first, longest) = (Duration::from_millis(1), Duration::from_millis(50));
    let rest = BackoffPolicy { first, longest, ..SUBSCRIBER_BACKOFF };
    let subscribers = Subscribers::new(spool.clone(), LinkIndex::FIRST, rest, observer, Clock::system());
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
    let sealed = async {
        if !at_once {
            sealing.cancelled().await;
        }
        intake.keep_sealing(CancellationToken::new()).await;
    };
    let backend = rig.backend.subscribe();
    let served = async {
        tokio::select! {
            ((), ()) = async { tokio::join!(serve(listener, backend, clients, Clock::system(), stop.clone()), test(rig)) } => {}
            () = sealed => {}
        }
    };
    timeout(2 * TIME_LIMIT, served).await.expect("the server did not stop");
}

impl Rig {
    async fn connect(&self) -> Client {
        let mut client =
            Client { stream: TcpStream::connect(self.address).await.unwrap(), heard: String::new() };
        client.say(CONNECT).await;
        client.hears("CONNECTED\n").await;
        client.hears("\n\n\0\n").await;
        client
    }

    async fn report(&self) -> Report {
        self.spool.report().await.unwrap()
    }

    /// Waits until the spool has accepted this many lines.
    async fn has_accepted(&self, lines: i64) {
        let accepted = async {
            while self.report().await.accepted.lines != lines {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIME_LIMIT, accepted).await.unwrap_or_else(|_| panic!("{lines} lines never came"));
    }

    /// Fills the spool up to its limit.
    async fn fill(&self) {
        let from = Sender { input: Input::Stomp, peer: "test".into() };
        let mut random = 1_u64;
        while !self.intake.full().all() {
            let mut lines = String::new();
            for _ in 0..500 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                lines += &format!("noise.m{random:x} {random} 1600000000\n");
            }
            let mut checked = line::Checked::default();
            line::check(lines.as_bytes(), 0, &mut checked);
            self.intake
                .accept_whole(&from, &settings().destinations, &mut [checked], Vec::new())
                .await
                .committed()
                .await
                .unwrap();
            self.report().await;
        }
    }

    /// Empties the spool.
    async fn drain(&self) {
        let drained = self.spool.inspect(|spool| {
            while let Some(leased) =
                spool.lease(LinkIndex::FIRST, forwarder::Lane::Backlog, 1 << 20).unwrap().into_iter().next()
            {
                spool
                    .transact(|writer| {
                        writer.settle(LinkIndex::FIRST, leased.first..=leased.last, &Verdict::Delivered)
                    })
                    .unwrap();
            }
        });
        drained.await.unwrap();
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
    async fn say(&mut self, frames: &str) {
        self.stream.write_all(frames.as_bytes()).await.unwrap();
    }

    /// Reads until `expected` arrives, and returns the text before it.
    #[track_caller]
    fn hears<'a>(&'a mut self, expected: &'a str) -> impl Future<Output = String> + 'a {
        let caller = std::panic::Location::caller();
        async move {
            loop {
                if let Some(at) = self.heard.find(expected) {
                    let before = self.heard[..at].to_owned();
                    self.heard.drain(..at + expected.len());
                    return before;
                }
                let more = self.read().await;
                assert!(more, "{caller}: closed before {expected:?}, after {:?}", self.heard);
            }
        }
    }

    /// Waits for the receipt `id`. Earlier frames, such as a MESSAGE, remain available to read.
    async fn is_told(&mut self, id: &str) {
        let before = self.hears(&receipt(id)).await;
        self.heard.insert_str(0, &before);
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

    async fn read(&mut self) -> bool {
        let mut bytes = vec![0; 1 << 16];
        let read = timeout(TIME_LIMIT, self.stream.read(&mut bytes)).await;
        let read = read.unwrap_or_else(|_| panic!("nothing comes after {:?}", self.heard)).unwrap();
        self.heard += &String::from_utf8_lossy(&bytes[..read]);
        read > 0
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
fn error_text(heard: &str) -> &str {
    let error = &heard[heard.find("ERROR\n").unwrap_or_else(|| panic!("no ERROR in {heard:?}"))..];
    error.split("\n\n").nth(1).unwrap()
}
