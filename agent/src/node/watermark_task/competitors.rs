//! Polls the other consumers of a broker queue for their watermarks and their records of processed messages.
//!
//! A consumer that shuts down has the others poll it one last time, so that their watermarks can advance without it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use delivery::CompetitorSnapshot;
use status::survey::fetch::NodeQueryError;
use tokio::sync::watch;
use tokio::time::sleep;

use super::WatermarkTask;
use crate::node::competitor_query::CompetitorQueryConfig;

/// The minimum interval between the queries that departing consumers trigger.
const MIN_DEPARTURE_QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// The endpoint at which a consumer serves its watermarks and records.
const SNAPSHOT_ENDPOINT: &str = "marks.json";
/// This form also makes the consumer fetch this node's records before it responds.
const DEPARTURE_ENDPOINT: &str = "marks.json?leaving";

impl WatermarkTask {
    /// Queries the competing consumers if this node needs their records or watermarks.
    pub(super) async fn sync_competitors_if_needed(&self, config: &watch::Receiver<CompetitorQueryConfig>) {
        if self.watermark_tracker.should_query_competitors(self.clock.now()) {
            self.sync_competitor_snapshots(config, SNAPSHOT_ENDPOINT).await;
        }
    }

    /// Queries the competing consumers whenever one of them is shutting down.
    pub(super) async fn serve_departures(
        &self,
        config: &watch::Receiver<CompetitorQueryConfig>,
    ) -> Infallible {
        loop {
            let query = self.sync_competitor_snapshots(config, SNAPSHOT_ENDPOINT);
            self.watermark_tracker.serve_next_departure(query).await;
            sleep(MIN_DEPARTURE_QUERY_INTERVAL).await;
        }
    }

    /// Has the competing consumers fetch this node's records before it shuts down.
    pub(super) async fn announce_departure(&self, config: &watch::Receiver<CompetitorQueryConfig>) {
        let are_records_needed = self.updater.load_records_for_departure().await;
        if are_records_needed {
            self.sync_competitor_snapshots(config, DEPARTURE_ENDPOINT).await;
        }
    }

    /// Merges the snapshot that each competing consumer serves at `endpoint`, and records which ones are unreachable.
    async fn sync_competitor_snapshots(
        &self,
        config: &watch::Receiver<CompetitorQueryConfig>,
        endpoint: &str,
    ) {
        let plan = self.watermark_tracker.plan();
        let client = config.borrow().create_client(&plan);

        let mut query_errors = HashMap::new();
        let queries = client.query_all(
            plan.competitors.iter().collect(),
            endpoint,
            |competitor, response: Result<CompetitorSnapshot, NodeQueryError>| match response {
                Ok(snapshot) => self.watermark_tracker.merge_snapshot(snapshot, self.clock.now()),
                Err(error) => {
                    query_errors.insert(competitor.name.clone(), error.text);
                }
            },
        );
        queries.await;

        self.watermark_tracker.set_competitor_query_errors(query_errors);
    }
}
