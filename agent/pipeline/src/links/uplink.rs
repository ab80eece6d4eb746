//! Connects links to their upstreams. The forwarder reconnects after each lost session.
//!
//! This module has the uplinks to databases, and `stomp` has the uplink to brokers and agents. `on_demand` wraps any
//! of them for the backlog lane.

use std::sync::Arc;

use delivery::LinkContactObserver;
use forwarder::connect::wait_for_dns_change;
use forwarder::endpoints::EndpointHealth;
use forwarder::sink::graphite::{
    GraphitePoolHandle, GraphiteSink, GraphiteSocketConnector, GraphiteUpstreamObserver,
};
use forwarder::sink::prometheus::{
    DurabilityEvent, DurabilityObserver, PrometheusSink, RemoteWriteError, SampleRejectionObserver,
    SharedRemoteDatabaseState,
};
use forwarder::{Connect, Sink, SinkError};
use spool::{LinkIndex, SpoolHandle};
use topology::model::{DatabaseUpstream, Endpoint, GraphiteUpstream, LinkPacing, PrometheusUpstream};

use crate::ingest::database_rejections::{DatabaseRejectionTracker, NoopRejectionObserver};
use crate::ingest::intake::Intake;

mod on_demand;
mod stomp;

pub(crate) use on_demand::{BacklogConnectionTrigger, OnDemandUplink};
pub(crate) use stomp::StompUplink;

/// Connects a link or a consumer to its database. Only this type maps database kinds to uplinks.
pub(crate) struct DatabaseConnector {
    /// The name of the link or the consumer.
    pub(crate) name: String,
    pub(crate) database: DatabaseUpstream,
    pub(crate) pacing: LinkPacing,
    pub(crate) health: EndpointHealth,
    /// Opens connections to Graphite.
    pub(crate) network: Arc<dyn GraphiteSocketConnector>,
    /// Stores the metrics that the database rejects.
    pub(crate) intake: Intake,
    pub(crate) contact_observer: Arc<LinkContactObserver>,
    /// The link's backlog, unless it has an explicit `hold`.
    pub(crate) default_hold: Option<(SpoolHandle, LinkIndex)>,
}

/// Follows a remote write database on behalf of the replays. By default, a durable database needs no hold.
struct RemoteWriteContact {
    observer: Arc<LinkContactObserver>,
    server: Endpoint,
    default_hold: Option<(SpoolHandle, LinkIndex)>,
}

impl DurabilityObserver for RemoteWriteContact {
    fn on_event(&self, event: DurabilityEvent) {
        if let Some((spool, backlog)) = &self.default_hold
            && event != DurabilityEvent::Delivered
        {
            spool.set_hold_waived(*backlog, event == DurabilityEvent::Durable);
        }
        self.observer.on_durability_event(&self.server, event);
    }
}

/// A job that sends batches to any kind of database. It acts as a generic closure, because each kind has its own sink
/// type.
pub(crate) trait DatabaseSendJob {
    type Output;

    /// Runs the job. Each call to `new_uplink` creates the uplink for one lane.
    fn run<C: Connect<Session: Sink> + Sync>(
        self,
        new_uplink: impl Fn() -> C + Send + Sync,
    ) -> impl Future<Output = Self::Output> + Send;
}

impl DatabaseConnector {
    /// Runs `job` with uplinks to the database.
    pub(crate) async fn run_send_job<J: DatabaseSendJob>(&self, job: J) -> J::Output {
        let Self {
            name,
            database,
            pacing,
            health,
            network,
            intake,
            contact_observer,
            default_hold,
        } = self;
        match database {
            DatabaseUpstream::Graphite(upstream) => {
                let new_uplink = || {
                    GraphiteUplink::new(
                        name,
                        upstream,
                        *pacing,
                        Arc::clone(network),
                        health,
                        intake.clone(),
                        contact_observer.clone(),
                    )
                };
                job.run(new_uplink).await
            }
            DatabaseUpstream::Prometheus(upstream) => {
                let contact = Arc::new(RemoteWriteContact {
                    observer: Arc::clone(contact_observer),
                    server: upstream.url.endpoint.clone(),
                    default_hold: default_hold.clone(),
                });
                let new_uplink = || PrometheusUplink {
                    durability: Some(contact.clone()),
                    ..PrometheusUplink::new(name, upstream.clone(), health, intake.clone())
                };
                job.run(new_uplink).await
            }
        }
    }
}

