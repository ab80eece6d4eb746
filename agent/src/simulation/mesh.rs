//! The nodes of a scenario without a broker.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use delivery::{ClockOffsets, ReplayManager, WATERMARK_UPDATE_INTERVAL, WatermarkTracker};
use forwarder::stomp::StompEndpointConnectError;
use forwarder::{Clock, LinkWatch, TimeRange, WallTime};
use inputs::stomp::{self, ReloadableStompState};
use pipeline::ingest::LineRouter;
use spool::{RawBatch, SpoolHandle, SpoolLinkReport};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};
use topology::Topology;
use topology::model::{self, Endpoint};

use super::graphite::numbered_line;
use super::links::SimulatedConnect;
use super::network::{FIRST_PORT, SimulatedNetwork};
use super::node::{SimulatedHost, SimulatedNode};
use super::scenario::{Scenario, ScenarioRoute, TrafficEpisode};
use super::{LINE_BYTES, create_spool_dir, spawn_detached};
use crate::node::job_spec::NodeJobSpec;
use crate::node::setup::NodeSetup;

pub(super) const START_TIME_MS: i64 = 1_700_000_000_000;
/// The index of the queue that carries the traffic.
const GRAPHITE_QUEUE: usize = 0;
/// The index of a queue that is never drained.
const OTHER_QUEUE: usize = 1;
const OTHER_QUEUE_NAME: &str = "/queue/other";
/// The spool does not mistake up to a minute between ticks for a clock step.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct SimulatedMesh {
    /// The first agent ingests the traffic.
    agents: Vec<SimulatedAgent>,
    consumer_spool: Option<SpoolHandle>,
    watches: Vec<LinkWatch>,
    /// The tracker of the node that writes to Graphite.
    watermark_tracker: WatermarkTracker,
    now_ms: Arc<AtomicI64>,
    started_at: Instant,
    _dir: TempDir,
}

struct SimulatedAgent {
    spool: SpoolHandle,
    replays: ReplayManager,
    router: LineRouter,
    /// The backlog names for the first queue. The second queue is never drained.
    backlog_names: Vec<String>,
}

fn build_topology(scenario: &Scenario) -> model::Mesh {
    let ports = (FIRST_PORT..).take(scenario.port_count());
    let addresses: Vec<String> = ports.clone().map(|port| format!("127.0.0.1:{port}")).collect();
    let graphite = if scenario.shards == 1 {
        format!("to: 'graphite://{}'", addresses[0])
    } else {
        let shards: Vec<String> = ports.map(|port| format!("127.0.0.1:{port}:s{port}")).collect();
        format!("graphite: {{ ring: {shards:?} }}")
    };

    let order = format!("fresh_first: {}", scenario.fresh_first);
    let mut keys = vec![order.clone()];
    if let Some(rate) = scenario.max_rate {
        keys.push(format!("max_rate: {rate}/s"));
    }
    if !scenario.link_keys.is_empty() {
        keys.push(scenario.link_keys.to_owned());
    }
    let keys = keys.join(", ");
    let link = format!("forward: {{ name: graphite, {graphite}, {keys} }}");

    let agent = |name: &str, keys: &str| {
        format!("  {name}: {{ host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}, {keys} }}\n")
    };
    let nodes = match scenario.route {
        ScenarioRoute::Direct => agent("edge", &link),
        ScenarioRoute::Hub => {
            agent("edge", &format!("forward: {{ to: hub, {order} }}")) + &agent("hub", &link)
        }
        ScenarioRoute::Consumer => {
            agent("edge", "serve: true")
                + &format!("consumers: {{ c: {{ from: edge, graphite: {addresses:?}, {keys} }} }}")
        }
    };

    let text =
        format!("mesh: sim\nself_metrics: false\nqueues: [/queue/graphite, /queue/other]\nagents:\n{nodes}");
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors:?}"))
}

