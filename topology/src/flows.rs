//! Lists the connections of a mesh: who must reach whom, on which port. Connections within one machine are left out.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::check::machines::{Machine, is_loopback};
use crate::model::{Agent, Consumer, Database, Endpoint, Listen, Mesh, PollTarget, StompUpstream, Upstream};

/// Opens the optional connections. Each node may show the whole mesh, and one flow for each pair would be millions.
pub(crate) const ANY_NODE: &str = "any node";

/// One connection that a firewall has to allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow<'m> {
    /// The node that opens it. `None`: clients that the topology does not know, such as producers.
    pub from: Option<&'m str>,
    /// The machine of that node, if the topology names it.
    pub from_host: Option<&'m str>,
    /// The node that accepts it. For other programs, their kind, such as `Graphite` or `munin-node`.
    pub to: &'m str,
    /// The machine of that node, if it is known.
    pub to_host: Option<String>,
    /// The port there.
    pub port: u16,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// The link or the listener that needs it.
    pub purpose: String,
}

/// An upstream that a node dials.
#[derive(Debug, Clone, PartialEq)]
pub struct Dial<'m> {
    /// The link that needs it, such as `link eu`.
    pub purpose: String,
    /// The nodes at the far end. Empty for a database and for a polled program.
    pub to: Vec<&'m str>,
    /// The server at the far end.
    pub server: Server<'m>,
}

/// A server that a node dials.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Server<'m> {
    /// A broker or an agent.
    Stomp(&'m StompUpstream),
    /// A database.
    Database(&'m Database),
    /// A program that the agent asks for its metrics.
    Polled(&'m PollTarget),
}

impl Server<'_> {
    /// The addresses that the node may dial.
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Server::Stomp(upstream) => &upstream.endpoints,
            Server::Database(database) => database.endpoints(),
            Server::Polled(target) => std::slice::from_ref(target.endpoint()),
        }
    }
}

impl Agent {
    /// Every upstream that the agent dials.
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
    /// Every server that the consumer dials.
    pub fn dials(&self) -> Vec<Dial<'_>> {
        let from =
            Dial { purpose: "from".to_owned(), to: vec![&self.from], server: Server::Stomp(&self.broker) };
        let purpose = self.database.kind().to_lowercase();
        vec![from, Dial { purpose, to: Vec::new(), server: Server::Database(&self.database) }]
    }

    /// Its listeners, in the form of an agent's.
    pub fn listen(&self) -> Listen {
        Listen { http: self.http, https: self.https, ..Listen::default() }
    }
}

impl Mesh {
    /// All connections between machines: first those that nodes open, then those of other clients, then the optional ones.
    pub fn flows(&self) -> Vec<Flow<'_>> {
        let agents =
            self.agents.iter().map(|it| (&*it.name, it.host.as_deref(), it.dials(), it.listen.clone()));
        let consumers =
            self.consumers.iter().map(|it| (&*it.name, it.host.as_deref(), it.dials(), it.listen()));
        let (mut opened, mut accepted) = (Vec::new(), Vec::new());
        for (name, host, dials, listen) in agents.chain(consumers) {
            opened.extend(of_dials(name, host, &dials));
            accepted.extend(
                listen.all().into_iter().flat_map(|(key, address)| from_clients(name, host, key, address)),
            );
        }
        opened.extend(accepted);
        opened.extend(self.optional_flows());
        opened
    }

    /// The connections of a node whose page `/mesh` is open. Metrics flow without them.
    fn optional_flows(&self) -> Vec<Flow<'_>> {
        let agents =
            self.agents.iter().map(|it| (&*it.name, it.host.as_deref(), it.listen.http, it.listen.https));
        let consumers = self.consumers.iter().map(|it| (&*it.name, it.host.as_deref(), it.http, it.https));
        let has_others = self.agents.len() + self.consumers.len() > 1;
        let pages = agents.chain(consumers).filter(|_| has_others).filter_map(|(name, host, http, https)| {
            [http, https].into_iter().flatten().find_map(|it| from_clients(name, host, "", it).next())
        });
        let mut flows: Vec<_> = pages
            .map(|flow| Flow {
                from: Some(ANY_NODE),
                purpose: "optional: status for /mesh".to_owned(),
                ..flow
            })
            .collect();
        for broker in &self.brokers {
            let endpoints = broker.management.iter().flat_map(|it| &it.urls).map(|url| &url.endpoint);
            flows.extend(endpoints.filter(|it| !is_loopback(&it.host)).map(|endpoint| Flow {
                from: Some(ANY_NODE),
                from_host: None,
                to: &broker.name,
                to_host: Some(endpoint.host.clone()),
                port: endpoint.port,
                protocol: "tcp",
                purpose: "optional: management for /mesh".to_owned(),
            }));
        }
        flows
    }
}

/// The connections that a node opens. Several links may share a connection's route.
fn of_dials<'m>(from: &'m str, from_host: Option<&'m str>, dials: &[Dial<'m>]) -> Vec<Flow<'m>> {
    let (mut flows, mut places): (Vec<Flow<'m>>, HashMap<&Endpoint, usize>) = Default::default();
    let all =
        dials.iter().flat_map(|dial| dial.server.endpoints().iter().enumerate().map(move |it| (dial, it)));
    for (dial, (number, endpoint)) in all {
        let same_host = from_host.is_some() && Machine::of(from_host) == Machine::of(Some(&endpoint.host));
        if same_host || is_loopback(&endpoint.host) {
            continue;
        }
        // The agents of a failover list have one endpoint each. A broker has all its endpoints.
        let node = dial.to.get(number).or(dial.to.last()).copied();
        let to = match dial.server {
            Server::Polled(target) => target.kind(),
            Server::Database(database) => database.kind(),
            Server::Stomp(_) => node.unwrap_or_default(),
        };
        let place = *places.entry(endpoint).or_insert(flows.len());
        match flows.get_mut(place) {
            Some(flow) => flow.purpose += &format!(", {}", dial.purpose),
            None => flows.push(Flow {
                from: Some(from),
                from_host,
                to,
                to_host: Some(endpoint.host.clone()),
                port: endpoint.port,
                protocol: "tcp",
                purpose: dial.purpose.clone(),
            }),
        }
    }
    flows
}

/// The connections that clients open to a listener.
fn from_clients<'m>(
    to: &'m str,
    host: Option<&'m str>,
    key: &'static str,
    address: SocketAddr,
) -> impl Iterator<Item = Flow<'m>> {
    let ip = address.ip().to_canonical();
    let to_host = host.map(str::to_owned).or_else(|| (!ip.is_unspecified()).then(|| ip.to_string()));
    let protocols: &[&str] = match key {
        _ if ip.is_loopback() => &[],
        "graphite" => &["tcp", "udp"],
        _ => &["tcp"],
    };
    protocols.iter().map(move |protocol| Flow {
        from: None,
        from_host: None,
        to,
        to_host: to_host.clone(),
        port: address.port(),
        protocol,
        purpose: key.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use crate::Topology;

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
