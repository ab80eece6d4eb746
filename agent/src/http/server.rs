//! The HTTP and HTTPS server. It accepts connections, serves requests, and disconnects clients that stop sending or
//! reading.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::time::Duration;

use access::clients::session_errors::SessionErrorLog;
use access::clients::sessions::{ClientSessionOutcome, ListenerSessions};
use access::tls::{
    ConnectionSecurity, PlainAndTlsListeners, TlsAcceptError, client_certificate_names, discard_until_closed,
};
use axum::Router;
use futures_util::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use inputs::post::HttpClientIdentity;
use socket2::SockRef;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::connections::{HttpConnectionLimiter, TrackedHttpConnection};

/// A client has this long to send the first byte of its first request.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for request headers. It is also the idle timeout between requests, and is long enough for a client that
/// sends one request per minute to keep its connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(75);
/// The interval between pings on an idle HTTP/2 connection.
const HTTP2_KEEP_ALIVE_INTERVAL: Duration = HEADER_TIMEOUT;
/// A client has this long to read what is written to it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The grace period for in-flight requests at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of the read buffer in front of hyper, which has a buffer of its own.
const READ_AHEAD_BYTES: usize = 512;
/// The size limit of hyper's buffer, and therefore of the request headers. The default is 400 kB per connection.
const MAX_BUFFER_BYTES: usize = 32 * 1024;
/// The maximum number of concurrent requests per HTTP/2 connection. The OpenTelemetry Collector sends ten.
const MAX_HTTP2_STREAMS: u32 = 32;
/// The HTTP/2 flow control window: body bytes that may be in transit or unread per connection.
const HTTP2_WINDOW_BYTES: u32 = 256 * 1024;
/// The header size limit per HTTP/2 request.
const MAX_HTTP2_HEADER_BYTES: u32 = 16 * 1024;
/// The start of the HTTP/2 connection preface.
const HTTP2_PREFACE_START: &[u8] = b"PRI";

const HTTPS_REQUIRED_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port requires HTTPS: use https://\n";

/// Serves `router` on `listeners` until `stop`. `max_connections` returns the current connection limit. Requests in
/// flight at shutdown get [`CLOSE_TIMEOUT`] to finish.
pub(crate) async fn serve(
    listeners: PlainAndTlsListeners,
    router: Router,
    max_connections: impl Fn() -> usize,
    stop: CancellationToken,
) {
    let has_http2 = listeners.has_http2;
    let mut connections = HttpConnectionLimiter::default();
    let mut sessions = ListenerSessions::new(listeners, SessionErrorLog::new("http"));

    while let Some((stream, peer, kind)) = sessions.accept(&stop).await {
        let Some(connection) = connections.admit_evicting_idle(peer.ip(), max_connections()) else {
            sessions.log_rejection(peer, &"too many of its requests are in progress");
            continue;
        };

        let service = HttpServiceSettings { router: router.clone(), has_http2 };
        let closing = sessions.closing_token();
        sessions.spawn(Weak::new(), handle_connection(stream, peer, kind, connection, service, closing));

        // An evicted connection keeps its file descriptor until its task exits.
        if sessions.count() > max_connections() {
            sessions.wait_for_session_end().await;
        }
    }

    sessions.shut_down(CLOSE_TIMEOUT).await;
}

/// The routes and HTTP versions that a listener offers.
struct HttpServiceSettings {
    router: Router,
    has_http2: bool,
}

