//! Builds deployments of agents and consumers.
//!
//! A [`Deployment`] owns the nodes' ports and files. It outlives their processes, so a test can restart a node, or give
//! each node a different topology.
//!
//! ```no_run
//! use tests::deployment::{Deployment, forward_to_graphite};
//! use tests::mocks::graphite::MockGraphite;
//!
//! let sink = MockGraphite::standalone();
//! let deployment = Deployment::new("example", &["edge", "hub"]);
//! let topology = deployment
//!     .topology()
//!     .agent("edge", &["forward: hub"])
//!     .agent("hub", &[&forward_to_graphite("sink", sink.address())])
//!     .write();
//!
//! let hub = deployment.start_agent("hub", &topology);
//! let edge = deployment.start_agent("edge", &topology);
//! ```
//!
//! [`single_agent`], [`running_agent`], [`all_inputs`], [`consumer_group`] and [`pipeline`] are ready-made deployments.

pub mod all_inputs;
pub mod consumer_group;
pub mod node;
pub mod pipeline;
pub mod running_agent;
pub mod single_agent;

mod agent_entry;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use self::agent_entry::AgentEntry;
use self::node::NodeFixture;
use crate::faults::proxy::FaultProxy;
use crate::packetboat::{PacketboatProcess, binary_path};
use crate::scratch::ScratchDir;
use crate::servers::broker::{failover_entry, write_passcode_file};

/// The ports and the directory of a set of nodes. In a struct, declare it after the processes, so that they exit first.
#[derive(Debug)]
pub struct Deployment {
    nodes: BTreeMap<String, NodeFixture>,
    scratch: ScratchDir,
}

impl Deployment {
    /// Reserves ports for each node, and creates a directory whose name contains `test_name`.
    pub fn new(test_name: &str, node_names: &[&str]) -> Self {
        Self::with_scratch(ScratchDir::new(test_name), node_names)
    }

    /// Like [`Deployment::new`], in an existing directory.
    pub fn with_scratch(scratch: ScratchDir, node_names: &[&str]) -> Self {
        let mut deployment = Self { nodes: BTreeMap::new(), scratch };
        for name in node_names {
            deployment.add_node(name);
        }
        deployment
    }

    /// Reserves ports for another node.
    pub fn add_node(&mut self, name: &str) {
        self.nodes.insert(name.to_owned(), NodeFixture::new(name));
    }

    /// The addresses of a node.
    #[track_caller]
    pub fn node(&self, name: &str) -> &NodeFixture {
        let Some(node) = self.nodes.get(name) else {
            panic!("the deployment has no node `{name}`; pass it to Deployment::new");
        };
        node
    }

    /// The directory for topologies, logs and spools.
    pub fn scratch(&self) -> &ScratchDir {
        &self.scratch
    }

    /// A path in the directory. By default, a node keeps its spool or dead letters under its own name.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Begins an empty topology for the mesh `test`, with self-metrics off.
    pub fn topology(&self) -> TopologyBuilder<'_> {
        TopologyBuilder {
            deployment: self,
            mesh: "test".to_owned(),
            has_self_metrics: false,
            settings: String::new(),
            brokers: String::new(),
            agents: String::new(),
            consumers: String::new(),
        }
    }

    /// An agent's default entry, to be adjusted and passed to [`TopologyBuilder::custom_agent`].
    pub fn agent_entry(&self, name: &str) -> AgentEntry {
        self.node(name).default_entry(&self.scratch)
    }

    /// Like [`Deployment::agent_entry`], without the STOMP and Graphite listeners.
    pub fn http_only_entry(&self, name: &str) -> AgentEntry {
        AgentEntry::new(name)
            .listen("http", self.node(name).http_address())
            .spool_dir(&self.path(name))
    }

    /// Writes a topology that contains only this agent, starts the agent, and waits until it is ready.
    pub fn start_sole_agent(&self, name: &str, settings: &[&str]) -> PacketboatProcess {
        let topology = self.topology().agent(name, settings).write();
        self.start_agent(name, &topology)
    }

    /// Starts an agent without waiting for it. A `wrapper` works as in [`PacketboatProcess::spawn`].
    pub fn spawn_agent(&self, name: &str, topology: &Path, wrapper: &[&str]) -> PacketboatProcess {
        let http = self.node(name).http_address();
        PacketboatProcess::spawn(&["agent", name], topology, http, &self.scratch, wrapper)
    }

    /// Starts an agent, and waits until it is ready.
    pub fn start_agent(&self, name: &str, topology: &Path) -> PacketboatProcess {
        self.start_agent_binary(&binary_path(), name, topology)
    }

    /// Like [`Deployment::start_agent`], with the binary of any version.
    pub fn start_agent_binary(&self, binary: &Path, name: &str, topology: &Path) -> PacketboatProcess {
        let http = self.node(name).http_address();

        let mut agent =
            PacketboatProcess::spawn_binary(binary, &["agent", name], topology, http, &self.scratch, &[]);
        agent.wait_until_ready();
        agent
    }

    /// Starts a consumer, and waits until it runs. Does not wait for the subscription, because the broker may be down.
    pub fn start_consumer(&self, name: &str, topology: &Path) -> PacketboatProcess {
        self.start_consumer_binary(&binary_path(), name, topology)
    }

    /// Like [`Deployment::start_consumer`], with the binary of any version.
    pub fn start_consumer_binary(&self, binary: &Path, name: &str, topology: &Path) -> PacketboatProcess {
        let http = self.node(name).http_address();
        let dead_letters = self.path(name).display().to_string();
        let arguments = ["consumer", name, "--dead-letters", &dead_letters];

        let mut consumer =
            PacketboatProcess::spawn_binary(binary, &arguments, topology, http, &self.scratch, &[]);
        consumer.wait_until_healthy();
        consumer
    }
}

