//! Lists a mesh's network flows for firewall rules: source, destination and port. Connections within a host are
//! omitted.

use std::net::SocketAddr;

use crate::competing_consumers;
use crate::groups::group_by_key;
use crate::model::{
    Agent, AgentOrConsumer, Consumer, DatabaseUpstream, DeclaredMachine, Endpoint, ListenProtocol,
    ListenerScheme, Mesh, NodeSettingsRef, PollTarget, Proxy, StompUpstream, Upstream,
    find_reachable_status_address, is_loopback,
};

/// The source of optional flows. Any node can display the whole mesh, and listing every pair could produce millions of
/// flows.
pub(crate) const ANY_NODE: &str = "any node";
/// The placeholder for a proxy. It is not a valid node name.
const PROXY: &str = "the proxy";

/// One connection that a firewall has to allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkFlow<'m> {
    /// The node or proxy that opens the connection. `None` for clients outside the topology, such as producers.
    pub from: Option<&'m str>,
    /// The source host, if the topology specifies it.
    pub from_host: Option<&'m str>,
    /// The node that accepts it. For other programs, their kind, such as `Graphite` or `munin-node`.
    pub to: &'m str,
    /// The destination host, if known.
    pub to_host: Option<String>,
    /// The destination port.
    pub port: u16,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// The link or the listener that needs it.
    pub purpose: String,
}

/// An outbound connection of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct OutboundConnection<'m> {
    /// The link that needs it, such as `link eu`.
    pub purpose: String,
    /// The remote nodes. Empty for a database or a poll target.
    pub remote_nodes: Vec<&'m str>,
    /// The remote server.
    pub server: OutboundServerSettings<'m>,
}

/// A server that a node connects to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum OutboundServerSettings<'m> {
    /// A broker or an agent.
    Stomp(&'m StompUpstream),
    /// A database.
    Database(&'m DatabaseUpstream),
    /// A poll target.
    PollTarget(&'m PollTarget),
}

impl<'m> OutboundServerSettings<'m> {
    /// The proxy used to reach the server.
    pub fn proxy(&self) -> Option<&'m Proxy> {
        match self {
            OutboundServerSettings::Stomp(upstream) => upstream.proxy.as_ref(),
            OutboundServerSettings::Database(database) => database.proxy(),
            OutboundServerSettings::PollTarget(_) => None,
        }
    }

    /// The addresses to which a link connects without a proxy. Empty for a poll target, which may be the node itself.
    pub fn direct_link_endpoints(&self) -> &[Endpoint] {
        if self.proxy().is_some() || matches!(self, OutboundServerSettings::PollTarget(_)) {
            return &[];
        }
        self.endpoints()
    }

    /// The addresses that the node may connect to.
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            OutboundServerSettings::Stomp(upstream) => &upstream.endpoints,
            OutboundServerSettings::Database(database) => database.endpoints(),
            OutboundServerSettings::PollTarget(target) => std::slice::from_ref(target.endpoint()),
        }
    }
}

impl Agent {
    /// The agent's outbound connections.
    pub fn outbound_connections(&self) -> Vec<OutboundConnection<'_>> {
        let mut connections = Vec::new();

        for link in &self.forward {
            let server = match &link.upstream {
                Upstream::Stomp(upstream) => OutboundServerSettings::Stomp(upstream),
                Upstream::Database(database) => OutboundServerSettings::Database(database),
            };
            connections.push(OutboundConnection {
                purpose: format!("link {}", link.name),
                remote_nodes: link.to.iter().map(String::as_str).collect(),
                server,
            });
        }

        for collect in &self.collect {
            connections.push(OutboundConnection {
                purpose: format!("collect {}", collect.name),
                remote_nodes: vec![&collect.from],
                server: OutboundServerSettings::Stomp(&collect.upstream),
            });
        }

        for poll in &self.poll {
            connections.push(OutboundConnection {
                purpose: "poll".to_owned(),
                remote_nodes: Vec::new(),
                server: OutboundServerSettings::PollTarget(&poll.target),
            });
        }
        connections
    }
}

