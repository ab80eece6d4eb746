//! Gets a page over HTTP, with or without TLS.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use topology::model::{Endpoint, TlsClient};

use super::{HttpConnection, HttpError, Request, StatusCode, Uri, header};
use crate::duration::Rounded;

/// The longest answer that is read.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why there is no page.
#[derive(Debug, thiserror::Error)]
pub enum GetError {
    /// The exchange failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The status is not one of success.
    #[error("the answer is {0}")]
    Status(StatusCode),
    /// The page is at another address now.
    #[error("it has moved to {0}; use that address")]
    Moved(String),
    /// The page is not UTF-8.
    #[error("the answer is no text")]
    NoText,
    /// The server took too long.
    #[error("no answer within {0}")]
    Silent(Rounded),
}

/// Returns the answer to `GET url`, if its status is one of success.
pub async fn get(url: &Uri, limit: Duration, tls: &TlsClient) -> Result<String, GetError> {
    timeout(limit, exchange(url, limit, tls)).await.unwrap_or(Err(GetError::Silent(Rounded(limit))))
}

async fn exchange(url: &Uri, limit: Duration, tls: &TlsClient) -> Result<String, GetError> {
    let is_tls = url.scheme_str() == Some("https");
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let endpoint = Endpoint { host, port: url.port_u16().unwrap_or(if is_tls { 443 } else { 80 }) };
    let (mut connection, _) = HttpConnection::open(&endpoint, is_tls.then_some(tls), limit).await?;
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    let response = connection.exchange(request, ANSWER_BYTES_MAX).await?;
    if response.status().is_redirection()
        && let Some(place) = response.headers().get(header::LOCATION)
    {
        return Err(GetError::Moved(String::from_utf8_lossy(place.as_bytes()).into_owned()));
    }
    if !response.status().is_success() {
        return Err(GetError::Status(response.status()));
    }
    String::from_utf8(response.into_body().into()).map_err(|_| GetError::NoText)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_error_names_the_new_address_of_a_page_that_has_moved() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/metrics", listener.local_addr().unwrap()).parse().unwrap();
        let server = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.read_buf(&mut Vec::new()).await.unwrap();
            let answer = "HTTP/1.1 301 Moved Permanently\r\nLocation: https://new.example/\r\nContent-Length: 0\r\n\r\n";
            client.write_all(answer.as_bytes()).await.unwrap();
            client
        };
        let tls = TlsClient::default();
        let (answer, _client) = tokio::join!(get(&url, Duration::from_secs(60), &tls), server);
        assert_eq!(answer.unwrap_err().to_string(), "it has moved to https://new.example/; use that address");
    }
}
