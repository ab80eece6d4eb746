//! Warns about passcodes that cross the network without TLS.

use crate::TopologyDiagnostic;
use crate::flows::{OutboundConnection, OutboundServerSettings};
use crate::model::{AgentOrConsumer, DatabaseUpstream, Endpoint, HttpUrl, Mesh, PollTarget, is_loopback};

const HTTPS_FIX: &str = "use https:// in the URL";

pub(crate) fn cleartext_passcode_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    for node in mesh.nodes() {
        let is_remote = |endpoint: &&Endpoint| {
            !is_loopback(&endpoint.host)
                && node
                    .host
                    .is_none_or(|host| !host.eq_ignore_ascii_case(&endpoint.host))
        };

        for connection in node.outbound_connections() {
            let Some((endpoints, fix)) = find_cleartext_login(&connection) else {
                continue;
            };
            let Some(endpoint) = endpoints.iter().find(is_remote) else {
                continue;
            };

            let is_broker = |name: &&&str| mesh.brokers.iter().any(|broker| broker.name == **name);
            let path = match (connection.remote_nodes.iter().find(is_broker), node.definition) {
                (Some(broker), _) => format!("brokers.{broker}"),
                (None, AgentOrConsumer::Agent(agent)) if !agent.is_consumer => {
                    format!("agents.{}", node.name)
                }
                (None, _) => format!("consumers.{}", node.name),
            };
            let message =
                format!("a passcode is sent to {endpoint} without TLS, so anybody on the path can read it");
            let warning = TopologyDiagnostic::for_key(path, message, fix);
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

/// The endpoints that get a passcode without TLS, and the fix.
fn find_cleartext_login<'m>(connection: &OutboundConnection<'m>) -> Option<(&'m [Endpoint], &'static str)> {
    let over_http = |url: &'m HttpUrl, has_passcode: bool| {
        if has_passcode && !url.is_tls {
            Some((std::slice::from_ref(&url.endpoint), HTTPS_FIX))
        } else {
            None
        }
    };

    match connection.server {
        OutboundServerSettings::Stomp(upstream)
            if upstream.passcode_file.is_none() || upstream.tls.is_some() =>
        {
            None
        }
        OutboundServerSettings::Stomp(upstream) if upstream.is_agent => {
            Some((&upstream.endpoints, "give that agent a `stomp+tls` listener, and set `tls` on the link"))
        }
        OutboundServerSettings::Stomp(upstream) => Some((&upstream.endpoints, "use stomp+tls:// in `urls`")),
        OutboundServerSettings::Database(DatabaseUpstream::Prometheus(database)) => {
            over_http(&database.url, database.passcode_file.is_some())
        }
        OutboundServerSettings::Database(DatabaseUpstream::Graphite(graphite)) => {
            let web = graphite.web.as_ref()?;
            over_http(&web.url, web.passcode_file.is_some())
        }
        OutboundServerSettings::PollTarget(PollTarget::Prometheus(exporter)) => {
            over_http(&exporter.url, exporter.passcode_file.is_some())
        }
        OutboundServerSettings::PollTarget(PollTarget::Munin { .. }) => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn a_passcode_without_tls_to_another_host_is_reported_once() {
        for (url, credentials, expected_count) in [
            ("stomp://mq", "login: u, passcode_file: /p", 1),
            ("stomp+tls://mq", "login: u, passcode_file: /p", 0),
            ("stomp://127.0.0.1:1", "login: u, passcode_file: /p", 0),
            ("stomp://mq", "", 0),
        ] {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: ['{url}'], {credentials} }} }}
agents: {{ a: {{ host: a, forward: {{ to: eu }} }}, b: {{ host: b, forward: {{ to: eu }} }} }}"
            );
            let warnings = super::cleartext_passcode_warnings(&Topology::parse(&text).unwrap());
            assert_eq!(warnings.len(), expected_count, "{url} {credentials}");
        }
    }
}
