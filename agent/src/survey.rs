//! Surveys a whole mesh for `packetboat status -t` and the `/mesh` page. Both query and rate nodes with the same code:
//!
//! ```text
//! roster --> query nodes and brokers --> survey results --> rate --> overview, worst first
//! ```
//!
//! A node only surveys its mesh when a browser requests it. All browsers share one survey, which is bounded in time,
//! memory and connections.

pub(crate) mod asker;
mod digest;
pub(crate) mod fetch;
mod history;
pub(crate) mod overview;
mod rabbitmq;
pub(crate) mod seen;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use forwarder::Clock;
use forwarder::tls::TlsOnce;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use topology::model::{Member, MeshView, Roster, TlsClient};

use crate::clients::files;
use crate::status::Status;
use asker::{Asker, Place};
use fetch::{Cause, Fetcher, NoAnswer, Patience};
pub(crate) use history::SurveyHistory;
use overview::Overview;
use seen::Seen;

/// The timeouts for querying a node's status.
pub(crate) const PATIENCE: Patience =
    Patience { silence: Duration::from_secs(3), work: Duration::from_secs(5) };
/// The deadline for a survey run by a node. The next survey gives priority to the nodes that were skipped.
const SURVEY_TIME: Duration = Duration::from_secs(10);
/// How long a finished survey is cached. Also the minimum interval between the starts of two surveys.
const SHARED_FOR: Duration = Duration::from_secs(3);
/// If all responses are small, this many concurrent requests use at most 32 MiB.
const NODES_AT_ONCE: usize = 256;
const LARGE_PAGES_AT_ONCE: usize = 4;
/// A status with full loss and outage lists and 5,000 peers is smaller than 2 MiB.
pub(crate) const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// `/mesh.json` lists only the worst problems. Each node still shows its own worst one.
const PROBLEMS_MAX: usize = 100;

/// Generates `/mesh.json` for one topology.
#[derive(Debug)]
pub(crate) struct Surveyor {
    mesh: String,
    /// The name of this node.
    own: String,
    roster: Roster,
    place: Place,
    tls: TlsClient,
    history: SurveyHistory,
    clock: Clock,
    latest: Mutex<Latest>,
}

#[derive(Debug, Default)]
struct Latest {
    /// When the last survey started. It produces no response if its client disconnects.
    begun: Option<Instant>,
    /// The cached response, and when it was completed.
    page: Option<(Bytes, Instant)>,
}

impl SurveyHistory {
    /// Creates the surveyor for the node `node_name`, with its TLS client settings.
    pub(crate) fn surveyor(
        &self,
        mesh: &MeshView,
        node_name: &str,
        tls: &TlsClient,
        clock: &Clock,
    ) -> Surveyor {
        let member = mesh.roster.members.iter().find(|member| member.name == node_name);

        // A node with unauthenticated endpoints must not expose data that other nodes protect with mTLS.
        let identity = if member.is_some_and(has_open_pages) { None } else { tls.identity.clone() };

        Surveyor {
            mesh: mesh.name.clone(),
            own: node_name.to_owned(),
            roster: mesh.roster.clone(),
            place: Place::Node {
                machine: member.and_then(Member::machine),
                shows_certificate: identity.is_some(),
            },
            tls: TlsClient { ca: tls.ca.clone(), identity },
            history: self.clone(),
            clock: clock.clone(),
            latest: Mutex::default(),
        }
    }
}

/// Whether other hosts can read the endpoints of `member` without a client certificate.
fn has_open_pages(member: &Member) -> bool {
    let is_public = |listener: SocketAddr| !listener.ip().to_canonical().is_loopback();
    let has_open_http = member.http.is_some_and(is_public);
    let has_open_https = member.https.is_some_and(is_public) && !member.wants_certificate;
    has_open_http || has_open_https
}

impl Surveyor {
    /// The state of the mesh, as JSON. `own_status` is only awaited if a new survey needs it. Cancel-safe.
    pub(crate) async fn page(
        &self,
        own_status: impl Future<Output = Result<Status, impl Display>>,
    ) -> serde_json::Result<Bytes> {
        let mut cache = self.latest.lock().await;
        if let Some((body, completed_at)) = &cache.page
            && completed_at.elapsed() < SHARED_FOR
        {
            return Ok(body.clone());
        }

        // A cancelled survey leaves no response, but still counts against the rate limit.
        if let Some(started_at) = cache.begun {
            sleep_until(started_at + SHARED_FOR).await;
        }
        *cache = Latest { begun: Some(Instant::now()), page: None };

        let mut overview = self.survey(own_status).await;
        overview.seen_from = Some(self.own.clone());
        overview.problems.truncate(PROBLEMS_MAX);

        let body = Bytes::from(serde_json::to_vec(&overview)?);
        cache.page = Some((body.clone(), Instant::now()));
        Ok(body)
    }

    async fn survey(&self, own_status: impl Future<Output = Result<Status, impl Display>>) -> Overview {
        // Each survey reloads the certificates.
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::new(self.tls.clone()))
            .with_large_pages(LARGE_PAGES_AT_ONCE, PAGE_BYTES_MAX);
        let client = Asker::new(&self.mesh, self.place.clone(), fetcher)
            .with_files(files::for_pages(), &self.roster.members)
            .at_most(NODES_AT_ONCE);

        let mut other_members: Vec<_> =
            self.roster.members.iter().filter(|member| member.name != self.own).collect();
        self.history.order(&mut other_members);
        let mut results = Seen::new(&self.roster);

        let query_self = async {
            match timeout(PATIENCE.work, own_status).await {
                Ok(Ok(status)) => Ok(status),
                Ok(Err(error)) => Err(NoAnswer::new(Cause::Wrong, error.to_string())),
                Err(_) => Err(NoAnswer::new(Cause::Hangs, "its spool is not responding")),
            }
        };
        let query_others = timeout(SURVEY_TIME, results.ask(&client, other_members, drop));
        let (own_result, _) = tokio::join!(query_self, query_others);

        // A query that timed out has not reached this step itself.
        results.excuse_other_machines(&client);
        results.note(&self.own, own_result.as_ref());

        let now = self.clock.now();
        self.history.compare(&mut results, now);
        Overview::of(&self.mesh, results, now)
    }
}
