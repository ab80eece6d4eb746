//! An end-to-end mesh: an agent, a link, a broker, two consumers and carbon. Every line sent to carbon is counted.

use std::sync::Arc;
use std::time::Duration;

use crate::checks::in_flight::InFlightMonitor;
use crate::checks::ledger::PointLedger;
use crate::deployment::{Deployment, graphite_output};
use crate::faults::proxy::FaultProxy;
use crate::packetboat::PacketboatProcess;
use crate::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use crate::servers::carbon::CarbonCache;
use crate::wait::{ok_if, poll_until};

/// Two consumers share the queue, so that a test can kill one of them.
const CONSUMERS: [&str; 2] = ["graphite-0", "graphite-1"];
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// All parts of the mesh, which a test can break one at a time. Fields are dropped in order.
#[derive(Debug)]
pub struct PipelineFixture {
    /// Accepts STOMP and plaintext, and forwards over `link`.
    pub agent: PacketboatProcess,
    /// Consume directly from the broker, not over `link`.
    pub consumers: Vec<PacketboatProcess>,
    /// The proxy between the agent and the broker.
    pub link: FaultProxy,
    /// The batches in flight over `link`.
    pub in_flight: Arc<InFlightMonitor>,
    /// The proxies between each consumer and carbon.
    pub carbon_proxies: Vec<FaultProxy>,
    /// The lines that went to carbon, and which of them carbon has confirmed.
    pub ledger: Arc<PointLedger>,
    /// The Graphite at the end.
    pub carbon: CarbonCache,
    /// Gets the metrics from the agent and delivers them to the consumers.
    pub broker: BrokerServer,
    /// The queue that all metrics pass.
    pub queue: String,
    deployment: Deployment,
}

impl PipelineFixture {
    /// Starts a mesh with the shared broker of this kind, and waits until the agent is ready. `link_settings`
    /// are added to the agent's `forward` in the topology, such as `encoding: zstd`.
    pub fn start(kind: BrokerKind, link_settings: &str) -> Self {
        let deployment = Deployment::new(&format!("mesh-{kind}"), &["edge", CONSUMERS[0], CONSUMERS[1]]);
        let broker = BrokerServer::shared(kind);
        let carbon = CarbonCache::start();
        let in_flight = Arc::new(InFlightMonitor::default());
        let link = FaultProxy::with_in_flight_monitor(broker.address(), Arc::clone(&in_flight));
        let queue = unique_queue("mesh");

        // One broker has two names: the agent reaches it over the link, and the consumers directly.
        let separator = if link_settings.is_empty() { "" } else { ", " };
        let mut topology = deployment
            .topology()
            .queue(&queue)
            .broker("eu", link.address(), &[])
            .broker("eu-inside", broker.address(), &[])
            .agent("edge", &[&format!("forward: {{ to: eu{separator}{link_settings} }}")]);

        let ledger = Arc::new(PointLedger::default());
        let mut carbon_proxies = Vec::new();
        for name in CONSUMERS {
            let proxy = FaultProxy::with_ledger(carbon.address(), Arc::clone(&ledger));
            topology = topology.consumer(
                name,
                "eu-inside",
                &[&graphite_output(proxy.address()), "connections: 2", "shared_storage: true"],
            );
            carbon_proxies.push(proxy);
        }

        let file = topology.write();
        let agent = deployment.start_agent("edge", &file);
        let consumers = CONSUMERS
            .iter()
            .map(|name| deployment.start_consumer(name, &file))
            .collect();
        Self {
            agent,
            consumers,
            link,
            in_flight,
            carbon_proxies,
            ledger,
            carbon,
            broker,
            queue,
            deployment,
        }
    }

    /// The agent's STOMP address.
    pub fn stomp_address(&self) -> std::net::SocketAddr {
        self.deployment.node("edge").stomp_address()
    }

    /// The agent's plaintext address.
    pub fn graphite_address(&self) -> std::net::SocketAddr {
        self.deployment.node("edge").graphite_address()
    }

    /// Metrics that the agent has accepted and its broker has not confirmed.
    pub fn backlog(&self) -> f64 {
        let series = "packetboat_backlog_metrics{to=\"eu\"}";
        self.agent
            .metrics()
            .get(series)
            .expect("the backlog of a declared link is always shown")
    }

    /// Metrics that each consumer has delivered since its start.
    pub fn delivered_per_consumer(&self) -> Vec<f64> {
        self.consumers
            .iter()
            .map(|consumer| {
                consumer
                    .metrics()
                    .sum("packetboat_delivered_metrics_total")
                    .unwrap_or(0.0)
            })
            .collect()
    }

    /// Waits until the agent's backlog is empty.
    pub fn wait_for_empty_backlog(&self) {
        poll_until(DRAIN_TIMEOUT, "an empty backlog", || {
            let backlog = self.backlog();
            ok_if(backlog == 0.0, backlog)
        });
    }
}
