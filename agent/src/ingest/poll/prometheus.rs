//! Scrapes an exporter for Prometheus. The page goes into the spool piece by piece, so its size costs no memory.
//!
//! Like Prometheus, the agent adds the metrics `up`, `scrape_duration_seconds` and `scrape_samples_scraped`.

mod names;
mod samples;
mod text;

use std::fmt::Write as _;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::uri::InvalidUri;
use forwarder::dial::passcode::{self, PasscodeError};
use forwarder::http::{GetError, Page};
use tokio::time::Instant;
use topology::model::Exporter;

use self::samples::{PageFault, Samples};
use self::text::Labels;
use crate::clients::turn::Turn;
use crate::ingest::intake::PendingCommit;
use crate::ingest::poll::{Answer, Ask, Feed, PIECE_BYTES};
use crate::spool::CommitError;

/// Asks an exporter.
pub(crate) struct Scraper {
    pub(crate) exporter: Exporter,
    /// It may take this long to answer.
    pub(crate) limit: Duration,
}

/// Why a scrape brought no metrics, or not all.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrapeError {
    #[error("its address is not valid: {0}")]
    Address(#[from] InvalidUri),
    #[error(transparent)]
    Passcode(#[from] PasscodeError),
    #[error(transparent)]
    Http(#[from] GetError),
    #[error(
        "the answer is {0}; give the poll its `login` and `passcode_file`, or a bearer token in `passcode_file` alone"
    )]
    Denied(StatusCode),
    #[error(transparent)]
    Page(#[from] PageFault),
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

/// Asks `exporter` for its page, which may take `limit`.
pub(crate) async fn open(exporter: &Exporter, limit: Duration) -> Result<Page, ScrapeError> {
    let mut headers = vec![
        ("accept", "text/plain;version=0.0.4,*/*;q=0.1".to_owned()),
        ("user-agent", format!("packetboat/{}", env!("CARGO_PKG_VERSION"))),
        // An exporter that probes a dead target gives up in time, and reports that as a metric.
        ("x-prometheus-scrape-timeout-seconds", limit.as_secs_f64().to_string()),
    ];
    let login = passcode::authorization(exporter.login.as_deref(), exporter.passcode_file.as_deref()).await?;
    headers.extend(login.map(|login| ("authorization", login)));
    match Page::open(&exporter.url.to_string().parse()?, &headers, limit, &exporter.tls).await {
        Err(GetError::Status(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))) => {
            Err(ScrapeError::Denied(status))
        }
        opened => Ok(opened?),
    }
}

impl Ask for Scraper {
    async fn ask(&mut self, due_seconds: i64, feed: &Feed) -> Answer {
        let began = Instant::now();
        let mut samples = Samples::new(&self.exporter, due_seconds, feed.memory.share(None));
        let scraped = self.scrape(&mut samples, feed).await;
        let own = [
            ("up", f64::from(u8::from(scraped.is_ok()))),
            ("scrape_duration_seconds", began.elapsed().as_secs_f64()),
            ("scrape_samples_scraped", scraped.as_ref().map_or(0.0, |()| f64::from(samples.count()))),
        ];
        let mut lines = String::new();
        for (name, value) in own {
            names::write(&self.exporter, name, &Labels::default(), &mut lines);
            // Writing into a String cannot fail.
            _ = writeln!(lines, " {value} {due_seconds}");
        }
        let told = feed.commit(&mut lines).await;
        match scraped.and_then(|()| Ok(told?)) {
            Ok(()) => samples.left_out().map_or(Answer::Complete, Answer::Partial),
            Err(error) => Answer::Failed(error.to_string()),
        }
    }
}

impl Scraper {
    /// Hands the samples of the page to `feed`.
    async fn scrape(&self, samples: &mut Samples<'_>, feed: &Feed) -> Result<(), ScrapeError> {
        let mut page = open(&self.exporter, self.limit).await?;
        let (mut pending, mut turn) = (PendingCommit::of_nothing(), Turn::default());
        while let Some(piece) = page.next().await? {
            // Names may be much longer than the lines of the page.
            for part in piece.chunks(PIECE_BYTES / 16) {
                samples.read(part);
                if samples.waiting_bytes() >= PIECE_BYTES {
                    pending = pending.and(feed.hand_over(samples.lines()?).await);
                }
            }
            turn.processed(piece.len()).await;
        }
        samples.end();
        Ok(pending.and(feed.hand_over(samples.lines()?).await).committed().await?)
    }
}