impl Consumer {
    /// The consumer's outbound connections.
    pub fn outbound_connections(&self) -> Vec<OutboundConnection<'_>> {
        let source = OutboundConnection {
            purpose: "from".to_owned(),
            remote_nodes: vec![&self.from],
            server: OutboundServerSettings::Stomp(&self.broker),
        };
        let database = OutboundConnection {
            purpose: self.database.kind_name().to_lowercase(),
            remote_nodes: Vec::new(),
            server: OutboundServerSettings::Database(&self.database),
        };
        vec![source, database]
    }
}

impl<'m> NodeSettingsRef<'m> {
    /// The node's outbound connections.
    pub fn outbound_connections(self) -> Vec<OutboundConnection<'m>> {
        match self.definition {
            AgentOrConsumer::Agent(agent) => agent.outbound_connections(),
            AgentOrConsumer::Consumer(consumer) => consumer.outbound_connections(),
        }
    }
}

impl Mesh {
    /// All flows between hosts, in this order: from nodes, from external clients, optional.
    pub fn network_flows(&self) -> Vec<NetworkFlow<'_>> {
        let mut outbound_flows = Vec::new();
        let mut client_flows = Vec::new();
        for node in self.nodes() {
            for connection in node.outbound_connections() {
                outbound_flows.extend(connection_flows(node, &connection));
            }
            for &(key, address) in &node.listen.ports {
                client_flows.extend(listener_flows(node, key, address));
            }
        }
        outbound_flows.extend(self.watermark_query_flows());

        let mut flows = merge_duplicate_flows(outbound_flows);
        flows.extend(client_flows);
        flows.extend(self.mesh_page_flows());
        flows
    }

    /// The connections over which competing consumers query each other's watermarks.
    fn watermark_query_flows(&self) -> Vec<NetworkFlow<'_>> {
        let mut flows = Vec::new();
        for (client, server) in competing_consumers::watermark_query_pairs(self) {
            let Ok(address) = find_reachable_status_address(client, server) else {
                continue;
            };
            if DeclaredMachine::from_host(client.host) == DeclaredMachine::from_host(server.host) {
                continue;
            }

            let host = match server.host {
                Some(host) => host.to_owned(),
                None => address.ip().to_string(),
            };
            let endpoint = Endpoint { host, port: address.port() };
            let source = NetworkFlowSource { name: client.name, host: client.host };
            flows.extend(cross_host_flow(source, server.name, &endpoint, "watermarks"));
        }
        flows
    }

    /// The connections that a node opens while someone is viewing its `/mesh` page. Metric delivery does not depend on
    /// them.
    fn mesh_page_flows(&self) -> Vec<NetworkFlow<'_>> {
        let mut flows = Vec::new();

        let has_several_nodes = self.agents.len() + self.consumers.len() > 1;
        if has_several_nodes {
            flows.extend(self.nodes().filter_map(status_query_flow));
        }

        let source = NetworkFlowSource { name: ANY_NODE, host: None };
        for broker in &self.brokers {
            let Some(management) = &broker.management else { continue };
            for url in &management.urls {
                flows.extend(cross_host_flow(
                    source,
                    &broker.name,
                    &url.endpoint,
                    "optional: management for /mesh",
                ));
            }
        }
        flows
    }
}

/// The connection to the first status listener of `node` that other hosts can reach.
fn status_query_flow(node: NodeSettingsRef<'_>) -> Option<NetworkFlow<'_>> {
    let client_flow = node
        .listen
        .addresses(ListenProtocol::Status)
        .flat_map(|address| listener_flows(node, ListenProtocol::Status.without_tls(), address))
        .next()?;
    Some(NetworkFlow {
        from: Some(ANY_NODE),
        purpose: "optional: status for /mesh".to_owned(),
        ..client_flow
    })
}

/// The side that opens a connection.
#[derive(Clone, Copy)]
struct NetworkFlowSource<'m> {
    /// A node name, [`ANY_NODE`] or [`PROXY`].
    name: &'m str,
    host: Option<&'m str>,
}

