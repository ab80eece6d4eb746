//! An HTTP/1.1 client with optional TLS. It shares certificate verification with links, so its errors include a remedy.

mod get;

use std::error::Error;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue, InvalidHeaderValue};
pub use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use topology::model::{Endpoint, Proxy};

use crate::dial::path::PathWatch;
use crate::dial::{ProxyError, Transport, Unreachable, dial_watched, tunnel};
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::tls::{FileError, TlsError, TlsOnce};
pub(crate) use get::format_reason;
pub use get::{ANSWER_BYTES_MAX, GetError, Page, endpoint, get};

/// The inactivity timeout for a TLS handshake.
const HANDSHAKE_SILENCE_MAX: Duration = Duration::from_secs(30);
/// The maximum read buffer size per connection. The response headers must fit.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Why an HTTP request failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The server could not be reached.
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    /// The proxy tunnel could not be opened.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// A TLS file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The host name is not a valid header value.
    #[error("the host name is invalid")]
    Host(#[from] InvalidHeaderValue),
    /// The connection was lost before the response was complete.
    #[error("connection lost: {0}")]
    Broken(String),
    /// The response body is truncated or too long.
    #[error("cannot read the response: {0}")]
    Body(String),
}

impl Fault for HttpError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Unreachable(unreachable) => unreachable.fault(),
            Self::Proxy(_) => FaultKind::Proxy.into(),
            Self::File(_) | Self::Tls(_) => FaultKind::Credentials.into(),
            Self::Broken(_) => FaultKind::HungUp.into(),
            Self::Host(_) | Self::Body(_) => LinkFault::default(),
        }
    }
}

impl From<hyper::Error> for HttpError {
    fn from(error: hyper::Error) -> Self {
        // The root cause is more useful than "connection error". For example, the server may require a certificate.
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self::Broken(cause.to_string())
    }
}

type Driver = http1::Connection<TokioIo<Transport>, Full<Bytes>>;

/// An open connection. It carries one request at a time.
pub struct HttpConnection {
    requests: http1::SendRequest<Full<Bytes>>,
    driver: Fuse<Pin<Box<Driver>>>,
    host: HeaderValue,
}

impl HttpConnection {
    /// Connects to `endpoint`, using TLS if `tls` is set. `limit` is the connect timeout. The caller uses the returned
    /// path watch to time out each request.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        proxy: Option<&Proxy>,
        tls: Option<&TlsOnce>,
        limit: Duration,
    ) -> Result<(Self, PathWatch), HttpError> {
        let (stream, mut path) = match proxy {
            Some(proxy) => tunnel(proxy, endpoint, limit).await?,
            None => dial_watched(endpoint, limit).await?,
        };

        let transport = match tls {
            None => Transport::Left(stream),
            Some(tls) => {
                let files = tls.files().await?;
                let handshake = files.begin_at(stream, endpoint);
                match path.wait_for(HANDSHAKE_SILENCE_MAX, handshake).await {
                    Some(tls_stream) => Transport::Right(Box::new(tls_stream?)),
                    None => return Err(TlsError::Silent(HANDSHAKE_SILENCE_MAX).into()),
                }
            }
        };
        let (requests, driver) =
            http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).handshake(TokioIo::new(transport)).await?;

        let default_port = if tls.is_some() { ":443" } else { ":80" };
        let address = endpoint.to_string();
        let host = HeaderValue::from_str(address.strip_suffix(default_port).unwrap_or(&address))?;

        Ok((Self { requests, driver: Box::pin(driver).fuse(), host }, path))
    }

    /// Whether the server has not closed the connection.
    pub fn is_open(&mut self) -> bool {
        if self.driver.is_terminated() {
            return false;
        }

        // The driver only notices a close when it is polled.
        (&mut self.driver).now_or_never().is_none()
    }

    /// Sends a request and reads the whole response. Keeps only about the first `max_bytes` bytes, because Prometheus
    /// may return one line per rejected sample.
    pub async fn exchange(
        &mut self,
        request: Request<Bytes>,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (head, mut body) = self.send(request).await?.into_parts();

        let read_body = async {
            let mut content = Vec::new();
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| HttpError::Body(error.to_string()))?;
                if content.len() < max_bytes
                    && let Some(chunk) = frame.data_ref()
                {
                    content.extend_from_slice(chunk);
                }
            }
            Ok(content)
        };
        let content = self.drive(read_body).await?;

        Ok(Response::from_parts(head, content.into()))
    }

    /// Sends a request and reads the response headers.
    async fn send(&mut self, mut request: Request<Bytes>) -> Result<Response<Incoming>, HttpError> {
        request.headers_mut().insert(HOST, self.host.clone());
        let response = self.requests.send_request(request.map(Full::new));
        self.drive(async { Ok(response.await?) }).await
    }

    /// Drives the connection's I/O until `response` completes.
    async fn drive<T>(
        &mut self,
        response: impl Future<Output = Result<T, HttpError>>,
    ) -> Result<T, HttpError> {
        let mut response = pin!(response);
        let driver_result = tokio::select! {
            result = &mut response => return result,
            result = &mut self.driver => result,
        };

        // The server has closed the connection, but the end of its response may still be unread.
        match (response.await, driver_result) {
            (Err(_), Err(connection_error)) => Err(connection_error.into()),
            (result, _) => result,
        }
    }
}
