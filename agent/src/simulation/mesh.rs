//! The nodes of a scenario, built from a topology as in `node`, but without listeners or threads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use forwarder::stomp::{Connection, HandshakeError};
use forwarder::wire::NewsFeed;
use forwarder::{Clock, Connect, LinkWatch, Pace, Period, Wall};
use spool::{LinkIndex, LinkReport, RawBatch, SUBSCRIBER_BACKOFF, Spool, SpoolHandle, Subscribers};
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::Topology;
use topology::model;

use super::graphite::line;
use super::links::{consume, log_in, push};
use super::network::{FIRST_PORT, World};
use super::scenario::{Episode, Route, Scenario};
use super::{LINE_BYTES, create_spool_dir};
use crate::delivery::DeliveryState;
use crate::delivery::watermark::WatermarkTracker;
use crate::ingest::intake::Intake;
use crate::ingest::route::Router;
use crate::links::backlog_sender::BacklogSender;
use crate::links::backlogs::{Backlogs, DrainedBy};
use crate::links::consume::Consuming;
use crate::metrics::Metrics;
use crate::node::setup::Setup;
use crate::node::watermark_updater::{ROUND, WatermarkUpdater};
use crate::peers::Neighbours;
use crate::stomp::{self, Backend};
use crate::users::{Peers, Users};

pub(super) const BEGIN_MS: i64 = 1_700_000_000_000;
/// The index of the queue that carries the traffic.
const GRAPHITE_QUEUE: usize = 0;
/// The index of a queue that is never drained.
const OTHER_QUEUE: usize = 1;
/// The spool does not mistake up to a minute between ticks for a clock step.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Mesh {
    /// The first agent ingests the traffic.
    agents: Vec<Agent>,
    watches: Vec<LinkWatch>,
    /// The tracker of the node that writes to Graphite.
    watermark_tracker: WatermarkTracker,
    now_ms: Arc<AtomicI64>,
    began: Instant,
    _dir: TempDir,
}

struct Agent {
    spool: SpoolHandle,
    router: Router,
    intake: Intake,
    delivery: DeliveryState,
    /// The backlog names for the first queue. The second queue is never drained.
    backlogs: Vec<String>,
    senders: Vec<BacklogSender>,
    server: watch::Receiver<Arc<Backend>>,
}

fn topology(scenario: &Scenario, dir: &TempDir) -> model::Mesh {
    let ports = (FIRST_PORT..).take(scenario.ports());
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
    if !scenario.keys.is_empty() {
        keys.push(scenario.keys.to_owned());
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
        Route::Direct => agent("edge", &link),
        Route::Hub => agent("edge", &format!("forward: {{ to: hub, {order} }}")) + &agent("hub", &link),
        Route::Consumer => {
            agent("edge", "serve: true")
                + &format!("consumers: {{ c: {{ from: edge, graphite: {addresses:?}, {keys} }} }}")
        }
    };

    let text = format!("mesh: sim\nqueues: [/queue/graphite, /queue/other]\nagents:\n{nodes}");
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors:?}"))
}

impl Mesh {
    pub(super) fn start(scenario: &Scenario, network: &World) -> Self {
        let dir = create_spool_dir();
        let mesh = topology(scenario, &dir);
        let now_ms = Arc::new(AtomicI64::new(BEGIN_MS));
        let clock = Clock::manual(Arc::clone(&now_ms));

        let mut agents = Vec::new();
        let mut senders = Vec::new();
        for config in &mesh.agents {
            let mut agent = Agent::start(&mesh, config, network, &clock);
            senders.append(&mut agent.senders);
            agents.push(agent);
        }

        let connector = |agent: &Agent, node: &str| Dialler {
            world: network.clone(),
            server: agent.server.clone(),
            node: node.to_owned(),
            clock: clock.clone(),
        };
        let mut watches = Vec::new();
        for sender in senders {
            watches.push(sender.watch.clone());
            if scenario.route == Route::Hub && sender.node == "edge" {
                let hub = &agents[1];
                spawn_local(push(sender, connector(hub, "edge"), CancellationToken::new()));
            } else {
                spawn_local(async move { sender.forward(CancellationToken::new()).await.unwrap() });
            }
        }

        let mut watermark_tracker = agents.last().unwrap().delivery.watermarks.clone();
        for consumer in &mesh.consumers {
            let setup = Setup::of_consumer(&mesh, "c", dir.path().join("c")).unwrap();
            let delivery = start_watermark_updates(&setup, &agents[0].spool, &clock);
            watermark_tracker = delivery.watermarks.clone();

            let watch =
                LinkWatch::new("c", clock.clone(), Metrics::new().unwrap().link_observer("c", "consumer"));
            let intake = &agents[0].intake;
            let task = Consuming {
                neighbours: Neighbours::none(),
                written: Default::default(),
                mesh: mesh.name.clone(),
                consumer: consumer.clone(),
                intake: intake.clone(),
                delivery,
                clock: clock.clone(),
            };
            spawn_local(consume(
                task,
                connector(&agents[0], "c"),
                network.clone(),
                watch.clone(),
                CancellationToken::new(),
            ));
            watches.push(watch);
        }

        Self { agents, watches, watermark_tracker, now_ms, began: Instant::now(), _dir: dir }
    }

