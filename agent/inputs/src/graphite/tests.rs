//! Tests with real sockets, a real intake and a real spool in a temporary directory.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use access::clients::{ClientLimiter, bind};
use forwarder::Clock;
use futures_util::FutureExt;
use line::InputKind;
use metrics::NodeMetrics;
use pipeline::ingest::{Intake, LineRouter};
use spool::{LinkIndex, LossEntry, Spool, SpoolConfig, SpoolHandle};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use topology::model::{ClientLimits, ListenSettings};

use super::*;
use crate::graphite::handover::{SessionHandover, SessionProgress};

mod handover;
mod tls;
mod unix;

/// A loopback address that nothing else uses, so that a port that is free for TCP is free for UDP too.
const UNUSED_LOOPBACK_ADDRESS: &str = "127.9.9.9:0";
/// The timeout for one test step.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// Long enough for an unexpected response to arrive.
const NO_RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Both listeners, on a spool that commits nothing until a test calls [`Self::start_committing`].
struct GraphiteTestAgent {
    address: SocketAddr,
    spool: SpoolHandle,
    intake: Intake,
    spool_thread: Option<Box<dyn FnOnce() + Send>>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    /// All lines that were read from the spool so far.
    spooled_lines: Vec<u8>,
    dir: TempDir,
}

/// How a connection ended for its client.
#[derive(Debug, PartialEq, Eq)]
enum CloseKind {
    Fin,
    Reset,
}

impl GraphiteTestAgent {
    async fn new() -> Self {
        Self::with_limits(ClientLimits::default(), None)
    }