/// The connections that `node` opens, and those that a proxy opens for it.
fn connection_flows<'m>(
    node: NodeSettingsRef<'m>,
    connection: &OutboundConnection<'m>,
) -> Vec<NetworkFlow<'m>> {
    let mut flows = Vec::new();
    let mut source = NetworkFlowSource { name: node.name, host: node.host };

    if let Some(Proxy { endpoint, .. }) = connection.server.proxy() {
        flows.extend(cross_host_flow(source, PROXY, endpoint, &connection.purpose));

        let proxy_host = if is_loopback(&endpoint.host) {
            node.host
        } else {
            Some(endpoint.host.as_str())
        };
        source = NetworkFlowSource { name: PROXY, host: proxy_host };
    }

    for (index, endpoint) in connection.server.endpoints().iter().enumerate() {
        let server_name = match connection.server {
            OutboundServerSettings::PollTarget(target) => target.kind_name(),
            OutboundServerSettings::Database(database) => database.kind_name(),
            // In a failover list, each agent has one endpoint. For a broker, all endpoints belong to the same node.
            OutboundServerSettings::Stomp(_) => match connection.remote_nodes.get(index) {
                Some(name) => name,
                None => connection.remote_nodes.last().copied().unwrap_or_default(),
            },
        };
        flows.extend(cross_host_flow(source, server_name, endpoint, &connection.purpose));
    }

    if let OutboundServerSettings::Database(DatabaseUpstream::Graphite(graphite)) = connection.server
        && let Some(web) = &graphite.web
    {
        flows.extend(cross_host_flow(source, "graphite-web", &web.url.endpoint, "graphite_web"));
    }
    flows
}

/// The connection to `endpoint`. `None` if it stays within one machine.
fn cross_host_flow<'m>(
    source: NetworkFlowSource<'m>,
    server_name: &'m str,
    endpoint: &Endpoint,
    purpose: &str,
) -> Option<NetworkFlow<'m>> {
    if is_loopback(&endpoint.host)
        || DeclaredMachine::from_host(source.host) == DeclaredMachine::from_host(Some(&endpoint.host))
    {
        return None;
    }

    Some(NetworkFlow {
        from: Some(source.name),
        from_host: source.host,
        to: server_name,
        to_host: Some(endpoint.host.clone()),
        port: endpoint.port,
        protocol: "tcp",
        purpose: purpose.to_owned(),
    })
}

