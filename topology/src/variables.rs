//! Finds text such as `${HOSTNAME}`, which other programs expand but a topology uses literally.

use crate::TopologyDiagnostic;
use crate::model::{Agent, DatabaseUpstream, Mesh, PollTarget, StompUpstream, Upstream};

/// Whether `text` contains a variable or a reference to a capture group. `US$` and `MSSQL$PROD` do not.
pub(crate) fn has_variable(text: &str) -> bool {
    if ["${", "$(", "%{", "{{"].iter().any(|opening| text.contains(opening)) {
        return true;
    }

    for (position, _) in text.match_indices('$') {
        let mut words = text[position + 1..].split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
        let name = words.next().unwrap_or_default();

        let is_inside_word =
            text[..position].ends_with(char::is_alphanumeric) && name.starts_with(char::is_alphabetic);
        if !name.is_empty() && !is_inside_word {
            return true;
        }
    }
    false
}

/// Warns about variables in the settings where the same text could also be meant literally.
pub(crate) fn unexpanded_variable_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut finder = VariableFinder::default();
    for queue in &mesh.queues {
        finder.check("queues", "a queue name", &queue.name);
    }
    for broker in &mesh.brokers {
        finder.check_stomp(&format!("brokers.{}", broker.name), &broker.stomp);
    }
    for agent in &mesh.agents {
        finder.check_agent(agent);
    }
    for consumer in &mesh.consumers {
        finder.check_database(&format!("consumers.{}", consumer.name), &consumer.database);
    }

    finder.warnings.dedup();
    finder.warnings
}

#[derive(Default)]
struct VariableFinder {
    warnings: Vec<TopologyDiagnostic>,
}

impl VariableFinder {
    fn check_agent(&mut self, agent: &Agent) {
        let section = if agent.is_consumer { "consumers" } else { "agents" };
        let path = format!("{section}.{}", agent.name);

        self.check(&path, "`region`", agent.region.as_deref().unwrap_or_default());
        self.check(&path, "the spool directory", &agent.spool.dir.to_string_lossy());
        for prefix in agent.users.iter().flat_map(|user| &user.prefixes) {
            self.check(&path, "a user's prefix", prefix);
        }

        for poll in &agent.poll {
            if let PollTarget::Prometheus(exporter) = &poll.target {
                self.check(&path, "an exporter URL", &exporter.url.path);
            }
        }

        for link in &agent.forward {
            match &link.upstream {
                Upstream::Database(database) => self.check_database(&path, database),
                Upstream::Stomp(_) => {
                    for queue in link.queues.iter().filter(|queue| queue.destination != queue.queue) {
                        self.check(&path, "a link's `queue`", &queue.destination);
                    }
                }
            }
        }
    }

    fn check_stomp(&mut self, path: &str, stomp: &StompUpstream) {
        self.check(path, "`vhost`", &stomp.vhost);
        self.check_headers(path, &stomp.send_headers);
        self.check_headers(path, &stomp.subscribe_headers);
    }

    fn check_database(&mut self, path: &str, database: &DatabaseUpstream) {
        if let DatabaseUpstream::Prometheus(prometheus) = database {
            self.check(path, "the remote write URL", &prometheus.url.path);
            self.check_headers(path, &prometheus.headers);
        }
    }

    fn check_headers(&mut self, path: &str, headers: &[(String, String)]) {
        for (name, value) in headers {
            self.check(path, &format!("the header `{name}`"), value);
        }
    }

    /// The warning does not quote `value`, which may be a secret.
    fn check(&mut self, path: &str, setting: &str, value: &str) {
        if has_variable(value) {
            let message = format!("{setting} seems to contain a variable, which is not expanded");
            self.warnings.push(TopologyDiagnostic::for_key(
                path.to_owned(),
                message,
                "write the value itself",
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn a_variable_in_a_tenant_header_is_warned_of() {
        let text = "mesh: m\nagents: { a: { forward: { name: p, to: 'prometheus+http://db', headers: { X-Scope-OrgID: $ORG } } } }";
        let warnings = Topology::parse(text).unwrap().warnings();

        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].message.starts_with("the header `X-Scope-OrgID` seems"), "{warnings:?}");
    }
}