    pub(super) fn watches(&self) -> &[LinkWatch] {
        &self.watches
    }

    pub(super) fn now(&self) -> Wall {
        Wall(self.now_ms.load(Ordering::Relaxed))
    }

    /// Returns Graphite's watermark for the first agent's metrics.
    pub(super) fn complete_until(&self) -> Option<Wall> {
        let watermarks = self.watermark_tracker.shown(self.now());
        let watermark = watermarks.iter().find(|watermark| watermark.origin == "edge")?;
        watermark.until_ms
    }

    /// Commits the lines with these numbers at the first agent.
    pub(super) async fn accept(&self, numbers: Range<usize>, episode: &Episode) {
        let Agent { spool, router, .. } = &self.agents[0];
        let now_ms = self.now_ms.load(Ordering::Relaxed);

        let mut batches = Vec::new();
        let mut add_batches = |queue, text: &str| {
            for chunk in router.pieces(queue, text.as_bytes()) {
                let batch = RawBatch {
                    lines: u32::try_from(chunk.lines.len() / LINE_BYTES).unwrap(),
                    raw: chunk.lines.into_owned(),
                    accepted_at: Period::from_ms(now_ms, now_ms),
                    ..RawBatch::default()
                };
                batches.push(batch.seal(chunk.link_set));
            }
        };

        for start in numbers.clone().step_by(episode.lines_a_batch) {
            let end = numbers.end.min(start + episode.lines_a_batch);
            let text: String = (start..end).map(line).collect();
            add_batches(GRAPHITE_QUEUE, &text);
            if episode.is_interleaved {
                add_batches(OTHER_QUEUE, &line(0));
            }
        }

        spool.write(batches).await.unwrap();
    }

    /// Runs each node's once-per-second maintenance.
    pub(super) async fn tick(&self) {
        let elapsed_ms = i64::try_from(self.began.elapsed().as_millis()).unwrap();
        self.now_ms.store(BEGIN_MS + elapsed_ms, Ordering::Relaxed);

        for agent in &self.agents {
            agent.spool.tick().await.unwrap();
        }
        for watch in &self.watches {
            watch.tick(0);
        }
    }

    /// Advances time without traffic.
    pub(super) async fn idle(&self, duration: Duration) {
        for _ in 0..duration.as_secs() / IDLE_TICK_INTERVAL.as_secs() {
            sleep(IDLE_TICK_INTERVAL).await;
            self.tick().await;
        }
    }

    /// The counters of each agent's links.
    async fn links(&self) -> Vec<Vec<LinkReport>> {
        let mut reports = Vec::new();
        for Agent { spool, backlogs, .. } in &self.agents {
            let links = spool.report().await.unwrap().links;
            reports.push(links.into_iter().filter(|link| backlogs.contains(&link.name)).collect());
        }
        reports
    }

    async fn sum(&self, lines: impl Fn(&LinkReport) -> i64) -> usize {
        let total: i64 = self.links().await.iter().flatten().map(lines).sum();
        total.try_into().unwrap()
    }

    pub(super) async fn waiting(&self) -> usize {
        self.sum(|link| link.backlog.lines + link.aside.lines).await
    }

    pub(super) async fn dropped(&self) -> usize {
        self.sum(dropped).await
    }

    /// Whether the first agent's first link delivered fewer stored bytes than the agent accepted.
    pub(super) async fn has_shrunk(&self) -> bool {
        let accepted = self.agents[0].spool.report().await.unwrap().accepted;
        self.links().await[0][0].delivered.bytes < accepted.bytes
    }

    /// Checks that each agent has delivered or dropped exactly the lines it received.
    pub(super) async fn check_counters(&self, accepted_lines: usize) {
        for links in self.links().await {
            let settled_lines: i64 = links.iter().map(|link| link.delivered.lines + dropped(link)).sum();
            assert_eq!(usize::try_from(settled_lines), Ok(accepted_lines), "{links:?}");
        }
    }
}

