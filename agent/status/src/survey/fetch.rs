//! Queries a node endpoint such as `/status.json`, and distinguishes a dead node from an unreachable one.

use std::future::pending;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forwarder::RoundedDuration;
use forwarder::connect::connect_tcp;
use forwarder::http::{self, HttpError, HttpGetError, StreamingHttpResponse, Uri};
use forwarder::tls::LazyTlsCredentials;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Each byte received extends the deadline by this much, so a response of any size completes at 2 kB/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(500);
/// Larger responses are subject to a concurrency limit. The status of a node with a few links is about 5 kB.
const MAX_SMALL_RESPONSE_BYTES: u64 = 128 * 1024;

/// The timeouts for a query.
#[derive(Debug, Clone, Copy)]
pub struct NodeQueryTimeouts {
    /// A node that gives no sign of life within this time is silent.
    pub liveness: Duration,
    /// A live node may take this long to respond, plus `TIME_PER_BYTE`.
    pub response: Duration,
}

/// Queries node endpoints with shared settings.
#[derive(Debug)]
pub struct NodeHttpFetcher {
    timeouts: NodeQueryTimeouts,
    tls: LazyTlsCredentials,
    max_response_bytes: usize,
    large_response_permits: Semaphore,
    /// Advice appended to timeout errors.
    timeout_advice: &'static str,
}

/// The error of a failed query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct NodeQueryError {
    /// The category of the failure.
    pub kind: NodeQueryErrorKind,
    /// The message for the operator.
    pub text: String,
}

/// Classifies a [`NodeQueryError`] by what it implies about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeQueryErrorKind {
    /// According to the topology, the node cannot be queried from here.
    NotExposed,
    /// The survey ran out of time before querying the node.
    Skipped,
    /// The connection was refused, so nothing is listening.
    ConnectionRefused,
    /// The host accepted the connection, but no response arrived.
    Unresponsive,
    /// The response was not the expected one.
    UnexpectedResponse,
    /// The node's state is unknown. Possible causes include a firewall, a powered-off host and a missing CA.
    Unreachable,
}

impl NodeQueryError {
    pub(super) fn new(kind: NodeQueryErrorKind, message: impl Into<String>) -> Self {
        Self { kind, text: message.into() }
    }
}

impl NodeHttpFetcher {
    /// Creates a fetcher with no limit on total response memory, for CLI commands.
    pub fn new(timeouts: NodeQueryTimeouts, tls: LazyTlsCredentials) -> Self {
        let permits = Semaphore::new(Semaphore::MAX_PERMITS);
        Self {
            timeouts,
            tls,
            max_response_bytes: http::MAX_RESPONSE_BYTES,
            large_response_permits: permits,
            timeout_advice: "",
        }
    }

    /// Appends `advice` to every timeout error.
    pub fn with_timeout_advice(self, advice: &'static str) -> Self {
        Self { timeout_advice: advice, ..self }
    }

    /// Reads at most `max_concurrent` large responses concurrently, each of at most `max_bytes`.
    pub fn with_large_response_limits(self, max_concurrent: usize, max_bytes: usize) -> Self {
        Self {
            max_response_bytes: max_bytes,
            large_response_permits: Semaphore::new(max_concurrent),
            ..self
        }
    }

    pub(super) fn timeouts(&self) -> NodeQueryTimeouts {
        self.timeouts
    }

    /// Queries `endpoint` at a node's `base_url`, such as `http://eu:9613`. Opens up to two connections.
    pub async fn fetch(&self, base_url: &str, endpoint: &str) -> Result<String, NodeQueryError> {
        let url = endpoint_url(base_url, endpoint)?;
        let health_url = endpoint_url(base_url, "healthz")?;

        let is_connected = AtomicBool::new(false);
        let error = match self.get_with_liveness_probe(&url, &health_url, &is_connected).await {
            Ok(body) => return Ok(body),
            Err(error) => error,
        };

        let kind = classify_error(&error, is_connected.load(Ordering::Relaxed));
        let hint = match (kind, url.scheme_str()) {
            (NodeQueryErrorKind::ConnectionRefused, Some(listener)) => {
                format!("is the node running with `listen.{listener}` on that address? ")
            }
            _ => String::new(),
        };
        let advice = if is_timeout(&error) { self.timeout_advice } else { "" };
        Err(NodeQueryError::new(kind, format!("cannot read {url}: {hint}{error}{advice}")))
    }

