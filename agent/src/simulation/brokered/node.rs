//! An agent or consumer process that can be reloaded, stopped and killed. It is wired as in `crate::node`, but without
//! listeners or threads.

use std::path::PathBuf;
use std::sync::Arc;

use forwarder::wire::NewsFeed;
use forwarder::{Clock, Epoch, LinkWatch, Pace};
use spool::{LinkIndex, Spool, SpoolConfig, SpoolHandle};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use topology::model::{Consumer, Mesh, reply_queue};

use super::broker::Dialler;
use crate::delivery::DeliveryState;
use crate::delivery::acks::receiver::Receiver;
use crate::delivery::acks::source::AckedLink;
use crate::delivery::replay::state::ReplayState;
use crate::delivery::watermark::Saved;
use crate::ingest::intake::Intake;
use crate::ingest::route::Router;
use crate::links::backlog_sender::BacklogSender;
use crate::links::consume::Consuming;
use crate::metrics::Metrics;
use crate::node::setup::Setup;
use crate::node::watermark_updater::WatermarkUpdater;
use crate::peers::Neighbours;
use crate::simulation::links::{consume, push};
use crate::simulation::network::World;

/// The part of a node that outlives its process.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) dialler: Dialler,
    pub(super) graphite: World,
    pub(super) clock: Clock,
    pub(super) dir: PathBuf,
    pub(super) spool_bytes: u64,
    /// The content of its watermark file.
    pub(super) saved: Saved,
    pub(super) replay_state: ReplayState,
}

pub(super) struct Node {
    host: Host,
    pub(super) spool: SpoolHandle,
    pub(super) delivery: DeliveryState,
    pub(super) updater: WatermarkUpdater,
    pub(super) is_draining: bool,
    intake: Intake,
    background: JoinSet<()>,
    jobs: JoinSet<()>,
    stop: CancellationToken,
}

fn setup(mesh: &Mesh, host: &Host) -> Setup {
    let name = &host.dialler.node;
    let mut setup = match Setup::of_agent(mesh, name) {
        Ok(setup) => setup,
        Err(_) => Setup::of_consumer(mesh, name, host.dir.clone()).unwrap(),
    };

    setup.spool =
        SpoolConfig { dir: host.dir.clone(), max_size_bytes: Some(host.spool_bytes), ..setup.spool };
    setup
}

impl Node {
    pub(super) fn start(host: Host, mesh: &Mesh) -> Self {
        let Host { clock, saved: watermark_snapshot, replay_state, .. } = host.clone();
        let metrics = Arc::new(Metrics::new().unwrap());

        let epoch = Epoch(fastrand::u128(..).to_be_bytes());
        let spool = Spool::open_with_epoch(setup(mesh, &host).spool, clock.now(), epoch).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());

        let delivery = DeliveryState::default();
        let mut background = JoinSet::new();
        background.spawn_local(async { thread.run_here().await.unwrap() });
        background.spawn_local(delivery.replays.clone().run(spool.clone(), clock.clone()));

        let mut node = Self {
            host,
            updater: WatermarkUpdater::new(&delivery, spool.clone(), clock.clone()),
            intake: Intake::new(Router::new(&[Vec::new()]), spool.clone(), metrics, clock.clone(), None),
            spool,
            delivery,
            background,
            is_draining: false,
            jobs: JoinSet::new(),
            stop: CancellationToken::new(),
        };

