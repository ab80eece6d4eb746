//! A common view of agents and consumers.

use super::{Agent, Consumer, Listen, Mesh, Rule, TlsClient, TlsServer};

/// The settings that agents and consumers share.
#[derive(Debug, Clone, Copy)]
pub struct Node<'m> {
    /// Its name.
    pub name: &'m str,
    /// The region of an agent.
    pub region: Option<&'m str>,
    /// The name or address of its machine.
    pub host: Option<&'m str>,
    /// The addresses that it listens on.
    pub listen: &'m Listen,
    /// The certificate for its TLS listeners.
    pub tls: Option<&'m TlsServer>,
    /// Its rules, in order.
    pub rules: &'m [Rule],
    /// All its settings.
    pub entry: Entry<'m>,
}

/// The full configuration of a node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Entry<'m> {
    /// An agent, or a consumer with a ring.
    Agent(&'m Agent),
    /// A consumer without a ring.
    Consumer(&'m Consumer),
}

impl Mesh {
    /// The agents, then the consumers.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        let agents = self.agents.iter().map(Node::from_agent);
        let consumers = self.consumers.iter().map(Node::from_consumer);
        agents.chain(consumers)
    }
}

impl<'m> Node<'m> {
    fn from_agent(agent: &'m Agent) -> Self {
        Self {
            name: &agent.name,
            region: agent.region.as_deref(),
            host: agent.host.as_deref(),
            listen: &agent.listen,
            tls: agent.tls.as_ref(),
            rules: &agent.rules,
            entry: Entry::Agent(agent),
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
            entry: Entry::Consumer(consumer),
        }
    }

    /// The TLS settings for querying other nodes.
    pub fn client_tls(&self) -> &'m TlsClient {
        match self.entry {
            Entry::Agent(agent) => &agent.client_tls,
            Entry::Consumer(consumer) => &consumer.client_tls,
        }
    }

    /// Its key in the topology file.
    pub(crate) fn path(&self) -> String {
        let section = match self.entry {
            Entry::Agent(agent) if !agent.is_consumer => "agents",
            _ => "consumers",
        };
        format!("{section}.{}", self.name)
    }

    /// Its systemd unit.
    pub fn unit(&self) -> String {
        match self.entry {
            Entry::Agent(agent) => agent.unit(),
            Entry::Consumer(_) => format!("packetboat-consumer@{}", self.name),
        }
    }
}
