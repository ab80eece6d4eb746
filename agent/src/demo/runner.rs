//! Runs the demo mesh: starts and stops the components in order, and exposes the controls.
//!
//! The agents, the consumer and the topology use production code. Graphite is a mock. The link from us-east to eu goes
//! through a proxy that simulates outages.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use forwarder::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::demo::graphite;
use crate::demo::ledger::DemoMetricLedger;
use crate::demo::link::SimulatedWan;
use crate::demo::outcome::DemoOutcome;
use crate::demo::poller::{DemoSnapshot, DemoStatusPoller};
use crate::demo::producers::DemoProducerContext;
use crate::demo::sockets::{CONSUMER, DMZ, DemoSockets, EU, US};
use crate::node;
use crate::node::reload::TopologyReloader;
use crate::node::setup::NodeSetup;
use crate::node::socket_store::SocketStore;
use crate::node::task_group::{self, TaskGroup};

/// One in this many metrics comes from the DMZ.
pub(super) const DMZ_RATE_DIVISOR: u32 = 10;

/// The controls of the demo, and its latest state.
pub(crate) struct DemoControls {
    /// The link between the regions.
    pub(crate) link: SimulatedWan,
    /// The latest state of the demo.
    pub(crate) snapshots: watch::Receiver<DemoSnapshot>,
    /// Stops the producers when it is cancelled.
    pub(crate) stop_producers: CancellationToken,
    /// The HTTP address of us-east.
    pub(crate) us_http_address: SocketAddr,
    /// The accepted metrics. A test adds one that never arrives.
    #[cfg(test)]
    pub(crate) accepted: DemoMetricLedger,
}

/// Starts the mesh with `rate` metrics per second, runs `script`, and shuts the mesh down gracefully. Returns how many
/// metrics were accepted, arrived, went missing and were duplicated. Missing metrics do not cause an error.
pub(crate) async fn run_demo(
    rate: u32,
    script: impl AsyncFnOnce(&mut DemoControls) -> Result<()>,
) -> Result<DemoOutcome> {
    let dir = tempfile::Builder::new().prefix("packetboat-demo-").tempdir();
    let dir = dir.context("cannot create a directory for the demo spools; set TMPDIR to another location")?;
    let sockets = DemoSockets::bind().await.context("cannot listen on loopback")?;
    let mesh = sockets.build_mesh(dir.path())?;
    let poller = DemoStatusPoller {
        ports: sockets.nodes,
        link: SimulatedWan::default(),
        accepted: DemoMetricLedger::default(),
        arrived: DemoMetricLedger::default(),
        producers_stopped: CancellationToken::new(),
    };

    // The groups are listed in shutdown order: each node stops before the node that it connects to.
    let mut groups: [TaskGroup; 4] = Default::default();
    let [eu_clients, eu, dmz, mocks] = &mut groups;

    let eu_address = poller.ports.eu.stomp.address;
    mocks.spawn_fallible("the demo's Graphite", |stop| {
        graphite::serve(sockets.graphite, poller.arrived.clone(), stop)
    });
    mocks.spawn_fallible("the demo's link", |stop| poller.link.clone().serve(sockets.link, eu_address, stop));

    start_node(eu_clients, US, NodeSetup::for_agent(&mesh, US)?);
    start_node(eu, EU, NodeSetup::for_agent(&mesh, EU)?);
    start_node(dmz, DMZ, NodeSetup::for_agent(&mesh, DMZ)?);
    start_node(eu_clients, CONSUMER, NodeSetup::for_consumer(&mesh, CONSUMER, dir.path().join(CONSUMER))?);

    tokio::select! {
        error = task_group::wait_for_any_exit(&mut groups) => return Err(error),
        result = run_script_under_load(rate, mesh.queue, &poller, script) => result?,
    }

    for group in groups {
        group.shut_down().await?;
    }
    Ok(DemoOutcome::from_ledgers(&poller.accepted, &poller.arrived))
}

fn start_node(group: &mut TaskGroup, name: &str, mut setup: NodeSetup) {
    setup.is_demo = true;
    group.spawn_fallible(name, |stop| {
        node::run(setup, Clock::system(), TopologyReloader::disabled(), SocketStore::default(), stop)
    });
}

/// Runs the producers and the poller until `script` returns.
async fn run_script_under_load(
    rate: u32,
    queue: String,
    poller: &DemoStatusPoller,
    script: impl AsyncFnOnce(&mut DemoControls) -> Result<()>,
) -> Result<()> {
    let DemoStatusPoller { ports, link, accepted, producers_stopped, .. } = poller;
    let producers = DemoProducerContext {
        queue,
        accepted: accepted.clone(),
        stop: CancellationToken::new(),
    };
    let (snapshot_sender, snapshots) = watch::channel(poller.wait_for_startup().await?);
    let mut controls = DemoControls {
        link: link.clone(),
        snapshots,
        stop_producers: producers.stop.clone(),
        us_http_address: ports.us.http.address,
        #[cfg(test)]
        accepted: accepted.clone(),
    };

    let produce = async {
        let dmz_rate = rate / DMZ_RATE_DIVISOR;
        let us_rate = rate - dmz_rate;
        tokio::try_join!(
            producers.run("us", us_rate, &ports.us),
            producers.run("dmz", dmz_rate, &ports.dmz)
        )?;
        // This token stops nothing. Cancelling it signals to the poller that both producers have finished.
        producers_stopped.cancel();
        Ok(())
    };
    let background = async { tokio::try_join!(produce, poller.publish_snapshots(snapshot_sender)) };

    tokio::select! {
        result = script(&mut controls) => result,
        result = background => result.map(|_| ()),
    }
}
