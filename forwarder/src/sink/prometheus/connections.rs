//! Carries a session's HTTP requests over keep-alive connections.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use topology::model::PrometheusUpstream;

use super::database_state::SharedRemoteDatabaseState;
use super::error::RemoteWriteError;
use crate::connect::CONNECT_TIMEOUT;
use crate::connect::path::{SendProgressCallback, TcpPathWatch};
use crate::http::{HttpConnection, HttpError, Request, Response};
use crate::tls::LazyTlsCredentials;

/// A connection that has been idle for this long is not reused, because the server or a proxy may be about to close it.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The connect timeout is extended by this many measured round trips.
const CONNECT_ROUND_TRIPS: u32 = 4;
pub(super) const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// The HTTP transport to a database. Simulations implement it without a network.
pub trait HttpTransport: Send + Sync {
    /// Sends `request`, and waits for the response until there has been no traffic for `timeout`.
    fn send_request(
        &self,
        request: Request<Bytes>,
        timeout: Duration,
        progress: SendProgressCallback,
    ) -> BoxFuture<'_, Result<Response<Bytes>, RemoteWriteError>>;
}

/// A connection pool.
pub(super) struct HttpConnectionPool {
    upstream: PrometheusUpstream,
    database: SharedRemoteDatabaseState,
    idle: Mutex<Vec<IdleConnection>>,
}

struct IdleConnection {
    connection: HttpConnection,
    path: TcpPathWatch,
    last_response_at: Instant,
}

impl HttpConnectionPool {
    pub(super) fn new(upstream: &PrometheusUpstream, database: &SharedRemoteDatabaseState) -> Self {
        Self {
            upstream: upstream.clone(),
            database: database.clone(),
            idle: Mutex::default(),
        }
    }

    /// Removes and returns the most recently used connection that is still usable.
    fn take_idle_connection(&self) -> Option<IdleConnection> {
        let mut connections = self.idle.lock();
        connections.retain(|entry| entry.last_response_at.elapsed() < IDLE_CONNECTION_TIMEOUT);
        connections.retain_mut(|entry| entry.connection.is_open());
        connections.pop()
    }

    async fn open_connection(&self) -> Result<(HttpConnection, TcpPathWatch), HttpError> {
        let PrometheusUpstream { url, proxy, tls, .. } = &self.upstream;
        let tls = LazyTlsCredentials::new(tls.clone());
        let tls = if url.is_tls { Some(&tls) } else { None };

        // The SYN may have to wait behind the requests on our other connections.
        let meter = self.database.lock().path_meter.clone();
        let round_trip = meter.quality(Instant::now()).unwrap_or_default().round_trip;
        let timeout = CONNECT_TIMEOUT + CONNECT_ROUND_TRIPS * round_trip;

        let (connection, mut path) =
            HttpConnection::open(&url.endpoint, proxy.as_deref(), tls, timeout).await?;
        self.database.lock().address = Some(path.address);
        path.meter = meter;
        Ok((connection, path))
    }
}

impl HttpTransport for HttpConnectionPool {
    fn send_request(
        &self,
        request: Request<Bytes>,
        timeout: Duration,
        progress: SendProgressCallback,
    ) -> BoxFuture<'_, Result<Response<Bytes>, RemoteWriteError>> {
        Box::pin(async move {
            let (mut connection, mut path) = match self.take_idle_connection() {
                Some(IdleConnection { connection, path, .. }) => (connection, path),
                None => self.open_connection().await?,
            };
            path.progress = progress;

            let exchange = connection.send_and_read_response(request, MAX_RESPONSE_BYTES);
            let error = match path.run_with_idle_timeout(timeout, exchange).await {
                Some(Ok(response)) => {
                    self.idle.lock().push(IdleConnection {
                        connection,
                        path,
                        last_response_at: Instant::now(),
                    });
                    return Ok(response);
                }
                Some(Err(error)) => error.into(),
                None => RemoteWriteError::Timeout,
            };

            // The connection is discarded, so that a partial response cannot be attributed to another request. The
            // idle connections may be dead, too.
            self.idle.lock().clear();
            Err(path.network_failure().map_or(error, RemoteWriteError::Network))
        })
    }
}
