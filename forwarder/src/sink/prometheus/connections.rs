//! Carries a session's HTTP requests over keep-alive connections.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use topology::model::PrometheusUpstream;

use super::error::WriteError;
use super::memory::LinkMemory;
use crate::dial::CONNECT_TIMEOUT;
use crate::dial::path::{PathWatch, Progress};
use crate::http::{HttpConnection, HttpError, Request, Response};
use crate::tls::TlsOnce;

/// A connection that has been idle for this long is not reused, because the server or a proxy may be about to close it.
const IDLE_MAX: Duration = Duration::from_secs(30);
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The HTTP transport to a database. Simulations implement it without a network.
pub trait Exchange: Send + Sync {
    /// Sends `request`, and waits for the response until there has been no traffic for `timeout`.
    fn exchange(
        &self,
        request: Request<Bytes>,
        timeout: Duration,
        progress: Progress,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WriteError>>;
}

/// A connection pool.
pub(super) struct Connections {
    upstream: PrometheusUpstream,
    memory: LinkMemory,
    idle: Mutex<Vec<IdleConnection>>,
}

struct IdleConnection {
    connection: HttpConnection,
    path: PathWatch,
    last_response_at: Instant,
}

impl Connections {
    pub(super) fn new(upstream: &PrometheusUpstream, database: &LinkMemory) -> Self {
        Self { upstream: upstream.clone(), memory: database.clone(), idle: Mutex::default() }
    }

    /// Removes and returns the most recently used connection that is still usable.
    fn take_idle_connection(&self) -> Option<IdleConnection> {
        let mut connections = self.idle.lock();
        connections
            .retain_mut(|entry| entry.last_response_at.elapsed() < IDLE_MAX && entry.connection.is_open());
        connections.pop()
    }

    async fn open(&self) -> Result<(HttpConnection, PathWatch), HttpError> {
        let PrometheusUpstream { url, proxy, tls, .. } = &self.upstream;
        let tls = TlsOnce::new(tls.clone());
        let tls = if url.is_tls { Some(&tls) } else { None };

        let (connection, path) =
            HttpConnection::open(&url.endpoint, proxy.as_deref(), tls, CONNECT_TIMEOUT).await?;
        self.memory.lock().address = Some(path.address);
        Ok((connection, path))
    }
}

impl Exchange for Connections {
    fn exchange(
        &self,
        request: Request<Bytes>,
        timeout: Duration,
        progress: Progress,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WriteError>> {
        Box::pin(async move {
            let (mut connection, mut path) = match self.take_idle_connection() {
                Some(IdleConnection { connection, path, .. }) => (connection, path),
                None => self.open().await?,
            };
            path.progress = progress;

            let result = match path.wait_for(timeout, connection.exchange(request, ANSWER_BYTES_MAX)).await {
                Some(result) => result.map_err(WriteError::from),
                None => Err(WriteError::Silent),
            };

            if result.is_ok() {
                self.idle.lock().push(IdleConnection { connection, path, last_response_at: Instant::now() });
            } else {
                // The connection is discarded, so that a partial response cannot be attributed to another request. The
                // idle connections may be dead, too.
                self.idle.lock().clear();
            }
            result
        })
    }
}