    async fn get_with_liveness_probe(
        &self,
        url: &Uri,
        health_url: &Uri,
        is_connected: &AtomicBool,
    ) -> Result<String, HttpGetError> {
        let NodeQueryTimeouts { liveness: liveness_timeout, response: response_timeout } = self.timeouts;
        let response = tokio::select! {
            biased;
            response = self.send_request(url, response_timeout.max(liveness_timeout)) => response?,
            () = self.wait_for_liveness_timeout(health_url, is_connected) => return Err(HttpGetError::Timeout(RoundedDuration(liveness_timeout))),
        };

        let is_small = response
            .remaining_bytes()
            .is_some_and(|bytes| bytes <= MAX_SMALL_RESPONSE_BYTES);
        let _permit = if is_small {
            None
        } else {
            self.large_response_permits.acquire().await.ok()
        };
        response.read_to_string(self.max_response_bytes, TIME_PER_BYTE).await
    }

    /// Completes if the node shows no sign of life in time. Some endpoints are slow on an agent with a large spool, but
    /// `health_url` responds immediately. Most nodes respond before this probe starts.
    async fn wait_for_liveness_timeout(&self, health_url: &Uri, is_connected: &AtomicBool) {
        let liveness_timeout = self.timeouts.liveness;
        let probe_delay = liveness_timeout / 3;

        let probe = async {
            sleep(probe_delay).await;

            // The kernel still accepts connections for a hung process.
            let is_accepted = Box::pin(connect_tcp(&http::endpoint_from_url(health_url), liveness_timeout))
                .await
                .is_ok();
            is_connected.store(is_accepted, Ordering::Relaxed);

            if self.send_request(health_url, liveness_timeout).await.is_err() {
                // The main request may still succeed before the timeout.
                pending::<()>().await;
            }
        };

        let is_alive = timeout(liveness_timeout, probe).await.is_ok();
        if is_alive {
            pending::<()>().await;
        }
    }

    /// The future is boxed, so that thousands of requests need its memory only while they use it.
    async fn send_request(
        &self,
        url: &Uri,
        request_timeout: Duration,
    ) -> Result<StreamingHttpResponse, HttpGetError> {
        Box::pin(StreamingHttpResponse::get(url, &[], request_timeout, &self.tls)).await
    }
}

/// The URL of the endpoint `name` on `node`.
pub fn endpoint_url(node: &str, name: &str) -> Result<Uri, NodeQueryError> {
    let text = format!("{}/{name}", node.trim_end_matches('/'));
    match text.parse::<Uri>() {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(url),
        _ => Err(NodeQueryError::new(
            NodeQueryErrorKind::Unreachable,
            format!("`{node}` is not a valid node address; use a URL such as https://eu.example.net:9613"),
        )),
    }
}

fn is_timeout(error: &HttpGetError) -> bool {
    match error {
        HttpGetError::Http(HttpError::Unreachable(unreachable)) => unreachable
            .attempts
            .iter()
            .any(|(_, error)| error.kind() == ErrorKind::TimedOut),
        HttpGetError::Timeout(_) => true,
        _ => false,
    }
}

