//! Runs any number of sites, which reach one Graphite through a broker, through a hub or directly.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use delivery::GraphiteRestartRecord;
use forwarder::stomp::StompEndpointConnectError;
use forwarder::{Clock, TimeRange};
use inputs::stomp::ReloadableStompState;
use parking_lot::Mutex;
use spool::RawBatch;
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use topology::Topology;
use topology::model::{Endpoint, Mesh};

use crate::simulation::brokered::broker::{SimulatedBroker, SimulatedBrokerConnector};
use crate::simulation::brokered::deployment::{LAN_LATENCY, WAN_LATENCY};
use crate::simulation::graphite::numbered_line;
use crate::simulation::links::SimulatedConnect;
use crate::simulation::mesh::{START_TIME_MS, SimulatedAgentConnector};
use crate::simulation::network::{FIRST_PORT, SimulatedNetwork};
use crate::simulation::node::{SimulatedHost, SimulatedNode};
use crate::simulation::scenario::Scenario;
use crate::simulation::{SECOND, create_spool_dir};

pub(super) const HUB: &str = "hub";
const MAX_BATCH_LINES: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Broker,
    Hub,
    Direct,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Site {
    pub(super) route: Route,
    /// Its average lines per second.
    pub(super) rate: usize,
    /// Its senders report together at this interval, in seconds.
    pub(super) interval: u32,
    pub(super) phase: u32,
    pub(super) clock_skew_seconds: i64,
}

#[derive(Debug, Clone)]
pub(super) struct Population {
    pub(super) sites: Vec<Site>,
    pub(super) consumers: usize,
    /// Whether the broker has `acks: broker` instead of no setting.
    pub(super) trusts_broker: bool,
    pub(super) has_priorities: bool,
    /// The lines per second that Graphite reads.
    pub(super) graphite_rate: u32,
}

impl Population {
    pub(super) fn uses(&self, route: Route) -> bool {
        self.sites.iter().any(|site| site.route == route)
    }

    pub(super) fn consumer_names(&self) -> Vec<String> {
        let count = if self.uses(Route::Broker) { self.consumers } else { 0 };
        (0..count).map(|index| format!("c{index}")).collect()
    }

    fn topology(&self) -> Mesh {
        let graphite = format!("graphite.example.net:{FIRST_PORT}");
        let to_graphite = format!("forward: {{ name: g, to: 'graphite://{graphite}' }}");
        let mut text = "mesh: sim\nself_metrics: false\nagents:\n".to_owned();

        for (index, site) in self.sites.iter().enumerate() {
            let forward = match site.route {
                Route::Broker => "forward: eu",
                Route::Hub => "forward: hub",
                Route::Direct => &to_graphite,
            };
            text += &format!("  {0}: {{ host: {0}, {forward} }}\n", site_name(index));
        }
        if self.uses(Route::Hub) {
            text += &format!(
                "  hub: {{ host: hub, open: true, listen: {{ stomp: 0.0.0.0:1 }}, {to_graphite} }}\n"
            );
        }

        if self.uses(Route::Broker) {
            let acks = if self.trusts_broker { "acks: broker" } else { "" };
            text += &format!("brokers: {{ eu: {{ urls: [stomp://eu], {acks} }} }}\nconsumers:\n");
        }
        for name in self.consumer_names() {
            text += &format!("  {name}: {{ host: {name}, from: eu, graphite: ['{graphite}'] }}\n");
        }
        Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors}"))
    }
}

pub(super) fn site_name(index: usize) -> String {
    format!("s{index}")
}

#[derive(Clone)]
enum Connector {
    Broker(SimulatedBrokerConnector),
    Hub(SimulatedAgentConnector),
}

impl SimulatedConnect for Connector {
    async fn open_stream(&self, endpoint: &Endpoint) -> Result<DuplexStream, StompEndpointConnectError> {
        match self {
            Self::Broker(connector) => connector.open_stream(endpoint).await,
            Self::Hub(connector) => connector.open_stream(endpoint).await,
        }
    }
}

