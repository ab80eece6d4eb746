//! An agent or consumer process that can be reloaded, suspended, stopped and killed. It is wired as in `crate::node`,
//! but without listeners or threads.

use std::path::PathBuf;
use std::sync::Arc;

use forwarder::{Clock, Epoch, LinkPacer, LinkWatch};
use spool::{LinkIndex, Spool, SpoolConfig, SpoolHandle};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use topology::model::{ClientLimits, Consumer, Mesh, Upstream, reply_queue_name};

use super::broker::SimulatedBrokerConnector;
use super::gate::Gate;
use crate::clients::ClientLimiter;
use crate::delivery::DeliveryTrackers;
use crate::delivery::acks::receiver::AckReplyHandler;
use crate::delivery::acks::source::EndToEndAckLink;
use crate::delivery::replay::state::DatabaseRecoveryHistory;
use crate::delivery::watermark::WatermarkSnapshot;
use crate::ingest::intake::Intake;
use crate::ingest::route::LineRouter;
use crate::links::backlog_sender::BacklogSendTask;
use crate::links::consume::ConsumerTask;
use crate::links::failover::FailoverConnector;
use crate::metrics::NodeMetrics;
use crate::node::setup::NodeSetup;
use crate::node::watermark_updater::WatermarkUpdater;
use crate::node::{heartbeat, maintenance};
use crate::peers::PeerTracker;
use crate::simulation::links::{run_consumer, run_link};
use crate::simulation::network::SimulatedNetwork;
use crate::status::NodeKind;
use crate::status::monitor::{MonitoredComponents, MonitoredLink, NodeMonitor};
use crate::status::next_hop::NextHopDetails;
use crate::users::UserDirectory;

/// The part of a node that outlives its process.
#[derive(Clone)]
pub(super) struct SimulatedHost {
    pub(super) connector: SimulatedBrokerConnector,
    pub(super) graphite: SimulatedNetwork,
    pub(super) clock: Clock,
    pub(super) dir: PathBuf,
    pub(super) spool_bytes: u64,
    /// The content of its watermark file.
    pub(super) watermark_snapshot: WatermarkSnapshot,
    pub(super) replay_state: DatabaseRecoveryHistory,
}

pub(super) struct SimulatedNode {
    host: SimulatedHost,
    pub(super) spool: SpoolHandle,
    pub(super) delivery: DeliveryTrackers,
    pub(super) updater: WatermarkUpdater,
    pub(super) is_draining: bool,
    pub(super) monitor: NodeMonitor,
    /// The gate is closed while the process hangs.
    pub(super) process: Gate,
    peers: PeerTracker,
    pub(super) intake: Intake,
    background_tasks: JoinSet<()>,
    jobs: JoinSet<()>,
    stop: CancellationToken,
}

fn node_setup(mesh: &Mesh, host: &SimulatedHost) -> NodeSetup {
    let name = &host.connector.node;
    let mut setup = match NodeSetup::for_agent(mesh, name) {
        Ok(setup) => setup,
        Err(_) => NodeSetup::for_consumer(mesh, name, host.dir.clone()).unwrap(),
    };

    setup.spool = SpoolConfig {
        dir: host.dir.clone(),
        max_size_bytes: Some(host.spool_bytes),
        ..setup.spool
    };
    setup
}

impl SimulatedNode {
    pub(super) fn start(host: SimulatedHost, mesh: &Mesh) -> Self {
        let SimulatedHost { clock, watermark_snapshot, replay_state, .. } = host.clone();
        let metrics = Arc::new(NodeMetrics::new().unwrap());

        let epoch = Epoch(fastrand::u128(..).to_be_bytes());
        let setup = node_setup(mesh, &host);
        let spool = Spool::open_with_epoch(setup.spool, clock.now(), epoch).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());