/// Builds a topology file for a [`Deployment`]. A setting is a YAML key with its value, such as `forward: hub`.
///
/// Some tests edit or extend the resulting text, so they depend on its layout and section order.
#[derive(Debug)]
#[must_use]
pub struct TopologyBuilder<'a> {
    deployment: &'a Deployment,
    mesh: String,
    has_self_metrics: bool,
    settings: String,
    brokers: String,
    agents: String,
    consumers: String,
}

impl TopologyBuilder<'_> {
    /// Sets the mesh name.
    pub fn mesh(mut self, name: &str) -> Self {
        name.clone_into(&mut self.mesh);
        self
    }

    /// Leaves self-metrics on, which is the product's default.
    pub fn with_self_metrics(mut self) -> Self {
        self.has_self_metrics = true;
        self
    }

    /// Sets the default queue.
    pub fn queue(self, queue: &str) -> Self {
        self.setting(&format!("queue: {queue}"))
    }

    /// Adds a top-level setting.
    pub fn setting(mut self, setting: &str) -> Self {
        self.settings += &format!("{setting}\n");
        self
    }

    /// Adds a broker that accepts the harness's login.
    pub fn broker(self, name: &str, address: SocketAddr, settings: &[&str]) -> Self {
        self.failover_broker(name, &[address], settings)
    }

    /// Like [`TopologyBuilder::broker`], with several addresses in failover order.
    pub fn failover_broker(mut self, name: &str, addresses: &[SocketAddr], settings: &[&str]) -> Self {
        self.brokers += &failover_entry(name, addresses, &write_passcode_file(self.deployment.scratch()));
        for setting in settings {
            self.brokers += &format!("    {setting}\n");
        }
        self
    }

    /// Adds complete broker entries, such as the result of [`failover_entry`].
    pub fn custom_brokers(mut self, entries: &str) -> Self {
        self.brokers += entries;
        self
    }

    /// Adds an agent with STOMP, Graphite and HTTP listeners, and a spool.
    pub fn agent(self, name: &str, settings: &[&str]) -> Self {
        let entry = self.deployment.agent_entry(name);
        self.custom_agent(&entry, settings)
    }

    /// Adds an agent with other listeners or another spool.
    pub fn custom_agent(mut self, entry: &AgentEntry, settings: &[&str]) -> Self {
        self.agents += &entry.to_yaml(settings);
        self
    }

    /// Adds a consumer of the broker or agent `source`. `settings` must name its output, see [`graphite_output`].
    pub fn consumer(mut self, name: &str, source: &str, settings: &[&str]) -> Self {
        let settings = settings.join(", ");
        let http = self.deployment.node(name).http_address();
        self.consumers +=
            &format!("  {name}: {{ from: {source}, {settings}, listen: {{ http: '{http}' }} }}\n");
        self
    }

    /// Returns the text of the topology. Empty sections are omitted.
    pub fn to_yaml(&self) -> String {
        let mut yaml = format!("mesh: {}\n", self.mesh);
        if !self.has_self_metrics {
            yaml += "self_metrics: off\n";
        }
        yaml += &self.settings;

        let sections = [("brokers", &self.brokers), ("agents", &self.agents), ("consumers", &self.consumers)];
        for (section, entries) in sections {
            if !entries.is_empty() {
                yaml += &format!("{section}:\n{entries}");
            }
        }
        yaml
    }

    /// Writes `topology.yaml` in the deployment's directory, and returns its path.
    pub fn write(&self) -> PathBuf {
        self.write_as("topology.yaml")
    }

    /// Like [`TopologyBuilder::write`], with another file name.
    pub fn write_as(&self, file_name: &str) -> PathBuf {
        self.deployment.scratch().write(file_name, &self.to_yaml())
    }

    /// Like [`TopologyBuilder::write_as`], for a node that reaches `target` through `proxy`. The node that listens at
    /// `target` needs a file without the proxy.
    pub fn write_with_proxy(&self, file_name: &str, target: SocketAddr, proxy: &FaultProxy) -> PathBuf {
        let yaml = self
            .to_yaml()
            .replace(&target.to_string(), &proxy.address().to_string());
        self.deployment.scratch().write(file_name, &yaml)
    }
}

/// The agent setting for a link named `link` to the Graphite at `address`.
pub fn forward_to_graphite(link: &str, address: SocketAddr) -> String {
    format!("forward: {{ name: {link}, to: 'graphite://{address}' }}")
}

/// The consumer setting for writing to the Graphite at `address`.
pub fn graphite_output(address: SocketAddr) -> String {
    format!("graphite: ['{address}']")
}

/// The consumer setting for remote write to the database at `address`, which may be followed by a path.
pub fn prometheus_output(address: impl Display) -> String {
    format!("to: 'prometheus+http://{address}'")
}
