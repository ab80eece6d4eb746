//! Runs links and consumers over simulated STOMP connections.

use std::sync::Arc;

use forwarder::sink::graphite::HungEndpoints;
use forwarder::sink::stomp::{StompSink, StompSinkSettings};
use forwarder::source::subscription::{StompSubscription, SubscriptionExit};
use forwarder::stomp::{
    BackslashEscaping, StompClientConnection, StompClientSettings, StompHandshakeError, StompLogin,
};
use forwarder::{Connect, Epoch, LinkWatch, PacedSource, ReconnectBackoff, consume_with_reconnect};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;
use topology::model::{Consumer, DatabaseUpstream, Upstream};

use super::network::SimulatedNetwork;
use crate::links::backlog_sender::BacklogSendTask;
use crate::links::consume::ConsumerTask;
use crate::links::subscriber::SubscriptionConnector;
use crate::links::uplink::GraphiteUplink;

/// Opens sessions with a simulated agent or broker.
pub(super) trait SimulatedConnect:
    Connect<Session = StompClientConnection<DuplexStream>, Error = StompHandshakeError> + Clone + Sync
{
}

impl<T: Connect<Session = StompClientConnection<DuplexStream>, Error = StompHandshakeError> + Clone + Sync>
    SimulatedConnect for T
{
}

pub(super) async fn open_stomp_session(
    stream: DuplexStream,
    node: &str,
) -> Result<StompClientConnection<DuplexStream>, StompHandshakeError> {
    let login = StompLogin {
        host: "/".to_owned(),
        login: None,
        passcode: None,
        node: Some(node.to_owned()),
    };
    StompClientConnection::open(
        stream,
        "upstream",
        &login,
        BackslashEscaping::Unescaped,
        &StompClientSettings::default(),
    )
    .await
}

/// Runs a link until `stop`.
pub(super) async fn run_link(
    sender: BacklogSendTask,
    connector: impl SimulatedConnect,
    stop: CancellationToken,
) {
    let Upstream::Stomp(upstream) = &sender.link.upstream else {
        unreachable!("databases need no STOMP connector")
    };
    let send_seqs = if upstream.is_agent {
        None
    } else {
        let run = Epoch(fastrand::u128(..).to_be_bytes());
        Some(sender.start_send_seq_run(run))
    };

    let new_uplink = |lane| SimulatedUplink {
        settings: sender.stomp_settings(upstream, lane, send_seqs.clone()),
        connector: connector.clone(),
    };
    sender.send_lanes(new_uplink, &stop).await.unwrap();
}

/// Runs a consumer until `stop`. It writes to the Graphite of `world`.
pub(super) async fn run_consumer(
    task: ConsumerTask,
    connector: impl SimulatedConnect,
    world: SimulatedNetwork,
    watch: LinkWatch,
    stop: CancellationToken,
) {
    let Consumer { name, database, pacing, .. } = &task.consumer;
    let DatabaseUpstream::Graphite(upstream) = database else {
        unreachable!("the topology has no other")
    };
    let (subscribers, delivery_observer) = task.create_subscribers();

    let lanes = subscribers.into_iter().map(async |subscriber| {
        let restart_observer = task.create_restart_observer();
        let graphite = GraphiteUplink::new(
            name,
            upstream,
            *pacing,
            Arc::new(world.clone()),
            &HungEndpoints::default(),
            task.intake.clone(),
            Arc::clone(&restart_observer),
        );

        let watch = subscriber.lane_watch(&watch);
        let source = SimulatedSubscriptionConnector { subscriber, connector: connector.clone() };
        let consume_lane = consume_with_reconnect(
            graphite,
            ReconnectBackoff::default(),
            source,
            ReconnectBackoff::default(),
            &watch,
            &stop,
        );
        restart_observer.probe_during(consume_lane, &world).await;
    });

    delivery_observer
        .run_with_acks(join_all(lanes).map(drop), connector.clone())
        .await;
}

/// Subscribes over simulated connections.
struct SimulatedSubscriptionConnector<D> {
    subscriber: SubscriptionConnector,
    connector: D,
}

impl<D: SimulatedConnect> Connect for SimulatedSubscriptionConnector<D> {
    type Session = (PacedSource<StompSubscription>, BoxFuture<'static, SubscriptionExit>);
    type Error = StompHandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, StompHandshakeError> {
        let connection = self.connector.connect().await?;
        Ok(self.subscriber.subscribe(connection))
    }
}

/// Sends over simulated connections.
struct SimulatedUplink<D> {
    settings: StompSinkSettings,
    connector: D,
}

impl<D: SimulatedConnect> Connect for SimulatedUplink<D> {
    type Session = StompSink<DuplexStream>;
    type Error = StompHandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, StompHandshakeError> {
        let connection = self.connector.connect().await?;
        Ok(StompSink::new(connection, self.settings.clone()))
    }
}
