//! Chooses the remedy for a link from the error kind and the kind of next hop.

use forwarder::link_error::{BrokerErrorKind, LinkErrorKind};

use crate::LinkStatusView;
use crate::next_hop::{NextHopDetails, NextHopKind};

/// A TLS port responds to plain HTTP with 400, or closes the connection.
const TLS_SCHEME_ADVICE: &str =
    "If the port expects TLS, the address in the topology must begin with `prometheus+https://`";

/// Gives advice about the link endpoint that an error refers to.
pub(super) struct LinkRemedyAdvisor {
    cause: LinkErrorKind,
    next_hop: NextHopDetails,
    /// `HOST:PORT`.
    address: String,
    host: String,
    port: String,
    /// A command that tests connectivity to the endpoint.
    probe_command: String,
    is_path_working: bool,
    has_other_broker: bool,
}

impl LinkRemedyAdvisor {
    /// Advises on the endpoint at which `link` is failing. `node` is the name of this node.
    pub(super) fn for_failure(link: &LinkStatusView, node: &str) -> Self {
        let cause = link.failure_cause().map(|cause| cause.kind).unwrap_or_default();
        Self { cause, ..Self::new(link, find_failed_endpoint(link), node) }
    }

    /// Advises on a `next_hop` of `link` that has reported no error.
    pub(super) fn for_next_hop(link: &LinkStatusView, next_hop: &NextHopDetails, node: &str) -> Self {
        let endpoint = next_hop.addresses.first().map(|address| (next_hop, address.as_str()));
        Self::new(link, endpoint, node)
    }

    fn new(link: &LinkStatusView, endpoint: Option<(&NextHopDetails, &str)>, node: &str) -> Self {
        let (next_hop, address) = match endpoint {
            Some((next_hop, address)) => (next_hop.clone(), address.to_owned()),
            None => (NextHopDetails::default(), String::new()),
        };

        // The kernel shows whether packets arrive, but only as far as a proxy.
        let is_path_working = !next_hop.is_behind_proxy
            && link
                .network
                .as_ref()
                .is_some_and(|path| path.address == address && !path.is_blocked);

        let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
        let host = host.trim_matches(['[', ']']).to_owned();

        // `nc` would not go through a proxy.
        let probe_command = if next_hop.is_behind_proxy {
            format!("`packetboat topology check --node {node}`")
        } else {
            format!("`nc -vz {host} {port}`")
        };

        Self {
            cause: LinkErrorKind::default(),
            is_path_working,
            has_other_broker: link.has_other_broker,
            next_hop,
            host,
            port: port.to_owned(),
            probe_command,
            address,
        }
    }

    /// Advice for a disconnected link. It follows the link's error, which usually explains the cause.
    pub(super) fn advice_when_down(&self) -> String {
        let Self { cause, next_hop, host, port, probe_command, .. } = self;
        let reread_advice = "The link rereads its files on every attempt; no restart is needed";

        match *cause {
            LinkErrorKind::Broker(error) => self.advice_for_broker_error(error),
            LinkErrorKind::Database(_) => self.advice_for_database_error(),
            LinkErrorKind::LoginRejected => self.advice_for_login_error(),
            LinkErrorKind::Drained => {
                format!("Point this link at another next hop, or run `packetboat drain --cancel` on {host}")
            }
            LinkErrorKind::Proxy => "The link retries automatically".to_owned(),
            LinkErrorKind::Credentials => reread_advice.to_owned(),
            // With TLS 1.3, a server rejects the client certificate only after the handshake.
            LinkErrorKind::ClosedWithoutResponse if next_hop.has_tls => reread_advice.to_owned(),
            LinkErrorKind::ClosedWithoutResponse if next_hop.kind == NextHopKind::Prometheus => {
                format!("Is the database running on {host}? Try {probe_command}. {TLS_SCHEME_ADVICE}")
            }
            LinkErrorKind::SpoolFull => {
                "Metrics stay queued at the source until this node's spool has free space. The source itself \
                 is fine"
                    .to_owned()
            }
            LinkErrorKind::WrongPath => "Correct the address in the topology".to_owned(),
            LinkErrorKind::QueueNotFound => {
                "Create the queue on the broker, or replace `/amq/queue/` with `/queue/` in the topology so \
                 that RabbitMQ creates it"
                    .to_owned()
            }
            LinkErrorKind::WrongPort => format!("Check that {port} is the STOMP port; the default is 61613"),
            LinkErrorKind::NameResolution => format!("Check name resolution with `getent hosts {host}`"),
            LinkErrorKind::PacketsDropped => self.advice_when_packets_are_dropped(),
            // The kernel cannot see that packets are dropped on their way here, or behind a proxy.
            LinkErrorKind::Unresponsive => self.prepend_tunnel_advice(format!(
                "The program on {host} may be hung, or {port} may be the wrong port. Otherwise the network is dropping \
                 packets: {}",
                self.path_test()
            )),
            LinkErrorKind::Unreachable => {
                format!("The network or a firewall is dropping packets: try {probe_command}")
            }
            LinkErrorKind::ClosedWithoutResponse => format!(
                "A tunnel or load balancer on {} does this if it cannot reach its target: check its log and the network \
                 behind it. {}",
                self.address,
                self.advice_when_stopped()
            ),
            LinkErrorKind::Other => self.advice_when_stopped(),
        }
    }

