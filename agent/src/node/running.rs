//! The state, jobs and tasks of a running node, without its listeners. The simulations run this too.

use std::sync::Arc;
use std::time::Duration;

use access::clients::ClientLimiter;
use anyhow::Result;
use delivery::peers::PeerTracker;
use delivery::{
    DatabaseRecoveryHistory, DeliveryTrackers, HoldExpiryGuard, ReadOnlyDelivery, SuspendedWatch,
};
use forwarder::{LogThrottle, WallTime};
use inputs::{post, stomp};
use metrics::NodeMetrics;
use pipeline::ingest::{BucketWriter, Intake, NodeMetricRules};
use spool::{SpoolClosedError, SpoolHandle, SpoolReadError, SpoolReport};
use status::monitor::{MonitoredComponents, NodeMonitor};
use status::survey::SurveyHistory;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::text::format_size;

use super::admin::AdminStateStore;
use super::auth::ListenerAuth;
use super::context::NodeContext;
use super::environment::NodeEnvironment;
use super::jobs::NodeJobRunner;
use super::listeners::{ListenerBackends, NodeServers};
use super::reload::ReloadOutcome;
use super::setup::NodeSetup;
use super::task_group::{self, TaskGroup};
use super::watermark_file::WatermarkFile;
use super::{heartbeat, maintenance};

/// The retry interval for a reload while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const DISK_FULL_MESSAGE: &str = "the reload is waiting because the spool disk is full; free up space";

/// A running node.
pub(crate) struct RunningNode {
    pub(crate) setup: NodeSetup,
    pub(crate) context: NodeContext,
    pub(crate) monitor: NodeMonitor,
    environment: NodeEnvironment,
    jobs: NodeJobRunner,
    /// The tasks that survive reloads: those of the intake, and all others, which stop later.
    pub(super) sealing_tasks: TaskGroup,
    pub(super) maintenance_tasks: TaskGroup,
    /// The rules carry match counters, so a reload replaces them only if they changed.
    rules: Arc<NodeMetricRules>,
    pub(super) clients: ClientLimiter,
    survey_history: SurveyHistory,
    /// When the current drain started.
    draining_since: Option<WallTime>,
}

impl RunningNode {
    pub(crate) async fn new(
        setup: NodeSetup,
        environment: NodeEnvironment,
        auth: ListenerAuth,
        admin_state: AdminStateStore,
        spool: SpoolHandle,
        metrics: Arc<NodeMetrics>,
    ) -> Result<Self> {
        let clock = environment.clock.clone();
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
        if setup.is_demo {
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
            ReadOnlyDelivery::new(&delivery),
            clock.clone(),
        )?;

        let draining_since = admin_state.subscribe().borrow().draining_since_ms;
        Ok(Self {
            jobs: NodeJobRunner::new(&setup, environment.clone()).await,
            sealing_tasks: environment.new_task_group(),
            maintenance_tasks: environment.new_task_group(),
            environment,
            context: NodeContext {
                clock,
                metrics,
                spool,
                intake,
                peers,
                delivery,
                auth,
                admin_state,
                peer_query_config: watch::Sender::default(),
            },
            setup,
            rules,
            clients,
            monitor,
            survey_history: SurveyHistory::default(),
            draining_since,
        })
    }

    /// Restores the state files and the `watches` of the previous process, and starts the delivery. Returns the saved
    /// watermarks and the bucket writer, for the tasks that the caller runs.
    pub(crate) async fn start(
        &mut self,
        watches: Vec<SuspendedWatch>,
    ) -> Result<(WatermarkFile, BucketWriter)> {
        let NodeContext { spool, intake, clock, delivery, .. } = self.context.clone();
        let DeliveryTrackers { acks, watermarks, replays, .. } = delivery;
        let dir = self.setup.spool.dir.clone();

        // The first replies that the jobs send and receive depend on this state.
        acks.private_queues.load(&dir).await;
        watermarks.reconfigure(Arc::clone(&self.setup.watermark_plan));
        let load_result = WatermarkFile::load(&dir);
        let saved_watermarks = load_result.clone().unwrap_or_default();
        watermarks.restore(saved_watermarks.watermarks.clone(), clock.now());
        if let Err(file) = load_result {
            watermarks.record_unreadable_state(file, clock.now());
        }
        if saved_watermarks.watermarks.belongs_to(&self.setup.watermark_plan) {
            self.monitor.restore_site_history(saved_watermarks.sites.clone());
        }

        let stopped_at = heartbeat::record_downtime_before_start(&dir, &watermarks, clock.now()).await;

        replays.reconfigure(self.setup.replay_plan.clone(), clock.now());
        let network = Arc::clone(&self.environment.graphite);
        replays
            .restore(DatabaseRecoveryHistory::load(&dir), watches, &*network, &clock)
            .await;

        let bucket_writer = BucketWriter::restore(intake.clone(), self.clients.clone(), stopped_at).await?;
        self.apply_setup_and_start_jobs().await?;
        self.sealing_tasks
            .spawn("batch sealing", |stop| async move { intake.run_batch_sealers(stop).await });

        let tasks = &mut self.maintenance_tasks;
        let mut guard = HoldExpiryGuard::new(replays.clone(), acks, spool.clone());
        guard.update(clock.now()).await?;
        tasks.spawn_cancellable("the hold expiry guard", guard.run(clock.clone()));
        tasks.spawn("the heartbeat", |stop| heartbeat::run(dir.clone(), watermarks, clock.clone(), stop));

        tasks.spawn_cancellable("replays", replays.clone().run(spool, network, clock));
        tasks.spawn("saving the replays", |stop| replays.save_until_stopped(dir, stop));
        Ok((saved_watermarks, bucket_writer))
    }

