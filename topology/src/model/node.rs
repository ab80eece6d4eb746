//! A common view of agents and consumers.

use super::{Agent, Consumer, ListenSettings, Mesh, Rule, TlsClientSettings, TlsServerSettings};

/// The settings that agents and consumers share.
#[derive(Debug, Clone, Copy)]
pub struct NodeSettingsRef<'m> {
    /// Its name.
    pub name: &'m str,
    /// The region of an agent.
    pub region: Option<&'m str>,
    /// The name or address of its machine.
    pub host: Option<&'m str>,
    /// The addresses that it listens on.
    pub listen: &'m ListenSettings,
    /// The certificate for its TLS listeners.
    pub tls: Option<&'m TlsServerSettings>,
    /// Its rules, in order.
    pub rules: &'m [Rule],
    /// All its settings.
    pub definition: AgentOrConsumer<'m>,
}

/// The full configuration of a node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum AgentOrConsumer<'m> {
    /// An agent, or a consumer with a spool.
    Agent(&'m Agent),
    /// A consumer with a single database that is not a ring.
    Consumer(&'m Consumer),
}

impl Mesh {
    /// The agents, then the consumers.
    pub fn nodes(&self) -> impl Iterator<Item = NodeSettingsRef<'_>> {
        let agents = self.agents.iter().map(NodeSettingsRef::from_agent);
        let consumers = self.consumers.iter().map(NodeSettingsRef::from_consumer);
        agents.chain(consumers)
    }
}

impl<'m> NodeSettingsRef<'m> {
    fn from_agent(agent: &'m Agent) -> Self {
        Self {
            name: &agent.name,
            region: agent.region.as_deref(),
            host: agent.host.as_deref(),
            listen: &agent.listen,
            tls: agent.tls.as_ref(),
            rules: &agent.rules,
            definition: AgentOrConsumer::Agent(agent),
        }
    }

    fn from_consumer(consumer: &'m Consumer) -> Self {
        Self {
            name: &consumer.name,
            region: None,
            host: consumer.host.as_deref(),
            listen: &consumer.listen,
            tls: consumer.tls.as_ref(),
            rules: &consumer.rules,
            definition: AgentOrConsumer::Consumer(consumer),
        }
    }

    /// The TLS settings for querying other nodes.
    pub fn client_tls(&self) -> &'m TlsClientSettings {
        match self.definition {
            AgentOrConsumer::Agent(agent) => &agent.client_tls,
            AgentOrConsumer::Consumer(consumer) => &consumer.client_tls,
        }
    }

    /// Its key in the topology file.
    pub(crate) fn key_path(&self) -> String {
        let section = match self.definition {
            AgentOrConsumer::Agent(agent) if !agent.is_consumer => "agents",
            _ => "consumers",
        };
        format!("{section}.{}", self.name)
    }

    /// Its systemd unit.
    pub fn systemd_unit(&self) -> String {
        match self.definition {
            AgentOrConsumer::Agent(agent) => agent.systemd_unit(),
            AgentOrConsumer::Consumer(_) => format!("packetboat-consumer@{}", self.name),
        }
    }
}
