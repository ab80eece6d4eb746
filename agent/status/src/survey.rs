//! Surveys a whole mesh for `packetboat status -t` and the `/mesh` page. Both query and rate nodes with the same code:
//!
//! ```text
//! roster --> query nodes and brokers --> survey results --> rate --> overview, worst first
//! ```
//!
//! A node only surveys its mesh when a browser requests it. All browsers share one survey, which is bounded in time,
//! memory and connections.

pub mod fetch;
mod history;
pub mod mesh_client;
mod node_summary;
pub mod overview;
mod rabbitmq;
pub mod results;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use access::clients::fd_budget;
use bytes::Bytes;
use forwarder::tls::LazyTlsCredentials;
use forwarder::{Clock, WallTime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use topology::model::{MeshRoster, NodeMeshContext, RosterMember, TlsClientSettings};

use crate::NodeStatus;
use fetch::{NodeHttpFetcher, NodeQueryError, NodeQueryErrorKind, NodeQueryTimeouts};
pub use history::SurveyHistory;
use mesh_client::{MeshStatusClient, SurveyVantagePoint};
use overview::MeshOverview;
use results::SurveyResults;

/// The timeouts for querying a node's status.
pub const STATUS_TIMEOUTS: NodeQueryTimeouts = NodeQueryTimeouts {
    liveness: Duration::from_secs(3),
    response: Duration::from_secs(5),
};
/// The deadline for a survey run by a node. The next survey gives priority to the nodes that were skipped.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a finished survey is cached. Also the minimum interval between the starts of two surveys.
const SURVEY_CACHE_TTL: Duration = Duration::from_secs(3);
/// If all responses are small, this many concurrent requests use at most 32 MiB.
const MAX_CONCURRENT_QUERIES: usize = 256;
const MAX_CONCURRENT_LARGE_RESPONSES: usize = 4;
/// A status with full loss and outage lists and 5,000 peers is smaller than 2 MiB.
pub const MAX_RESPONSE_BYTES: usize = 8 * 1024 * 1024;
/// `/mesh.json` lists only the worst problems. Each node still shows its own worst one.
const MAX_PROBLEMS: usize = 100;

/// Generates `/mesh.json` for one topology.
#[derive(Debug)]
pub struct MeshSurveyor {
    mesh: String,
    /// The name of this node.
    node_name: String,
    roster: MeshRoster,
    vantage_point: SurveyVantagePoint,
    tls: TlsClientSettings,
    history: SurveyHistory,
    clock: Clock,
    cache: Mutex<SurveyCache>,
}

#[derive(Debug, Default)]
struct SurveyCache {
    /// When the last survey started. It produces no response if its client disconnects.
    started_at: Option<Instant>,
    /// The cached response, and when it was completed.
    response: Option<(Bytes, Instant)>,
}

impl SurveyHistory {
    /// Creates the surveyor for the node `node_name`, with its TLS client settings.
    pub fn create_surveyor(
        &self,
        mesh: &NodeMeshContext,
        node_name: &str,
        tls: &TlsClientSettings,
        clock: &Clock,
    ) -> MeshSurveyor {
        let member = mesh.roster.members.iter().find(|member| member.name == node_name);

        // A node with unauthenticated endpoints must not expose data that other nodes protect with mTLS.
        let identity = if member.is_some_and(is_status_publicly_readable) {
            None
        } else {
            tls.identity.clone()
        };

        MeshSurveyor {
            mesh: mesh.name.clone(),
            node_name: node_name.to_owned(),
            roster: mesh.roster.clone(),
            vantage_point: SurveyVantagePoint::Node {
                machine: member.and_then(RosterMember::machine_name),
                has_certificate: identity.is_some(),
            },
            tls: TlsClientSettings { ca: tls.ca.clone(), identity },
            history: self.clone(),
            clock: clock.clone(),
            cache: Mutex::default(),
        }
    }
}

/// Whether other hosts can read the endpoints of `member` without a client certificate.
fn is_status_publicly_readable(member: &RosterMember) -> bool {
    let is_public = |listener: SocketAddr| !listener.ip().to_canonical().is_loopback();
    let has_open_http = member.http.is_some_and(is_public);
    let has_open_https = member.https.is_some_and(is_public) && !member.requires_client_certificate;
    has_open_http || has_open_https
}

impl MeshSurveyor {
    /// The state of the mesh, as JSON. `own_status` is only awaited if a new survey needs it. Cancel-safe.
    pub async fn cached_or_new_survey_json(
        &self,
        own_status: impl Future<Output = Result<NodeStatus, impl Display>>,
    ) -> serde_json::Result<Bytes> {
        let mut cache = self.cache.lock().await;
        if let Some((body, completed_at)) = &cache.response
            && completed_at.elapsed() < SURVEY_CACHE_TTL
        {
            return Ok(body.clone());
        }

        // A cancelled survey leaves no response, but still counts against the rate limit.
        if let Some(started_at) = cache.started_at {
            sleep_until(started_at + SURVEY_CACHE_TTL).await;
        }
        *cache = SurveyCache { started_at: Some(Instant::now()), response: None };

        let mut overview = self.run_survey(own_status).await;
        overview.seen_from = Some(self.node_name.clone());
        overview.problems.truncate(MAX_PROBLEMS);
        overview.consequences.truncate(MAX_PROBLEMS);

        let body = Bytes::from(serde_json::to_vec(&overview)?);
        cache.response = Some((body.clone(), Instant::now()));
        Ok(body)
    }

    /// See [`SurveyHistory::lost_nodes`].
    pub fn lost_nodes(&self) -> BTreeMap<String, WallTime> {
        self.history.lost_nodes(self.clock.now())
    }

    async fn run_survey(
        &self,
        own_status: impl Future<Output = Result<NodeStatus, impl Display>>,
    ) -> MeshOverview {
        // Each survey reloads the certificates.
        let fetcher = NodeHttpFetcher::new(STATUS_TIMEOUTS, LazyTlsCredentials::new(self.tls.clone()))
            .with_large_response_limits(MAX_CONCURRENT_LARGE_RESPONSES, MAX_RESPONSE_BYTES);
        let client = MeshStatusClient::new(&self.mesh, self.vantage_point.clone(), fetcher)
            .with_fd_budget(fd_budget::max_http_endpoint_connections(), &self.roster.members)
            .with_max_concurrency(MAX_CONCURRENT_QUERIES);

        let mut other_members: Vec<_> = self
            .roster
            .members
            .iter()
            .filter(|member| member.name != self.node_name)
            .collect();
        self.history.sort_by_query_priority(&mut other_members);
        let mut results = SurveyResults::new(&self.roster, self.clock.now());

        let query_self = async {
            match timeout(STATUS_TIMEOUTS.response, own_status).await {
                Ok(Ok(status)) => Ok(status),
                Ok(Err(error)) => {
                    Err(NodeQueryError::new(NodeQueryErrorKind::UnexpectedResponse, error.to_string()))
                }
                Err(_) => {
                    Err(NodeQueryError::new(NodeQueryErrorKind::Unresponsive, "its spool is not responding"))
                }
            }
        };
        let query_others = timeout(SURVEY_TIMEOUT, results.query_mesh(&client, other_members, drop));
        let (own_result, _) = tokio::join!(query_self, query_others);

        // A query that timed out has not reached this step itself.
        results.discount_remote_loopback_failures(&client);
        results.record_local_response(&self.node_name, own_result.as_ref());

        let now = self.clock.now();
        self.history.record_results_and_fill_gaps(&mut results, now);
        MeshOverview::from_results(&self.mesh, results, now)
    }
}
