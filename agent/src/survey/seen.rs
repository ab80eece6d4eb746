//! Collects the results of one survey: the responses of nodes and brokers, and what nodes report about their peers.

use std::cmp;
use std::collections::{BTreeMap, HashMap, HashSet};

use forwarder::Wall;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use topology::model::{Member, Roster};

use super::asker::{Asker, on_loopback_only};
use super::digest::Digest;
use super::fetch::{Cause, NoAnswer};
use super::rabbitmq::{self, BrokerState};
use crate::delivery::watermark::{BEHIND_AFTER, CompleteShown, LATE_AFTER, STALLED_AFTER, SiteState};
use crate::status::health::Health;
use crate::status::{Status, cut};

/// Each broker query uses one connection at a time.
const BROKERS_AT_ONCE: usize = 8;
/// An error may quote untrusted input.
const WHY_CHARS_MAX: usize = 500;

/// The responses received so far.
#[derive(Debug)]
pub(crate) struct Seen<'r> {
    pub(super) roster: &'r Roster,
    /// By name. Contains exactly the members of the roster.
    pub(super) nodes: HashMap<&'r str, SeenNode>,
    /// By name. Omits brokers that have no management API or did not respond in time.
    pub(super) brokers: HashMap<&'r str, Result<BrokerState, NoAnswer>>,
}

/// An agent or a consumer.
#[derive(Debug)]
pub(super) struct SeenNode {
    pub(super) answer: Result<Digest, NoAnswer>,
    pub(super) heard: Option<Heard>,
    /// When surveys stopped getting a response, if an earlier survey got one.
    pub(super) lost_since: Option<Wall>,
    /// When the node failed. Only known if a survey got a response shortly before.
    pub(super) failed_at: Option<Wall>,
    /// The watermark for each origin and database that the topology assigns to this node, and for former origins that
    /// it still reports.
    pub(super) complete: BTreeMap<(String, String), CompleteShown>,
}

/// A peer's latest information about a node.
#[derive(Debug, Clone)]
pub(super) struct Heard {
    pub(super) by: String,
    pub(super) ago_seconds: u64,
    /// Whether the node has stopped sending its once-per-minute report.
    pub(super) is_silent: bool,
    /// `None` if the node has never reported its backlog.
    pub(super) waiting_metrics: Option<i64>,
    pub(super) oldest_seconds: Option<u64>,
    pub(super) health: Option<Health>,
}

impl SeenNode {
    /// Creates the entry for a node that has not been queried yet.
    fn new(member: &Member) -> Self {
        let mut watermarks = BTreeMap::new();
        for (database, origins) in &member.written {
            for origin in origins {
                watermarks.insert((origin.clone(), database.clone()), CompleteShown::default());
            }
        }

        Self {
            answer: Err(NoAnswer::new(Cause::Skipped, "the survey timed out before querying it")),
            heard: None,
            lost_since: None,
            failed_at: None,
            complete: watermarks,
        }
    }
}

impl Heard {
    /// Combines two reports about the same node into the more recent one, with the latest health report of either.
    fn merge(mut self, mut other: Self) -> Self {
        // Competing consumers get different reports.
        let health = match (self.health.take(), other.health.take()) {
            (Some(first), Some(second)) => Some(cmp::max_by_key(first, second, |health| health.now_ms)),
            (health, None) | (None, health) => health,
        };

        let latest_report = if self.staleness() <= other.staleness() { self } else { other };
        Self { health, ..latest_report }
    }

    /// A sort key that puts the most recent contact first. The name of the peer breaks a tie.
    fn staleness(&self) -> (bool, u64, &str) {
        // A peer that has never heard from the node counts from its own startup.
        let has_no_contact = self.waiting_metrics.is_none() && !self.is_silent;
        (has_no_contact, self.ago_seconds, &self.by)
    }
}

impl<'r> Seen<'r> {
    /// Creates a survey in which no node has been queried yet.
    pub(crate) fn new(roster: &'r Roster) -> Self {
        let nodes =
            roster.members.iter().map(|member| (member.name.as_str(), SeenNode::new(member))).collect();
        Self { roster, nodes, brokers: HashMap::new() }
    }

    /// Queries `members` in order, and all brokers. `on_status` receives each full status. On cancellation, the
    /// responses received so far are kept.
    pub(crate) async fn ask(
        &mut self,
        client: &Asker,
        members: Vec<&Member>,
        mut on_status: impl FnMut(Status),
    ) {
        let Self { roster, nodes, brokers } = self;

        let query_nodes =
            client.ask_all(members, "status.json", |member, response: Result<Status, NoAnswer>| {
                note(nodes, &member.name, response.as_ref());
                if let Ok(status) = response {
                    on_status(status);
                }
            });

        let query_brokers = async {
            let timeout = client.patience().silence;
            let mut queries = FuturesUnordered::new();
            for broker in &roster.brokers {
                let Some(management) = &broker.management else { continue };
                if queries.len() >= BROKERS_AT_ONCE {
                    // Wait for one query to finish before starting the next.
                    brokers.extend(queries.next().await);
                }
                queries
                    .push(async move { (&*broker.name, rabbitmq::ask(broker, management, timeout).await) });
            }

            while let Some((name, response)) = queries.next().await {
                brokers.insert(name, response);
            }
        };

        tokio::join!(query_nodes, query_brokers);
        self.excuse_other_machines(client);
    }

