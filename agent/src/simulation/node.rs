//! An agent or consumer process that can be reloaded, suspended, stopped and killed.
//!
//! It is a [`RunningNode`] with the production startup and state files, but without listeners or threads. Each simulation
//! decides when the watermarks are updated and the aggregation buckets are closed.

use std::path::PathBuf;
use std::sync::Arc;

use delivery::DeliveryTrackers;
use forwarder::{Clock, Epoch};
use futures_util::FutureExt as _;
use metrics::NodeMetrics;
use pipeline::ingest::BucketWriter;
use spool::{ReadConsistency, Spool, SpoolHandle};
use status::NodeStatus;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use topology::model::Mesh;

use super::gate::Gate;
use super::links::{SimulatedConnect, SimulatedDialer};
use super::network::SimulatedNetwork;
use crate::node::admin::AdminStateStore;
use crate::node::auth::ListenerAuth;
use crate::node::environment::NodeEnvironment;
use crate::node::running::RunningNode;
use crate::node::setup::NodeSetup;
use crate::node::watermark_file::WatermarkFile;
use crate::node::watermark_task::WatermarkTask;

/// The part of a node that outlives its process.
#[derive(Clone)]
pub(super) struct SimulatedHost<C> {
    pub(super) name: String,
    pub(super) connector: C,
    pub(super) graphite: SimulatedNetwork,
    pub(super) clock: Clock,
    pub(super) dir: PathBuf,
    pub(super) spool_bytes: u64,
}

impl<C> SimulatedHost<C> {
    pub(super) fn node_setup(&self, mesh: &Mesh) -> NodeSetup {
        let mut setup = match NodeSetup::for_agent(mesh, &self.name) {
            Ok(setup) => setup,
            Err(_) => NodeSetup::for_consumer(mesh, &self.name, self.dir.clone()).unwrap(),
        };

        setup.spool.dir.clone_from(&self.dir);
        setup.spool.max_size_bytes = Some(self.spool_bytes);
        setup
    }
}

pub(super) struct SimulatedNode {
    pub(super) running: RunningNode,
    pub(super) spool: SpoolHandle,
    pub(super) delivery: DeliveryTrackers,
    pub(super) watermark_task: WatermarkTask,
    pub(super) bucket_writer: BucketWriter,
    pub(super) is_draining: bool,
    /// The gate is closed while the process hangs.
    pub(super) process: Gate,
    saved_watermarks: WatermarkFile,
    spool_thread: JoinSet<()>,
}

/// The length of an encoded frame depends on the epoch, so it comes from the seed.
fn seeded_epoch() -> Epoch {
    Epoch(fastrand::u128(..).to_be_bytes())
}

impl SimulatedNode {
    pub(super) async fn start(host: &SimulatedHost<impl SimulatedConnect>, setup: NodeSetup) -> Self {
        let clock = &host.clock;
        let process = Gate::default();
        let gate = process.clone();
        let environment = NodeEnvironment {
            clock: clock.clone(),
            stomp: Arc::new(SimulatedDialer(host.connector.clone())),
            graphite: Arc::new(host.graphite.clone()),
            graphite_web: Arc::new(host.graphite.clone()),
            generate_epoch: || Ok(seeded_epoch()),
            task_wrapper: Some(Arc::new(move |task| gate.clone().run(task).boxed())),
        };

        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let spool = Spool::open_with_epoch(setup.spool.clone(), clock.now(), seeded_epoch()).unwrap();
        let (spool, thread) = SpoolHandle::new(spool, pipeline::count_commits_in(&metrics), clock.clone());
        let mut spool_thread = JoinSet::new();
        spool_thread.spawn_local(
            process
                .clone()
                .run(Box::pin(async { thread.run_as_task().await.unwrap() })),
        );

        let auth = ListenerAuth::disabled();
        let mut running =
            RunningNode::new(setup, environment, auth, AdminStateStore::default(), spool.clone(), metrics)
                .await
                .unwrap();
        let (saved_watermarks, bucket_writer) = running.start(Vec::new()).await.unwrap();

        let delivery = running.context.delivery.clone();
        let watermark_task = WatermarkTask::new(&running.context, running.monitor.clone());
        Self {
            running,
            spool,
            delivery,
            watermark_task,
            bucket_writer,
            is_draining: false,
            process,
            saved_watermarks,
            spool_thread,
        }
    }

    pub(super) async fn save_watermarks(&mut self) {
        let dir = &self.running.setup.spool.dir;
        self.saved_watermarks
            .update(dir, self.watermark_task.state_to_save())
            .await;
    }

    pub(super) async fn status(&self) -> NodeStatus {
        self.running
            .monitor
            .read_status(ReadConsistency::Recent)
            .await
            .unwrap()
    }

    /// Applies a `setup` as if all links had changed.
    pub(super) async fn reload(&mut self, setup: NodeSetup) {
        self.running.stop_jobs().await.unwrap();
        self.running
            .reload(setup, drop, &CancellationToken::new())
            .await
            .unwrap()
            .unwrap();

        self.spool = self.running.context.spool.clone();
        self.spool.set_draining(self.is_draining);
    }

    /// Ends all tasks at once. Whatever is not committed or saved is lost.
    pub(super) async fn kill(mut self) {
        if let Some(error) = self.running.wait_for_failure().now_or_never() {
            panic!("{error:#}");
        }

        drop(self.running);
        self.spool_thread.shutdown().await;
    }
}
