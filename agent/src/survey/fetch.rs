//! Queries a node endpoint such as `/status.json`, and distinguishes a dead node from an unreachable one.

use std::future::pending;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forwarder::Rounded;
use forwarder::dial::dial_endpoint;
use forwarder::http::{self, GetError, HttpError, Page, Uri};
use forwarder::tls::TlsOnce;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Each byte received extends the deadline by this much, so a response of any size completes at 2 kB/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(500);
/// Larger responses are subject to a concurrency limit. The status of a node with a few links is about 5 kB.
const SMALL_BYTES_MAX: u64 = 128 * 1024;

/// The timeouts for a query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// A node that gives no sign of life within this time is silent.
    pub(crate) silence: Duration,
    /// A live node may take this long to respond, plus [`TIME_PER_BYTE`].
    pub(crate) work: Duration,
}

/// Queries node endpoints with shared settings.
#[derive(Debug)]
pub(crate) struct Fetcher {
    patience: Patience,
    tls: TlsOnce,
    bytes_max: usize,
    large_pages: Semaphore,
    /// Advice appended to timeout errors.
    when_late: &'static str,
}

/// The error of a failed query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct NoAnswer {
    pub(crate) cause: Cause,
    pub(crate) text: String,
}

/// Classifies a [`NoAnswer`] by what it implies about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// According to the topology, the node cannot be queried from here.
    Closed,
    /// The survey ran out of time before querying the node.
    Skipped,
    /// The connection was refused, so nothing is listening.
    Refused,
    /// The host accepted the connection, but no response arrived.
    Hangs,
    /// The response was not the expected one.
    Wrong,
    /// The node's state is unknown. Possible causes include a firewall, a powered-off host and a missing CA.
    Unreached,
}

impl NoAnswer {
    pub(super) fn new(kind: Cause, message: impl Into<String>) -> Self {
        Self { cause: kind, text: message.into() }
    }
}

impl Fetcher {
    /// Creates a fetcher with no limit on total response memory, for CLI commands.
    pub(crate) fn new(timeouts: Patience, tls: TlsOnce) -> Self {
        let permits = Semaphore::new(Semaphore::MAX_PERMITS);
        Self {
            patience: timeouts,
            tls,
            bytes_max: http::ANSWER_BYTES_MAX,
            large_pages: permits,
            when_late: "",
        }
    }

    /// Appends `advice` to every timeout error.
    pub(crate) fn when_late(self, advice: &'static str) -> Self {
        Self { when_late: advice, ..self }
    }

    /// Reads at most `max_concurrent` large responses concurrently, each of at most `max_bytes`.
    pub(crate) fn with_large_pages(self, max_concurrent: usize, max_bytes: usize) -> Self {
        Self { bytes_max: max_bytes, large_pages: Semaphore::new(max_concurrent), ..self }
    }

    pub(super) fn patience(&self) -> Patience {
        self.patience
    }

    /// Queries `endpoint` at a node's `base_url`, such as `http://eu:9613`. Opens up to two connections.
    pub(crate) async fn page(&self, base_url: &str, endpoint: &str) -> Result<String, NoAnswer> {
        let url = page_url(base_url, endpoint)?;
        let health_url = page_url(base_url, "healthz")?;

        let is_connected = AtomicBool::new(false);
        let error = match self.get(&url, &health_url, &is_connected).await {
            Ok(body) => return Ok(body),
            Err(error) => error,
        };

        let kind = cause(&error, is_connected.load(Ordering::Relaxed));
        let hint = match (kind, url.scheme_str()) {
            (Cause::Refused, Some(listener)) => {
                format!("is the node running with `listen.{listener}` on that address? ")
            }
            _ => String::new(),
        };
        let advice = if is_timeout(&error) { self.when_late } else { "" };
        Err(NoAnswer::new(kind, format!("cannot read {url}: {hint}{error}{advice}")))
    }

    async fn get(&self, url: &Uri, health_url: &Uri, is_connected: &AtomicBool) -> Result<String, GetError> {
        let Patience { silence: liveness_timeout, work: response_timeout } = self.patience;
        let response = tokio::select! {
            biased;
            response = self.open(url, response_timeout.max(liveness_timeout)) => response?,
            () = self.silence(health_url, is_connected) => return Err(GetError::Silent(Rounded(liveness_timeout))),
        };

        let is_small = response.length().is_some_and(|bytes| bytes <= SMALL_BYTES_MAX);
        let _permit = if is_small { None } else { self.large_pages.acquire().await.ok() };
        response.text(self.bytes_max, TIME_PER_BYTE).await
    }

