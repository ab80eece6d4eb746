//! Runs a node. When its topology changes, everything behind its listeners stops and starts again.
//!
//! The listeners and their connections stay. The links stop first, and wait for the receipts of the batches in
//! flight. Meanwhile the node still takes metrics. Then its producers wait a moment, until the other parts have
//! stopped and all of them run again. If they cannot start with the new topology, they start with the old one. A drain
//! restarts them in the same way (see `steering`).

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::Clock;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::model::{Agent, Consumer, MeshView};
use topology::{Faults, Mesh, NoSuchNode, Topology};

use crate::node::heap;
use crate::node::systemd;
use crate::node::task_group;
use crate::node::task_group::TaskGroup;
use crate::node::{GuardSettings, Guards};
use crate::spool::SpoolHandle;
use crate::status::StaleTopology;
use crate::status::memory::Memory;

/// How often an order is tried again while the spool has no file.
const RETRY: Duration = Duration::from_secs(1);

/// Tells a node when to load its topology again, and loads it.
#[derive(Debug)]
pub(crate) struct Reloads(Option<(PathBuf, Signal)>);

impl Reloads {
    /// The node keeps its topology.
    #[cfg(any(test, feature = "demo"))]
    pub(crate) fn never() -> Self {
        Self(None)
    }

    /// The node loads `topology` after each SIGHUP. Several signals during a reload count as one.
    pub(crate) fn on_hangup(topology: &Path) -> io::Result<Self> {
        Ok(Self(Some((topology.to_owned(), signal(SignalKind::hangup())?))))
    }

    /// Waits for the next signal. Returns the file, and what it holds. Cancel-safe.
    async fn next(&mut self) -> (PathBuf, Result<Mesh, Faults>) {
        let Some((topology, hangup)) = &mut self.0 else { return pending().await };
        hangup.recv().await;
        (topology.clone(), Topology::load(topology))
    }
}

/// A node as its topology describes it.
#[derive(Debug, Clone)]
pub(crate) struct NodeTopology<E> {
    pub mesh: MeshView,
    /// The node's own entry.
    pub entry: E,
}

impl NodeTopology<Agent> {
    /// Takes from `mesh` what the agent `name` needs.
    pub(crate) fn of_agent(mesh: &Mesh, name: &str) -> Result<Self, NoSuchNode> {
        Ok(Self { entry: mesh.agent(name)?.clone(), mesh: mesh.view(name) })
    }
}

impl NodeTopology<Consumer> {
    /// Takes from `mesh` what the consumer `name` needs.
    pub(crate) fn of_consumer(mesh: &Mesh, name: &str) -> Result<Self, NoSuchNode> {
        Ok(Self { entry: mesh.consumer(name)?.clone(), mesh: mesh.view(name) })
    }
}

/// The parts behind the listeners of a node.
pub(crate) struct Running {
    /// In the order in which they stop.
    pub parts: Vec<TaskGroup>,
    pub spool: SpoolHandle,
}

/// The topology in use, and what protects the listeners.
struct Present<E> {
    topology: NodeTopology<E>,
    guards: Guards,
}

/// A node that can go on with another topology.
pub(crate) trait Reloadable: Sync {
    /// Its entry in the topology.
    type Entry: Clone + Send + Sync;

    /// Tells the time.
    fn clock(&self) -> &Clock;

    /// Everything that outlives a reload.
    fn memory(&self) -> &Memory;

