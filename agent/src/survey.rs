//! Surveys a whole mesh for `packetboat status -t` and the `/mesh` page. Both query and rate nodes with the same code:
//!
//! ```text
//! Roster --asker, fetch, rabbitmq--> Seen --overview--> Overview, worst first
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
    /// Creates the surveyor for the node `own`, with its TLS client settings.
    pub(crate) fn surveyor(&self, mesh: &MeshView, own: &str, tls: &TlsClient, clock: &Clock) -> Surveyor {
        let member = mesh.roster.members.iter().find(|member| member.name == own);
        // A node with unauthenticated endpoints must not expose data that other nodes protect with mTLS.
        let identity = tls.identity.clone().filter(|_| !member.is_some_and(has_open_pages));
        Surveyor {
            mesh: mesh.name.clone(),
            own: own.to_owned(),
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
    let unguarded = [member.http, member.https.filter(|_| !member.wants_certificate)];
    unguarded.iter().flatten().any(|listener| !listener.ip().to_canonical().is_loopback())
}

impl Surveyor {
    /// The state of the mesh, as JSON. `own` gives the status of this node, if a new survey needs it. Cancel-safe.
    pub(crate) async fn page(
        &self,
        own: impl Future<Output = Result<Status, impl Display>>,
    ) -> serde_json::Result<Bytes> {
        let mut latest = self.latest.lock().await;
        if let Some((page, _)) = latest.page.as_ref().filter(|(_, ended)| ended.elapsed() < SHARED_FOR) {
            return Ok(page.clone());
        }
        if let Some(begun) = latest.begun {
            sleep_until(begun + SHARED_FOR).await;
        }
        *latest = Latest { begun: Some(Instant::now()), page: None };
        let mut overview = self.survey(own).await;
        overview.seen_from = Some(self.own.clone());
        overview.problems.truncate(PROBLEMS_MAX);
        let page = Bytes::from(serde_json::to_vec(&overview)?);
        latest.page = Some((page.clone(), Instant::now()));
        Ok(page)
    }

    async fn survey(&self, own: impl Future<Output = Result<Status, impl Display>>) -> Overview {
        // Each survey reloads the certificates.
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::new(self.tls.clone()));
        let fetcher = fetcher.with_large_pages(LARGE_PAGES_AT_ONCE, PAGE_BYTES_MAX);
        let asker = Asker::new(&self.mesh, self.place.clone(), fetcher);
        let asker = asker.with_files(files::for_pages(), &self.roster.members).at_most(NODES_AT_ONCE);
        let mut others: Vec<_> =
            self.roster.members.iter().filter(|member| member.name != self.own).collect();
        self.history.order(&mut others);
        let mut seen = Seen::new(&self.roster);
        let own = async {
            let failed = |cause, text| NoAnswer { cause, text };
            match timeout(PATIENCE.work, own).await {
                Ok(status) => status.map_err(|error| failed(Cause::Wrong, error.to_string())),
                Err(_) => Err(failed(Cause::Hangs, "its spool is not responding".to_owned())),
            }
        };
        let (own, _) = tokio::join!(own, timeout(SURVEY_TIME, seen.ask(&asker, others, drop)));
        seen.excuse_other_machines(&asker);
        seen.note(&self.own, own.as_ref());
        let now = self.clock.now();
        self.history.compare(&mut seen, now);
        Overview::of(&self.mesh, seen, now)
    }
}
