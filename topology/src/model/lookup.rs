//! Looks up a node by a user-supplied name.

use std::error::Error;
use std::fmt;

use super::{Agent, Consumer, Mesh, NodeSettingsRef};
use crate::names::{closest_match, escape_for_message};

impl Mesh {
    /// The agent or consumer of that name.
    ///
    /// # Errors
    ///
    /// The error suggests a similar name, or lists the known ones.
    pub fn node(&self, name: &str) -> Result<NodeSettingsRef<'_>, UnknownNodeError> {
        self.nodes()
            .find(|node| node.name == name)
            .ok_or_else(|| UnknownNodeError::new("node", name, self.nodes().map(|node| node.name).collect()))
    }

    /// The agent of that name.
    ///
    /// # Errors
    ///
    /// The error suggests a similar name, or lists the known ones. If `name` is a consumer, the error shows
    /// the command that runs it.
    pub fn agent(&self, name: &str) -> Result<&Agent, UnknownNodeError> {
        if let Some(agent) = self.agents.iter().find(|agent| agent.name == name) {
            return Ok(agent);
        }
        if self.consumers.iter().any(|consumer| consumer.name == name) {
            return Err(UnknownNodeError::wrong_kind(name, "a", "consumer"));
        }

        let known_names = self.agents.iter().map(|agent| &*agent.name).collect();
        Err(UnknownNodeError::new("agent", name, known_names))
    }

    /// The consumer of that name.
    ///
    /// # Errors
    ///
    /// The same as for [`Mesh::agent`].
    pub fn consumer(&self, name: &str) -> Result<&Consumer, UnknownNodeError> {
        if let Some(consumer) = self.consumers.iter().find(|consumer| consumer.name == name) {
            return Ok(consumer);
        }

        let error = match self.agents.iter().find(|agent| agent.name == name) {
            Some(agent) if agent.is_consumer => UnknownNodeError {
                message: format!(
                    "the consumer `{name}` now needs a spool, and therefore a restart: systemctl restart {}",
                    agent.systemd_unit()
                ),
            },
            Some(_) => UnknownNodeError::wrong_kind(name, "an", "agent"),
            None => {
                let known_names = self.consumers.iter().map(|consumer| &*consumer.name).collect();
                UnknownNodeError::new("consumer", name, known_names)
            }
        };
        Err(error)
    }
}

/// The topology has no node of that kind and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownNodeError {
    message: String,
}

impl UnknownNodeError {
    fn new(kind: &str, name: &str, known_names: Vec<&str>) -> UnknownNodeError {
        let fix = match closest_match(name, known_names.iter().copied()) {
            Some(suggestion) => format!("did you mean `{suggestion}`?"),
            None if known_names.is_empty() => format!("it defines no {kind}s"),
            None => format!("it defines `{}`", known_names.join("`, `")),
        };
        UnknownNodeError {
            message: format!("the topology has no {kind} called `{}`; {fix}", escape_for_message(name)),
        }
    }

    /// `name` exists, but is of the kind `kind`, which has its own command.
    fn wrong_kind(name: &str, article: &str, kind: &str) -> UnknownNodeError {
        UnknownNodeError {
            message: format!("the node `{name}` is {article} {kind}; run `packetboat {kind} {name}`"),
        }
    }
}

impl fmt::Display for UnknownNodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for UnknownNodeError {}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn the_error_for_an_unknown_node_lists_similar_or_known_names() {
        let mesh = Topology::parse("mesh: m\nagents: { us-east: {}, edge: { host: b } }").unwrap();
        assert_eq!(mesh.agent("edge").unwrap().name, "edge");

        let error = |name| mesh.agent(name).unwrap_err().to_string();
        assert_eq!(error("us-eats"), "the topology has no agent called `us-eats`; did you mean `us-east`?");
        assert_eq!(error("zz"), "the topology has no agent called `zz`; it defines `us-east`, `edge`");
        assert_eq!(
            mesh.consumer("zz").unwrap_err().to_string(),
            "the topology has no consumer called `zz`; it defines no consumers"
        );
    }

    #[test]
    fn the_error_for_a_node_of_the_other_kind_names_its_command() {
        let text = "mesh: m\nagents: { edge: {} }\nconsumers: { eu: { from: edge, graphite: [g] } }";
        let mesh = Topology::parse(text).unwrap();

        let error = mesh.agent("eu").unwrap_err().to_string();
        assert_eq!(error, "the node `eu` is a consumer; run `packetboat consumer eu`");

        let error = mesh.consumer("edge").unwrap_err().to_string();
        assert_eq!(error, "the node `edge` is an agent; run `packetboat agent edge`");
    }
}