    /// Completes while an operator's order waits for the next [`Self::start`]. Cancel-safe.
    fn steered(&self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// Finds this node's part of the mesh.
    fn find(&self, mesh: &Mesh) -> Result<NodeTopology<Self::Entry>, NoSuchNode>;

    /// Returns the settings that protect the listeners.
    fn guards(entry: &Self::Entry) -> GuardSettings<'_>;

    /// Gives `new` the settings of `old` that only a restart can change. Returns their keys, if they differ.
    fn keep(old: &Self::Entry, new: &mut Self::Entry) -> Vec<&'static str>;

    /// Says in a few words what differs for this node.
    fn differences(old: &NodeTopology<Self::Entry>, new: &NodeTopology<Self::Entry>) -> Vec<String>;

    /// Starts everything behind the listeners.
    fn start(
        &self,
        topology: &NodeTopology<Self::Entry>,
        guards: &Guards,
    ) -> impl Future<Output = Result<Running>> + Send;
}

/// Runs `node` until `stop`, and reloads its topology when `reloads` says so. `producers` has the listeners for
/// metrics, and `pages` those for HTTP. They outlive a reload.
pub(crate) async fn run<N: Reloadable>(
    node: N,
    topology: NodeTopology<N::Entry>,
    [mut producers, mut pages]: [TaskGroup; 2],
    mut reloads: Reloads,
    stop: CancellationToken,
) -> Result<()> {
    let topology = heap::compact(topology);
    let guards = N::guards(&topology.entry);
    let guards = Guards::none().go_on(GuardSettings::default(), guards, node.clock()).await?;
    let mut running = node.start(&topology, &guards).await?;
    let mut present = Present { topology, guards };
    systemd::ready();
    tracing::info!("ready");
    loop {
        let groups = running.parts.iter_mut().chain([&mut producers, &mut pages]);
        let loaded = tokio::select! {
            biased;
            error = task_group::first_end(groups) => return Err(error),
            () = stop.cancelled() => break,
            loaded = reloads.next() => Some(loaded),
            () = node.steered() => None,
        };
        let Some((file, loaded)) = loaded else {
            running = restart(&node, running, &present).await?;
            continue;
        };
        systemd::reloading();
        let loaded = loaded.map_err(|faults| faults.to_string());
        let found = loaded.and_then(|mesh| node.find(&mesh).map_err(|missing| missing.to_string()));
        let outcome;
        (running, outcome) = match heap::compact(found) {
            Ok(new) => reload(&node, running, &mut present, new).await?,
            Err(faults) => (running, Err(faults)),
        };
        node.memory().reloaded(report(outcome, file, node.clock().now_ms()));
        systemd::ready();
    }
    systemd::stopping();
    producers.finish().await?;
    task_group::finish(running.parts).await?;
    pages.finish().await?;
    tracing::info!("stopped");
    Ok(())
}

/// How a reload ended: with the changed keys that need a restart, or with the faults for which it was refused.
type Outcome = Result<Vec<&'static str>, String>;

/// Logs and returns why the node does not use all of `file`.
fn report(outcome: Outcome, file: PathBuf, since_ms: i64) -> Option<StaleTopology> {
    let stale = StaleTopology { file, since_ms, ..StaleTopology::default() };
    match outcome {
        Ok(keys) if keys.is_empty() => None,
        Ok(keys) => {
            tracing::warn!(
                keys = keys.join(", "),
                "some changes need a restart; until then the old settings stay in use"
            );
            Some(StaleTopology { after_restart: keys.into_iter().map(str::to_owned).collect(), ..stale })
        }
        Err(faults) => {
            faults.lines().for_each(|fault| tracing::error!("{fault}"));
            tracing::error!("the changed topology is refused, and the old one stays in use");
            Some(StaleTopology { fault: Some(faults.lines().next().unwrap_or_default().to_owned()), ..stale })
        }
    }
}

/// Whether the spool may close. If somebody has deleted its file, it would lose its backlog.
async fn may_close(running: &Running, clock: &Clock) -> bool {
    let now_ms = clock.now_ms();
    matches!(running.spool.read(move |spool| spool.has_file(now_ms)).await, Ok(Ok(true)))
}

/// Starts everything behind the listeners again, with the same topology.
async fn restart<N: Reloadable>(node: &N, running: Running, present: &Present<N::Entry>) -> Result<Running> {
    if !may_close(&running, node.clock()).await {
        sleep(RETRY).await;
        return Ok(running);
    }
    drop(running.spool);
    task_group::finish(running.parts).await?;
    node.start(&present.topology, &present.guards).await
}

/// Exchanges everything behind the listeners.
async fn reload<N: Reloadable>(
    node: &N,
    running: Running,
    present: &mut Present<N::Entry>,
    mut new: NodeTopology<N::Entry>,
) -> Result<(Running, Outcome)> {
    let old = &present.topology;
    let after_restart = N::keep(&old.entry, &mut new.entry);
    let changed = N::differences(old, &new).join(", ");
    // A fault in a file of the guards is found before anything stops.
    let guards = present.guards.go_on(N::guards(&old.entry), N::guards(&new.entry), node.clock()).await;
    let guards = match guards {
        Ok(guards) => guards,
        Err(error) => return Ok((running, Err(format!("{error:#}")))),
    };
    if !may_close(&running, node.clock()).await {
        let fault = "the spool's file was deleted, and cannot be written again: make room on its disk, then reload again";
        return Ok((running, Err(fault.to_owned())));
    }
    drop(running.spool);
    task_group::finish(running.parts).await?;
    let running = match node.start(&new, &guards).await {
        Ok(running) => running,
        Err(error) => {
            let running = node.start(old, &present.guards).await;
            let running = running.context("cannot start again with the old topology")?;
            return Ok((running, Err(format!("{error:#}"))));
        }
    };
    *present = Present { topology: new, guards };
    let changed = if changed.is_empty() { "nothing for this node" } else { &changed };
    tracing::info!(changed, "the topology is reloaded");
    Ok((running, Ok(after_restart)))
}