/// Lines that a site has accepted in one second, and that Graphite has not read completely.
struct UnreadLines {
    second: u32,
    numbers: Range<usize>,
}

pub(super) struct PopulatedMesh {
    pub(super) population: Population,
    pub(super) graphite: SimulatedNetwork,
    pub(super) path_to_hub: SimulatedNetwork,
    pub(super) path_to_broker: SimulatedNetwork,
    pub(super) broker: Arc<Mutex<SimulatedBroker>>,
    /// The lines that Graphite had read at the end of each second.
    pub(super) lines_read: Vec<usize>,
    pub(super) nodes: BTreeMap<String, SimulatedNode>,
    topology: Mesh,
    hosts: BTreeMap<String, SimulatedHost<Connector>>,
    hub_server: Option<watch::Sender<Arc<ReloadableStompState>>>,
    /// The time on each node's clock, and its skew.
    clocks: BTreeMap<String, (Arc<AtomicI64>, i64)>,
    unread_by_site: Vec<VecDeque<UnreadLines>>,
    accepted_lines: usize,
    started_at: Instant,
    dir: TempDir,
}

impl PopulatedMesh {
    pub(super) async fn start(population: Population) -> Self {
        let network = |latency| SimulatedNetwork::start(&Scenario { latency, ..Scenario::default() });
        let lan = network(LAN_LATENCY);
        let wan = network(WAN_LATENCY);
        let graphite = Scenario {
            graphite_rate: population.graphite_rate,
            max_connections: usize::MAX,
            ..Scenario::default()
        };

        let mut mesh = Self {
            graphite: SimulatedNetwork::start(&graphite),
            path_to_hub: network(WAN_LATENCY),
            path_to_broker: wan.clone(),
            broker: Arc::default(),
            lines_read: vec![0],
            nodes: BTreeMap::new(),
            topology: population.topology(),
            hosts: BTreeMap::new(),
            hub_server: None,
            clocks: BTreeMap::new(),
            unread_by_site: population.sites.iter().map(|_| VecDeque::new()).collect(),
            accepted_lines: 0,
            started_at: Instant::now(),
            dir: create_spool_dir(),
            population: population.clone(),
        };
        mesh.broker.lock().behaviour.has_priorities = population.has_priorities;

        for name in population.consumer_names() {
            mesh.add_host(&name, mesh.broker_connector(&lan, &name), 0).await;
        }
        if population.uses(Route::Hub) {
            mesh.add_host(HUB, mesh.broker_connector(&lan, HUB), 0).await;
        }

        for (index, site) in population.sites.iter().enumerate() {
            let name = site_name(index);
            let connector = match &mesh.hub_server {
                Some(server) if site.route == Route::Hub => Connector::Hub(SimulatedAgentConnector {
                    network: mesh.path_to_hub.clone(),
                    server: Some(server.subscribe()),
                    clock: mesh.hosts[HUB].clock.clone(),
                }),
                _ => mesh.broker_connector(&wan, &name),
            };
            mesh.add_host(&name, connector, site.clock_skew_seconds).await;
        }
        mesh
    }

    fn broker_connector(&self, path: &SimulatedNetwork, name: &str) -> Connector {
        Connector::Broker(SimulatedBrokerConnector::new(Arc::clone(&self.broker), path.clone(), name))
    }

    async fn add_host(&mut self, name: &str, connector: Connector, skew_seconds: i64) {
        let now_ms = Arc::new(AtomicI64::new(START_TIME_MS + 1000 * skew_seconds));
        self.clocks
            .insert(name.to_owned(), (Arc::clone(&now_ms), skew_seconds));

        let host = SimulatedHost {
            name: name.to_owned(),
            connector,
            graphite: self.graphite.clone(),
            clock: Clock::manual(now_ms),
            dir: self.dir.path().join(name),
            spool_bytes: 256 << 20,
        };
        self.hosts.insert(name.to_owned(), host);
        self.start_node(name).await;
    }

