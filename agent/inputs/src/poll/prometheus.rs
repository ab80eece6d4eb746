//! Scrapes a Prometheus exporter. As in Prometheus, nothing is stored of a page that breaks off.
//!
//! Like Prometheus, the agent adds the metrics `up`, `scrape_duration_seconds` and `scrape_samples_scraped`. If `job`
//! is set, it also keeps the names, and writes a staleness marker for each series that disappears.

mod names;
pub mod parser;
mod text;

use std::fmt::Write as _;
use std::time::Duration;

use access::clients::budget::ResourceBudget;
use access::clients::yield_budget::TaskYieldBudget;
use axum::http::StatusCode;
use axum::http::uri::InvalidUri;
use forwarder::connect::passcode::{self, PasscodeFileError};
use forwarder::http::{HttpGetError, StreamingHttpResponse};
use forwarder::tls::LazyTlsCredentials;
use spool::CommitError;
use tokio::time::Instant;
use topology::model::ExporterScrapeSettings;
use topology::text::pluralize;

use self::parser::{ScrapeParseError, ScrapeParser, ScrapedSeriesNames};
use self::text::ScrapedLabels;
use crate::poll::buffer::{PageMemoryError, PolledLines};
use crate::poll::{MEMORY_BUDGET_BYTES, PollIngestContext, PollOutcome, Pollable};

/// The default scrape timeout of Prometheus.
const TRIAL_SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const TRIAL_SCRAPE_MEMORY_BYTES: usize = MEMORY_BUDGET_BYTES / 16;
/// A response is parsed in small steps, because the generated names may be much longer than the scraped lines.
const PARSE_STEP_BYTES: usize = 4 * 1024;

/// Scrapes one exporter.
pub struct ExporterScraper {
    exporter: ExporterScrapeSettings,
    /// The scrape timeout.
    timeout: Duration,
    /// The series of the last scrape.
    last_series: Option<ScrapedSeriesNames>,
}