    fn advice_when_stopped(&self) -> String {
        let Self { next_hop, host, probe_command, .. } = self;
        match next_hop.kind {
            NextHopKind::Agent => format!(
                "Is the agent running? On {host}: `systemctl status packetboat@{}`",
                next_hop.component_at(&self.address).name
            ),
            NextHopKind::Broker => format!("Is the broker running on {host}? Try {probe_command}"),
            NextHopKind::Graphite => format!("Is carbon running? On {host}: `systemctl status carbon-cache`"),
            NextHopKind::Prometheus => format!("Is the database running on {host}? Try {probe_command}"),
        }
    }

    /// Puts the proxy or a possible tunnel before the `advice` about a next hop that does not respond.
    fn prepend_tunnel_advice(&self, advice: String) -> String {
        let address = &self.address;
        if self.next_hop.is_behind_proxy {
            format!("Check the proxy, and its network path to {address}. {advice}")
        } else if self.next_hop.may_be_tunnelled(address) {
            format!("If {address} is a tunnel such as stunnel, check the network behind it first. {advice}")
        } else {
            advice
        }
    }

    /// Advice for connections that open, but whose packets do not arrive.
    pub(super) fn advice_when_packets_are_dropped(&self) -> String {
        format!("The network or a firewall is dropping packets: {}", self.path_test())
    }

    fn path_test(&self) -> String {
        let Self { host, probe_command, .. } = self;
        if self.next_hop.is_behind_proxy {
            return format!("try {probe_command}");
        }
        format!(
            "try {probe_command}. If that works, check with `ping -M do -s 1212 {host}` that the path carries packets of \
             1,240 bytes"
        )
    }

    fn advice_for_login_error(&self) -> String {
        let host = &self.host;
        let Some(file) = &self.next_hop.passcode_file else {
            return format!(
                "If {host} requires a login, set `login` and `passcode_file`. A client certificate needs a \
                 matching user there"
            );
        };

        let file = file.display();
        let mut advice = format!("Write the current passcode for {host} to {file}; no restart is needed");
        match self.next_hop.kind {
            NextHopKind::Agent => {
                advice += &format!(". If the passcode is correct, run `packetboat status` on {host}");
            }
            NextHopKind::Broker => {
                advice += ". If other nodes are rejected too, the broker has lost its users instead";
            }
            NextHopKind::Graphite | NextHopKind::Prometheus => {}
        }
        advice
    }

