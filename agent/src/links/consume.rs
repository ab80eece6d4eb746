//! Consumes a queue of a broker or an agent, and writes the metrics to a database.
//!
//! A consumer acknowledges a message once the database has confirmed the valid lines and the invalid lines are in the
//! spool as dead letters. While the disk is full, messages with invalid lines wait at the broker and other messages
//! keep flowing. The spool records the sequence numbers of each message before its ACK, unless the disk is full or
//! hung. The spool also stores the samples that Prometheus rejects, so they can be retried.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use forwarder::sink::graphite::Tcp;
use forwarder::source::subscription::{SubscriptionHooks, SubscriptionSettings, UNACKED_MAX};
use forwarder::{Blame, Clock, Connect, Lane, LinkWatch, Retry, Sink, keep_fetching, keep_pumping};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use line::Input;
use spool::{
    LinkConfig, LinkIndex, LinkSet, QueueConfig, Spool, SpoolConfig, SpoolHandle, SpoolReadError, SpoolSource,
};
use tokio_util::sync::CancellationToken;
use topology::model::{Consumer, Database, ListedDatabase, WhenFull};

use crate::delivery::DeliveryState;
use crate::delivery::reader::written::WrittenBatches;
use crate::delivery::reader::{ReaderDeliveryObserver, ReaderRole};
use crate::delivery::replay::observer::RestartObserver;
use crate::delivery::watermark::{FarEnd, Outlet};
use crate::ingest::intake::Intake;
use crate::links::consumer_self_metrics;
use crate::links::failover::Failover;
use crate::links::subscriber::{PREFETCH, PREFETCH_MAX, Subscriber};
use crate::links::uplink::{DatabaseConnector, PrometheusUplink, SendJob};
use crate::links::validator::IntakeLineValidator;
use crate::peers::Neighbours;

/// The size limit of a spool that holds only dead letters. They may use half of it.
pub(crate) const DEAD_LETTERS_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The name of the backlog for samples that the database has rejected.
const REFUSED: &str = "refused";

/// A running consumer.
pub(crate) struct Consuming {
    /// The name of its mesh.
    pub(crate) mesh: String,
    pub(crate) consumer: Consumer,
    /// Stores invalid lines as dead letters.
    pub(crate) intake: Intake,
    pub(crate) neighbours: Neighbours,
    pub(crate) delivery: DeliveryState,
    pub(crate) written: WrittenBatches,
    pub(crate) clock: Clock,
}

impl Consuming {
    /// Consumes the queue until `stop`, and retries the rejected samples in `spool`.
    pub(crate) async fn run(
        &self,
        spool: SpoolHandle,
        watch: &LinkWatch,
        stop: &CancellationToken,
    ) -> Result<()> {
        let Self { consumer, delivery, clock, .. } = self;

        // A batch that Graphite lost in a restart must not be skipped as a duplicate when it is replayed.
        if !delivery.replays.is_repairing() {
            self.load_written_batches(&spool).await?;
        }

        let (subscribers, observer) = self.subscribers();
        let lanes = join_all(subscribers.into_iter().map(|subscriber| self.fetch(subscriber, watch, stop)));
        let reply_broker = Failover::new(consumer.broker.clone(), &consumer.name);
        let self_metrics = consumer_self_metrics::keep_writing(consumer, &delivery.watermarks, watch, clock);

        tokio::try_join!(
            observer.acknowledge(lanes.map(drop), reply_broker).map(Ok),
            self.send_refused(spool, stop),
            stop.run_until_cancelled(self_metrics).map(Ok),
        )?;
        Ok(())
    }