        let delivery = DeliveryTrackers::default();
        let peers = PeerTracker::empty();
        let intake = Intake::new(LineRouter::new(&[Vec::new()]), spool.clone(), metrics, clock.clone(), None);
        let monitor = NodeMonitor::new(
            setup.node,
            intake.clone(),
            spool.clone(),
            ClientLimiter::new(ClientLimits::default()),
            peers.clone(),
            delivery.clone(),
            clock.clone(),
        )
        .unwrap();

        let mut node = Self {
            host,
            updater: WatermarkUpdater::new(&delivery, spool.clone(), clock.clone()),
            intake,
            monitor,
            peers,
            process: Gate::default(),
            spool,
            delivery,
            background_tasks: JoinSet::new(),
            is_draining: false,
            jobs: JoinSet::new(),
            stop: CancellationToken::new(),
        };

        node.spawn_background_task(async { thread.run_as_task().await.unwrap() });
        node.spawn_background_task(node.delivery.replays.clone().run(node.spool.clone(), clock.clone()));
        node.start_jobs(mesh);
        node.delivery.watermarks.restore(watermark_snapshot, clock.now());
        node.delivery.replays.restore(replay_state, None, clock.now());
        node
    }

    /// Starts the periodic tasks that keep the status up to date, send health reports and record downtime.
    pub(super) async fn start_monitoring(&mut self) {
        let never = CancellationToken::new;
        let ticks = maintenance::run_spool_maintenance(self.spool.clone(), self.monitor.clone(), never());
        self.spawn_background_task(async { ticks.await.unwrap() });
        self.spawn_background_task(maintenance::publish_problems(self.monitor.clone(), never()));

        if self.monitor.components().node.kind == NodeKind::Agent {
            let SimulatedHost { dir, clock, .. } = self.host.clone();
            let tracker = self.delivery.watermarks.clone();
            heartbeat::record_downtime_before_start(&dir, &tracker, clock.now()).await;
            self.spawn_background_task(heartbeat::run(dir, tracker, clock, never()));
        }
    }

    fn spawn_background_task(&mut self, task: impl Future<Output = ()> + 'static) {
        self.background_tasks
            .spawn_local(self.process.clone().run(Box::pin(task)));
    }

    fn spawn_job(&mut self, job: impl Future<Output = ()> + 'static) {
        self.jobs.spawn_local(self.process.clone().run(Box::pin(job)));
    }

    /// Creates the watch of the node's only link, and registers it with the monitor.
    fn monitor_link(&self, mesh: &Mesh) -> LinkWatch {
        let node = self.monitor.components().node.clone();
        let (name, next_hops) = match mesh.consumer(&node.name) {
            Ok(consumer) => (&consumer.name, NextHopDetails::for_consumer(consumer, Some(&node.name))),
            Err(_) => {
                let link = &mesh.agent(&node.name).unwrap().forward[0];
                (&link.name, vec![NextHopDetails::from_link(link, Some(&node.name))])
            }
        };

        let observer = self.intake.metrics().link_observer(name, &node.kind.to_string());
        let watch = LinkWatch::new(name, self.host.clock.clone(), observer);
        self.monitor.set_components(MonitoredComponents {
            node,
            links: vec![MonitoredLink { watch: watch.clone(), next_hops }],
            users: UserDirectory::without_authentication(),
            draining_since_ms: None,
        });
        watch
    }

    fn start_jobs(&mut self, mesh: &Mesh) {
        let name = &self.host.connector.node;
        let context = mesh.context_for_node(name);
        let acked_brokers = context.end_to_end_backlogs;
        let setup = node_setup(mesh, &self.host);
        self.intake.configure_aggregates(&setup.aggregation);
        self.delivery.watermarks.reconfigure(setup.watermark_plan);
        self.delivery.replays.reconfigure(setup.replay_plan);
        self.delivery.acks.reconfigure(&acked_brokers);
        self.peers
            .reconfigure(&context.sending_peers, &context.feeds, self.host.clock.steady());

        let watch = self.monitor_link(mesh);
        if let Ok(consumer) = mesh.consumer(name) {
            self.start_consumer(mesh, consumer.clone(), watch);
            return;
        }

        let acked_link = acked_brokers.into_keys().next().map(|broker| EndToEndAckLink {
            acks: self.delivery.acks.clone(),
            name: broker.clone(),
            broker,
            spool: self.spool.clone(),
            link_index: LinkIndex::FIRST,
            clock: self.host.clock.clone(),
        });
        if let Some(link) = &acked_link {
            self.start_reply_receiver(mesh, link, &watch);
        }
        self.start_sender(mesh, acked_link, watch);
    }

    fn start_consumer(&mut self, mesh: &Mesh, consumer: Consumer, watch: LinkWatch) {
        let task = ConsumerTask {
            peers: self.peers.clone(),
            mesh: mesh.name.clone(),
            consumer,
            intake: self.intake.clone(),
            delivery: self.delivery.clone(),
            written_batches: Default::default(),
            clock: self.host.clock.clone(),
        };

        let connector = self.host.connector.clone();
        let graphite = self.host.graphite.clone();
        self.spawn_job(run_consumer(task, connector, graphite, watch, self.stop.clone()));
    }

    fn start_reply_receiver(&mut self, mesh: &Mesh, link: &EndToEndAckLink, watch: &LinkWatch) {
        let connector = self.host.connector.clone();
        let receiver = AckReplyHandler {
            replays: self.delivery.replays.clone(),
            watermark_tracker: self.delivery.watermarks.clone(),
            clock: self.host.clock.clone(),
            acks: self.delivery.acks.clone(),
            spool: self.spool.clone(),
            broker: link.broker.clone(),
            queue: reply_queue_name(&mesh.name, &connector.node),
            send_headers: Vec::new(),
        };

        let node = &self.host.connector.node;
        let Upstream::Stomp(upstream) = &mesh.agent(node).unwrap().forward[0].upstream else {
            unreachable!("only brokers carry replies")
        };
        let connector =
            FailoverConnector::new(connector, upstream, node, watch.endpoint_health()).for_replies();

        let stop = self.stop.clone();
        self.spawn_job(async move { receiver.run(connector, stop).await });
    }

    fn start_sender(&mut self, mesh: &Mesh, acked_link: Option<EndToEndAckLink>, watch: LinkWatch) {
        let connector = self.host.connector.clone();
        let link = mesh.agent(&connector.node).unwrap().forward[0].clone();
        let sender = BacklogSendTask {
            mesh: mesh.name.clone(),
            destination: mesh.queue.clone(),
            pacer: LinkPacer::new(None),
            sender_status: self.peers.sender_status_feed(),
            watermarks: self.delivery.watermarks.subscribe(&link.name),
            network: Arc::new(self.host.graphite.clone()),
            restart_observer: self.delivery.replays.new_restart_observer(
                &link.name,
                None,
                &self.host.clock,
                || (),
            ),
            node: connector.node.clone(),
            link,
            spool: self.spool.clone(),
            backlog: LinkIndex::FIRST,
            intake: self.intake.clone(),
            acks: acked_link,
            watch,
        };

        self.delivery
            .replays
            .set_pacer(&sender.link.name, sender.pacer.clone());
        self.spawn_job(run_link(sender, connector, self.stop.clone()));
    }

    /// Stops the links gracefully.
    pub(super) async fn stop_jobs(&mut self) {
        std::mem::take(&mut self.stop).cancel();
        std::mem::take(&mut self.jobs).join_all().await;
        self.spool.flush_to_links().await.unwrap();
    }

    pub(super) async fn reload(&mut self, mesh: &Mesh) {
        self.stop_jobs().await;
        let config = node_setup(mesh, &self.host).spool;
        self.spool = self.spool.reconfigure(config, Vec::new()).await.unwrap().unwrap();
        self.start_jobs(mesh);
    }

    /// Ends all tasks at once. Whatever is not committed is lost.
    pub(super) async fn kill(mut self) {
        assert!(self.jobs.try_join_next().is_none(), "a job has ended by itself");
        self.jobs.shutdown().await;
        self.background_tasks.shutdown().await;
    }
}