    /// Advice for a next hop that receives batches but confirms none. With several addresses, any of them may be the
    /// cause.
    pub(super) fn advice_when_stalled(&self) -> String {
        let addresses = &self.next_hop.addresses;
        let is_ambiguous = addresses.len() > 1;
        let endpoint = if is_ambiguous {
            format!("one of {}", addresses.join(", "))
        } else {
            self.address.clone()
        };
        let host = if is_ambiguous { "its host" } else { &self.host };
        let probe_hint = if is_ambiguous {
            String::new()
        } else {
            format!(": try {}", self.probe_command)
        };

        let advice = match self.next_hop.kind {
            NextHopKind::Agent => {
                format!("The agent may be hung or its spool full: on {host}, run `packetboat status`")
            }
            NextHopKind::Broker if self.has_other_broker => {
                format!(
                    "The broker may be hung, or out of memory or disk space: on {host}, check its log and `df -h`"
                )
            }
            NextHopKind::Broker => format!(
                "The broker may be hung or have a memory or disk alarm: on {host}, run `rabbitmq-diagnostics \
                 alarms` and `df -h`"
            ),
            NextHopKind::Graphite => format!(
                "Carbon may be hung or its cache full (a restart would lose the cache): on {host}, check its log \
                 for 'MetricCache is full', its MAX_RECEIVER_CONNECTIONS, and `iostat -x 5`"
            ),
            NextHopKind::Prometheus => format!("The database on {host} may be hung: check its log and disk"),
        };

        let advice = self.prepend_tunnel_advice(advice);
        let mut text = format!("{endpoint} is not confirming the metrics sent to it. {advice}");
        if !self.is_path_working {
            text += &format!(". Otherwise, the network is dropping packets{probe_hint}");
        }
        text
    }

    /// Advice for a next hop that accepts only a few batches per connection. `error` is why the last connection closed.
    pub(super) fn advice_when_trickling(&self, error: Option<&str>) -> String {
        let Self { address, host, .. } = self;
        match (self.cause, error) {
            (LinkErrorKind::Unresponsive, _)
                if self.next_hop.kind == NextHopKind::Broker && !self.has_other_broker =>
            {
                format!(
                    "{address} blocks each connection after a few batches. RabbitMQ does this during a memory or disk \
                 alarm: on {host}, run `rabbitmq-diagnostics alarms`, then free memory or disk space, or start \
                 the consumers"
                )
            }
            (LinkErrorKind::Unresponsive, _) | (_, None) => self.advice_when_stalled(),
            // A connection that an alarm has blocked can also end with a reset.
            (_, Some(error)) if self.next_hop.kind == NextHopKind::Broker => {
                format!("each connection closes after a few batches: {error}. {}", self.advice_when_stalled())
            }
            (_, Some(error)) => {
                format!("each connection closes after a few batches: {error}; {}", self.advice_when_slow())
            }
        }
    }

    /// Advice for a next hop that rejects every batch.
    pub(super) fn advice_when_rejected(&self) -> String {
        let Self { address, host, .. } = self;
        match (self.next_hop.kind, self.cause) {
            (_, LinkErrorKind::Drained | LinkErrorKind::QueueNotFound) => self.advice_when_down(),
            (NextHopKind::Agent, _) => format!("On {host}, run `packetboat status`"),
            (NextHopKind::Broker, LinkErrorKind::Broker(error)) => self.advice_for_broker_error(error),
            (NextHopKind::Broker, _) if self.has_other_broker => format!("Check the broker's log on {host}"),
            (NextHopKind::Broker, _) => format!(
                "The queue may be full because nothing is consuming it: on {host}, run `rabbitmqctl list_queues \
                 name messages consumers`"
            ),
            (NextHopKind::Graphite, _) => {
                format!(
                    "Check that {address} is Graphite's plaintext port. Carbon's default is 2003; 2004 accepts \
                     only pickle"
                )
            }
            (NextHopKind::Prometheus, _) => self.advice_for_database_error(),
        }
    }

    /// Advice for an error response from a database, or from a proxy in front of it.
    fn advice_for_database_error(&self) -> String {
        let advice = match self.cause {
            LinkErrorKind::Database(301 | 302 | 307 | 308) => {
                "The address has moved: correct it in the topology. It may have to begin with `prometheus+https://`"
            }
            LinkErrorKind::Database(400) if !self.next_hop.has_tls => TLS_SCHEME_ADVICE,
            LinkErrorKind::Database(401 | 403) => "Check the link's login, passcode and `headers`",
            LinkErrorKind::Database(429 | 503) => {
                "The database is starting, overloaded or rate-limiting requests: check the limits of the database \
                 and any proxy"
            }
            _ => "Check the logs of the database and any proxy in front of it",
        };
        advice.to_owned()
    }

