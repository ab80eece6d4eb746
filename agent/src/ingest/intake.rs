//! Takes checked lines from every listener, fills batches with them, seals the batches and hands them to the
//! spool. Each caller gets a [`PendingCommit`] that tells when its lines are on disk. The intake knows no protocol.
//!
//! Backpressure: [`Intake::accept`] waits while the spool is at its limit or has enough to commit. Meanwhile
//! the listener does not read, so TCP slows the producer down.
//!
//! A batch names its links by number, and a reload changes the numbers. So callers hold the `Routes` from routing a line
//! until the line is in a batch, and a reload pauses them. Nobody waits for a client meanwhile.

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
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::Instant;

use self::sealing::SharedBatch;
use crate::clients::producers::Producers;
use crate::clients::troubled_clients::TroubledClients;
use crate::ingest::cardinality::CardinalityTracker;
use crate::ingest::dead_letters::DeadLetterLimit;
use crate::ingest::group_commit::{FlushDelay, GroupCommit};
use crate::ingest::open_batch::{Incoming, OpenBatch};
use crate::ingest::requests::{RoutedPiece, Sorter, Taken};
use crate::ingest::route::{Piece, Router};
use crate::ingest::rules::Rules;
use crate::ingest::taps::Taps;
use crate::ingest::transit::{RefusedLines, Transit};
use crate::line::{Checked, Input, Sender};
use crate::metrics::Metrics;
use crate::spool::{
    Commit, CommitChain, CommitError, Delivery, DropReason, Entry, FullQueues, Number, PeerBatch, RawBatch,
    Sealed, SpoolHandle, StoredAs,
};
use crate::users::{Permissions, TrustedPeer};

pub use self::pending_commit::PendingCommit;
pub use crate::spool::DEFAULT_QUEUE;

/// Passes checked lines on to the spool. Cheap to clone. Each node has one.
#[derive(Clone)]
pub struct Intake(Arc<Shared>);

struct Shared {
    routes: watch::Sender<Arc<Routes>>,
    /// Callers that route lines share it. A reload has it alone.
    routing: RwLock<()>,
    dead_letter_limit: Mutex<DeadLetterLimit>,
    refused_of_nodes: RefusedLines,
    /// Notified when the spool has got a batch of another node that waits for the end of the round.
    deferred: Notify,
    troubled_clients: Arc<TroubledClients>,
    producers: Arc<Producers>,
    cardinality: CardinalityTracker,
    taps: Taps,
    spool: SpoolHandle,
    metrics: Arc<Metrics>,
    clock: Clock,
}

/// The part of the intake that follows from the topology.
struct Routes {
    router: Router,
    /// One for each set of links, numbered as in the router.
    shared_batches: Vec<SharedBatch>,
    /// It numbers the links as the router does.
    spool: SpoolHandle,
    patience: FlushDelay,
    /// They go on through a reload, because sessions doze until the end of the present one.
    group_commit: Arc<Mutex<GroupCommit>>,
}

/// The right to route lines into one queue. A reload waits until it is dropped.
pub(crate) struct Routing<'a> {
    routes: Arc<Routes>,
    /// The number of the queue.
    queue: usize,
    _shared: RwLockReadGuard<'a, ()>,
}

