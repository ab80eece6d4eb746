//! HTTP GET requests, with optional TLS.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use iri_string::types::{UriAbsoluteStr, UriReferenceStr};
use tokio::time::{Instant, timeout_at};
use topology::model::Endpoint;
use topology::redact::QuotedUntrustedText;
use topology::text::EscapedBytes;

use super::{HttpConnection, HttpError, Request, Response, StatusCode, Uri, header};
use crate::duration::RoundedDuration;
use crate::tls::LazyTlsCredentials;

/// The maximum response size.
pub const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
/// As in Go's HTTP client.
const MAX_REDIRECTS: usize = 10;

/// Why a GET request failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpGetError {
    /// The exchange failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The server returned an error status. The string is empty or contains the server's reason.
    #[error("the server returned {0}{reason}", reason = format_reason_suffix(.1))]
    Status(StatusCode, String),
    /// The server responded with a redirect.
    #[error("redirected to {}; use that address", QuotedUntrustedText(.0))]
    Redirected(String),
    /// The redirects do not end.
    #[error("redirected more than {MAX_REDIRECTS} times")]
    TooManyRedirects,
    /// The response exceeds the size limit: it is endless, or comes from the wrong endpoint.
    #[error("the response is larger than {} MiB", .0 >> 20)]
    TooLong(usize),
    /// A header contains characters that HTTP does not allow.
    #[error("invalid value for header `{0}`")]
    InvalidHeader(&'static str),
    /// The response is not UTF-8.
    #[error("the response is not UTF-8 text")]
    NotUtf8,
    /// The request timed out.
    #[error("no response within {0}")]
    Timeout(RoundedDuration),
}

/// Formats the server's reason, if any, to follow an HTTP status.
pub(crate) fn format_reason_suffix(reason: &str) -> String {
    if reason.is_empty() {
        String::new()
    } else {
        format!(": {}", QuotedUntrustedText(reason))
    }
}

/// Returns the response body of `GET url` if the status is 2xx.
pub async fn get_text(
    url: &Uri,
    timeout: Duration,
    tls: &LazyTlsCredentials,
) -> Result<String, HttpGetError> {
    let response = StreamingHttpResponse::get(url, &[], timeout, tls).await?;
    response.read_to_string(MAX_RESPONSE_BYTES, Duration::ZERO).await
}

/// A streamed response body. Memory use is independent of its size.
pub struct StreamingHttpResponse {
    connection: HttpConnection,
    body: Incoming,
    received_bytes: usize,
    /// The part of the `timeout` that the server has not used yet.
    remaining_time: Duration,
    timeout: Duration,
}

