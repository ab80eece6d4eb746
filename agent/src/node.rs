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
    let orders = if setup.is_agent() { Orders::read(&setup.spool.dir).await } else { Orders::default() };
    let is_draining = orders.wanted().borrow().is_draining();
    // Address and certificate errors must be detected before the spool is opened.
    let sockets = Sockets::bind_all(&setup.listen, is_draining).await?;
    let guards = Guards::none().reload(None, &setup, &clock).await?;
    let metrics = Arc::new(Metrics::new()?);
    let is_new_spool = !has_database(&setup.spool.dir);
    let (spool, thread) =
        SpoolHandle::new(open_spool(&setup, &clock).await?, Arc::clone(&metrics), clock.clone());
    if is_new_spool && !setup.spool.links.is_empty() {
        watermark_updater::note_new_spool(&setup.spool.dir, clock.now()).await;
    }
    let ended = thread.spawn().context("cannot start the spool thread")?;
    let dir = setup.spool.dir.display().to_string();
    let mut storing = TaskGroup::default();
    let closing = |stop| maintenance::close_spool(spool.clone(), ended, dir, stop);
    storing.try_start("the spool", closing);

    let node = Node::new(setup, guards, orders, spool, metrics, clock).await?;
    let served = tokio::select! {
        biased;
        error = task_group::first_end([&mut storing]) => return Err(error),
        served = node.serve(sockets, reloads, stop) => served,
    };
    // If the spool has closed, its thread returns the underlying error.
    if served.as_ref().err().is_none_or(is_spool_closed) {
        storing.finish().await?;
    }
    served.inspect(|()| tracing::info!("stopped"))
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
            opened => return opened,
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

