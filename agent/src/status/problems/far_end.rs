//! The remedies for a link. They follow from the cause of its fault, and from the program at its far end.

use forwarder::fault::{BrokerFault, FaultKind, LinkFault};

use crate::status::LinkShown;
use crate::status::next_hop::{NextHop, NextHopKind};

/// A port for TLS answers plain HTTP with 400, or hangs up.
const MAY_WANT_TLS: &str =
    "If the port expects TLS, the address in the topology must begin with `prometheus+https://`";

/// The endpoint of a link that a fault speaks of.
pub(super) struct FarEnd {
    cause: FaultKind,
    next_hop: NextHop,
    /// `HOST:PORT`.
    address: String,
    host: String,
    port: String,
    /// The command that tries the way there.
    probe: String,
}

impl FarEnd {
    /// The end of `link` that has `fault`. `node` is the name of this node.
    pub(super) fn of(link: &LinkShown, fault: &LinkFault, node: &str) -> Self {
        let ends =
            || link.next_hops.iter().flat_map(|end| end.addresses.iter().map(move |address| (end, address)));
        let endpoint = fault.endpoint.as_ref().map(ToString::to_string);
        let named = ends().find(|(_, address)| Some(*address) == endpoint.as_ref());
        // A consumer has a database, and a source that it fetches from.
        let is_source = |end: &NextHop| matches!(end.kind, NextHopKind::Broker | NextHopKind::Agent);
        let source = || ends().find(|(end, _)| fault.is_of_source && is_source(end));
        let found = named.or_else(source).or_else(|| ends().next());
        let (next_hop, address) =
            found.map(|(end, address)| (end.clone(), address.clone())).unwrap_or_default();
        let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
        let host = host.trim_matches(['[', ']']).to_owned();
        // `nc` would not go through a proxy.
        let probe = match next_hop.is_behind_proxy {
            true => format!("`packetboat topology check --node {node}`"),
            false => format!("`nc -vz {host} {port}`"),
        };
        Self { cause: fault.kind, next_hop, host, port: port.to_owned(), probe, address }
    }

    /// Advice for a link without a session. Most errors of the links say themselves what is wrong.
    pub(super) fn when_down(&self) -> String {
        let Self { cause, next_hop, host, port, probe, .. } = self;
        let files = "The link reads its files again at each attempt; no restart is needed";
        match (*cause, &next_hop.passcode_file) {
            (FaultKind::Broker(fault), _) => self.when_broker_refuses(fault),
            (FaultKind::Database(_), _) => self.when_database_answers(),
            (FaultKind::Login, Some(file)) => {
                let file = file.display();
                let there = match next_hop.kind {
                    NextHopKind::Agent => format!(". If it is right, run `packetboat status` on {host}"),
                    _ => String::new(),
                };
                format!("Write the passcode that {host} expects now into {file}; no restart is needed{there}")
            }
            (FaultKind::Login, None) => {
                format!("If {host} wants a login, set `login` and `passcode_file`. A client certificate needs a user there")
            }
            (FaultKind::Drained, _) => {
                format!("Give this link another next hop, or run `packetboat drain --cancel` on {host}")
            }
            (FaultKind::Proxy, _) => "The link tries again by itself".to_owned(),
            (FaultKind::Credentials, _) => files.to_owned(),
            // With TLS 1.3, a server refuses our certificate only after the handshake.
            (FaultKind::HungUp, _) if next_hop.has_tls => files.to_owned(),
            (FaultKind::HungUp, _) if next_hop.kind == NextHopKind::Prometheus => {
                format!("Does the database run on {host}? Try {probe}. {MAY_WANT_TLS}")
            }
            (FaultKind::SpoolFull, _) => {
                "The metrics wait there until the spool of this node has room. Nothing is wrong with the other end".to_owned()
            }
            (FaultKind::WrongPath, _) => "Correct the address in the topology".to_owned(),
            (FaultKind::NoQueue, _) => {
                "Make it on the broker. Or write `/queue/` in place of `/amq/queue/` in the topology, then RabbitMQ makes it"
                    .to_owned()
            }
            (FaultKind::WrongPort, _) => format!("Is {port} its port for STOMP? By default that is 61613"),
            (FaultKind::Name, _) => format!("Does `getent hosts {host}` print the right address?"),
            (FaultKind::Silent | FaultKind::Unreachable, _) => {
                format!("The network or a firewall drops the packets: try {probe}")
            }
            (FaultKind::HungUp | FaultKind::Other, _) => match next_hop.kind {
                NextHopKind::Agent => {
                    format!("Does the agent run? On {host}: `systemctl status packetboat@{}`", self.name())
                }
                NextHopKind::Broker => format!("Does the broker run on {host}? Try {probe}"),
                NextHopKind::Graphite => format!("Does carbon run? On {host}: `systemctl status carbon-cache`"),
                NextHopKind::Prometheus => format!("Does the database run on {host}? Try {probe}"),
            },
        }
    }

    /// The name of the agent. The agents of a failover list have one address each.
    fn name(&self) -> &str {
        let NextHop { name, addresses, .. } = &self.next_hop;
        let place = addresses.iter().position(|known| *known == self.address);
        place.and_then(|place| name.split(',').nth(place)).unwrap_or(name)
    }

