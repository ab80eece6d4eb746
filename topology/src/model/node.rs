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

/// The entry of a node in the mesh.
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
        let agents =
            self.agents.iter().map(|agent @ Agent { name, region, host, listen, tls, rules, .. }| {
                let entry = Entry::Agent(agent);
                Node {
                    name,
                    region: region.as_deref(),
                    host: host.as_deref(),
                    listen,
                    tls: tls.as_ref(),
                    rules,
                    entry,
                }
            });
        agents.chain(self.consumers.iter().map(
            |consumer @ Consumer { name, host, listen, tls, rules, .. }| {
                let entry = Entry::Consumer(consumer);
                Node { name, region: None, host: host.as_deref(), listen, tls: tls.as_ref(), rules, entry }
            },
        ))
    }
}

impl<'m> Node<'m> {
    /// The TLS settings for querying other nodes.
    pub fn client_tls(&self) -> &'m TlsClient {
        match self.entry {
            Entry::Agent(agent) => &agent.client_tls,
            Entry::Consumer(consumer) => &consumer.client_tls,
        }
    }

    /// Its key in the topology file.
    pub(crate) fn path(&self) -> String {
        let is_agent = matches!(self.entry, Entry::Agent(agent) if !agent.is_consumer);
        format!("{}.{}", if is_agent { "agents" } else { "consumers" }, self.name)
    }

    /// Its systemd unit.
    pub fn unit(&self) -> String {
        match self.entry {
            Entry::Agent(agent) => agent.unit(),
            Entry::Consumer(_) => format!("packetboat-consumer@{}", self.name),
        }
    }
}
