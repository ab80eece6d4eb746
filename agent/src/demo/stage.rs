//! Runs the mesh of the demo. It starts and stops the parts in order, and offers the controls.
//!
//! The agents, the consumer and the topology are those of the product. Graphite is a stand-in. The link from
//! us-east to eu leads through a proxy that can be cut.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use forwarder::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use topology::Mesh;

use crate::demo::graphite;
use crate::demo::ledger::Ledger;
use crate::demo::link::DemoLink;
use crate::demo::poller::{DemoSnapshot, Poller};
use crate::demo::producers::Producers;
use crate::demo::sockets::{AgentPorts, CONSUMER, DMZ, DemoSockets, EU, NodePorts, US};
use crate::demo::verdict::DemoVerdict;
use crate::node::reload::Reloads;
use crate::node::setup::Setup;
use crate::node::task_group::TaskGroup;
use crate::node::{self, task_group};

/// One in this many metrics comes from the DMZ.
pub(super) const DMZ_PART: u32 = 10;

/// The state that the parts of the demo share. Clones refer to the same state.
#[derive(Clone)]
pub(super) struct DemoState {
    pub(super) clock: Clock,
    pub(super) link: DemoLink,
    /// The metrics that us-east and dmz-web have receipted.
    pub(super) accepted: Ledger,
    /// The metrics that have reached Graphite.
    pub(super) arrived: Ledger,
}

/// The controls of the demo, and its latest state.
pub(crate) struct Controls {
    /// The link between the regions.
    pub(crate) link: DemoLink,
    /// The latest state of the demo.
    pub(crate) seen: watch::Receiver<DemoSnapshot>,
    /// Stops the producers when it is cancelled.
    pub(crate) enough: CancellationToken,
    /// The HTTP address of us-east.
    pub(crate) http: SocketAddr,
    /// The accepted metrics. A test adds one that never arrives.
    #[cfg(test)]
    pub(crate) accepted: Ledger,
}

/// Starts the mesh with `rate` metrics per second, runs `play`, and stops the mesh in order. Returns whether
/// every metric has arrived.
pub(crate) async fn run(
    rate: u32,
    play: impl AsyncFnOnce(&mut Controls) -> Result<()>,
) -> Result<DemoVerdict> {
    let dir = tempfile::Builder::new().prefix("packetboat-demo-").tempdir();
    let dir = dir.context("cannot make a directory for the demo's spools; TMPDIR names another place")?;
    let sockets = DemoSockets::find().await.context("cannot listen on loopback")?;
    let mesh = Arc::new(sockets.mesh(dir.path())?);
    let state = DemoState {
        clock: Clock::system(),
        link: DemoLink::new(),
        accepted: Ledger::default(),
        arrived: Ledger::default(),
    };
    let (stages, ports) = start(sockets, &mesh, dir.path(), &state)?;
    let stop = CancellationToken::new();
    let playing = async {
        perform(rate, &mesh, &ports, &state, play).await?;
        stop.cancel();
        Ok(())
    };
    tokio::try_join!(task_group::run(stages, &stop), playing)?;
    Ok(DemoVerdict::of(&state.accepted, &state.arrived))
}

/// Starts all parts except the producers. The groups are in the order in which they stop: a node that dials
/// stops before the node that it dials.
fn start(
    sockets: DemoSockets,
    mesh: &Arc<Mesh>,
    dir: &Path,
    state: &DemoState,
) -> Result<([TaskGroup; 4], NodePorts)> {
    let DemoState { clock, link, arrived, .. } = state.clone();
    let upstream = sockets.nodes.eu.stomp.address();
    let (mut dialling, mut eu, mut dmz, mut rest) =
        (TaskGroup::default(), TaskGroup::default(), TaskGroup::default(), TaskGroup::default());
    rest.try_start("the demo's Graphite", |stop| graphite::serve(sockets.graphite, arrived, stop));
    rest.try_start("the demo's link", |stop| link.serve(sockets.link, upstream, stop));
    for (stage, name) in [(&mut dialling, US), (&mut eu, EU), (&mut dmz, DMZ)] {
        let (mesh, clock) = (Arc::clone(mesh), clock.clone());
        stage.try_start(name, |stop| async move {
            node::run(Setup::of_agent(&mesh, name)?, clock, Reloads::never(), stop).await
        });
    }
    let (mesh, dead_letters) = (Arc::clone(mesh), dir.join(CONSUMER));
    dialling.try_start(CONSUMER, |stop| async move {
        node::run(Setup::of_consumer(&mesh, CONSUMER, dead_letters)?, clock, Reloads::never(), stop).await
    });
    Ok(([dialling, eu, dmz, rest], sockets.nodes))
}

/// Runs the producers and the poller until `play` returns.
async fn perform(
    rate: u32,
    mesh: &Mesh,
    ports: &NodePorts,
    state: &DemoState,
    play: impl AsyncFnOnce(&mut Controls) -> Result<()>,
) -> Result<()> {
    let producers = |region, agent: &AgentPorts, names| Producers {
        region,
        stomp: agent.stomp.address(),
        plaintext: agent.graphite.address(),
        queue: mesh.queue.clone(),
        names,
        accepted: state.accepted.clone(),
    };
    let in_dmz = rate / DMZ_PART;
    let (us, dmz) = (producers("us", &ports.us, rate - in_dmz), producers("dmz", &ports.dmz, in_dmz));
    let poller = Poller {
        state: state.clone(),
        us: ports.us.http.address(),
        dmz: ports.dmz.http.address(),
        eu: ports.eu.http.address(),
        consumer: ports.consumer_http.address(),
        produced: CancellationToken::new(),
    };
    let (show, seen) = watch::channel(poller.first_look().await?);
    let enough = CancellationToken::new();
    let mut controls = Controls {
        link: state.link.clone(),
        seen,
        enough: enough.clone(),
        http: poller.us,
        #[cfg(test)]
        accepted: state.accepted.clone(),
    };
    let producing = async {
        tokio::try_join!(us.run(&state.clock, &enough), dmz.run(&state.clock, &enough))?;
        poller.produced.cancel();
        Ok(())
    };
    let all_the_time = async { tokio::try_join!(producing, poller.keep_looking(show)) };
    tokio::select! {
        played = play(&mut controls) => played,
        ended = all_the_time => ended.map(|_| ()),
    }
}