        node.start_jobs(mesh);
        node.delivery.watermarks.restore(watermark_snapshot, clock.now());
        node.delivery.replays.restore(replay_state, None, clock.now());
        node
    }

    fn start_jobs(&mut self, mesh: &Mesh) {
        let name = &self.host.dialler.node;
        let acked_brokers = mesh.view(name).acknowledged;
        let setup = setup(mesh, &self.host);
        self.delivery.watermarks.follow(setup.watermarks);
        self.delivery.replays.reconfigure(setup.replays);
        self.delivery.acks.follow(&acked_brokers);

        let observer = self.intake.metrics().link_observer("eu", "node");
        let watch = LinkWatch::new(name, self.host.clock.clone(), observer);
        if let Ok(consumer) = mesh.consumer(name) {
            self.start_consumer(mesh, consumer.clone(), watch);
            return;
        }

        let acked_link = acked_brokers.into_keys().next().map(|broker| AckedLink {
            acks: self.delivery.acks.clone(),
            name: broker.clone(),
            broker,
            spool: self.spool.clone(),
            backlog: LinkIndex::FIRST,
            clock: self.host.clock.clone(),
        });
        if let Some(link) = &acked_link {
            self.start_reply_receiver(mesh, link);
        }
        self.start_sender(mesh, acked_link, watch);
    }

    fn start_consumer(&mut self, mesh: &Mesh, consumer: Consumer, watch: LinkWatch) {
        let task = Consuming {
            neighbours: Neighbours::none(),
            mesh: mesh.name.clone(),
            consumer,
            intake: self.intake.clone(),
            delivery: self.delivery.clone(),
            written: Default::default(),
            clock: self.host.clock.clone(),
        };

        let connector = self.host.dialler.clone();
        let graphite = self.host.graphite.clone();
        self.jobs.spawn_local(consume(task, connector, graphite, watch, self.stop.clone()));
    }

    fn start_reply_receiver(&mut self, mesh: &Mesh, link: &AckedLink) {
        let connector = self.host.dialler.clone();
        let receiver = Receiver {
            replays: self.delivery.replays.clone(),
            watermark_tracker: self.delivery.watermarks.clone(),
            clock: self.host.clock.clone(),
            acks: self.delivery.acks.clone(),
            spool: self.spool.clone(),
            broker: link.broker.clone(),
            queue: reply_queue(&mesh.name, &connector.node),
            send_headers: Vec::new(),
        };

        let stop = self.stop.clone();
        self.jobs.spawn_local(async move { receiver.run(connector, stop).await });
    }

    fn start_sender(&mut self, mesh: &Mesh, acked_link: Option<AckedLink>, watch: LinkWatch) {
        let connector = self.host.dialler.clone();
        let link = mesh.agent(&connector.node).unwrap().forward[0].clone();
        let sender = BacklogSender {
            mesh: mesh.name.clone(),
            destination: mesh.queue.clone(),
            pace: Pace::new(None),
            news: NewsFeed::none(),
            watermarks: self.delivery.watermarks.watermarks_of(&link.name),
            network: Arc::new(self.host.graphite.clone()),
            observer: self.delivery.replays.observer(&link.name, None, &self.host.clock, || ()),
            node: connector.node.clone(),
            link,
            spool: self.spool.clone(),
            backlog: LinkIndex::FIRST,
            intake: self.intake.clone(),
            acks: acked_link,
            watch,
        };

        self.delivery.replays.set_pace(&sender.link.name, sender.pace.clone());
        self.jobs.spawn_local(push(sender, connector, self.stop.clone()));
    }

    /// Stops the links gracefully.
    pub(super) async fn stop_jobs(&mut self) {
        std::mem::take(&mut self.stop).cancel();
        std::mem::take(&mut self.jobs).join_all().await;
        self.spool.flush().await.unwrap();
    }

    pub(super) async fn reload(&mut self, mesh: &Mesh) {
        self.stop_jobs().await;
        let config = setup(mesh, &self.host).spool;
        self.spool = self.spool.reconfigure(config, Vec::new()).await.unwrap().unwrap();
        self.start_jobs(mesh);
    }

    /// Ends all tasks at once. Whatever is not committed is lost.
    pub(super) async fn kill(mut self) {
        assert!(self.jobs.try_join_next().is_none(), "a job has ended by itself");
        self.jobs.shutdown().await;
        self.background.shutdown().await;
    }
}