impl Node {
    async fn new(
        setup: Setup,
        guards: Guards,
        orders: Orders,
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
            Err(SpoolReadError::Closed(closed)) => return Err(closed.into()),
        };
        intake.cardinality().load(&setup.spool.dir, has_accepted && setup.is_agent(), clock.read()).await;
        if setup.expects_new_series {
            intake.cardinality().start_learning(clock.read());
        }
        let clients = Clients::new(setup.limits);
        let neighbours = Neighbours::none();
        let delivery = DeliveryState::default();
        let monitor = Monitor::new(
            setup.node.clone(),
            intake.clone(),
            spool.clone(),
            clients.clone(),
            neighbours.clone(),
            delivery.clone(),
            clock.clone(),
        )?;
        let draining_since_ms = orders.wanted().borrow().draining_since_ms;
        Ok(Self {
            jobs: Jobs::new(&setup).await,
            parts: Parts { clock, metrics, spool, intake, neighbours, delivery, guards, orders },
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
        let saved = watermark_updater::read(&self.setup.spool.dir).await;
        let watermark_tracker = &self.parts.delivery.watermarks;
        watermark_tracker.follow(Arc::clone(&self.setup.watermarks));
        watermark_tracker.restore(saved.clone(), self.parts.clock.now());

        let replays = &self.parts.delivery.replays;
        replays.reconfigure(self.setup.replays.clone());
        replays.restore(ReplayState::load(&self.setup.spool.dir), boot_id(), self.parts.clock.now());

        self.start_jobs().await?;
        let (mut sealing, mut maintenance) = self.start_maintenance(saved);
        let mut listening = Listening::start(
            sockets,
            self.backends(),
            &self.setup,
            &self.clients,
            &self.monitor,
            &self.parts.clock,
        );
        systemd::ready();
        tracing::info!("ready");
        let mut orders = self.parts.orders.wanted();
        loop {
            let tasks = self.jobs.tasks().chain(listening.tasks()).chain([&mut sealing, &mut maintenance]);
            let loaded = tokio::select! {
                biased;
                error = task_group::first_end(tasks) => return Err(error),
                () = stop.cancelled() => break,
                loaded = reloads.next() => Some(loaded),
                Ok(()) = orders.changed() => None,
            };
            let Some((file, mesh)) = loaded else {
                let since_ms = orders.borrow_and_update().draining_since_ms;
                self.drain(since_ms, &mut listening).await?;
                continue;
            };
            systemd::reloading();
            let outcome = self.reload(mesh, &mut listening, &stop).await?;
            if outcome.is_ok() {
                reloads.show_in(&self.monitor);
            }
            self.monitor.reloaded(reload::report(outcome, file, self.parts.clock.now()));
            systemd::ready();
        }
        systemd::stopping();
        // The listeners finish processing the data they have received, and the links wait for outstanding receipts.
        let pages = listening.finish_inputs().await?;
        // Before the links stop, flush the lines that are still waiting for a group commit or a tick.
        drop(self.parts.intake.pause().await);
        self.parts.spool.flush().await?;
        self.jobs.finish().await?;
        sealing.finish().await?;
        maintenance.finish().await?;
        pages.finish().await
    }

    /// Starts the tasks that survive reloads. Returns one group for the intake, and one for the spool, monitor and
    /// control socket.
    fn start_maintenance(&self, saved: Saved) -> (TaskGroup, TaskGroup) {
        let Parts { spool, intake, orders, clock, delivery, .. } = self.parts.clone();
        let mut sealing = TaskGroup::default();
        let sealer = intake.clone();
        sealing.start("batch sealing", |stop| async move { sealer.keep_sealing(stop).await });
        let monitor = || self.monitor.clone();
        let mut maintenance = TaskGroup::default();
        maintenance.start("problem reporting", |stop| maintenance::tell_problems(monitor(), stop));
        maintenance.start("the topology watcher", |stop| maintenance::watch_topology(monitor(), stop));
        maintenance.try_start("spool maintenance", |stop| maintenance::tick(spool.clone(), monitor(), stop));
        let certificates = maintenance::watch_next_hop_certificates(monitor(), clock.clone());
        maintenance.start("the next hop certificate check", |stop| async move {
            _ = stop.run_until_cancelled(certificates).await
        });
        let updater = WatermarkUpdater::new(&delivery, spool.clone(), clock.clone());
        maintenance.start("the watermark updater", |stop| {
            updater.run(self.setup.spool.dir.clone(), saved, self.asking.subscribe(), stop)
        });
        if self.setup.is_agent() {
            let (counting, dir) = (intake.clone(), self.setup.spool.dir.clone());
            maintenance.start("saving the known series", |stop| async move {
                counting.cardinality().keep_saving(&dir, || counting.full().all(), stop).await
            });
        }

        let replays = delivery.replays.clone();
        let replaying = replays.clone().run(spool.clone(), clock.clone());
        maintenance.start("replays", |stop| async move { _ = stop.run_until_cancelled(replaying).await });
        maintenance.start("saving the replays", |stop| {
            replays.clone().keep_saving(self.setup.spool.dir.clone(), stop)
        });

        let polling = self.monitor.carbon().clone().keep_polling(clock.clone());
        maintenance
            .start("the carbon counters", |stop| async move { _ = stop.run_until_cancelled(polling).await });

        let agent = Controlled {
            spool,
            intake,
            monitor: monitor(),
            orders,
            listen: self.setup.listen.clone(),
            clock,
            replays,
            admin: Mutex::default(),
        };
        // The control socket must be open by the time the HTTP endpoints report that the agent is ready.
        let control = control::serve(self.setup.spool.dir.clone(), agent);
        maintenance
            .start("the control socket", |stop| async move { _ = stop.run_until_cancelled(control).await });
        (sealing, maintenance)
    }

    /// Starts the jobs that are not running yet, and publishes the current setup to the monitor.
    async fn start_jobs(&mut self) -> Result<()> {
        let Self { setup, parts, draining_since_ms, .. } = self;
        self.clients.limit(setup.limits);
        parts.intake.cardinality().limit(setup.limits.series_per_client);
        parts.intake.cardinality().expect_growth(setup.expected_senders.new_series.clone());
        parts.intake.producers().set_expected(setup.expected_senders.clone());
        self.clients.fit(setup.files);
        parts.neighbours.set(&setup.mesh.neighbours, &setup.mesh.feeds, parts.clock.steady());
        parts.delivery.watermarks.follow(Arc::clone(&setup.watermarks));
        parts.delivery.acks.follow(&setup.mesh.acknowledged);
        parts.spool.set_draining(draining_since_ms.is_some());
        parts.delivery.replays.reconfigure(setup.replays.clone());
        self.monitor.carbon().reconfigure(setup.graphite_webs());
        self.asking.send_replace(setup.asking());
        parts.orders.forget_other_links(&setup.link_names()).await;
        let links = self.jobs.start(setup, draining_since_ms.is_some(), parts).await?;
        let users = parts.guards.users.clone();
        self.monitor.watch(Watched {
            node: setup.node.clone(),
            links,
            users,
            draining_since_ms: *draining_since_ms,
        });
        self.jobs.forget_removed_links(&parts.metrics);
        Ok(())
    }

    /// Builds the backends for the listeners.
    fn backends(&self) -> Backends {
        let Self { setup, parts: Parts { intake, neighbours, delivery, guards, clock, .. }, .. } = self;
        let is_draining = self.draining_since_ms.is_some();
        let settings = stomp::Settings {
            is_draining,
            neighbours: neighbours.clone(),
            delivery: delivery.clone(),
            ..setup.stomp.clone()
        };
        Backends {
            posts: post::Backend {
                users: guards.users.clone(),
                queues: settings.destinations.iter().cloned().collect(),
                intake: intake.clone(),
                is_draining,
                otlp: setup.otlp.clone(),
            },
            stomp: Arc::new(stomp::Backend {
                settings: Arc::new(settings),
                users: guards.users.clone(),
                intake: intake.clone(),
                subscribers: self.jobs.subscribers(setup),
            }),
            guards: guards.clone(),
            surveyor: Arc::new(self.surveys.surveyor(
                &setup.mesh,
                &setup.node.name,
                &setup.client_tls,
                clock,
            )),
        }
    }

    /// Starts or cancels a drain. Once the status shows a drain, every accepted metric is in the spool.
    async fn drain(&mut self, since_ms: Option<Wall>, listening: &mut Listening) -> Result<()> {
        let before = std::mem::replace(&mut self.draining_since_ms, since_ms);
        match (before, since_ms) {
            _ if before == since_ms => return Ok(()),
            (None, Some(_)) => {
                listening.drain(self.backends()).await?;
                self.jobs.stop_others(&self.setup, &self.setup, true, &self.parts.spool).await?;
                drop(self.parts.intake.pause().await);
            }
            (Some(_), None) => listening.reopen(self.backends()).await?,
            _ => {}
        }
        self.start_jobs().await
    }

    /// Applies the `loaded` topology. Nothing changes if the node rejects it.
    async fn reload(
        &mut self,
        loaded: Result<Mesh, String>,
        listening: &mut Listening,
        stop: &CancellationToken,
    ) -> Result<Outcome> {
        let found = loaded.and_then(|mesh| self.setup.find_in(&mesh).map_err(|missing| missing.to_string()));
        let mut new = match heap::compact(found) {
            Ok(new) => new,
            Err(faults) => return Ok(Err(faults)),
        };
        let after_restart = new.keep_until_restart(&self.setup);
        self.parts.guards = match self.parts.guards.reload(Some(&self.setup), &new, &self.parts.clock).await {
            Ok(guards) => guards,
            Err(error) => return Ok(Err(format!("{error:#}"))),
        };
        let running = self
            .jobs
            .stop_others(&self.setup, &new, self.draining_since_ms.is_some(), &self.parts.spool)
            .await?;
        if new.rules != self.setup.rules {
            self.rules = Arc::new(Rules::new(&new.rules));
        }
        let mut warnings = LogThrottle::default();
        while !self.reroute(&new, &running).await? {
            if warnings.failed(Instant::now(), NO_ROOM).is_some() {
                tracing::warn!(dir = %new.spool.dir.display(), "{NO_ROOM}");
            }
            if stop.run_until_cancelled(sleep(ROOM_RETRY)).await.is_none() {
                return Ok(Err("not enough free space on the spool disk for the reload".to_owned()));
            }
        }
        let changed = new.differences(&self.setup).join(", ");
        self.setup = new;
        self.start_jobs().await?;
        listening.publish(self.backends());
        let changed = if changed.is_empty() { "nothing for this node" } else { &changed };
        tracing::info!(changed, "topology reloaded");
        Ok(Ok(after_restart))
    }

    /// Switches the spool and the intake to the links of `new`, between two batches. The backlogs in `running` keep
    /// their leases. Returns false if the spool cannot write right now.
    async fn reroute(&mut self, new: &Setup, running: &[String]) -> Result<bool, SpoolClosed> {
        let Parts { intake, spool, .. } = &mut self.parts;
        let paused = intake.pause().await;
        if new.spool != self.setup.spool || running.len() < new.spool.links.len() {
            let Some(reconfigured) = spool.reconfigure(new.spool.clone(), running.to_vec()).await? else {
                return Ok(false);
            };
            *spool = reconfigured;
        }
        paused.resume(
            new.router.clone().with_rules(Arc::clone(&self.rules)),
            spool.clone(),
            new.commit_interval,
        );
        Ok(true)
    }
}