impl SimulatedMesh {
    pub(super) async fn start(scenario: &Scenario, network: &SimulatedNetwork) -> Self {
        let dir = create_spool_dir();
        let mesh = build_topology(scenario);
        let now_ms = Arc::new(AtomicI64::new(START_TIME_MS));
        let clock = Clock::manual(Arc::clone(&now_ms));

        // The second node connects to the first.
        let (names, writer): (&[&str], _) = match scenario.route {
            ScenarioRoute::Direct => (&["edge"], "edge"),
            ScenarioRoute::Hub => (&["hub", "edge"], "hub"),
            ScenarioRoute::Consumer => (&["edge", "c"], "c"),
        };
        let mut connector =
            SimulatedAgentConnector { network: network.clone(), server: None, clock: clock.clone() };
        let mut agents = Vec::new();
        let mut consumer_spool = None;
        let mut watches = Vec::new();
        let mut watermark_tracker = WatermarkTracker::default();

        for &name in names {
            let host = SimulatedHost {
                name: name.to_owned(),
                connector: connector.clone(),
                graphite: network.clone(),
                clock: clock.clone(),
                dir: dir.path().join(name),
                spool_bytes: 64 << 20,
            };
            let node =
                Box::pin(SimulatedNode::start(&host, without_second_queue(host.node_setup(&mesh)))).await;

            connector.server = Some(watch::channel(node.running.build_backends().stomp).1);
            watches.splice(
                ..0,
                node.running
                    .monitor
                    .components()
                    .links
                    .iter()
                    .map(|link| link.watch.clone()),
            );
            if name == writer {
                watermark_tracker = node.delivery.watermarks.clone();
            }
            if mesh.agent(name).is_ok() {
                agents.insert(0, SimulatedAgent::from_node(&node));
            } else {
                consumer_spool = Some(node.spool.clone());
            }
            spawn_local(update_watermarks(node));
        }

        Self {
            agents,
            consumer_spool,
            watches,
            watermark_tracker,
            now_ms,
            started_at: Instant::now(),
            _dir: dir,
        }
    }

    pub(super) fn link_watches(&self) -> &[LinkWatch] {
        &self.watches
    }

    pub(super) fn now(&self) -> WallTime {
        WallTime(self.now_ms.load(Ordering::Relaxed))
    }

    /// Returns Graphite's watermark for the first agent's metrics.
    pub(super) fn watermark(&self) -> Option<WallTime> {
        let watermarks = self
            .watermark_tracker
            .snapshot(&ClockOffsets::new(), self.now())
            .sites;
        let watermark = watermarks.iter().find(|watermark| watermark.origin == "edge")?;
        watermark.complete_until
    }

    /// Commits the lines with these numbers at the first agent.
    pub(super) async fn accept_lines(&self, numbers: Range<usize>, episode: &TrafficEpisode) {
        let SimulatedAgent { spool, router, .. } = &self.agents[0];
        let now_ms = self.now_ms.load(Ordering::Relaxed);

        let mut batches = Vec::new();
        let mut add_batches = |queue, text: &str| {
            for chunk in router.route_canonical_lines(queue, text.as_bytes()) {
                let batch = RawBatch {
                    lines: u32::try_from(chunk.lines.len() / LINE_BYTES).unwrap(),
                    raw: chunk.lines.into_owned(),
                    accepted_at: TimeRange::from_ms(now_ms, now_ms),
                    ..RawBatch::default()
                };
                batches.push(batch.seal(chunk.link_set));
            }
        };

        for start in numbers.clone().step_by(episode.lines_per_batch) {
            let end = numbers.end.min(start + episode.lines_per_batch);
            let text: String = (start..end).map(numbered_line).collect();
            add_batches(GRAPHITE_QUEUE, &text);
            if episode.is_interleaved {
                add_batches(OTHER_QUEUE, &numbered_line(0));
            }
        }

        spool.write(batches).await.unwrap();
    }

    /// Runs each node's once-per-second maintenance.
    pub(super) async fn tick(&self) {
        let elapsed_ms = i64::try_from(self.started_at.elapsed().as_millis()).unwrap();
        self.now_ms.store(START_TIME_MS + elapsed_ms, Ordering::Relaxed);

        for spool in self
            .agents
            .iter()
            .map(|agent| &agent.spool)
            .chain(&self.consumer_spool)
        {
            spool.tick().await.unwrap();
        }
        for watch in &self.watches {
            watch.update_stall_state(0);
        }
    }

