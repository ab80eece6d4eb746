//! Runs a RabbitMQ cluster on loopback. Each node has its own files and ports, and all nodes share one epmd and Erlang
//! cookie.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

use super::{BrokerKind, BrokerPorts, START_TIMEOUT, login, rabbitmq};

const ERLANG_COOKIE: &str = "packetboat";

/// A cluster whose nodes can be killed and started again.
#[derive(Debug)]
pub struct RabbitMqCluster {
    nodes: Vec<RabbitMqNode>,
    _epmd: ChildProcess,
    scratch: ScratchDir,
}

/// Fields are dropped in order, so the process exits before its ports are released.
#[derive(Debug)]
struct RabbitMqNode {
    process: ChildProcess,
    ports: BrokerPorts,
    dir: PathBuf,
}

impl RabbitMqCluster {
    /// Starts a cluster of this many nodes. Waits until they have found each other and accept a CONNECT.
    pub fn start(size: usize) -> Self {
        let scratch = ScratchDir::new("rabbitmq-cluster");
        let epmd_port = Arc::new(TestPort::reserve());
        let node_ports: Vec<BrokerPorts> = (0..size)
            .map(|_| BrokerPorts::reserve(Arc::clone(&epmd_port)))
            .collect();
        let epmd = rabbitmq::launch_epmd(scratch.path(), &node_ports[0]);
        let formation = peer_discovery_settings(&node_ports);

        let mut cluster = Self { nodes: Vec::new(), _epmd: epmd, scratch };
        for (index, ports) in node_ports.into_iter().enumerate() {
            let dir = cluster.scratch.path().join(format!("node{index}"));
            std::fs::create_dir(&dir).expect("a folder can be made in the temporary folder");
            write_cookie(dir.join(".erlang.cookie"));
            rabbitmq::write_config(&dir, &ports, &formation);

            let process = rabbitmq::launch_node(BrokerKind::RabbitMq, &dir, &ports);
            cluster.nodes.push(RabbitMqNode { process, ports, dir });
            if index == 0 {
                // The others join the first node, so it must be ready before they start. Otherwise they could
                // form a second cluster.
                cluster.wait_for_node(0);
            }
        }

        for index in 1..size {
            cluster.wait_for_node(index);
        }
        cluster.wait_until_formed();
        cluster
    }

    /// The STOMP addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.ports.stomp.address()).collect()
    }

    /// Kills one node with SIGKILL.
    pub fn kill(&mut self, index: usize) {
        self.nodes[index].process.kill();
    }

    /// Starts a node again on the same ports and files, and waits until it accepts a CONNECT.
    pub fn restart(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.process = rabbitmq::launch_node(BrokerKind::RabbitMq, &node.dir, &node.ports);
        self.wait_for_node(index);
    }

    /// Runs `rabbitmqctl ARGUMENTS` on one node, and returns what it printed.
    pub fn rabbitmqctl(&self, index: usize, arguments: &[&str]) -> String {
        let node = &self.nodes[index];
        rabbitmq::rabbitmqctl(BrokerKind::RabbitMq, &node.dir, &node.ports, arguments)
    }

    fn wait_for_node(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        poll_until(START_TIMEOUT, &format!("CONNECTED from node {index}"), || {
            if let Some(status) = node.process.exit_status() {
                panic!("node {index} ended with {status} while it was waited for");
            }
            login(node.ports.stomp.address()).map(drop)
        });
    }

    fn wait_until_formed(&self) {
        poll_until(START_TIMEOUT, "one cluster", || {
            let status = self.rabbitmqctl(0, &["cluster_status", "--formatter", "json"]);
            let status: serde_json::Value =
                serde_json::from_str(&status).map_err(|error| error.to_string())?;
            let running_nodes = status["running_nodes"].as_array().map_or(0, Vec::len);
            ok_if(running_nodes == self.nodes.len(), format!("{running_nodes} nodes"))
        });
    }
}

/// The `rabbitmq.conf` lines that list all nodes of the cluster.
fn peer_discovery_settings(node_ports: &[BrokerPorts]) -> String {
    let mut settings =
        "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_classic_config\n".to_owned();
    for (index, ports) in node_ports.iter().enumerate() {
        let name = rabbitmq::node_name(ports);
        settings += &format!("cluster_formation.classic_config.nodes.{} = {name}\n", index + 1);
    }
    settings
}

fn write_cookie(file: PathBuf) {
    std::fs::write(&file, ERLANG_COOKIE).expect("the node's folder can be written");
    let owner_only = std::fs::Permissions::from_mode(0o400);
    std::fs::set_permissions(file, owner_only).expect("what was just written can be changed");
}
