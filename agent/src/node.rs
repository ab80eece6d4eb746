//! Runs one node, either an agent or a consumer, and wires up its components in data flow order: listeners, intake,
//! spool, jobs.
//!
//! The spool, intake, counters and monitor live as long as the process. A reload compares the old [`Setup`] with the
//! new one, and restarts only the jobs that changed. A consumer is a node that listens only for its HTTP status
//! endpoints.
//!
//! Every task belongs to a `TaskGroup`. If a task exits early, the node exits with the task's name and error, and
//! systemd restarts it.

pub(crate) mod admin;
pub(crate) mod control;
mod heap;
mod jobs;
mod listeners;
mod maintenance;
pub(crate) mod reload;
pub(crate) mod setup;
mod systemd;
pub(crate) mod task_group;
pub(crate) mod watermark_updater;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::{Clock, LogThrottle, Wall};
use spool::{OpenError, Spool, SpoolClosed, SpoolHandle, SpoolReadError, has_database};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::Mesh;

use self::admin::Orders;
use self::control::Controlled;
use self::jobs::{Jobs, Parts};
use self::listeners::{Backends, Guards, Listening, Sockets};
use self::reload::{Outcome, Reloads};
use self::setup::Setup;
use self::task_group::TaskGroup;
use self::watermark_updater::{Asking, WatermarkUpdater};
use crate::clients::Clients;
use crate::delivery::DeliveryState;
use crate::delivery::replay::state::{ReplayState, boot_id};
use crate::delivery::watermark::Saved;
use crate::ingest::intake::Intake;
use crate::ingest::rules::Rules;
use crate::inputs::post;
use crate::metrics::Metrics;
use crate::peers::Neighbours;
use crate::status::monitor::{Monitor, Watched};
use crate::stomp;
use crate::survey::SurveyHistory;

/// How long startup waits for another process to release the spool lock.
const OWNED_TIME: Duration = Duration::from_secs(5);
/// The retry interval for the spool lock.
const OWNED_RETRY: Duration = Duration::from_millis(20);
/// The retry interval for a reload while the disk is full.
const ROOM_RETRY: Duration = Duration::from_millis(250);
const NO_ROOM: &str = "the reload is waiting because the spool disk is full; free up space";

/// Runs a node until `stop`, then stops its components in order. After an error the process must exit.
pub(crate) async fn run(setup: Setup, clock: Clock, reloads: Reloads, stop: CancellationToken) -> Result<()> {
    let setup = heap::compact(setup);
    let admin_state = if setup.is_agent() { Orders::read(&setup.spool.dir).await } else { Orders::default() };
    let is_draining = admin_state.wanted().borrow().is_draining();

    // Address and certificate errors must be detected before the spool is opened.
    let sockets = Sockets::bind_all(&setup.listen, is_draining).await?;
    let auth = Guards::none().reload(None, &setup, &clock).await?;

    let metrics = Arc::new(Metrics::new()?);
    let is_new_spool = !has_database(&setup.spool.dir);
    let (spool, thread) =
        SpoolHandle::new(open_spool(&setup, &clock).await?, Arc::clone(&metrics), clock.clone());
    if is_new_spool && !setup.spool.links.is_empty() {
        watermark_updater::note_new_spool(&setup.spool.dir, clock.now()).await;
    }

    let thread_exit = thread.spawn().context("cannot start the spool thread")?;
    let dir = setup.spool.dir.display().to_string();
    let mut spool_tasks = TaskGroup::default();
    spool_tasks
        .try_start("the spool", |stop| maintenance::close_spool(spool.clone(), thread_exit, dir, stop));

    let node = Node::new(setup, auth, admin_state, spool, metrics, clock).await?;
    let result = tokio::select! {
        biased;
        error = task_group::first_end([&mut spool_tasks]) => return Err(error),
        result = node.serve(sockets, reloads, stop) => result,
    };

    if let Err(error) = &result
        && !is_spool_closed(error)
    {
        return result;
    }

    // If the spool has closed, its thread returns the underlying error.
    spool_tasks.finish().await?;
    result?;

    tracing::info!("stopped");
    Ok(())
}

/// Whether `error` only says that the spool thread has exited.
fn is_spool_closed(error: &anyhow::Error) -> bool {
    error.is::<SpoolClosed>() || matches!(error.downcast_ref(), Some(SpoolReadError::Closed(_)))
}

/// Opens the spool. Retries briefly if another process holds the lock, because that may be a CLI command.
async fn open_spool(setup: &Setup, clock: &Clock) -> Result<Spool, OpenError> {
    let open = if setup.is_agent() { Spool::open } else { Spool::open_or_wait };
    let deadline = Instant::now() + OWNED_TIME;

    loop {
        match open(setup.spool.clone(), clock.now()) {
            Err(OpenError::Owned { .. }) if Instant::now() < deadline => sleep(OWNED_RETRY).await,
            result => return result,
        }
    }
}

