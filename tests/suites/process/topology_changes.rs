//! Nodes with different versions of the topology, after an agent is renamed or added. The backlog arrives exactly once
//! despite a link outage, and nothing is set aside.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::checks::ledger::LedgerComparison;
use tests::clients::load::send_plaintext;
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const LINE_COUNT: usize = 10_000;
/// Fewer bytes than the backlog needs on the link.
const CUT_AFTER_BYTES: u64 = 3_000;
/// The hub's index in [`AgentChain::ports`].
const HUB_INDEX: usize = 2;

/// The ports of an agent.
struct AgentPorts {
    stomp: TestPort,
    graphite: TestPort,
    http: TestPort,
}

impl AgentPorts {
    fn reserve() -> Self {
        let [stomp, graphite, http] = std::array::from_fn(|_| TestPort::reserve());
        Self { stomp, graphite, http }
    }
}

/// Agents in a chain. The last one is the hub, which forwards to Graphite. The link to the hub breaks once.
struct AgentChain {
    ports: [AgentPorts; 3],
    link: FaultProxy,
    sink: MockGraphite,
    scratch: ScratchDir,
}

impl AgentChain {
    fn new(name: &str) -> Self {
        let ports = std::array::from_fn(|_| AgentPorts::reserve());
        let link = FaultProxy::new(ports[HUB_INDEX].stomp.address());
        link.disconnect_after(CUT_AFTER_BYTES);
        Self {
            ports,
            link,
            sink: MockGraphite::standalone(),
            scratch: ScratchDir::new(name),
        }
    }

    /// Writes a topology with these agents: their name, their index in `ports`, and further settings.
    fn write_topology(&self, file: &str, hub_stomp: SocketAddr, agents: &[(&str, usize, &str)]) -> PathBuf {
        let agent = |(name, index, settings): &(&str, usize, &str)| {
            let AgentPorts { stomp, graphite, http } = &self.ports[*index];
            let stomp = if *index == HUB_INDEX {
                hub_stomp
            } else {
                stomp.address()
            };
            format!(
                "  {name}:\n    listen: {{ stomp: \"{stomp}\", graphite: \"{}\", http: \"{}\" }}\n    \
                 spool: {{ dir: {}/{index} }}\n    {settings}\n",
                graphite.address(),
                http.address(),
                self.scratch.path().display(),
            )
        };

        let agents: String = agents.iter().map(agent).collect();
        self.scratch
            .write(file, &format!("mesh: test\nself_metrics: off\nagents:\n{agents}"))
    }

    /// Writes the topology of the hub itself.
    fn write_hub_topology(&self, file: &str, others: &[(&str, usize, &str)]) -> PathBuf {
        let forward = format!("forward: {{ name: sink, to: \"graphite://{}\" }}", self.sink.address());
        let agents = [others, &[("hub", HUB_INDEX, forward.as_str())]].concat();
        self.write_topology(file, self.ports[HUB_INDEX].stomp.address(), &agents)
    }

    fn start_agent(&self, name: &str, index: usize, topology: &Path) -> PacketboatProcess {
        PacketboatProcess::start_agent(name, topology, self.ports[index].http.address(), &self.scratch)
    }

    /// Checks that the whole backlog of `sender` reaches the sink exactly once, although the link to the hub breaks
    /// mid-transfer.
    fn assert_backlog_arrives_once(
        &self,
        sender: &PacketboatProcess,
        hub: &PacketboatProcess,
        points: &TestPoints,
    ) {
        poll_until(TEST_TIMEOUT, "the cut", || ok_if(self.link.is_disconnected(), self.link.bytes_up()));
        self.link.restore();

        poll_until(TEST_TIMEOUT, "all lines on the other side", || {
            let backlog = sender.backlog("hub");
            ok_if(backlog == 0, backlog)
        });
        assert_eq!(sender.link_status("hub")["aside"]["lines"], 0);

        poll_until(TEST_TIMEOUT, "all lines at the end", || {
            let distinct = self.sink.ledger().distinct_count();
            ok_if(distinct == points.count() && hub.backlog("sink") == 0, distinct)
        });
        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(
            (comparison, self.sink.ledger().malformed_lines()),
            (LedgerComparison::default(), Vec::new())
        );
    }
}

#[test]
fn an_agent_that_was_renamed_delivers_its_backlog_once() {
    let chain = AgentChain::new("renamed");
    let proxy_address = chain.link.address();
    let agents = |name| [(name, 0, "forward: { to: hub }"), ("hub", HUB_INDEX, "")];
    let old_topology = chain.write_topology("before.yaml", proxy_address, &agents("edge"));
    let new_topology = chain.write_topology("after.yaml", proxy_address, &agents("us-east"));
    let hub_topology = chain.write_hub_topology("hub.yaml", &[("us-east", 0, "forward: { to: hub }")]);

    let points = TestPoints::new("renamed", 100, LINE_COUNT);
    let mut edge = chain.start_agent("edge", 0, &old_topology);
    send_plaintext(chain.ports[0].graphite.address(), &points, points.all()).unwrap();
    assert!(edge.terminate(TEST_TIMEOUT).success());

    let us_east = chain.start_agent("us-east", 0, &new_topology);
    assert_eq!(us_east.backlog("hub"), i64::try_from(LINE_COUNT).unwrap());

    let hub = chain.start_agent("hub", HUB_INDEX, &hub_topology);
    chain.assert_backlog_arrives_once(&us_east, &hub, &points);
}

/// The new agent is not in the topology of the hub.
#[test]
fn a_new_agent_behind_a_relay_delivers_once() {
    let chain = AgentChain::new("new_agent");
    let relay = ("relay", 1, "forward: { to: hub }");
    let new_topology = chain.write_topology(
        "new.yaml",
        chain.link.address(),
        &[("new", 0, "forward: { to: relay }"), relay, ("hub", HUB_INDEX, "")],
    );
    let old_topology = chain.write_hub_topology("old.yaml", &[relay]);

    let points = TestPoints::new("new_agent", 100, LINE_COUNT);
    let relay = chain.start_agent("relay", 1, &new_topology);
    let _new = chain.start_agent("new", 0, &new_topology);
    send_plaintext(chain.ports[0].graphite.address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "all lines at the relay", || {
        let backlog = relay.backlog("hub");
        ok_if(backlog == i64::try_from(LINE_COUNT).unwrap(), backlog)
    });

    let hub = chain.start_agent("hub", HUB_INDEX, &old_topology);
    chain.assert_backlog_arrives_once(&relay, &hub, &points);
}
