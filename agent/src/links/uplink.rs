//! Connects links to their upstreams. The forwarder reconnects after each lost session.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forwarder::dial::name_moved;
use forwarder::sink::graphite::{Graphite, GraphiteSink, HungEndpoints, Network};
use forwarder::sink::prometheus::{LinkMemory, PrometheusSink, Refusals, WriteError};
use forwarder::source::subscription::{
    DriverEnd, Inspect, Overrun, Subscription, SubscriptionSettings, UNACKED_MAX,
};
use forwarder::stomp::{ConnectError, Connection, StompEnd};
use forwarder::{Connect, Lane, LinkWatch, Pace, Paced, Retry, Sink, SinkEnd, keep_fetching, wire};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spool::{LinkIndex, SpoolHandle};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::model::{Database, GraphiteUpstream, Pacing, PrometheusUpstream, StompUpstream};

use crate::delivery::replay::observer::RestartObserver;
use crate::ingest::intake::Intake;
use crate::ingest::refused_samples::{RefusedBefore, RefusedSamples};
use crate::links::failover::Failover;

mod stomp;

pub(crate) use stomp::StompUplink;

/// How often a link checks whether it still has a backlog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backlog connection is closed after this many consecutive checks find no backlog.
const IDLE_POLLS_MAX: u32 = 10;
/// The initial limit on unacknowledged messages per subscription. With full batches that is 8 MiB.
pub(crate) const PREFETCH: u16 = 128;
/// The maximum prefetch. With a lower limit, receipt latency would cap the throughput of small messages.
pub(crate) const PREFETCH_MAX: u16 = 16 * 1024;
/// The approximate number of lines in a 64 KiB batch.
const LINES_OF_FULL_BATCH: u64 = 1500;
/// After this many consecutive failures, the next hop is assumed to allow only one connection.
const REFUSED_MAX: u32 = 3;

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

    /// Runs the job. Each call to `uplink` creates the uplink for one lane.
    fn run<C: Connect<Session: Sink> + Sync>(
        self,
        uplink: impl Fn() -> C + Send + Sync,
    ) -> impl Future<Output = Self::Output> + Send;
}

impl DatabaseConnector {
    /// Runs `job` with uplinks to the database.
    pub(crate) async fn run<J: SendJob>(&self, job: J) -> J::Output {
        let Self { name, database, pacing, network, intake, observer } = self;
        match database {
            Database::Graphite(upstream) => {
                let hung = HungEndpoints::default();
                let uplink = || {
                    GraphiteUplink::new(
                        name,
                        upstream,
                        *pacing,
                        Arc::clone(network),
                        &hung,
                        intake.clone(),
                        Arc::clone(observer),
                    )
                };
                observer.probe_during(job.run(uplink), &**network).await
            }
            Database::Prometheus(upstream) => {
                job.run(|| PrometheusUplink::new(name, upstream.clone(), intake.clone())).await
            }
        }
    }
}

/// Drains a subscription into the database until `stop`, as a consumer does.
pub(crate) struct Consume<I> {
    pub(crate) subscriber: Subscriber<I>,
    pub(crate) watch: LinkWatch,
    pub(crate) stop: CancellationToken,
}

impl<I: Inspect + 'static> SendJob for Consume<I> {
    type Output = ();

    async fn run<C: Connect<Session: Sink> + Sync>(self, uplink: impl Fn() -> C + Send + Sync) {
        keep_fetching(uplink(), Retry::default(), self.subscriber, Retry::default(), &self.watch, &self.stop)
            .await;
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
        hung: &HungEndpoints,
        intake: Intake,
        observer: Arc<RestartObserver>,
    ) -> Self {
        let refusals = RefusedSamples::new(name, intake);
        let on_long_name = move |line: &[u8]| refusals.has_long_name(line);
        let graphite =
            Graphite::new(name, upstream, pacing, network, hung, on_long_name).observed_by(observer);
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
        let refusals = Arc::new(RefusedSamples::new(name, intake));
        Self { upstream, memory: LinkMemory::default(), refusals }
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
        let refusals = Arc::clone(&self.refusals);
        PrometheusSink::open(&self.upstream, self.memory.clone(), refusals).await
    }

    async fn better(&mut self) {
        // With a proxy, this node resolves only the proxy's name.
        let endpoint =
            self.upstream.proxy.as_ref().map_or(&self.upstream.url.endpoint, |proxy| &proxy.endpoint);
        name_moved(|| Vec::from_iter(self.memory.address().map(|address| (endpoint.clone(), address)))).await;
    }
}