    fn with_limits(limits: ClientLimits, max_size_bytes: Option<u64>) -> Self {
        let dir = TempDir::new().unwrap();
        let config = SpoolConfig {
            max_size_bytes,
            ..SpoolConfig::with_one_link(dir.path(), "us-east", "eu")
        };
        let clock = Clock::system();
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let stop = CancellationToken::new();

        let spool = Spool::open(config, clock.now()).unwrap();
        let (spool, worker) = SpoolHandle::new(spool, pipeline::count_commits_in(&metrics), clock.clone());
        let intake = Intake::new(
            LineRouter::with_one_link(),
            spool.clone(),
            Arc::clone(&metrics),
            clock.clone(),
            None,
        );

        let listener = bind::bind_tcp("graphite", UNUSED_LOOPBACK_ADDRESS.parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let socket = bind::bind_udp("graphite over UDP", address).unwrap();

        let mut tasks = JoinSet::new();
        let shared = GraphiteListenerState::new(
            intake.clone(),
            clock.clone(),
            &ListenSettings::default(),
            SessionHandover::default(),
            stop.clone(),
        );
        tasks.spawn(serve_tcp(listener, ClientLimiter::new(limits), shared));
        tasks.spawn(serve_udp(socket, intake.clone(), clock, SessionHandover::default(), stop.clone()));

        let spool_thread: Box<dyn FnOnce() + Send> = Box::new(move || worker.run().unwrap());
        Self {
            address,
            spool,
            intake,
            spool_thread: Some(spool_thread),
            tasks,
            stop,
            spooled_lines: Vec::new(),
            dir,
        }
    }

    /// Returns the state for an additional listener.
    fn listener_state(&self) -> GraphiteListenerState {
        GraphiteListenerState::new(
            self.intake.clone(),
            Clock::system(),
            &ListenSettings::default(),
            SessionHandover::default(),
            self.stop.clone(),
        )
    }

    /// Starts the spool thread, which enables commits.
    fn start_committing(&mut self) {
        std::thread::spawn(self.spool_thread.take().unwrap());
        let intake = self.intake.clone();
        self.tasks
            .spawn(async move { intake.run_batch_sealers(CancellationToken::new()).await });
    }

    /// Like [`Self::start_committing`], for a spool that is full from the start. Waits until the spool rejects metrics.
    async fn commit_until_full(&mut self) {
        self.start_committing();

        let wait = async {
            while !self.intake.full_queues().are_all_full() {
                self.spool.tick().await.unwrap();
            }
        };
        timeout(STEP_TIMEOUT, wait).await.expect("the spool is full");
    }

    /// Makes every commit fail from now on.
    fn fail_all_commits(&mut self) {
        self.spool_thread = None;
        let intake = self.intake.clone();
        self.tasks
            .spawn(async move { intake.run_batch_sealers(CancellationToken::new()).await });
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Every line in the spool, in order.
    async fn committed_lines(&mut self) -> String {
        let read_new_lines = |spool: &mut Spool| {
            let mut lines = Vec::new();
            loop {
                // These leases are kept, so the next call returns only newer batches.
                let leases = spool
                    .lease(LinkIndex::FIRST, forwarder::Lane::Backlog, usize::MAX)
                    .unwrap();
                if leases.is_empty() {
                    return lines;
                }
                for lease in &leases {
                    lease.batch.append_content(&mut lines).unwrap();
                }
            }
        };

        self.spooled_lines
            .extend(self.spool.run_on_thread(read_new_lines).await.unwrap());
        String::from_utf8(self.spooled_lines.clone()).unwrap()
    }

    async fn losses(&self) -> Vec<LossEntry> {
        self.spool
            .run_on_thread(|spool| spool.losses(forwarder::WallTime::MIN).unwrap())
            .await
            .unwrap()
    }

    /// The first loss in the list.
    async fn wait_for_loss(&self) -> LossEntry {
        let wait = async {
            loop {
                if let Some(loss) = self.losses().await.pop() {
                    return loss;
                }
            }
        };
        timeout(STEP_TIMEOUT, wait).await.expect("a loss is listed")
    }

    async fn wait_for_lines(&mut self, count: usize) -> String {
        let wait = async {
            loop {
                let lines = self.committed_lines().await;
                if lines.lines().count() >= count {
                    return lines;
                }
                tokio::task::yield_now().await;
            }
        };
        timeout(STEP_TIMEOUT, wait).await.expect("the lines are committed")
    }
}

/// Waits for the connection to close.
async fn wait_for_close(client: &mut TcpStream) -> CloseKind {
    match timeout(STEP_TIMEOUT, client.read(&mut [0; 16]))
        .await
        .expect("the agent closes the connection")
    {
        Ok(0) => CloseKind::Fin,
        Ok(_) => panic!("the agent never writes"),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => CloseKind::Reset,
        Err(error) => panic!("{error}"),
    }
}

async fn assert_no_response(client: &mut TcpStream) {
    assert!(
        timeout(NO_RESPONSE_TIMEOUT, client.read(&mut [0; 16])).await.is_err(),
        "the agent must not respond yet"
    );
}

#[tokio::test]
async fn a_half_close_is_acknowledged_once_all_lines_are_committed() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;

    client
        .write_all(b"a 1 1700000001\nb 2 1700000002\r\nlast.without.lf 3 1700000000")
        .await
        .unwrap();
    client.shutdown().await.unwrap();
    assert_no_response(&mut client).await;

    agent.start_committing();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
    assert_eq!(
        agent.committed_lines().await,
        "a 1 1700000001\nb 2 1700000002\nlast.without.lf 3 1700000000\n"
    );
}

/// When a producer is killed, the kernel closes its connection as if the producer had finished.
#[tokio::test]
async fn half_a_line_is_a_dead_letter() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();

    for half in ["web.requests 123", "web.requests 12345 17000000"] {
        let mut client = agent.connect().await;
        client
            .write_all(format!("a 1 1700000001\n{half}").as_bytes())
            .await
            .unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
    }

    assert_eq!(agent.wait_for_lines(2).await, "a 1 1700000001\na 1 1700000001\n");
    assert_eq!(agent.spool.report().await.unwrap().dead_letters, 2);
}

#[tokio::test]
async fn an_empty_connection_is_closed_at_once() {
    let agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;
    client.shutdown().await.unwrap();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
}

#[tokio::test]
async fn invalid_lines_become_dead_letters_and_do_not_close_the_connection() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;
    let long = "x".repeat(300_000);
    let lines = format!("a 1 1700000001\nbad\nb inf 1700000001\nsensor nan 1700000001\n{long}\n");

    client.write_all(lines.as_bytes()).await.unwrap();
    client
        .write_all(b"\xff\xfe 1 1700000001\n\x16\x03\x01\x02\x00\n\nz 9 1700000009\n")
        .await
        .unwrap();
    client.shutdown().await.unwrap();
    assert_no_response(&mut client).await;

    agent.start_committing();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
    assert_eq!(agent.committed_lines().await, "a 1 1700000001\nz 9 1700000009\n");
    assert_eq!(agent.spool.report().await.unwrap().dead_letters, 5);
}

