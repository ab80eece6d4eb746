//! Derives what each login may publish at a broker with `verify_senders`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Agent, Mesh, MeshGraph, NamePrefixes, Upstream, self_metric_prefix};

/// The header that names the publisher of a message. RabbitMQ rejects a value that differs from the session's login.
pub const USER_ID_HEADER: &str = "user-id";

/// The logins of the agents at one broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BrokerLogins {
    /// Keyed by login.
    pub scopes: BTreeMap<String, LoginScope>,
}

/// The agents and metric names that one login may publish for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginScope {
    /// The agents that send with this login.
    pub agents: BTreeSet<String>,
    /// The allowed origins: the sending agents, and every agent that they relay.
    pub origins: BTreeSet<String>,
    /// The names that those origins may use.
    pub prefixes: NamePrefixes,
}

impl BrokerLogins {
    /// Whether some login is limited to prefixes, and could evade that limit by not identifying itself.
    pub fn has_prefixes(&self) -> bool {
        self.scopes.values().any(|scope| !scope.prefixes.is_unrestricted())
    }
}

impl MeshGraph<'_> {
    /// The logins at each broker with `verify_senders`, keyed by broker name.
    ///
    /// They do not depend on the queue, because RabbitMQ lets a publisher reach every queue of its virtual host.
    pub fn verified_logins(&self) -> BTreeMap<String, BrokerLogins> {
        let mesh = self.mesh();
        let mut logins_by_broker = BTreeMap::new();
        for broker in mesh.brokers.iter().filter(|broker| broker.verifies_senders) {
            let mut logins = BrokerLogins::default();
            for agent in &mesh.agents {
                self.add_logins_of_agent(agent, &broker.name, &mut logins);
            }
            for scope in logins.scopes.values_mut() {
                scope.prefixes = self.prefixes_of_origins(&scope.origins);
            }
            logins_by_broker.insert(broker.name.clone(), logins);
        }
        logins_by_broker
    }

    fn add_logins_of_agent(&self, agent: &Agent, broker: &str, logins: &mut BrokerLogins) {
        for link in agent.forward.iter().filter(|link| link.to == [broker]) {
            if let Upstream::Stomp(upstream) = &link.upstream
                && let Some(login) = &upstream.login
            {
                let scope = logins.scopes.entry(login.clone()).or_default();
                scope.agents.insert(agent.name.clone());
                scope.origins.extend(self.origins_passing_through(&agent.name));
            }
        }

        // The permission to send acknowledgements also lets a collecting agent publish metrics.
        for link in agent.collect.iter().filter(|link| link.from == broker) {
            if let Some(login) = &link.upstream.login {
                let scope = logins.scopes.entry(login.clone()).or_default();
                scope.origins.insert(agent.name.clone());
            }
        }
    }

    /// The names that any of `origins` may use.
    fn prefixes_of_origins(&self, origins: &BTreeSet<String>) -> NamePrefixes {
        let mut prefixes = Vec::new();
        for agent in origins.iter().filter_map(|origin| self.agent(origin)) {
            if agent.prefixes.is_unrestricted() {
                return NamePrefixes::default();
            }
            prefixes.extend_from_slice(agent.prefixes.as_slice());
            prefixes.push(self_metric_prefix(&agent.name));
        }
        prefixes.into()
    }
}

impl Mesh {
    /// Whether `name` is a broker with `verify_senders`.
    pub fn verifies_senders_at(&self, name: &str) -> bool {
        self.brokers
            .iter()
            .any(|broker| broker.name == name && broker.verifies_senders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    #[test]
    fn a_login_covers_the_agents_behind_it() {
        let mesh = Topology::parse(
            "mesh: m
x-link: &link { to: mq, passcode_file: /p }
brokers:
  mq: { urls: [stomp://mq], acks: end-to-end, verify_senders: true }
  other: { urls: [stomp://other] }
agents:
  dmz: { host: dmz, prefixes: dmz., forward: hub }
  hub: { host: hub, prefixes: hub., open: true, listen: { stomp: 0.0.0.0:1 }, forward: { <<: *link, login: h } }
  us: { host: us, forward: [{ <<: *link, login: u }, { to: other }] }",
        )
        .unwrap();

        let logins = MeshGraph::from_mesh(&mesh).verified_logins();
        assert_eq!(Vec::from_iter(logins.keys()), ["mq"]);

        let hub = &logins["mq"].scopes["h"];
        assert_eq!(Vec::from_iter(&hub.agents), ["hub"]);
        assert_eq!(Vec::from_iter(&hub.origins), ["dmz", "hub"]);
        assert_eq!(
            hub.prefixes.as_slice(),
            ["carbon.packetboat.dmz.", "carbon.packetboat.hub.", "dmz.", "hub."]
        );
        assert!(logins["mq"].scopes["u"].prefixes.is_unrestricted());
    }
}
