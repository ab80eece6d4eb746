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

use crate::connect::path::TcpPathWatch;
use crate::connect::{ProxyError, TcpOrTlsStream, UnreachableError, connect_with_path_watch, open_tunnel};
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::tls::{LazyTlsCredentials, PemFileError, TlsConnectError};
pub(crate) use get::format_reason_suffix;
pub use get::{HttpGetError, MAX_RESPONSE_BYTES, StreamingHttpResponse, endpoint_from_url, get_text};

/// The inactivity timeout for a TLS handshake.
const HANDSHAKE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum read buffer size per connection. The response headers must fit.
const MAX_READ_BUFFER_BYTES: usize = 64 * 1024;

/// Why an HTTP request failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The server could not be reached.
    #[error(transparent)]
    Unreachable(#[from] UnreachableError),
    /// The proxy tunnel could not be opened.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// A TLS file cannot be used.
    #[error(transparent)]
    TlsFile(#[from] PemFileError),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(#[from] TlsConnectError),
    /// The host name is not a valid header value.
    #[error("the host name is invalid")]
    InvalidHost(#[from] InvalidHeaderValue),
    /// The connection was lost before the response was complete.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
    /// The response body is truncated or too long.
    #[error("cannot read the response: {0}")]
    Body(String),
}

impl ClassifyLinkError for HttpError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Unreachable(unreachable) => unreachable.classify(),
            Self::Proxy(_) => LinkErrorKind::Proxy.into(),
            Self::TlsFile(_) => LinkErrorKind::Credentials.into(),
            Self::Tls(error) => error.kind().into(),
            Self::ConnectionLost(_) => LinkErrorKind::ClosedWithoutResponse.into(),
            Self::InvalidHost(_) | Self::Body(_) => LinkErrorCause::default(),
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
        Self::ConnectionLost(cause.to_string())
    }
}

type HttpConnectionDriver = http1::Connection<TokioIo<TcpOrTlsStream>, Full<Bytes>>;

/// An open connection. It carries one request at a time.
pub struct HttpConnection {
    request_sender: http1::SendRequest<Full<Bytes>>,
    driver: Fuse<Pin<Box<HttpConnectionDriver>>>,
    host: HeaderValue,
}

impl HttpConnection {
    /// Connects to `endpoint`, using TLS if `tls` is set. `limit` is the connect timeout. The caller uses the returned
    /// path watch to time out each request.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        proxy: Option<&Proxy>,
        tls: Option<&LazyTlsCredentials>,
        limit: Duration,
    ) -> Result<(Self, TcpPathWatch), HttpError> {
        let (stream, mut path) = match proxy {
            Some(proxy) => open_tunnel(proxy, endpoint, limit).await?,
            None => connect_with_path_watch(endpoint, limit).await?,
        };

        let transport = match tls {
            None => TcpOrTlsStream::Left(stream),
            Some(tls) => {
                let files = tls.get_or_load().await?;
                let handshake = files.connect_and_record_expiry(stream, endpoint);
                let tls_stream = path
                    .run_with_idle_timeout(HANDSHAKE_IDLE_TIMEOUT, handshake)
                    .await
                    .unwrap_or(Err(TlsConnectError::Timeout(HANDSHAKE_IDLE_TIMEOUT)))
                    .map_err(|error| error.attribute_to_network(path.network_failure()))?;
                TcpOrTlsStream::Right(Box::new(tls_stream))
            }
        };
        let (request_sender, driver) = http1::Builder::new()
            .max_buf_size(MAX_READ_BUFFER_BYTES)
            .handshake(TokioIo::new(transport))
            .await?;

        let default_port = if tls.is_some() { ":443" } else { ":80" };
        let address = endpoint.to_string();
        let host = HeaderValue::from_str(address.strip_suffix(default_port).unwrap_or(&address))?;

        Ok((Self { request_sender, driver: Box::pin(driver).fuse(), host }, path))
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
    pub async fn send_and_read_response(
        &mut self,
        request: Request<Bytes>,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (head, mut body) = self.send_request(request).await?.into_parts();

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
        let content = self.drive_until(read_body).await?;

        Ok(Response::from_parts(head, content.into()))
    }

    /// Sends a request and reads the response headers.
    async fn send_request(&mut self, mut request: Request<Bytes>) -> Result<Response<Incoming>, HttpError> {
        request.headers_mut().insert(HOST, self.host.clone());
        let response = self.request_sender.send_request(request.map(Full::new));
        self.drive_until(async { Ok(response.await?) }).await
    }

    /// Drives the connection's I/O until `response` completes.
    async fn drive_until<T>(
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