    /// Completes if the node shows no sign of life in time. Some endpoints are slow on an agent with a large spool, but
    /// `health_url` responds immediately. Most nodes respond before this probe starts.
    async fn silence(&self, health_url: &Uri, is_connected: &AtomicBool) {
        let liveness_timeout = self.patience.silence;
        let probe_delay = liveness_timeout / 3;

        let probe = async {
            sleep(probe_delay).await;

            // The kernel still accepts connections for a hung process.
            let is_accepted =
                Box::pin(dial_endpoint(&http::endpoint(health_url), liveness_timeout)).await.is_ok();
            is_connected.store(is_accepted, Ordering::Relaxed);

            if self.open(health_url, liveness_timeout).await.is_err() {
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
    async fn open(&self, url: &Uri, request_timeout: Duration) -> Result<Page, GetError> {
        Box::pin(Page::open(url, &[], request_timeout, &self.tls)).await
    }
}

/// The URL of the endpoint `name` on `node`.
pub(crate) fn page_url(node: &str, name: &str) -> Result<Uri, NoAnswer> {
    let text = format!("{}/{name}", node.trim_end_matches('/'));
    match text.parse::<Uri>() {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(url),
        _ => Err(NoAnswer::new(
            Cause::Unreached,
            format!("`{node}` is not a valid node address; use a URL such as https://eu.example.net:9613"),
        )),
    }
}

fn is_timeout(error: &GetError) -> bool {
    match error {
        GetError::Http(HttpError::Unreachable(unreachable)) => {
            unreachable.attempts.iter().any(|(_, error)| error.kind() == ErrorKind::TimedOut)
        }
        GetError::Silent(_) => true,
        _ => false,
    }
}

fn cause(error: &GetError, is_connected: bool) -> Cause {
    match error {
        GetError::Http(HttpError::Unreachable(unreachable)) => {
            // A name may also have an address that this host has no route to, as with IPv6.
            let is_refused =
                unreachable.attempts.iter().any(|(_, error)| error.kind() == ErrorKind::ConnectionRefused);
            if is_refused && !is_timeout(error) { Cause::Refused } else { Cause::Unreached }
        }
        GetError::Silent(_) if is_connected => Cause::Hangs,
        GetError::Silent(_) | GetError::Http(_) | GetError::Header(_) => Cause::Unreached,
        GetError::Status(..) | GetError::Moved(_) | GetError::TooLong(_) | GetError::NoText => Cause::Wrong,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_address_has_a_host_and_may_have_a_path() {
        assert_eq!(page_url("https://eu:9613/", "status.json").unwrap(), "https://eu:9613/status.json");
        assert_eq!(page_url("http://proxy/edge", "status.json").unwrap(), "http://proxy/edge/status.json");

        for address in ["ftp://eu", "http://", "http://a b"] {
            assert!(
                page_url(address, "status.json").unwrap_err().text.contains("is not a valid node address"),
                "{address}"
            );
        }
    }

    const PATIENCE: Patience =
        Patience { silence: Duration::from_secs(600), work: Duration::from_secs(6000) };

    /// Queries a mock node implemented by `serve`. The clock only advances while the mock is waiting too.
    async fn ask(serve: impl AsyncFnOnce(&TcpListener)) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = format!("http://{}", listener.local_addr().unwrap());
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::default());

        // A paused clock jumps to the next timer even while bytes are in transit.
        let small_steps = async {
            loop {
                sleep(Duration::from_secs(1)).await;
            }
        };

        tokio::select! {
            result = fetcher.page(&node, "numbers.json") => {
                result.map_err(|error| error.text.rsplit(": ").next().unwrap().to_owned())
            }
            _ = async { tokio::join!(serve(&listener), small_steps) } => unreachable!(),
        }
    }

    /// Waits for a request for `path`.
    async fn request(listener: &TcpListener, path: &str) -> TcpStream {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        client.read_buf(&mut request).await.unwrap();
        assert!(request.starts_with(format!("GET {path} ").as_bytes()));
        client
    }

    const HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n";

    #[tokio::test(start_paused = true)]
    async fn a_node_without_a_sign_of_life_is_given_up_early() {
        assert_eq!(ask(async |_| ()).await, Err(format!("no response within {}", Rounded(PATIENCE.silence))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_alive_gets_time_to_respond() {
        let query_with_delay = |delay| {
            ask(async move |listener| {
                let mut client = request(listener, "/numbers.json").await;
                drop(listener.accept().await.unwrap());
                request(listener, "/healthz").await.write_all(HEAD).await.unwrap();
                sleep(delay).await;
                client.write_all(&[HEAD, b"abc"].concat()).await.unwrap();
            })
        };

        assert_eq!(query_with_delay(PATIENCE.work / 2).await.as_deref(), Ok("abc"));
        assert_eq!(
            query_with_delay(PATIENCE.work * 2).await,
            Err(format!("no response within {}", Rounded(PATIENCE.work)))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_times_out_only_below_the_minimum_rate() {
        let query_with_chunks = |chunk_bytes: usize| {
            ask(async move |listener| {
                let mut client = request(listener, "/numbers.json").await;
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", 20 * chunk_bytes);
                client.write_all(head.as_bytes()).await.unwrap();
                for _ in 0..20 {
                    client.write_all(&vec![b'a'; chunk_bytes]).await.unwrap();
                    sleep(PATIENCE.work / 10).await;
                }
            })
        };

        assert_eq!(query_with_chunks(2_000_000).await.map(|body| body.len()), Ok(40_000_000));
        assert_eq!(query_with_chunks(1).await, Err(format!("no response within {}", Rounded(PATIENCE.work))));
    }
}