/// Starts the periodic watermark updates for the node with this `setup`.
fn start_watermark_updates(setup: &Setup, spool: &SpoolHandle, clock: &Clock) -> DeliveryState {
    let delivery = DeliveryState::default();
    let mut plan = Arc::unwrap_or_clone(Arc::clone(&setup.watermarks));
    // Nobody drains the second queue.
    plan.outlets.retain(|outlet| outlet.queue == "/queue/graphite");
    delivery.watermarks.follow(Arc::new(plan));

    let mut updater = WatermarkUpdater::new(&delivery, spool.clone(), clock.clone());
    spawn_local(async move {
        loop {
            updater.round().await;
            sleep(ROUND).await;
        }
    });
    delivery
}

fn dropped(link: &LinkReport) -> i64 {
    link.dropped.values().map(|amount| amount.lines).sum()
}

impl Agent {
    fn start(mesh: &model::Mesh, agent: &model::Agent, network: &World, clock: &Clock) -> Self {
        let view = mesh.view(&agent.name);
        let metrics = Arc::new(Metrics::new().unwrap());
        let backlogs = Backlogs::of(&view, agent);

        // The length of an encoded frame depends on the epoch, so it comes from the seed.
        let epoch = forwarder::Epoch(std::array::from_fn(|_| fastrand::u8(..)));
        let spool = Spool::open_with_epoch(backlogs.spool(&view, agent), clock.now(), epoch).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        spawn_local(async { thread.run_here().await.unwrap() });

        let router = backlogs.router.clone();
        let intake = Intake::new(router.clone(), spool.clone(), Arc::clone(&metrics), clock.clone(), None);
        let sealer = intake.clone();
        spawn_local(async move { sealer.keep_sealing(CancellationToken::new()).await });
        let delivery = start_watermark_updates(&Setup::of_agent(mesh, &agent.name).unwrap(), &spool, clock);

        let mut senders = Vec::new();
        let mut subscribers = Vec::new();
        for (index, backlog) in backlogs.all.iter().enumerate() {
            let observer = metrics.link_observer(&backlog.link.name, "agent");
            match &backlog.drained_by {
                DrainedBy::Subscribers => {
                    subscribers.push(Subscribers::new(
                        spool.clone(),
                        LinkIndex(index),
                        SUBSCRIBER_BACKOFF,
                        observer,
                        clock.clone(),
                    ));
                }
                DrainedBy::Link { link: link_index, destination } if backlog.queue == GRAPHITE_QUEUE => {
                    let name = &backlog.link.name;
                    let link = &agent.forward[*link_index];
                    senders.push(BacklogSender {
                        mesh: view.name.clone(),
                        node: agent.name.clone(),
                        link: link.clone(),
                        destination: destination.clone(),
                        spool: spool.clone(),
                        backlog: LinkIndex(index),
                        pace: Pace::new(link.pacing.max_rate),
                        intake: intake.clone(),
                        news: NewsFeed::none(),
                        acks: None,
                        watermarks: delivery.watermarks.watermarks_of(name),
                        watch: LinkWatch::new(name, clock.clone(), observer),
                        network: Arc::new(network.clone()),
                        observer: delivery.replays.observer(name, link.upstream.database(), clock, || ()),
                    });
                }
                DrainedBy::Link { .. } => {}
            }
        }

        let queues = view.queues.iter().map(|queue| queue.name.clone()).collect();
        let settings = stomp::Settings {
            serves: agent.serve,
            peers: Peers::new(&view.peers),
            delivery: delivery.clone(),
            ..stomp::Settings::new(&view.name, &agent.name, queues)
        };
        let backend = Backend {
            settings: Arc::new(settings),
            users: Users::everybody(),
            intake: intake.clone(),
            subscribers: subscribers.into(),
        };
        let (_, server) = watch::channel(Arc::new(backend));

        let backlog_names = backlogs
            .all
            .into_iter()
            .filter(|backlog| backlog.queue == GRAPHITE_QUEUE)
            .map(|backlog| backlog.link.name)
            .collect();
        Self { spool, router, intake, delivery, backlogs: backlog_names, senders, server }
    }
}

/// Opens STOMP sessions with an agent, as `node`.
#[derive(Clone)]
struct Dialler {
    world: World,
    server: watch::Receiver<Arc<Backend>>,
    node: String,
    clock: Clock,
}

impl Connect for Dialler {
    type Session = Connection<DuplexStream>;
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        let [client_stream, server_stream] = self.world.pipe();
        spawn_local(stomp::serve_one(server_stream, self.server.clone(), self.clock.clone()));
        log_in(client_stream, &self.node).await
    }
}
