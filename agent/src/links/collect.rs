//! Collects metrics from a node or a broker. The agent connects and subscribes to a queue. It acknowledges a message
//! only after its own spool has committed it.

use std::sync::Arc;

use forwarder::sink::store::{Durable, Store, StoreError, StoreSink};
use forwarder::source::subscription::{SubscriptionHooks, SubscriptionSettings, UNACKED_MAX};
use forwarder::{Batch, Clock, Connect, LinkWatch, Retry, keep_fetching};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use line::Checked;
use line::{Input, Sender};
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
        neighbours: Neighbours,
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
            neighbours,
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
        let into = SpoolConnector(SpoolStore {
            intake,
            queue: collect.queue.clone(),
            from: Sender { input: Input::Collect, peer: collect.name.as_str().into() },
            node: node.to_owned(),
            peer: TrustedPeer::dialled(&peer),
            clock,
            chain: CommitChain::default(),
        });

        Self {
            into,
            from: collect.clone(),
            settings,
            validator: Arc::new(validator),
            observer: Arc::new(observer),
        }
    }

    /// Collects until `stop`.
    pub(crate) async fn run(&self, watch: &LinkWatch, stop: CancellationToken) {
        let Self { into, from, settings, validator, observer } = self;
        let hooks = SubscriptionHooks { validator: validator.clone(), observer: observer.clone() };
        let lanes = Subscriber::all(&from.upstream, &into.0.node, settings, &hooks, from.pacing);
        let fetching = lanes.into_iter().map(async |from| {
            let watch = from.watch(watch);
            keep_fetching(into.clone(), Retry::default(), from, Retry::default(), &watch, &stop).await;
        });
        observer
            .acknowledge(join_all(fetching).map(drop), Failover::new(from.upstream.clone(), &into.0.node))
            .await;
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
        let pending = match &batch.label {
            Some(label) => {
                check_hops(label, &self.node).map_err(|error| StoreError::Refused(error.to_string()))?;
                self.intake
                    .accept_peer_batch(&self.chain, &self.from, &self.queue, &self.peer, batch, &lines)
                    .await
            }
            None => {
                let mut checked = Checked::default();
                // The validator has checked these lines.
                line::check_accepted(&lines, self.clock.now_seconds(), &mut checked);
                // `accept` would wait for free space if the spool had just filled up.
                self.intake.take_in(Some(&self.chain), &self.from, &self.queue, &mut checked).await
            }
        };
        Ok(Box::pin(async move {
            pending.committed().await.map_err(|error| StoreError::Closed(error.to_string()))
        }))
    }
}

/// Opens the spool as a sink. This fails while the spool is full, so the agent does not fetch messages that it cannot
/// store.
#[derive(Clone)]
struct SpoolConnector(SpoolStore);

impl Connect for SpoolConnector {
    type Session = StoreSink<SpoolStore>;
    type Error = StoreError;

    async fn connect(&mut self) -> Result<Self::Session, StoreError> {
        if self.0.intake.full().has(&self.0.queue) {
            return Err(StoreError::Full);
        }
        Ok(StoreSink::new(Arc::new(SpoolStore { chain: CommitChain::default(), ..self.0.clone() })))
    }
}
