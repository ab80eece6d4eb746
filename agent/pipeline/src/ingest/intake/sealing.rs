//! Fills the open batches that all connections share, and seals each batch when it is full or due for a flush.

use std::future::{pending, ready};
use std::sync::Arc;

use forwarder::Clock;
use line::InputKind;
use parking_lot::Mutex;
use spool::{
    CommitTrigger, NewDeadLetter, OpenBatchTiming, RawBatch, SessionCommitChain, SharedCommitResult,
    SpoolWriteRequest,
};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Intake, IntakeRoutes};
use crate::ingest::aggregation::CollectedPoints;
use crate::ingest::open_batch::{OpenBatch, UnbatchedLines};

/// The inputs that have no way to request a receipt, other than closing the connection.
const PLAINTEXT_INPUTS: [InputKind; 4] =
    [InputKind::Graphite, InputKind::Pickle, InputKind::Unix, InputKind::Udp];

/// The open batch for one link set, shared by all connections.
pub(super) struct SharedOpenBatch {
    link_set: usize,
    batch: Mutex<OpenBatch>,
    /// Notified when the open batch gets its first line.
    first_line_added: Notify,
    /// One permit. Only its holder seals the open batch, so batches reach the spool in the order in which
    /// they were filled. This keeps the lines of a connection in order.
    pub(super) seal_lock: Semaphore,
}

/// The result of adding lines to an open batch.
struct BatchFillOutcome {
    /// The size of the added lines. Zero if no line fitted.
    added_bytes: usize,
    commit: Arc<SharedCommitResult>,
    /// Whether the next line would not fit.
    is_full: bool,
    /// When the batch got its first line.
    opened_at: Instant,
}

impl Intake {
    /// Adds all lines of `incoming` to `shared_batch`, and appends their commits to `commits`.
    pub(super) async fn add_lines_to_batches(
        &self,
        shared_batch: &SharedOpenBatch,
        mut incoming: UnbatchedLines<'_>,
        chain: Option<&SessionCommitChain>,
        commits: &mut Vec<Arc<SharedCommitResult>>,
    ) {
        let mut outcome = shared_batch.add_lines(&mut incoming, chain, &self.0.clock);
        loop {
            if outcome.added_bytes > 0 {
                commits.push(Arc::clone(&outcome.commit));
            }
            if incoming.lines.is_empty() {
                break;
            }
            outcome = self
                .seal_and_fill_next_batch(shared_batch, &mut incoming, chain)
                .await;
        }

        if outcome.is_full {
            self.seal_if_open(shared_batch, &outcome.commit, CommitTrigger::Full(outcome.opened_at))
                .await;
        }
    }

    /// Adds `points` to `shared_batch`, and returns their commit.
    pub(super) async fn add_points_to_batch(
        &self,
        shared_batch: &SharedOpenBatch,
        points: CollectedPoints,
        chain: Option<&SessionCommitChain>,
    ) -> Arc<SharedCommitResult> {
        let outcome = shared_batch.add_points(points, chain);
        if outcome.is_full {
            self.seal_if_open(shared_batch, &outcome.commit, CommitTrigger::Full(outcome.opened_at))
                .await;
        }
        outcome.commit
    }

    /// Seals open batches when the spool's commit policy says so, until `stop`, then seals the rest.
    pub async fn run_batch_sealers(&self, stop: CancellationToken) {
        let mut route_changes = self.0.routes.subscribe();
        while !stop.is_cancelled() {
            // Each link set has its own sealer. A reload replaces them all.
            let routes = Arc::clone(&route_changes.borrow_and_update());
            let stop_sealers = stop.child_token();
            let sealers = routes
                .shared_batches
                .iter()
                .map(|batch| self.run_batch_sealer(&routes, batch, &stop_sealers));
            let wait_for_reload = async {
                stop.run_until_cancelled(route_changes.changed()).await;
                stop_sealers.cancel();
            };
            tokio::join!(futures_util::future::join_all(sealers), wait_for_reload);
        }

        // Pausing flushes all open batches.
        self.pause_and_flush().await;
    }

    /// Returns when lines that arrive now will be sealed, unless a sender is waiting for them.
    pub fn flush_deadline(&self) -> Instant {
        self.0.spool.schedule_seal(OpenBatchTiming {
            first_line_at: Instant::now(),
            previous_sealed_at: None,
            is_awaited: false,
            is_behind_backlog: false,
        })
    }