    /// Records a result that was obtained without a connection.
    pub(super) fn note(&mut self, name: &str, response: Result<&Status, &NoAnswer>) {
        note(&mut self.nodes, name, response);
    }

    /// Discounts loopback failures for nodes that run on another machine.
    pub(super) fn excuse_other_machines(&mut self, client: &Asker) {
        let members = &self.roster.members;
        let loopback_members: Vec<_> =
            members.iter().filter(|member| client.asks_on_loopback(member)).collect();

        // A machine is this one if one of its nodes responded on loopback, or if its name says so.
        let mut local_machines: HashSet<_> = loopback_members
            .iter()
            .filter(|member| self.nodes[member.name.as_str()].answer.is_ok())
            .map(|member| member.machine())
            .collect();
        let machine_names: HashSet<_> = members.iter().filter_map(Member::machine).collect();
        for name in machine_names {
            if client.is_on(&name) {
                local_machines.insert(Some(name));
            }
        }

        // Nodes without a `host` are assumed to be local, unless this is known to be a different machine.
        if local_machines.is_empty() {
            local_machines.insert(None);
        }

        for member in loopback_members {
            if !local_machines.contains(&member.machine()) {
                self.note(&member.name, Err(&on_loopback_only()));
            }
        }
    }

    /// The nodes that returned no status, with their errors.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (&str, &NoAnswer)> {
        self.nodes.iter().filter_map(|(name, node)| Some((*name, node.answer.as_ref().err()?)))
    }
}

/// Records the response of the node `name`, including what it reports about other nodes.
fn note(nodes: &mut HashMap<&str, SeenNode>, name: &str, response: Result<&Status, &NoAnswer>) {
    if let Some(node) = nodes.get_mut(name) {
        node.answer = match response {
            Ok(status) => Ok(Digest::of(status)),
            Err(error) => Err(NoAnswer::new(error.cause, cut(&error.text, WHY_CHARS_MAX))),
        };
    }

    if let Ok(status) = response {
        record_watermarks(nodes, name, status);
        record_peer_reports(nodes, name, status);
    }
}

/// Records the watermarks in a writer's `status`. Ignores the nodes and databases that the topology does not list.
fn record_watermarks(nodes: &mut HashMap<&str, SeenNode>, writer_name: &str, status: &Status) {
    for watermark in &status.complete {
        if !nodes.contains_key(watermark.origin.as_str()) {
            continue;
        }
        let blocked_at = watermark.blocked_at.clone().filter(|node| nodes.contains_key(node.as_str()));

        let Some(writer) = nodes.get_mut(writer_name) else { continue };
        let is_known_database = writer.complete.keys().any(|(_, database)| *database == watermark.database);
        if !is_known_database {
            continue;
        }

        let waits_for = watermark.waits_for.as_ref().map(|reason| cut(reason, WHY_CHARS_MAX));
        let until_ms = watermark.until_ms.filter(|until| (Wall::EPOCH..=status.now_ms).contains(until));
        let state = match watermark.state {
            SiteState::Unknown => state_by_age(until_ms, status.now_ms),
            state => state,
        };

        writer.complete.insert(
            (watermark.origin.clone(), watermark.database.clone()),
            CompleteShown { until_ms, waits_for, blocked_at, state, ..watermark.clone() },
        );
    }
}

/// Records what the `status` of `reporter` says about each of its peers.
fn record_peer_reports(nodes: &mut HashMap<&str, SeenNode>, reporter: &str, status: &Status) {
    let health_by_name: HashMap<_, _> =
        status.neighbours_health.iter().map(|health| (&health.name, health)).collect();

    for peer in &status.neighbours {
        let Some(node) = nodes.get_mut(&*peer.name) else { continue };
        let report = Heard {
            by: reporter.to_owned(),
            ago_seconds: status.now_ms.since(peer.last_seen_ms).as_secs(),
            is_silent: peer.silent_since_ms.is_some(),
            waiting_metrics: peer.backlog_metrics,
            oldest_seconds: peer.backlog_oldest_ms.map(|oldest| status.now_ms.since(oldest).as_secs()),
            health: health_by_name.get(&peer.name).map(|&health| health.clone().validated()),
        };

        node.heard = match node.heard.take() {
            Some(previous_report) => Some(previous_report.merge(report)),
            None => Some(report),
        };
    }
}

/// Rates a watermark from release 0.2.0, which does not report whether it is advancing.
fn state_by_age(until: Option<Wall>, now: Wall) -> SiteState {
    match until.map(|until| now.since(until)) {
        None => SiteState::Unknown,
        Some(age) if age < BEHIND_AFTER => SiteState::Current,
        Some(age) if age < LATE_AFTER + STALLED_AFTER => SiteState::Behind,
        Some(_) => SiteState::Stalled,
    }
}
