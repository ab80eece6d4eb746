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
pub(crate) mod auth;
mod competitor_query;
mod context;
pub(crate) mod control;
pub(crate) mod environment;
mod heap;
mod heartbeat;
pub(crate) mod job_spec;
mod jobs;
pub(crate) mod listeners;
mod long_names;
pub(crate) mod maintenance;
pub(crate) mod reload;
pub(crate) mod running;
pub(crate) mod setup;
pub(crate) mod socket_store;
mod systemd;
pub(crate) mod task_group;
#[cfg(test)]
mod tls_tests;
pub(crate) mod watermark_file;
pub(crate) mod watermark_task;

use rustix::fs::Mode;
use rustix::process::umask;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use access::clients::bind;
use anyhow::{Context, Result};
use forwarder::Clock;
use metrics::NodeMetrics;
use pipeline::ingest::BucketWriter;
use spool::{Spool, SpoolClosedError, SpoolHandle, SpoolOpenError, SpoolReadError, has_database};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use topology::Mesh;

use self::admin::AdminStateStore;
use self::auth::ListenerAuth;
use self::context::NodeContext;
use self::control::ControlSocketContext;
use self::environment::NodeEnvironment;
use self::listeners::{BoundSockets, NodeServers};
use self::reload::TopologyReloader;
use self::running::RunningNode;
use self::setup::NodeSetup;
use self::socket_store::SocketStore;
use self::task_group::TaskGroup;
use self::watermark_file::WatermarkFile;
use self::watermark_task::WatermarkTask;