/// A running node.
struct Node {
    setup: Setup,
    parts: Parts,
    jobs: Jobs,
    /// The rules carry match counters, so a reload replaces them only if they changed.
    rules: Arc<Rules>,
    clients: Clients,
    monitor: Monitor,
    surveys: SurveyHistory,
    asking: watch::Sender<Asking>,
    /// When the current drain started.
    draining_since_ms: Option<Wall>,
}

/// What the main loop of a node has to handle next.
enum NodeEvent {
    /// The topology `file` was loaded again, with this result.
    Reload {
        file: PathBuf,
        mesh: Result<Mesh, String>,
    },
    AdminStateChanged,
}

impl Node {
    async fn new(
        setup: Setup,
        auth: Guards,
        admin_state: Orders,
        spool: SpoolHandle,
        metrics: Arc<Metrics>,
        clock: Clock,
    ) -> Result<Self> {
        let rules = Arc::new(Rules::new(&setup.rules));
        let router = setup.router.clone().with_rules(Arc::clone(&rules));
        let intake =
            Intake::new(router, spool.clone(), Arc::clone(&metrics), clock.clone(), setup.commit_interval);

        let has_accepted = match spool.report().await {
            Ok(report) => report.accepted.lines > 0,
            Err(SpoolReadError::Failed(_)) => false,
            Err(SpoolReadError::Closed(error)) => return Err(error.into()),
        };
        let has_ingested_before = has_accepted && setup.is_agent();
        intake.cardinality().load(&setup.spool.dir, has_ingested_before, clock.read()).await;
        if setup.expects_new_series {
            intake.cardinality().start_learning(clock.read());
        }

        let clients = Clients::new(setup.limits);
        let peers = Neighbours::none();
        let delivery = DeliveryState::default();
        let monitor = Monitor::new(
            setup.node.clone(),
            intake.clone(),
            spool.clone(),
            clients.clone(),
            peers.clone(),
            delivery.clone(),
            clock.clone(),
        )?;

        let draining_since_ms = admin_state.wanted().borrow().draining_since_ms;
        Ok(Self {
            jobs: Jobs::new(&setup).await,
            parts: Parts {
                clock,
                metrics,
                spool,
                intake,
                neighbours: peers,
                delivery,
                guards: auth,
                orders: admin_state,
            },
            setup,
            rules,
            clients,
            monitor,
            surveys: SurveyHistory::default(),
            asking: watch::Sender::default(),
            draining_since_ms,
        })
    }

    /// Starts all tasks, handles reloads and drains until `stop`, then stops the tasks.
    async fn serve(
        mut self,
        sockets: Vec<Sockets>,
        mut reloads: Reloads,
        stop: CancellationToken,
    ) -> Result<()> {
        reloads.show_in(&self.monitor);

        // The first replies that the jobs send and receive depend on this state.
        let snapshot = watermark_updater::read(&self.setup.spool.dir).await;
        let watermark_tracker = &self.parts.delivery.watermarks;
        watermark_tracker.follow(Arc::clone(&self.setup.watermarks));
        watermark_tracker.restore(snapshot.clone(), self.parts.clock.now());

        let replays = &self.parts.delivery.replays;
        replays.reconfigure(self.setup.replays.clone());
        replays.restore(ReplayState::load(&self.setup.spool.dir), boot_id(), self.parts.clock.now());

        self.start_jobs().await?;
        let (mut sealing_tasks, mut maintenance_tasks) = self.start_maintenance(snapshot);
        let mut servers = Listening::start(
            sockets,
            self.backends(),
            &self.setup,
            &self.clients,
            &self.monitor,
            &self.parts.clock,
        );

        systemd::ready();
        tracing::info!("ready");

        let mut desired_state = self.parts.orders.wanted();
        loop {
            let tasks =
                self.jobs.tasks().chain(servers.tasks()).chain([&mut sealing_tasks, &mut maintenance_tasks]);
            let event = tokio::select! {
                biased;
                error = task_group::first_end(tasks) => return Err(error),
                () = stop.cancelled() => break,
                (file, mesh) = reloads.next() => NodeEvent::Reload { file, mesh },
                Ok(()) = desired_state.changed() => NodeEvent::AdminStateChanged,
            };

            match event {
                NodeEvent::AdminStateChanged => {
                    let draining_since = desired_state.borrow_and_update().draining_since_ms;
                    self.drain(draining_since, &mut servers).await?;
                }
                NodeEvent::Reload { file, mesh } => {
                    systemd::reloading();
                    let outcome = self.reload(mesh, &mut servers, &stop).await?;
                    if outcome.is_ok() {
                        reloads.show_in(&self.monitor);
                    }
                    self.monitor.reloaded(reload::report(outcome, file, self.parts.clock.now()));
                    systemd::ready();
                }
            }
        }

        systemd::stopping();
        // The listeners finish processing the data they have received, and the links wait for outstanding receipts.
        let status_tasks = servers.finish_inputs().await?;

        // Before the links stop, flush the lines that are still waiting for a group commit or a tick.
        drop(self.parts.intake.pause().await);
        self.parts.spool.flush().await?;

        self.jobs.finish().await?;
        sealing_tasks.finish().await?;
        maintenance_tasks.finish().await?;
        status_tasks.finish().await
    }

