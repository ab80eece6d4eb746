//! Builds the client with which a consumer queries the other consumers of its queue.

use delivery::WatermarkPlan;
use forwarder::tls::LazyTlsCredentials;
use status::survey::fetch::NodeHttpFetcher;
use status::survey::mesh_client::{MeshStatusClient, SurveyVantagePoint};
use status::survey::{MAX_RESPONSE_BYTES, STATUS_TIMEOUTS};
use topology::model::TlsClientSettings;

/// Maximum number of competing consumers that are queried at the same time.
const MAX_CONCURRENT_QUERIES: usize = 8;

/// The settings for querying competing consumers.
#[derive(Debug, Clone, Default)]
pub(crate) struct CompetitorQueryConfig {
    /// See [`topology::model::RosterMember::machine_name`].
    pub(crate) machine: Option<String>,
    pub(crate) tls: TlsClientSettings,
}

impl CompetitorQueryConfig {
    /// Creates a client for the competing consumers in `plan`.
    pub(crate) fn create_client(&self, plan: &WatermarkPlan) -> MeshStatusClient {
        let Self { machine, tls } = self.clone();
        let WatermarkPlan { mesh, competitors, .. } = plan;
        let location = SurveyVantagePoint::Node { machine, has_certificate: tls.identity.is_some() };
        let fetcher = NodeHttpFetcher::new(STATUS_TIMEOUTS, LazyTlsCredentials::new(tls))
            .with_large_response_limits(1, MAX_RESPONSE_BYTES);
        MeshStatusClient::new(mesh, location, fetcher)
            .with_fd_budget(usize::MAX, competitors)
            .with_max_concurrency(MAX_CONCURRENT_QUERIES)
    }
}
