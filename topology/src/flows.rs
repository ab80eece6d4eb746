//! Lists a mesh's network flows for firewall rules: source, destination and port. Connections within a host are
//! omitted.

use std::net::SocketAddr;

use crate::competing;
use crate::groups::grouped;
use crate::model::{
    Agent, Consumer, Database, Endpoint, Entry, ListenKey, Machine, Mesh, Node, PollTarget, Protocol, Proxy,
    StompUpstream, Upstream, is_loopback,
};

/// The source of optional flows. Any node can display the whole mesh, and listing every pair could produce millions of
/// flows.
pub(crate) const ANY_NODE: &str = "any node";
/// The placeholder for a proxy. It is not a valid node name.
const PROXY: &str = "the proxy";

/// One connection that a firewall has to allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow<'m> {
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
pub struct Dial<'m> {
    /// The link that needs it, such as `link eu`.
    pub purpose: String,
    /// The remote nodes. Empty for a database or a poll target.
    pub to: Vec<&'m str>,
    /// The remote server.
    pub server: Server<'m>,
}

/// A server that a node connects to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Server<'m> {
    /// A broker or an agent.
    Stomp(&'m StompUpstream),
    /// A database.
    Database(&'m Database),
    /// A poll target.
    Polled(&'m PollTarget),
}

impl<'m> Server<'m> {
    /// The proxy used to reach the server.
    pub fn proxy(&self) -> Option<&'m Proxy> {
        match self {
            Server::Stomp(upstream) => upstream.proxy.as_ref(),
            Server::Database(database) => database.proxy(),
            Server::Polled(_) => None,
        }
    }

    /// The addresses that the node may connect to.
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Server::Stomp(upstream) => &upstream.endpoints,
            Server::Database(database) => database.endpoints(),
            Server::Polled(target) => std::slice::from_ref(target.endpoint()),
        }
    }
}

impl Agent {
    /// The agent's outbound connections.
    pub fn dials(&self) -> Vec<Dial<'_>> {
        let forward = self.forward.iter().map(|link| Dial {
            purpose: format!("link {}", link.name),
            to: link.to.iter().map(String::as_str).collect(),
            server: match &link.upstream {
                Upstream::Stomp(upstream) => Server::Stomp(upstream),
                Upstream::Database(database) => Server::Database(database),
            },
        });
        let collect = self.collect.iter().map(|collect| Dial {
            purpose: format!("collect {}", collect.name),
            to: vec![&collect.from],
            server: Server::Stomp(&collect.upstream),
        });
        let poll = self.poll.iter().map(|poll| Dial {
            purpose: "poll".to_owned(),
            to: Vec::new(),
            server: Server::Polled(&poll.target),
        });
        forward.chain(collect).chain(poll).collect()
    }
}

impl Consumer {
    /// The consumer's outbound connections.
    pub fn dials(&self) -> Vec<Dial<'_>> {
        let from =
            Dial { purpose: "from".to_owned(), to: vec![&self.from], server: Server::Stomp(&self.broker) };
        let purpose = self.database.kind().to_lowercase();
        vec![from, Dial { purpose, to: Vec::new(), server: Server::Database(&self.database) }]
    }
}

impl<'m> Node<'m> {
    /// The node's outbound connections.
    pub fn dials(self) -> Vec<Dial<'m>> {
        match self.entry {
            Entry::Agent(agent) => agent.dials(),
            Entry::Consumer(consumer) => consumer.dials(),
        }
    }
}

impl Mesh {
    /// All flows between hosts, in this order: from nodes, from external clients, optional.
    pub fn flows(&self) -> Vec<Flow<'_>> {
        let mut opened = Vec::new();
        let mut accepted = Vec::new();
        for node @ Node { name, host, listen, .. } in self.nodes() {
            opened.extend(node.dials().iter().flat_map(|dial| flows_of_dial((name, host), dial)));
            accepted.extend(
                listen.ports.iter().flat_map(|(key, address)| {
                    from_clients(name, host, *key, *address, listen.has_udp(*key))
                }),
            );
        }
        for (asker, asked) in competing::asking_pairs(self) {
            let Ok(address) = competing::listener(asker, asked) else { continue };
            let host = asked.host.map_or_else(|| address.ip().to_string(), str::to_owned);
            if Machine::of(asker.host) != Machine::of(asked.host) {
                opened.extend(flow(
                    (asker.name, asker.host),
                    asked.name,
                    &Endpoint { host, port: address.port() },
                    "watermarks",
                ));
            }
        }
        joined(opened).chain(accepted).chain(self.optional_flows()).collect()
    }

    /// The connections that a node opens while someone is viewing its `/mesh` page. Metric delivery does not depend on
    /// them.
    fn optional_flows(&self) -> Vec<Flow<'_>> {
        let has_others = self.agents.len() + self.consumers.len() > 1;
        let pages = self.nodes().filter(|_| has_others).filter_map(|Node { name, host, listen, .. }| {
            listen
                .addresses(Protocol::Pages)
                .find_map(|it| from_clients(name, host, Protocol::Pages.plain(), it, false).next())
        });
        let purpose = "optional: status for /mesh";
        let mut flows: Vec<_> =
            pages.map(|flow| Flow { from: Some(ANY_NODE), purpose: purpose.to_owned(), ..flow }).collect();
        for broker in &self.brokers {
            for url in broker.management.iter().flat_map(|it| &it.urls) {
                flows.extend(flow(
                    (ANY_NODE, None),
                    &broker.name,
                    &url.endpoint,
                    "optional: management for /mesh",
                ));
            }
        }
        flows
    }
}

