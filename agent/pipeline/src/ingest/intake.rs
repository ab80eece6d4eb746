//! Accepts validated lines from all listeners, batches them, and passes the sealed batches to the spool. Each caller
//! gets a [`CommitWaiter`] that completes when its lines are on disk. The intake is protocol-independent.
//!
//! | method | what it accepts | how it is committed |
//! |---|---|---|
//! | [`Intake::accept_with_backpressure`] | a producer's lines, once the queue has free space | in batches that all connections share |
//! | [`Intake::accept_without_backpressure`] | a producer's lines, even if the queue is full | in shared batches |
//! | `Intake::accept_in_commit_chain` | lines that must stay in order | in shared batches, unless an earlier commit has failed |
//! | [`Intake::accept_transaction`] | a STOMP transaction | atomically |
//! | [`Intake::begin_transaction`] | a poll | atomically, with the next group commit |
//! | `Intake::accept_remote_write` | a remote write request | atomically |
//! | [`Intake::accept_peer_batch`] | another node's batch | atomically, with deduplication |
//! | `Intake::accept_results` | the results of aggregates | atomically with the deletion of their points |
//!
//! Backpressure: all of these methods may wait for the commit queue, but only [`Intake::accept_with_backpressure`] also
//! waits while the spool is at its limit. The listener stops reading meanwhile, so TCP flow control slows the producer
//! down.
//!
//! A batch refers to its links by index, and a reload changes the indexes. Callers therefore hold the routing lock from
//! routing a line until the line is in a batch, and a reload takes the lock exclusively. The lock is never held while
//! waiting for a client.

mod aggregates;
mod commit_waiter;
mod rejections;
mod sealing;
mod transaction;

use std::sync::Arc;
use std::time::Duration;

use access::clients::client_errors::ClientErrorTracker;
use access::clients::producers::ProducerTracker;
use access::users::{Permissions, TrustedPeer};
use forwarder::batch::BATCH_OVERHEAD_BYTES;
use forwarder::crc::crc32c;
use forwarder::remote_write::{self, RemoteWriteParseError};
use forwarder::{Batch, Clock, TimeRange, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use metrics::NodeMetrics;
use parking_lot::Mutex;
use spool::{
    CommitError, DropReason, FullQueues, GlobalBatchId, PeerBatch, PeerBatchStorage, RawBatch, SealedBatch,
    SessionCommitChain, SharedCommitResult, SpoolHandle, SpoolWriteRequest, SubscriberDelivery,
};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::Instant;

use self::sealing::SharedOpenBatch;
use crate::ingest::aggregation::{Aggregator, CollectedPoints};
use crate::ingest::cardinality::CardinalityTracker;
use crate::ingest::dead_letters::DeadLetterRateLimiter;
use crate::ingest::loop_detector::{LoopDetector, LoopEvidence};
use crate::ingest::open_batch::UnbatchedLines;
use crate::ingest::repeated_timestamps::RepeatedTimestampDetector;
use crate::ingest::requests::{RemoteWriteRequestStats, RemoteWriteSeriesRouter, RoutedRemoteWriteChunk};
use crate::ingest::route::{LineRouter, RoutedLines};
use crate::ingest::rules::NodeMetricRules;
use crate::ingest::taps::TapRegistry;
use crate::ingest::transit::{PeerBatchRouter, PeerRejectedLineLog};

pub use self::commit_waiter::{CommitWaiter, IntakeRejections};
pub use self::transaction::IntakeTransaction;
pub use spool::DEFAULT_QUEUE;

/// The link set whose batches carry dead letters and points for aggregates. They belong to no link, so any set would do.
const UNROUTED_LINK_SET: usize = 0;

/// Passes validated lines on to the spool. Cheap to clone. Each node has one.
#[derive(Clone)]
pub struct Intake(Arc<IntakeState>);

/// The state that all clones of an [`Intake`] share.
struct IntakeState {
    routes: watch::Sender<Arc<IntakeRoutes>>,
    /// The routing lock: shared while routing lines, exclusive during a reload.
    routing_lock: RwLock<()>,
    dead_letter_limit: Mutex<DeadLetterRateLimiter>,
    peer_rejection_log: PeerRejectedLineLog,
    client_errors: Arc<ClientErrorTracker>,
    producers: Arc<ProducerTracker>,
    cardinality: CardinalityTracker,
    aggregator: Mutex<Aggregator>,
    /// Lets an agent without aggregates skip the aggregator.
    has_aggregates: watch::Sender<bool>,
    taps: TapRegistry,
    loops: Mutex<LoopDetector>,
    repeated_timestamps: Mutex<RepeatedTimestampDetector>,
    spool: SpoolHandle,
    metrics: Arc<NodeMetrics>,
    clock: Clock,
}

/// The intake state that is derived from the topology.
struct IntakeRoutes {
    router: LineRouter,
    /// One per link set, indexed as in the router.
    shared_batches: Vec<SharedOpenBatch>,
    /// Uses the same link indexes as the router.
    spool: SpoolHandle,
}

/// A lock guard for routing lines into one queue. Blocks reloads until it is dropped.
pub struct RoutingLockGuard<'a> {
    routes: Arc<IntakeRoutes>,
    /// The queue index.
    queue_index: usize,
    _guard: RwLockReadGuard<'a, ()>,
}

