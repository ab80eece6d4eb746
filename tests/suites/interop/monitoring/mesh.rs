//! A mesh with every kind of node, in which one link is down.

use std::net::SocketAddr;
use std::path::PathBuf;

use tests::certificates::Authority;
use tests::clients::load::plaintext;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::Proxy;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::servers::carbon::Carbon;

/// The link of `edge` that is down.
pub(crate) const CUT_LINK: &str = "archive";
const NODES: [&str; 3] = ["edge", "eu", "graphite"];

/// Agent `edge` sends to agent `eu`, and has a second link that is down. A consumer drains `eu` into carbon. Fields are
/// dropped in order.
pub(crate) struct MonitoredMesh {
    nodes: [Packetboat; 3],
    pub(crate) carbon: Carbon,
    pub(crate) topology: PathBuf,
    _link: Proxy,
    deployment: Deployment,
}

impl MonitoredMesh {
    pub(crate) fn start() -> Self {
        let deployment = Deployment::new("monitoring", &NODES);
        let carbon = Carbon::start();
        let link = Proxy::before(carbon.address());
        link.leave();

        Authority::new(deployment.scratch().path(), "ca").sign("eu", &["IP:127.0.0.1"], 30);
        let dir = deployment.scratch().path().display();
        let tls = format!("tls: {{ cert: {dir}/eu.pem, key: {dir}/eu.key }}");

        let forward =
            format!("forward: [{{ to: eu }}, {{ name: {CUT_LINK}, to: 'graphite://{}' }}]", link.address());
        let topology = deployment
            .topology()
            .with_self_metrics()
            .agent("edge", &[&forward, "region: us"])
            .agent("eu", &[&tls])
            .consumer("graphite", "eu", &[&graphite_output(carbon.address())])
            .write();

        let nodes = [
            deployment.start_agent("edge", &topology),
            deployment.start_agent("eu", &topology),
            deployment.start_consumer("graphite", &topology),
        ];
        Self { nodes, carbon, topology, _link: link, deployment }
    }

    /// The HTTP addresses of all nodes.
    pub(crate) fn http(&self) -> [SocketAddr; 3] {
        NODES.map(|name| self.deployment.node(name).http())
    }

    /// Sends some metrics to `edge`.
    pub(crate) fn send(&self) {
        let points = Points::new("monitoring", 10, 100);
        plaintext(self.deployment.node("edge").graphite(), &points, points.all()).unwrap();
    }

    /// Kills the consumer `graphite`.
    pub(crate) fn kill_consumer(&mut self) {
        self.nodes[2].kill();
    }

    /// The `/metrics` response of each node.
    pub(crate) fn pages(&self) -> [String; 3] {
        self.nodes.each_ref().map(|node| node.get("/metrics").unwrap().1)
    }
}
