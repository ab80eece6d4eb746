//! Polls the other consumers of a broker queue for their watermarks and their records of processed messages.
//!
//! A consumer that shuts down has the others poll it one last time, so that their watermarks can advance without it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use forwarder::tls::TlsOnce;
use tokio::sync::watch;
use tokio::time::sleep;
use topology::model::TlsClient;

use super::WatermarkUpdater;
use crate::delivery::watermark::{FeedKey, Plan, Saved};
use crate::survey::asker::{Asker, Place};
use crate::survey::fetch::{Fetcher, NoAnswer};
use crate::survey::{PAGE_BYTES_MAX, PATIENCE};

/// Maximum number of competing consumers that are queried at the same time.
const COMPETITORS_AT_ONCE: usize = 8;
/// The minimum interval between the queries that departing consumers trigger.
const DEPARTURES_APART: Duration = Duration::from_millis(500);
/// The endpoint at which a consumer serves its watermarks and records.
const SNAPSHOT_ENDPOINT: &str = "marks.json";
/// This form also makes the consumer fetch this node's records before it responds.
const DEPARTURE_ENDPOINT: &str = "marks.json?leaving";

/// The settings for querying competing consumers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Asking {
    /// See [`topology::model::Member::machine`].
    pub(crate) machine: Option<String>,
    pub(crate) tls: TlsClient,
}

impl WatermarkUpdater {
    /// Queries the competing consumers if this node needs their records or watermarks.
    pub(super) async fn poll_competitors(&self, config: &watch::Receiver<Asking>) {
        if self.watermark_tracker.needs_competitors(self.clock.now()) {
            self.ask_competitors(config, SNAPSHOT_ENDPOINT).await;
        }
    }

    /// Queries the competing consumers whenever one of them is shutting down.
    pub(super) async fn serve_departures(&self, config: &watch::Receiver<Asking>) -> Infallible {
        loop {
            let query = self.ask_competitors(config, SNAPSHOT_ENDPOINT);
            self.watermark_tracker.serve_departure(query).await;
            sleep(DEPARTURES_APART).await;
        }
    }

    /// Has the competing consumers fetch this node's records before it shuts down.
    pub(super) async fn hand_over_records(&self, config: &watch::Receiver<Asking>) {
        let are_records_needed = self.load_last_records().await;
        if are_records_needed {
            self.ask_competitors(config, DEPARTURE_ENDPOINT).await;
        }
    }

    /// Loads the records of the messages that no watermark has listed yet, so that the competing consumers can continue
    /// without this node. Returns whether they need them.
    pub(crate) async fn load_last_records(&self) -> bool {
        let plan = self.watermark_tracker.plan();
        let shared_feeds: Vec<_> =
            plan.feeds.iter().filter(|feed| !feed.is_acknowledged && !feed.competitors.is_empty()).collect();

        for feed in &shared_feeds {
            let sender = feed.sender.clone();
            let runs = self.read(move |spool| Ok(spool.redeemed_runs(&sender))).await.unwrap_or_default();

            let key = FeedKey::new(&feed.sender, &feed.backlog);
            if let Some(lookup) = self.watermark_tracker.uncounted(&key, &runs) {
                self.load_records(lookup).await;
            }
        }
        !shared_feeds.is_empty()
    }

    /// Merges the snapshot that each competing consumer serves at `endpoint`, and records which ones are unreachable.
    async fn ask_competitors(&self, config: &watch::Receiver<Asking>, endpoint: &str) {
        let Asking { machine, tls } = config.borrow().clone();
        let Plan { mesh, competitors, .. } = &*self.watermark_tracker.plan();

        let location = Place::Node { machine, shows_certificate: tls.identity.is_some() };
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::new(tls)).with_large_pages(1, PAGE_BYTES_MAX);
        let client = Asker::new(mesh, location, fetcher)
            .with_files(usize::MAX, competitors)
            .at_most(COMPETITORS_AT_ONCE);

        let mut query_errors = HashMap::new();
        let queries = client.ask_all(
            competitors.iter().collect(),
            endpoint,
            |competitor, response: Result<Saved, NoAnswer>| match response {
                Ok(snapshot) => self.watermark_tracker.learn(snapshot, self.clock.now()),
                Err(error) => {
                    query_errors.insert(competitor.name.clone(), error.text);
                }
            },
        );
        queries.await;

        self.watermark_tracker.set_unasked(query_errors);
    }
}