/// A paused intake. It has no open batches, and accepts nothing until this guard is dropped.
pub struct PausedIntake<'a> {
    intake: &'a Intake,
    _guard: RwLockWriteGuard<'a, ()>,
}

/// A producer's lines after rules, the cardinality limit, aggregates and routing.
struct LineRoutingOutcome<'a> {
    groups: Vec<RoutedLines<'a>>,
    points: Option<CollectedPoints>,
    /// The number of valid lines that a rule or the agent's prefixes made invalid.
    invalidated_count: u64,
    /// The lines that reach no link.
    rejections: IntakeRejections,
}

/// Deliveries that subscribers have acknowledged.
pub(crate) type SubscriberAcks = Vec<SubscriberDelivery>;

impl Intake {
    /// An intake that routes by `router` and commits through `spool`.
    pub fn new(
        router: LineRouter,
        spool: SpoolHandle,
        metrics: Arc<NodeMetrics>,
        clock: Clock,
        commit_interval: Option<Duration>,
    ) -> Self {
        // Initialize every counter to 0. Otherwise an alert on its increase would miss the first rejection.
        for input in InputKind::ALL {
            for reason in input.rejection_reasons() {
                metrics.record_rejected_lines(input, reason, 0);
            }
        }

        Self(Arc::new(IntakeState {
            routes: watch::Sender::new(IntakeRoutes::new(router, spool.clone(), commit_interval)),
            routing_lock: RwLock::default(),
            dead_letter_limit: Mutex::default(),
            peer_rejection_log: PeerRejectedLineLog::default(),
            client_errors: ClientErrorTracker::new(clock.clone()),
            producers: Arc::new(ProducerTracker::new(clock.read())),
            cardinality: CardinalityTracker::default(),
            aggregator: Mutex::default(),
            has_aggregates: watch::Sender::new(false),
            taps: TapRegistry::default(),
            loops: Mutex::default(),
            repeated_timestamps: Mutex::default(),
            spool,
            metrics,
            clock,
        }))
    }

    /// The spool that it commits to.
    pub(crate) fn spool(&self) -> &SpoolHandle {
        &self.0.spool
    }

    /// Blocks new callers, and flushes all accepted lines to the spool.
    pub async fn pause_and_flush(&self) -> PausedIntake<'_> {
        let guard = self.0.routing_lock.write().await;

        let routes = self.routes();
        for shared_batch in &routes.shared_batches {
            self.flush_open_batch(shared_batch).await;
            // Another task may have removed the batch and still be compressing it.
            drop(shared_batch.seal_lock.acquire().await);
        }