#[tokio::test]
async fn a_stream_may_come_byte_by_byte() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let mut client = agent.connect().await;
    client.set_nodelay(true).unwrap();

    for byte in b"a 1 1700000001\r\nb 2 1700000002\n" {
        client.write_all(&[*byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(
        agent.wait_for_lines(2).await,
        "a 1 1700000001\nb 2 1700000002\n",
        "lines are accepted before the half-close"
    );

    client.shutdown().await.unwrap();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
}

/// Sessions seal the batches that they fill, and the intake seals batches that have waited long enough. All
/// of them compress at the same time, and there are more of them than cores.
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
#[ignore = "slow; tests/run includes it"]
async fn the_lines_of_each_connection_are_committed_in_their_order() {
    const CONNECTIONS: usize = 8;
    const LINES: usize = 20_000;
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();

    let mut clients = JoinSet::new();
    for connection in 0..CONNECTIONS {
        let mut client = agent.connect().await;
        clients.spawn(async move {
            for number in (0..LINES).step_by(100) {
                let line = |number| {
                    format!("m.{connection} {number}.{} 1700000001\n", incompressible_digits(number))
                };
                let lines: String = (number..number + 100).map(line).collect();
                client.write_all(lines.as_bytes()).await.unwrap();
            }
            client.shutdown().await.unwrap();
            assert_eq!(wait_for_close(&mut client).await, CloseKind::Fin);
        });
    }

    let committed_lines = agent.wait_for_lines(CONNECTIONS * LINES).await;
    clients.join_all().await;

    for connection in 0..CONNECTIONS {
        let name = format!("m.{connection} ");
        let actual = committed_lines.lines().filter(|line| line.starts_with(&name));
        let expected = (0..LINES)
            .map(|number| format!("m.{connection} {number}.{} 1700000001", incompressible_digits(number)));
        let first_mismatch = actual.zip(expected).find(|(line, expected)| line != expected);
        assert_eq!(first_mismatch, None);
    }
}

/// Returns digits that are slow to compress.
fn incompressible_digits(number: usize) -> String {
    let digits = std::iter::successors(Some(number as u64 + 1), |bits| {
        Some(bits.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (bits >> 31))
    });
    digits.skip(4).take(5).map(|bits| format!("{bits:020}")).collect()
}

#[tokio::test]
async fn if_a_commit_fails_the_client_is_reset() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut closed = agent.connect().await;
    let mut open = agent.connect().await;
    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\n").await.unwrap();
    assert_no_response(&mut open).await;

    agent.fail_all_commits();

    assert_eq!(wait_for_close(&mut closed).await, CloseKind::Reset);
    assert_eq!(
        wait_for_close(&mut open).await,
        CloseKind::Reset,
        "the agent does not wait for the half-close"
    );
}

#[tokio::test]
async fn when_the_agent_stops_only_half_closed_connections_get_a_receipt() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut closed = agent.connect().await;
    let mut open = agent.connect().await;
    let mut idle = agent.connect().await;
    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\nunfinished").await.unwrap();
    assert_no_response(&mut open).await;

    agent.stop.cancel();
    agent.start_committing();

    assert_eq!(wait_for_close(&mut closed).await, CloseKind::Fin);
    assert_eq!(wait_for_close(&mut open).await, CloseKind::Reset);
    assert_eq!(wait_for_close(&mut idle).await, CloseKind::Reset);
    let lines = agent.committed_lines().await;
    assert!(lines.contains("a 1 1700000001\n"), "{lines}");
    assert!(lines.contains("b 1 1700000001\n"), "{lines}");
    assert!(!lines.contains("unfinished"), "{lines}");
}

