//! Nodes with different versions of the topology, after an agent is renamed or added. The backlog arrives exactly once
//! despite a link outage, and nothing is set aside.

use std::path::PathBuf;
use std::time::Duration;

use tests::checks::ledger::LedgerComparison;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, TopologyBuilder, forward_to_graphite};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const LINE_COUNT: usize = 10_000;
/// Fewer bytes than the backlog needs on the link.
const CUT_AFTER_BYTES: u64 = 3_000;

/// Agents in a chain. The last one is the hub, which forwards to Graphite. The link to the hub breaks once.
struct AgentChain {
    link: FaultProxy,
    sink: MockGraphite,
    deployment: Deployment,
}

impl AgentChain {
    fn new(test_name: &str, node_names: &[&str]) -> Self {
        let deployment = Deployment::new(test_name, node_names);
        let link = FaultProxy::new(deployment.node("hub").stomp_address());
        link.disconnect_after(CUT_AFTER_BYTES);
        Self { link, sink: MockGraphite::standalone(), deployment }
    }

    /// Writes a topology in which the `senders` reach the hub over the link that breaks.
    fn write_sender_topology(&self, file: &str, senders: TopologyBuilder<'_>) -> PathBuf {
        let hub_address = self.deployment.node("hub").stomp_address();
        senders
            .agent("hub", &[])
            .write_with_proxy(file, hub_address, &self.link)
    }

    /// Writes the topology of the hub itself, which knows only these `senders`.
    fn write_hub_topology(&self, file: &str, senders: TopologyBuilder<'_>) -> PathBuf {
        let forward = forward_to_graphite("sink", self.sink.address());
        senders.agent("hub", &[&forward]).write_as(file)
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
    let chain = AgentChain::new("renamed", &["edge", "hub"]);
    let deployment = &chain.deployment;
    let ports = deployment.node("edge");
    let sender_named = |name| {
        let entry = deployment.agent_entry("edge").renamed(name);
        deployment.topology().custom_agent(&entry, &["forward: { to: hub }"])
    };
    let old_topology = chain.write_sender_topology("before.yaml", sender_named("edge"));
    let new_topology = chain.write_sender_topology("after.yaml", sender_named("us-east"));
    let hub_topology = chain.write_hub_topology("hub.yaml", sender_named("us-east"));

    let points = TestPoints::new("renamed", 100, LINE_COUNT);
    let mut edge = deployment.start_agent("edge", &old_topology);
    send_plaintext(ports.graphite_address(), &points, points.all()).unwrap();
    assert!(edge.terminate(TEST_TIMEOUT).success());

    let us_east =
        PacketboatProcess::start_agent("us-east", &new_topology, ports.http_address(), deployment.scratch());
    assert_eq!(us_east.backlog("hub"), i64::try_from(LINE_COUNT).unwrap());

    let hub = deployment.start_agent("hub", &hub_topology);
    chain.assert_backlog_arrives_once(&us_east, &hub, &points);
}

/// The new agent is not in the topology of the hub.
#[test]
fn a_new_agent_behind_a_relay_delivers_once() {
    let chain = AgentChain::new("new_agent", &["new", "relay", "hub"]);
    let deployment = &chain.deployment;
    let old_senders = deployment.topology().agent("relay", &["forward: { to: hub }"]);
    let new_senders = deployment
        .topology()
        .agent("new", &["forward: { to: relay }"])
        .agent("relay", &["forward: { to: hub }"]);
    let new_topology = chain.write_sender_topology("new.yaml", new_senders);
    let old_topology = chain.write_hub_topology("old.yaml", old_senders);

    let points = TestPoints::new("new_agent", 100, LINE_COUNT);
    let relay = deployment.start_agent("relay", &new_topology);
    let _new = deployment.start_agent("new", &new_topology);
    send_plaintext(deployment.node("new").graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "all lines at the relay", || {
        let backlog = relay.backlog("hub");
        ok_if(backlog == i64::try_from(LINE_COUNT).unwrap(), backlog)
    });

    let hub = deployment.start_agent("hub", &old_topology);
    chain.assert_backlog_arrives_once(&relay, &hub, &points);
}
