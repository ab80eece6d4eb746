//! Accepts validated lines from all listeners, batches them, and passes the sealed batches to the spool. Each caller
//! gets a [`PendingCommit`] that completes when its lines are on disk. The intake is protocol-independent.
//!
//! | method | what it accepts | how it is committed |
//! |---|---|---|
//! | [`Intake::accept`] | a producer's lines, once the queue has free space | in batches that all connections share |
//! | [`Intake::take`] | a producer's lines, even if the queue is full | in shared batches |
//! | [`Intake::take_in`] | lines that must stay in order | in shared batches, unless an earlier commit has failed |
//! | [`Intake::accept_whole`] | a STOMP transaction | atomically |
//! | [`Intake::accept_request`] | a remote write request | atomically |
//! | [`Intake::accept_peer_batch`] | another node's batch | atomically, with deduplication |
//!
//! Backpressure: all of these methods may wait for the commit queue, but only [`Intake::accept`] also waits while
//! the spool is at its limit. The listener stops reading meanwhile, so TCP flow control slows the producer down.
//!
//! A batch refers to its links by index, and a reload changes the indexes. Callers therefore hold the routing lock from
//! routing a line until the line is in a batch, and a reload takes the lock exclusively. The lock is never held while
//! waiting for a client.

mod pending_commit;
mod refused;
mod sealing;

use std::sync::Arc;
use std::time::Duration;

use forwarder::batch::BATCH_OVERHEAD_BYTES;
use forwarder::crc::crc32c;
use forwarder::remote_write::{self, MessageError};
use forwarder::source::subscription::Numbers;
use forwarder::{Batch, Clock, Period, Wall};
use line::{Checked, Input, Sender};
use parking_lot::Mutex;
use spool::{
    Commit, CommitChain, CommitError, Delivery, DropReason, Entry, FullQueues, Number, PeerBatch, RawBatch,
    Sealed, SpoolHandle, StoredAs,
};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::Instant;

use self::sealing::SharedBatch;
use crate::clients::producers::Producers;
use crate::clients::troubled_clients::TroubledClients;
use crate::ingest::cardinality::CardinalityTracker;
use crate::ingest::dead_letters::DeadLetterLimit;
use crate::ingest::open_batch::{Incoming, OpenBatch};
use crate::ingest::requests::{RoutedPiece, Sorter, Taken};
use crate::ingest::route::{Piece, Router};
use crate::ingest::rules::Rules;
use crate::ingest::taps::Taps;
use crate::ingest::transit::{RefusedLines, Transit};
use crate::metrics::Metrics;
use crate::users::{Permissions, TrustedPeer};

pub use self::pending_commit::PendingCommit;
pub use spool::DEFAULT_QUEUE;

/// Passes validated lines on to the spool. Cheap to clone. Each node has one.
#[derive(Clone)]
pub struct Intake(Arc<Shared>);

/// The state that all clones of an [`Intake`] share.
struct Shared {
    routes: watch::Sender<Arc<Routes>>,
    /// The routing lock: shared while routing lines, exclusive during a reload.
    routing: RwLock<()>,
    dead_letter_limit: Mutex<DeadLetterLimit>,
    refused_of_nodes: RefusedLines,
    troubled_clients: Arc<TroubledClients>,
    producers: Arc<Producers>,
    cardinality: CardinalityTracker,
    taps: Taps,
    spool: SpoolHandle,
    metrics: Arc<Metrics>,
    clock: Clock,
}

/// The intake state that is derived from the topology.
struct Routes {
    router: Router,
    /// One per link set, indexed as in the router.
    shared_batches: Vec<SharedBatch>,
    /// Uses the same link indexes as the router.
    spool: SpoolHandle,
}

/// A lock guard for routing lines into one queue. Blocks reloads until it is dropped.
pub(crate) struct Routing<'a> {
    routes: Arc<Routes>,
    /// The queue index.
    queue: usize,
    _shared: RwLockReadGuard<'a, ()>,
}

