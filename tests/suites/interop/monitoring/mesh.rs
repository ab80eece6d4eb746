//! A mesh with every kind of node, in which one link is down.

use std::net::SocketAddr;
use std::path::PathBuf;

use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::carbon::CarbonCache;

/// The link of `edge` that is down.
pub(crate) const CUT_LINK: &str = "archive";
const NODES: [&str; 3] = ["edge", "eu", "graphite"];

/// Agent `edge` sends to agent `eu`, and has a second link that is down. A consumer drains `eu` into carbon. Fields are
/// dropped in order.
pub(crate) struct MonitoredMesh {
    nodes: [PacketboatProcess; 3],
    pub(crate) carbon: CarbonCache,
    pub(crate) topology: PathBuf,
    _link: FaultProxy,
    deployment: Deployment,
}

impl MonitoredMesh {
    pub(crate) fn start() -> Self {
        let deployment = Deployment::new("monitoring", &NODES);
        let carbon = CarbonCache::start();
        let link = FaultProxy::new(carbon.address());
        link.go_offline();

        CertificateAuthority::new(deployment.scratch().path(), "ca").issue("eu", &["IP:127.0.0.1"], 30);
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
    pub(crate) fn http_addresses(&self) -> [SocketAddr; 3] {
        NODES.map(|name| self.deployment.node(name).http_address())
    }

    /// Sends some metrics to `edge`.
    pub(crate) fn send_metrics(&self) {
        let points = TestPoints::new("monitoring", 10, 100);
        send_plaintext(self.deployment.node("edge").graphite_address(), &points, points.all()).unwrap();
    }

    /// Kills the consumer `graphite`.
    pub(crate) fn kill_consumer(&mut self) {
        self.nodes[2].kill();
    }

    /// The `/metrics` response of each node.
    pub(crate) fn scrape_nodes(&self) -> [String; 3] {
        self.nodes.each_ref().map(|node| node.http_get("/metrics").unwrap().1)
    }
}
