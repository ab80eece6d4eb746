//! Fetches a page such as `/status.json` from a node, and tells a dead node from one that cannot be reached.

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

/// Each byte of a page gives the node this much more time. So a link of 2 kB/s carries any page.
const TIME_PER_BYTE: Duration = Duration::from_micros(500);
/// A longer page waits for its turn. The status of a node with a few links has about 5 kB.
const SMALL_BYTES_MAX: u64 = 128 * 1024;

/// How long to wait for a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// A node that gives no sign of life within this time is silent.
    pub(crate) silence: Duration,
    /// A node that is alive may take this long for its page, and [`TIME_PER_BYTE`].
    pub(crate) work: Duration,
}

/// Fetches pages of nodes, with the same settings for all.
#[derive(Debug)]
pub(crate) struct Fetcher {
    patience: Patience,
    tls: TlsOnce,
    bytes_max: usize,
    large_pages: Semaphore,
    /// Follows the text of a timeout.
    when_late: &'static str,
}

/// Why a node gave no page.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct NoAnswer {
    pub(crate) cause: Cause,
    pub(crate) text: String,
}

/// The kinds of [`NoAnswer`], by what they tell about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// By its topology, the node cannot be asked from here.
    Closed,
    /// There was no time left to ask it.
    Skipped,
    /// Its host refuses the connection, so nothing listens there.
    Refused,
    /// Its host takes the connection, and no page comes.
    Hangs,
    /// An answer comes, but not its page.
    Wrong,
    /// Nothing is known. A firewall, a host that is off and a missing CA all end here.
    Unreached,
}

impl Fetcher {
    /// A fetcher without a limit on the memory for pages, as a command needs it.
    pub(crate) fn new(patience: Patience, tls: TlsOnce) -> Self {
        let large_pages = Semaphore::new(Semaphore::MAX_PERMITS);
        Self { patience, tls, bytes_max: http::ANSWER_BYTES_MAX, large_pages, when_late: "" }
    }

    /// Adds `advice` to the text of each timeout.
    pub(crate) fn when_late(self, advice: &'static str) -> Self {
        Self { when_late: advice, ..self }
    }

    /// Reads only `at_once` large pages at a time, each of at most `bytes_max`.
    pub(crate) fn with_large_pages(self, at_once: usize, bytes_max: usize) -> Self {
        Self { bytes_max, large_pages: Semaphore::new(at_once), ..self }
    }

    pub(super) fn patience(&self) -> Patience {
        self.patience
    }

    /// Returns the page `name` of the node at `node`, such as `http://eu:9613`. It opens up to two connections.
    pub(crate) async fn page(&self, node: &str, name: &str) -> Result<String, NoAnswer> {
        let (url, health) = (page_url(node, name)?, page_url(node, "healthz")?);
        let is_connected = AtomicBool::new(false);
        self.get(&url, &health, &is_connected).await.map_err(|error| {
            let cause = cause(&error, is_connected.load(Ordering::Relaxed));
            let doubt = match (cause, url.scheme_str()) {
                (Cause::Refused, Some(listener)) => {
                    format!("is the node running, and `listen.{listener}` there?: ")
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

    /// Completes if the node gives no sign of life in time. An agent with a large spool needs a while for some pages, but it
    /// answers at `health` at once. Most nodes have sent their page before they would be asked there.
    async fn silence(&self, health: &Uri, is_connected: &AtomicBool) {
        let limit = self.patience.silence;
        let sign_of_life = async {
            sleep(limit / 3).await;
            // The kernel takes connections for a process that hangs.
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

/// The address of the page `name` of a `node`.
pub(crate) fn page_url(node: &str, name: &str) -> Result<Uri, NoAnswer> {
    let parsed: Option<Uri> = format!("{}/{name}", node.trim_end_matches('/')).parse().ok();
    parsed.filter(|url| matches!(url.scheme_str(), Some("http" | "https"))).ok_or_else(|| NoAnswer {
        cause: Cause::Unreached,
        text: format!("`{node}` is not the address of a node; write it like https://eu.example.net:9613"),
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
                page_url(wrong, "status.json").unwrap_err().text.contains("is not the address of a node"),
                "{wrong}"
            );
        }
    }

    const PATIENCE: Patience =
        Patience { silence: Duration::from_secs(600), work: Duration::from_secs(6000) };

    /// Asks a node that `serve` plays. The clock jumps only when the node waits, too.
    async fn ask(serve: impl AsyncFnOnce(&TcpListener)) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = format!("http://{}", listener.local_addr().unwrap());
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::default());
        // A paused clock jumps to the next timer even if bytes are on their way.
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
        assert_eq!(ask(async |_| ()).await, Err(format!("no answer within {}", Rounded(PATIENCE.silence))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_alive_gets_time_for_its_page() {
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
            Err(format!("no answer within {}", Rounded(PATIENCE.work)))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_page_may_take_any_time_while_it_flows_and_not_while_it_drips() {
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
        assert_eq!(flowing(1).await, Err(format!("no answer within {}", Rounded(PATIENCE.work))));
    }
}