        PausedIntake { intake: self, _guard: guard }
    }

    /// Acquires the routing lock for `queue`. The lock is not reentrant.
    pub async fn lock_routing(&self, queue: &str) -> Result<RoutingLockGuard<'_>, CommitError> {
        let guard = self.0.routing_lock.read().await;
        let queue_index = self.queue_index(queue)?;
        Ok(RoutingLockGuard { routes: self.routes(), queue_index, _guard: guard })
    }

    fn queue_index(&self, queue: &str) -> Result<usize, CommitError> {
        self.full_queues()
            .queue_index(queue)
            .ok_or_else(|| CommitError::NoQueue(queue.to_owned()))
    }

    fn routes(&self) -> Arc<IntakeRoutes> {
        Arc::clone(&self.0.routes.borrow())
    }

    /// Waits until the spool accepts metrics for a queue. Listeners call this before reading, so that backpressure
    /// reaches the producer and lines do not pile up in memory. Cancel-safe.
    pub async fn wait_for_capacity(&self, queue: &str) {
        self.0.spool.wait_for_capacity(queue).await;
    }

    /// Returns the queues that are currently full.
    pub fn full_queues(&self) -> FullQueues {
        self.0.spool.full_queues()
    }

    /// See [`SpoolHandle::watch_commit_failures`].
    pub fn watch_commit_failures(&self) -> watch::Receiver<()> {
        self.0.spool.watch_commit_failures()
    }

    /// Counts lines that were dropped without notifying their sender.
    pub fn record_loss(&self, reason: DropReason, lines: u32) {
        self.0.spool.record_input_loss(reason, lines, self.0.clock.now());
    }

    /// Ingests all `lines`, both valid and rejected, into a queue, and clears them. Waits while the
    /// queue is full. Not cancel-safe: a cancelled call may have ingested some of the lines.
    pub async fn accept_with_backpressure(
        &self,
        from: &LineSenderIdentity,
        queue: &str,
        lines: &mut ValidatedLines,
    ) -> CommitWaiter {
        self.wait_for_capacity(queue).await;
        self.accept_without_backpressure(from, queue, lines).await
    }

    /// Like [`Intake::accept_with_backpressure`], but does not wait for free space. For callers that must not block and
    /// have just checked [`Intake::full_queues`]: the spool may fill up right after that check, and waiting would then
    /// block them.
    pub async fn accept_without_backpressure(
        &self,
        from: &LineSenderIdentity,
        queue: &str,
        lines: &mut ValidatedLines,
    ) -> CommitWaiter {
        self.accept_in_commit_chain(None, from, queue, lines).await
    }

    /// Like [`Intake::accept_without_backpressure`]. With a `chain`, the lines are committed only if the chain's
    /// earlier commits succeeded.
    pub(crate) async fn accept_in_commit_chain(
        &self,
        chain: Option<&SessionCommitChain>,
        from: &LineSenderIdentity,
        queue: &str,
        lines: &mut ValidatedLines,
    ) -> CommitWaiter {
        let routing = match self.lock_routing(queue).await {
            Ok(routing) => routing,
            Err(error) => {
                lines.clear();
                return CommitWaiter::from_error(error);
            }
        };

        let IntakeRoutes { router, shared_batches, .. } = &*routing.routes;
        let LineRoutingOutcome { groups, points, invalidated_count, rejections } =
            self.filter_and_route(from, router, routing.queue_index, lines, self.wall_time());

        let mut commits = Vec::with_capacity(groups.len());
        if let Some(points) = points.filter(|points| !points.is_empty()) {
            commits.push(
                self.add_points_to_batch(&shared_batches[UNROUTED_LINK_SET], points, chain)
                    .await,
            );
        }
        for group in groups {
            let incoming = UnbatchedLines::new(&group, from.input);
            self.add_lines_to_batches(&shared_batches[group.link_set], incoming, chain, &mut commits)
                .await;
        }

        let dead_letters = self.count_and_take_dead_letters(from, lines);
        self.record_invalidated_lines_as_lost(invalidated_count, lines);
        if !dead_letters.is_empty() {
            commits.push(shared_batches[UNROUTED_LINK_SET].add_dead_letters(dead_letters, Instant::now()));
        }

        lines.clear();
        CommitWaiter { commits, rejections }
    }

    /// Counts a producer's lines, and applies the rules, the prefixes, the series limit, the aggregates and the routes.
    fn filter_and_route<'a>(
        &self,
        from: &LineSenderIdentity,
        router: &LineRouter,
        queue: usize,
        lines: &'a mut ValidatedLines,
        accepted_at: WallTime,
    ) -> LineRoutingOutcome<'a> {
        // Other inputs have users, and the rejected names were never checked against the user's `prefixes`.
        let is_anonymous = matches!(from.input, InputKind::Graphite | InputKind::Udp | InputKind::Pickle);
        if is_anonymous && !lines.rejected.is_empty() {
            router
                .rules()
                .clean_and_revalidate_rejected(lines, self.0.clock.now_seconds());
        }

        self.detect_loop(from, lines);

        // Self-metrics are exempt from the node's rules and from the series limit.
        let mut invalidated_by_node = 0;
        let mut over_series_limit = 0;
        if from.input != InputKind::SelfMetrics {
            self.0.producers.record_validated_lines(from, lines);
            invalidated_by_node = router.rules().apply_and_count_invalidated(queue, lines);
            if !router.prefixes().is_unrestricted() {
                let rejected_before = lines.rejected_count();
                lines.reject_forbidden_names(0, |name| router.prefixes().allows(name));
                invalidated_by_node += lines.rejected_count() - rejected_before;
            }

            let rejected_before = lines.rejected_count();
            self.0.cardinality.count_and_limit_series(from, lines);
            over_series_limit = lines.rejected_count() - rejected_before;
            if invalidated_by_node + over_series_limit > 0 {
                self.0
                    .producers
                    .discount_lines(from, invalidated_by_node + over_series_limit);
            }
        }

        self.0.taps.copy_to_all(from, &lines.text);

        let mut points = self.begin_collecting(from, queue, accepted_at);
        if let Some(points) = &mut points {
            self.0.aggregator.lock().collect_lines(lines, points);
        }

        // The values that an aggregate has consumed are gone by now, and may well share a timestamp.
        if lines.default_timestamp.is_some() && self.full_queues().was_recently_full() {
            self.report_repeated_timestamps(&from.peer, lines);
        }

        let (groups, invalidated_by_links) = router.route_lines(queue, lines);
        LineRoutingOutcome {
            groups,
            points,
            invalidated_count: invalidated_by_node + invalidated_by_links,
            rejections: IntakeRejections { invalid_names: invalidated_by_node, over_series_limit },
        }
    }

    fn detect_loop(&self, from: &LineSenderIdentity, lines: &ValidatedLines) {
        let now = self.0.clock.steady();
        if from.input == InputKind::SelfMetrics {
            return self.0.loops.lock().on_self_metrics(&lines.text, now);
        }

        let evidence = self.0.loops.lock().on_received_lines(&lines.text, now);
        match evidence {
            Some(LoopEvidence::OwnSelfMetrics) => self
                .0
                .client_errors
                .on_loop(&from.peer, "this agent keeps receiving its own self-metrics"),
            // The points that an aggregate counts may well be identical.
            Some(LoopEvidence::RepeatedLine) if !*self.0.has_aggregates.borrow() => {
                self.0.client_errors.on_repeated_line(&from.peer)
            }
            _ => {}
        }
    }

    /// Reports `client` if its `lines`, which may have waited, overwrite values with the same default timestamp.
    pub(crate) fn report_repeated_timestamps(&self, client: &str, lines: &ValidatedLines) {
        let overwritten = self.0.repeated_timestamps.lock().count_overwritten(lines);
        if overwritten > 0 {
            self.0.client_errors.on_repeated_timestamps(client, overwritten);
        }
    }

    /// Accepts a batch from `peer`, skipping duplicate parts. `lines` is the decoded content. The batch is committed
    /// only if the earlier batches in `chain` were. Like [`Intake::accept_without_backpressure`], does not wait for
    /// free space.
    pub async fn accept_peer_batch(
        &self,
        chain: &SessionCommitChain,
        from: &LineSenderIdentity,
        queue: &str,
        peer: &TrustedPeer,
        batch: &Batch,
        lines: &[u8],
    ) -> CommitWaiter {
        let IntakeState { clock, peer_rejection_log, producers, taps, .. } = &*self.0;
        let routing = match self.lock_routing(queue).await {
            Ok(routing) => routing,
            Err(error) => return CommitWaiter::from_error(error),
        };

        // Attribute the metrics to the node that numbered the batch, rather than to the last hop.
        let origin_name = match &batch.origin {
            Some(origin) => &origin.node,
            None => &from.peer,
        };
        let origin = LineSenderIdentity { input: from.input, peer: Arc::clone(origin_name) };
        let first_series_name = remote_write::first_series_name(lines);
        let example = match &first_series_name {
            Some(name) => name.as_bytes(),
            None => lines,
        };
        producers.record_lines(&origin, batch.line_count(), example, None);

        let batch_router = PeerBatchRouter {
            router: &routing.routes.router,
            taps,
            origin: &origin,
            queue: routing.queue_index,
            peer,
            batch,
        };
        let peer_batches = batch_router.route_parts(lines, clock.now_seconds(), |rejected_lines| {
            peer_rejection_log.log_rejections(peer.name(), rejected_lines);
            self.count_and_seal_dead_letters(from, 0, rejected_lines)
        });

        let commit = Arc::<SharedCommitResult>::default();
        commit.join_chain(chain);
        let weight_bytes = lines.len() + batch.parts.len() * BATCH_OVERHEAD_BYTES;
        self.append_peer_write(peer_batches.into(), weight_bytes, commit)
            .await
    }

    /// Appends a `request` with a weight of `bytes`. If no producer waited for it, it is deferred until the next group
    /// commit.
    async fn append_peer_write(
        &self,
        request: SpoolWriteRequest,
        bytes: usize,
        commit: Arc<SharedCommitResult>,
    ) -> CommitWaiter {
        let permit = self.0.spool.acquire_write_permit_for(bytes).await;
        self.0.spool.append(request, Arc::clone(&commit), permit);
        CommitWaiter::new(vec![commit])
    }

    /// Applies the rules to a `chunk` of a request that goes to only one link.
    pub(crate) fn apply_rules_to_chunk(
        &self,
        chunk: &[u8],
    ) -> Result<(Vec<RoutedRemoteWriteChunk>, RemoteWriteRequestStats), RemoteWriteParseError> {
        RemoteWriteSeriesRouter::route_chunk(&self.routes().router, 0, &Permissions::unrestricted(), chunk)
    }

    /// Compresses a chunk of a newly received request.
    pub fn seal_remote_write_chunk(
        &self,
        routed_chunk: RoutedRemoteWriteChunk,
        input: InputKind,
    ) -> SealedBatch {
        let RoutedRemoteWriteChunk { link_set, chunk, mut copies } = routed_chunk;
        let mut batch = RawBatch::from_chunk(chunk, TimeRange::from_instant(self.0.clock.now()));
        batch.count_lines_for_input(batch.lines, input, &mut copies);
        batch.seal(link_set)
    }

    /// Commits all `batches` of a request and its rejected samples atomically. `_routing` is the guard under which the
    /// batches were routed. Like [`Intake::accept_without_backpressure`], does not wait for free space.
    pub async fn accept_remote_write(
        &self,
        _routing: RoutingLockGuard<'_>,
        from: &LineSenderIdentity,
        mut batches: Vec<SealedBatch>,
        stats: &mut RemoteWriteRequestStats,
    ) -> CommitWaiter {
        let samples = stats.floats + stats.histograms;
        let timestamps = batches.first().and_then(SealedBatch::timestamps);
        self.0
            .producers
            .record_lines(from, samples, stats.example_name.as_bytes(), timestamps);

        if let Some(dead_letters) =
            self.count_and_seal_dead_letters(from, stats.invalidated_count, &mut stats.rejections)
        {
            batches.push(dead_letters);
        }
        batches.extend(Self::seal_collected_points(stats.aggregated_points.take()));
        self.append_with_acks(batches.into(), Vec::new()).await
    }

    /// Spools a `batch` from `upstream` that the database currently rejects, for a consumer's only link. Waits while
    /// the spool is full.
    pub(crate) async fn spool_for_retry(&self, batch: &Batch, upstream: &str) -> Result<(), CommitError> {
        let mut content = Vec::new();
        // The sink created this batch in memory, so decoding cannot fail.
        drop(batch.append_content(&mut content));

        let accepted_at = batch.accepted_time_range();
        let checksum = crc32c(&content);
        // A consumer's only link set has index 0 in every topology.
        let sealed = RawBatch::from_content(content, accepted_at).seal(0);

        let request = match &batch.origin {
            None => vec![sealed].into(),
            Some(origin) => SpoolWriteRequest::from(vec![PeerBatch {
                id: GlobalBatchId {
                    origin: origin.node.clone(),
                    epoch: origin.epoch,
                    seq: batch.parts[0].seq,
                },
                checksum,
                accepted_at,
                sent_by: upstream.into(),
                is_on_expected_route: false,
                lane: origin.onward_lane(),
                hops: origin.hops.join(","),
                stored_as: PeerBatchStorage::Renumbered(vec![sealed]),
                lost_lines: 0,
                arrived_at: self.0.clock.now(),
            }]),
        };

        self.wait_for_capacity(DEFAULT_QUEUE).await;
        let pending = self.append_with_acks(request, Vec::new()).await;
        pending.expedite_and_wait().await
    }

    /// The node's counters.
    pub fn metrics(&self) -> &Arc<NodeMetrics> {
        &self.0.metrics
    }

    /// Commits acknowledgements without any lines.
    pub async fn commit_acks(&self, acks: SubscriberAcks) -> CommitWaiter {
        self.append_with_acks(SpoolWriteRequest::default(), acks).await
    }

    /// Passes `request` and `acks` to the spool, which commits them together.
    async fn append_with_acks(&self, mut request: SpoolWriteRequest, acks: SubscriberAcks) -> CommitWaiter {
        let commit = Arc::<SharedCommitResult>::default();
        let permit = self.0.spool.acquire_write_permit().await;
        request.take_over_acked_deliveries(acks);
        self.0.spool.append(request, Arc::clone(&commit), permit);
        CommitWaiter::new(vec![commit])
    }

    /// The clients with rejected lines. The listeners add clients whose sessions fail.
    pub fn client_errors(&self) -> Arc<ClientErrorTracker> {
        Arc::clone(&self.0.client_errors)
    }

    /// The node's rules, which the intake applies to all ingested lines.
    pub fn rules(&self) -> Arc<NodeMetricRules> {
        Arc::clone(self.0.routes.borrow().router.rules())
    }

    /// Whether the agent's `prefixes` or the cardinality limit may reject valid lines.
    pub fn restricts_names(&self) -> bool {
        self.0.cardinality.has_series_limit() || !self.0.routes.borrow().router.prefixes().is_unrestricted()
    }

    /// The tracker for the series that producers send.
    pub fn cardinality(&self) -> &CardinalityTracker {
        &self.0.cardinality
    }

    /// The open `packetboat tap` streams.
    pub fn taps(&self) -> &TapRegistry {
        &self.0.taps
    }

    /// The top producers by volume.
    pub fn producers(&self) -> Arc<ProducerTracker> {
        Arc::clone(&self.0.producers)
    }

    /// The current time on the node's wall clock.
    pub fn wall_time(&self) -> WallTime {
        self.0.clock.now()
    }
}