/// An intake that has no open batch, and takes nothing until this is dropped.
pub(crate) struct Paused<'a> {
    intake: &'a Intake,
    _alone: RwLockWriteGuard<'a, ()>,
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
        // Every series starts at 0. Otherwise an alert on its increase would miss the first refusal.
        for input in Input::ALL {
            input.reasons().for_each(|reason| metrics.rejected(input, reason, 0));
        }
        Self(Arc::new(Shared {
            routes: watch::Sender::new(Routes::new(router, spool.clone(), commit_interval, Arc::default())),
            routing: RwLock::default(),
            dead_letter_limit: Mutex::default(),
            refused_of_nodes: RefusedLines::default(),
            deferred: Notify::new(),
            troubled_clients: TroubledClients::new(clock.clone()),
            producers: Arc::new(Producers::new(clock.read())),
            cardinality: CardinalityTracker::default(),
            taps: Taps::default(),
            spool,
            metrics,
            clock,
        }))
    }

    /// Lets callers wait, and hands all lines that were taken to the spool.
    pub(crate) async fn pause(&self) -> Paused<'_> {
        let alone = self.0.routing.write().await;
        let routes = self.routes();
        for shared_batch in &routes.shared_batches {
            self.seal_waiting(shared_batch).await;
            // Another task may have taken the batch, and be compressing it.
            drop(shared_batch.turn.acquire().await);
        }
        Paused { intake: self, _alone: alone }
    }

    /// Waits for the right to route lines into `queue`. A caller must not ask again while it has that right.
    pub(crate) async fn routing(&self, queue: &str) -> Result<Routing<'_>, CommitError> {
        let shared = self.0.routing.read().await;
        let queue = self.number(queue)?;
        Ok(Routing { routes: self.routes(), queue, _shared: shared })
    }

    fn number(&self, queue: &str) -> Result<usize, CommitError> {
        self.full().number(queue).ok_or_else(|| CommitError::NoQueue(queue.to_owned()))
    }

    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.0.routes.borrow())
    }

    /// Waits until the spool takes metrics for a queue. A listener calls this before it reads, so that TCP
    /// holds a producer back and lines do not pile up in memory. Cancel-safe.
    pub async fn room(&self, queue: &str) {
        self.0.spool.room(queue).await;
    }

    /// The queues for which the spool refuses metrics now.
    pub fn full(&self) -> FullQueues {
        self.0.spool.full()
    }

    /// See [`SpoolHandle::failures`].
    pub fn failures(&self) -> watch::Receiver<()> {
        self.0.spool.failures()
    }

    /// Counts lines that were dropped without their sender knowing it.
    pub fn lose(&self, reason: DropReason, lines: u32) {
        self.0.spool.lose(reason, lines, self.0.clock.now());
    }

    /// Takes all lines of `checked` into a queue, good and refused ones, and empties `checked`. Waits while
    /// there is no room. Not cancel-safe: after a cancel, some of the lines may have been taken.
    pub async fn accept(&self, from: &Sender, queue: &str, checked: &mut Checked) -> PendingCommit {
        self.room(queue).await;
        self.take(from, queue, checked).await
    }

    /// Does the same as [`Intake::accept`], but does not wait for room. It is for callers that must not wait
    /// and have just checked [`Intake::full`]. The spool may fill up right after that check, and `accept`
    /// would then wait until there is room again.
    pub async fn take(&self, from: &Sender, queue: &str, checked: &mut Checked) -> PendingCommit {
        self.take_in(None, from, queue, checked).await
    }

    /// Does the same as [`Intake::take`]. With a `chain`, the lines are committed only if its earlier lines were.
    pub(crate) async fn take_in(
        &self,
        chain: Option<&CommitChain>,
        from: &Sender,
        queue: &str,
        checked: &mut Checked,
    ) -> PendingCommit {
        let routing = match self.routing(queue).await {
            Ok(routing) => routing,
            Err(error) => {
                checked.clear();
                return PendingCommit::failed(error);
            }
        };
        let Routes { router, shared_batches, .. } = &*routing.routes;
        let (pieces, broken) = self.admit(from, router, routing.queue, checked);
        let mut commits = Vec::with_capacity(pieces.len());
        for piece in pieces {
            let incoming = Incoming::new(&piece, from.input);
            self.fill(&shared_batches[piece.link_set], incoming, chain, &mut commits).await;
        }
        let dead_letters = self.dead_letters(from, checked);
        self.lose_broken(broken, checked);
        if !dead_letters.is_empty() {
            commits.push(shared_batches[0].refuse(dead_letters, Instant::now()));
        }
        checked.clear();
        PendingCommit(commits)
    }

    /// Counts the lines of a producer, and applies the rules, the limit of series and the routes. Also returns how many lines a rule has broken.
    fn admit<'a>(
        &self,
        from: &Sender,
        router: &Router,
        queue: usize,
        checked: &'a mut Checked,
    ) -> (Vec<Piece<'a>>, u64) {
        let mut broken = 0;
        // Other inputs have users, whose `prefixes` have not seen the refused names.
        if matches!(from.input, Input::Graphite | Input::Udp | Input::Pickle) && !checked.refused.is_empty() {
            router.rules().clean_refused(checked, self.0.clock.now_seconds());
        }
        if from.input != Input::Own {
            self.0.producers.sent(from, checked.line_count(), &checked.lines, checked.timestamps);
            broken = router.rules().apply(checked);
            self.0.cardinality.admit_lines(from, checked);
        }
        self.0.taps.copy(from, &checked.lines);
        let (pieces, broken_for_links) = router.sort(queue, checked);
        (pieces, broken + broken_for_links)
    }

    /// Takes all lines of a transaction and the acknowledgements in `ends` in one commit: they become durable
    /// together or not at all. Lines that wait in the open batches of the same links are sealed first, so
    /// that the transaction does not overtake them. `lines` has those of each of `queues`. Does not wait for room, like
    /// [`Intake::take`].
    pub async fn accept_whole(
        &self,
        from: &Sender,
        queues: &[String],
        lines: &mut [Checked],
        ends: Acks,
    ) -> PendingCommit {
        let _routing = self.0.routing.read().await;
        let Routes { router, shared_batches, .. } = &*self.routes();
        let mut entry = Entry::default();
        for (queue, checked) in queues.iter().zip(lines).filter(|(_, checked)| !checked.is_empty()) {
            let queue = match self.number(queue) {
                Ok(queue) => queue,
                Err(error) => return PendingCommit::failed(error),
            };
            let (pieces, broken) = self.admit(from, router, queue, checked);
            for piece in pieces {
                self.seal_waiting(&shared_batches[piece.link_set]).await;
                let mut rest = Incoming::new(&piece, from.input);
                while !rest.lines.is_empty() {
                    let mut open = OpenBatch::default();
                    open.fill(&mut rest, self.now());
                    entry.sealed.push(self.0.spool.seal(open.take().0, piece.link_set));
                }
            }
            entry.sealed.extend(self.seal_refused(from, broken, checked));
            checked.clear();
        }
        self.append(entry, ends).await
    }

    /// Takes a batch that the node `peer` has sent. `lines` is its decoded content. A part that was taken
    /// before is not taken again. It is committed only if the earlier batches of `chain` were. Does not wait for room,
    /// like [`Intake::take`].
    pub async fn accept_peer_batch(
        &self,
        chain: &CommitChain,
        from: &Sender,
        queue: &str,
        peer: &TrustedPeer,
        batch: &Batch,
        lines: &[u8],
    ) -> PendingCommit {
        let Shared { spool, clock, refused_of_nodes, producers, taps, .. } = &*self.0;
        let routing = match self.routing(queue).await {
            Ok(routing) => routing,
            Err(error) => return PendingCommit::failed(error),
        };
        let origin = Arc::clone(batch.label.as_ref().map_or(&from.peer, |label| &label.origin));
        let example = remote_write::first_name(lines);
        let origin = Sender { input: from.input, peer: origin };
        producers.sent(&origin, batch.lines(), example.as_ref().map_or(lines, |it| it.as_bytes()), None);
        let transit = Transit {
            router: &routing.routes.router,
            spool,
            taps,
            from: &origin,
            queue: routing.queue,
            peer,
            batch,
        };
        let peer_batches = transit.peer_batches(lines, clock.now_seconds(), |checked| {
            refused_of_nodes.came(peer.name(), checked);
            self.seal_refused(from, 0, checked)
        });
        let commit = Arc::<Commit>::default();
        commit.join(chain);
        self.append_of_node(
            peer_batches.into(),
            lines.len() + batch.parts.len() * BATCH_OVERHEAD_BYTES,
            commit,
        )
        .await
    }

    /// Records the numbers of a message that is `done`. Cancel-safe.
    pub(crate) async fn record(&self, done: Numbers) -> Result<(), CommitError> {
        if self.full().all() {
            return Err(CommitError::Full);
        }
        self.append_of_node(done.into(), 0, Arc::default()).await.settled().await
    }

    /// Appends an `entry` that weighs `bytes`. If no producer has waited for it, it waits for the end of the round.
    async fn append_of_node(&self, entry: Entry, bytes: usize, commit: Arc<Commit>) -> PendingCommit {
        let slot = self.0.spool.slot_for(bytes).await;
        let may_wait = entry.may_wait();
        self.0.spool.append(entry, Arc::clone(&commit), slot);
        if may_wait {
            self.0.deferred.notify_one();
        }
        PendingCommit(vec![commit])
    }

    /// Applies the rules to a `piece` of a request that goes to only one link.
    pub(crate) fn sort(&self, piece: &[u8]) -> Result<(Vec<RoutedPiece>, Taken), MessageError> {
        Sorter::sort(&self.routes().router, 0, &Permissions::of_everybody(), piece)
    }

    /// Compresses a piece of a request that a sender has written now.
    pub(crate) fn seal(
        &self,
        RoutedPiece { link_set, piece, mut copies }: RoutedPiece,
        input: Input,
    ) -> Sealed {
        let mut batch = RawBatch::of_piece(piece, Period::at(self.0.clock.now()));
        batch.count(batch.lines, input, &mut copies);
        self.0.spool.seal(batch, link_set)
    }

    /// Takes all `pieces` of a request in one commit, and its refused samples. Does not wait for room, like [`Intake::take`].
    pub(crate) async fn accept_request(
        &self,
        _sorted_by: Routing<'_>,
        from: &Sender,
        mut pieces: Vec<Sealed>,
        taken: &mut Taken,
    ) -> PendingCommit {
        let timestamps = pieces.first().and_then(Sealed::timestamps);
        self.0.producers.sent(from, taken.floats + taken.histograms, taken.example.as_bytes(), timestamps);
        pieces.extend(self.seal_refused(from, taken.broken, &mut taken.refused));
        self.append(pieces.into(), Vec::new()).await
    }

    /// Keeps a `batch` that `upstream` has sent and the database does not take now, for the one link of a consumer. Waits
    /// while there is no room.
    pub(crate) async fn keep_for_later(&self, batch: &Batch, upstream: &str) -> Result<(), CommitError> {
        let mut content = Vec::new();
        // The sink has made this batch in memory.
        drop(batch.append_content(&mut content));
        let accepted_at = batch.accepted();
        let checksum = crc32c(&content);
        let sealed = self.0.spool.seal(RawBatch::of_content(content, accepted_at), 0);
        let entry = match &batch.label {
            None => vec![sealed].into(),
            Some(label) => Entry::from(vec![PeerBatch {
                number: Number { origin: label.origin.clone(), epoch: label.epoch, seq: batch.parts[0].seq },
                content: checksum,
                accepted_at,
                sent_by: upstream.into(),
                is_expected: false,
                lane: label.lane,
                hops: label.hops.join(","),
                kept: StoredAs::Renumbered(vec![sealed]),
                lost_lines: 0,
                came_at: self.0.clock.now(),
            }]),
        };
        self.room(DEFAULT_QUEUE).await;
        // The only set of links has the number 0 in every topology.
        self.append(entry, Vec::new()).await.committed().await
    }

    /// The counters of the node.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// Commits the acknowledgements in `ends`, without any lines.
    pub async fn end(&self, ends: Acks) -> PendingCommit {
        self.append(Entry::default(), ends).await
    }

    async fn append(&self, mut entry: Entry, ends: Acks) -> PendingCommit {
        let commit = Arc::<Commit>::default();
        let slot = self.0.spool.slot().await;
        entry.end(ends);
        self.0.spool.append(entry, Arc::clone(&commit), slot);
        PendingCommit(vec![commit])
    }

    /// The clients of which something was refused. The listeners add those whose sessions fail.
    pub(crate) fn troubled_clients(&self) -> Arc<TroubledClients> {
        Arc::clone(&self.0.troubled_clients)
    }

    /// The rules of the node. The intake applies them to all lines that it takes.
    pub(crate) fn rules(&self) -> Arc<Rules> {
        Arc::clone(self.0.routes.borrow().router.rules())
    }

    /// The series that producers send.
    pub(crate) fn cardinality(&self) -> &CardinalityTracker {
        &self.0.cardinality
    }

    /// The commands that watch the metrics.
    pub(crate) fn taps(&self) -> &Taps {
        &self.0.taps
    }

    /// The clients that send most.
    pub(crate) fn producers(&self) -> Arc<Producers> {
        Arc::clone(&self.0.producers)
    }

    pub(super) fn now(&self) -> (Instant, Wall) {
        (Instant::now(), self.0.clock.now())
    }
}

impl Routes {
    fn new(
        router: Router,
        spool: SpoolHandle,
        commit_interval: Option<Duration>,
        group_commit: Arc<Mutex<GroupCommit>>,
    ) -> Arc<Self> {
        let shared_batches = (0..router.link_sets().len()).map(SharedBatch::new).collect();
        let patience = FlushDelay::new(commit_interval);
        Arc::new(Self { router, shared_batches, spool, patience, group_commit })
    }
}

impl Routing<'_> {
    /// A sorter for a request of `sender`.
    pub(crate) fn sorter<'a>(
        &'a self,
        permissions: &'a Permissions,
        sender: remote_write::Sender,
    ) -> Sorter<'a> {
        Sorter::new(&self.routes.router, self.queue, permissions, sender)
    }
}

impl Paused<'_> {
    /// Lets the callers go on with the routes of another topology. `spool` has the links of that topology.
    pub(crate) fn resume(self, router: Router, spool: SpoolHandle, commit_interval: Option<Duration>) {
        let group_commit = Arc::clone(&self.intake.routes().group_commit);
        self.intake.0.routes.send_replace(Routes::new(router, spool, commit_interval, group_commit));
    }
}

#[cfg(test)]
mod tests;