/// A paused intake. It has no open batches, and accepts nothing until this guard is dropped.
pub(crate) struct Paused<'a> {
    intake: &'a Intake,
    _alone: RwLockWriteGuard<'a, ()>,
}

/// A producer's lines after rules, the cardinality limit and routing.
struct Admitted<'a> {
    pieces: Vec<Piece<'a>>,
    /// The number of lines that a rule made invalid.
    broken: u64,
    /// The number of lines that the cardinality limit rejected.
    over_limit: u64,
}

/// Deliveries that subscribers have acknowledged.
pub type Acks = Vec<Delivery>;

impl Intake {
    /// An intake that routes by `router` and commits through `spool`.
    pub fn new(
        router: Router,
        spool: SpoolHandle,
        metrics: Arc<Metrics>,
        clock: Clock,
        commit_interval: Option<Duration>,
    ) -> Self {
        // Initialize every counter to 0. Otherwise an alert on its increase would miss the first rejection.
        for input in Input::ALL {
            for reason in input.reasons() {
                metrics.rejected(input, reason, 0);
            }
        }

        Self(Arc::new(Shared {
            routes: watch::Sender::new(Routes::new(router, spool.clone(), commit_interval)),
            routing: RwLock::default(),
            dead_letter_limit: Mutex::default(),
            refused_of_nodes: RefusedLines::default(),
            troubled_clients: TroubledClients::new(clock.clone()),
            producers: Arc::new(Producers::new(clock.read())),
            cardinality: CardinalityTracker::default(),
            taps: Taps::default(),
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
    pub(crate) async fn pause(&self) -> Paused<'_> {
        let guard = self.0.routing.write().await;

        let routes = self.routes();
        for shared_batch in &routes.shared_batches {
            self.seal_waiting(shared_batch).await;
            // Another task may have removed the batch and still be compressing it.
            drop(shared_batch.turn.acquire().await);
        }

        Paused { intake: self, _alone: guard }
    }

    /// Acquires the routing lock for `queue`. The lock is not reentrant.
    pub(crate) async fn routing(&self, queue: &str) -> Result<Routing<'_>, CommitError> {
        let guard = self.0.routing.read().await;
        let queue_index = self.number(queue)?;
        Ok(Routing { routes: self.routes(), queue: queue_index, _shared: guard })
    }

    fn number(&self, queue: &str) -> Result<usize, CommitError> {
        self.full().number(queue).ok_or_else(|| CommitError::NoQueue(queue.to_owned()))
    }

    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.0.routes.borrow())
    }

    /// Waits until the spool accepts metrics for a queue. Listeners call this before reading, so that backpressure
    /// reaches the producer and lines do not pile up in memory. Cancel-safe.
    pub async fn room(&self, queue: &str) {
        self.0.spool.room(queue).await;
    }

    /// Returns the queues that are currently full.
    pub fn full(&self) -> FullQueues {
        self.0.spool.full()
    }

    /// See [`SpoolHandle::failures`].
    pub fn failures(&self) -> watch::Receiver<()> {
        self.0.spool.failures()
    }

    /// Counts lines that were dropped without notifying their sender.
    pub fn lose(&self, reason: DropReason, lines: u32) {
        self.0.spool.lose(reason, lines, self.0.clock.now());
    }

    /// Ingests all `lines`, both valid and rejected, into a queue, and clears them. Waits while the
    /// queue is full. Not cancel-safe: a cancelled call may have ingested some of the lines.
    pub async fn accept(&self, from: &Sender, queue: &str, lines: &mut Checked) -> PendingCommit {
        self.room(queue).await;
        self.take(from, queue, lines).await
    }

    /// Like [`Intake::accept`], but does not wait for free space. For callers that must not block and have just checked
    /// [`Intake::full`]: the spool may fill up right after that check, and waiting would then block them.
    pub async fn take(&self, from: &Sender, queue: &str, lines: &mut Checked) -> PendingCommit {
        self.take_in(None, from, queue, lines).await
    }