/// The first write starts a read delay, so the kernel does not wake the session for the second write.
#[tokio::test]
async fn the_last_write_of_a_report_is_ingested_however_the_read_delay_ends() {
    for end in ["the flush deadline", "a half-close", "a stop"] {
        let mut agent = GraphiteTestAgent::new().await;
        let mut client = agent.connect().await;
        client.set_nodelay(true).unwrap();
        client
            .write_all("a 1 1700000001\n".repeat(90).as_bytes())
            .await
            .unwrap();
        assert_no_response(&mut client).await;

        client.write_all(b"b 2 1700000002\n").await.unwrap();
        match end {
            "a half-close" => client.shutdown().await.unwrap(),
            "a stop" => agent.stop.cancel(),
            _ => {}
        }
        agent.start_committing();

        assert!(agent.wait_for_lines(91).await.ends_with("b 2 1700000002\n"), "{end}");
    }
}

/// A delayed line could get the next report's timestamp, and would then be overwritten in Graphite.
#[tokio::test]
async fn lines_without_a_timestamp_are_read_immediately() {
    for (time, series_read) in [(" 1700000001", 1), ("", 2), (" -1", 2)] {
        let agent = GraphiteTestAgent::new().await;
        let mut client = agent.connect().await;
        client.set_nodelay(true).unwrap();
        assert_no_response(&mut client).await;

        tokio::time::pause();
        for name in ["a", "b"] {
            client
                .try_write(format!("{name} 1{time}\n").repeat(300).as_bytes())
                .unwrap();
            // The paused clock moves only when the session waits.
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        assert_eq!(agent.listener_state().intake.cardinality().view().known, series_read, "{time:?}");
        tokio::time::resume();
    }
}

#[tokio::test]
async fn a_stopping_agent_does_not_delay_reads() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;
    client.set_nodelay(true).unwrap();
    assert_no_response(&mut client).await;

    client.try_write("a 1 1700000001\n".repeat(90).as_bytes()).unwrap();
    agent.stop.cancel();
    // The paused clock advances only once the session has read the data and is waiting. The session's timeout has not
    // expired by then.
    tokio::time::pause();
    tokio::time::sleep(Duration::from_millis(1)).await;
    client.try_write(b"b 2 1700000002\n").unwrap();
    tokio::time::resume();
    agent.start_committing();

    assert_eq!(wait_for_close(&mut client).await, CloseKind::Reset);
    assert_eq!(agent.committed_lines().await.lines().count(), 91);
}

#[tokio::test]
async fn a_stopping_agent_ingests_lines_that_have_arrived() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;
    assert_no_response(&mut client).await;

    client.try_write(b"a 1 1700000001\n").unwrap();
    agent.stop.cancel();
    agent.start_committing();

    assert_eq!(wait_for_close(&mut client).await, CloseKind::Reset);
    assert_eq!(agent.committed_lines().await, "a 1 1700000001\n");
}

#[tokio::test]
async fn a_cancelled_task_resets_its_connections() {
    let mut agent = GraphiteTestAgent::new().await;
    let mut client = agent.connect().await;
    client.write_all(b"a 1 1700000001\n").await.unwrap();
    client.shutdown().await.unwrap();
    assert_no_response(&mut client).await;

    agent.tasks.abort_all();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Reset);
}

#[tokio::test]
async fn connections_over_the_limit_are_reset_until_one_closes() {
    let mut agent =
        GraphiteTestAgent::with_limits(ClientLimits { connections: 2, ..ClientLimits::default() }, None);
    agent.start_committing();
    let mut first = agent.connect().await;
    let mut second = agent.connect().await;
    for client in [&mut first, &mut second] {
        client.write_all(b"a 1 1700000000\n").await.unwrap();
    }
    agent.wait_for_lines(2).await;

    let mut third = agent.connect().await;
    assert_eq!(wait_for_close(&mut third).await, CloseKind::Reset);

    first.shutdown().await.unwrap();
    assert_eq!(wait_for_close(&mut first).await, CloseKind::Fin);
    let retry_until_served = async {
        loop {
            let mut fourth = agent.connect().await;
            if fourth.write_all(b"a 1 1700000001\n").await.is_ok()
                && fourth.shutdown().await.is_ok()
                && wait_for_close(&mut fourth).await == CloseKind::Fin
            {
                return;
            }
        }
    };
    timeout(STEP_TIMEOUT, retry_until_served).await.unwrap();

    second.shutdown().await.unwrap();
    assert_eq!(wait_for_close(&mut second).await, CloseKind::Fin);
}

