//! Scrapes a Prometheus exporter. The response is streamed into the spool, and only a hash of each name stays in
//! memory.
//!
//! Like Prometheus, the agent adds the metrics `up`, `scrape_duration_seconds` and `scrape_samples_scraped`. If `job`
//! is set, it also keeps the names, and writes a staleness marker for each series that disappears.

mod names;
pub(crate) mod samples;
mod text;

use std::fmt::Write as _;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::uri::InvalidUri;
use forwarder::dial::passcode::{self, PasscodeError};
use forwarder::http::{GetError, Page};
use forwarder::tls::TlsOnce;
use spool::CommitError;
use tokio::time::Instant;
use topology::model::Exporter;

use self::samples::{PageFault, Present, Samples};
use self::text::Labels;
use crate::clients::budget::Budget;
use crate::clients::turn::Turn;
use crate::ingest::intake::PendingCommit;
use crate::inputs::poll::{Answer, Ask, Feed, MEMORY_BYTES, PIECE_BYTES};

/// Scrapes one exporter.
pub(crate) struct Scraper {
    exporter: Exporter,
    /// The scrape timeout.
    limit: Duration,
    /// The series of the last scrape.
    present: Option<Present>,
}

/// Why a scrape failed or was incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrapeError {
    #[error("invalid exporter address: {0}")]
    Address(#[from] InvalidUri),
    #[error(transparent)]
    Passcode(#[from] PasscodeError),
    #[error(transparent)]
    Http(#[from] GetError),
    #[error(
        "the exporter responded with {0}; check the poll's `login` and `passcode_file`; for a bearer token, set only `passcode_file`"
    )]
    Denied(StatusCode),
    #[error(transparent)]
    Page(#[from] PageFault),
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

/// Scrapes `exporter` once without storing anything. Reports the number of samples and any lines that would be skipped.
pub(crate) async fn try_out(exporter: &Exporter) -> Result<String, ScrapeError> {
    /// The default scrape timeout of Prometheus.
    const LIMIT: Duration = Duration::from_secs(10);
    let mut page = open(exporter, LIMIT).await?;
    let mut samples = Samples::new(exporter, 0, &Budget::new(MEMORY_BYTES / 16));
    while let Some(piece) = page.next().await? {
        samples.read(&piece);
        samples.lines()?.clear();
    }
    samples.end();
    samples.lines()?;
    let left_out = samples.left_out().map(|told| format!("; {told}")).unwrap_or_default();
    Ok(format!("it exposes {} samples{left_out}", samples.count()))
}

/// Sends the scrape request to `exporter`, with a timeout of `limit`.
async fn open(exporter: &Exporter, limit: Duration) -> Result<Page, ScrapeError> {
    let mut headers = vec![
        ("accept", "text/plain;version=0.0.4,*/*;q=0.1".to_owned()),
        ("user-agent", format!("packetboat/{}", env!("CARGO_PKG_VERSION"))),
        // Lets an exporter that probes an unreachable target time out first, and report the failure as a metric.
        ("x-prometheus-scrape-timeout-seconds", limit.as_secs_f64().to_string()),
    ];
    let login = passcode::authorization(exporter.login.as_deref(), exporter.passcode_file.as_deref()).await?;
    headers.extend(login.map(|login| ("authorization", login)));
    match Page::open(&exporter.url.to_string().parse()?, &headers, limit, &TlsOnce::new(exporter.tls.clone()))
        .await
    {
        Err(GetError::Status(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _)) => {
            Err(ScrapeError::Denied(status))
        }
        opened => Ok(opened?),
    }
}

impl Ask for Scraper {
    async fn ask(&mut self, due_seconds: i64, feed: &Feed) -> Answer {
        let began = Instant::now();
        let mut samples = Samples::new(&self.exporter, due_seconds, &feed.memory);
        let mut pending = PendingCommit::default();
        let scraped = self.scrape(&mut samples, feed, &mut pending).await;
        let own = [
            ("up", f64::from(u8::from(scraped.is_ok()))),
            ("scrape_duration_seconds", began.elapsed().as_secs_f64()),
            ("scrape_samples_scraped", scraped.as_ref().map_or(0.0, |()| f64::from(samples.count()))),
        ];
        let mut lines = String::new();
        for (metric, value) in own {
            let mut name = String::new();
            names::write(&self.exporter, metric, Labels::default(), &mut name);
            // An exporter's own `up` takes precedence, as in Prometheus.
            if scraped.is_err() || !samples.has(&name) {
                // Writing into a String cannot fail.
                _ = writeln!(lines, "{name} {value} {due_seconds}");
            }
        }
        let left_out = samples.left_out();
        self.present = Some(samples.mark_stale(self.present.take(), &mut lines));
        pending.add(feed.hand_over(&mut lines).await);
        let told = pending.settled().await;
        match scraped.and_then(|()| Ok(told?)) {
            Ok(()) => left_out.map_or(Answer::Complete, Answer::Partial),
            Err(error) => Answer::Failed(error.to_string()),
        }
    }
}

impl Scraper {
    /// Creates a scraper for `exporter`, with a timeout of `limit`.
    pub(crate) fn new(exporter: Exporter, limit: Duration) -> Self {
        Self { exporter, limit, present: None }
    }

    /// Passes the scraped samples to `feed`, and adds their commits to `pending`.
    async fn scrape(
        &self,
        samples: &mut Samples<'_>,
        feed: &Feed,
        pending: &mut PendingCommit,
    ) -> Result<(), ScrapeError> {
        let mut page = open(&self.exporter, self.limit).await?;
        let mut turn = Turn::default();
        while let Some(piece) = page.next().await? {
            // Use small chunks, because the generated names may be much longer than the scraped lines.
            for part in piece.chunks(PIECE_BYTES / 16) {
                samples.read(part);
                if samples.waiting_bytes() >= PIECE_BYTES {
                    pending.add(feed.hand_over(samples.lines()?).await);
                }
            }
            turn.processed(piece.len()).await;
        }
        samples.end();
        pending.add(feed.hand_over(samples.lines()?).await);
        Ok(())
    }
}
