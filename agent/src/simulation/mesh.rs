//! The nodes of a scenario, built from a topology as in `node`, but without listeners or threads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use forwarder::stomp::StompEndpointConnectError;
use forwarder::wire::OwnStatusFeed;
use forwarder::{Clock, LinkPacer, LinkWatch, TimeRange, WallTime};
use spool::{LinkIndex, QueueSubscribers, RawBatch, SUBSCRIBER_BACKOFF, Spool, SpoolHandle, SpoolLinkReport};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::Topology;
use topology::model::{self, Endpoint};

use super::graphite::numbered_line;
use super::links::{SimulatedConnect, run_consumer, run_link};
use super::network::{FIRST_PORT, SimulatedNetwork};
use super::scenario::{Scenario, ScenarioRoute, TrafficEpisode};
use super::{LINE_BYTES, create_spool_dir};
use crate::delivery::DeliveryTrackers;
use crate::delivery::watermark::WatermarkTracker;
use crate::ingest::intake::Intake;
use crate::ingest::route::LineRouter;
use crate::links::backlog_sender::BacklogSendTask;
use crate::links::backlogs::{AgentBacklogs, BacklogRecipient};
use crate::links::consume::ConsumerTask;
use crate::metrics::NodeMetrics;
use crate::node::setup::NodeSetup;
use crate::node::watermark_updater::{WATERMARK_UPDATE_INTERVAL, WatermarkUpdater};
use crate::peers::PeerTracker;
use crate::stomp::{self, ReloadableStompState};
use crate::users::{DeclaredPeers, UserDirectory};

pub(super) const START_TIME_MS: i64 = 1_700_000_000_000;
/// The index of the queue that carries the traffic.
const GRAPHITE_QUEUE: usize = 0;
/// The index of a queue that is never drained.
const OTHER_QUEUE: usize = 1;
/// The spool does not mistake up to a minute between ticks for a clock step.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct SimulatedMesh {
    /// The first agent ingests the traffic.
    agents: Vec<SimulatedAgent>,
    watches: Vec<LinkWatch>,
    /// The tracker of the node that writes to Graphite.
    watermark_tracker: WatermarkTracker,
    now_ms: Arc<AtomicI64>,
    started_at: Instant,
    _dir: TempDir,
}

struct SimulatedAgent {
    spool: SpoolHandle,
    router: LineRouter,
    intake: Intake,
    delivery: DeliveryTrackers,
    /// The backlog names for the first queue. The second queue is never drained.
    backlog_names: Vec<String>,
    senders: Vec<BacklogSendTask>,
    server: watch::Receiver<Arc<ReloadableStompState>>,
}

fn build_topology(scenario: &Scenario, dir: &TempDir) -> model::Mesh {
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
        let dir = dir.path().join(name);
        format!(
            "  {name}: {{ host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}, spool: {{ dir: {dir:?}, max_size: 64MiB }}, {keys} }}\n"
        )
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

    let text = format!("mesh: sim\nqueues: [/queue/graphite, /queue/other]\nagents:\n{nodes}");
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors:?}"))
}