impl StreamingHttpResponse {
    /// Sends `GET url` with `headers`, and checks for a 2xx status. `timeout` applies to the whole response,
    /// excluding the time between calls to [`StreamingHttpResponse::next_chunk`].
    pub async fn get(
        url: &Uri,
        headers: &[(&'static str, String)],
        timeout: Duration,
        tls: &LazyTlsCredentials,
    ) -> Result<Self, HttpGetError> {
        Self::get_with_status_check(|status| status.is_success(), url, headers, timeout, tls).await
    }

    /// Like [`StreamingHttpResponse::get`], but `is_acceptable` decides whether a status is acceptable.
    pub async fn get_with_status_check(
        is_acceptable: fn(StatusCode) -> bool,
        url: &Uri,
        headers: &[(&'static str, String)],
        timeout: Duration,
        tls: &LazyTlsCredentials,
    ) -> Result<Self, HttpGetError> {
        let request = async {
            let (connection, response) = send_get_request(url, headers, timeout, tls).await?;
            check_status(is_acceptable, connection, response).await
        };
        Self::start(request, timeout).await
    }

    /// Like [`StreamingHttpResponse::get`], but follows redirects, except from HTTPS to HTTP. The `authorization` header and
    /// the client certificate go only to the origin of `url`.
    pub async fn get_following_redirects(
        url: &Uri,
        headers: &[(&'static str, String)],
        timeout: Duration,
        tls: &LazyTlsCredentials,
    ) -> Result<Self, HttpGetError> {
        let mut public_headers = headers.to_vec();
        public_headers.retain(|(name, _)| header::AUTHORIZATION != *name);
        let anonymous_tls = tls.without_identity();

        let request = async {
            let mut next_url = url.clone();
            for _ in 0..=MAX_REDIRECTS {
                let is_same_origin = has_same_origin(&next_url, url);
                let (headers, tls) = if is_same_origin {
                    (headers, tls)
                } else {
                    (&*public_headers, &anonymous_tls)
                };
                let (connection, response) = send_get_request(&next_url, headers, timeout, tls).await?;

                let needs_login =
                    matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                if needs_login && !is_same_origin {
                    return Err(redirect_error(next_url.to_string().as_bytes()));
                }
                match redirect_location(&response).and_then(|location| resolve_redirect(&next_url, location))
                {
                    Some(url) => next_url = url,
                    None => return check_status(|status| status.is_success(), connection, response).await,
                }
            }
            Err(HttpGetError::TooManyRedirects)
        };
        Self::start(request, timeout).await
    }

    /// Waits for the head of the response to `request`.
    async fn start(
        request: impl Future<Output = Result<(HttpConnection, Incoming), HttpGetError>>,
        timeout: Duration,
    ) -> Result<Self, HttpGetError> {
        let deadline = Instant::now() + timeout;
        let Ok(response) = timeout_at(deadline, request).await else {
            return Err(HttpGetError::Timeout(RoundedDuration(timeout)));
        };
        let (connection, body) = response?;

        if body.size_hint().lower() > MAX_RESPONSE_BYTES as u64 {
            return Err(HttpGetError::TooLong(MAX_RESPONSE_BYTES));
        }
        Ok(Self {
            connection,
            body,
            received_bytes: 0,
            remaining_time: deadline - Instant::now(),
            timeout,
        })
    }

    /// The number of remaining bytes, if the server sent a content length.
    pub fn remaining_bytes(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// Reads the rest of the body, up to `max_bytes`. Each byte extends the timeout by `time_per_byte`.
    pub async fn read_to_string(
        mut self,
        max_bytes: usize,
        time_per_byte: Duration,
    ) -> Result<String, HttpGetError> {
        let mut text = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            if text.len() + chunk.len() > max_bytes {
                return Err(HttpGetError::TooLong(max_bytes));
            }
            self.remaining_time += time_per_byte * u32::try_from(chunk.len()).unwrap_or(u32::MAX);
            text.extend_from_slice(&chunk);
        }

        String::from_utf8(text).map_err(|_| HttpGetError::NotUtf8)
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, HttpGetError> {
        let read_frame = async { self.body.frame().await.transpose().map_err(HttpError::from) };
        let deadline = Instant::now() + self.remaining_time;
        let outcome = timeout_at(deadline, self.connection.drive_until(read_frame)).await;
        self.remaining_time = deadline - Instant::now();

        let Ok(result) = outcome else {
            return Err(HttpGetError::Timeout(RoundedDuration(self.timeout)));
        };
        let Some(frame) = result? else { return Ok(None) };

        let chunk = frame.into_data().unwrap_or_default();
        self.received_bytes += chunk.len();
        if self.received_bytes > MAX_RESPONSE_BYTES {
            return Err(HttpGetError::TooLong(MAX_RESPONSE_BYTES));
        }
        Ok(Some(chunk))
    }
}

/// The host and the port of `url`.
pub fn endpoint_from_url(url: &Uri) -> Endpoint {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let default_port = if is_https(url) { 443 } else { 80 };
    Endpoint { host, port: url.port_u16().unwrap_or(default_port) }
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn has_same_origin(url: &Uri, other: &Uri) -> bool {
    let [endpoint, other_endpoint] = [url, other].map(endpoint_from_url);
    is_https(url) == is_https(other)
        && endpoint.port == other_endpoint.port
        && endpoint.host.eq_ignore_ascii_case(&other_endpoint.host)
}

async fn send_get_request(
    url: &Uri,
    headers: &[(&'static str, String)],
    timeout: Duration,
    tls: &LazyTlsCredentials,
) -> Result<(HttpConnection, Response<Incoming>), HttpGetError> {
    let tls = if is_https(url) { Some(tls) } else { None };
    let (mut connection, _) = HttpConnection::open(&endpoint_from_url(url), None, tls, timeout).await?;

    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    for (name, value) in headers {
        let value = value.parse().map_err(|_| HttpGetError::InvalidHeader(name))?;
        request.headers_mut().insert(*name, value);
    }

    let response = connection.send_request(request).await?;
    Ok((connection, response))
}

fn redirect_location(response: &Response<Incoming>) -> Option<&[u8]> {
    let location = response.headers().get(header::LOCATION)?;
    response.status().is_redirection().then_some(location.as_bytes())
}

/// The URL that `location` stands for in a response from `base`, unless it is invalid or less secure.
fn resolve_redirect(base: &Uri, location: &[u8]) -> Option<Uri> {
    // The query stays as it is, because servers do not escape one such as `match[]=up`.
    let location = str::from_utf8(location).ok()?;
    let (reference, query) = location.split_at(location.find(['?', '#']).unwrap_or(location.len()));

    let base_text = format!("{}://{}{}", base.scheme()?, base.authority()?, base.path());
    let resolved = UriReferenceStr::new(reference)
        .ok()?
        .resolve_against(UriAbsoluteStr::new(&base_text).ok()?);
    let url: Uri = format!("{resolved}{query}").parse().ok()?;

    let is_allowed = is_https(&url) || (url.scheme_str() == Some("http") && !is_https(base));
    is_allowed.then_some(url)
}

fn redirect_error(location: &[u8]) -> HttpGetError {
    // The query string of a login page may contain a token, and the login a passcode.
    let location = location.split(|byte| *byte == b'?').next().unwrap_or_default();
    let mut location = EscapedBytes(location).to_string();

    if let (Some(scheme_end), Some(login_end)) = (location.find("//"), location.rfind('@'))
        && scheme_end < login_end
    {
        location.drain(scheme_end + 2..=login_end);
    }
    HttpGetError::Redirected(location)
}

/// Returns the body of `response`, unless it is a redirect or its status is not acceptable.
async fn check_status(
    is_acceptable: fn(StatusCode) -> bool,
    mut connection: HttpConnection,
    response: Response<Incoming>,
) -> Result<(HttpConnection, Incoming), HttpGetError> {
    if let Some(location) = redirect_location(&response) {
        return Err(redirect_error(location));
    }
    if !is_acceptable(response.status()) {
        return Err(HttpGetError::Status(
            response.status(),
            read_bad_request_reason(&mut connection, response).await,
        ));
    }

    Ok((connection, response.into_body()))
}

/// The first line of a plain text 400 response. It explains the error, such as a probe for an unknown module.
async fn read_bad_request_reason(
    connection: &mut HttpConnection,
    mut response: Response<Incoming>,
) -> String {
    const MAX_REASON_BYTES: usize = 100;

    let content_type = response.headers().get(header::CONTENT_TYPE);
    // A Go server that gets plain HTTP on its TLS port says so without a content type.
    let is_plain_text = content_type.is_none_or(|value| value.as_bytes().starts_with(b"text/plain"));
    if response.status() != StatusCode::BAD_REQUEST || !is_plain_text {
        return String::new();
    }

    let read_frame = async { Ok(response.frame().await.transpose()?) };
    let text = match connection.drive_until(read_frame).await {
        Ok(Some(frame)) => frame.into_data().unwrap_or_default(),
        Ok(None) | Err(_) => Bytes::new(),
    };

    let line = text
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
        .trim_ascii();
    EscapedBytes(&line[..line.len().min(MAX_REASON_BYTES)]).to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_error_names_the_new_address_after_a_redirect() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/metrics", listener.local_addr().unwrap())
            .parse()
            .unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            let response = "HTTP/1.1 301 Moved Permanently\r\nLocation: https://u:hunter2@new.example/?token=x\r\nContent-Length: 0\r\n\r\n";
            client.write_all(response.as_bytes()).await.unwrap();
            client
        };

        let tls = LazyTlsCredentials::default();
        let (response, _client) = tokio::join!(get_text(&url, Duration::from_secs(60), &tls), server);

        assert_eq!(
            response.unwrap_err().to_string(),
            "redirected to \"https://new.example/\"; use that address"
        );
    }

    #[test]
    fn a_location_is_relative_to_its_request_and_never_leaves_tls() {
        let base = "https://a:1/x/y?match[]=up".parse().unwrap();
        let resolve = |location: &str| Some(resolve_redirect(&base, location.as_bytes())?.to_string());

        for (location, expected) in [
            ("/metrics/?match[]=up", "https://a:1/metrics/?match[]=up"),
            ("../z#top", "https://a:1/z"),
            ("?page=2", "https://a:1/x/y?page=2"),
            ("//b/m", "https://b/m"),
        ] {
            assert_eq!(resolve(location).as_deref(), Some(expected));
        }
        assert_eq!(["http://a:1/", "file:///etc/passwd", "/a b"].map(resolve), [None, None, None]);
    }

    /// Answers a request with each of `heads`, and returns whether each request had the passcode.
    async fn respond(listener: &TcpListener, heads: &[&str]) -> Vec<bool> {
        let mut has_passcode = Vec::new();
        for head in heads {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            client.read_buf(&mut request).await.unwrap();
            has_passcode.push(String::from_utf8(request).unwrap().contains("sea-mail"));

            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
            client.write_all(response.as_bytes()).await.unwrap();
        }
        has_passcode
    }

    #[tokio::test]
    async fn a_few_redirects_are_followed_and_only_the_first_origin_gets_the_passcode() {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [url, other_url] =
            [&first, &second].map(|listener| format!("http://{}/m", listener.local_addr().unwrap()));
        let get = async || {
            let headers = [("authorization", "Bearer sea-mail".to_owned())];
            let tls = LazyTlsCredentials::default();
            let result = StreamingHttpResponse::get_following_redirects(
                &url.parse().unwrap(),
                &headers,
                Duration::from_secs(60),
                &tls,
            )
            .await;
            result.err().map(|error| error.to_string())
        };
        let to_same_origin = "307 Temporary Redirect\r\nLocation: /m/";
        let redirects = [to_same_origin, &format!("302 Found\r\nLocation: {other_url}")];

        let outcome = tokio::join!(get(), respond(&first, &redirects), respond(&second, &["200 OK"]));
        assert_eq!(outcome, (None, vec![true, true], vec![false]));

        let (error, ..) =
            tokio::join!(get(), respond(&first, &redirects), respond(&second, &["401 Unauthorized"]));
        assert_eq!(error, Some(format!("redirected to \"{other_url}\"; use that address")));

        let endless_redirects = [to_same_origin; MAX_REDIRECTS + 1];
        let (error, _) = tokio::join!(get(), respond(&first, &endless_redirects));
        assert_eq!(error.unwrap(), "redirected more than 10 times");
    }

    #[tokio::test]
    async fn the_error_quotes_a_go_server_that_expects_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            let response =
                "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
            client.write_all(response.as_bytes()).await.unwrap();
            client
        };

        let tls = LazyTlsCredentials::default();
        let (response, _client) = tokio::join!(get_text(&url, Duration::from_secs(60), &tls), server);

        let error = response.unwrap_err().to_string();
        assert!(error.contains("Client sent an HTTP request to an HTTPS server."), "{error}");
    }

    /// The reader may have to wait for a full spool.
    #[tokio::test]
    async fn a_pause_of_the_reader_costs_the_server_no_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            client
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n")
                .await
                .unwrap();
            client
        };

        let timeout = Duration::from_secs(60);
        let tls = LazyTlsCredentials::default();
        let (page, mut client) = tokio::join!(StreamingHttpResponse::get(&url, &[], timeout, &tls), server);
        let mut page = page.unwrap();

        tokio::time::pause();
        tokio::time::advance(2 * timeout).await;
        tokio::time::resume();

        let (chunk, _) = tokio::join!(page.next_chunk(), client.write_all(b"a"));
        assert_eq!(chunk.unwrap().unwrap(), "a");
    }
}
