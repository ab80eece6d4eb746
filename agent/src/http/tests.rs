//! Tests with real sockets, and with clients that send or read nothing.

use std::net::SocketAddr;
use std::time::Duration;

use access::tls::testing::TlsFixture;
use access::tls::{ClientCertPolicy, PlainAndTlsListeners};
use axum::Router;
use axum::routing::get;
use futures_util::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;

/// No test takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// More connections than one client may have.
const SILENT_CLIENTS: usize = 300;

async fn bind_listener() -> (TcpListener, SocketAddr) {
    // The tests in this process share its file descriptors.
    access::clients::fd_budget::raise_open_file_limit();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Runs `test` against a minimal server.
async fn with_server(listeners: PlainAndTlsListeners, test: impl Future<Output = ()>) {
    let large_body = "x".repeat(64 << 20);
    let router = Router::new()
        .route("/healthz", get(async || "alive\n"))
        .route("/large", get(move || std::future::ready(large_body.clone())));

    let stop = CancellationToken::new();
    let test = async {
        test.await;
        stop.cancel();
    };
    let server_and_test = async {
        tokio::join!(
            server::serve(
                listeners,
                router,
                access::clients::fd_budget::max_http_endpoint_connections,
                stop.clone()
            ),
            test
        )
    };
    timeout(TEST_TIMEOUT, server_and_test)
        .await
        .expect("silent clients block others");
}

/// Advances the clock, then resumes it. A paused clock would also jump while the test waits for a socket.
async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn assert_alive(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
    stream.flush().await.unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("\r\n\r\nalive\n"), "{response}");
}

#[tokio::test]
async fn silent_clients_do_not_block_others() {
    let (listener, address) = bind_listener().await;
    with_server(PlainAndTlsListeners::from(listener), async {
        let mut silent_clients = join_all((0..SILENT_CLIENTS).map(|_| TcpStream::connect(address))).await;
        assert_alive(TcpStream::connect(address).await.unwrap()).await;

        advance_clock(Duration::from_secs(10)).await;
        let bytes_read = silent_clients[0].as_mut().unwrap().read(&mut [0]).await.unwrap();
        assert_eq!(bytes_read, 0, "the oldest connection is closed");
    })
    .await;
}

#[tokio::test]
async fn silent_tls_handshakes_do_not_block_others() {
    let tls = TlsFixture::new();
    let (listener, address) = bind_listener().await;
    let acceptor = tls
        .load_certificates(&tls.server_settings())
        .await
        .acceptor(ClientCertPolicy::Required)
        .with_timeout(2 * TEST_TIMEOUT);

    with_server(PlainAndTlsListeners::with_tls(listener, acceptor), async {
        let _silent_clients = join_all((0..SILENT_CLIENTS).map(|_| TcpStream::connect(address))).await;
        assert_alive(tls.connect(address, None).await.unwrap()).await;
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected() {
    let (listener, address) = bind_listener().await;
    with_server(PlainAndTlsListeners::from(listener), async {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"GET /large HTTP/1.0\r\n\r\n").await.unwrap();

        // The kernel responds with a reset if bytes arrive on a connection that it has closed.
        while client.write_all(b" ").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}
