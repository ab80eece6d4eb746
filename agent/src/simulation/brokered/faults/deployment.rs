//! The deployment of `docs/reference-deployment.md` with running status monitors, and the faults that it can have.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use delivery::WATERMARK_UPDATE_INTERVAL;
use forwarder::{Clock, TimeRange, WallTime};
use parking_lot::Mutex;
use spool::{RawBatch, ReadConsistency};
use status::NodeStatus;
use status::survey::SurveyHistory;
use status::survey::fetch::{NodeQueryError, NodeQueryErrorKind};
use status::survey::overview::MeshOverview;
use status::survey::results::SurveyResults;
use tempfile::TempDir;
use tokio::time::{Instant, sleep_until};
use topology::Topology;
use topology::model::{Mesh, MeshRoster};

use crate::simulation::brokered::broker::{SimulatedBroker, SimulatedBrokerConnector};
use crate::simulation::brokered::deployment::{LAN_LATENCY, LARGE_SPOOL_BYTES, WAN_LATENCY};
use crate::simulation::create_spool_dir;
use crate::simulation::graphite::site_sample;
use crate::simulation::mesh::START_TIME_MS;
use crate::simulation::network::SimulatedNetwork;
use crate::simulation::node::{SimulatedHost, SimulatedNode};
use crate::simulation::scenario::{InjectedFaultKind, Scenario};

pub(super) const US: &str = "us";
pub(super) const SA: &str = "sa";
pub(super) const DMZ: &str = "dmz";
pub(super) const BROKER: &str = "eu";
/// The first consumer also runs `packetboat status -t`.
pub(super) const CONSUMER_1: &str = "consumer-1";
pub(super) const CONSUMER_2: &str = "consumer-2";
pub(super) const GRAPHITE: &str = "graphite:3000";

pub(super) const SITES: [&str; 3] = [US, SA, DMZ];
const CONSUMERS: [&str; 2] = [CONSUMER_1, CONSUMER_2];