/// Why a scrape failed or was incomplete.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ScrapeError {
    #[error("invalid exporter address: {0}")]
    InvalidAddress(#[from] InvalidUri),
    #[error(transparent)]
    Passcode(#[from] PasscodeFileError),
    #[error(transparent)]
    Http(#[from] HttpGetError),
    #[error(
        "the exporter responded with {0}; check the poll's `login` and `passcode_file`; for a bearer token, set only `passcode_file`"
    )]
    Denied(StatusCode),
    #[error(transparent)]
    Parse(#[from] ScrapeParseError),
    #[error(transparent)]
    Memory(#[from] PageMemoryError),
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

/// Scrapes `exporter` once without storing anything. Reports the number of samples and any lines that would be skipped.
pub async fn run_trial_scrape(exporter: &ExporterScrapeSettings) -> Result<String, ScrapeError> {
    let mut response = send_scrape_request(exporter, TRIAL_SCRAPE_TIMEOUT).await?;
    let mut parser = ScrapeParser::new(exporter, 0, &ResourceBudget::new(TRIAL_SCRAPE_MEMORY_BYTES));

    while let Some(chunk) = response.next_chunk().await? {
        parser.parse_chunk(&chunk);
        parser.lines_or_format_error()?.clear();
    }
    parser.finish_line();
    parser.lines_or_format_error()?;

    let warning = parser
        .describe_skipped_lines()
        .map(|summary| format!("; {summary}"))
        .unwrap_or_default();
    let count = parser.sample_count();
    Ok(format!("it exposes {count} {}{warning}", pluralize(count, "sample", "samples")))
}

/// Sends the scrape request to `exporter`.
async fn send_scrape_request(
    exporter: &ExporterScrapeSettings,
    timeout: Duration,
) -> Result<StreamingHttpResponse, ScrapeError> {
    let mut headers = vec![
        ("accept", "text/plain;version=0.0.4,*/*;q=0.1".to_owned()),
        ("user-agent", format!("packetboat/{}", env!("CARGO_PKG_VERSION"))),
        // Lets an exporter that probes an unreachable target time out first, and report the failure as a metric.
        ("x-prometheus-scrape-timeout-seconds", timeout.as_secs_f64().to_string()),
    ];
    let authorization =
        passcode::load_authorization_header(exporter.login.as_deref(), exporter.passcode_file.as_deref())
            .await?;
    if let Some(authorization) = authorization {
        headers.push(("authorization", authorization));
    }

    let uri = exporter.url.expose_secrets().parse()?;
    let tls = LazyTlsCredentials::new(exporter.tls.clone());
    let mut result = StreamingHttpResponse::get_following_redirects(&uri, &headers, timeout, &tls).await;
    if let Err(HttpGetError::Status(_, text) | HttpGetError::Redirected(text)) = &mut result {
        *text = exporter.url.redact_in(text);
    }

    match result {
        Ok(response) => Ok(response),
        Err(HttpGetError::Status(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _)) => {
            Err(ScrapeError::Denied(status))
        }
        Err(error) => Err(error.into()),
    }
}

impl Pollable for ExporterScraper {
    async fn poll_metrics(&mut self, due_seconds: i64, context: &PollIngestContext) -> PollOutcome {
        let started_at = Instant::now();
        let error = match self.scrape_and_commit(due_seconds, started_at, context).await {
            Ok(outcome) => return outcome,
            Err(error) => error,
        };

        // A failed scrape is stored like an empty page, with `up` at 0.
        let parser = ScrapeParser::new(&self.exporter, due_seconds, &context.memory);
        let mut lines = PolledLines::default();
        self.add_scrape_metrics(&parser, false, started_at, &mut lines);
        if context.commit(due_seconds, lines, Vec::new).await.is_ok() {
            self.last_series = None;
        }
        PollOutcome::Failed(error.to_string())
    }
}

impl ExporterScraper {
    /// Creates a scraper for `exporter`.
    pub fn new(exporter: ExporterScrapeSettings, timeout: Duration) -> Self {
        Self { exporter, timeout, last_series: None }
    }

    async fn scrape_and_commit(
        &mut self,
        due_seconds: i64,
        started_at: Instant,
        context: &PollIngestContext,
    ) -> Result<PollOutcome, ScrapeError> {
        let mut parser = ScrapeParser::new(&self.exporter, due_seconds, &context.memory);
        let mut lines = self.read_page(&mut parser, &context.memory).await?;
        self.add_scrape_metrics(&parser, true, started_at, &mut lines);
        context.commit(due_seconds, lines, Vec::new).await?;

        let outcome = parser
            .describe_skipped_lines()
            .map_or(PollOutcome::Complete, PollOutcome::Partial);
        self.last_series = Some(parser.into_series());
        Ok(outcome)
    }

    async fn read_page(
        &self,
        parser: &mut ScrapeParser<'_>,
        memory: &ResourceBudget,
    ) -> Result<PolledLines, ScrapeError> {
        let mut response = send_scrape_request(&self.exporter, self.timeout).await?;

        let mut lines = PolledLines::default();
        let mut yield_budget = TaskYieldBudget::default();
        while let Some(chunk) = response.next_chunk().await? {
            for part in chunk.chunks(PARSE_STEP_BYTES) {
                parser.parse_chunk(part);
                lines.compress_if_full(parser.lines_mut(), memory)?;
            }
            yield_budget.consume_and_maybe_yield(chunk.len()).await;
        }

        parser.finish_line();
        lines.text = std::mem::take(parser.lines_or_format_error()?);
        Ok(lines)
    }

    /// Adds the metrics about the scrape, and the staleness markers.
    fn add_scrape_metrics(
        &self,
        parser: &ScrapeParser<'_>,
        is_up: bool,
        started_at: Instant,
        lines: &mut PolledLines,
    ) {
        let scrape_metrics = [
            ("up", if is_up { 1.0 } else { 0.0 }),
            ("scrape_duration_seconds", started_at.elapsed().as_secs_f64()),
            ("scrape_samples_scraped", f64::from(parser.sample_count())),
        ];
        for (metric, value) in scrape_metrics {
            let mut name = String::new();
            names::write_series_name(&self.exporter, metric, ScrapedLabels::default(), &mut name);
            // An exporter's own `up` takes precedence, as in Prometheus.
            if !parser.has_sample(&name) {
                // Writing into a String cannot fail.
                _ = writeln!(lines.generated_text, "{name} {value} {}", parser.due_seconds);
            }
        }

        if let Some(last_series) = &self.last_series {
            parser.write_stale_markers(last_series, &mut lines.text);
        }
    }
}
