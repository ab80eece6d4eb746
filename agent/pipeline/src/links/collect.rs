//! Collects metrics from a node or a broker. The agent connects and subscribes to a queue. It acknowledges a message
//! only after its own spool has committed it.

use std::sync::Arc;

use access::users::TrustedPeer;
use delivery::peers::PeerTracker;
use delivery::{DeliveryTrackers, ReaderContext, ReaderDedupStrategy, ReaderDeliveryObserver};
use forwarder::sink::store::{BatchStoreError, BatchStoreSink, CommitFuture, SinkBatchStore};
use forwarder::source::subscription::{SubscriptionHooks, SubscriptionSettings, UNACKED_MESSAGE_TIMEOUT};
use forwarder::{Batch, Clock, Connect, LinkWatch, ReconnectBackoff, consume_with_reconnect};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use spool::SessionCommitChain;
use tokio_util::sync::CancellationToken;
use topology::model::{CollectLink, InboundPeer, private_queue_name};

use crate::ingest::intake::Intake;
use crate::ingest::transit::check_for_routing_loop;
use crate::links::failover::{FailoverConnector, StompDialer};
use crate::links::private_queue::consume_both_queues;
use crate::links::sender_policy::BrokerSenderPolicy;
use crate::links::subscriber::{INITIAL_PREFETCH, MAX_PREFETCH, SubscriptionConnector};
use crate::links::validator::IntakeLineValidator;

/// The topology settings for one `collect` entry.
pub struct CollectLinkConfig<'a> {
    /// The name of the mesh.
    pub mesh: &'a str,
    /// The name of the collecting agent.
    pub node: &'a str,
    /// The entry itself.
    pub link: &'a CollectLink,
    /// The expected origins of the batches.
    pub origins: Vec<String>,
}

/// One node or broker to collect from.
pub struct CollectLinkTask {
    spool_connector: SpoolSinkConnector,
    link: CollectLink,
    settings: SubscriptionSettings,
    validator: Arc<IntakeLineValidator>,
    senders: Arc<BrokerSenderPolicy>,
    observer: Arc<ReaderDeliveryObserver>,
}

impl CollectLinkTask {
    /// Creates the task for one `collect` entry. It stores the collected batches through `intake`.
    pub fn new(
        config: CollectLinkConfig<'_>,
        intake: Intake,
        peers: PeerTracker,
        delivery: DeliveryTrackers,
        clock: Clock,
    ) -> Self {
        let CollectLinkConfig { mesh, node, link, origins } = config;

        let validator = Arc::new(IntakeLineValidator::new(
            &link.from,
            &link.queue,
            intake.clone(),
            InputKind::Collect,
            clock.clone(),
        ));
        let senders = BrokerSenderPolicy::new(&link.from, peers.clone(), Arc::clone(&validator));
        let observer = ReaderDeliveryObserver::new(
            &link.from,
            &link.upstream,
            private_queue_name(mesh, &link.queue),
            ReaderDedupStrategy::Collector,
            ReaderContext {
                spool: intake.spool().clone(),
                clock: clock.clone(),
                metrics: Arc::clone(intake.metrics()),
                peers,
                delivery,
            },
        );

        let settings = SubscriptionSettings {
            queue: link.queue.clone(),
            mesh: mesh.into(),
            prefetch: INITIAL_PREFETCH,
            max_prefetch: MAX_PREFETCH,
            splits_backlog: false,
            probes_with_empty_line: false,
            fresh_first: link.pacing.fresh_first,
            subscribe_headers: link.upstream.subscribe_headers.clone(),
            unacked_timeout: UNACKED_MESSAGE_TIMEOUT,
            clock: clock.clone(),
        };

        let peer = InboundPeer { name: link.from.clone(), origins };
        let store = CollectedBatchStore {
            intake,
            queue: link.queue.clone(),
            sender: LineSenderIdentity { input: InputKind::Collect, peer: link.name.as_str().into() },
            node: node.to_owned(),
            peer: TrustedPeer::for_collection(&peer),
            clock,
            commit_chain: SessionCommitChain::default(),
        };

        Self {
            spool_connector: SpoolSinkConnector { store },
            link: link.clone(),
            settings,
            validator,
            senders: Arc::new(senders),
            observer: Arc::new(observer),
        }
    }