    /// Seals the open batch of one link set whenever it is due, until `stop`.
    async fn run_batch_sealer(
        &self,
        routes: &IntakeRoutes,
        shared_batch: &SharedOpenBatch,
        stop: &CancellationToken,
    ) {
        let mut last_sealed_at = None;
        loop {
            let wait_until_due = async {
                let Some((opened_at, commit)) = shared_batch.open_time_and_commit() else {
                    return pending().await;
                };
                let trigger = routes
                    .wait_for_seal_trigger(shared_batch, opened_at, last_sealed_at, &commit)
                    .await;
                (trigger, commit)
            };

            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // A new batch has a new deadline.
                () = shared_batch.first_line_added.notified() => {}
                (trigger, commit) = wait_until_due => {
                    last_sealed_at = Some(Instant::now());
                    self.seal_if_open(shared_batch, &commit, trigger).await;
                }
            }
        }

        self.flush_open_batch(shared_batch).await;
    }

    /// Seals the open batch of `shared_batch` unless it is empty.
    pub(super) async fn flush_open_batch(&self, shared_batch: &SharedOpenBatch) {
        if let Some((_, commit)) = shared_batch.open_time_and_commit() {
            self.seal_if_open(shared_batch, &commit, CommitTrigger::Urgent).await;
        }
    }

    /// Seals a full batch and fills the next. Senders whose lines did not fit queue in FIFO order, so that a sender
    /// that fills batch after batch cannot starve the others.
    async fn seal_and_fill_next_batch(
        &self,
        shared_batch: &SharedOpenBatch,
        incoming: &mut UnbatchedLines<'_>,
        chain: Option<&SessionCommitChain>,
    ) -> BatchFillOutcome {
        let clock = &self.0.clock;
        // The semaphore is never closed.
        let _seal_permit = shared_batch.seal_lock.acquire().await.ok();

        // Another sender may have sealed the full batch in the meantime.
        let outcome = shared_batch.add_lines(incoming, chain, clock);
        if outcome.added_bytes > 0 {
            return outcome;
        }

        // Wait before removing the batch, so that cancellation cannot lose other senders' lines.
        let write_permit = self.0.spool.acquire_write_permit().await;
        let Some(full_batch) = shared_batch.take_if_open(&outcome.commit) else {
            return shared_batch.add_lines(incoming, chain, clock);
        };

        // Fill the new batch before compressing the old batch, or other senders could fill it first.
        let next_outcome = shared_batch.add_lines(incoming, chain, clock);

        let request =
            self.seal_into_write_request(full_batch, shared_batch, CommitTrigger::Full(outcome.opened_at));
        self.0.spool.append(request, outcome.commit, write_permit);
        next_outcome
    }

    /// Seals the open batch of `shared_batch` if `commit` is still its commit.
    async fn seal_if_open(
        &self,
        shared_batch: &SharedOpenBatch,
        commit: &Arc<SharedCommitResult>,
        trigger: CommitTrigger,
    ) {
        if !shared_batch.is_open_for_commit(commit) {
            return;
        }

        // The semaphore is never closed.
        let _seal_permit = shared_batch.seal_lock.acquire().await.ok();
        // Another task may have sealed the batch in the meantime.
        if !shared_batch.is_open_for_commit(commit) {
            return;
        }

        let write_permit = self.0.spool.acquire_write_permit().await;
        if let Some(batch) = shared_batch.take_if_open(commit) {
            let request = self.seal_into_write_request(batch, shared_batch, trigger);
            self.0.spool.append(request, Arc::clone(commit), write_permit);
        }
    }

    /// Seals a `batch` that was removed from `shared_batch`.
    fn seal_into_write_request(
        &self,
        batch: RawBatch,
        shared_batch: &SharedOpenBatch,
        trigger: CommitTrigger,
    ) -> SpoolWriteRequest {
        // A plaintext client that has closed its connection may be waiting for the commit, but usually it has left. Its
        // lines therefore get an early commit, and no early send.
        let is_plaintext = batch.has_only_lines_from(&PLAINTEXT_INPUTS);
        let mut sealed = batch.seal(shared_batch.link_set);
        sealed.is_unawaited = trigger == CommitTrigger::FlushInterval || is_plaintext;

        let mut request = SpoolWriteRequest::from(vec![sealed]);
        request.trigger = trigger;
        request
    }
}