    /// Starts the tasks that survive reloads. Returns one group for the intake, and one for the spool, monitor and
    /// control socket.
    fn start_maintenance(&self, snapshot: Saved) -> (TaskGroup, TaskGroup) {
        let Parts { spool, intake, orders: admin_state, clock, delivery, .. } = self.parts.clone();
        let monitor = &self.monitor;
        let spool_dir = &self.setup.spool.dir;

        let mut sealing_tasks = TaskGroup::default();
        let sealer = intake.clone();
        sealing_tasks.start("batch sealing", |stop| async move { sealer.keep_sealing(stop).await });

        let mut tasks = TaskGroup::default();
        tasks.start("problem reporting", |stop| maintenance::tell_problems(monitor.clone(), stop));
        tasks.start("the topology watcher", |stop| maintenance::watch_topology(monitor.clone(), stop));
        tasks.try_start("spool maintenance", |stop| maintenance::tick(spool.clone(), monitor.clone(), stop));

        let certificate_check = maintenance::watch_next_hop_certificates(monitor.clone(), clock.clone());
        tasks.spawn_cancellable("the next hop certificate check", certificate_check);

        let updater = WatermarkUpdater::new(&delivery, spool.clone(), clock.clone());
        tasks.start("the watermark updater", |stop| {
            updater.run(spool_dir.clone(), snapshot, self.asking.subscribe(), stop)
        });

        if self.setup.is_agent() {
            let intake = intake.clone();
            let spool_dir = spool_dir.clone();
            tasks.start("saving the known series", |stop| async move {
                intake.cardinality().keep_saving(&spool_dir, || intake.full().all(), stop).await
            });
        }

        let replays = delivery.replays.clone();
        tasks.spawn_cancellable("replays", replays.clone().run(spool.clone(), clock.clone()));
        tasks.start("saving the replays", |stop| replays.clone().keep_saving(spool_dir.clone(), stop));

        let carbon_poller = monitor.carbon().clone().keep_polling(clock.clone());
        tasks.spawn_cancellable("the carbon counters", carbon_poller);

        let control_context = Controlled {
            spool,
            intake,
            monitor: monitor.clone(),
            orders: admin_state,
            listen: self.setup.listen.clone(),
            clock,
            replays,
            admin: Mutex::default(),
        };
        // The control socket must be open by the time the HTTP endpoints report that the agent is ready.
        let control_server = control::serve(spool_dir.clone(), control_context);
        tasks.spawn_cancellable("the control socket", control_server);

        (sealing_tasks, tasks)
    }

    /// Starts the jobs that are not running yet, and publishes the current setup to the monitor.
    async fn start_jobs(&mut self) -> Result<()> {
        let Self { setup, parts: context, draining_since_ms, .. } = self;
        let is_draining = draining_since_ms.is_some();

        self.clients.limit(setup.limits);
        context.intake.cardinality().limit(setup.limits.series_per_client);
        context.intake.cardinality().expect_growth(setup.expected_senders.new_series.clone());
        context.intake.producers().set_expected(setup.expected_senders.clone());
        self.clients.fit(setup.files);

        context.neighbours.set(&setup.mesh.neighbours, &setup.mesh.feeds, context.clock.steady());
        context.delivery.watermarks.follow(Arc::clone(&setup.watermarks));
        context.delivery.acks.follow(&setup.mesh.acknowledged);
        context.spool.set_draining(is_draining);
        context.delivery.replays.reconfigure(setup.replays.clone());

        self.monitor.carbon().reconfigure(setup.graphite_webs());
        self.asking.send_replace(setup.asking());
        context.orders.forget_other_links(&setup.link_names()).await;

        let links = self.jobs.start(setup, is_draining, context).await?;

        let users = context.guards.users.clone();
        self.monitor.watch(Watched {
            node: setup.node.clone(),
            links,
            users,
            draining_since_ms: *draining_since_ms,
        });
        self.jobs.forget_removed_links(&context.metrics);
        Ok(())
    }

