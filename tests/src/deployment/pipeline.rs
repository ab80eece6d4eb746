//! An end-to-end mesh: an agent, a link, a broker, two consumers and carbon. Every line sent to carbon is counted.

use std::sync::Arc;
use std::time::Duration;

use crate::checks::in_flight::Flight;
use crate::checks::ledger::Ledger;
use crate::faults::proxy::Proxy;
use crate::packetboat::Packetboat;
use crate::ports::Port;
use crate::scratch::Scratch;
use crate::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use crate::servers::carbon::Carbon;
use crate::wait::{until, when};

/// Two consumers share the queue, so that a test can kill one of them.
const CONSUMERS: usize = 2;
const DRAIN_LIMIT: Duration = Duration::from_secs(120);

/// All parts of the mesh, which a test can break one at a time. Fields are dropped in order.
#[derive(Debug)]
pub struct WholeMesh {
    /// Accepts STOMP and plaintext, and forwards over `link`.
    pub agent: Packetboat,
    /// Consume directly from the broker, not over `link`.
    pub consumers: Vec<Packetboat>,
    /// The proxy between the agent and the broker.
    pub link: Proxy,
    /// The batches in flight over `link`.
    pub flight: Arc<Flight>,
    /// The proxies between each consumer and carbon.
    pub ways: Vec<Proxy>,
    /// The lines that went to carbon, and which of them carbon has confirmed.
    pub ledger: Arc<Ledger>,
    /// The Graphite at the end.
    pub carbon: Carbon,
    /// Gets the metrics from the agent and delivers them to the consumers.
    pub broker: Broker,
    /// The queue that all metrics pass.
    pub queue: String,
    agent_ports: AgentPorts,
    _consumer_ports: Vec<Port>,
    _scratch: Scratch,
}

#[derive(Debug)]
struct AgentPorts {
    stomp: Port,
    graphite: Port,
    http: Port,
}

impl WholeMesh {
    /// Starts a mesh with the shared broker of this kind, and waits until the agent is ready. `link_settings`
    /// are added to the agent's `forward` in the topology, such as `encoding: zstd`.
    pub fn over(kind: Kind, link_settings: &str) -> Self {
        let scratch = Scratch::new(&format!("mesh-{kind}"));
        let broker = Broker::shared(kind);
        let carbon = Carbon::start();
        let ledger = Arc::new(Ledger::default());
        let way = |_| Proxy::counting(carbon.address(), Arc::clone(&ledger));
        let ways: Vec<Proxy> = (0..CONSUMERS).map(way).collect();
        let flight = Arc::new(Flight::default());
        let link = Proxy::watching(broker.address(), Arc::clone(&flight));
        let queue = fresh_queue("mesh");
        let agent_ports = AgentPorts { stomp: Port::free(), graphite: Port::free(), http: Port::free() };
        let consumer_ports: Vec<Port> = (0..CONSUMERS).map(|_| Port::free()).collect();

        let mut text = format!("mesh: test\nself_metrics: off\nqueue: {queue}\n");
        text += &brokers(&scratch, &link, &broker);
        text += &agents(&scratch, &agent_ports, link_settings);
        text += &consumers(&ways, &consumer_ports);
        let topology = scratch.write("topology.yaml", &text);

        let agent = Packetboat::agent("edge", &topology, agent_ports.http.address(), &scratch);
        let start = |(number, port): (usize, &Port)| {
            Packetboat::consumer(&consumer_name(number), &topology, port.address(), &scratch)
        };
        let consumers = consumer_ports.iter().enumerate().map(start).collect();
        Self {
            agent,
            consumers,
            link,
            flight,
            ways,
            ledger,
            carbon,
            broker,
            queue,
            agent_ports,
            _consumer_ports: consumer_ports,
            _scratch: scratch,
        }
    }

    /// The agent's STOMP address.
    pub fn stomp(&self) -> std::net::SocketAddr {
        self.agent_ports.stomp.address()
    }

    /// The agent's plaintext address.
    pub fn graphite(&self) -> std::net::SocketAddr {
        self.agent_ports.graphite.address()
    }

    /// Metrics that the agent has accepted and its broker has not confirmed.
    pub fn backlog(&self) -> f64 {
        let series = "packetboat_backlog_metrics{to=\"eu\"}";
        self.agent.metrics().get(series).expect("the backlog of a declared link is always shown")
    }

    /// Metrics that each consumer has delivered since its start.
    pub fn delivered(&self) -> Vec<f64> {
        let of = |consumer: &Packetboat| consumer.metrics().sum("packetboat_delivered_metrics_total");
        self.consumers.iter().map(|consumer| of(consumer).unwrap_or(0.0)).collect()
    }

    /// Waits until the agent's backlog is empty.
    pub fn drained(&self) {
        until(DRAIN_LIMIT, "an empty backlog", || {
            let backlog = self.backlog();
            when(backlog == 0.0, backlog)
        });
    }
}

/// Two names for one broker: the agent reaches it over the link, the consumers directly.
fn brokers(scratch: &Scratch, link: &Proxy, broker: &Broker) -> String {
    let passcode_file = passcode_file(scratch);
    let over_the_link = topology_entry("eu", link.address(), &passcode_file);
    let directly = topology_entry("eu-inside", broker.address(), &passcode_file);
    format!("brokers:\n{over_the_link}{directly}")
}

fn agents(scratch: &Scratch, ports: &AgentPorts, link_settings: &str) -> String {
    format!(
        "agents:\n  edge:\n    listen: {{ stomp: \"{}\", graphite: \"{}\", http: \"{}\" }}\n    \
         spool: {{ dir: {} }}\n    forward: {{ to: eu{}{link_settings} }}\n",
        ports.stomp.address(),
        ports.graphite.address(),
        ports.http.address(),
        scratch.path().join("spool").display(),
        if link_settings.is_empty() { "" } else { ", " },
    )
}

fn consumers(ways: &[Proxy], ports: &[Port]) -> String {
    let consumer = |(number, (way, port)): (usize, (&Proxy, &Port))| {
        format!(
            "  {}:\n    from: eu-inside\n    graphite: [\"{}\"]\n    connections: 2\n    listen: {{ http: \"{}\" }}\n",
            consumer_name(number),
            way.address(),
            port.address(),
        )
    };
    let all: String = ways.iter().zip(ports).enumerate().map(consumer).collect();
    format!("consumers:\n{all}")
}

fn consumer_name(number: usize) -> String {
    format!("graphite-{number}")
}