impl SimulatedMesh {
    pub(super) fn start(scenario: &Scenario, network: &SimulatedNetwork) -> Self {
        let dir = create_spool_dir();
        let mesh = build_topology(scenario, &dir);
        let now_ms = Arc::new(AtomicI64::new(START_TIME_MS));
        let clock = Clock::manual(Arc::clone(&now_ms));

        let mut agents = Vec::new();
        let mut senders = Vec::new();
        for config in &mesh.agents {
            let mut agent = SimulatedAgent::start(&mesh, config, network, &clock);
            senders.append(&mut agent.senders);
            agents.push(agent);
        }

        let connector = |agent: &SimulatedAgent| SimulatedAgentConnector {
            network: network.clone(),
            server: agent.server.clone(),
            clock: clock.clone(),
        };
        let mut watches = Vec::new();
        for sender in senders {
            watches.push(sender.watch.clone());
            if scenario.route == ScenarioRoute::Hub && sender.node == "edge" {
                let hub = &agents[1];
                spawn_local(run_link(sender, connector(hub), CancellationToken::new()));
            } else {
                spawn_local(async move { sender.run(CancellationToken::new()).await.unwrap() });
            }
        }

        let mut watermark_tracker = agents.last().unwrap().delivery.watermarks.clone();
        for consumer in &mesh.consumers {
            let setup = NodeSetup::for_consumer(&mesh, "c", dir.path().join("c")).unwrap();
            let delivery = start_watermark_updates(&setup, &agents[0].spool, &clock);
            watermark_tracker = delivery.watermarks.clone();

            let watch = LinkWatch::new(
                "c",
                clock.clone(),
                NodeMetrics::new().unwrap().link_observer("c", "consumer"),
            );
            let intake = &agents[0].intake;
            let task = ConsumerTask {
                peers: PeerTracker::empty(),
                written_batches: Default::default(),
                mesh: mesh.name.clone(),
                consumer: consumer.clone(),
                intake: intake.clone(),
                delivery,
                clock: clock.clone(),
            };
            spawn_local(run_consumer(
                task,
                connector(&agents[0]),
                network.clone(),
                watch.clone(),
                CancellationToken::new(),
            ));
            watches.push(watch);
        }

        Self {
            agents,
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
        let watermarks = self.watermark_tracker.views(self.now());
        let watermark = watermarks.iter().find(|watermark| watermark.origin == "edge")?;
        watermark.until_ms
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

        for agent in &self.agents {
            agent.spool.tick().await.unwrap();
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

    /// Checks that each agent has delivered or dropped exactly the lines it received.
    pub(super) async fn check_counters(&self, accepted_lines: usize) {
        for links in self.link_reports().await {
            let settled_lines: i64 = links
                .iter()
                .map(|link| link.delivered.lines + dropped_lines(link))
                .sum();
            assert_eq!(usize::try_from(settled_lines), Ok(accepted_lines), "{links:?}");
        }
    }
}

/// Starts the periodic watermark updates for the node with this `setup`.
fn start_watermark_updates(setup: &NodeSetup, spool: &SpoolHandle, clock: &Clock) -> DeliveryTrackers {
    let delivery = DeliveryTrackers::default();
    let mut plan = Arc::unwrap_or_clone(Arc::clone(&setup.watermark_plan));
    // Nobody drains the second queue.
    plan.outlets.retain(|outlet| outlet.queue == "/queue/graphite");
    delivery.watermarks.reconfigure(Arc::new(plan));

    let mut updater = WatermarkUpdater::new(&delivery, spool.clone(), clock.clone());
    spawn_local(async move {
        loop {
            updater.update().await;
            sleep(WATERMARK_UPDATE_INTERVAL).await;
        }
    });
    delivery
}

fn dropped_lines(link: &SpoolLinkReport) -> i64 {
    link.dropped.values().map(|amount| amount.lines).sum()
}

impl SimulatedAgent {
    fn start(mesh: &model::Mesh, agent: &model::Agent, network: &SimulatedNetwork, clock: &Clock) -> Self {
        let view = mesh.context_for_node(&agent.name);
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let backlogs = AgentBacklogs::from_topology(&view, agent);

        // The length of an encoded frame depends on the epoch, so it comes from the seed.
        let epoch = forwarder::Epoch(std::array::from_fn(|_| fastrand::u8(..)));
        let spool = Spool::open_with_epoch(backlogs.spool_config(&view, agent), clock.now(), epoch).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        spawn_local(async { thread.run_as_task().await.unwrap() });

        let router = backlogs.router.clone();
        let intake = Intake::new(router.clone(), spool.clone(), Arc::clone(&metrics), clock.clone(), None);
        let sealer = intake.clone();
        spawn_local(async move { sealer.run_batch_sealers(CancellationToken::new()).await });
        let delivery =
            start_watermark_updates(&NodeSetup::for_agent(mesh, &agent.name).unwrap(), &spool, clock);

        let mut senders = Vec::new();
        let mut subscribers = Vec::new();
        for (index, backlog) in backlogs.all.iter().enumerate() {
            let observer = metrics.link_observer(&backlog.config.name, "agent");
            match &backlog.drained_by {
                BacklogRecipient::Subscribers => {
                    subscribers.push(QueueSubscribers::new(
                        spool.clone(),
                        LinkIndex(index),
                        SUBSCRIBER_BACKOFF,
                        observer,
                        clock.clone(),
                    ));
                }
                BacklogRecipient::Link { link: link_index, destination }
                    if backlog.queue_index == GRAPHITE_QUEUE =>
                {
                    let name = &backlog.config.name;
                    let link = &agent.forward[*link_index];
                    senders.push(BacklogSendTask {
                        mesh: view.name.clone(),
                        node: agent.name.clone(),
                        link: link.clone(),
                        destination: destination.clone(),
                        spool: spool.clone(),
                        backlog: LinkIndex(index),
                        pacer: LinkPacer::new(link.pacing.max_rate),
                        intake: intake.clone(),
                        sender_status: OwnStatusFeed::empty(),
                        acks: None,
                        watermarks: delivery.watermarks.subscribe(name),
                        watch: LinkWatch::new(name, clock.clone(), observer),
                        network: Arc::new(network.clone()),
                        restart_observer: delivery.replays.new_restart_observer(
                            name,
                            link.upstream.database(),
                            clock,
                            || (),
                        ),
                    });
                }
                BacklogRecipient::Link { .. } => {}
            }
        }

        let queues = view.queues.iter().map(|queue| queue.name.clone()).collect();
        let settings = stomp::StompServerSettings {
            accepts_subscribers: agent.serve,
            declared_peers: DeclaredPeers::new(&view.inbound_peers),
            delivery: delivery.clone(),
            ..stomp::StompServerSettings::new(&view.name, &agent.name, queues)
        };
        let backend = ReloadableStompState {
            settings: Arc::new(settings),
            users: UserDirectory::without_authentication(),
            intake: intake.clone(),
            subscribers: subscribers.into(),
        };
        let (_, server) = watch::channel(Arc::new(backend));

        let backlog_names = backlogs
            .all
            .into_iter()
            .filter(|backlog| backlog.queue_index == GRAPHITE_QUEUE)
            .map(|backlog| backlog.config.name)
            .collect();
        Self {
            spool,
            router,
            intake,
            delivery,
            backlog_names,
            senders,
            server,
        }
    }
}

/// Opens connections to an agent.
#[derive(Clone)]
struct SimulatedAgentConnector {
    network: SimulatedNetwork,
    server: watch::Receiver<Arc<ReloadableStompState>>,
    clock: Clock,
}

impl SimulatedConnect for SimulatedAgentConnector {
    async fn open_stream(&self, _: &Endpoint) -> Result<DuplexStream, StompEndpointConnectError> {
        let [client_stream, server_stream] = self.network.open_stream_pair();
        spawn_local(stomp::serve_one_session(server_stream, self.server.clone(), self.clock.clone()));
        Ok(client_stream)
    }
}