/// Merges duplicate flows. Several links may share a flow, and several nodes may share the flow from a proxy.
fn merge_duplicate_flows(flows: Vec<NetworkFlow<'_>>) -> Vec<NetworkFlow<'_>> {
    let keyed_flows = flows.into_iter().map(|flow| {
        let key = (flow.from, flow.from_host, flow.to_host.clone(), flow.port);
        (key, flow)
    });

    let mut merged_flows = Vec::new();
    for (_, mut duplicates) in group_by_key(keyed_flows) {
        let mut flow = duplicates.remove(0);
        for NetworkFlow { purpose, .. } in duplicates {
            // Nodes that share a proxy may have links of the same name.
            let is_repeated =
                flow.from == Some(PROXY) && flow.purpose.split(", ").any(|other| other == purpose);
            if !is_repeated {
                flow.purpose += &format!(", {purpose}");
            }
        }
        merged_flows.push(flow);
    }
    merged_flows
}

/// The connections that clients open to a listener of `node`.
fn listener_flows(
    node: NodeSettingsRef<'_>,
    key: ListenerScheme,
    address: SocketAddr,
) -> Vec<NetworkFlow<'_>> {
    let ip = address.ip().to_canonical();
    if ip.is_loopback() {
        return Vec::new();
    }

    let to_host = match node.host {
        Some(host) => Some(host.to_owned()),
        None if ip.is_unspecified() => None,
        None => Some(ip.to_string()),
    };
    let tcp_flow = NetworkFlow {
        from: None,
        from_host: None,
        to: node.name,
        to_host,
        port: address.port(),
        protocol: "tcp",
        purpose: key.to_string(),
    };

    if node.listen.has_udp(key) {
        let udp_flow = NetworkFlow { protocol: "udp", ..tcp_flow.clone() };
        vec![tcp_flow, udp_flow]
    } else {
        vec![tcp_flow]
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn a_link_through_a_proxy_has_two_halves() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq1, stomp://mq2] } }
agents:
  a: { host: a, forward: { to: mq, proxy: 'http://p:3128' } }
  b: { host: b, forward: [{ to: mq, proxy: 'http://p:3128' }, { name: db, to: 'prometheus+https://db', proxy: 'http://p:3128' }] }
  c: { host: c, forward: { name: db, to: 'prometheus+https://db', proxy: 'socks5://localhost:1080' } }";
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        let format_flow = |flow: super::NetworkFlow<'_>| {
            let from = flow.from?;
            let from_host = flow.from_host?;
            let to_host = flow.to_host?;
            Some(format!("{from}@{from_host} -> {}@{to_host} {}: {}", flow.to, flow.port, flow.purpose))
        };

        let expected = [
            "a@a -> the proxy@p 3128: link mq",
            "the proxy@p -> mq@mq1 61613: link mq",
            "the proxy@p -> mq@mq2 61613: link mq",
            "b@b -> the proxy@p 3128: link mq, link db",
            "the proxy@p -> Prometheus@db 443: link db",
            "the proxy@c -> Prometheus@db 443: link db",
        ];
        assert_eq!(
            mesh.network_flows()
                .into_iter()
                .filter_map(format_flow)
                .collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn flows_are_the_connections_between_machines() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq1, stomp://mq2], management: { urls: 'http://mq1:5', login: l, passcode_file: /p } } }
agents:
  us: { host: us, forward: [{ to: mq }, { to: mq, name: copy }, { to: eu, name: eu }] }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1, graphite: 0.0.0.0:2, http: 127.0.0.1:3 }, collect: dmz, poll: { munin: [eu, w] } }
  dmz: { open: true, listen: { stomp: 192.0.2.1:1, http: 192.0.2.1:6 } }
consumers:
  near: { from: eu, host: EU, graphite: ['127.0.0.1:2003', g], listen: { http: 127.0.0.1:4 } }";
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        let format_flow = |flow: &super::NetworkFlow<'_>| {
            let from = flow.from.unwrap_or("clients");
            let from_host = flow.from_host.unwrap_or("?");
            let to = flow.to;
            let to_host = flow.to_host.as_deref().unwrap_or("?");
            let port = format!("{}/{}", flow.port, flow.protocol);
            format!("{from}@{from_host} -> {to}@{to_host} {port}: {}", flow.purpose)
        };

        let flows: Vec<_> = mesh.network_flows().iter().map(format_flow).collect();

        let expected = [
            "us@us -> mq@mq1 61613/tcp: link mq, link copy",
            "us@us -> mq@mq2 61613/tcp: link mq, link copy",
            "us@us -> eu@eu 1/tcp: link eu",
            "eu@eu -> dmz@192.0.2.1 1/tcp: collect dmz",
            "eu@eu -> munin-node@w 4949/tcp: poll",
            "near@EU -> Graphite@g 2003/tcp: graphite",
            "clients@? -> eu@eu 1/tcp: stomp",
            "clients@? -> eu@eu 2/tcp: graphite",
            "clients@? -> eu@eu 2/udp: graphite",
            "clients@? -> dmz@192.0.2.1 1/tcp: stomp",
            "clients@? -> dmz@192.0.2.1 6/tcp: http",
            "any node@? -> dmz@192.0.2.1 6/tcp: optional: status for /mesh",
            "any node@? -> mq@mq1 5/tcp: optional: management for /mesh",
        ];
        assert_eq!(flows, expected);
    }
}
