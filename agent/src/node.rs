//! Runs one node, either an agent or a consumer, and wires up its components in data flow order: listeners, intake,
//! spool, jobs.
//!
//! The spool, intake, counters and monitor live as long as the process. A reload compares the old [`NodeSetup`] with the
//! new one, and restarts only the jobs that changed. A consumer is a node that listens only for its HTTP status
//! endpoints.
//!
//! Every task belongs to a `TaskGroup`. If a task exits early, the node exits with the task's name and error, and
//! systemd restarts it.

pub(crate) mod admin;
pub(crate) mod control;
mod heap;
pub(crate) mod heartbeat;
mod jobs;
mod listeners;
pub(crate) mod maintenance;
pub(crate) mod reload;
pub(crate) mod setup;
mod systemd;
pub(crate) mod task_group;
pub(crate) mod watermark_updater;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::humanize::format_size;
use forwarder::{Clock, LogThrottle, WallTime};
use spool::{
    Spool, SpoolClosedError, SpoolHandle, SpoolOpenError, SpoolReadError, SpoolReport, has_database,
};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::Mesh;

use self::admin::AdminStateStore;
use self::control::ControlSocketContext;
use self::jobs::{NodeContext, NodeJobRunner};
use self::listeners::{BoundSockets, ListenerAuth, ListenerBackends, NodeServers};
use self::reload::{ReloadOutcome, TopologyReloader};
use self::setup::NodeSetup;
use self::task_group::TaskGroup;
use self::watermark_updater::{CompetitorQueryConfig, WatermarkUpdater};
use crate::clients::ClientLimiter;
use crate::delivery::DeliveryTrackers;
use crate::delivery::replay::state::{DatabaseRecoveryHistory, boot_id};
use crate::delivery::watermark::WatermarkSnapshot;
use crate::ingest::bucket_writer::BucketWriter;
use crate::ingest::intake::Intake;
use crate::ingest::rules::NodeMetricRules;
use crate::inputs::post;
use crate::metrics::NodeMetrics;
use crate::peers::PeerTracker;
use crate::status::monitor::{MonitoredComponents, NodeMonitor};
use crate::stomp;
use crate::survey::SurveyHistory;

/// How long startup waits for another process to release the spool lock.
const SPOOL_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry interval for the spool lock.
const SPOOL_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The retry interval for a reload while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const DISK_FULL_MESSAGE: &str = "the reload is waiting because the spool disk is full; free up space";

/// Runs a node until `stop`, then stops its components in order. After an error the process must exit.
pub(crate) async fn run(
    setup: NodeSetup,
    clock: Clock,
    reloads: TopologyReloader,
    stop: CancellationToken,
) -> Result<()> {
    let setup = heap::reallocate_and_trim(setup);
    let admin_state = if setup.is_agent() {
        AdminStateStore::load(&setup.spool.dir).await
    } else {
        AdminStateStore::default()
    };
    let is_draining = admin_state.subscribe().borrow().is_draining();

    // Address and certificate errors must be detected before the spool is opened.
    let sockets = BoundSockets::bind_all(&setup.listen, is_draining).await?;
    let previous_setup = None;
    let auth = ListenerAuth::disabled()
        .reload(previous_setup, &setup, &clock)
        .await?;

    let metrics = Arc::new(NodeMetrics::new()?);
    let is_new_spool = !has_database(&setup.spool.dir);
    let (spool, thread) =
        SpoolHandle::new(open_spool(&setup, &clock).await?, Arc::clone(&metrics), clock.clone());
    if is_new_spool && !setup.spool.links.is_empty() {
        watermark_updater::record_spool_creation(&setup.spool.dir, clock.now()).await;
    }

    let thread_exit = thread.spawn().context("cannot start the spool thread")?;
    let dir = setup.spool.dir.display().to_string();
    let mut spool_tasks = TaskGroup::default();
    spool_tasks.spawn_fallible("the spool", |stop| {
        maintenance::supervise_spool_thread(spool.clone(), thread_exit, dir, stop)
    });

    let node = RunningNode::new(setup, auth, admin_state, spool, metrics, clock).await?;
    let result = tokio::select! {
        biased;
        error = task_group::wait_for_any_exit([&mut spool_tasks]) => return Err(error),
        result = node.serve(sockets, reloads, stop) => result,
    };

    if let Err(error) = &result
        && !is_spool_closed(error)
    {
        return result;
    }

    // If the spool has closed, its thread returns the underlying error.
    spool_tasks.shut_down().await?;
    result?;

    tracing::info!("stopped");
    Ok(())
}

