//! Tests of the plaintext listener over TLS, where the receipt is `close_notify` followed by a FIN.

use forwarder::tls::TlsStream;

use super::*;
use crate::tls::tests::Rig as Tls;
use crate::tls::{ClientCertificate, Listeners};

/// Adds a listener with TLS to `agent`.
async fn secured(agent: &mut Agent, tls: &Tls) -> SocketAddr {
    let certificates = tls.certificates(&tls.server()).await;
    let listener = bind::tcp("graphite+tls", "127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let listeners = Listeners::with_tls(listener, certificates.acceptor(ClientCertificate::Required));

    let shared = agent.shared();
    agent.tasks.spawn(serve_tcp(listeners, Clients::new(Limits::default()), shared));
    address
}

/// Waits for the connection to close. A FIN alone is not a receipt.
async fn tls_answer(client: &mut TlsStream) -> Answer {
    match timeout(LIMIT, client.read(&mut [0; 16])).await.expect("the agent closes the connection") {
        Ok(0) => Answer::Fin,
        Ok(_) => panic!("the agent never writes"),
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Answer::Reset,
        Err(error) => panic!("{error}"),
    }
}

async fn assert_no_tls_answer(client: &mut TlsStream) {
    assert!(timeout(A_WHILE, client.read(&mut [0; 16])).await.is_err(), "the agent must not respond yet");
}

#[tokio::test]
async fn a_close_notify_is_acknowledged_once_all_lines_are_committed() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    let mut client = tls.dial(address, None).await.unwrap();

    client.write_all(b"a 1 1700000001\nb 2 1700000002\r\nlast.without.lf 3 1700000000").await.unwrap();
    client.shutdown().await.unwrap();
    assert_no_tls_answer(&mut client).await;

    agent.commit();
    assert_eq!(tls_answer(&mut client).await, Answer::Fin);
    assert_eq!(agent.committed().await, "a 1 1700000001\nb 2 1700000002\nlast.without.lf 3 1700000000\n");
}

#[tokio::test]
async fn lines_are_committed_while_the_connection_is_open() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    agent.commit();
    let mut client = tls.dial(address, None).await.unwrap();

    for byte in b"a 1 1700000001\r\nb 2 1700000002\n" {
        client.write_all(&[*byte]).await.unwrap();
        client.flush().await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(agent.until_committed(2).await, "a 1 1700000001\nb 2 1700000002\n");

    client.shutdown().await.unwrap();
    assert_eq!(tls_answer(&mut client).await, Answer::Fin);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_long_stream_arrives_complete_and_in_order() {
    const LINES: usize = 100_000;
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    agent.commit();
    let mut client = tls.dial(address, None).await.unwrap();

    let lines: String = (0..LINES).map(|number| format!("m {number} 1700000001\n")).collect();
    client.write_all(lines.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();

    assert_eq!(tls_answer(&mut client).await, Answer::Fin);
    let committed_lines = agent.committed().await;
    assert!(committed_lines == lines, "{} lines", committed_lines.lines().count());
}

#[tokio::test]
async fn if_a_commit_fails_a_tls_client_is_reset() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    let mut closed = tls.dial(address, None).await.unwrap();
    let mut open = tls.dial(address, None).await.unwrap();

    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\n").await.unwrap();
    open.flush().await.unwrap();
    assert_no_tls_answer(&mut open).await;

    agent.fail();
    assert_eq!(tls_answer(&mut closed).await, Answer::Reset);
    assert_eq!(tls_answer(&mut open).await, Answer::Reset, "the agent does not wait for close_notify");
}

/// Anyone on the network path can close a connection and truncate `a 1700` to `a 17`.
#[tokio::test]
async fn a_truncated_stream_gets_no_receipt_and_its_unfinished_line_is_ignored() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    let mut client = tls.dial(address, None).await.unwrap();

    client.write_all(b"a 1 1700000001\nb 17").await.unwrap();
    client.flush().await.unwrap();
    socket2::SockRef::from(client.socket()).shutdown(std::net::Shutdown::Write).unwrap();
    agent.commit();

    assert_eq!(tls_answer(&mut client).await, Answer::Reset);
    assert_eq!(agent.until_committed(1).await, "a 1 1700000001\n");
    assert_eq!(agent.spool.report().await.unwrap().rejects, 0);
}

#[tokio::test]
async fn when_the_agent_stops_only_closed_tls_sessions_get_a_receipt() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    let mut closed = tls.dial(address, None).await.unwrap();
    let mut open = tls.dial(address, None).await.unwrap();
    let mut silent = TcpStream::connect(address).await.unwrap();

    closed.write_all(b"a 1 1700000001\n").await.unwrap();
    closed.shutdown().await.unwrap();
    open.write_all(b"b 1 1700000001\nunfinished").await.unwrap();
    open.flush().await.unwrap();
    assert_no_tls_answer(&mut open).await;

    agent.stop.cancel();
    agent.commit();

    assert_eq!(tls_answer(&mut closed).await, Answer::Fin);
    assert_eq!(tls_answer(&mut open).await, Answer::Reset);
    assert_eq!(answer(&mut silent).await, Answer::Reset);
    let lines = agent.committed().await;
    assert!(lines.contains("a 1 1700000001\n") && lines.contains("b 1 1700000001\n"), "{lines}");
    assert!(!lines.contains("unfinished"), "{lines}");
}

#[tokio::test]
async fn a_client_on_the_wrong_port_is_reset_and_its_lines_are_ignored() {
    let mut agent = Agent::new().await;
    let tls = Tls::new();
    let address = secured(&mut agent, &tls).await;
    agent.commit();

    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(b"a 1 1700000001\n").await.unwrap();
    plain.shutdown().await.unwrap();
    assert_eq!(answer(&mut plain).await, Answer::Reset);

    let error = tls.dial(agent.address, None).await.unwrap_err();
    assert!(error.contains("the TLS handshake failed"), "{error}");

    assert_eq!(agent.committed().await, "");
    assert_eq!(agent.spool.report().await.unwrap().rejects, 0);
}
