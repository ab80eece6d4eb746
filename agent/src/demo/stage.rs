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
use crate::demo::ledger::Ledger;
use crate::demo::link::DemoLink;
use crate::demo::poller::{DemoSnapshot, Poller};
use crate::demo::producers::Producers;
use crate::demo::sockets::{CONSUMER, DMZ, DemoSockets, EU, US};
use crate::demo::verdict::DemoVerdict;
use crate::node;
use crate::node::reload::Reloads;
use crate::node::setup::Setup;
use crate::node::task_group::{self, TaskGroup};

/// One in this many metrics comes from the DMZ.
pub(super) const DMZ_PART: u32 = 10;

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

/// Starts the mesh with `rate` metrics per second, runs `script`, and shuts the mesh down gracefully. Returns whether
/// every metric arrived.
pub(crate) async fn run(
    rate: u32,
    script: impl AsyncFnOnce(&mut Controls) -> Result<()>,
) -> Result<DemoVerdict> {
    let dir = tempfile::Builder::new().prefix("packetboat-demo-").tempdir();
    let dir = dir.context("cannot create a directory for the demo spools; set TMPDIR to another location")?;
    let sockets = DemoSockets::find().await.context("cannot listen on loopback")?;
    let mesh = sockets.mesh(dir.path())?;
    let poller = Poller {
        ports: sockets.nodes,
        link: DemoLink::default(),
        accepted: Ledger::default(),
        arrived: Ledger::default(),
        produced: CancellationToken::new(),
    };

    // The groups are listed in shutdown order: each node stops before the node that it connects to.
    let mut groups: [TaskGroup; 4] = Default::default();
    let [eu_clients, eu, dmz, mocks] = &mut groups;

    let eu_address = poller.ports.eu.stomp.address;
    mocks.try_start("the demo's Graphite", |stop| {
        graphite::serve(sockets.graphite, poller.arrived.clone(), stop)
    });
    mocks.try_start("the demo's link", |stop| poller.link.clone().serve(sockets.link, eu_address, stop));

    start(eu_clients, US, Setup::of_agent(&mesh, US)?);
    start(eu, EU, Setup::of_agent(&mesh, EU)?);
    start(dmz, DMZ, Setup::of_agent(&mesh, DMZ)?);
    start(eu_clients, CONSUMER, Setup::of_consumer(&mesh, CONSUMER, dir.path().join(CONSUMER))?);

    tokio::select! {
        error = task_group::first_end(&mut groups) => return Err(error),
        result = perform(rate, mesh.queue, &poller, script) => result?,
    }

    for group in groups {
        group.finish().await?;
    }
    Ok(DemoVerdict::of(&poller.accepted, &poller.arrived))
}

fn start(group: &mut TaskGroup, name: &str, mut setup: Setup) {
    setup.expects_new_series = true;
    group.try_start(name, |stop| node::run(setup, Clock::system(), Reloads::never(), stop));
}

/// Runs the producers and the poller until `script` returns.
async fn perform(
    rate: u32,
    queue: String,
    poller: &Poller,
    script: impl AsyncFnOnce(&mut Controls) -> Result<()>,
) -> Result<()> {
    let Poller { ports, link, accepted, produced: producers_stopped, .. } = poller;
    let producers = Producers { queue, accepted: accepted.clone(), stop: CancellationToken::new() };
    let (snapshot_sender, snapshots) = watch::channel(poller.first_poll().await?);
    let mut controls = Controls {
        link: link.clone(),
        seen: snapshots,
        enough: producers.stop.clone(),
        http: ports.us.http.address,
        #[cfg(test)]
        accepted: accepted.clone(),
    };

    let produce = async {
        let dmz_rate = rate / DMZ_PART;
        let us_rate = rate - dmz_rate;
        tokio::try_join!(
            producers.run("us", us_rate, &ports.us),
            producers.run("dmz", dmz_rate, &ports.dmz)
        )?;
        producers_stopped.cancel();
        Ok(())
    };
    let background = async { tokio::try_join!(produce, poller.keep_polling(snapshot_sender)) };

    tokio::select! {
        result = script(&mut controls) => result,
        result = background => result.map(|_| ()),
    }
}