fn classify_error(error: &HttpGetError, is_connected: bool) -> NodeQueryErrorKind {
    match error {
        HttpGetError::Http(HttpError::Unreachable(unreachable)) => {
            // A name may also have an address that this host has no route to, as with IPv6.
            let is_refused = unreachable
                .attempts
                .iter()
                .any(|(_, error)| error.kind() == ErrorKind::ConnectionRefused);
            if is_refused && !is_timeout(error) {
                NodeQueryErrorKind::ConnectionRefused
            } else {
                NodeQueryErrorKind::Unreachable
            }
        }
        HttpGetError::Timeout(_) if is_connected => NodeQueryErrorKind::Unresponsive,
        HttpGetError::Timeout(_) | HttpGetError::Http(_) | HttpGetError::InvalidHeader(_) => {
            NodeQueryErrorKind::Unreachable
        }
        HttpGetError::Status(..)
        | HttpGetError::Redirected(_)
        | HttpGetError::TooManyRedirects
        | HttpGetError::TooLong(_)
        | HttpGetError::NotUtf8 => NodeQueryErrorKind::UnexpectedResponse,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_address_has_a_host_and_may_have_a_path() {
        assert_eq!(endpoint_url("https://eu:9613/", "status.json").unwrap(), "https://eu:9613/status.json");
        assert_eq!(
            endpoint_url("http://proxy/edge", "status.json").unwrap(),
            "http://proxy/edge/status.json"
        );

        for address in ["ftp://eu", "http://", "http://a b"] {
            assert!(
                endpoint_url(address, "status.json")
                    .unwrap_err()
                    .text
                    .contains("is not a valid node address"),
                "{address}"
            );
        }
    }

    const TIMEOUTS: NodeQueryTimeouts = NodeQueryTimeouts {
        liveness: Duration::from_secs(600),
        response: Duration::from_secs(6000),
    };

    /// Queries a mock node implemented by `serve`. The clock only advances while the mock is waiting too.
    async fn query_mock_node(serve: impl AsyncFnOnce(&TcpListener)) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = format!("http://{}", listener.local_addr().unwrap());
        let fetcher = NodeHttpFetcher::new(TIMEOUTS, LazyTlsCredentials::default());

        // A paused clock jumps to the next timer even while bytes are in transit.
        let small_steps = async {
            loop {
                sleep(Duration::from_secs(1)).await;
            }
        };

        tokio::select! {
            result = fetcher.fetch(&node, "numbers.json") => {
                result.map_err(|error| error.text.rsplit(": ").next().unwrap().to_owned())
            }
            _ = async { tokio::join!(serve(&listener), small_steps) } => unreachable!(),
        }
    }

    /// Waits for a request for `path`.
    async fn accept_request(listener: &TcpListener, path: &str) -> TcpStream {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        client.read_buf(&mut request).await.unwrap();
        assert!(request.starts_with(format!("GET {path} ").as_bytes()));
        client
    }

    const RESPONSE_HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n";

    #[tokio::test(start_paused = true)]
    async fn a_node_without_a_sign_of_life_is_given_up_early() {
        assert_eq!(
            query_mock_node(async |_| ()).await,
            Err(format!("no response within {}", RoundedDuration(TIMEOUTS.liveness)))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_alive_gets_time_to_respond() {
        let query_with_delay = |delay| {
            query_mock_node(async move |listener| {
                let mut client = accept_request(listener, "/numbers.json").await;
                drop(listener.accept().await.unwrap());
                accept_request(listener, "/healthz")
                    .await
                    .write_all(RESPONSE_HEAD)
                    .await
                    .unwrap();
                sleep(delay).await;
                client.write_all(&[RESPONSE_HEAD, b"abc"].concat()).await.unwrap();
            })
        };

        assert_eq!(query_with_delay(TIMEOUTS.response / 2).await.as_deref(), Ok("abc"));
        assert_eq!(
            query_with_delay(TIMEOUTS.response * 2).await,
            Err(format!("no response within {}", RoundedDuration(TIMEOUTS.response)))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_times_out_only_below_the_minimum_rate() {
        let query_with_chunks = |chunk_bytes: usize| {
            query_mock_node(async move |listener| {
                let mut client = accept_request(listener, "/numbers.json").await;
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", 20 * chunk_bytes);
                client.write_all(head.as_bytes()).await.unwrap();
                for _ in 0..20 {
                    client.write_all(&vec![b'a'; chunk_bytes]).await.unwrap();
                    sleep(TIMEOUTS.response / 10).await;
                }
            })
        };

        assert_eq!(query_with_chunks(2_000_000).await.map(|body| body.len()), Ok(40_000_000));
        assert_eq!(
            query_with_chunks(1).await,
            Err(format!("no response within {}", RoundedDuration(TIMEOUTS.response)))
        );
    }
}
