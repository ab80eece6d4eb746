//! A listener stops and suspends its sessions, and another listener resumes them.

use tokio::net::UnixStream;

use super::*;
use crate::graphite::handover::SuspendedSessions;

/// `[("a.b", (1700000001, 5))]`, with its length prefix.
const PICKLE: &[u8] = b"\0\0\0\x13\x80\x02]U\x03a.bJ\x01\xf1\x53\x65K\x05\x86\x86a.";

/// The listeners of one process.
struct ListenerGeneration {
    plaintext: SocketAddr,
    pickle: SocketAddr,
    handover: SessionHandover,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl ListenerGeneration {
    async fn start(agent: &GraphiteTestAgent, limits: ClientLimits, sessions: SuspendedSessions) -> Self {
        let handover = SessionHandover::new(sessions);
        let stop = CancellationToken::new();
        let mut shared = agent.listener_state();
        shared.handover = handover.clone();
        shared.stop = stop.clone();

        let listen = || bind::bind_tcp("test", UNUSED_LOOPBACK_ADDRESS.parse().unwrap()).unwrap();
        let (plaintext_listener, pickle_listener) = (listen(), listen());
        let plaintext = plaintext_listener.local_addr().unwrap();
        let pickle = pickle_listener.local_addr().unwrap();
        let unix_listener = GraphiteUnixListener::bind(&agent.dir.path().join("edge.sock"))
            .await
            .unwrap();

        let clients = ClientLimiter::new(limits);
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_tcp(plaintext_listener, clients.clone(), shared.clone()));
        tasks.spawn(serve_pickle(pickle_listener.into(), clients.clone(), shared.clone()));
        tasks.spawn(serve_unix(unix_listener, clients, shared));
        Self { plaintext, pickle, handover, stop, tasks }
    }

    async fn first(agent: &GraphiteTestAgent) -> Self {
        Self::start(agent, ClientLimits::default(), SuspendedSessions::default()).await
    }

    async fn suspend(self) -> SuspendedSessions {
        self.handover.start_collecting();
        self.stop.cancel();
        self.tasks.join_all().await;
        self.handover.take_all()
    }

    async fn restart(self, agent: &GraphiteTestAgent) -> Self {
        Self::start(agent, ClientLimits::default(), self.suspend().await).await
    }
}

/// Connects, and waits until the listener has accepted the connection, which it does in order.
async fn connect_and_wait(address: SocketAddr) -> TcpStream {
    let client = TcpStream::connect(address).await.unwrap();
    let mut probe = TcpStream::connect(address).await.unwrap();
    probe.shutdown().await.unwrap();
    // The probe gets a receipt, or an error at a connection limit.
    wait_for_close(&mut probe).await;
    client
}

#[tokio::test]
async fn a_line_or_a_pickle_arrives_whole_wherever_a_restart_splits_it() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let listeners = ListenerGeneration::first(&agent).await;

    let mut clients = Vec::new();
    for (address, message) in [(listeners.plaintext, &b"a.b 5 1700000001\n"[..]), (listeners.pickle, PICKLE)]
    {
        for split in 0..=message.len() {
            let mut client = connect_and_wait(address).await;
            client.write_all(&message[..split]).await.unwrap();
            clients.push((client, &message[split..]));
        }
    }

    let _listeners = listeners.restart(&agent).await.restart(&agent).await;
    for (client, rest) in &mut clients {
        client.write_all(rest).await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(wait_for_close(client).await, CloseKind::Fin);
    }
    assert_eq!(agent.committed_lines().await, "a.b 5 1700000001\n".repeat(clients.len()));
}

#[tokio::test]
async fn the_tail_of_an_overlong_line_is_skipped_and_reported_after_a_restart() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let listeners = ListenerGeneration::first(&agent).await;

    let mut client = UnixStream::connect(agent.dir.path().join("edge.sock")).await.unwrap();
    client
        .write_all(format!("a 1 1700000001\n{}", "x".repeat(5000)).as_bytes())
        .await
        .unwrap();
    agent.wait_for_lines(1).await;

    let _listeners = listeners.restart(&agent).await;
    client
        .write_all(b"tail 2 1700000002\nb 3 1700000003\n")
        .await
        .unwrap();
    client.shutdown().await.unwrap();

    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("1 lines refused"), "{response}");
    assert_eq!(agent.committed_lines().await, "a 1 1700000001\nb 3 1700000003\n");
}

#[tokio::test]
async fn a_connection_that_no_listener_admits_is_reset() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let listeners = ListenerGeneration::first(&agent).await;
    let mut first = connect_and_wait(listeners.plaintext).await;
    let mut second = connect_and_wait(listeners.plaintext).await;

    let limits = ClientLimits { connections: 1, ..ClientLimits::default() };
    let listeners = ListenerGeneration::start(&agent, limits, listeners.suspend().await).await;
    let sessions = listeners.suspend().await;
    assert_eq!(sessions.connections.len(), 1);

    // systemd does this if no process follows.
    drop(sessions);
    assert_eq!(wait_for_close(&mut first).await, CloseKind::Reset);
    assert_eq!(wait_for_close(&mut second).await, CloseKind::Reset);
}

#[tokio::test]
async fn the_lines_that_a_full_spool_leaves_unread_reach_the_next_process() {
    let mut full_agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    full_agent.commit_until_full().await;
    let listeners = ListenerGeneration::first(&full_agent).await;

    let mut plaintext = TcpStream::connect(listeners.plaintext).await.unwrap();
    let mut pickle = TcpStream::connect(listeners.pickle).await.unwrap();
    plaintext.write_all(b"a.b 5 1700000001\n").await.unwrap();
    pickle.write_all(&PICKLE.repeat(2)).await.unwrap();
    assert_no_response(&mut plaintext).await;

    let sessions = listeners.suspend().await;
    assert_eq!(full_agent.committed_lines().await, "");

    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let _listeners = ListenerGeneration::start(&agent, ClientLimits::default(), sessions).await;
    assert_eq!(agent.wait_for_lines(3).await, "a.b 5 1700000001\n".repeat(3));
}

#[tokio::test]
async fn the_second_half_of_a_split_datagram_line_is_no_series_after_a_restart() {
    let mut agent = GraphiteTestAgent::new().await;
    agent.start_committing();
    let socket = std::net::UdpSocket::bind(UNUSED_LOOPBACK_ADDRESS).unwrap();
    socket.set_nonblocking(true).unwrap();
    let client = UdpSocket::bind(UNUSED_LOOPBACK_ADDRESS).await.unwrap();
    client.connect(socket.local_addr().unwrap()).await.unwrap();

    let handover = SessionHandover::default();
    handover.start_collecting();
    let stop = CancellationToken::new();
    stop.cancel();

    // Each listener reads one datagram while it stops.
    let first_block = format!("{:\n>1024}", "web.");
    for datagram in [&first_block, "cpu 1 1700000001\nb 2 1700000002\n"] {
        client.send(datagram.as_bytes()).await.unwrap();
        let socket = UdpSocket::from_std(socket.try_clone().unwrap()).unwrap();
        socket.readable().await.unwrap();
        serve_udp(socket, agent.intake.clone(), Clock::system(), handover.clone(), stop.clone()).await;
    }
    assert_eq!(agent.wait_for_lines(1).await, "b 2 1700000002\n");
}