/// Connects to Graphite.
pub(crate) struct GraphiteUplink {
    graphite: GraphitePoolHandle,
}

impl GraphiteUplink {
    /// Creates the uplink for one lane of the link or consumer `name`. `intake` keeps the metrics that Graphite cannot
    /// store.
    pub(crate) fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: LinkPacing,
        network: Arc<dyn GraphiteSocketConnector>,
        health: &EndpointHealth,
        intake: Intake,
        contact_observer: Arc<dyn GraphiteUpstreamObserver>,
    ) -> Self {
        let rejections = DatabaseRejectionTracker::new(name, intake);
        let on_long_name = move |line: &[u8]| rejections.record_long_name(line);
        let graphite = GraphitePoolHandle::new(name, upstream, pacing, network, health, on_long_name)
            .with_observer(contact_observer);
        Self { graphite }
    }
}

impl Connect for GraphiteUplink {
    type Session = GraphiteSink;
    type Error = SinkError;

    async fn connect(&mut self) -> Result<GraphiteSink, SinkError> {
        self.graphite.open_sink().await
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        wait_for_dns_change(|| self.graphite.peer_addresses()).await;
    }

    // The pool records the health of each endpoint itself.
    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}
}

/// Connects to a database that accepts Prometheus remote write.
pub(crate) struct PrometheusUplink {
    upstream: PrometheusUpstream,
    database_state: SharedRemoteDatabaseState,
    rejections: Arc<dyn SampleRejectionObserver>,
    durability: Option<Arc<dyn DurabilityObserver>>,
}

impl PrometheusUplink {
    /// Creates the uplink for the link or consumer `name`. `intake` counts the metrics that the database rejects.
    pub(crate) fn new(
        name: &str,
        upstream: PrometheusUpstream,
        health: &EndpointHealth,
        intake: Intake,
    ) -> Self {
        let rejections = Arc::new(DatabaseRejectionTracker::new(name, intake));
        let database_state = SharedRemoteDatabaseState::new(health.path_meter(tcp_peer(&upstream)));
        Self { upstream, database_state, rejections, durability: None }
    }

    /// Creates an uplink for retrying metrics that the database has rejected.
    pub(crate) fn for_rejected_samples(upstream: PrometheusUpstream) -> Self {
        Self {
            upstream,
            database_state: SharedRemoteDatabaseState::default(),
            rejections: Arc::new(NoopRejectionObserver),
            durability: None,
        }
    }
}

/// The other end of the TCP connections to `upstream`. With a proxy, this node resolves and measures only the proxy.
fn tcp_peer(upstream: &PrometheusUpstream) -> &Endpoint {
    match &upstream.proxy {
        Some(proxy) => &proxy.endpoint,
        None => &upstream.url.endpoint,
    }
}

impl Connect for PrometheusUplink {
    type Session = PrometheusSink;
    type Error = RemoteWriteError;

    async fn connect(&mut self) -> Result<PrometheusSink, RemoteWriteError> {
        let rejections = Arc::clone(&self.rejections);
        let mut sink = PrometheusSink::open(&self.upstream, self.database_state.clone(), rejections).await?;
        if let Some(observer) = &self.durability {
            sink.observe_durability(Arc::clone(observer)).await;
        }
        Ok(sink)
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        let endpoint = tcp_peer(&self.upstream);
        let connected_peers = || match self.database_state.address() {
            Some(address) => vec![(endpoint.clone(), address)],
            None => Vec::new(),
        };
        wait_for_dns_change(connected_peers).await;
    }

    // There is no other endpoint, and `connect` succeeds only if the database responds.
    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}
}