/// An upstream that is connected only while it is needed.
pub(crate) struct WhileNeeded<C> {
    /// The upstream.
    pub uplink: C,
    /// Decides when the connection is needed.
    pub needed: BacklogNeeds,
}

/// Decides when a link needs a backlog connection in addition to its connection for fresh batches.
pub(crate) struct BacklogNeeds {
    spool: SpoolHandle,
    /// The index of the backlog in the spool.
    backlog: LinkIndex,
    /// The state of the first connection. The backlog connection is opened only while the first has a session. No
    /// receipt is required, because backlog batches may be the only traffic that can show that the next hop has
    /// recovered.
    link: LinkWatch,
    /// The number of consecutive attempts that failed while the first connection was up.
    refused: u32,
}

impl BacklogNeeds {
    /// `backlog` is the index of the backlog in `spool`. `link` watches the first connection.
    pub(crate) fn new(spool: SpoolHandle, backlog: LinkIndex, link: LinkWatch) -> Self {
        Self { spool, backlog, link, refused: 0 }
    }

    /// Records the result of a connection attempt. If the next hop accepts only the first connection, that connection
    /// also carries the backlog.
    fn dialled(&mut self, is_connected: bool) {
        self.refused = if is_connected || !self.link.has_session() { 0 } else { self.refused + 1 };
        self.spool.strand_backlog(self.backlog, self.refused >= REFUSED_MAX);
    }

    /// Completes once there is a backlog and the first connection is up.
    async fn begin(&self) {
        loop {
            self.link.session().await;
            if self.spool.has_backlog(self.backlog) {
                return;
            }
            self.spool.backlog_noticed(self.backlog).await;
        }
    }

    /// Completes once the backlog has been empty for a while.
    async fn end(&self) {
        let mut quiet = 0;
        while quiet < IDLE_POLLS_MAX {
            sleep(POLL_INTERVAL).await;
            quiet = if self.spool.has_backlog(self.backlog) { 0 } else { quiet + 1 };
        }
    }
}

impl<C: Connect + Sync> Connect for WhileNeeded<C> {
    type Session = C::Session;
    type Error = C::Error;

    async fn connect(&mut self) -> Result<C::Session, C::Error> {
        self.needed.begin().await;
        let connected = self.uplink.connect().await;
        self.needed.dialled(connected.is_ok());
        connected
    }

    fn stopped_confirming(&mut self) {
        self.uplink.stopped_confirming();
    }

    fn worked(&mut self) {
        self.uplink.worked();
    }

    async fn better(&mut self) {
        tokio::select! {
            () = self.uplink.better() => {}
            () = self.needed.end() => {}
        }
    }
}

/// Connects to a broker or an agent and subscribes to a queue.
pub(crate) struct Subscriber<I> {
    upstream: Failover,
    subscription: SubscriptionSettings,
    inspect: Arc<I>,
    /// Whether the upstream responded to the last subscription with ERROR.
    is_refused: Arc<AtomicBool>,
    /// Reports whether the broker pushed more than the last subscription could buffer.
    overrun: Overrun,
    lane: Lane,
    pace: Pace,
}

impl<I> Subscriber<I> {
    /// Creates a subscriber at `upstream`. `inspect` checks the lines that arrive.
    pub(crate) fn new(upstream: Failover, subscription: SubscriptionSettings, inspect: Arc<I>) -> Self {
        let (lane, pace) = (Lane::Fresh, Pace::new(None));
        Self {
            upstream,
            subscription,
            inspect,
            is_refused: Arc::default(),
            overrun: Overrun::default(),
            lane,
            pace,
        }
    }

    /// Creates the subscribers that `node` needs at `upstream`. An agent serves fresh batches separately from its
    /// backlog, so it gets one subscriber per lane.
    pub(crate) fn all(
        upstream: &StompUpstream,
        node: &str,
        subscription: &SubscriptionSettings,
        inspect: I,
        pacing: Pacing,
    ) -> Vec<Self> {
        let (inspect, pace) = (Arc::new(inspect), Pace::new(pacing.max_rate));
        let has_lanes = upstream.is_agent && pacing.fresh_first;
        let lanes = if has_lanes { &Lane::ALL[..] } else { &[Lane::Fresh] };
        let subscriber = |&lane: &Lane| {
            let mut subscription = subscription.clone();
            subscription.prefetch = prefetch_at(pacing.max_rate, subscription.prefetch);
            if has_lanes {
                let name = if lane == Lane::Fresh { wire::FRESH } else { wire::BACKLOG };
                subscription.subscribe_headers.push((wire::LANE.to_owned(), name.to_owned()));
            }
            let failover = Failover::new(upstream.clone(), node);
            Self { lane, pace: pace.clone(), ..Self::new(failover, subscription, Arc::clone(&inspect)) }
        };
        lanes.iter().map(subscriber).collect()
    }