    /// Advice for a next hop that takes batches and confirms none. If there are several, any of them may be meant.
    pub(super) fn when_stalled(&self) -> String {
        let (which, host, probe) = match &*self.next_hop.addresses {
            all @ [_, _, ..] => (format!("one of {}", all.join(", ")), "its host", String::new()),
            _ => (self.address.clone(), &*self.host, format!(": {}", self.probe)),
        };
        let what = match self.next_hop.kind {
            NextHopKind::Agent => {
                format!("its spool is full, or it hangs: on {host}, run `packetboat status`")
            }
            NextHopKind::Broker => format!(
                "it has a memory or disk alarm, or it hangs: on {host}, run `rabbitmq-diagnostics alarms` and `df -h`"
            ),
            NextHopKind::Graphite => format!(
                "carbon-cache reads nothing while its cache is full, and a restart would lose that cache; or it hangs: on {host}, look \
                 for \"MetricCache is full\" in its log, at `iostat -x 5`, and at its MAX_RECEIVER_CONNECTIONS"
            ),
            NextHopKind::Prometheus => format!("the database on {host} hangs: look at its log and its disk"),
        };
        format!(
            "{which} takes metrics and confirms none. Either {what}; or the network drops the packets{probe}"
        )
    }

    /// Advice for a next hop that takes a few batches on each connection. `error` tells how the last one ended.
    pub(super) fn when_trickling(&self, error: Option<&str>) -> String {
        let Self { address, host, .. } = self;
        match (self.cause, error) {
            (FaultKind::Silent, _) if self.next_hop.kind == NextHopKind::Broker => format!(
                "{address} takes a few batches on each connection, and then blocks it. RabbitMQ does so during a memory or disk \
                 alarm: on {host}, run `rabbitmq-diagnostics alarms`, then free memory or disk, or start the consumers"
            ),
            (FaultKind::Silent, _) | (_, None) => self.when_stalled(),
            (_, Some(error)) => {
                format!("each connection passes only a few batches, and ends: {error}. {}", self.when_slow())
            }
        }
    }

    /// Advice for a next hop that answers each batch with an error.
    pub(super) fn when_refused(&self) -> String {
        let Self { address, host, .. } = self;
        match (self.next_hop.kind, self.cause) {
            (_, FaultKind::Drained | FaultKind::NoQueue) => self.when_down(),
            (NextHopKind::Agent, _) => format!("On {host}, run `packetboat status`"),
            (NextHopKind::Broker, FaultKind::Broker(fault)) => self.when_broker_refuses(fault),
            (NextHopKind::Broker, _) => format!(
                "The queue may be full because nobody drains it: on {host}, run `rabbitmqctl list_queues name messages consumers`"
            ),
            (NextHopKind::Graphite, _) => {
                format!(
                    "Is {address} Graphite's port for lines? That of carbon is 2003 by default, and 2004 takes only pickles"
                )
            }
            (NextHopKind::Prometheus, _) => self.when_database_answers(),
        }
    }

    /// Advice for a database that answers with an error. A proxy may answer in its place.
    fn when_database_answers(&self) -> String {
        String::from(match self.cause {
            FaultKind::Database(301 | 302 | 307 | 308) => {
                "The address has moved: correct it in the topology. It may have to begin with `prometheus+https://`"
            }
            FaultKind::Database(400) if !self.next_hop.has_tls => MAY_WANT_TLS,
            FaultKind::Database(401 | 403) => "Correct the login, the passcode or the `headers` of the link",
            FaultKind::Database(429 | 503) => {
                "It starts, has too much to do, or limits requests: look at its limits, and at those of a proxy before it"
            }
            _ => "Look at the log of the database, and at that of a proxy before it",
        })
    }

    /// Advice for a broker that refuses metrics or a subscription.
    fn when_broker_refuses(&self, fault: BrokerFault) -> String {
        let host = &self.host;
        match fault {
            BrokerFault::NoPermission => {
                format!("On {host}, give the user of the link this right in the `security-setting` of broker.xml")
            }
            BrokerFault::OtherArguments => {
                "The queue was made with other headers: correct the `headers` of the broker in the topology. Or drain and \
                 delete the queue, then the link makes a new one"
                    .to_owned()
            }
            BrokerFault::AccessRefused => format!(
                "The user lacks a right: on {host}, run `rabbitmqctl list_permissions`. It needs all three rights for the queue, and \
                 `write` for `amq.default`"
            ),
            BrokerFault::NoVhost => format!(
                "Correct the `vhost` of the broker in the topology. On {host}, `rabbitmqctl list_user_permissions USER` shows those of the user"
            ),
            BrokerFault::DiskFull => format!("Make room on the disk of {host}"),
            BrokerFault::NodeDown => {
                "Start that node. A quorum queue works without it: `packetboat topology check` shows its headers".to_owned()
            }
        }
    }

    /// Advice for a next hop that is slower than the metrics come.
    pub(super) fn when_slow(&self) -> String {
        let host = &self.host;
        match self.next_hop.kind {
            NextHopKind::Graphite => {
                format!(
                    "carbon is the limit, or the `max_rate` of the link: on {host}, look at `top` and `iostat -x 5`"
                )
            }
            NextHopKind::Broker if self.next_hop.is_plain => format!(
                "the limit is {host}, the network, or the `max_rate` of the link. For a narrow network, give the link `encoding: zstd`: \
                 it needs an eighth of the bytes, and only Packetboat can read it"
            ),
            NextHopKind::Agent if self.next_hop.is_plain => format!(
                "the limit is {host}, the network, or the `max_rate` of the link. For a narrow network, remove `encoding: plain` from \
                 the link: it then needs a fortieth of the bytes"
            ),
            _ => format!("the limit is {host}, the network, or the `max_rate` of the link"),
        }
    }
}
