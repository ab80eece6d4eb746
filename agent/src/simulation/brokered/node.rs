//! An agent or consumer process that can be reloaded, stopped and killed. It is wired as in `crate::node`, but without
//! listeners or threads.

use std::path::PathBuf;
use std::sync::Arc;

use forwarder::wire::NewsFeed;
use forwarder::{Clock, Epoch, LinkWatch, Pace};
use spool::{LinkIndex, Spool, SpoolConfig, SpoolHandle};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use topology::model::{Mesh, reply_queue};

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
    let mut setup =
        Setup::of_agent(mesh, name).or_else(|_| Setup::of_consumer(mesh, name, host.dir.clone())).unwrap();
    setup.spool =
        SpoolConfig { dir: host.dir.clone(), max_size_bytes: Some(host.spool_bytes), ..setup.spool };
    setup
}

impl Node {
    pub(super) fn start(host: Host, mesh: &Mesh) -> Self {
        let (Host { clock, saved, replay_state, .. }, metrics) =
            (host.clone(), Arc::new(Metrics::new().unwrap()));
        let epoch = Epoch(fastrand::u128(..).to_be_bytes());
        let spool = Spool::open_with_epoch(setup(mesh, &host).spool, clock.now(), epoch).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        let (mut background, delivery) = (JoinSet::new(), DeliveryState::default());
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
        node.delivery.watermarks.restore(saved, clock.now());
        node.delivery.replays.restore(replay_state, None, clock.now());
        node
    }

    fn start_jobs(&mut self, mesh: &Mesh) {
        let Host { dialler, graphite, clock, .. } = self.host.clone();
        let (node, acks, stop) = (dialler.node.clone(), self.delivery.acks.clone(), self.stop.clone());
        let (spool, intake, delivery) = (self.spool.clone(), self.intake.clone(), self.delivery.clone());
        let acknowledged = mesh.view(&node).acknowledged;
        let setup = setup(mesh, &self.host);
        delivery.watermarks.follow(setup.watermarks);
        delivery.replays.reconfigure(setup.replays);
        acks.follow(&acknowledged);
        let watch = LinkWatch::new(&node, clock.clone(), intake.metrics().link_observer("eu", "node"));
        if let Ok(consumer) = mesh.consumer(&node).cloned() {
            let consuming = Consuming {
                neighbours: Neighbours::none(),
                mesh: mesh.name.clone(),
                consumer,
                intake,
                delivery,
                written: Default::default(),
                clock,
            };
            self.jobs.spawn_local(consume(consuming, dialler, graphite, watch, stop));
            return;
        }
        let (link, backlog) = (mesh.agent(&node).unwrap().forward[0].clone(), LinkIndex::FIRST);
        let acks = acknowledged.into_keys().next().map(|name| AckedLink {
            acks,
            broker: name.clone(),
            name,
            spool: spool.clone(),
            backlog,
            clock,
        });
        if let Some(AckedLink { acks, broker, spool, clock, .. }) = acks.clone() {
            let receiver = Receiver {
                replays: delivery.replays.clone(),
                watermark_tracker: delivery.watermarks.clone(),
                clock,
                acks,
                spool,
                broker,
                queue: reply_queue(&mesh.name, &node),
                send_headers: Vec::new(),
            };
            let (dialler, stop) = (dialler.clone(), stop.clone());
            self.jobs.spawn_local(async move { receiver.run(dialler, stop).await });
        }
        let sender = BacklogSender {
            mesh: mesh.name.clone(),
            destination: mesh.queue.clone(),
            pace: Pace::new(None),
            news: NewsFeed::none(),
            watermarks: delivery.watermarks.watermarks_of(&link.name),
            network: Arc::new(graphite),
            observer: delivery.replays.observer(&link.name, None, &self.host.clock, || ()),
            node,
            link,
            spool,
            backlog,
            intake,
            acks,
            watch,
        };
        delivery.replays.set_pace(&sender.link.name, sender.pace.clone());
        self.jobs.spawn_local(push(sender, dialler, stop));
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