impl IntakeRoutes {
    fn new(router: LineRouter, spool: SpoolHandle, commit_interval: Option<Duration>) -> Arc<Self> {
        let shared_batches = (0..router.link_sets().len()).map(SharedOpenBatch::new).collect();
        spool.set_commit_interval(commit_interval);
        Arc::new(Self { router, shared_batches, spool })
    }
}

impl RoutingLockGuard<'_> {
    /// Makes a request `router` pass the samples that `from` has sent to the aggregates of `intake`.
    pub fn enable_aggregates<'a>(
        &self,
        router: &mut RemoteWriteSeriesRouter<'a>,
        intake: &'a Intake,
        from: &LineSenderIdentity,
    ) {
        if let Some(points) = intake.begin_collecting(from, self.queue_index, intake.wall_time()) {
            router.enable_aggregates(intake.aggregator(), points);
        }
    }

    /// Returns a router for a request from `sender`.
    pub fn request_router<'a>(
        &'a self,
        permissions: &'a Permissions,
        sender: remote_write::RemoteWriteSenderInfo,
    ) -> RemoteWriteSeriesRouter<'a> {
        RemoteWriteSeriesRouter::new(&self.routes.router, self.queue_index, permissions, sender)
            .with_site_prefixes()
    }
}

impl PausedIntake<'_> {
    /// Resumes the intake with the routes of a new topology. `spool` must already use that topology's links.
    pub fn resume(self, router: LineRouter, spool: SpoolHandle, commit_interval: Option<Duration>) {
        self.intake
            .0
            .routes
            .send_replace(IntakeRoutes::new(router, spool, commit_interval));
    }
}

#[cfg(test)]
mod tests;
