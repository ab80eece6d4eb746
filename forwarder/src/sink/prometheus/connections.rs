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
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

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
        connections.retain_mut(|entry| {
            entry.last_response_at.elapsed() < IDLE_CONNECTION_TIMEOUT && entry.connection.is_open()
        });
        connections.pop()
    }

    async fn open_connection(&self) -> Result<(HttpConnection, TcpPathWatch), HttpError> {
        let PrometheusUpstream { url, proxy, tls, .. } = &self.upstream;
        let tls = LazyTlsCredentials::new(tls.clone());
        let tls = if url.is_tls { Some(&tls) } else { None };

        let (connection, path) =
            HttpConnection::open(&url.endpoint, proxy.as_deref(), tls, CONNECT_TIMEOUT).await?;
        self.database.lock().address = Some(path.address);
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

            let result = match path
                .run_with_idle_timeout(
                    timeout,
                    connection.send_and_read_response(request, MAX_RESPONSE_BYTES),
                )
                .await
            {
                Some(result) => result.map_err(RemoteWriteError::from),
                None => Err(RemoteWriteError::Timeout),
            };

            if result.is_ok() {
                self.idle
                    .lock()
                    .push(IdleConnection { connection, path, last_response_at: Instant::now() });
            } else {
                // The connection is discarded, so that a partial response cannot be attributed to another request. The
                // idle connections may be dead, too.
                self.idle.lock().clear();
            }
            result
        })
    }
}