    /// Advice for a broker that rejects metrics or a subscription.
    fn advice_for_broker_error(&self, error: BrokerErrorKind) -> String {
        let host = &self.host;
        match error {
            BrokerErrorKind::NoPermission => {
                format!("On {host}, grant the link's user this permission in the `security-setting` of broker.xml, or the `authorizationEntry` of activemq.xml")
            }
            BrokerErrorKind::SendFailed => format!(
                "The Artemis log on {host} has the cause. Usually the link's user lacks the `send` permission in the \
                 `security-setting` of broker.xml, or the address is full"
            ),
            BrokerErrorKind::QueueArgumentsMismatch => {
                "The queue was created with different headers: correct the broker's `headers` in the topology, or \
                 drain and delete the queue so that the link recreates it"
                    .to_owned()
            }
            BrokerErrorKind::AccessRefused => format!(
                "The user is missing a permission: on {host}, run `rabbitmqctl list_permissions`. It needs \
                 configure, write and read on the queue, and `write` on `amq.default`"
            ),
            BrokerErrorKind::VhostUnavailable => format!(
                "Correct the broker's `vhost` in the topology. On {host}, `rabbitmqctl list_user_permissions \
                 USER` lists the user's vhosts"
            ),
            BrokerErrorKind::DiskFull => format!("Free up disk space on {host}"),
            BrokerErrorKind::NodeDown => {
                "Start that node. A quorum queue would tolerate this failure: `packetboat topology check` shows \
                 the required headers".to_owned()
            }
        }
    }

    /// Like [`Self::advice_when_slow`], for a link whose proxy or tunnel hides the network.
    pub(super) fn advice_when_slow_or_cut(&self) -> String {
        self.prepend_tunnel_advice(format!("Otherwise, {}", self.advice_when_slow()))
    }

    /// Advice for a next hop that cannot keep up with the ingest rate.
    pub(super) fn advice_when_slow(&self) -> String {
        let host = &self.host;
        let rate_limit = match self.next_hop.max_rate {
            Some(_) => ", or the link's `max_rate`",
            None => "",
        };

        let bottleneck = format!("the bottleneck is {host} or the network{rate_limit}");
        match self.next_hop.kind {
            NextHopKind::Graphite => {
                format!("the bottleneck is carbon{rate_limit}: on {host}, check `top` and `iostat -x 5`")
            }
            NextHopKind::Broker if self.next_hop.is_uncompressed => format!(
                "{bottleneck}. If bandwidth is limited, set `encoding: columnar` on the link: it cuts traffic to 1/10 \
                 or less, but only Packetboat can read it"
            ),
            NextHopKind::Agent if self.next_hop.is_uncompressed => format!(
                "{bottleneck}. If bandwidth is limited, remove `encoding: plain` from the link to cut traffic to 1/40"
            ),
            _ => bottleneck,
        }
    }
}

/// The next hop and address at which `link` most likely fails. `None` if the link has no addresses.
pub(crate) fn find_failed_endpoint(link: &LinkStatusView) -> Option<(&NextHopDetails, &str)> {
    let mut endpoints = Vec::new();
    for next_hop in &link.next_hops {
        for address in &next_hop.addresses {
            endpoints.push((next_hop, address.as_str()));
        }
    }

    let Some(error) = link.failure_cause() else {
        return endpoints.first().copied();
    };
    if let Some(failed_address) = error.endpoint.as_ref().map(ToString::to_string)
        && let Some(&endpoint) = endpoints.iter().find(|(_, address)| *address == failed_address)
    {
        return Some(endpoint);
    }

    // A consumer has two endpoints: its database and its source.
    let is_source =
        |next_hop: &NextHopDetails| matches!(next_hop.kind, NextHopKind::Broker | NextHopKind::Agent);
    if error.is_at_source
        && let Some(&endpoint) = endpoints.iter().find(|(next_hop, _)| is_source(next_hop))
    {
        return Some(endpoint);
    }

    endpoints.first().copied()
}