    /// Starts the periodic tasks that maintain the spool, keep the status up to date, and send health reports.
    pub(crate) fn start_monitoring(&mut self) {
        let Self { maintenance_tasks: tasks, monitor, context, .. } = self;
        tasks.spawn("problem reporting", |stop| maintenance::publish_problems(monitor.clone(), stop));
        tasks.spawn_fallible("spool maintenance", |stop| {
            maintenance::run_spool_maintenance(context.spool.clone(), monitor.clone(), stop)
        });
    }

    /// Waits until a task exits early. Cancel-safe.
    pub(crate) async fn wait_for_failure(&mut self) -> anyhow::Error {
        let groups = self
            .jobs
            .task_groups()
            .chain([&mut self.sealing_tasks, &mut self.maintenance_tasks]);
        task_group::wait_for_any_exit(groups).await
    }

    /// Stops the jobs. The links wait for their outstanding receipts.
    pub(crate) async fn stop_jobs(&mut self) -> Result<()> {
        // First flush the lines that are still waiting for a group commit or a tick.
        drop(self.context.intake.pause_and_flush().await);
        self.context.spool.flush_to_links().await?;
        self.jobs.shut_down().await
    }

    /// Stops the remaining tasks, which flush the last lines and save their state. Call this after [`Self::stop_jobs`].
    pub(crate) async fn stop_tasks(&mut self) -> Result<()> {
        std::mem::take(&mut self.sealing_tasks).shut_down().await?;
        std::mem::take(&mut self.maintenance_tasks).shut_down().await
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
        context.peers.set_verified_logins(&setup.mesh.verified_logins);
        let acks = &context.delivery.acks;
        acks.reconfigure(&setup.mesh);
        acks.private_queues
            .retain(&Vec::from_iter(setup.acknowledged_queues()))
            .await;
        context.spool.set_draining(is_draining);
        context.intake.aggregator().lock().set_draining(is_draining);
        context
            .delivery
            .replays
            .reconfigure(setup.replay_plan.clone(), context.clock.now());

        context
            .peer_query_config
            .send_replace(setup.competitor_query_config());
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
            direct_endpoints: setup.direct_endpoints.clone(),
        });
        self.jobs.forget_removed_links(&context.metrics);
        Ok(())
    }

    /// Builds the backends for the listeners.
    pub(crate) fn build_backends(&self) -> ListenerBackends {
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
    pub(super) async fn apply_drain_state(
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
    pub(crate) async fn reload(
        &mut self,
        mut new_setup: NodeSetup,
        switch_backends: impl FnOnce(ListenerBackends),
        stop: &CancellationToken,
    ) -> Result<ReloadOutcome> {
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
        switch_backends(self.build_backends());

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

fn log_spool(setup: &NodeSetup, report: &SpoolReport) {
    let dir = setup.spool.dir.display();
    if setup.is_agent() {
        let usage = format!("{} of {}", format_size(report.used_bytes), format_size(report.limit_bytes));
        let backlog = report.backlog_lines();
        let unacknowledged = report.unacknowledged_lines();
        let open_bucket_points = Some(report.open_bucket_points).filter(|&points| points > 0);
        tracing::info!(%dir, usage, backlog, unacknowledged, open_bucket_points, "spool: opened");
    } else {
        tracing::info!(%dir, "state directory: opened");
    }
}
