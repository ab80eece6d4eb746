//! Connects links to their upstreams. The forwarder reconnects after each lost session.
//!
//! This module has the uplinks to databases, and `stomp` has the uplink to brokers and agents. `on_demand` wraps any
//! of them for the backlog lane.

use std::sync::Arc;

use forwarder::dial::name_moved;
use forwarder::sink::graphite::{Graphite, GraphiteSink, HungEndpoints, Network};
use forwarder::sink::prometheus::{LinkMemory, PrometheusSink, Refusals, WriteError};
use forwarder::{Connect, Sink, SinkEnd};
use topology::model::{Database, GraphiteUpstream, Pacing, PrometheusUpstream};

use crate::delivery::replay::observer::RestartObserver;
use crate::ingest::intake::Intake;
use crate::ingest::refused_samples::{RefusedBefore, RefusedSamples};

mod on_demand;
mod stomp;

pub(crate) use on_demand::{BacklogNeeds, WhileNeeded};
pub(crate) use stomp::StompUplink;

/// Connects a link or a consumer to its database. Only this type maps database kinds to uplinks.
pub(crate) struct DatabaseConnector {
    /// The name of the link or the consumer.
    pub(crate) name: String,
    pub(crate) database: Database,
    pub(crate) pacing: Pacing,
    /// Opens connections to Graphite.
    pub(crate) network: Arc<dyn Network>,
    /// Stores the metrics that the database rejects.
    pub(crate) intake: Intake,
    pub(crate) observer: Arc<RestartObserver>,
}

/// A job that sends batches to any kind of database. It acts as a generic closure, because each kind has its own sink
/// type.
pub(crate) trait SendJob {
    type Output;

    /// Runs the job. Each call to `new_uplink` creates the uplink for one lane.
    fn run<C: Connect<Session: Sink> + Sync>(
        self,
        new_uplink: impl Fn() -> C + Send + Sync,
    ) -> impl Future<Output = Self::Output> + Send;
}

impl DatabaseConnector {
    /// Runs `job` with uplinks to the database.
    pub(crate) async fn run<J: SendJob>(&self, job: J) -> J::Output {
        let Self { name, database, pacing, network, intake, observer } = self;
        match database {
            Database::Graphite(upstream) => {
                let hung_endpoints = HungEndpoints::default();
                let new_uplink = || {
                    GraphiteUplink::new(
                        name,
                        upstream,
                        *pacing,
                        Arc::clone(network),
                        &hung_endpoints,
                        intake.clone(),
                        Arc::clone(observer),
                    )
                };
                observer.probe_during(job.run(new_uplink), &**network).await
            }
            Database::Prometheus(upstream) => {
                job.run(|| PrometheusUplink::new(name, upstream.clone(), intake.clone())).await
            }
        }
    }
}

/// Connects to Graphite.
pub(crate) struct GraphiteUplink {
    graphite: Graphite,
    /// The name of the link, until its first connection is logged.
    unconnected: Option<String>,
}

impl GraphiteUplink {
    /// Creates the uplink for one lane of the link or consumer `name`. `intake` keeps the metrics that Graphite cannot
    /// store.
    pub(crate) fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: Pacing,
        network: Arc<dyn Network>,
        hung_endpoints: &HungEndpoints,
        intake: Intake,
        observer: Arc<RestartObserver>,
    ) -> Self {
        let rejections = RefusedSamples::new(name, intake);
        let on_long_name = move |line: &[u8]| rejections.has_long_name(line);
        let graphite = Graphite::new(name, upstream, pacing, network, hung_endpoints, on_long_name)
            .observed_by(observer);
        Self { graphite, unconnected: Some(name.to_owned()) }
    }
}

impl Connect for GraphiteUplink {
    type Session = GraphiteSink;
    type Error = SinkEnd;

    async fn connect(&mut self) -> Result<GraphiteSink, SinkEnd> {
        let sink = self.graphite.open().await?;
        if let Some(link) = self.unconnected.take() {
            tracing::info!(link, "connected to Graphite");
        }
        Ok(sink)
    }

    async fn better(&mut self) {
        name_moved(|| self.graphite.peers()).await;
    }
}

/// Connects to a database that accepts Prometheus remote write.
pub(crate) struct PrometheusUplink {
    upstream: PrometheusUpstream,
    memory: LinkMemory,
    refusals: Arc<dyn Refusals>,
}

impl PrometheusUplink {
    /// Creates the uplink for the link or consumer `name`. `intake` counts the metrics that the database rejects.
    pub(crate) fn new(name: &str, upstream: PrometheusUpstream, intake: Intake) -> Self {
        let rejections = Arc::new(RefusedSamples::new(name, intake));
        Self { upstream, memory: LinkMemory::default(), refusals: rejections }
    }

    /// Creates an uplink for retrying metrics that the database has rejected.
    pub(crate) fn for_refused(upstream: PrometheusUpstream) -> Self {
        Self { upstream, memory: LinkMemory::default(), refusals: Arc::new(RefusedBefore) }
    }
}

impl Connect for PrometheusUplink {
    type Session = PrometheusSink;
    type Error = WriteError;

    async fn connect(&mut self) -> Result<PrometheusSink, WriteError> {
        let rejections = Arc::clone(&self.refusals);
        PrometheusSink::open(&self.upstream, self.memory.clone(), rejections).await
    }

    async fn better(&mut self) {
        // With a proxy, this node resolves only the proxy's name.
        let endpoint = match &self.upstream.proxy {
            Some(proxy) => &proxy.endpoint,
            None => &self.upstream.url.endpoint,
        };

        let connected_peers = || match self.memory.address() {
            Some(address) => vec![(endpoint.clone(), address)],
            None => Vec::new(),
        };
        name_moved(connected_peers).await;
    }
}