#[tokio::test]
async fn at_the_limit_the_oldest_idle_connection_is_evicted() {
    let mut agent =
        GraphiteTestAgent::with_limits(ClientLimits { connections: 3, ..ClientLimits::default() }, None);
    agent.start_committing();
    let mut producer = agent.connect().await;
    producer.write_all(b"a 1 1700000000\n").await.unwrap();
    agent.wait_for_lines(1).await;
    let mut oldest = agent.connect().await;
    let mut silent = agent.connect().await;

    // New connections are rejected until the oldest connection has been idle long enough.
    let retry_until_admitted = async {
        loop {
            let Ok(mut newcomer) = TcpStream::connect(agent.address).await else {
                continue;
            };
            tokio::select! {
                end = wait_for_close(&mut oldest) => return (newcomer, end),
                _ = wait_for_close(&mut newcomer) => {}
            }
        }
    };
    let (mut newcomer, end) = timeout(STEP_TIMEOUT, retry_until_admitted).await.unwrap();
    assert_eq!(end, CloseKind::Reset);

    for client in [&mut newcomer, &mut silent, &mut producer] {
        client.shutdown().await.unwrap();
        assert_eq!(wait_for_close(client).await, CloseKind::Fin);
    }
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn many_connections_at_once_lose_no_lines() {
    const CLIENTS: usize = 200;
    const LINES: usize = 500;
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();

    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut stream = agent.connect().await;
        clients.spawn(async move {
            let lines: String = (0..LINES)
                .map(|line| format!("c{client}.l{line} 1 1700000001\n"))
                .collect();
            stream.write_all(lines.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            wait_for_close(&mut stream).await
        });
    }
    while let Some(result) = clients.join_next().await {
        assert_eq!(result.unwrap(), CloseKind::Fin);
    }

    let lines = agent.committed_lines().await;
    let distinct: std::collections::HashSet<&str> = lines.lines().collect();
    assert_eq!(distinct.len(), CLIENTS * LINES);
    assert_eq!(lines.lines().count(), CLIENTS * LINES);
    for client in 0..CLIENTS {
        let prefix = format!("c{client}.");
        let client_lines = lines.lines().filter(|line| line.starts_with(&prefix));
        for (index, line) in client_lines.enumerate() {
            assert_eq!(line, format!("c{client}.l{index} 1 1700000001"));
        }
    }
}

#[tokio::test]
async fn while_the_spool_is_full_no_line_is_accepted_and_no_receipt_is_sent() {
    let mut agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    agent.commit_until_full().await;

    let mut client = agent.connect().await;
    client.write_all(b"a 1 1700000001\n").await.unwrap();
    client.shutdown().await.unwrap();
    assert_no_response(&mut client).await;

    agent.stop.cancel();
    assert_eq!(wait_for_close(&mut client).await, CloseKind::Reset);
    assert_eq!(agent.committed_lines().await, "");
}

#[tokio::test]
async fn datagrams_carry_several_lines_and_need_no_last_lf() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();

    client
        .send_to(b"a 1 1700000001\nb 2 1700000002", agent.address)
        .await
        .unwrap();
    client.send_to(b"", agent.address).await.unwrap();
    client.send_to(b"bad\nc 3 1700000003\n", agent.address).await.unwrap();
    let large: String = (0..3000).map(|line| format!("l{line} 1 1700000001\n")).collect();
    client.send_to(large.as_bytes(), agent.address).await.unwrap();

    let lines = agent.wait_for_lines(3003).await;
    assert!(
        lines.starts_with("a 1 1700000001\nb 2 1700000002\nc 3 1700000003\nl0 1 1700000001\n"),
        "{}",
        &lines[..40]
    );
    assert_eq!(agent.spool.report().await.unwrap().dead_letters, 1);
}