/// How long startup waits for another process to release the spool lock.
const SPOOL_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry interval for the spool lock.
const SPOOL_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a node until `stop`, then stops its components in order. After an error the process must exit.
pub(crate) async fn run(
    setup: NodeSetup,
    clock: Clock,
    reloads: TopologyReloader,
    mut store: SocketStore,
    stop: CancellationToken,
) -> Result<()> {
    // Metrics reveal a lot about a host, so other users must not read the node's files.
    umask(umask(Mode::RWXO) | Mode::RWXO);

    let setup = heap::reallocate_and_trim(setup);
    let admin_state = if setup.is_agent() {
        AdminStateStore::load(&setup.spool.dir)
    } else {
        AdminStateStore::default()
    };
    let is_draining = admin_state.subscribe().borrow().is_draining();

    // The kernel queues the senders from here on. Address and certificate errors must also be detected before the spool
    // is opened.
    let sockets = BoundSockets::open_all(&mut store, &setup.listen, is_draining).await?;
    let previous_setup = None;
    let auth = ListenerAuth::disabled()
        .reload(previous_setup, &setup, &clock)
        .await?;

    let metrics = Arc::new(NodeMetrics::new()?);
    let is_new_spool = !has_database(&setup.spool.dir);
    let (spool, thread) = SpoolHandle::new(
        open_spool(&setup, &clock).await?,
        pipeline::count_commits_in(&metrics),
        clock.clone(),
    );
    if is_new_spool && !setup.spool.links.is_empty() {
        watermark_file::record_spool_creation(&setup.spool.dir, clock.now()).await;
    }

    let thread_exit = thread.spawn().context("cannot start the spool thread")?;
    let dir = setup.spool.dir.display().to_string();
    let mut spool_tasks = TaskGroup::default();
    spool_tasks.spawn_fallible("the spool", |stop| {
        maintenance::supervise_spool_thread(spool.clone(), thread_exit, dir, stop)
    });

    let node =
        RunningNode::new(setup, NodeEnvironment::of_this_host(clock), auth, admin_state, spool, metrics)
            .await?;
    let result = tokio::select! {
        biased;
        error = task_group::wait_for_any_exit([&mut spool_tasks]) => return Err(error),
        result = node.serve(sockets, store, reloads, stop) => result,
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

/// systemd provides the files in this directory only to their unit, and only while it runs.
pub(crate) const SYSTEMD_CREDENTIALS_DIR: &str = "/run/credentials";

/// Fails if the settings would keep the node from starting on this host. An earlier process may still hold the ports and
/// the spool, so they are not opened.
pub(crate) async fn check_startup(mut setup: NodeSetup) -> Result<()> {
    for &(key, address) in &setup.listen.ports {
        bind::check_local_address(key.config_key(), address)?;
    }

    // Only the main process of a unit can be sure to see its systemd credentials.
    let is_hidden = |path: &Path| path.starts_with(SYSTEMD_CREDENTIALS_DIR) && File::open(path).is_err();
    setup.tls.take_if(|tls| {
        is_hidden(&tls.identity.cert)
            || is_hidden(&tls.identity.key)
            || tls.client_ca.as_deref().is_some_and(is_hidden)
    });

    let previous_setup = None;
    ListenerAuth::disabled()
        .reload(previous_setup, &setup, &Clock::system())
        .await?;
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
    /// Starts all tasks, handles reloads and drains until `stop`, then stops the tasks.
    async fn serve(
        mut self,
        sockets: Vec<BoundSockets>,
        mut store: SocketStore,
        mut reloads: TopologyReloader,
        stop: CancellationToken,
    ) -> Result<()> {
        reloads.report_active_topology(&self.monitor);

        let (saved_watermarks, bucket_writer) = self.start(store.take_watches()).await?;
        self.start_monitoring();
        self.start_maintenance(saved_watermarks, bucket_writer);
        let mut servers = NodeServers::start(
            sockets,
            store,
            self.build_backends(),
            &self.setup,
            &self.clients,
            &self.monitor,
            &self.context,
        );

        systemd::notify_ready();
        tracing::info!("ready");

        let mut desired_state = self.context.admin_state.subscribe();
        loop {
            let event = tokio::select! {
                biased;
                error = self.wait_for_failure() => return Err(error),
                error = task_group::wait_for_any_exit(servers.task_groups()) => return Err(error),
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
                    let setup = mesh
                        .and_then(|mesh| self.setup.rebuild_from(&mesh).map_err(|error| error.to_string()));
                    let outcome = match heap::reallocate_and_trim(setup) {
                        Ok(setup) => {
                            self.reload(setup, |backends| servers.switch_backends(backends), &stop)
                                .await?
                        }
                        Err(errors) => Err(errors),
                    };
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
        // The links may wait seconds for their receipts, and the listeners accept metrics in the meantime.
        self.stop_jobs().await?;
        servers.shut_down_inputs(&self.context.delivery.replays).await?;
        self.stop_tasks().await?;
        servers.shut_down_status().await
    }

    /// Starts the tasks that a simulation replaces or omits.
    fn start_maintenance(&mut self, saved_watermarks: WatermarkFile, bucket_writer: BucketWriter) {
        let NodeContext { spool, intake, admin_state, clock, delivery, .. } = self.context.clone();
        let monitor = &self.monitor;
        let spool_dir = &self.setup.spool.dir;

        self.sealing_tasks.spawn_fallible("aggregation", |stop| async move {
            stop.run_until_cancelled(bucket_writer.run()).await.transpose()?;
            Ok(())
        });

        let tasks = &mut self.maintenance_tasks;
        tasks.spawn("the topology watcher", |stop| {
            maintenance::watch_topology_fingerprint(monitor.clone(), stop)
        });
        let certificate_check = maintenance::watch_next_hop_certificates(monitor.clone(), clock.clone());
        tasks.spawn_cancellable("the next hop certificate check", certificate_check);
        let listeners = self.setup.listen.ports.iter().map(|&(_, address)| address).collect();
        let loop_check = maintenance::watch_for_links_to_self(monitor.clone(), listeners, intake.clone());
        tasks.spawn_cancellable("the loop check", loop_check);

        if self.setup.is_agent()
            && !self.setup.is_demo
            && let Some(file_system) = spool::memory_file_system(spool_dir)
        {
            monitor.set_memory_file_system(file_system);
        }

        let watermark_task = WatermarkTask::new(&self.context, monitor.clone());
        tasks.spawn("the watermark updater", |stop| {
            watermark_task.run(
                spool_dir.clone(),
                saved_watermarks,
                self.context.peer_query_config.subscribe(),
                stop,
            )
        });

        if self.setup.is_agent() {
            let intake = intake.clone();
            let spool_dir = spool_dir.clone();
            tasks.spawn("saving the known series", |stop| async move {
                intake
                    .cardinality()
                    .save_periodically(&spool_dir, || intake.full_queues().are_all_full(), stop)
                    .await
            });
        }

        let control_context = ControlSocketContext {
            spool,
            intake,
            monitor: monitor.clone(),
            admin_state,
            listen: self.setup.listen.clone(),
            clock,
            replays: delivery.replays,
            admin_lock: Mutex::default(),
        };
        // The control socket must be open by the time the HTTP endpoints report that the agent is ready.
        let control_server = control::serve_control_socket(spool_dir.clone(), control_context);
        tasks.spawn_cancellable("the control socket", control_server);
    }
}