    /// Like [`Intake::take`]. With a `chain`, the lines are committed only if the chain's earlier commits succeeded.
    pub(crate) async fn take_in(
        &self,
        chain: Option<&CommitChain>,
        from: &Sender,
        queue: &str,
        lines: &mut Checked,
    ) -> PendingCommit {
        let routing = match self.routing(queue).await {
            Ok(routing) => routing,
            Err(error) => {
                lines.clear();
                return PendingCommit::failed(error);
            }
        };

        let Routes { router, shared_batches, .. } = &*routing.routes;
        let Admitted { pieces: groups, broken, over_limit } = self.admit(from, router, routing.queue, lines);

        let mut commits = Vec::with_capacity(groups.len());
        for group in groups {
            let incoming = Incoming::new(&group, from.input);
            self.fill(&shared_batches[group.link_set], incoming, chain, &mut commits).await;
        }

        let dead_letters = self.dead_letters(from, lines);
        self.lose_broken(broken, lines);
        if !dead_letters.is_empty() {
            // Dead letters belong to no link, so any batch can carry them.
            commits.push(shared_batches[0].refuse(dead_letters, Instant::now()));
        }

        lines.clear();
        PendingCommit { commits, over_limit }
    }

    /// Counts a producer's lines, and applies the rules, the series limit and the routes.
    fn admit<'a>(
        &self,
        from: &Sender,
        router: &Router,
        queue: usize,
        lines: &'a mut Checked,
    ) -> Admitted<'a> {
        // Other inputs have users, and the rejected names were never checked against the user's `prefixes`.
        let is_anonymous = matches!(from.input, Input::Graphite | Input::Udp | Input::Pickle);
        if is_anonymous && !lines.refused.is_empty() {
            router.rules().clean_refused(lines, self.0.clock.now_seconds());
        }

        // Self-metrics are exempt from the node's rules and from the series limit.
        let mut invalidated_by_node = 0;
        let mut over_limit = 0;
        if from.input != Input::Own {
            self.0.producers.sent(from, lines.line_count(), &lines.lines, lines.timestamps);
            invalidated_by_node = router.rules().apply(lines);

            let rejected_before = lines.refused_count();
            self.0.cardinality.admit_lines(from, lines);
            over_limit = lines.refused_count() - rejected_before;
        }

        self.0.taps.copy(from, &lines.lines);

        let (groups, invalidated_by_links) = router.sort(queue, lines);
        Admitted { pieces: groups, broken: invalidated_by_node + invalidated_by_links, over_limit }
    }

    /// Commits all lines of a transaction and its `acks` atomically. `lines_by_queue` has one entry per queue in
    /// `queues`. Like [`Intake::take`], does not wait for free space.
    pub async fn accept_whole(
        &self,
        from: &Sender,
        queues: &[String],
        lines_by_queue: &mut [Checked],
        acks: Acks,
    ) -> PendingCommit {
        let _routing = self.0.routing.read().await;
        let Routes { router, shared_batches, .. } = &*self.routes();

        let mut request = Entry::default();
        let mut total_over_limit = 0;
        for (queue, lines) in queues.iter().zip(lines_by_queue) {
            if lines.is_empty() {
                continue;
            }
            let queue_index = match self.number(queue) {
                Ok(index) => index,
                Err(error) => return PendingCommit::failed(error),
            };

            let Admitted { pieces: groups, broken, over_limit } =
                self.admit(from, router, queue_index, lines);
            total_over_limit += over_limit;

            for group in groups {
                // The transaction must not overtake earlier lines for the same links.
                self.seal_waiting(&shared_batches[group.link_set]).await;

                let mut incoming = Incoming::new(&group, from.input);
                while !incoming.lines.is_empty() {
                    let mut batch = OpenBatch::default();
                    let (now, wall_time) = self.now();
                    batch.fill(&mut incoming, now, wall_time);
                    request.sealed.push(batch.take().seal(group.link_set));
                }
            }

            if let Some(dead_letters) = self.seal_refused(from, broken, lines) {
                request.sealed.push(dead_letters);
            }
            lines.clear();
        }

        let mut pending = self.append(request, acks).await;
        pending.over_limit = total_over_limit;
        pending
    }

    /// Accepts a batch from `peer`, skipping duplicate parts. `lines` is the decoded content. The batch is committed
    /// only if the earlier batches in `chain` were. Like [`Intake::take`], does not wait for free space.
    pub async fn accept_peer_batch(
        &self,
        chain: &CommitChain,
        from: &Sender,
        queue: &str,
        peer: &TrustedPeer,
        batch: &Batch,
        lines: &[u8],
    ) -> PendingCommit {
        let Shared { clock, refused_of_nodes, producers, taps, .. } = &*self.0;
        let routing = match self.routing(queue).await {
            Ok(routing) => routing,
            Err(error) => return PendingCommit::failed(error),
        };

        // Attribute the metrics to the node that numbered the batch, rather than to the last hop.
        let origin_name = match &batch.label {
            Some(origin) => &origin.origin,
            None => &from.peer,
        };
        let origin = Sender { input: from.input, peer: Arc::clone(origin_name) };
        let first_series_name = remote_write::first_name(lines);
        let example = match &first_series_name {
            Some(name) => name.as_bytes(),
            None => lines,
        };
        producers.sent(&origin, batch.lines(), example, None);

        let transit = Transit {
            router: &routing.routes.router,
            taps,
            from: &origin,
            queue: routing.queue,
            peer,
            batch,
        };
        let peer_batches = transit.peer_batches(lines, clock.now_seconds(), |rejected_lines| {
            refused_of_nodes.came(peer.name(), rejected_lines);
            self.seal_refused(from, 0, rejected_lines)
        });

        let commit = Arc::<Commit>::default();
        commit.join(chain);
        let weight_bytes = lines.len() + batch.parts.len() * BATCH_OVERHEAD_BYTES;
        self.append_of_node(peer_batches.into(), weight_bytes, commit).await
    }

    /// Records the sequence numbers of a processed message. Cancel-safe.
    pub(crate) async fn record(&self, seqs: Numbers) -> Result<(), CommitError> {
        if self.full().all() {
            return Err(CommitError::Full);
        }

        let pending = self.append_of_node(seqs.into(), 0, Arc::default()).await;
        pending.settled().await
    }

    /// Appends a `request` with a weight of `bytes`. If no producer waited for it, it is deferred until the next group
    /// commit.
    async fn append_of_node(&self, request: Entry, bytes: usize, commit: Arc<Commit>) -> PendingCommit {
        let permit = self.0.spool.slot_for(bytes).await;
        self.0.spool.append(request, Arc::clone(&commit), permit);
        PendingCommit::of(vec![commit])
    }

    /// Applies the rules to a `chunk` of a request that goes to only one link.
    pub(crate) fn sort(&self, chunk: &[u8]) -> Result<(Vec<RoutedPiece>, Taken), MessageError> {
        Sorter::sort(&self.routes().router, 0, &Permissions::of_everybody(), chunk)
    }

    /// Compresses a chunk of a newly received request.
    pub(crate) fn seal(&self, chunk: RoutedPiece, input: Input) -> Sealed {
        let RoutedPiece { link_set, piece, mut copies } = chunk;
        let mut batch = RawBatch::of_piece(piece, Period::at(self.0.clock.now()));
        batch.count(batch.lines, input, &mut copies);
        batch.seal(link_set)
    }

    /// Commits all `batches` of a request and its rejected samples atomically. `_routing` is the guard under which the
    /// batches were routed. Like [`Intake::take`], does not wait for free space.
    pub(crate) async fn accept_request(
        &self,
        _routing: Routing<'_>,
        from: &Sender,
        mut batches: Vec<Sealed>,
        stats: &mut Taken,
    ) -> PendingCommit {
        let samples = stats.floats + stats.histograms;
        let timestamps = batches.first().and_then(Sealed::timestamps);
        self.0.producers.sent(from, samples, stats.example.as_bytes(), timestamps);

        if let Some(dead_letters) = self.seal_refused(from, stats.broken, &mut stats.refused) {
            batches.push(dead_letters);
        }
        self.append(batches.into(), Vec::new()).await
    }

    /// Spools a `batch` from `upstream` that the database currently rejects, for a consumer's only link. Waits while
    /// the spool is full.
    pub(crate) async fn keep_for_later(&self, batch: &Batch, upstream: &str) -> Result<(), CommitError> {
        let mut content = Vec::new();
        // The sink created this batch in memory, so decoding cannot fail.
        drop(batch.append_content(&mut content));

        let accepted_at = batch.accepted();
        let checksum = crc32c(&content);
        // A consumer's only link set has index 0 in every topology.
        let sealed = RawBatch::of_content(content, accepted_at).seal(0);

        let request = match &batch.label {
            None => vec![sealed].into(),
            Some(origin) => Entry::from(vec![PeerBatch {
                number: Number {
                    origin: origin.origin.clone(),
                    epoch: origin.epoch,
                    seq: batch.parts[0].seq,
                },
                content: checksum,
                accepted_at,
                sent_by: upstream.into(),
                is_expected: false,
                lane: origin.lane,
                hops: origin.hops.join(","),
                kept: StoredAs::Renumbered(vec![sealed]),
                lost_lines: 0,
                came_at: self.0.clock.now(),
            }]),
        };

        self.room(DEFAULT_QUEUE).await;
        let pending = self.append(request, Vec::new()).await;
        pending.committed().await
    }

    /// The node's counters.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Commits acknowledgements without any lines.
    pub async fn end(&self, acks: Acks) -> PendingCommit {
        self.append(Entry::default(), acks).await
    }

    /// Passes `request` and `acks` to the spool, which commits them together.
    async fn append(&self, mut request: Entry, acks: Acks) -> PendingCommit {
        let commit = Arc::<Commit>::default();
        let permit = self.0.spool.slot().await;
        request.end(acks);
        self.0.spool.append(request, Arc::clone(&commit), permit);
        PendingCommit::of(vec![commit])
    }

    /// The clients with rejected lines. The listeners add clients whose sessions fail.
    pub(crate) fn troubled_clients(&self) -> Arc<TroubledClients> {
        Arc::clone(&self.0.troubled_clients)
    }

    /// The node's rules, which the intake applies to all ingested lines.
    pub(crate) fn rules(&self) -> Arc<Rules> {
        Arc::clone(self.0.routes.borrow().router.rules())
    }

    /// The tracker for the series that producers send.
    pub(crate) fn cardinality(&self) -> &CardinalityTracker {
        &self.0.cardinality
    }

    /// The open `packetboat tap` streams.
    pub(crate) fn taps(&self) -> &Taps {
        &self.0.taps
    }

    /// The top producers by volume.
    pub(crate) fn producers(&self) -> Arc<Producers> {
        Arc::clone(&self.0.producers)
    }

    /// The monotonic time and the wall-clock time.
    pub(crate) fn now(&self) -> (Instant, Wall) {
        (Instant::now(), self.0.clock.now())
    }
}

impl Routes {
    fn new(router: Router, spool: SpoolHandle, commit_interval: Option<Duration>) -> Arc<Self> {
        let shared_batches = (0..router.link_sets().len()).map(SharedBatch::new).collect();
        spool.set_commit_interval(commit_interval);
        Arc::new(Self { router, shared_batches, spool })
    }
}

impl Routing<'_> {
    /// Returns a router for a request from `sender`.
    pub(crate) fn sorter<'a>(
        &'a self,
        permissions: &'a Permissions,
        sender: remote_write::Sender,
    ) -> Sorter<'a> {
        Sorter::new(&self.routes.router, self.queue, permissions, sender)
    }
}

impl Paused<'_> {
    /// Resumes the intake with the routes of a new topology. `spool` must already use that topology's links.
    pub(crate) fn resume(self, router: Router, spool: SpoolHandle, commit_interval: Option<Duration>) {
        self.intake.0.routes.send_replace(Routes::new(router, spool, commit_interval));
    }
}

#[cfg(test)]
mod tests;
