//! A mesh whose nodes may run different versions. Its topology uses only keys that the previous release supports.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, TopologyBuilder, forward_to_graphite, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

use super::versions::Version;

pub(crate) const LIMIT: Duration = Duration::from_secs(120);
/// The node with this name is a consumer. All others are agents.
pub(crate) const CONSUMER: &str = "drain";

/// The ports and directories of the nodes, and a Graphite.
pub(crate) struct MixedVersionMesh {
    pub(crate) sink: MockGraphite,
    pub(crate) deployment: Deployment,
}

impl MixedVersionMesh {
    pub(crate) fn new(names: &[&'static str]) -> Self {
        Self {
            sink: MockGraphite::standalone(),
            deployment: Deployment::new("released", names),
        }
    }

    /// A topology with these agents and their keys.
    pub(crate) fn topology(&self, agents: &[(&str, &[&str])]) -> String {
        self.builder(agents).to_yaml()
    }

    /// Like [`Self::topology`], with a consumer of `source` that writes to the Graphite.
    pub(crate) fn topology_with_consumer(&self, agents: &[(&str, &[&str])], source: &str) -> String {
        self.builder(agents)
            .consumer(CONSUMER, source, &[&graphite_output(self.sink.address())])
            .to_yaml()
    }

    fn builder(&self, agents: &[(&str, &[&str])]) -> TopologyBuilder<'_> {
        let mut topology = self.deployment.topology().with_self_metrics();
        for (name, settings) in agents {
            topology = topology.agent(name, settings);
        }
        topology
    }

    /// The `forward` key for an agent that writes to the Graphite.
    pub(crate) fn to_graphite(&self) -> String {
        forward_to_graphite("graphite", self.sink.address())
    }

    /// The directory of a node's spool.
    pub(crate) fn dir(&self, name: &str) -> String {
        self.deployment.path(name).display().to_string()
    }

    /// Starts a node, and waits until it is ready.
    pub(crate) fn start(&self, name: &str, version: &Version, topology: &str) -> PacketboatProcess {
        let file = self.deployment.scratch().write(&format!("{name}.yaml"), topology);
        if name == CONSUMER {
            self.deployment.start_consumer_binary(&version.binary, name, &file)
        } else {
            self.deployment.start_agent_binary(&version.binary, name, &file)
        }
    }

    /// Sends new points to an agent, and waits for their receipt.
    pub(crate) fn send(&self, name: &str, prefix: &str, count: usize) -> TestPoints {
        let points = TestPoints::new(prefix, 100, count);
        send_plaintext(self.deployment.node(name).graphite_address(), &points, points.all()).unwrap();
        points
    }

    /// Runs today's `packetboat spool WORDS` on the spool of an agent, and returns its output.
    pub(crate) fn spool(&self, name: &str, words: &str) -> String {
        let dir = self.dir(name);
        let arguments: Vec<&str> = ["spool"]
            .into_iter()
            .chain(words.split(' '))
            .chain(["--dir", &dir])
            .collect();
        // An agent accepts metrics slightly before it accepts commands.
        let output = poll_until(LIMIT, "an agent that takes commands", || {
            let output = run_packetboat(&arguments);
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            ok_if(!error.contains("is not responding yet"), error).map(|()| output)
        });
        assert!(output.status.success(), "spool {words} at {name}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until all points are in the Graphite, with their values.
    pub(crate) fn arrive(&self, sent: &[TestPoints]) {
        let ledger = self.sink.ledger();
        let count: usize = sent.iter().map(TestPoints::count).sum();
        poll_until(LIMIT, "enough points in Graphite", || {
            ok_if(ledger.distinct_count() >= count, ledger.distinct_count())
        });
        for points in sent {
            poll_until(LIMIT, "no missing or altered point in Graphite", || {
                let found = ledger.compare(points, points.all());
                let wrong = found.missing.len() + found.altered.len();
                ok_if(wrong == 0, wrong)
            });
        }
    }
}