    pub(super) async fn start_node(&mut self, name: &str) {
        let host = &self.hosts[name];
        let node = Box::pin(SimulatedNode::start(host, host.node_setup(&self.topology))).await;

        if name == HUB {
            let state = node.running.build_backends().stomp;
            match &self.hub_server {
                Some(server) => drop(server.send_replace(state)),
                None => self.hub_server = Some(watch::channel(state).0),
            }
        }
        self.nodes.insert(name.to_owned(), node);
    }

    pub(super) async fn kill_node(&mut self, name: &str) {
        self.nodes.remove(name).unwrap().kill().await;
    }

    pub(super) fn step_clock(&mut self, name: &str, seconds: i64) {
        let (_, skew_seconds) = self.clocks.get_mut(name).unwrap();
        *skew_seconds += seconds;
    }

    /// The seconds since the start.
    pub(super) fn second(&self) -> u32 {
        u32::try_from(self.lines_read.len() - 1).unwrap()
    }

    pub(super) async fn run_for_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.accept_usual_traffic().await;
            self.advance_to_next_second().await;

            let lines_read = self.graphite.with_ledger(|ledger| {
                for unread in &mut self.unread_by_site {
                    unread.retain_mut(|UnreadLines { numbers, .. }| {
                        numbers.start = numbers
                            .clone()
                            .find(|&line| !ledger.contains_line(line))
                            .unwrap_or(numbers.end);
                        numbers.start < numbers.end
                    });
                }
                ledger.lines_read
            });
            self.lines_read.push(lines_read);
        }
    }

    async fn accept_usual_traffic(&mut self) {
        let second = self.second();
        for (index, site) in self.population.sites.clone().into_iter().enumerate() {
            if !(second + site.phase).is_multiple_of(site.interval) {
                continue;
            }

            let numbers = self.accepted_lines..self.accepted_lines + site.rate * site.interval as usize;
            self.accepted_lines = numbers.end;
            for first in numbers.clone().step_by(MAX_BATCH_LINES) {
                let text = (first..numbers.end.min(first + MAX_BATCH_LINES))
                    .map(numbered_line)
                    .collect();
                self.accept_text(index, text).await;
            }
            self.unread_by_site[index].push_back(UnreadLines { second, numbers });
        }
    }

    /// Commits `text` at a site.
    pub(super) async fn accept_text(&self, site: usize, text: String) {
        let name = site_name(site);
        let batch =
            RawBatch::from_content(text.into_bytes(), TimeRange::from_instant(self.hosts[&name].clock.now()));
        self.nodes[&name].spool.write(batch.seal(0)).await.unwrap();
    }

    async fn advance_to_next_second(&mut self) {
        let second = self.second() + 1;
        sleep_until(self.started_at + SECOND * second).await;
        for (now_ms, skew_seconds) in self.clocks.values() {
            now_ms.store(START_TIME_MS + 1000 * (i64::from(second) + skew_seconds), Ordering::Relaxed);
        }

        for node in self.nodes.values_mut().filter(|node| !node.process.is_closed()) {
            node.spool.tick().await.unwrap();
            if second % 10 == 1 {
                node.watermark_task.update().await;
            }
        }
    }

    /// The age in seconds of the oldest unread line that `site` has accepted in the second `since` or later.
    pub(super) fn lag_of(&self, site: usize, since: u32) -> u32 {
        let oldest = self.unread_by_site[site].iter().find(|lines| lines.second >= since);
        oldest.map_or(0, |lines| self.second() - lines.second)
    }

    /// The highest lag of all sites.
    pub(super) fn lag(&self, since: u32) -> u32 {
        let sites = 0..self.population.sites.len();
        sites.map(|site| self.lag_of(site, since)).max().unwrap()
    }

    pub(super) fn restarts(&self) -> Vec<GraphiteRestartRecord> {
        let states = self.nodes.values().map(|node| node.delivery.replays.state());
        states.flat_map(|state| state.restarts).collect()
    }
}
