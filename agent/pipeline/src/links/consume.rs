//! Consumes a queue of a broker or an agent, and writes the metrics to a database.
//!
//! A consumer acknowledges a message once the database has confirmed the valid lines and the invalid lines are in the
//! spool as dead letters. While the disk is full, messages with invalid lines wait at the broker and other messages
//! keep flowing. The spool records the sequence numbers of each message before its ACK, unless the disk is full or
//! hung. The spool also stores the samples that Prometheus rejects, so they can be retried, and holds the metrics that
//! no agent can replay.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use delivery::peers::PeerTracker;
use delivery::{
    DeliveryTrackers, OWN_COPIES_BACKLOG, OwnCopies, REJECTED_SAMPLES_BACKLOG, ReaderContext,
    ReaderDedupStrategy, ReaderDeliveryObserver, WrittenBatchIdCache, retry_backlog_name,
};
use forwarder::pace::CatchUpPacer;
use forwarder::sink::graphite::GraphiteSocketConnector;
use forwarder::source::subscription::{SubscriptionHooks, SubscriptionSettings, UNACKED_MESSAGE_TIMEOUT};
use forwarder::{
    Clock, Connect, Lane, LinkWatch, PoisonDetector, ReconnectBackoff, Sink, consume_with_reconnect,
    pump_with_reconnect,
};
use futures_util::FutureExt as _;
use line::InputKind;
use spool::{
    LateDataPolicy, LinkIndex, LinkSet, Spool, SpoolConfig, SpoolHandle, SpoolLinkConfig, SpoolQueueConfig,
    SpoolReadError, SpoolSource,
};
use tokio_util::sync::CancellationToken;
use topology::model::{Consumer, DatabaseUpstream, OverflowPolicy, private_queue_name};

use crate::ingest::intake::Intake;
use crate::links::consumer_self_metrics;
use crate::links::failover::{FailoverConnector, StompDialer};
use crate::links::private_queue::consume_both_queues;
use crate::links::sender_policy::BrokerSenderPolicy;
use crate::links::subscriber::{INITIAL_PREFETCH, MAX_PREFETCH, SubscriptionConnector};
use crate::links::uplink::{
    BacklogConnectionTrigger, DatabaseConnector, DatabaseSendJob, OnDemandUplink, PrometheusUplink,
};
use crate::links::validator::IntakeLineValidator;

/// The size limit of a spool that holds only dead letters. They may use half of it.
const MAX_DEAD_LETTER_SPOOL_BYTES: u64 = 64 * 1024 * 1024;

/// The link set for the consumer's own copies. The first set is for rejected samples.
const OWN_COPIES_LINK_SET: usize = 1;

/// A running consumer.
pub struct ConsumerTask {
    /// The name of its mesh.
    pub mesh: String,
    /// Its settings from the topology.
    pub consumer: Consumer,
    /// Stores invalid lines as dead letters.
    pub intake: Intake,
    /// Records the agents whose metrics arrive.
    pub peers: PeerTracker,
    /// Receives the watermarks, and sends the acknowledgements.
    pub delivery: DeliveryTrackers,
    /// The batches that it has written recently, for deduplication.
    pub written_batches: WrittenBatchIdCache,
    /// The node's clock.
    pub clock: Clock,
}

impl ConsumerTask {
    /// Consumes the queue until `stop`, retries the rejected samples in `spool`, and replays the copies in it.
    pub async fn run(
        &self,
        dialer: Arc<dyn StompDialer>,
        network: Arc<dyn GraphiteSocketConnector>,
        spool: SpoolHandle,
        watch: &LinkWatch,
        stop: &CancellationToken,
    ) -> Result<()> {
        let Self { consumer, delivery, clock, .. } = self;

        // A batch that Graphite may have lost must not be skipped as a duplicate when it is resent.
        if !delivery.replays.has_break_awaiting_replay() {
            self.load_written_batches(&spool).await?;
        }
        let forget_after_breaks = async {
            loop {
                delivery.replays.wait_for_break().await;
                self.written_batches.clear();
            }
        };

        let self_metrics =
            consumer_self_metrics::run_self_metrics_writer(consumer, &delivery.watermarks, watch, clock);

        let report_outages = async { match watch.report_outages_to_pacer(|| Duration::ZERO).await {} };

        tokio::try_join!(
            biased;
            stop.run_until_cancelled(forget_after_breaks).map(Ok),
            self.consume_queue(dialer, &network, &spool, watch, stop).map(Ok),
            self.replay_own_copies(&network, &spool, watch, stop),
            self.retry_rejected_samples(spool.clone(), stop),
            stop.run_until_cancelled(self_metrics).map(Ok),
            stop.run_until_cancelled(report_outages).map(Ok),
        )?;
        Ok(())
    }