impl IntakeRoutes {
    /// Waits until it is time to seal the open batch of `shared_batch`, which got its first line at `opened_at`. Its
    /// predecessor was sealed at `last_sealed_at`.
    async fn wait_for_seal_trigger(
        &self,
        shared_batch: &SharedOpenBatch,
        opened_at: Instant,
        last_sealed_at: Option<Instant>,
        commit: &SharedCommitResult,
    ) -> CommitTrigger {
        let mut is_awaited = false;
        loop {
            let is_behind_backlog = self.spool.has_lagging_link(shared_batch.link_set);
            let seal_at = self.spool.schedule_seal(OpenBatchTiming {
                first_line_at: opened_at,
                previous_sealed_at: last_sealed_at,
                is_awaited,
                is_behind_backlog,
            });

            tokio::select! {
                biased;
                () = commit.wait_until_expedited(), if !is_awaited => is_awaited = true,
                // A timer would round up to the next millisecond.
                () = ready(()), if seal_at <= Instant::now() => break,
                () = sleep_until(seal_at) => break,
                () = self.spool.wait_for_links_to_catch_up(shared_batch.link_set), if is_behind_backlog => {}
            }
        }

        if is_awaited {
            CommitTrigger::Urgent
        } else {
            CommitTrigger::FlushInterval
        }
    }
}

impl SharedOpenBatch {
    pub(super) fn new(link_set: usize) -> Self {
        Self {
            link_set,
            batch: Mutex::default(),
            first_line_added: Notify::new(),
            seal_lock: Semaphore::new(1),
        }
    }

    /// Moves as many lines from `incoming` as fit.
    fn add_lines(
        &self,
        incoming: &mut UnbatchedLines<'_>,
        chain: Option<&SessionCommitChain>,
        clock: &Clock,
    ) -> BatchFillOutcome {
        let now = Instant::now();
        let wall_time = clock.now();

        let mut batch = self.batch.lock();
        let was_empty = batch.is_empty();
        let added_bytes = batch.add_lines(incoming, now, wall_time);

        if was_empty {
            self.first_line_added.notify_one();
        }
        if added_bytes > 0
            && let Some(chain) = chain
        {
            batch.commit.join_chain(chain);
        }

        let is_full = !incoming.lines.is_empty() || batch.is_full();
        BatchFillOutcome {
            added_bytes,
            commit: Arc::clone(&batch.commit),
            is_full,
            opened_at: batch.opened_at().unwrap_or(now),
        }
    }

    /// Adds all `points`, even if the batch is full.
    fn add_points(&self, points: CollectedPoints, chain: Option<&SessionCommitChain>) -> BatchFillOutcome {
        let now = Instant::now();
        let mut batch = self.batch.lock();
        if batch.is_empty() {
            self.first_line_added.notify_one();
        }
        if let Some(chain) = chain {
            batch.commit.join_chain(chain);
        }
        batch.add_points(points, now);

        BatchFillOutcome {
            added_bytes: 0,
            commit: Arc::clone(&batch.commit),
            is_full: batch.is_full(),
            opened_at: batch.opened_at().unwrap_or(now),
        }
    }

    /// Adds dead letters to the open batch, and returns its commit.
    pub(super) fn add_dead_letters(
        &self,
        dead_letters: Vec<NewDeadLetter>,
        now: Instant,
    ) -> Arc<SharedCommitResult> {
        let mut batch = self.batch.lock();
        if batch.is_empty() {
            self.first_line_added.notify_one();
        }
        batch.add_dead_letters(dead_letters, now);
        Arc::clone(&batch.commit)
    }

    /// Returns when the open batch got its first line, and its commit. `None` if the batch is empty.
    fn open_time_and_commit(&self) -> Option<(Instant, Arc<SharedCommitResult>)> {
        let batch = self.batch.lock();
        let opened_at = batch.opened_at()?;
        Some((opened_at, Arc::clone(&batch.commit)))
    }

    /// Whether the batch that belongs to `commit` is still being filled.
    fn is_open_for_commit(&self, commit: &Arc<SharedCommitResult>) -> bool {
        Arc::ptr_eq(&self.batch.lock().commit, commit)
    }

    /// Removes the open batch if it belongs to `commit`.
    fn take_if_open(&self, commit: &Arc<SharedCommitResult>) -> Option<RawBatch> {
        let mut batch = self.batch.lock();
        if !Arc::ptr_eq(&batch.commit, commit) {
            return None;
        }
        Some(batch.take_batch())
    }
}