/// Whether `error` only says that the spool thread has exited.
fn is_spool_closed(error: &anyhow::Error) -> bool {
    error.is::<SpoolClosedError>() || matches!(error.downcast_ref(), Some(SpoolReadError::Closed(_)))
}

/// Opens the spool. Retries briefly if another process holds the lock, because that may be a CLI command.
async fn open_spool(setup: &NodeSetup, clock: &Clock) -> Result<Spool, SpoolOpenError> {
    let open = if setup.is_agent() {
        Spool::open
    } else {
        Spool::open_tolerating_full_disk
    };
    let deadline = Instant::now() + SPOOL_LOCK_TIMEOUT;

    loop {
        match open(setup.spool.clone(), clock.now()) {
            Err(SpoolOpenError::InUse { .. }) if Instant::now() < deadline => {
                sleep(SPOOL_LOCK_RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

fn log_spool(setup: &NodeSetup, report: &SpoolReport) {
    let dir = setup.spool.dir.display();
    if setup.is_agent() {
        let usage = format!("{} of {}", format_size(report.used_bytes), format_size(report.limit_bytes));
        let backlog = report.backlog_lines();
        let unacknowledged = report.unacknowledged_lines();
        tracing::info!(%dir, usage, backlog, unacknowledged, "spool: opened");
    } else {
        tracing::info!(%dir, "state directory: opened");
    }
}

/// A running node.
struct RunningNode {
    setup: NodeSetup,
    context: NodeContext,
    jobs: NodeJobRunner,
    /// The rules carry match counters, so a reload replaces them only if they changed.
    rules: Arc<NodeMetricRules>,
    clients: ClientLimiter,
    monitor: NodeMonitor,
    survey_history: SurveyHistory,
    peer_query_config: watch::Sender<CompetitorQueryConfig>,
    /// When the current drain started.
    draining_since: Option<WallTime>,
}

/// An event for a node's main loop.
enum NodeMainLoopEvent {
    /// The topology `file` was loaded again, with this result.
    Reload {
        file: PathBuf,
        mesh: Result<Mesh, String>,
    },
    AdminStateChanged,
}

impl RunningNode {
    async fn new(
        setup: NodeSetup,
        auth: ListenerAuth,
        admin_state: AdminStateStore,
        spool: SpoolHandle,
        metrics: Arc<NodeMetrics>,
        clock: Clock,
    ) -> Result<Self> {
        let rules = Arc::new(NodeMetricRules::new(&setup.rules));
        let router = setup.router.clone().with_rules(Arc::clone(&rules));
        let intake =
            Intake::new(router, spool.clone(), Arc::clone(&metrics), clock.clone(), setup.commit_interval);
        intake.configure_aggregates(&setup.aggregation);

        let has_accepted = match spool.report().await {
            Ok(report) => {
                log_spool(&setup, &report);
                report.accepted.lines > 0
            }
            Err(SpoolReadError::Failed(_)) => false,
            Err(SpoolReadError::Closed(error)) => return Err(error.into()),
        };
        let has_ingested_before = has_accepted && setup.is_agent();
        intake
            .cardinality()
            .load_or_start_learning(&setup.spool.dir, has_ingested_before, clock.read())
            .await;
        if setup.expects_new_series {
            intake.cardinality().start_learning(clock.read());
        }

        let clients = ClientLimiter::new(setup.limits);
        let peers = PeerTracker::empty();
        let delivery = DeliveryTrackers::default();
        let monitor = NodeMonitor::new(
            setup.node.clone(),
            intake.clone(),
            spool.clone(),
            clients.clone(),
            peers.clone(),
            delivery.clone(),
            clock.clone(),
        )?;

        let draining_since = admin_state.subscribe().borrow().draining_since_ms;
        Ok(Self {
            jobs: NodeJobRunner::new(&setup).await,
            context: NodeContext {
                clock,
                metrics,
                spool,
                intake,
                peers,
                delivery,
                auth,
                admin_state,
            },
            setup,
            rules,
            clients,
            monitor,
            survey_history: SurveyHistory::default(),
            peer_query_config: watch::Sender::default(),
            draining_since,
        })
    }

    /// Starts all tasks, handles reloads and drains until `stop`, then stops the tasks.
    async fn serve(
        mut self,
        sockets: Vec<BoundSockets>,
        mut reloads: TopologyReloader,
        stop: CancellationToken,
    ) -> Result<()> {
        reloads.report_active_topology(&self.monitor);

        // The first replies that the jobs send and receive depend on this state.
        let snapshot = watermark_updater::load_watermark_snapshot(&self.setup.spool.dir).await;
        let watermark_tracker = &self.context.delivery.watermarks;
        watermark_tracker.reconfigure(Arc::clone(&self.setup.watermark_plan));
        watermark_tracker.restore(snapshot.clone(), self.context.clock.now());
        if self.setup.is_agent() {
            heartbeat::record_downtime_before_start(
                &self.setup.spool.dir,
                watermark_tracker,
                self.context.clock.now(),
            )
            .await;
        }

        let replays = &self.context.delivery.replays;
        replays.reconfigure(self.setup.replay_plan.clone());
        replays.restore(
            DatabaseRecoveryHistory::load(&self.setup.spool.dir),
            boot_id(),
            self.context.clock.now(),
        );

        let bucket_writer = BucketWriter::restore(self.context.intake.clone()).await?;
        self.apply_setup_and_start_jobs().await?;
        let (mut sealing_tasks, mut maintenance_tasks) = self.start_maintenance(snapshot, bucket_writer);
        let mut servers = NodeServers::start(
            sockets,
            self.build_backends(),
            &self.setup,
            &self.clients,
            &self.monitor,
            &self.context.clock,
        );

        systemd::notify_ready();
        tracing::info!("ready");

        let mut desired_state = self.context.admin_state.subscribe();
        loop {
            let tasks = self
                .jobs
                .task_groups()
                .chain(servers.task_groups())
                .chain([&mut sealing_tasks, &mut maintenance_tasks]);
            let event = tokio::select! {
                biased;
                error = task_group::wait_for_any_exit(tasks) => return Err(error),
                () = stop.cancelled() => break,
                (file, mesh) = reloads.wait_for_reload() => NodeMainLoopEvent::Reload { file, mesh },
                Ok(()) = desired_state.changed() => NodeMainLoopEvent::AdminStateChanged,
            };

            match event {
                NodeMainLoopEvent::AdminStateChanged => {
                    let draining_since = desired_state.borrow_and_update().draining_since_ms;
                    self.apply_drain_state(draining_since, &mut servers).await?;
                }
                NodeMainLoopEvent::Reload { file, mesh } => {
                    systemd::notify_reloading();
                    let outcome = self.reload(mesh, &mut servers, &stop).await?;
                    if outcome.is_ok() {
                        reloads.report_active_topology(&self.monitor);
                    }
                    self.monitor.on_reload(reload::report_stale_topology(
                        outcome,
                        file,
                        self.context.clock.now(),
                    ));
                    systemd::notify_ready();
                }
            }
        }

        systemd::notify_stopping();
        // The listeners finish processing the data they have received, and the links wait for outstanding receipts.
        let status_tasks = servers.shut_down_inputs().await?;

        // Before the links stop, flush the lines that are still waiting for a group commit or a tick.
        drop(self.context.intake.pause_and_flush().await);
        self.context.spool.flush_to_links().await?;

        self.jobs.shut_down().await?;
        sealing_tasks.shut_down().await?;
        maintenance_tasks.shut_down().await?;
        status_tasks.shut_down().await
    }

    /// Starts the tasks that survive reloads. Returns one group for the intake, and one for the spool, monitor and
    /// control socket.
    fn start_maintenance(
        &self,
        snapshot: WatermarkSnapshot,
        bucket_writer: BucketWriter,
    ) -> (TaskGroup, TaskGroup) {
        let NodeContext { spool, intake, admin_state, clock, delivery, .. } = self.context.clone();
        let monitor = &self.monitor;
        let spool_dir = &self.setup.spool.dir;

        let mut sealing_tasks = TaskGroup::default();
        let sealer = intake.clone();
        sealing_tasks.spawn("batch sealing", |stop| async move { sealer.run_batch_sealers(stop).await });
        sealing_tasks.spawn_fallible("aggregation", |stop| async move {
            stop.run_until_cancelled(bucket_writer.run()).await.transpose()?;
            Ok(())
        });

        let mut tasks = TaskGroup::default();
        tasks.spawn("problem reporting", |stop| maintenance::publish_problems(monitor.clone(), stop));
        tasks.spawn("the topology watcher", |stop| {
            maintenance::watch_topology_fingerprint(monitor.clone(), stop)
        });
        tasks.spawn_fallible("spool maintenance", |stop| {
            maintenance::run_spool_maintenance(spool.clone(), monitor.clone(), stop)
        });

        let certificate_check = maintenance::watch_next_hop_certificates(monitor.clone(), clock.clone());
        tasks.spawn_cancellable("the next hop certificate check", certificate_check);

        let updater = WatermarkUpdater::new(&delivery, spool.clone(), clock.clone());
        tasks.spawn("the watermark updater", |stop| {
            updater.run(spool_dir.clone(), snapshot, self.peer_query_config.subscribe(), stop)
        });

        if self.setup.is_agent() {
            tasks.spawn("the heartbeat", |stop| {
                heartbeat::run(spool_dir.clone(), delivery.watermarks.clone(), clock.clone(), stop)
            });

            let intake = intake.clone();
            let spool_dir = spool_dir.clone();
            tasks.spawn("saving the known series", |stop| async move {
                intake
                    .cardinality()
                    .save_periodically(&spool_dir, || intake.full_queues().are_all_full(), stop)
                    .await
            });
        }

        let replays = delivery.replays.clone();
        tasks.spawn_cancellable("replays", replays.clone().run(spool.clone(), clock.clone()));
        tasks.spawn("saving the replays", |stop| replays.clone().save_until_stopped(spool_dir.clone(), stop));

        let carbon_poller = monitor.carbon_monitor().clone().poll_forever(clock.clone());
        tasks.spawn_cancellable("the carbon counters", carbon_poller);

        let control_context = ControlSocketContext {
            spool,
            intake,
            monitor: monitor.clone(),
            admin_state,
            listen: self.setup.listen.clone(),
            clock,
            replays,
            admin_lock: Mutex::default(),
        };
        // The control socket must be open by the time the HTTP endpoints report that the agent is ready.
        let control_server = control::serve_control_socket(spool_dir.clone(), control_context);
        tasks.spawn_cancellable("the control socket", control_server);

        (sealing_tasks, tasks)
    }

    /// Starts the jobs that are not running yet, and publishes the current setup to the monitor.
    async fn apply_setup_and_start_jobs(&mut self) -> Result<()> {
        let Self { setup, context, draining_since, .. } = self;
        let is_draining = draining_since.is_some();

        self.clients.set_limits(setup.limits);
        context
            .intake
            .cardinality()
            .set_per_client_limit(setup.limits.series_per_client);
        context
            .intake
            .cardinality()
            .set_clients_expected_to_grow(setup.expected_senders.new_series.clone());
        context
            .intake
            .producers()
            .set_warning_exemptions(setup.expected_senders.clone());
        self.clients.set_fd_budget(setup.fd_budget);

        context
            .peers
            .reconfigure(&setup.mesh.sending_peers, &setup.mesh.feeds, context.clock.steady());
        context
            .delivery
            .watermarks
            .reconfigure(Arc::clone(&setup.watermark_plan));
        context.delivery.acks.reconfigure(&setup.mesh.end_to_end_backlogs);
        context.spool.set_draining(is_draining);
        context.delivery.replays.reconfigure(setup.replay_plan.clone());

        self.monitor.carbon_monitor().reconfigure(setup.graphite_webs());
        self.peer_query_config.send_replace(setup.competitor_query_config());
        context
            .admin_state
            .clear_pauses_except(&setup.pausable_link_names())
            .await;

        let links = self.jobs.start_missing_jobs(setup, is_draining, context).await?;

        let users = context.auth.users.clone();
        self.monitor.set_components(MonitoredComponents {
            node: setup.node.clone(),
            links,
            users,
            draining_since_ms: *draining_since,
        });
        self.jobs.forget_removed_links(&context.metrics);
        Ok(())
    }

    /// Builds the backends for the listeners.
    fn build_backends(&self) -> ListenerBackends {
        let setup = &self.setup;
        let NodeContext { intake, peers, delivery, auth, clock, .. } = &self.context;
        let is_draining = self.draining_since.is_some();

        let settings = stomp::StompServerSettings {
            is_draining,
            peer_tracker: peers.clone(),
            delivery: delivery.clone(),
            ..setup.stomp.clone()
        };
        let surveyor =
            self.survey_history
                .create_surveyor(&setup.mesh, &setup.node.name, &setup.client_tls, clock);

        ListenerBackends {
            http_inputs: post::HttpInputBackend {
                users: auth.users.clone(),
                queues: settings.destinations.iter().cloned().collect(),
                intake: intake.clone(),
                is_draining,
                otlp: setup.otlp.clone(),
            },
            stomp: Arc::new(stomp::ReloadableStompState {
                settings: Arc::new(settings),
                users: auth.users.clone(),
                intake: intake.clone(),
                subscribers: self.jobs.subscribers(setup),
            }),
            auth: auth.clone(),
            surveyor: Arc::new(surveyor),
        }
    }

    /// Starts or cancels a drain. Once the status shows a drain, every accepted metric is in the spool.
    async fn apply_drain_state(
        &mut self,
        draining_since: Option<WallTime>,
        servers: &mut NodeServers,
    ) -> Result<()> {
        if self.draining_since == draining_since {
            return Ok(());
        }

        let was_draining = self.draining_since.is_some();
        let is_draining = draining_since.is_some();
        self.draining_since = draining_since;

        if is_draining && !was_draining {
            servers.drain(self.build_backends()).await?;
            self.jobs
                .stop_obsolete_jobs(&self.setup, &self.setup, is_draining, &self.context.spool)
                .await?;
            // Pausing the intake flushes the lines that it still holds.
            drop(self.context.intake.pause_and_flush().await);
        } else if was_draining && !is_draining {
            servers.cancel_drain(self.build_backends()).await?;
        }

        self.apply_setup_and_start_jobs().await
    }

    /// Applies a newly loaded topology. Nothing changes if the node rejects it.
    async fn reload(
        &mut self,
        mesh: Result<Mesh, String>,
        servers: &mut NodeServers,
        stop: &CancellationToken,
    ) -> Result<ReloadOutcome> {
        let setup = mesh.and_then(|mesh| self.setup.rebuild_from(&mesh).map_err(|error| error.to_string()));
        let mut new_setup = match heap::reallocate_and_trim(setup) {
            Ok(new_setup) => new_setup,
            Err(errors) => return Ok(Err(errors)),
        };
        let restart_keys = new_setup.keep_restart_only_settings(&self.setup);

        self.context.auth = match self
            .context
            .auth
            .reload(Some(&self.setup), &new_setup, &self.context.clock)
            .await
        {
            Ok(auth) => auth,
            Err(error) => return Ok(Err(format!("{error:#}"))),
        };

        // The topology is accepted.
        let is_draining = self.draining_since.is_some();
        let running_backlogs = self
            .jobs
            .stop_obsolete_jobs(&self.setup, &new_setup, is_draining, &self.context.spool)
            .await?;

        if new_setup.rules != self.setup.rules {
            self.rules = Arc::new(NodeMetricRules::new(&new_setup.rules));
        }

        let mut log_throttle = LogThrottle::default();
        while !self.try_switch_links(&new_setup, &running_backlogs).await? {
            if log_throttle
                .record_failure(Instant::now(), DISK_FULL_MESSAGE)
                .is_some()
            {
                tracing::warn!(dir = %new_setup.spool.dir.display(), "{DISK_FULL_MESSAGE}");
            }
            if stop
                .run_until_cancelled(sleep(DISK_FULL_RETRY_INTERVAL))
                .await
                .is_none()
            {
                return Ok(Err("not enough free space on the spool disk for the reload".to_owned()));
            }
        }

        let changes = new_setup.describe_changes(&self.setup).join(", ");
        self.setup = new_setup;
        self.apply_setup_and_start_jobs().await?;
        servers.switch_backends(self.build_backends());

        let summary = if changes.is_empty() {
            "nothing for this node"
        } else {
            &changes
        };
        tracing::info!(changed = summary, "topology reloaded");
        Ok(Ok(restart_keys))
    }

    /// Switches the spool and the intake to the links of `new_setup`, between two batches. The `running_backlogs` keep
    /// their leases. Returns false if the spool cannot write right now.
    async fn try_switch_links(
        &mut self,
        new_setup: &NodeSetup,
        running_backlogs: &[String],
    ) -> Result<bool, SpoolClosedError> {
        let NodeContext { intake, spool, .. } = &mut self.context;
        let paused_intake = intake.pause_and_flush().await;

        let has_stopped_backlogs = running_backlogs.len() < new_setup.spool.links.len();
        if new_setup.spool != self.setup.spool || has_stopped_backlogs {
            let Some(new_handle) = spool
                .reconfigure(new_setup.spool.clone(), running_backlogs.to_vec())
                .await?
            else {
                return Ok(false);
            };
            *spool = new_handle;
        }

        let router = new_setup.router.clone().with_rules(Arc::clone(&self.rules));
        intake.configure_aggregates(&new_setup.aggregation);
        paused_intake.resume(router, spool.clone(), new_setup.commit_interval);
        Ok(true)
    }
}
