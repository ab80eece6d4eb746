//! The reference deployment under a steady load: two sites, RabbitMQ, two consumers and carbon. One Prometheus scrapes
//! only the consumers, and another scrapes all nodes.

#![expect(clippy::disallowed_methods, reason = "the processes run in real time")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tests::clients::load::send_lines;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::packetboat::PacketboatProcess;
use tests::points::now_seconds;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::carbon::CarbonCache;
use tests::servers::prometheus::{PrometheusServer, PrometheusVersion};

use super::deploy_path;

/// Each site, and the metrics per second that its producers send.
pub(super) const SITES: [(&str, usize); 2] = [("us", 60), ("sa", 140)];
const CONSUMERS: [&str; 2] = ["consumer-1", "consumer-2"];
const SEND_INTERVAL: Duration = Duration::from_millis(250);

/// Fields are dropped in order.
pub(super) struct LoadedMesh {
    pub(super) producers: Vec<SteadyProducer>,
    pub(super) sites: Vec<PacketboatProcess>,
    pub(super) consumers: [PacketboatProcess; 2],
    /// Scrapes the consumers, and has no rules.
    pub(super) eu_prometheus: PrometheusServer,
    /// Scrapes all nodes, and has the shipped rules.
    pub(super) full_prometheus: PrometheusServer,
    pub(super) carbon: CarbonCache,
    /// Between the sites and the broker.
    pub(super) wan: FaultProxy,
    site_topology: PathBuf,
    _broker: BrokerServer,
    deployment: Deployment,
}

impl LoadedMesh {
    /// Starts everything except the sites.
    pub(super) fn start(broker_settings: &[&str]) -> Self {
        let names = [SITES.map(|(name, _)| name), CONSUMERS].concat();
        let deployment = Deployment::new("dashboard-values", &names);
        let broker = BrokerServer::shared(BrokerKind::RabbitMq);
        let wan = FaultProxy::new(broker.address());
        let carbon = CarbonCache::start();

        // The reply queues are named after the mesh, and the broker may be shared.
        let queue = unique_queue("dashboards");
        let mut topology = deployment
            .topology()
            .with_self_metrics()
            .mesh(&queue[1..].replace(['/', '.'], "-"))
            .queue(&queue)
            .broker("eu", broker.address(), broker_settings);
        for (name, _) in SITES {
            topology = topology.agent(name, &["forward: eu"]);
        }
        for name in CONSUMERS {
            topology = topology.consumer(name, "eu", &[&graphite_output(carbon.address())]);
        }
        let eu_topology = topology.write();

        let start_prometheus = |nodes: &[&str], rules: PathBuf| {
            let targets: Vec<_> = nodes
                .iter()
                .map(|name| deployment.node(name).http_address())
                .collect();
            PrometheusServer::start(PrometheusVersion::Two, &targets, &rules)
        };
        Self {
            producers: Vec::new(),
            sites: Vec::new(),
            consumers: CONSUMERS.map(|name| deployment.start_consumer(name, &eu_topology)),
            eu_prometheus: start_prometheus(&CONSUMERS, deployment.scratch().write("rules.yaml", "")),
            full_prometheus: start_prometheus(&names, deploy_path("prometheus/rules.yaml")),
            carbon,
            site_topology: topology.write_with_proxy("sites.yaml", broker.address(), &wan),
            wan,
            _broker: broker,
            deployment,
        }
    }

    /// Starts the next of [`SITES`], and its producer.
    pub(super) fn start_next_site(&mut self) {
        let (name, rate) = SITES[self.sites.len()];
        self.sites
            .push(self.deployment.start_agent(name, &self.site_topology));

        let address = self.deployment.node(name).graphite_address();
        self.producers.push(SteadyProducer::start(name, address, rate));
    }

    /// The value of the dashboards' variable `instance` that selects one node.
    pub(super) fn instance(&self, name: &str) -> String {
        self.deployment.node(name).http_address().to_string()
    }
}

/// Sends metrics at a constant rate until it is dropped.
pub(super) struct SteadyProducer {
    accepted: Arc<AtomicUsize>,
    stop: mpsc::SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl SteadyProducer {
    fn start(site: &'static str, address: SocketAddr, per_second: usize) -> Self {
        let accepted = Arc::new(AtomicUsize::new(0));
        let (stop, stop_requests) = mpsc::sync_channel(1);

        let counter = Arc::clone(&accepted);
        let thread = std::thread::spawn(move || {
            let started_at = Instant::now();
            while stop_requests.recv_timeout(SEND_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Following a schedule keeps the average rate on a busy machine.
                let due = usize::try_from(started_at.elapsed().as_millis()).unwrap() * per_second / 1000;
                let lines: String = (counter.load(Ordering::Relaxed)..due)
                    .map(|number| format!("{site}.load{} {number} {}\n", number % per_second, now_seconds()))
                    .collect();
                send_lines(address, &lines);
                counter.store(due, Ordering::Relaxed);
            }
        });
        Self { accepted, stop, thread: Some(thread) }
    }

    /// The number of metrics that the site has committed.
    pub(super) fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }
}

impl Drop for SteadyProducer {
    fn drop(&mut self) {
        // If the thread has panicked, it has printed why, and the test misses its metrics.
        self.stop.send(()).ok();
        drop(self.thread.take().map(JoinHandle::join));
    }
}