    /// Collects until `stop`, over the sessions that `dialer` opens.
    pub async fn run(&self, dialer: Arc<dyn StompDialer>, watch: &LinkWatch, stop: CancellationToken) {
        let CollectLink { upstream, private_queue, pacing, .. } = &self.link;
        let node = &self.spool_connector.store.node;
        let hooks = SubscriptionHooks {
            validator: self.validator.clone(),
            observer: self.observer.clone(),
            senders: Some(self.senders.clone()),
        };
        let failover = FailoverConnector::new(dialer, upstream, node, watch.endpoint_health());
        let mut subscribers =
            SubscriptionConnector::for_all_lanes(&failover, &self.settings, &hooks, *pacing);
        for subscriber in &mut subscribers {
            subscriber.catch_up_pacer = watch.catch_up_pacer().clone();
        }

        let collect_lane = |subscriber, watch: LinkWatch, stop: CancellationToken| {
            let spool = self.spool_connector.clone();
            let backoff = ReconnectBackoff::default;
            async move { consume_with_reconnect(spool, backoff(), subscriber, backoff(), &watch, &stop).await }
        };
        let collect = Box::pin(consume_both_queues(
            subscribers,
            private_queue.as_deref(),
            &self.observer,
            watch,
            &stop,
            collect_lane,
        ));

        self.observer
            .run_with_acks(collect, failover.for_replies(), watch.endpoint_health())
            .await;
    }
}

/// Stores collected batches in the spool.
#[derive(Clone)]
struct CollectedBatchStore {
    intake: Intake,
    queue: String,
    sender: LineSenderIdentity,
    node: String,
    /// The node that is collected from.
    peer: TrustedPeer,
    clock: Clock,
    /// The commit chain of the current session.
    commit_chain: SessionCommitChain,
}

impl SinkBatchStore for CollectedBatchStore {
    async fn append(&self, batch: &Batch) -> Result<CommitFuture, BatchStoreError> {
        if self.intake.full_queues().is_queue_full(&self.queue) {
            return Err(BatchStoreError::Full);
        }
        // Appending to a failed chain would fail an open batch that other senders share.
        if let Some(failure) = self.commit_chain.failure() {
            return Err(BatchStoreError::Closed(failure.to_string()));
        }

        let mut lines = Vec::new();
        batch
            .append_content(&mut lines)
            .map_err(|error| BatchStoreError::Rejected(error.to_string()))?;

        let commit = match &batch.origin {
            Some(origin) => {
                check_for_routing_loop(origin, &self.node)
                    .map_err(|error| BatchStoreError::Rejected(error.to_string()))?;
                self.intake
                    .accept_peer_batch(
                        &self.commit_chain,
                        &self.sender,
                        &self.queue,
                        &self.peer,
                        batch,
                        &lines,
                    )
                    .await
            }
            None => {
                let mut valid_lines = ValidatedLines::default();
                // The validator has checked these lines.
                line::validate_accepted_lines(&lines, self.clock.now_seconds(), &mut valid_lines);
                // `accept` would wait for free space if the spool had just filled up.
                self.intake
                    .accept_in_commit_chain(
                        Some(&self.commit_chain),
                        &self.sender,
                        &self.queue,
                        &mut valid_lines,
                    )
                    .await
            }
        };

        Ok(Box::pin(async move {
            commit
                .expedite_and_wait()
                .await
                .map_err(|error| BatchStoreError::Closed(error.to_string()))
        }))
    }
}

/// Opens the spool as a sink. This fails while the spool is full, so the agent does not fetch messages that it cannot
/// store.
#[derive(Clone)]
struct SpoolSinkConnector {
    store: CollectedBatchStore,
}

impl Connect for SpoolSinkConnector {
    type Session = BatchStoreSink<CollectedBatchStore>;
    type Error = BatchStoreError;

    async fn connect(&mut self) -> Result<Self::Session, BatchStoreError> {
        if self.store.intake.full_queues().is_queue_full(&self.store.queue) {
            return Err(BatchStoreError::Full);
        }

        // A failed commit fails only the rest of its own session.
        let store = CollectedBatchStore {
            commit_chain: SessionCommitChain::default(),
            ..self.store.clone()
        };
        Ok(BatchStoreSink::new(Arc::new(store)))
    }

    // A spool has no endpoints to choose from.
    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}

    async fn wait_for_preferred_endpoint(&mut self) {
        std::future::pending().await
    }
}
