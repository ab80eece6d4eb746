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

/// The default scrape timeout of Prometheus.
const TRIAL_SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const TRIAL_SCRAPE_MEMORY_BYTES: usize = MEMORY_BYTES / 16;
/// A response is parsed in small steps, because the generated names may be much longer than the scraped lines.
const PARSE_STEP_BYTES: usize = PIECE_BYTES / 16;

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
    let mut response = open(exporter, TRIAL_SCRAPE_TIMEOUT).await?;
    let mut parser = Samples::new(exporter, 0, &Budget::new(TRIAL_SCRAPE_MEMORY_BYTES));

    while let Some(chunk) = response.next().await? {
        parser.read(&chunk);
        parser.lines()?.clear();
    }
    parser.end();
    parser.lines()?;

    let warning = parser.left_out().map(|summary| format!("; {summary}")).unwrap_or_default();
    Ok(format!("it exposes {} samples{warning}", parser.count()))
}

/// Sends the scrape request to `exporter`.
async fn open(exporter: &Exporter, timeout: Duration) -> Result<Page, ScrapeError> {
    let mut headers = vec![
        ("accept", "text/plain;version=0.0.4,*/*;q=0.1".to_owned()),
        ("user-agent", format!("packetboat/{}", env!("CARGO_PKG_VERSION"))),
        // Lets an exporter that probes an unreachable target time out first, and report the failure as a metric.
        ("x-prometheus-scrape-timeout-seconds", timeout.as_secs_f64().to_string()),
    ];
    let authorization =
        passcode::authorization(exporter.login.as_deref(), exporter.passcode_file.as_deref()).await?;
    if let Some(authorization) = authorization {
        headers.push(("authorization", authorization));
    }

    let uri = exporter.url.to_string().parse()?;
    let tls = TlsOnce::new(exporter.tls.clone());
    match Page::open(&uri, &headers, timeout, &tls).await {
        Ok(response) => Ok(response),
        Err(GetError::Status(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _)) => {
            Err(ScrapeError::Denied(status))
        }
        Err(error) => Err(error.into()),
    }
}

impl Ask for Scraper {
    async fn ask(&mut self, due_seconds: i64, context: &Feed) -> Answer {
        let started_at = Instant::now();
        let mut parser = Samples::new(&self.exporter, due_seconds, &context.memory);
        let mut pending = PendingCommit::default();
        let scrape_result = self.scrape(&mut parser, context, &mut pending).await;

        let is_up = scrape_result.is_ok();
        let scrape_metrics = [
            ("up", if is_up { 1.0 } else { 0.0 }),
            ("scrape_duration_seconds", started_at.elapsed().as_secs_f64()),
            ("scrape_samples_scraped", if is_up { f64::from(parser.count()) } else { 0.0 }),
        ];
        let mut lines = String::new();
        for (metric, value) in scrape_metrics {
            let mut name = String::new();
            names::write(&self.exporter, metric, Labels::default(), &mut name);
            // An exporter's own `up` takes precedence, as in Prometheus.
            if !is_up || !parser.has(&name) {
                // Writing into a String cannot fail.
                _ = writeln!(lines, "{name} {value} {due_seconds}");
            }
        }

        let skipped_lines = parser.left_out();
        self.present = Some(parser.mark_stale(self.present.take(), &mut lines));
        pending.add(context.hand_over(&mut lines).await);
        let commit_result = pending.settled().await;

        if let Err(error) = scrape_result {
            return Answer::Failed(error.to_string());
        }
        if let Err(error) = commit_result {
            return Answer::Failed(ScrapeError::NotCommitted(error).to_string());
        }
        match skipped_lines {
            Some(summary) => Answer::Partial(summary),
            None => Answer::Complete,
        }
    }
}

impl Scraper {
    /// Creates a scraper for `exporter`.
    pub(crate) fn new(exporter: Exporter, timeout: Duration) -> Self {
        Self { exporter, limit: timeout, present: None }
    }

    /// Passes the scraped samples to `context`, and adds their commits to `pending`.
    async fn scrape(
        &self,
        parser: &mut Samples<'_>,
        context: &Feed,
        pending: &mut PendingCommit,
    ) -> Result<(), ScrapeError> {
        let mut response = open(&self.exporter, self.limit).await?;

        let mut yield_budget = Turn::default();
        while let Some(chunk) = response.next().await? {
            for part in chunk.chunks(PARSE_STEP_BYTES) {
                parser.read(part);
                if parser.waiting_bytes() >= PIECE_BYTES {
                    pending.add(context.hand_over(parser.lines()?).await);
                }
            }
            yield_budget.processed(chunk.len()).await;
        }

        parser.end();
        pending.add(context.hand_over(parser.lines()?).await);
        Ok(())
    }
}
