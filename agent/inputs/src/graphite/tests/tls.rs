//! Tests of the plaintext listener over TLS, where the receipt is `close_notify` followed by a FIN.

use access::tls::testing::TlsFixture;
use access::tls::{ClientCertPolicy, PlainAndTlsListeners};
use forwarder::tls::TlsStream;

use super::*;

/// Adds a listener with TLS to `agent`.
async fn add_tls_listener(agent: &mut GraphiteTestAgent, tls: &TlsFixture) -> SocketAddr {
    let certificates = tls.load_certificates(&tls.server_settings()).await;
    let listener = bind::bind_tcp("graphite+tls", "127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let listeners =
        PlainAndTlsListeners::with_tls(listener, certificates.acceptor(ClientCertPolicy::Required));

    let shared = agent.listener_state();
    agent
        .tasks
        .spawn(serve_tcp(listeners, ClientLimiter::new(ClientLimits::default()), shared));
    address
}

/// Waits for the connection to close. A FIN alone is not a receipt.
async fn wait_for_tls_close(client: &mut TlsStream) -> CloseKind {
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

async fn assert_no_tls_response(client: &mut TlsStream) {
    assert!(
        timeout(NO_RESPONSE_TIMEOUT, client.read(&mut [0; 16])).await.is_err(),
        "the agent must not respond yet"
    );
}

#[tokio::test]
async fn a_close_notify_is_acknowledged_once_all_lines_are_committed() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    let mut client = tls.connect(address, None).await.unwrap();

    client
        .write_all(b"a 1 1700000001\nb 2 1700000002\r\nlast.without.lf 3 1700000000")
        .await
        .unwrap();
    client.shutdown().await.unwrap();
    assert_no_tls_response(&mut client).await;

    agent.start_committing();
    assert_eq!(wait_for_tls_close(&mut client).await, CloseKind::Fin);
    assert_eq!(
        agent.committed_lines().await,
        "a 1 1700000001\nb 2 1700000002\nlast.without.lf 3 1700000000\n"
    );
}

#[tokio::test]
async fn lines_are_committed_while_the_connection_is_open() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    agent.start_committing();
    let mut client = tls.connect(address, None).await.unwrap();

    for byte in b"a 1 1700000001\r\nb 2 1700000002\n" {
        client.write_all(&[*byte]).await.unwrap();
        client.flush().await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(agent.wait_for_lines(2).await, "a 1 1700000001\nb 2 1700000002\n");

    client.shutdown().await.unwrap();
    assert_eq!(wait_for_tls_close(&mut client).await, CloseKind::Fin);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_long_stream_arrives_complete_and_in_order() {
    const LINES: usize = 100_000;
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    agent.start_committing();
    let mut client = tls.connect(address, None).await.unwrap();

    let lines: String = (0..LINES).map(|number| format!("m {number} 1700000001\n")).collect();
    client.write_all(lines.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();

    assert_eq!(wait_for_tls_close(&mut client).await, CloseKind::Fin);
    let committed_lines = agent.committed_lines().await;
    assert!(committed_lines == lines, "{} lines", committed_lines.lines().count());
}

#[tokio::test]
async fn if_a_commit_fails_a_tls_client_is_reset() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    let mut closed = tls.connect(address, None).await.unwrap();
    let mut open = tls.connect(address, None).await.unwrap();

    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\n").await.unwrap();
    open.flush().await.unwrap();
    assert_no_tls_response(&mut open).await;

    agent.fail_all_commits();
    assert_eq!(wait_for_tls_close(&mut closed).await, CloseKind::Reset);
    assert_eq!(
        wait_for_tls_close(&mut open).await,
        CloseKind::Reset,
        "the agent does not wait for close_notify"
    );
}

/// Anyone on the network path can close a connection and truncate `a 1700` to `a 17`.
#[tokio::test]
async fn a_truncated_stream_gets_no_receipt_and_its_unfinished_line_is_rejected() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    let mut client = tls.connect(address, None).await.unwrap();

    client.write_all(b"a 1 1700000001\nb 17").await.unwrap();
    client.flush().await.unwrap();
    socket2::SockRef::from(client.socket())
        .shutdown(std::net::Shutdown::Write)
        .unwrap();
    agent.start_committing();

    assert_eq!(wait_for_tls_close(&mut client).await, CloseKind::Reset);
    assert_eq!(agent.wait_for_lines(1).await, "a 1 1700000001\n");
    assert_eq!(agent.spool.report().await.unwrap().dead_letters, 1);
}

#[tokio::test]
async fn when_the_agent_stops_only_closed_tls_sessions_get_a_receipt() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    let mut closed = tls.connect(address, None).await.unwrap();
    let mut open = tls.connect(address, None).await.unwrap();
    let mut silent = TcpStream::connect(address).await.unwrap();

    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\nunfinished").await.unwrap();
    open.flush().await.unwrap();
    assert_no_tls_response(&mut open).await;

    agent.stop.cancel();
    agent.start_committing();

    assert_eq!(wait_for_tls_close(&mut closed).await, CloseKind::Fin);
    assert_eq!(wait_for_tls_close(&mut open).await, CloseKind::Reset);
    assert_eq!(wait_for_close(&mut silent).await, CloseKind::Reset);
    let lines = agent.committed_lines().await;
    assert!(lines.contains("a 1 1700000001\n") && lines.contains("b 1 1700000001\n"), "{lines}");
    assert!(!lines.contains("unfinished"), "{lines}");
}

#[tokio::test]
async fn a_client_on_the_wrong_port_is_reset_and_its_lines_are_ignored() {
    let mut agent = GraphiteTestAgent::new().await;
    let tls = TlsFixture::new();
    let address = add_tls_listener(&mut agent, &tls).await;
    agent.start_committing();

    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(b"a 1 1700000001\n").await.unwrap();
    plain.shutdown().await.unwrap();
    assert_eq!(wait_for_close(&mut plain).await, CloseKind::Reset);

    let error = tls.connect(agent.address, None).await.unwrap_err();
    assert!(error.contains("the TLS handshake failed"), "{error}");

    assert_eq!(agent.committed_lines().await, "");
    assert_eq!(agent.spool.report().await.unwrap().dead_letters, 0);
}
