//! Collects the results of one survey: the responses of nodes and brokers, and what nodes report about their peers.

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

impl<'r> Seen<'r> {
    /// Creates a survey in which no node has been queried yet.
    pub(crate) fn new(roster: &'r Roster) -> Self {
        let skipped =
            || NoAnswer { cause: Cause::Skipped, text: "the survey timed out before querying it".to_owned() };
        let unseen = |member: &Member| {
            let written = member.written.iter().flat_map(|(database, origins)| {
                origins.iter().map(|origin| ((origin.clone(), database.clone()), CompleteShown::default()))
            });
            SeenNode {
                answer: Err(skipped()),
                heard: None,
                lost_since: None,
                failed_at: None,
                complete: written.collect(),
            }
        };
        let nodes = roster.members.iter().map(|member| (&*member.name, unseen(member))).collect();
        Self { roster, nodes, brokers: HashMap::new() }
    }

    /// Queries `members` in order, and all brokers. `keep` receives each full status. On cancellation, the responses
    /// received so far are kept.
    pub(crate) async fn ask(&mut self, asker: &Asker, members: Vec<&Member>, mut keep: impl FnMut(Status)) {
        let Self { roster, nodes, brokers } = self;
        let of_nodes = asker.ask_all(members, "status.json", |member, answer: Result<Status, NoAnswer>| {
            note(nodes, &member.name, answer.as_ref());
            answer.into_iter().for_each(&mut keep);
        });
        let of_brokers = async {
            let (limit, mut asking) = (asker.patience().silence, FuturesUnordered::new());
            for broker in &roster.brokers {
                let Some(management) = &broker.management else { continue };
                if asking.len() >= BROKERS_AT_ONCE {
                    brokers.extend(asking.next().await);
                }
                asking.push(async move { (&*broker.name, rabbitmq::ask(broker, management, limit).await) });
            }
            while let Some((name, answer)) = asking.next().await {
                brokers.insert(name, answer);
            }
        };
        tokio::join!(of_nodes, of_brokers);
        self.excuse_other_machines(asker);
    }

    /// Records a result that was obtained without a connection.
    pub(super) fn note(&mut self, name: &str, answer: Result<&Status, &NoAnswer>) {
        note(&mut self.nodes, name, answer);
    }

    /// Discounts loopback failures for nodes that run on another machine.
    pub(super) fn excuse_other_machines(&mut self, asker: &Asker) {
        let members = &self.roster.members;
        let on_loopback: Vec<_> = members.iter().filter(|member| asker.asks_on_loopback(member)).collect();
        let answering = on_loopback.iter().filter(|member| self.nodes[&*member.name].answer.is_ok());
        let mut here: HashSet<_> = answering.map(|member| member.machine()).collect();
        let named: HashSet<_> = members.iter().filter_map(Member::machine).collect();
        here.extend(named.into_iter().filter(|name| asker.is_on(name)).map(Some));
        // Nodes without a `host` are assumed to be local, unless this is known to be a different machine.
        if here.is_empty() {
            here.insert(None);
        }
        for member in on_loopback.into_iter().filter(|member| !here.contains(&member.machine())) {
            self.note(&member.name, Err(&on_loopback_only()));
        }
    }

    /// The nodes that returned no status, with their errors.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (&str, &NoAnswer)> {
        self.nodes.iter().filter_map(|(name, node)| Some((*name, node.answer.as_ref().err()?)))
    }
}

fn note(nodes: &mut HashMap<&str, SeenNode>, name: &str, answer: Result<&Status, &NoAnswer>) {
    if let Some(node) = nodes.get_mut(name) {
        node.answer =
            answer.map(Digest::of).map_err(|why| NoAnswer { text: cut(&why.text, WHY_CHARS_MAX), ..*why });
    }
    let Ok(status) = answer else { return };
    for told @ CompleteShown { origin, database, .. } in &status.complete {
        let blocked_at = told.blocked_at.clone().filter(|node| nodes.contains_key(&**node));
        if nodes.contains_key(&**origin)
            && let Some(SeenNode { complete, .. }) = nodes.get_mut(name)
            && complete.keys().any(|(_, known)| known == database)
        {
            let waits_for = told.waits_for.as_ref().map(|it| cut(it, WHY_CHARS_MAX));
            let until_ms = told.until_ms.filter(|until| (Wall::EPOCH..=status.now_ms).contains(until));
            let state = match told.state {
                SiteState::Unknown => state_by_age(until_ms, status.now_ms),
                state => state,
            };
            complete.insert(
                (origin.clone(), database.clone()),
                CompleteShown { until_ms, waits_for, blocked_at, state, ..told.clone() },
            );
        }
    }
    let healths: HashMap<_, _> =
        status.neighbours_health.iter().map(|health| (&health.name, health)).collect();
    for neighbour in &status.neighbours {
        let Some(node) = nodes.get_mut(&*neighbour.name) else { continue };
        let heard = Heard {
            by: name.to_owned(),
            ago_seconds: status.now_ms.since(neighbour.last_seen_ms).as_secs(),
            is_silent: neighbour.silent_since_ms.is_some(),
            waiting_metrics: neighbour.backlog_metrics,
            oldest_seconds: neighbour.backlog_oldest_ms.map(|oldest| status.now_ms.since(oldest).as_secs()),
            health: healths.get(&neighbour.name).map(|&health| health.clone().validated()),
        };
        // A peer that has never heard from the node counts from its own startup.
        let rank = |it: &Heard| (it.waiting_metrics.is_none() && !it.is_silent, it.ago_seconds);
        let both = || node.heard.iter().chain([&heard]);
        // Competing consumers get different reports.
        let health = both().filter_map(|it| it.health.clone()).max_by_key(|health| health.now_ms);
        node.heard =
            both().min_by_key(|it| (rank(it), &it.by)).map(|latest| Heard { health, ..latest.clone() });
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