pub(super) const TOPOLOGY: &str = "
mesh: acme
self_metrics: false
brokers:
  eu: { urls: [stomp://mq], acks: end-to-end }
agents:
  us: { host: us, forward: { to: eu, encoding: columnar } }
  sa: { host: sa, forward: { to: eu, encoding: columnar } }
  dmz: { host: dmz, forward: { to: eu, encoding: columnar } }
consumers:
  consumer-1: { host: consumer-1, from: eu, graphite: ['graphite:3000'] }
  consumer-2: { host: consumer-2, from: eu, graphite: ['graphite:3000'] }
";

/// In each tick, every site accepts at least one batch and every node updates its watermarks.
pub(super) const TICK: Duration = WATERMARK_UPDATE_INTERVAL;
pub(super) const LINES_PER_BATCH: usize = 10;
const CLOCK_ERROR_MS: i64 = 10 * 60 * 1000;

/// A fault, with the name of the component that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process is killed, and its host refuses connections.
    Dead(&'static str),
    /// Like `Dead`, and the node returns with an empty directory.
    Rebuilt(&'static str),
    /// The process is suspended, and its host still accepts connections.
    Hung(&'static str),
    /// All packets to and from the host are dropped.
    CutOff(&'static str),
    /// Only the packets between the node and the broker are dropped.
    CutOffFromBroker(&'static str),
    CutOffFromGraphite(&'static str),
    /// The host of the proxy between the node and the broker reboots, and the proxy does not start.
    DeadProxy(&'static str),
    /// The broker closes the node's sessions and rejects its login.
    WrongPassword(&'static str),
    /// The broker rejects all logins.
    LostUsers,
    /// The broker has a memory or disk alarm, and blocks the connections that publish.
    BrokerAlarm,
    /// The node works, but queries of its status time out.
    SlowToRespond(&'static str),
    /// The host's clock is stepped by ten minutes.
    SlowClock(&'static str),
    FastClock(&'static str),
}

/// A snapshot of the status pages.
pub(super) struct Observation {
    /// `/mesh.json` on the first consumer.
    pub(super) mesh: MeshOverview,
    /// `packetboat status -t` on the same host.
    pub(super) terminal: MeshOverview,
    /// The same command if nobody had opened `/mesh`, so that no survey has a history.
    pub(super) terminal_without_history: MeshOverview,
    /// `/mesh.json` on each other node that is running. The DMZ cannot query any node.
    pub(super) other_meshes: BTreeMap<&'static str, MeshOverview>,
    /// `/status.json` of each node that responds on its own host.
    pub(super) statuses: BTreeMap<&'static str, NodeStatus>,
    /// When each site accepted the batches that Graphite has never read, oldest first.
    pub(super) unread_batches: BTreeMap<&'static str, Vec<Instant>>,
}

/// A batch that a site has accepted.
struct AcceptedBatch {
    site: &'static str,
    first_line: usize,
    accepted_at: Instant,
}

pub(super) struct ReferenceDeployment {
    topology: Mesh,
    sites: Vec<&'static str>,
    broker: Arc<Mutex<SimulatedBroker>>,
    /// Each host has its own path to Graphite, which also records the lines that arrive through it.
    hosts: BTreeMap<&'static str, SimulatedHost<SimulatedBrokerConnector>>,
    clock_errors_ms: BTreeMap<&'static str, Arc<AtomicI64>>,
    nodes: BTreeMap<&'static str, SimulatedNode>,
    faults: Vec<Fault>,
    survey_histories: BTreeMap<&'static str, SurveyHistory>,
    batches_per_tick: u32,
    accepted_lines: usize,
    unread_batches: Vec<AcceptedBatch>,
    _dir: TempDir,
}

/// Creates a clock that follows virtual time, and whose wall time is off by `error_ms`.
fn steppable_clock(error_ms: Arc<AtomicI64>) -> Clock {
    let started_at = Instant::now();
    let true_ms = move || (WallTime(START_TIME_MS) + started_at.elapsed()).0;
    Clock::new(move || true_ms() + error_ms.load(Ordering::Relaxed), true_ms)
}

/// A survey sees only the fields that are serialized.
fn to_response(status: &NodeStatus) -> NodeStatus {
    serde_json::from_str(&serde_json::to_string(status).unwrap()).unwrap()
}

impl ReferenceDeployment {
    pub(super) async fn start() -> Self {
        Self::start_with(TOPOLOGY, 1).await
    }

    /// Starts a variant of the deployment, which may have further sites. Each site accepts `batches_per_tick` batches at regular intervals.
    pub(super) async fn start_with(topology: &str, batches_per_tick: u32) -> Self {
        let dir = create_spool_dir();
        let broker = Arc::new(Mutex::new(SimulatedBroker::default()));
        broker.lock().behaviour.has_heartbeats = true;

        let topology = Topology::parse(topology).unwrap();
        let mut sites = SITES.to_vec();
        for agent in topology.agents.iter().filter(|agent| !SITES.contains(&&*agent.name)) {
            sites.push(agent.name.clone().leak());
        }

        let mut hosts = BTreeMap::new();
        let mut clock_errors_ms = BTreeMap::new();
        for name in CONSUMERS.into_iter().chain(sites.clone()) {
            let latency = if sites.contains(&name) {
                WAN_LATENCY
            } else {
                LAN_LATENCY
            };
            let network = SimulatedNetwork::start(&Scenario { latency, ..Scenario::default() });
            let path_to_broker = SimulatedNetwork::start(&Scenario { latency, ..Scenario::default() });
            let clock_error_ms = Arc::default();

            let host = SimulatedHost {
                connector: SimulatedBrokerConnector::new(Arc::clone(&broker), path_to_broker, name),
                graphite: network,
                clock: steppable_clock(Arc::clone(&clock_error_ms)),
                dir: dir.path().join(name),
                spool_bytes: LARGE_SPOOL_BYTES,
                name: name.to_owned(),
            };
            hosts.insert(name, host);
            clock_errors_ms.insert(name, clock_error_ms);
        }

        let mut deployment = Self {
            topology,
            sites,
            broker,
            hosts,
            clock_errors_ms,
            nodes: BTreeMap::new(),
            faults: Vec::new(),
            survey_histories: BTreeMap::new(),
            batches_per_tick,
            accepted_lines: 0,
            unread_batches: Vec::new(),
            _dir: dir,
        };
        deployment.start_missing_nodes().await;
        deployment
    }

    async fn start_missing_nodes(&mut self) {
        for (name, host) in &self.hosts {
            if !self.nodes.contains_key(name) {
                let mut node = SimulatedNode::start(host, host.node_setup(&self.topology)).await;
                node.running.start_monitoring();
                self.nodes.insert(name, node);
                self.survey_histories.insert(name, SurveyHistory::default());
            }
        }
    }

    /// Starts `fault`. The caller must call [`Self::repair`] after `duration`.
    pub(super) async fn inject(&mut self, fault: Fault, duration: Duration) {
        self.faults.push(fault);
        let break_graphite_for = |nodes: &[&str], kind| {
            for name in nodes {
                self.hosts[name].graphite.inject_fault(kind, duration);
            }
        };

        match fault {
            Fault::Dead(GRAPHITE) => break_graphite_for(&CONSUMERS, InjectedFaultKind::Kill),
            Fault::Hung(GRAPHITE) => break_graphite_for(&CONSUMERS, InjectedFaultKind::Freeze),
            Fault::CutOff(GRAPHITE) => break_graphite_for(&CONSUMERS, InjectedFaultKind::NetworkOutage),

            Fault::Dead(BROKER) => self.broker.lock().kill(),
            Fault::Hung(BROKER) => self.broker.lock().process.set_closed(true),
            Fault::CutOff(BROKER) => {
                for host in self.hosts.values() {
                    host.connector.firewall.set_closed(true);
                }
            }

            Fault::Dead(name) => self.kill_node(name).await,
            Fault::Rebuilt(name) => {
                self.faults.push(Fault::Dead(name));
                self.kill_node(name).await;
                std::fs::remove_dir_all(&self.hosts[name].dir).unwrap();
            }
            Fault::Hung(name) => self.nodes[name].process.set_closed(true),
            Fault::CutOff(name) => {
                self.hosts[name].connector.firewall.set_closed(true);
                break_graphite_for(&[name], InjectedFaultKind::NetworkOutage);
            }
            Fault::CutOffFromBroker(name) => self.hosts[name].connector.firewall.set_closed(true),
            Fault::CutOffFromGraphite(name) => break_graphite_for(&[name], InjectedFaultKind::NetworkOutage),
            Fault::DeadProxy(name) => {
                self.hosts[name].connector.firewall.set_closed(true);
                self.hosts[name].connector.proxy.set_closed(true);
            }
            Fault::WrongPassword(name) => self.broker.lock().revoke_login(name),
            Fault::LostUsers => {
                for name in self.hosts.keys() {
                    self.broker.lock().revoke_login(name);
                }
            }
            Fault::BrokerAlarm => self.broker.lock().publishers.set_closed(true),
            Fault::SlowToRespond(_) => {}
            Fault::SlowClock(name) => self.clock_errors_ms[name].store(-CLOCK_ERROR_MS, Ordering::Relaxed),
            Fault::FastClock(name) => self.clock_errors_ms[name].store(CLOCK_ERROR_MS, Ordering::Relaxed),
        }
    }

    async fn kill_node(&mut self, name: &str) {
        let mut node = self.nodes.remove(name).unwrap();
        node.save_watermarks().await;
        node.kill().await;
    }

    /// Ends all faults.
    pub(super) async fn repair(&mut self) {
        self.faults.clear();
        self.broker.lock().restore_connectivity();
        self.broker.lock().process.set_closed(false);
        self.broker.lock().publishers.set_closed(false);
        self.start_missing_nodes().await;

        for (name, host) in &self.hosts {
            host.connector.firewall.set_closed(false);
            host.connector.proxy.set_closed(false);
            self.clock_errors_ms[name].store(0, Ordering::Relaxed);
            self.nodes[name].process.set_closed(false);
        }
    }

    /// The time on the hosts whose clocks are right.
    pub(super) fn now(&self) -> WallTime {
        self.hosts[US].clock.now()
    }

    /// The node `name`, unless it is dead or hung.
    fn live_node(&self, name: &str) -> Option<&SimulatedNode> {
        self.nodes.get(name).filter(|node| !node.process.is_closed())
    }

    /// Runs for one [`TICK`], and returns what an operator sees then.
    pub(super) async fn tick(&mut self) -> Observation {
        self.tick_unobserved().await;
        self.observe().await
    }

    pub(super) async fn tick_unobserved(&mut self) {
        let start = Instant::now();
        let batches_before_update = self.batches_per_tick.div_ceil(2);
        self.accept_batches(start, 0..batches_before_update).await;

        sleep_until(start + TICK / 2).await;
        self.query_competitor(CONSUMER_1, CONSUMER_2);
        self.query_competitor(CONSUMER_2, CONSUMER_1);
        for node in self.nodes.values_mut() {
            if !node.process.is_closed() {
                node.watermark_task.update().await;
            }
        }

        self.accept_batches(start, batches_before_update..self.batches_per_tick)
            .await;
        sleep_until(start + TICK).await;

        let mut batches = std::mem::take(&mut self.unread_batches);
        batches.retain(|batch| !self.has_graphite_read(batch.first_line));
        self.unread_batches = batches;
    }

    /// Has each site accept these `batches` of the tick that began at `start`.
    async fn accept_batches(&mut self, start: Instant, batches: Range<u32>) {
        for batch in batches {
            sleep_until(start + TICK * batch / self.batches_per_tick).await;
            for site in 0..self.sites.len() {
                self.accept_batch(site).await;
            }
        }
    }

    fn has_graphite_read(&self, line: usize) -> bool {
        CONSUMERS.iter().any(|name| {
            self.hosts[name]
                .graphite
                .with_ledger(|ledger| ledger.contains_line(line))
        })
    }

    async fn accept_batch(&mut self, site: usize) {
        let Some(node) = self.live_node(self.sites[site]) else {
            return;
        };

        let numbers = self.accepted_lines..self.accepted_lines + LINES_PER_BATCH;
        let text: String = numbers
            .map(|number| site_sample(site % SITES.len(), number))
            .collect();
        let batch = RawBatch {
            raw: text.into_bytes(),
            lines: LINES_PER_BATCH.try_into().unwrap(),
            accepted_at: TimeRange::from_instant(self.hosts[self.sites[site]].clock.now()),
            ..RawBatch::default()
        };
        node.spool.write(batch.seal(0)).await.unwrap();

        self.unread_batches.push(AcceptedBatch {
            site: self.sites[site],
            first_line: self.accepted_lines,
            accepted_at: Instant::now(),
        });
        self.accepted_lines += LINES_PER_BATCH;
    }

    /// The error of an HTTP request from the node `client` to the node `server`, if it fails.
    fn query_error(&self, client: &str, server: &'static str) -> Option<NodeQueryError> {
        let is_cut_off = self
            .faults
            .iter()
            .any(|fault| matches!(fault, Fault::CutOff(name) if [client, server].contains(name)));

        let (kind, text) = if server == DMZ {
            (NodeQueryErrorKind::NotExposed, "it listens on loopback only, on another machine")
        } else if is_cut_off || client == DMZ {
            (NodeQueryErrorKind::Unreachable, "no response within 3s")
        } else if self.faults.contains(&Fault::Dead(server)) {
            (NodeQueryErrorKind::ConnectionRefused, "connection refused")
        } else if self.faults.contains(&Fault::Hung(server))
            || self.faults.contains(&Fault::SlowToRespond(server))
        {
            (NodeQueryErrorKind::Unresponsive, "no response within 3s")
        } else {
            return None;
        };
        Some(NodeQueryError { kind, text: text.to_owned() })
    }

    fn query_competitor(&self, consumer: &str, competitor: &'static str) {
        let Some(node) = self.live_node(consumer) else { return };
        let tracker = &node.delivery.watermarks;
        let now = self.hosts[consumer].clock.now();
        if !tracker.should_query_competitors(now) {
            return;
        }

        if let Some(error) = self.query_error(consumer, competitor) {
            tracker.set_competitor_query_errors([(competitor.to_owned(), error.text)].into());
        } else {
            tracker
                .merge_snapshot(self.nodes[competitor].delivery.watermarks.snapshot_for_competitors(), now);
            tracker.set_competitor_query_errors(Default::default());
        }
    }

    async fn observe(&self) -> Observation {
        let mut statuses = BTreeMap::new();
        for &name in self.hosts.keys() {
            if let Some(node) = self.live_node(name) {
                statuses.insert(name, node.status().await);
            }
        }

        for status in statuses.values_mut() {
            status.lost_nodes.clear();
        }
        let mut responses = BTreeMap::new();
        for (&name, status) in &statuses {
            responses.insert(name, to_response(status));
        }

        let roster = self.topology.roster();
        let terminal_without_history = self.rate(CONSUMER_1, self.survey(CONSUMER_1, &roster, &responses));

        let mut meshes = BTreeMap::new();
        for &name in statuses.keys() {
            let mut results = self.survey(name, &roster, &responses);
            self.survey_histories[name]
                .record_results_and_fill_gaps(&mut results, self.hosts[name].clock.now());
            meshes.insert(name, self.rate(name, results));
        }

        let monitor = &self.nodes[CONSUMER_1].running.monitor;
        monitor.on_survey(self.survey_histories[CONSUMER_1].lost_nodes(self.hosts[CONSUMER_1].clock.now()));
        responses
            .insert(CONSUMER_1, to_response(&monitor.read_status(ReadConsistency::Recent).await.unwrap()));
        let terminal = self.rate(CONSUMER_1, self.survey(CONSUMER_1, &roster, &responses));

        let mut unread_batches = BTreeMap::from(SITES.map(|site| (site, Vec::new())));
        for batch in &self.unread_batches {
            unread_batches.entry(batch.site).or_default().push(batch.accepted_at);
        }

        let mesh = meshes.remove(CONSUMER_1).unwrap();
        Observation {
            mesh,
            terminal,
            terminal_without_history,
            other_meshes: meshes,
            statuses,
            unread_batches,
        }
    }

    /// The responses that a survey on the host of `surveyor` gets.
    fn survey<'r>(
        &self,
        surveyor: &str,
        roster: &'r MeshRoster,
        responses: &BTreeMap<&str, NodeStatus>,
    ) -> SurveyResults<'r> {
        let mut results = SurveyResults::new(roster, self.hosts[surveyor].clock.now());
        for &name in self.hosts.keys() {
            if name != surveyor
                && let Some(error) = self.query_error(surveyor, name)
            {
                results.record_local_response(name, Err(&error));
            } else {
                results.record_local_response(name, Ok(&responses[name]));
            }
        }
        results
    }

    fn rate(&self, surveyor: &str, results: SurveyResults<'_>) -> MeshOverview {
        MeshOverview::from_results(&self.topology.name, results, self.hosts[surveyor].clock.now())
    }

    /// The number of accepted lines that Graphite has not read, or has lost with its cache.
    pub(super) fn missing_lines(&self) -> usize {
        let is_stored = |number| {
            CONSUMERS.iter().any(|name| {
                self.hosts[name].graphite.with_ledger(|ledger| {
                    ledger.contains_line(number) && !ledger.lost_lines.contains(&number)
                })
            })
        };
        (0..self.accepted_lines).filter(|&number| !is_stored(number)).count()
    }
}
