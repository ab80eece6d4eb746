//! Runs links and consumers over simulated STOMP connections.

use std::sync::Arc;

use forwarder::sink::graphite::HungEndpoints;
use forwarder::sink::stomp::{StompSink, StompSinkSettings};
use forwarder::source::subscription::{DriverEnd, Subscription};
use forwarder::stomp::{Connection, HandshakeError, Login, Spelling, StompSettings};
use forwarder::{Connect, Epoch, LinkWatch, Paced};
use forwarder::{Retry, keep_fetching};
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
pub(super) async fn push(sender: BacklogSender, dialler: impl Dial, stop: CancellationToken) {
    let Upstream::Stomp(upstream) = &sender.link.upstream else { unreachable!("databases need no dialler") };
    let send_seqs = (!upstream.is_agent).then(|| sender.start_run(Epoch(fastrand::u128(..).to_be_bytes())));
    let uplink = |lane| Sending(sender.stomp_settings(upstream, lane, send_seqs.clone()), dialler.clone());
    sender.send_lanes(uplink, &stop).await.unwrap();
}

/// Runs a consumer until `stop`. It writes to the Graphite of `world`.
pub(super) async fn consume(
    consuming: Consuming,
    dialler: impl Dial,
    world: World,
    watch: LinkWatch,
    stop: CancellationToken,
) {
    let Consumer { name, database, pacing, .. } = &consuming.consumer;
    let Database::Graphite(upstream) = database else { unreachable!("the topology has no other") };
    let (subscribers, delivery_observer) = consuming.subscribers();
    let lanes = subscribers.into_iter().map(async |subscriber| {
        let observer = consuming.observer();
        let graphite = GraphiteUplink::new(
            name,
            upstream,
            *pacing,
            Arc::new(world.clone()),
            &HungEndpoints::default(),
            consuming.intake.clone(),
            Arc::clone(&observer),
        );
        let watch = subscriber.watch(&watch);
        let from = Subscribing(subscriber, dialler.clone());
        let fetching = keep_fetching(graphite, Retry::default(), from, Retry::default(), &watch, &stop);
        observer.probe_during(fetching, &world).await;
    });
    delivery_observer.acknowledge(join_all(lanes).map(drop), dialler.clone()).await;
}

struct Subscribing<D>(Subscriber, D);

impl<D: Dial> Connect for Subscribing<D> {
    type Session = (Paced<Subscription>, BoxFuture<'static, DriverEnd>);
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        Ok(self.0.subscribe(self.1.connect().await?))
    }
}

struct Sending<D>(StompSinkSettings, D);

impl<D: Dial> Connect for Sending<D> {
    type Session = StompSink<DuplexStream>;
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        Ok(StompSink::new(self.1.connect().await?, self.0.clone()))
    }
}