/// Serves one connection until it closes or is evicted, or the node stops.
async fn handle_connection(
    stream: TcpStream,
    peer: SocketAddr,
    kind: ConnectionSecurity,
    connection: Arc<TrackedHttpConnection>,
    service: HttpServiceSettings,
    stop: CancellationToken,
) -> ClientSessionOutcome<SocketAddr> {
    // The kernel closes the connection of a client that does not read.
    let timeout_result = SockRef::from(&stream).set_tcp_user_timeout(Some(WRITE_TIMEOUT));
    let nodelay_result = stream.set_nodelay(true);
    if let Err(error) = timeout_result.and(nodelay_result) {
        tracing::debug!(%peer, %error, "an HTTP client disconnected before receiving a response");
        return None;
    }

    let session = async {
        match kind {
            ConnectionSecurity::Plain => {
                let client = HttpClientIdentity { address: peer.ip(), certificate_names: Arc::default() };
                serve_requests(stream, client, &connection, service, &stop).await;
            }
            ConnectionSecurity::Tls(acceptor) => {
                let handshake = stop.run_until_cancelled(Box::pin(acceptor.accept(stream))).await;
                match handshake.unwrap_or(Err(TlsAcceptError::Disconnected)) {
                    Ok(stream) => {
                        let client = HttpClientIdentity {
                            address: peer.ip(),
                            certificate_names: client_certificate_names(&stream).into(),
                        };
                        serve_requests(stream, client, &connection, service, &stop).await;
                    }
                    Err(TlsAcceptError::NotTls(mut stream)) => {
                        reject_plain_http(&mut stream).await;
                        return Some((peer, TlsAcceptError::NotTls(stream).to_string()));
                    }
                    Err(TlsAcceptError::Disconnected) => {
                        tracing::debug!(%peer, "an HTTPS client closed the connection without a request");
                    }
                    Err(error) => return Some((peer, error.to_string())),
                }
            }
        }
        None
    };

    tokio::select! {
        outcome = session => outcome,
        () = connection.wait_for_eviction() => None,
    }
}

/// Serves the requests of one client.
async fn serve_requests<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    client: HttpClientIdentity,
    connection: &Arc<TrackedHttpConnection>,
    service: HttpServiceSettings,
    stop: &CancellationToken,
) {
    // The first bytes show which HTTP version the client speaks.
    let mut stream = BufReader::with_capacity(READ_AHEAD_BYTES, stream);
    let first_read = stop
        .run_until_cancelled(timeout(FIRST_BYTE_TIMEOUT, stream.fill_buf()))
        .await;
    let Some(Ok(Ok(first_bytes))) = first_read else { return };
    if first_bytes.is_empty() {
        return;
    }
    let is_http2 = service.has_http2 && first_bytes.starts_with(HTTP2_PREFACE_START);

    let handler = service_fn(|mut request: Request<Incoming>| {
        // The connection cannot be evicted until the response is ready.
        let busy_guard = connection.begin_request();
        request.extensions_mut().insert(client.clone());
        TowerToHyperService::new(service.router.clone())
            .call(request)
            .inspect(|_| drop(busy_guard))
    });

    let result = if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(HTTP2_KEEP_ALIVE_INTERVAL)
            .max_concurrent_streams(MAX_HTTP2_STREAMS)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .max_header_list_size(MAX_HTTP2_HEADER_BYTES);

        let session = builder.serve_connection(TokioIo::new(stream), handler);
        Box::pin(run_with_graceful_shutdown(session, http2::Connection::graceful_shutdown, stop)).await
    } else {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(MAX_BUFFER_BYTES);

        let session = builder.serve_connection(TokioIo::new(stream), handler);
        run_with_graceful_shutdown(session, http1::Connection::graceful_shutdown, stop).await
    };

    if let Err(error) = result {
        tracing::debug!(%error, "an HTTP connection closed");
    }
}

/// Drives `session` to completion. On `stop`, calls `shut_down` to start a graceful shutdown.
async fn run_with_graceful_shutdown<C: Future>(
    session: C,
    shut_down: impl FnOnce(Pin<&mut C>),
    stop: &CancellationToken,
) -> C::Output {
    let mut session = pin!(session);
    tokio::select! {
        result = session.as_mut() => result,
        () = stop.cancelled() => {
            shut_down(session.as_mut());
            session.await
        }
    }
}

/// Sends an error to a client that used plain HTTP on the HTTPS port. The client may have disconnected already.
async fn reject_plain_http(stream: &mut TcpStream) {
    let send_response = async {
        stream.write_all(HTTPS_REQUIRED_RESPONSE).await?;
        stream.shutdown().await
    };

    if let Ok(Ok(())) = timeout(WRITE_TIMEOUT, send_response).await {
        discard_until_closed(stream).await;
    }
}
