//! Runs a node. When its topology changes, everything behind its listeners stops and starts again.
//!
//! The listeners and their connections stay. The links stop first, and wait for the receipts of the batches in
//! flight. Meanwhile the node still takes metrics. Then its producers wait a moment, until the other parts have
//! stopped and all of them run again. If they cannot start with the new topology, they start with the old one.

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use forwarder::Clock;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use topology::model::{Agent, Consumer, MeshView};
use topology::{Faults, Mesh, NoSuchNode, Topology};

use crate::metrics::Metrics;
use crate::node::heap;
use crate::node::systemd;
use crate::node::task_group;
use crate::node::task_group::TaskGroup;
use crate::node::{GuardSettings, Guards};
use crate::spool::SpoolHandle;

/// Tells a node when to load its topology again, and loads it.
#[derive(Debug)]
pub(crate) struct Reloads(Option<(PathBuf, Signal)>);

impl Reloads {
    /// The node keeps its topology.
    pub(crate) fn never() -> Self {
        Self(None)
    }

    /// The node loads `topology` after each SIGHUP. Several signals during a reload count as one.
    pub(crate) fn on_hangup(topology: &Path) -> io::Result<Self> {
        Ok(Self(Some((topology.to_owned(), signal(SignalKind::hangup())?))))
    }

    /// Waits for the next signal. Cancel-safe.
    async fn next(&mut self) -> Result<Mesh, Faults> {
        let Some((topology, hangup)) = &mut self.0 else { return pending().await };
        hangup.recv().await;
        Topology::load(topology)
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
    pub metrics: Arc<Metrics>,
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
            loaded = reloads.next() => loaded,
        };
        systemd::reloading();
        let loaded = loaded.map_err(|faults| faults.to_string());
        let found = loaded.and_then(|mesh| node.find(&mesh).map_err(|missing| missing.to_string()));
        match heap::compact(found) {
            Ok(new) => running = reload(&node, running, &mut present, new).await?,
            Err(faults) => refuse(&running.metrics, &faults),
        }
        systemd::ready();
    }
    systemd::stopping();
    producers.finish().await?;
    task_group::finish(running.parts).await?;
    pages.finish().await?;
    tracing::info!("stopped");
    Ok(())
}

/// Logs why a topology cannot be used.
fn refuse(metrics: &Metrics, faults: &str) {
    metrics.topology_stale(true);
    faults.lines().for_each(|fault| tracing::error!("{fault}"));
    tracing::error!("the changed topology is refused, and the old one stays in use");
}

/// Exchanges everything behind the listeners.
async fn reload<N: Reloadable>(
    node: &N,
    running: Running,
    present: &mut Present<N::Entry>,
    mut new: NodeTopology<N::Entry>,
) -> Result<Running> {
    let old = &present.topology;
    let after_restart = N::keep(&old.entry, &mut new.entry);
    let changed = N::differences(old, &new).join(", ");
    // A fault in a file of the guards is found before anything stops.
    let guards = present.guards.go_on(N::guards(&old.entry), N::guards(&new.entry), node.clock()).await;
    let guards = match guards {
        Ok(guards) => guards,
        Err(error) => {
            refuse(&running.metrics, &format!("{error:#}"));
            return Ok(running);
        }
    };
    let now_ms = node.clock().now_ms();
    if !matches!(running.spool.read(move |spool| spool.has_file(now_ms)).await, Ok(Ok(true))) {
        refuse(
            &running.metrics,
            "the spool's file was deleted, and cannot be written again: make room on its disk, then reload again",
        );
        return Ok(running);
    }
    drop(running.spool);
    task_group::finish(running.parts).await?;
    let running = match node.start(&new, &guards).await {
        Ok(running) => running,
        Err(error) => {
            let running = node.start(old, &present.guards).await;
            let running = running.context("cannot start again with the old topology")?;
            refuse(&running.metrics, &format!("{error:#}"));
            return Ok(running);
        }
    };
    *present = Present { topology: new, guards };
    running.metrics.topology_stale(!after_restart.is_empty());
    let changed = if changed.is_empty() { "nothing for this node" } else { &changed };
    tracing::info!(changed, "the topology is reloaded");
    if !after_restart.is_empty() {
        let keys = after_restart.join(", ");
        tracing::warn!(keys, "some changes need a restart; until then the old settings stay in use");
    }
    Ok(running)
}