    /// Fills the deduplication cache from the records in `spool`.
    async fn load_written_batches(&self, spool: &SpoolHandle) -> Result<()> {
        let cache = self.written.clone();
        let load =
            move |spool: &mut Spool| spool.each_recorded_batch(|origin, ids| cache.insert(origin, ids));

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
    pub(crate) fn subscribers(&self) -> (Vec<Subscriber>, Arc<ReaderDeliveryObserver>) {
        let Self { mesh, consumer, intake, neighbours: peers, delivery, written: written_batches, clock } =
            self;
        let settings = SubscriptionSettings {
            queue: consumer.queue.clone(),
            mesh: mesh.as_str().into(),
            prefetch: PREFETCH,
            prefetch_max: PREFETCH_MAX,
            fresh_first: consumer.pacing.fresh_first,
            subscribe_headers: consumer.broker.subscribe_headers.clone(),
            unacked_max: UNACKED_MAX,
            clock: clock.clone(),
        };

        let validator = IntakeLineValidator::new(&consumer.from, intake.clone(), Input::Queue, clock.clone());
        let observer = Arc::new(ReaderDeliveryObserver::new(
            &consumer.from,
            &consumer.broker,
            ReaderRole::Consumer(written_batches.clone()),
            intake.clone(),
            peers.clone(),
            delivery.clone(),
            clock.clone(),
        ));
        let hooks = SubscriptionHooks { validator: Arc::new(validator), observer: observer.clone() };

        let subscribers =
            Subscriber::all(&consumer.broker, &consumer.name, &settings, &hooks, consumer.pacing);
        (subscribers, observer)
    }

    /// Creates the observer for Graphite restarts. Once Graphite has lost its cache, a batch that was written before is
    /// no longer a duplicate.
    pub(crate) fn observer(&self) -> Arc<RestartObserver> {
        let Consumer { name, database, .. } = &self.consumer;
        let cache = self.written.clone();
        self.delivery.replays.observer(name, Some(database), &self.clock, move || cache.clear())
    }

    async fn fetch(&self, subscriber: Subscriber, watch: &LinkWatch, stop: &CancellationToken) {
        let Consumer { name, database, pacing, .. } = &self.consumer;
        let watch = subscriber.watch(watch);
        let connector = DatabaseConnector {
            name: name.clone(),
            database: database.clone(),
            pacing: *pacing,
            network: Arc::new(Tcp),
            intake: self.intake.clone(),
            observer: self.observer(),
        };
        connector.run(Consume { subscriber, watch, stop: stop.clone() }).await;
    }

    async fn send_refused(&self, spool: SpoolHandle, stop: &CancellationToken) -> Result<()> {
        let Database::Prometheus(upstream) = &self.consumer.database else { return Ok(()) };

        let mut source = SpoolSource::new(spool, LinkIndex::FIRST, Lane::Backlog);
        let uplink = PrometheusUplink::for_refused(upstream.clone());
        let observer = self.intake.metrics().link_observer(REFUSED, "consumer");
        let watch = LinkWatch::new(REFUSED, self.clock.clone(), observer);

        keep_pumping(&mut source, uplink, Retry::default(), Blame::new(true), &watch, stop).await?;
        Ok(())
    }
}

/// Drains a subscription into the database until `stop`, as a consumer does.
struct Consume {
    subscriber: Subscriber,
    watch: LinkWatch,
    stop: CancellationToken,
}

impl SendJob for Consume {
    type Output = ();

    async fn run<C: Connect<Session: Sink> + Sync>(self, new_uplink: impl Fn() -> C + Send + Sync) {
        keep_fetching(
            new_uplink(),
            Retry::default(),
            self.subscriber,
            Retry::default(),
            &self.watch,
            &self.stop,
        )
        .await;
    }
}

/// The name of the backlog in the spool of `consumer`, if it has one.
pub(crate) fn backlog(consumer: &Consumer) -> Option<&'static str> {
    match consumer.database {
        Database::Prometheus(_) => Some(REFUSED),
        Database::Graphite(_) => None,
    }
}

/// The outlet from `consumer` to its database.
pub(crate) fn outlet(consumer: &Consumer) -> Outlet {
    Outlet {
        backlog: backlog(consumer).unwrap_or_default().to_owned(),
        queue: consumer.queue.clone(),
        leads_to: FarEnd::Database(ListedDatabase::of(&consumer.database, consumer.host.as_deref()).name),
    }
}

/// The spool of `consumer`.
pub(crate) fn spool(consumer: &Consumer, dir: PathBuf) -> SpoolConfig {
    let mut links = Vec::new();
    let mut link_set = LinkSet { queue: 0, links: Vec::new() };
    if let Some(name) = backlog(consumer) {
        links.push(LinkConfig { name: name.to_owned(), ..LinkConfig::default() });
        link_set.links.push(LinkIndex::FIRST);
    }
    let max_size_bytes = if links.is_empty() { Some(DEAD_LETTERS_BYTES_MAX) } else { None };

    SpoolConfig {
        dir,
        node: consumer.name.clone(),
        queues: vec![QueueConfig { name: consumer.queue.clone(), refuse_at_bytes: None }],
        link_sets: vec![link_set],
        max_size_bytes,
        links,
        gathered: Vec::new(),
        nodes: None,
        when_full: WhenFull::DropOldest,
        is_from_file: false,
    }
}
