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

impl Fetcher {
    /// Creates a fetcher with no limit on total response memory, for CLI commands.
    pub(crate) fn new(patience: Patience, tls: TlsOnce) -> Self {
        let large_pages = Semaphore::new(Semaphore::MAX_PERMITS);
        Self { patience, tls, bytes_max: http::ANSWER_BYTES_MAX, large_pages, when_late: "" }
    }

    /// Appends `advice` to every timeout error.
    pub(crate) fn when_late(self, advice: &'static str) -> Self {
        Self { when_late: advice, ..self }
    }

    /// Reads at most `at_once` large responses concurrently, each of at most `bytes_max`.
    pub(crate) fn with_large_pages(self, at_once: usize, bytes_max: usize) -> Self {
        Self { bytes_max, large_pages: Semaphore::new(at_once), ..self }
    }

    pub(super) fn patience(&self) -> Patience {
        self.patience
    }

    /// Queries the endpoint `name` at the base URL `node`, such as `http://eu:9613`. Opens up to two connections.
    pub(crate) async fn page(&self, node: &str, name: &str) -> Result<String, NoAnswer> {
        let (url, health) = (page_url(node, name)?, page_url(node, "healthz")?);
        let is_connected = AtomicBool::new(false);
        self.get(&url, &health, &is_connected).await.map_err(|error| {
            let cause = cause(&error, is_connected.load(Ordering::Relaxed));
            let doubt = match (cause, url.scheme_str()) {
                (Cause::Refused, Some(listener)) => {
                    format!("is the node running with `listen.{listener}` on that address? ")
                }
                _ => String::new(),
            };
            let advice = if is_timeout(&error) { self.when_late } else { "" };
            NoAnswer { cause, text: format!("cannot read {url}: {doubt}{error}{advice}") }
        })
    }

    async fn get(&self, url: &Uri, health: &Uri, is_connected: &AtomicBool) -> Result<String, GetError> {
        let Patience { silence, work } = self.patience;
        let page = tokio::select! {
            biased;
            page = self.open(url, work.max(silence)) => page?,
            () = self.silence(health, is_connected) => return Err(GetError::Silent(Rounded(silence))),
        };
        let is_small = page.length().is_some_and(|bytes| bytes <= SMALL_BYTES_MAX);
        let _turn = if is_small { None } else { self.large_pages.acquire().await.ok() };
        page.text(self.bytes_max, TIME_PER_BYTE).await
    }

    /// Completes if the node shows no sign of life in time. Some endpoints are slow on an agent with a large spool, but
    /// `health` responds immediately. Most nodes respond before this probe starts.
    async fn silence(&self, health: &Uri, is_connected: &AtomicBool) {
        let limit = self.patience.silence;
        let sign_of_life = async {
            sleep(limit / 3).await;
            // The kernel still accepts connections for a hung process.
            let is_taken = Box::pin(dial_endpoint(&http::endpoint(health), limit)).await.is_ok();
            is_connected.store(is_taken, Ordering::Relaxed);
            if self.open(health, limit).await.is_err() {
                pending::<()>().await;
            }
        };
        if timeout(limit, sign_of_life).await.is_ok() {
            pending::<()>().await;
        }
    }

    /// The future is boxed, so that thousands of requests need its memory only while they use it.
    async fn open(&self, url: &Uri, limit: Duration) -> Result<Page, GetError> {
        Box::pin(Page::open(url, &[], limit, &self.tls)).await
    }
}

/// The URL of the endpoint `name` on `node`.
pub(crate) fn page_url(node: &str, name: &str) -> Result<Uri, NoAnswer> {
    let parsed: Option<Uri> = format!("{}/{name}", node.trim_end_matches('/')).parse().ok();
    parsed.filter(|url| matches!(url.scheme_str(), Some("http" | "https"))).ok_or_else(|| NoAnswer {
        cause: Cause::Unreached,
        text: format!("`{node}` is not a valid node address; use a URL such as https://eu.example.net:9613"),
    })
}

fn is_timeout(error: &GetError) -> bool {
    match error {
        GetError::Http(HttpError::Unreachable(it)) => {
            it.attempts.iter().any(|(_, error)| error.kind() == ErrorKind::TimedOut)
        }
        _ => matches!(error, GetError::Silent(_)),
    }
}

fn cause(error: &GetError, is_connected: bool) -> Cause {
    match error {
        GetError::Http(HttpError::Unreachable(unreachable)) => {
            // A name may also have an address that this host has no route to, as with IPv6.
            let kinds = || unreachable.attempts.iter().map(|(_, error)| error.kind());
            let is_refused = kinds().any(|kind| kind == ErrorKind::ConnectionRefused)
                && kinds().all(|kind| kind != ErrorKind::TimedOut);
            if is_refused { Cause::Refused } else { Cause::Unreached }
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
        for wrong in ["ftp://eu", "http://", "http://a b"] {
            assert!(
                page_url(wrong, "status.json").unwrap_err().text.contains("is not a valid node address"),
                "{wrong}"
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
            page = fetcher.page(&node, "numbers.json") => page.map_err(|error| error.text.rsplit(": ").next().unwrap().to_owned()),
            _ = async { tokio::join!(serve(&listener), small_steps) } => unreachable!(),
        }
    }

    /// Waits for a request for `path`.
    async fn request(listener: &TcpListener, path: &str) -> TcpStream {
        let (mut client, mut request) = (listener.accept().await.unwrap().0, Vec::new());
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
        let slow = |needs| {
            ask(async move |listener| {
                let mut client = request(listener, "/numbers.json").await;
                drop(listener.accept().await.unwrap());
                request(listener, "/healthz").await.write_all(HEAD).await.unwrap();
                sleep(needs).await;
                client.write_all(&[HEAD, b"abc"].concat()).await.unwrap();
            })
        };
        assert_eq!(slow(PATIENCE.work / 2).await.as_deref(), Ok("abc"));
        assert_eq!(
            slow(PATIENCE.work * 2).await,
            Err(format!("no response within {}", Rounded(PATIENCE.work)))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_times_out_only_below_the_minimum_rate() {
        let flowing = |bytes: usize| {
            ask(async move |listener| {
                let mut client = request(listener, "/numbers.json").await;
                client
                    .write_all(
                        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", 20 * bytes).as_bytes(),
                    )
                    .await
                    .unwrap();
                for _ in 0..20 {
                    client.write_all(&vec![b'a'; bytes]).await.unwrap();
                    sleep(PATIENCE.work / 10).await;
                }
            })
        };
        assert_eq!(flowing(2_000_000).await.map(|page| page.len()), Ok(40_000_000));
        assert_eq!(flowing(1).await, Err(format!("no response within {}", Rounded(PATIENCE.work))));
    }
}