/// Otherwise a disconnected client would occupy a connection slot for as long as the spool is full. A client that has
/// only half-closed keeps waiting.
#[tokio::test]
async fn while_the_spool_is_full_a_closed_connection_is_noticed() {
    let mut agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    agent.commit_until_full().await;
    let listener = tokio::net::TcpListener::bind(UNUSED_LOOPBACK_ADDRESS).await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"a 1 1700000001\n").await.unwrap();
    client.shutdown().await.unwrap();

    let (stream, peer) = listener.accept().await.unwrap();
    let permit = ClientLimiter::new(ClientLimits::default())
        .admit_connection(peer.ip(), InputKind::Graphite)
        .unwrap();
    let session = session::GraphiteSession::new(
        stream,
        peer.into(),
        SessionProgress::default(),
        permit,
        agent.listener_state(),
    );
    let mut running = std::pin::pin!(session.run());
    for _ in 0..10 {
        assert!(
            running.as_mut().now_or_never().is_none(),
            "the session ended although the client only half-closed"
        );
        agent.spool.tick().await.unwrap();
    }

    socket2::SockRef::from(&client)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop(client);
    let end = timeout(STEP_TIMEOUT, running)
        .await
        .expect("the closed connection is not noticed");
    assert!(matches!(end, Err(session::GraphiteInputSessionError::ConnectionLost(_))), "{end:?}");

    agent.spool.tick().await.unwrap();
    let losses = agent.losses().await;
    assert_eq!((&*losses[0].reason, losses[0].lines), ("spool_full", 1));
}

#[tokio::test]
async fn unread_pickles_are_counted_when_a_full_agent_stops() {
    let mut agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    agent.commit_until_full().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let empty_list = b"\0\0\0\x02].";
    let one_metric = b"\0\0\0\x0f]U\x01aJ\0\xf1SeK\x01\x86\x86a.";
    client
        .write_all(&[&empty_list[..], one_metric].concat().repeat(400))
        .await
        .unwrap();

    let clients = ClientLimiter::new(ClientLimits::default());
    agent
        .tasks
        .spawn(serve_pickle(listener.into(), clients.clone(), agent.listener_state()));
    while clients.connection_count(InputKind::Pickle) == 0 {
        agent.spool.tick().await.unwrap();
    }

    // Counting has a deadline, which must not depend on the speed of this machine.
    tokio::time::pause();
    agent.stop.cancel();
    let mut poll = tokio::time::interval(std::time::Duration::from_millis(1));
    while clients.connection_count(InputKind::Pickle) > 0 {
        poll.tick().await;
    }
    tokio::time::resume();

    agent.spool.tick().await.unwrap();
    let losses = agent.losses().await;
    assert_eq!(losses.iter().map(|loss| loss.lines).sum::<i64>(), 400);
}

#[tokio::test]
async fn datagrams_that_come_while_the_spool_is_full_are_counted() {
    let mut agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    agent.commit_until_full().await;

    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client
        .send_to(b"a 1 1700000001\nb 1 1700000001\nbad\n", agent.address)
        .await
        .unwrap();

    let loss = agent.wait_for_loss().await;
    assert_eq!((&*loss.link, &*loss.reason, loss.lines), ("", "spool_full", 2));
    assert_eq!(agent.committed_lines().await, "");
}

#[tokio::test]
async fn datagrams_that_the_kernel_drops_are_counted() {
    const SENT: i64 = 1000;
    let mut agent = GraphiteTestAgent::new().await;

    // The listener's task runs only once this task waits.
    let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..SENT {
        client.send_to(&[b'x'; 60_000], agent.address).unwrap();
    }
    agent.start_committing();

    let loss = agent.wait_for_loss().await;
    assert_eq!((&*loss.link, &*loss.reason), ("", "udp_buffer"));
    assert!((1..SENT).contains(&loss.lines), "{loss:?}");
}

#[tokio::test]
async fn the_error_for_a_port_in_use_names_the_port() {
    let occupant = std::net::UdpSocket::bind(UNUSED_LOOPBACK_ADDRESS).unwrap();
    let address = occupant.local_addr().unwrap();

    let error = bind::bind_udp("graphite over UDP", address).unwrap_err();

    let text = format!("cannot listen on {address} for graphite over UDP: the port is already in use");
    assert!(error.to_string().starts_with(&text), "{error}");
}
