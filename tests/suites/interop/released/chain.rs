//! Three agents in a chain are upgraded one by one, in every order, with kills in between. Every metric with a
//! receipt arrives once.
//!
//! `edge` forwards to `relay`, and `hub` collects from `relay`. The test counts in the spool of `hub`, because
//! Graphite gets some lines twice from any sender that is killed or kept waiting.

use tests::deployment::node::wait_for_empty_backlog;
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};
use tests::{seeded_rng, short_or_full};

use super::mesh::{LIMIT, MixedVersionMesh};
use super::versions::{Version, at_once};

const AGENTS: [&str; 3] = ["edge", "relay", "hub"];
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
const SUBSCRIBERS: &str = "subscribers:/queue/graphite";
const POINTS: usize = 200;

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_chain_that_is_upgraded_in_any_order_delivers_every_metric_once() {
    let mut random = seeded_rng();
    for versions in beginnings() {
        let names = versions.each_ref().map(|version| &version.name);
        let cases = ORDERS.map(|order| (format!("{names:?} in the order {order:?}"), (order, random.fork())));
        at_once(cases, |(order, mut random)| {
            let mut chain = Chain::start(&versions);
            for agent in order {
                chain.kill_in_flight(agent, Some(&Version::today()));
                for _ in 0..short_or_full(1, 4) {
                    chain.kill_in_flight(random.usize(..AGENTS.len()), None);
                }
            }
            chain.check();
        });
    }
}

/// The initial versions of the agents. Only the full form mixes releases.
fn beginnings() -> Vec<[Version; 3]> {
    let released = Version::released();
    let count = released.len();
    let all = (0..count.pow(3)).map(|number| [0, 1, 2].map(|place| number / count.pow(place) % count));
    let wanted = all.filter(|places| short_or_full(*places == [places[0]; 3], true));
    wanted
        .map(|places| places.map(|place| released[place].clone()))
        .collect()
}

struct Chain {
    agents: [PacketboatProcess; 3],
    topologies: [String; 3],
    /// The two links, each with the direction of its receipts.
    links: [(FaultProxy, TrafficDirection); 2],
    sent: Vec<TestPoints>,
    mesh: MixedVersionMesh,
}

impl Chain {
    fn start(versions: &[Version; 3]) -> Self {
        let mesh = MixedVersionMesh::new(&["edge", "relay", "hub"]);
        let topology = mesh.topology(&[
            ("edge", &["forward: { to: relay }"]),
            ("relay", &[]),
            ("hub", &["collect: relay"]),
        ]);
        let stomp = mesh.deployment.node("relay").stomp_address();
        let links =
            [TrafficDirection::Down, TrafficDirection::Up].map(|receipts| (FaultProxy::new(stomp), receipts));
        let addresses = [links[0].0.address(), stomp, links[1].0.address()];
        let topologies = addresses.map(|address| topology.replace(&stomp.to_string(), &address.to_string()));
        let [relay, edge, hub] = [1, 0, 2].map(|it| mesh.start(AGENTS[it], &versions[it], &topologies[it]));
        Self {
            agents: [edge, relay, hub],
            topologies,
            links,
            sent: Vec::new(),
            mesh,
        }
    }

    fn send(&mut self) {
        self.sent
            .push(self.mesh.send("edge", &format!("part{}", self.sent.len()), POINTS));
    }

    /// Sends points, and waits until all are at the hub. Both links are up then.
    fn cross(&mut self) {
        self.send();
        wait_for_empty_backlog(&self.agents[0], "relay");
        wait_for_empty_backlog(&self.agents[1], SUBSCRIBERS);
    }

    /// Kills an agent while both links hold back receipts, so that batches are resent. Restarts it as `version`, or
    /// else as the same version.
    fn kill_in_flight(&mut self, agent: usize, version: Option<&Version>) {
        self.cross();
        self.links
            .iter()
            .for_each(|(link, receipts)| link.stall_after_bytes(*receipts, 1));
        self.send();
        for (link, _) in &self.links {
            poll_until(LIMIT, "a receipt on its way", || ok_if(link.is_stalled(), "none"));
        }
        // These points are only in the spool of `edge`.
        self.send();
        self.agents[agent].kill();
        match version {
            Some(version) => {
                self.agents[agent] = self.mesh.start(AGENTS[agent], version, &self.topologies[agent])
            }
            None => {
                self.agents[agent].restart();
                self.agents[agent].wait_until_ready();
            }
        }
        for (link, _) in &self.links {
            link.reset_all();
            link.restore();
        }
    }

    fn check(mut self) {
        self.cross();
        let sent: String = self.sent.iter().map(|points| points.lines(points.all())).collect();
        let arrived = self.mesh.spool("hub", "export");
        let [sent, arrived] = [&sent, &arrived].map(|text| {
            let mut lines: Vec<&str> = text
                .lines()
                .filter(|line| !line.starts_with("carbon.packetboat."))
                .collect();
            lines.sort_unstable();
            lines
        });
        assert!(
            sent == arrived,
            "{} lines arrived, and differ from the {} that were sent",
            arrived.len(),
            sent.len()
        );
        for (name, agent) in AGENTS.iter().zip(&self.agents) {
            assert!(!agent.log().contains("corrupt"), "{}", agent.log());
            self.mesh.spool(name, "verify");
        }
        let audit = run_packetboat(&["audit", "-t", &self.mesh.dir("relay.yaml")]);
        assert!(audit.status.success(), "{audit:?}");
    }
}
