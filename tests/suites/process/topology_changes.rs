//! Nodes with different versions of the topology, after an agent is renamed or added. The backlog arrives exactly once
//! despite a link outage, and nothing is set aside.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::checks::ledger::Comparison;
use tests::clients::load::plaintext;
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const LINES: usize = 10_000;
/// Fewer bytes than the backlog needs on the link.
const CUT_AFTER_BYTES: u64 = 3_000;
/// The hub's index in [`AgentChain::ports`].
const HUB_INDEX: usize = 2;

/// The ports of an agent.
struct AgentPorts {
    stomp: Port,
    graphite: Port,
    http: Port,
}

impl AgentPorts {
    fn free() -> Self {
        let [stomp, graphite, http] = std::array::from_fn(|_| Port::free());
        Self { stomp, graphite, http }
    }
}

/// Agents in a chain. The last one is the hub, which forwards to Graphite. The link to the hub breaks once.
struct AgentChain {
    ports: [AgentPorts; 3],
    link: Proxy,
    sink: Sink,
    scratch: Scratch,
}

impl AgentChain {
    fn new(name: &str) -> Self {
        let ports = std::array::from_fn(|_| AgentPorts::free());
        let link = Proxy::before(ports[HUB_INDEX].stomp.address());
        link.cut_after(CUT_AFTER_BYTES);
        Self { ports, link, sink: Sink::alone(), scratch: Scratch::new(name) }
    }

    /// Writes a topology with these agents: their name, their index in `ports`, and further settings.
    fn topology(&self, file: &str, hub_stomp: SocketAddr, agents: &[(&str, usize, &str)]) -> PathBuf {
        let agent = |(name, index, settings): &(&str, usize, &str)| {
            let AgentPorts { stomp, graphite, http } = &self.ports[*index];
            let stomp = if *index == HUB_INDEX { hub_stomp } else { stomp.address() };
            format!(
                "  {name}:\n    listen: {{ stomp: \"{stomp}\", graphite: \"{}\", http: \"{}\" }}\n    \
                 spool: {{ dir: {}/{index} }}\n    {settings}\n",
                graphite.address(),
                http.address(),
                self.scratch.path().display(),
            )
        };

        let agents: String = agents.iter().map(agent).collect();
        self.scratch.write(file, &format!("mesh: test\nself_metrics: off\nagents:\n{agents}"))
    }

    /// Writes the topology of the hub itself.
    fn hubs_topology(&self, file: &str, others: &[(&str, usize, &str)]) -> PathBuf {
        let forward = format!("forward: {{ name: sink, to: \"graphite://{}\" }}", self.sink.address());
        let agents = [others, &[("hub", HUB_INDEX, forward.as_str())]].concat();
        self.topology(file, self.ports[HUB_INDEX].stomp.address(), &agents)
    }

    fn agent(&self, name: &str, index: usize, topology: &Path) -> Packetboat {
        Packetboat::agent(name, topology, self.ports[index].http.address(), &self.scratch)
    }

    /// Checks that the whole backlog of `sender` reaches the sink exactly once, although the link to the hub breaks
    /// mid-transfer.
    fn arrives_once(&self, sender: &Packetboat, hub: &Packetboat, points: &Points) {
        until(LIMIT, "the cut", || when(self.link.is_cut(), self.link.bytes_up()));
        self.link.restore();

        until(LIMIT, "all lines on the other side", || {
            let backlog = sender.backlog("hub");
            when(backlog == 0, backlog)
        });
        assert_eq!(sender.link_status("hub")["aside"]["lines"], 0);

        until(LIMIT, "all lines at the end", || {
            let distinct = self.sink.ledger().distinct();
            when(distinct == points.count() && hub.backlog("sink") == 0, distinct)
        });
        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!((comparison, self.sink.ledger().bad()), (Comparison::default(), Vec::new()));
    }
}

#[test]
fn an_agent_that_was_renamed_delivers_its_backlog_once() {
    let chain = AgentChain::new("renamed");
    let proxy_address = chain.link.address();
    let agents = |name| [(name, 0, "forward: { to: hub }"), ("hub", HUB_INDEX, "")];
    let old_topology = chain.topology("before.yaml", proxy_address, &agents("edge"));
    let new_topology = chain.topology("after.yaml", proxy_address, &agents("us-east"));
    let hub_topology = chain.hubs_topology("hub.yaml", &[("us-east", 0, "forward: { to: hub }")]);

    let points = Points::new("renamed", 100, LINES);
    let mut edge = chain.agent("edge", 0, &old_topology);
    plaintext(chain.ports[0].graphite.address(), &points, points.all()).unwrap();
    assert!(edge.terminate(LIMIT).success());

    let us_east = chain.agent("us-east", 0, &new_topology);
    assert_eq!(us_east.backlog("hub"), i64::try_from(LINES).unwrap());

    let hub = chain.agent("hub", HUB_INDEX, &hub_topology);
    chain.arrives_once(&us_east, &hub, &points);
}

/// The new agent is not in the topology of the hub.
#[test]
fn a_new_agent_behind_a_relay_delivers_once() {
    let chain = AgentChain::new("new_agent");
    let relay = ("relay", 1, "forward: { to: hub }");
    let new_topology = chain.topology(
        "new.yaml",
        chain.link.address(),
        &[("new", 0, "forward: { to: relay }"), relay, ("hub", HUB_INDEX, "")],
    );
    let old_topology = chain.hubs_topology("old.yaml", &[relay]);

    let points = Points::new("new_agent", 100, LINES);
    let relay = chain.agent("relay", 1, &new_topology);
    let _new = chain.agent("new", 0, &new_topology);
    plaintext(chain.ports[0].graphite.address(), &points, points.all()).unwrap();
    until(LIMIT, "all lines at the relay", || {
        let backlog = relay.backlog("hub");
        when(backlog == i64::try_from(LINES).unwrap(), backlog)
    });

    let hub = chain.agent("hub", HUB_INDEX, &old_topology);
    chain.arrives_once(&relay, &hub, &points);
}
