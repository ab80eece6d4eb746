//! An end-to-end mesh: an agent, a link, a broker, two consumers and carbon. Every line sent to carbon is counted.

use std::sync::Arc;
use std::time::Duration;

use crate::checks::in_flight::Flight;
use crate::checks::ledger::Ledger;
use crate::deployment::{Deployment, graphite_output};
use crate::faults::proxy::Proxy;
use crate::packetboat::Packetboat;
use crate::servers::broker::{Broker, Kind, fresh_queue};
use crate::servers::carbon::Carbon;
use crate::wait::{until, when};

/// Two consumers share the queue, so that a test can kill one of them.
const CONSUMERS: [&str; 2] = ["graphite-0", "graphite-1"];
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
    deployment: Deployment,
}

impl WholeMesh {
    /// Starts a mesh with the shared broker of this kind, and waits until the agent is ready. `link_settings`
    /// are added to the agent's `forward` in the topology, such as `encoding: zstd`.
    pub fn over(kind: Kind, link_settings: &str) -> Self {
        let deployment = Deployment::new(&format!("mesh-{kind}"), &["edge", CONSUMERS[0], CONSUMERS[1]]);
        let broker = Broker::shared(kind);
        let carbon = Carbon::start();
        let in_flight = Arc::new(Flight::default());
        let link = Proxy::watching(broker.address(), Arc::clone(&in_flight));
        let queue = fresh_queue("mesh");

        // One broker has two names: the agent reaches it over the link, and the consumers directly.
        let separator = if link_settings.is_empty() { "" } else { ", " };
        let mut topology = deployment
            .topology()
            .queue(&queue)
            .broker("eu", link.address(), &[])
            .broker("eu-inside", broker.address(), &[])
            .agent("edge", &[&format!("forward: {{ to: eu{separator}{link_settings} }}")]);

        let ledger = Arc::new(Ledger::default());
        let mut carbon_proxies = Vec::new();
        for name in CONSUMERS {
            let proxy = Proxy::counting(carbon.address(), Arc::clone(&ledger));
            topology =
                topology.consumer(name, "eu-inside", &[&graphite_output(proxy.address()), "connections: 2"]);
            carbon_proxies.push(proxy);
        }

        let file = topology.write();
        let agent = deployment.start_agent("edge", &file);
        let consumers = CONSUMERS.iter().map(|name| deployment.start_consumer(name, &file)).collect();
        Self {
            agent,
            consumers,
            link,
            flight: in_flight,
            ways: carbon_proxies,
            ledger,
            carbon,
            broker,
            queue,
            deployment,
        }
    }

    /// The agent's STOMP address.
    pub fn stomp(&self) -> std::net::SocketAddr {
        self.deployment.node("edge").stomp()
    }

    /// The agent's plaintext address.
    pub fn graphite(&self) -> std::net::SocketAddr {
        self.deployment.node("edge").graphite()
    }

    /// Metrics that the agent has accepted and its broker has not confirmed.
    pub fn backlog(&self) -> f64 {
        let series = "packetboat_backlog_metrics{to=\"eu\"}";
        self.agent.metrics().get(series).expect("the backlog of a declared link is always shown")
    }

    /// Metrics that each consumer has delivered since its start.
    pub fn delivered(&self) -> Vec<f64> {
        self.consumers
            .iter()
            .map(|consumer| consumer.metrics().sum("packetboat_delivered_metrics_total").unwrap_or(0.0))
            .collect()
    }

    /// Waits until the agent's backlog is empty.
    pub fn drained(&self) {
        until(DRAIN_LIMIT, "an empty backlog", || {
            let backlog = self.backlog();
            when(backlog == 0.0, backlog)
        });
    }
}