/// The name of a node or [`PROXY`], and its machine.
type Opener<'m> = (&'m str, Option<&'m str>);

/// The connections that `node` opens, and those that a proxy opens for it.
fn flows_of_dial<'m>(node: Opener<'m>, dial: &Dial<'m>) -> Vec<Flow<'m>> {
    let mut flows = Vec::new();
    let mut from = node;
    if let Some(Proxy { endpoint, .. }) = dial.server.proxy() {
        flows.extend(flow(node, PROXY, endpoint, &dial.purpose));
        from = (PROXY, if is_loopback(&endpoint.host) { node.1 } else { Some(&*endpoint.host) });
    }
    for (number, endpoint) in dial.server.endpoints().iter().enumerate() {
        let to = match dial.server {
            Server::Polled(target) => target.kind(),
            Server::Database(database) => database.kind(),
            // In a failover list, each agent has one endpoint. For a broker, all endpoints belong to the same node.
            Server::Stomp(_) => dial.to.get(number).or(dial.to.last()).copied().unwrap_or_default(),
        };
        flows.extend(flow(from, to, endpoint, &dial.purpose));
    }

    if let Server::Database(Database::Graphite(graphite)) = dial.server
        && let Some(web) = &graphite.web
    {
        flows.extend(flow(from, "graphite-web", &web.url.endpoint, "graphite_web"));
    }
    flows
}

/// The connection to `endpoint`. `None` if it stays within one machine.
fn flow<'m>(
    (from, from_host): Opener<'m>,
    to: &'m str,
    endpoint: &Endpoint,
    purpose: &str,
) -> Option<Flow<'m>> {
    let Endpoint { host, port } = endpoint.clone();
    if is_loopback(&host) || Machine::of(from_host) == Machine::of(Some(&host)) {
        return None;
    }
    let purpose = purpose.to_owned();
    Some(Flow { from: Some(from), from_host, to, to_host: Some(host), port, protocol: "tcp", purpose })
}

/// Merges duplicate flows. Several links may share a flow, and several nodes may share the flow from a proxy.
fn joined(flows: Vec<Flow<'_>>) -> impl Iterator<Item = Flow<'_>> {
    let routes = flows.into_iter().map(|it| ((it.from, it.from_host, it.to_host.clone(), it.port), it));
    grouped(routes).into_iter().filter_map(|(_, flows)| {
        flows.into_iter().reduce(|mut all, Flow { purpose, .. }| {
            if all.from != Some(PROXY) || all.purpose.split(", ").all(|known| known != purpose) {
                all.purpose += &format!(", {purpose}");
            }
            all
        })
    })
}

/// The connections that clients open to a listener.
fn from_clients<'m>(
    to: &'m str,
    host: Option<&'m str>,
    key: ListenKey,
    address: SocketAddr,
    has_udp: bool,
) -> impl Iterator<Item = Flow<'m>> {
    let ip = address.ip().to_canonical();
    let to_host = host.map(str::to_owned).or_else(|| (!ip.is_unspecified()).then(|| ip.to_string()));
    let protocols: &[&str] = match has_udp {
        _ if ip.is_loopback() => &[],
        true => &["tcp", "udp"],
        false => &["tcp"],
    };
    protocols.iter().map(move |protocol| Flow {
        from: None,
        from_host: None,
        to,
        to_host: to_host.clone(),
        port: address.port(),
        protocol,
        purpose: key.to_string(),
    })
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
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let flow = |it: super::Flow<'_>| {
            let (from, from_host, to_host) = (it.from?, it.from_host?, it.to_host?);
            Some(format!("{from}@{from_host} -> {}@{to_host} {}: {}", it.to, it.port, it.purpose))
        };
        let expected = [
            "a@a -> the proxy@p 3128: link mq",
            "the proxy@p -> mq@mq1 61613: link mq",
            "the proxy@p -> mq@mq2 61613: link mq",
            "b@b -> the proxy@p 3128: link mq, link db",
            "the proxy@p -> Prometheus@db 443: link db",
            "the proxy@c -> Prometheus@db 443: link db",
        ];
        assert_eq!(mesh.flows().into_iter().filter_map(flow).collect::<Vec<_>>(), expected);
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
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let flow = |flow: &super::Flow<'_>| {
            let (from, to) = (flow.from.unwrap_or("clients"), flow.to);
            let (from_host, to_host) =
                (flow.from_host.unwrap_or("?"), flow.to_host.as_deref().unwrap_or("?"));
            let port = format!("{}/{}", flow.port, flow.protocol);
            format!("{from}@{from_host} -> {to}@{to_host} {port}: {}", flow.purpose)
        };
        let flows: Vec<_> = mesh.flows().iter().map(flow).collect();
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
