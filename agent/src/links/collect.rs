//! Collects metrics from a node or a broker. The agent connects and subscribes to a queue. It acknowledges a message
//! only after its own spool has committed it.

use std::sync::Arc;

use forwarder::sink::store::{Durable, Store, StoreError, StoreSink};
use forwarder::source::subscription::{SubscriptionHooks, SubscriptionSettings, UNACKED_MAX};
use forwarder::{Batch, Clock, Connect, LinkWatch, Retry, keep_fetching};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use line::{Checked, Input, Sender};
use spool::CommitChain;
use tokio_util::sync::CancellationToken;
use topology::model::{Collect, Peer};

use crate::delivery::DeliveryState;
use crate::delivery::reader::{ReaderDeliveryObserver, ReaderRole};
use crate::ingest::intake::Intake;
use crate::ingest::transit::check_hops;
use crate::links::failover::Failover;
use crate::links::subscriber::{PREFETCH, PREFETCH_MAX, Subscriber};
use crate::links::validator::IntakeLineValidator;
use crate::peers::Neighbours;
use crate::users::TrustedPeer;

/// One node or broker to collect from.
pub(crate) struct Collector {
    into: SpoolConnector,
    from: Collect,
    settings: SubscriptionSettings,
    validator: Arc<IntakeLineValidator>,
    observer: Arc<ReaderDeliveryObserver>,
}

impl Collector {
    /// Creates the collector for the `collect` entry of agent `node` in `mesh`. `origins` lists the expected batch
    /// origins.
    pub(crate) fn new(
        (mesh, node): (&str, &str),
        collect: &Collect,
        origins: Vec<String>,
        intake: Intake,
        peers: Neighbours,
        delivery: DeliveryState,
        clock: Clock,
    ) -> Self {
        let validator =
            IntakeLineValidator::new(&collect.from, intake.clone(), Input::Collect, clock.clone());
        let observer = ReaderDeliveryObserver::new(
            &collect.from,
            &collect.upstream,
            ReaderRole::Collector,
            intake.clone(),
            peers,
            delivery,
            clock.clone(),
        );

        let settings = SubscriptionSettings {
            queue: collect.queue.clone(),
            mesh: mesh.into(),
            prefetch: PREFETCH,
            prefetch_max: PREFETCH_MAX,
            fresh_first: collect.pacing.fresh_first,
            subscribe_headers: collect.upstream.subscribe_headers.clone(),
            unacked_max: UNACKED_MAX,
            clock: clock.clone(),
        };

        let peer = Peer { name: collect.from.clone(), origins };
        let store = SpoolStore {
            intake,
            queue: collect.queue.clone(),
            from: Sender { input: Input::Collect, peer: collect.name.as_str().into() },
            node: node.to_owned(),
            peer: TrustedPeer::dialled(&peer),
            clock,
            chain: CommitChain::default(),
        };

        Self {
            into: SpoolConnector { store },
            from: collect.clone(),
            settings,
            validator: Arc::new(validator),
            observer: Arc::new(observer),
        }
    }

    /// Collects until `stop`.
    pub(crate) async fn run(&self, watch: &LinkWatch, stop: CancellationToken) {
        let Collect { upstream, pacing, .. } = &self.from;
        let node = &self.into.store.node;
        let hooks = SubscriptionHooks { validator: self.validator.clone(), observer: self.observer.clone() };
        let subscribers = Subscriber::all(upstream, node, &self.settings, &hooks, *pacing);

        let lanes = join_all(subscribers.into_iter().map(async |subscriber| {
            let watch = subscriber.watch(watch);
            let spool = self.into.clone();
            keep_fetching(spool, Retry::default(), subscriber, Retry::default(), &watch, &stop).await;
        }));

        let reply_broker = Failover::new(upstream.clone(), node);
        self.observer.acknowledge(lanes.map(drop), reply_broker).await;
    }
}

/// Stores collected batches in the spool.
#[derive(Clone)]
struct SpoolStore {
    intake: Intake,
    queue: String,
    from: Sender,
    node: String,
    /// The node that is collected from.
    peer: TrustedPeer,
    clock: Clock,
    /// The commit chain of the current session.
    chain: CommitChain,
}

impl Store for SpoolStore {
    async fn append(&self, batch: &Batch) -> Result<Durable, StoreError> {
        if self.intake.full().has(&self.queue) {
            return Err(StoreError::Full);
        }
        // Appending to a failed chain would fail an open batch that other senders share.
        if let Some(failure) = self.chain.failure() {
            return Err(StoreError::Closed(failure.to_string()));
        }

        let mut lines = Vec::new();
        batch.append_content(&mut lines).map_err(|error| StoreError::Refused(error.to_string()))?;

        let commit = match &batch.label {
            Some(origin) => {
                check_hops(origin, &self.node).map_err(|error| StoreError::Refused(error.to_string()))?;
                self.intake
                    .accept_peer_batch(&self.chain, &self.from, &self.queue, &self.peer, batch, &lines)
                    .await
            }
            None => {
                let mut valid_lines = Checked::default();
                // The validator has checked these lines.
                line::check_accepted(&lines, self.clock.now_seconds(), &mut valid_lines);
                // `accept` would wait for free space if the spool had just filled up.
                self.intake.take_in(Some(&self.chain), &self.from, &self.queue, &mut valid_lines).await
            }
        };

        Ok(Box::pin(async move {
            commit.committed().await.map_err(|error| StoreError::Closed(error.to_string()))
        }))
    }
}

/// Opens the spool as a sink. This fails while the spool is full, so the agent does not fetch messages that it cannot
/// store.
#[derive(Clone)]
struct SpoolConnector {
    store: SpoolStore,
}

impl Connect for SpoolConnector {
    type Session = StoreSink<SpoolStore>;
    type Error = StoreError;

    async fn connect(&mut self) -> Result<Self::Session, StoreError> {
        if self.store.intake.full().has(&self.store.queue) {
            return Err(StoreError::Full);
        }

        // A failed commit fails only the rest of its own session.
        let store = SpoolStore { chain: CommitChain::default(), ..self.store.clone() };
        Ok(StoreSink::new(Arc::new(store)))
    }
}
