//! HTTP GET requests, with optional TLS.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, timeout_at};
use topology::model::Endpoint;
use topology::redact::Untrusted;
use topology::text::Visible;

use super::{HttpConnection, HttpError, Request, Response, StatusCode, Uri, header};
use crate::duration::Rounded;
use crate::tls::TlsOnce;

/// The maximum response size.
pub const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why a GET request failed.
#[derive(Debug, thiserror::Error)]
pub enum GetError {
    /// The exchange failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The server returned an error status. The string is empty or contains the server's reason.
    #[error("the server returned {0}{reason}", reason = format_reason(.1))]
    Status(StatusCode, String),
    /// The server responded with a redirect.
    #[error("redirected to {}; use that address", Untrusted(.0))]
    Moved(String),
    /// The response exceeds the size limit: it is endless, or comes from the wrong endpoint.
    #[error("the response is larger than {} MiB", .0 >> 20)]
    TooLong(usize),
    /// A header contains characters that HTTP does not allow.
    #[error("invalid value for header `{0}`")]
    Header(&'static str),
    /// The response is not UTF-8.
    #[error("the response is not UTF-8 text")]
    NoText,
    /// The request timed out.
    #[error("no response within {0}")]
    Silent(Rounded),
}

/// Formats the server's reason, if any, to follow an HTTP status.
pub(crate) fn format_reason(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {}", Untrusted(reason)) }
}

/// Returns the response body of `GET url` if the status is 2xx.
pub async fn get(url: &Uri, limit: Duration, tls: &TlsOnce) -> Result<String, GetError> {
    let response = Page::open(url, &[], limit, tls).await?;
    response.text(ANSWER_BYTES_MAX, Duration::ZERO).await
}

/// A streamed response body. Memory use is independent of its size.
pub struct Page {
    connection: HttpConnection,
    body: Incoming,
    bytes: usize,
    /// The part of the `limit` that the server has not used yet.
    left: Duration,
    limit: Duration,
}

impl Page {
    /// Sends `GET url` with `headers`, and checks for a 2xx status. `limit` is the timeout for the whole response,
    /// excluding the time between calls to [`Page::next`].
    pub async fn open(
        url: &Uri,
        headers: &[(&'static str, String)],
        limit: Duration,
        tls: &TlsOnce,
    ) -> Result<Self, GetError> {
        Self::open_if(|status| status.is_success(), url, headers, limit, tls).await
    }

    /// Like [`Page::open`], but `is_acceptable` decides whether a status is acceptable.
    pub async fn open_if(
        is_acceptable: fn(StatusCode) -> bool,
        url: &Uri,
        headers: &[(&'static str, String)],
        limit: Duration,
        tls: &TlsOnce,
    ) -> Result<Self, GetError> {
        let deadline = Instant::now() + limit;
        let (connection, body) =
            match timeout_at(deadline, ask(is_acceptable, url, headers, limit, tls)).await {
                Ok(response) => response?,
                Err(_) => return Err(GetError::Silent(Rounded(limit))),
            };

        if body.size_hint().lower() > ANSWER_BYTES_MAX as u64 {
            return Err(GetError::TooLong(ANSWER_BYTES_MAX));
        }
        Ok(Self { connection, body, bytes: 0, left: deadline - Instant::now(), limit })
    }

    /// The number of remaining bytes, if the server sent a content length.
    pub fn length(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// Reads the rest of the body, up to `max_bytes`. Each byte extends the timeout by `time_per_byte`.
    pub async fn text(mut self, max_bytes: usize, time_per_byte: Duration) -> Result<String, GetError> {
        let mut text = Vec::new();
        while let Some(chunk) = self.next().await? {
            if text.len() + chunk.len() > max_bytes {
                return Err(GetError::TooLong(max_bytes));
            }
            self.left += time_per_byte * u32::try_from(chunk.len()).unwrap_or(u32::MAX);
            text.extend_from_slice(&chunk);
        }

        String::from_utf8(text).map_err(|_| GetError::NoText)
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, GetError> {
        let read_frame = async { self.body.frame().await.transpose().map_err(HttpError::from) };
        let deadline = Instant::now() + self.left;
        let outcome = timeout_at(deadline, self.connection.drive(read_frame)).await;
        self.left = deadline - Instant::now();

        let Ok(result) = outcome else { return Err(GetError::Silent(Rounded(self.limit))) };
        let Some(frame) = result? else { return Ok(None) };

        let chunk = frame.into_data().unwrap_or_default();
        self.bytes += chunk.len();
        if self.bytes > ANSWER_BYTES_MAX {
            return Err(GetError::TooLong(ANSWER_BYTES_MAX));
        }
        Ok(Some(chunk))
    }
}

/// The host and the port of `url`.
pub fn endpoint(url: &Uri) -> Endpoint {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let default_port = if is_tls(url) { 443 } else { 80 };
    Endpoint { host, port: url.port_u16().unwrap_or(default_port) }
}

fn is_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

async fn ask(
    is_acceptable: fn(StatusCode) -> bool,
    url: &Uri,
    headers: &[(&'static str, String)],
    limit: Duration,
    tls: &TlsOnce,
) -> Result<(HttpConnection, Incoming), GetError> {
    let tls = if is_tls(url) { Some(tls) } else { None };
    let (mut connection, _) = HttpConnection::open(&endpoint(url), None, tls, limit).await?;

    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    for (name, value) in headers {
        let value = value.parse().map_err(|_| GetError::Header(name))?;
        request.headers_mut().insert(*name, value);
    }

    let response = connection.send(request).await?;
    if response.status().is_redirection()
        && let Some(location) = response.headers().get(header::LOCATION)
    {
        // The query string of a login page may contain a token.
        let location = location.as_bytes().split(|byte| *byte == b'?').next().unwrap_or_default();
        return Err(GetError::Moved(Visible(location).to_string()));
    }
    if !is_acceptable(response.status()) {
        return Err(GetError::Status(response.status(), reason(&mut connection, response).await));
    }

    Ok((connection, response.into_body()))
}

/// The first line of a plain text 400 response. It explains the error, such as a probe for an unknown module.
async fn reason(connection: &mut HttpConnection, mut response: Response<Incoming>) -> String {
    const MAX_REASON_BYTES: usize = 100;

    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_plain_text = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    if response.status() != StatusCode::BAD_REQUEST || !is_plain_text {
        return String::new();
    }

    let read_frame = async { Ok(response.frame().await.transpose()?) };
    let text = match connection.drive(read_frame).await {
        Ok(Some(frame)) => frame.into_data().unwrap_or_default(),
        Ok(None) | Err(_) => Bytes::new(),
    };

    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    Visible(&line[..line.len().min(MAX_REASON_BYTES)]).to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_error_names_the_new_address_after_a_redirect() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/metrics", listener.local_addr().unwrap()).parse().unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            let response = "HTTP/1.1 301 Moved Permanently\r\nLocation: https://new.example/?token=x\r\nContent-Length: 0\r\n\r\n";
            client.write_all(response.as_bytes()).await.unwrap();
            client
        };

        let tls = TlsOnce::default();
        let (response, _client) = tokio::join!(get(&url, Duration::from_secs(60), &tls), server);

        assert_eq!(
            response.unwrap_err().to_string(),
            "redirected to \"https://new.example/\"; use that address"
        );
    }

    /// The reader may have to wait for a full spool.
    #[tokio::test]
    async fn a_pause_of_the_reader_costs_the_server_no_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n").await.unwrap();
            client
        };

        let limit = Duration::from_secs(60);
        let tls = TlsOnce::default();
        let (page, mut client) = tokio::join!(Page::open(&url, &[], limit, &tls), server);
        let mut page = page.unwrap();

        tokio::time::pause();
        tokio::time::advance(2 * limit).await;
        tokio::time::resume();

        let (chunk, _) = tokio::join!(page.next(), client.write_all(b"a"));
        assert_eq!(chunk.unwrap().unwrap(), "a");
    }
}
