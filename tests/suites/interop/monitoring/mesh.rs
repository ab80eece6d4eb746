//! A mesh with every kind of node, in which one link is down.

use std::net::SocketAddr;
use std::path::PathBuf;

use tests::certificates::Authority;
use tests::clients::load::plaintext;
use tests::deployment::node::MeshAgentFixture;
use tests::faults::proxy::Proxy;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::carbon::Carbon;

/// The link of `edge` that is down.
pub(crate) const CUT_LINK: &str = "archive";

/// Agent `edge` sends to agent `eu`, and has a second link that is down. A consumer drains `eu` into carbon. Fields are
/// dropped in order.
pub(crate) struct MonitoredMesh {
    nodes: [Packetboat; 3],
    agents: [MeshAgentFixture; 2],
    consumer: Port,
    pub(crate) carbon: Carbon,
    pub(crate) topology: PathBuf,
    _link: Proxy,
    _scratch: Scratch,
}

impl MonitoredMesh {
    pub(crate) fn start() -> Self {
        let (scratch, carbon, consumer) = (Scratch::new("monitoring"), Carbon::start(), Port::free());
        let link = Proxy::before(carbon.address());
        link.leave();
        Authority::new(scratch.path(), "ca").sign("eu", &["IP:127.0.0.1"], 30);
        let dir = scratch.path().display();
        let agents = ["edge", "eu"].map(MeshAgentFixture::new);
        let forward =
            format!("forward: [{{ to: eu }}, {{ name: {CUT_LINK}, to: \"graphite://{}\" }}]", link.address());
        let tls = format!("tls: {{ cert: {dir}/eu.pem, key: {dir}/eu.key }}");
        let entries =
            [agents[0].entry(&scratch, &[&forward, "region: us"]), agents[1].entry(&scratch, &[&tls])]
                .concat();
        let text = format!(
            "mesh: test\nagents:\n{entries}consumers:\n  graphite:\n    from: eu\n    graphite: [\"{}\"]\n    \
             listen: {{ http: \"{}\" }}\n",
            carbon.address(),
            consumer.address(),
        );
        let topology = scratch.write("topology.yaml", &text);
        let [edge, eu] = agents.each_ref().map(|agent| agent.start(&topology, &scratch));
        let drain = Packetboat::consumer("graphite", &topology, consumer.address(), &scratch);
        Self { nodes: [edge, eu, drain], agents, consumer, carbon, topology, _link: link, _scratch: scratch }
    }

    /// The HTTP addresses of all nodes.
    pub(crate) fn http(&self) -> [SocketAddr; 3] {
        let [edge, eu] = self.agents.each_ref().map(MeshAgentFixture::http);
        [edge, eu, self.consumer.address()]
    }

    /// Sends some metrics to `edge`.
    pub(crate) fn send(&self) {
        let points = Points::new("monitoring", 10, 100);
        plaintext(self.agents[0].graphite(), &points, points.all()).unwrap();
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
