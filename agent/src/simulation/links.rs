//! Runs links and consumers over simulated STOMP connections.

use std::sync::Arc;

use forwarder::sink::graphite::HungEndpoints;
use forwarder::sink::stomp::{StompSink, StompSinkSettings};
use forwarder::source::subscription::{DriverEnd, Subscription};
use forwarder::stomp::{Connection, HandshakeError, Login, Spelling, StompSettings};
use forwarder::{Connect, Epoch, LinkWatch, Paced, Retry, keep_fetching};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;
use topology::model::{Consumer, Database, Upstream};

use super::network::World;
use crate::links::backlog_sender::BacklogSender;
use crate::links::consume::Consuming;
use crate::links::subscriber::Subscriber;
use crate::links::uplink::GraphiteUplink;

/// Opens sessions with a simulated agent or broker.
pub(super) trait Dial:
    Connect<Session = Connection<DuplexStream>, Error = HandshakeError> + Clone + Sync
{
}

impl<T: Connect<Session = Connection<DuplexStream>, Error = HandshakeError> + Clone + Sync> Dial for T {}

pub(super) async fn log_in(
    stream: DuplexStream,
    node: &str,
) -> Result<Connection<DuplexStream>, HandshakeError> {
    let login = Login { host: "/".to_owned(), login: None, passcode: None, node: Some(node.to_owned()) };
    Connection::open(stream, "upstream", &login, Spelling::AsIs, &StompSettings::default()).await
}

/// Runs a link until `stop`.
pub(super) async fn push(sender: BacklogSender, connector: impl Dial, stop: CancellationToken) {
    let Upstream::Stomp(upstream) = &sender.link.upstream else {
        unreachable!("databases need no STOMP connector")
    };
    let send_seqs = if upstream.is_agent {
        None
    } else {
        let run = Epoch(fastrand::u128(..).to_be_bytes());
        Some(sender.start_run(run))
    };

    let new_uplink = |lane| Sending {
        settings: sender.stomp_settings(upstream, lane, send_seqs.clone()),
        connector: connector.clone(),
    };
    sender.send_lanes(new_uplink, &stop).await.unwrap();
}

/// Runs a consumer until `stop`. It writes to the Graphite of `world`.
pub(super) async fn consume(
    task: Consuming,
    connector: impl Dial,
    world: World,
    watch: LinkWatch,
    stop: CancellationToken,
) {
    let Consumer { name, database, pacing, .. } = &task.consumer;
    let Database::Graphite(upstream) = database else { unreachable!("the topology has no other") };
    let (subscribers, delivery_observer) = task.subscribers();

    let lanes = subscribers.into_iter().map(async |subscriber| {
        let restart_observer = task.observer();
        let graphite = GraphiteUplink::new(
            name,
            upstream,
            *pacing,
            Arc::new(world.clone()),
            &HungEndpoints::default(),
            task.intake.clone(),
            Arc::clone(&restart_observer),
        );

        let watch = subscriber.watch(&watch);
        let source = Subscribing { subscriber, connector: connector.clone() };
        let consume_lane = keep_fetching(graphite, Retry::default(), source, Retry::default(), &watch, &stop);
        restart_observer.probe_during(consume_lane, &world).await;
    });

    delivery_observer.acknowledge(join_all(lanes).map(drop), connector.clone()).await;
}

/// Subscribes over simulated connections.
struct Subscribing<D> {
    subscriber: Subscriber,
    connector: D,
}

impl<D: Dial> Connect for Subscribing<D> {
    type Session = (Paced<Subscription>, BoxFuture<'static, DriverEnd>);
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        let connection = self.connector.connect().await?;
        Ok(self.subscriber.subscribe(connection))
    }
}

/// Sends over simulated connections.
struct Sending<D> {
    settings: StompSinkSettings,
    connector: D,
}

impl<D: Dial> Connect for Sending<D> {
    type Session = StompSink<DuplexStream>;
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        let connection = self.connector.connect().await?;
        Ok(StompSink::new(connection, self.settings.clone()))
    }
}