    /// Builds the backends for the listeners.
    fn backends(&self) -> Backends {
        let setup = &self.setup;
        let Parts { intake, neighbours: peers, delivery, guards: auth, clock, .. } = &self.parts;
        let is_draining = self.draining_since_ms.is_some();

        let settings = stomp::Settings {
            is_draining,
            neighbours: peers.clone(),
            delivery: delivery.clone(),
            ..setup.stomp.clone()
        };
        let surveyor = self.surveys.surveyor(&setup.mesh, &setup.node.name, &setup.client_tls, clock);

        Backends {
            posts: post::Backend {
                users: auth.users.clone(),
                queues: settings.destinations.iter().cloned().collect(),
                intake: intake.clone(),
                is_draining,
                otlp: setup.otlp.clone(),
            },
            stomp: Arc::new(stomp::Backend {
                settings: Arc::new(settings),
                users: auth.users.clone(),
                intake: intake.clone(),
                subscribers: self.jobs.subscribers(setup),
            }),
            guards: auth.clone(),
            surveyor: Arc::new(surveyor),
        }
    }

    /// Starts or cancels a drain. Once the status shows a drain, every accepted metric is in the spool.
    async fn drain(&mut self, draining_since: Option<Wall>, servers: &mut Listening) -> Result<()> {
        if self.draining_since_ms == draining_since {
            return Ok(());
        }

        let was_draining = self.draining_since_ms.is_some();
        let is_draining = draining_since.is_some();
        self.draining_since_ms = draining_since;

        if is_draining && !was_draining {
            servers.drain(self.backends()).await?;
            self.jobs.stop_others(&self.setup, &self.setup, is_draining, &self.parts.spool).await?;
            // Pausing the intake flushes the lines that it still holds.
            drop(self.parts.intake.pause().await);
        } else if was_draining && !is_draining {
            servers.reopen(self.backends()).await?;
        }

        self.start_jobs().await
    }

    /// Applies a newly loaded topology. Nothing changes if the node rejects it.
    async fn reload(
        &mut self,
        mesh: Result<Mesh, String>,
        servers: &mut Listening,
        stop: &CancellationToken,
    ) -> Result<Outcome> {
        let setup = mesh.and_then(|mesh| self.setup.find_in(&mesh).map_err(|error| error.to_string()));
        let mut new_setup = match heap::compact(setup) {
            Ok(new_setup) => new_setup,
            Err(errors) => return Ok(Err(errors)),
        };
        let restart_keys = new_setup.keep_until_restart(&self.setup);

        self.parts.guards =
            match self.parts.guards.reload(Some(&self.setup), &new_setup, &self.parts.clock).await {
                Ok(auth) => auth,
                Err(error) => return Ok(Err(format!("{error:#}"))),
            };

        // The topology is accepted.
        let is_draining = self.draining_since_ms.is_some();
        let running_backlogs =
            self.jobs.stop_others(&self.setup, &new_setup, is_draining, &self.parts.spool).await?;

        if new_setup.rules != self.setup.rules {
            self.rules = Arc::new(Rules::new(&new_setup.rules));
        }

        let mut log_throttle = LogThrottle::default();
        while !self.reroute(&new_setup, &running_backlogs).await? {
            if log_throttle.failed(Instant::now(), NO_ROOM).is_some() {
                tracing::warn!(dir = %new_setup.spool.dir.display(), "{NO_ROOM}");
            }
            if stop.run_until_cancelled(sleep(ROOM_RETRY)).await.is_none() {
                return Ok(Err("not enough free space on the spool disk for the reload".to_owned()));
            }
        }

        let changes = new_setup.differences(&self.setup).join(", ");
        self.setup = new_setup;
        self.start_jobs().await?;
        servers.publish(self.backends());

        let summary = if changes.is_empty() { "nothing for this node" } else { &changes };
        tracing::info!(changed = summary, "topology reloaded");
        Ok(Ok(restart_keys))
    }

    /// Switches the spool and the intake to the links of `new_setup`, between two batches. The `running_backlogs` keep
    /// their leases. Returns false if the spool cannot write right now.
    async fn reroute(&mut self, new_setup: &Setup, running_backlogs: &[String]) -> Result<bool, SpoolClosed> {
        let Parts { intake, spool, .. } = &mut self.parts;
        let paused_intake = intake.pause().await;

        let has_stopped_backlogs = running_backlogs.len() < new_setup.spool.links.len();
        if new_setup.spool != self.setup.spool || has_stopped_backlogs {
            let Some(new_handle) =
                spool.reconfigure(new_setup.spool.clone(), running_backlogs.to_vec()).await?
            else {
                return Ok(false);
            };
            *spool = new_handle;
        }

        let router = new_setup.router.clone().with_rules(Arc::clone(&self.rules));
        paused_intake.resume(router, spool.clone(), new_setup.commit_interval);
        Ok(true)
    }
}
