//! Fetches a page such as `/status.json` from a node.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::http::Uri;
use axum::http::uri::Scheme;
use forwarder::Rounded;
use forwarder::http::{GetError, Page};
use forwarder::tls::TlsOnce;
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use crate::cli::tls::TlsArguments;

/// How long the node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Each byte of a page gives the node this much more time. So a link of 2 kB/s carries any page.
const TIME_PER_BYTE: Duration = Duration::from_micros(500);

/// How long a command waits for a node.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli) struct Patience {
    /// A node that gives no sign of life within this time is silent.
    pub(in crate::cli) silence: Duration,
    /// A node that is alive may take this long for its page, and [`TIME_PER_BYTE`].
    pub(in crate::cli) work: Duration,
}

/// Returns the `/status.json` of the node that serves HTTP at `url`. If `url` has no scheme, it uses HTTPS
/// when `tls` names files, else HTTP.
pub(in crate::cli) fn status(url: &str, tls: &TlsArguments) -> Result<String> {
    block_on(page(url, "status.json", Patience { silence: TIMEOUT, work: TIMEOUT }, tls))?
}

/// Runs `work` in a runtime of its own.
pub(in crate::cli) fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    // A file may still be read on another thread. The command does not wait for it.
    runtime.shutdown_background();
    Ok(done)
}

/// Returns the page `name` of the node that serves HTTP at `node`, as [`status`] does. It opens up to two connections.
pub(in crate::cli) async fn page(
    node: &str,
    name: &str,
    patience: Patience,
    tls: &TlsArguments,
) -> Result<String> {
    let (url, health) = (page_url(node, name, tls)?, page_url(node, "healthz", tls)?);
    get(&url, &health, patience, tls.shared()).await.with_context(|| {
        let listener = url.scheme_str().unwrap_or_default();
        format!("cannot read {url}: is the node running, and `listen.{listener}` there?")
    })
}

fn page_url(url: &str, name: &str, tls: &TlsArguments) -> Result<Uri> {
    let scheme = match (url.contains("://"), tls.is_used()) {
        (true, _) => "",
        (false, true) => "https://",
        (false, false) => "http://",
    };
    let parsed: Option<Uri> = format!("{scheme}{}/{name}", url.trim_end_matches('/')).parse().ok();
    let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
    let parsed = parsed.filter(is_http).with_context(|| {
        format!("`{url}` is not the address of a node; write it like https://eu.example.net:9613")
    })?;
    ensure!(
        !tls.is_used() || parsed.scheme() == Some(&Scheme::HTTPS),
        "`--ca` and `--cert` need an address that begins with https://, not {url}"
    );
    Ok(parsed)
}

/// The body of the answer to `GET url`, if its status is 200.
async fn get(url: &Uri, health: &Uri, patience: Patience, tls: &TlsOnce) -> Result<String, GetError> {
    let work = patience.work.max(patience.silence);
    let mut page = tokio::select! {
        biased;
        page = open(url, work, tls) => page?,
        () = silence(health, patience.silence, tls), if patience.silence < work => {
            return Err(GetError::Silent(Rounded(patience.silence)));
        }
    };
    let mut text = Vec::new();
    while let Some(piece) = page.next().await? {
        page.extend(TIME_PER_BYTE * u32::try_from(piece.len()).unwrap_or(u32::MAX));
        text.extend_from_slice(&piece);
    }
    String::from_utf8(text).map_err(|_| GetError::NoText)
}

/// Completes after `limit` if the node gives no sign of life. An agent with a large spool needs a while for some pages, but it
/// answers at `health` at once. Most nodes have sent their page before they would be asked there.
async fn silence(health: &Uri, limit: Duration, tls: &TlsOnce) {
    let sign_of_life = async {
        sleep(limit / 3).await;
        if open(health, limit, tls).await.is_err() {
            pending::<()>().await;
        }
    };
    if timeout(limit, sign_of_life).await.is_ok() {
        pending::<()>().await;
    }
}

/// The future is boxed, so that thousands of requests need its memory only while they use it.
async fn open(url: &Uri, limit: Duration, tls: &TlsOnce) -> Result<Page, GetError> {
    Box::pin(Page::open(url, &[], limit, tls)).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        tls: TlsArguments,
    }

    #[test]
    fn the_scheme_or_a_ca_option_selects_https() {
        let url = |url, options: &[&str]| {
            let Cli { tls } = Cli::try_parse_from(std::iter::once(&"status").chain(options)).unwrap();
            page_url(url, "status.json", &tls).map(|url| url.to_string()).map_err(|error| error.to_string())
        };
        let check = |typed, options, expected: &str| assert_eq!(url(typed, options).as_deref(), Ok(expected));
        check("eu:9613", &[], "http://eu:9613/status.json");
        check("eu:9613", &["--ca", "/ca"], "https://eu:9613/status.json");
        check("https://eu:9613/", &[], "https://eu:9613/status.json");
        check("http://proxy/edge", &[], "http://proxy/edge/status.json");
        assert!(
            url("http://eu:9613", &["--ca", "/ca"])
                .unwrap_err()
                .contains("need an address that begins with https://")
        );
        for wrong in ["ftp://eu", "", "a b"] {
            assert!(url(wrong, &[]).unwrap_err().contains("is not the address of a node"), "{wrong}");
        }
    }

    const PATIENCE: Patience =
        Patience { silence: Duration::from_secs(600), work: Duration::from_secs(6000) };

    /// Asks a node that `serve` plays. The clock jumps only when the node waits, too.
    async fn ask(serve: impl AsyncFnOnce(&TcpListener)) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (node, tls) = (listener.local_addr().unwrap().to_string(), TlsArguments::default());
        // A paused clock jumps to the next timer even if bytes are on their way.
        let small_steps = async {
            loop {
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            page = page(&node, "numbers.json", PATIENCE, &tls) => page.map_err(|error| error.root_cause().to_string()),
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