    /// Advances time without traffic.
    pub(super) async fn idle_for(&self, duration: Duration) {
        for _ in 0..duration.as_secs() / IDLE_TICK_INTERVAL.as_secs() {
            sleep(IDLE_TICK_INTERVAL).await;
            self.tick().await;
        }
    }

    /// The counters of each agent's links.
    async fn link_reports(&self) -> Vec<Vec<SpoolLinkReport>> {
        let mut reports = Vec::new();
        for SimulatedAgent { spool, backlog_names: backlogs, .. } in &self.agents {
            let links = spool.report().await.unwrap().links;
            reports.push(
                links
                    .into_iter()
                    .filter(|link| backlogs.contains(&link.name))
                    .collect(),
            );
        }
        reports
    }

    async fn sum_over_links(&self, lines: impl Fn(&SpoolLinkReport) -> i64) -> usize {
        let total: i64 = self.link_reports().await.iter().flatten().map(lines).sum();
        total.try_into().unwrap()
    }

    pub(super) async fn undelivered_lines(&self) -> usize {
        self.sum_over_links(|link| link.backlog.lines + link.set_aside.lines)
            .await
    }

    pub(super) async fn dropped_lines(&self) -> usize {
        self.sum_over_links(dropped_lines).await
    }

    /// Whether the first agent's first link delivered fewer stored bytes than the agent accepted.
    pub(super) async fn has_compacted(&self) -> bool {
        let accepted = self.agents[0].spool.report().await.unwrap().accepted;
        self.link_reports().await[0][0].delivered.bytes < accepted.bytes
    }

    /// Checks that each agent has delivered or dropped exactly the lines it received, apart from replays.
    pub(super) async fn check_counters(&self, accepted_lines: usize) {
        for (agent, links) in self.agents.iter().zip(self.link_reports().await) {
            let settled_lines: i64 = links
                .iter()
                .map(|link| link.delivered.lines + dropped_lines(link))
                .sum();
            let settled_lines = usize::try_from(settled_lines).unwrap();

            if agent.replays.state().replays.is_empty() {
                assert_eq!(settled_lines, accepted_lines, "{links:?}");
            } else {
                assert!(settled_lines >= accepted_lines, "{links:?}");
            }
        }
    }
}

/// Keeps the links of `setup` from draining the second queue.
fn without_second_queue(mut setup: NodeSetup) -> NodeSetup {
    Arc::make_mut(&mut setup.watermark_plan)
        .outlets
        .retain(|outlet| outlet.queue != OTHER_QUEUE_NAME);
    for job in &mut setup.jobs {
        if let NodeJobSpec::Forward { backlogs, .. } = job {
            backlogs.retain(|(name, _)| !name.ends_with(OTHER_QUEUE_NAME));
        }
    }
    setup
}

async fn update_watermarks(mut node: SimulatedNode) {
    loop {
        node.watermark_task.update().await;
        sleep(WATERMARK_UPDATE_INTERVAL).await;
    }
}

impl SimulatedAgent {
    fn from_node(node: &SimulatedNode) -> Self {
        let setup = &node.running.setup;
        let mut backlog_names: Vec<_> = setup.spool.links.iter().map(|link| link.name.clone()).collect();
        backlog_names.retain(|name| !name.ends_with(OTHER_QUEUE_NAME));
        Self {
            spool: node.spool.clone(),
            replays: node.delivery.replays.clone(),
            router: setup.router.clone(),
            backlog_names,
        }
    }
}

fn dropped_lines(link: &SpoolLinkReport) -> i64 {
    link.dropped.values().map(|amount| amount.lines).sum()
}

/// Opens connections to an agent.
#[derive(Clone)]
pub(super) struct SimulatedAgentConnector {
    pub(super) network: SimulatedNetwork,
    pub(super) server: Option<watch::Receiver<Arc<ReloadableStompState>>>,
    pub(super) clock: Clock,
}

impl SimulatedConnect for SimulatedAgentConnector {
    async fn open_stream(&self, _: &Endpoint) -> Result<DuplexStream, StompEndpointConnectError> {
        let [client_stream, server_stream] = self.network.open_stream_pair();
        spawn_detached(stomp::serve_one_session(
            server_stream,
            self.server.clone().unwrap(),
            self.clock.clone(),
        ));
        Ok(client_stream)
    }
}