    /// Runs the lanes and the reply session until `stop`. `network` opens the connections to Graphite.
    async fn consume_queue(
        &self,
        dialer: Arc<dyn StompDialer>,
        network: &Arc<dyn GraphiteSocketConnector>,
        spool: &SpoolHandle,
        watch: &LinkWatch,
        stop: &CancellationToken,
    ) {
        let Consumer { name, broker, private_queue, .. } = &self.consumer;
        let failover = FailoverConnector::new(dialer, broker, name, watch.endpoint_health());

        let copies = OwnCopies::new(name, self.delivery.replays.clone(), self.clock.clone());
        let (subscribers, observer) = self.create_subscribers(&failover, &copies, watch.catch_up_pacer());
        let consume_lane = |subscriber, watch: LinkWatch, stop| {
            let connector = self.database_connector(network, &watch);
            async move { connector.run_send_job(LaneConsumer { subscriber, watch, stop }).await }
        };
        let consume = Box::pin(consume_both_queues(
            subscribers,
            private_queue.as_deref(),
            &observer,
            watch,
            stop,
            consume_lane,
        ));

        tokio::select! {
            biased;
            () = observer.run_with_acks(consume, failover.for_replies(), watch.endpoint_health()) => {}
            never = copies.run(spool, OWN_COPIES_LINK_SET) => match never {},
        }
    }

    /// Fills the deduplication cache from the records in `spool`.
    async fn load_written_batches(&self, spool: &SpoolHandle) -> Result<()> {
        let cache = self.written_batches.clone();
        let load = move |spool: &mut Spool| spool.visit_dedup_keys(|origin, ids| cache.insert(origin, ids));

        match spool.read(load).await {
            Ok(()) => Ok(()),
            Err(SpoolReadError::Failed(error)) => {
                tracing::warn!(%error, "cannot read the record of written batches, so some may be written twice");
                Ok(())
            }
            Err(SpoolReadError::Closed(error)) => Err(error.into()),
        }
    }

    /// The subscriptions to the queue, one for each lane, and the observer that they share.
    fn create_subscribers(
        &self,
        failover: &FailoverConnector,
        copies: &OwnCopies,
        pacer: &CatchUpPacer,
    ) -> (Vec<SubscriptionConnector>, Arc<ReaderDeliveryObserver>) {
        let Self {
            mesh,
            consumer,
            intake,
            peers,
            delivery,
            written_batches,
            clock,
        } = self;
        let settings = SubscriptionSettings {
            queue: consumer.queue.clone(),
            mesh: mesh.as_str().into(),
            prefetch: INITIAL_PREFETCH,
            max_prefetch: MAX_PREFETCH,
            fresh_first: consumer.pacing.fresh_first,
            // An agent serves its backlog over a separate subscription.
            splits_backlog: consumer.pacing.fresh_first
                && consumer.database.graphite().is_some()
                && !consumer.broker.is_agent,
            probes_with_empty_line: consumer.database.graphite().is_some(),
            subscribe_headers: consumer.broker.subscribe_headers.clone(),
            unacked_timeout: UNACKED_MESSAGE_TIMEOUT,
            clock: clock.clone(),
        };

        let validator = Arc::new(IntakeLineValidator::new(
            &consumer.from,
            &consumer.queue,
            intake.clone(),
            InputKind::Queue,
            clock.clone(),
        ));
        let senders =
            Arc::new(BrokerSenderPolicy::new(&consumer.from, peers.clone(), Arc::clone(&validator)));
        let context = ReaderContext {
            spool: intake.spool().clone(),
            clock: clock.clone(),
            metrics: Arc::clone(intake.metrics()),
            peers: peers.clone(),
            delivery: delivery.clone(),
        };
        let observer = Arc::new(
            ReaderDeliveryObserver::new(
                &consumer.from,
                &consumer.broker,
                private_queue_name(mesh, &consumer.queue),
                ReaderDedupStrategy::Consumer(written_batches.clone()),
                context,
            )
            .with_pacer(pacer.clone())
            .with_copies(copies.clone()),
        );
        let hooks = SubscriptionHooks {
            validator,
            observer: observer.clone(),
            senders: Some(senders),
        };

        let mut subscribers =
            SubscriptionConnector::for_all_lanes(failover, &settings, &hooks, consumer.pacing);
        for subscriber in &mut subscribers {
            subscriber.catch_up_pacer = pacer.clone();
        }
        (subscribers, observer)
    }

    fn database_connector(
        &self,
        network: &Arc<dyn GraphiteSocketConnector>,
        watch: &LinkWatch,
    ) -> DatabaseConnector {
        let Consumer { name, database, pacing, .. } = &self.consumer;
        DatabaseConnector {
            name: name.clone(),
            database: database.clone(),
            pacing: *pacing,
            health: watch.endpoint_health().clone(),
            network: Arc::clone(network),
            intake: self.intake.clone(),
            contact_observer: self.delivery.replays.observe_link(name, &self.clock),
            default_hold: None,
        }
    }

