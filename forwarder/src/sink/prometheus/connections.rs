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

/// The way to a database. Simulations implement it without a network.
pub trait Exchange: Send + Sync {
    /// Sends `request`, and waits for the response until there has been no traffic for `limit`.
    fn exchange(
        &self,
        request: Request<Bytes>,
        limit: Duration,
        progress: Progress,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WriteError>>;
}

/// A connection pool.
pub(super) struct Connections {
    upstream: PrometheusUpstream,
    memory: LinkMemory,
    /// Idle connections, each with the time of its last response.
    idle: Mutex<Vec<(HttpConnection, PathWatch, Instant)>>,
}

impl Connections {
    pub(super) fn new(upstream: &PrometheusUpstream, memory: &LinkMemory) -> Self {
        Self { upstream: upstream.clone(), memory: memory.clone(), idle: Mutex::default() }
    }

    async fn open(&self) -> Result<(HttpConnection, PathWatch), HttpError> {
        let PrometheusUpstream { url, proxy, tls, .. } = &self.upstream;
        let tls = TlsOnce::new(tls.clone());
        let tls = url.is_tls.then_some(&tls);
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
        limit: Duration,
        progress: Progress,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WriteError>> {
        Box::pin(async move {
            self.idle.lock().retain_mut(|(it, _, at)| at.elapsed() < IDLE_MAX && it.is_open());
            let idle = self.idle.lock().pop();
            let (mut connection, mut path) = match idle {
                Some((connection, path, _)) => (connection, path),
                None => self.open().await?,
            };
            path.progress = progress;
            let response = path.wait_for(limit, connection.exchange(request, ANSWER_BYTES_MAX)).await;
            match response {
                Some(Ok(_)) => self.idle.lock().push((connection, path, Instant::now())),
                // The connection is discarded, so that a partial response cannot be attributed to another request. The
                // idle connections may be dead, too.
                _ => self.idle.lock().clear(),
            }
            Ok(response.ok_or(WriteError::Silent)??)
        })
    }
}