    /// The link's watch for this subscriber.
    pub(crate) fn watch(&self, link: &LinkWatch) -> LinkWatch {
        if self.lane == Lane::Fresh { link.clone() } else { link.for_backlog() }
    }
}

impl<I: Inspect + 'static> Subscriber<I> {
    /// Subscribes over an established session.
    pub(crate) fn subscribe<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        connection: Connection<S>,
    ) -> (Paced<Subscription<I>>, BoxFuture<'static, DriverEnd>) {
        let mut settings = self.subscription.clone();
        settings.prefetch = settings.prefetch.min(self.overrun.fitting().unwrap_or(u16::MAX));
        let (subscription, driver) = Subscription::open(connection, settings, Arc::clone(&self.inspect));
        self.overrun = subscription.overrun();
        let is_refused = Arc::clone(&self.is_refused);
        let driver = driver.run().inspect(move |end| {
            is_refused.store(matches!(end, DriverEnd::Stomp(StompEnd::Error(_))), Ordering::Relaxed);
        });
        (Paced::new(subscription, self.lane, self.pace.clone()), driver.boxed())
    }
}

/// The initial prefetch of a link with `max_rate`, small enough that even full messages are delivered well within
/// [`UNACKED_MAX`].
fn prefetch_at(max_rate: Option<u32>, usual: u16) -> u16 {
    let batches = |rate| u64::from(rate) * UNACKED_MAX.as_secs() / 2 / LINES_OF_FULL_BATCH;
    max_rate
        .and_then(|rate| u16::try_from(batches(rate)).ok())
        .map_or(usual, |batches| batches.clamp(1, usual))
}

impl<I: Inspect + 'static> Connect for Subscriber<I> {
    type Session = (Paced<Subscription<I>>, BoxFuture<'static, DriverEnd>);
    type Error = ConnectError;

    async fn connect(&mut self) -> Result<Self::Session, ConnectError> {
        if self.is_refused.swap(false, Ordering::Relaxed) {
            self.upstream.move_on();
        }
        let connection = self.upstream.connect().await?;
        Ok(self.subscribe(connection))
    }

    fn worked(&mut self) {
        self.upstream.worked();
    }

    async fn better(&mut self) {
        self.upstream.better().await;
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Clock;
    use forwarder::source::subscription::{BadLines, Inspected};
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::links::failover::tests::{accept, failover, listener};

    struct Nothing;

    impl Inspect for Nothing {
        fn inspect(&self, _: &[u8], _: &str, _: bool) -> Inspected {
            unreachable!("no message comes in this test")
        }

        fn set_aside(&self, _: &[u8], _: &str, _: &str) -> BadLines {
            unreachable!("no message comes in this test")
        }
    }

    /// A broker of a cluster may accept every session while the broker that holds the queue is down.
    #[tokio::test]
    async fn an_endpoint_that_rejects_the_subscription_is_skipped() {
        let ((first, first_port), (second, second_port)) = (listener().await, listener().await);
        let settings = SubscriptionSettings {
            queue: "/queue/graphite".to_owned(),
            mesh: "acme".into(),
            prefetch: 1,
            prefetch_max: 1,
            fresh_first: true,
            subscribe_headers: Vec::new(),
            unacked_max: Duration::from_secs(60),
            clock: Clock::system(),
        };
        let mut subscriber =
            Subscriber::new(failover(&[first_port, second_port], false), settings, Arc::new(Nothing));
        let (session, mut stream) = tokio::join!(subscriber.connect(), accept(&first));
        stream.write_all(b"ERROR\nmessage:its home is down\n\n\0").await.unwrap();
        let (_subscription, driver) = session.unwrap();
        assert!(matches!(driver.await, DriverEnd::Stomp(StompEnd::Error(_))));
        tokio::select! {
            (session, _) = async { tokio::join!(subscriber.connect(), accept(&second)) } => assert!(session.is_ok()),
            _ = accept(&first) => panic!("the subscriber reconnected to the first endpoint"),
        }
    }
}