    /// Sends the replays of the consumer's own copies, at the pace of the link that `watch` describes.
    async fn replay_own_copies(
        &self,
        network: &Arc<dyn GraphiteSocketConnector>,
        spool: &SpoolHandle,
        watch: &LinkWatch,
        stop: &CancellationToken,
    ) -> Result<()> {
        let backlogs = consumer_backlog_names(&self.consumer);
        let Some(index) = backlogs.iter().position(|&name| name == OWN_COPIES_BACKLOG) else {
            return Ok(());
        };

        let sender = OwnCopySender {
            source: SpoolSource::new(spool.clone(), LinkIndex(index), Lane::Backlog)
                .with_pacer(watch.catch_up_pacer().clone()),
            demand: BacklogConnectionTrigger::new(spool.clone(), LinkIndex(index), watch.clone())
                .without_fallback(),
            watch: watch.for_own_copies(),
            stop: stop.clone(),
        };
        self.database_connector(network, watch).run_send_job(sender).await
    }

    async fn retry_rejected_samples(&self, spool: SpoolHandle, stop: &CancellationToken) -> Result<()> {
        let DatabaseUpstream::Prometheus(upstream) = &self.consumer.database else {
            return Ok(());
        };

        let mut source = SpoolSource::new(spool, LinkIndex::FIRST, Lane::Backlog);
        let uplink = PrometheusUplink::for_rejected_samples(upstream.clone());
        let observer = self
            .intake
            .metrics()
            .link_observer(REJECTED_SAMPLES_BACKLOG, "consumer");
        let watch = LinkWatch::new(REJECTED_SAMPLES_BACKLOG, self.clock.clone(), observer);

        let is_ordered = true;
        pump_with_reconnect(
            &mut source,
            uplink,
            ReconnectBackoff::default(),
            PoisonDetector::new(is_ordered),
            &watch,
            stop,
        )
        .await?;
        Ok(())
    }
}

/// Drains a subscription into the database until `stop`, as a consumer does.
struct LaneConsumer {
    subscriber: SubscriptionConnector,
    watch: LinkWatch,
    stop: CancellationToken,
}

impl DatabaseSendJob for LaneConsumer {
    type Output = ();

    async fn run<C: Connect<Session: Sink> + Sync>(self, new_uplink: impl Fn() -> C + Send + Sync) {
        consume_with_reconnect(
            new_uplink(),
            ReconnectBackoff::default(),
            self.subscriber,
            ReconnectBackoff::default(),
            &self.watch,
            &self.stop,
        )
        .await;
    }
}

/// Sends the replays of a consumer's own copies until `stop`. It is connected only during a replay.
struct OwnCopySender {
    source: SpoolSource,
    demand: BacklogConnectionTrigger,
    watch: LinkWatch,
    stop: CancellationToken,
}

impl DatabaseSendJob for OwnCopySender {
    type Output = Result<()>;

    async fn run<C: Connect<Session: Sink> + Sync>(
        mut self,
        new_uplink: impl Fn() -> C + Send + Sync,
    ) -> Result<()> {
        let is_ordered = false;
        pump_with_reconnect(
            &mut self.source,
            OnDemandUplink { uplink: new_uplink(), demand: self.demand },
            ReconnectBackoff::default(),
            PoisonDetector::new(is_ordered),
            &self.watch,
            &self.stop,
        )
        .await?;
        Ok(())
    }
}

/// The names of the backlogs in the spool of `consumer`, in the order of their indexes.
pub fn consumer_backlog_names(consumer: &Consumer) -> Vec<&'static str> {
    let own_copies = consumer.hold.map(|_| OWN_COPIES_BACKLOG);
    retry_backlog_name(consumer).into_iter().chain(own_copies).collect()
}

/// The spool of `consumer`.
pub fn consumer_spool_config(consumer: &Consumer, dir: PathBuf) -> SpoolConfig {
    let mut links = Vec::new();
    let mut link_sets = vec![LinkSet::default()];
    if let Some(name) = retry_backlog_name(consumer) {
        links.push(SpoolLinkConfig { name: name.to_owned(), ..SpoolLinkConfig::default() });
        link_sets[0].links.push(LinkIndex::FIRST);
    }
    if consumer.hold.is_some() {
        let replay_window = consumer
            .database
            .graphite()
            .and_then(|graphite| graphite.replay_window);
        link_sets.push(LinkSet { queue: 0, links: vec![LinkIndex(links.len())] });
        links.push(SpoolLinkConfig {
            name: OWN_COPIES_BACKLOG.to_owned(),
            fresh_first: true,
            leads_only_to_graphite: consumer.database.graphite().is_some(),
            late_data: if replay_window.is_some() {
                LateDataPolicy::CorrectReplays
            } else {
                LateDataPolicy::Ignore
            },
            hold: consumer.hold,
            ..SpoolLinkConfig::default()
        });
    }

    let max_size_bytes = if links.is_empty() {
        Some(MAX_DEAD_LETTER_SPOOL_BYTES)
    } else {
        None
    };

    SpoolConfig {
        dir,
        node: consumer.name.clone(),
        queues: vec![SpoolQueueConfig { name: consumer.queue.clone(), reject_at_bytes: None }],
        link_sets,
        max_size_bytes,
        links,
        fully_routed_origins: Vec::new(),
        nodes: None,
        when_full: OverflowPolicy::DropOldest,
        is_from_spool_file: false,
    }
}
