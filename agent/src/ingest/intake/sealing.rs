//! Fills the open batches that all connections share, and seals each batch when it is full or due for a flush.

use std::future::{pending, ready};
use std::sync::Arc;

use forwarder::Clock;
use parking_lot::Mutex;
use spool::{Commit, CommitChain, CommitTrigger, Entry, NewDeadLetter, OpenLines, RawBatch};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Intake, Routes};
use crate::ingest::open_batch::{Incoming, OpenBatch};

/// The open batch for one link set, shared by all connections.
pub(super) struct SharedBatch {
    link_set: usize,
    open: Mutex<OpenBatch>,
    /// Notified when the open batch gets its first line.
    started: Notify,
    /// One permit. Only its holder seals the open batch, so batches reach the spool in the order in which
    /// they were filled. This keeps the lines of a connection in order.
    pub(super) turn: Semaphore,
}

/// The result of adding lines to an open batch.
struct Filled {
    /// The size of the added lines. Zero if no line fitted.
    bytes: usize,
    commit: Arc<Commit>,
    /// Whether the next line would not fit.
    is_full: bool,
    /// When the batch got its first line.
    since: Instant,
}

impl Intake {
    /// Adds all lines of `incoming` to `shared_batch`, and appends their commits to `commits`.
    pub(super) async fn fill(
        &self,
        shared_batch: &SharedBatch,
        mut incoming: Incoming<'_>,
        chain: Option<&CommitChain>,
        commits: &mut Vec<Arc<Commit>>,
    ) {
        let mut outcome = shared_batch.fill(&mut incoming, chain, &self.0.clock);
        loop {
            if outcome.bytes > 0 {
                commits.push(Arc::clone(&outcome.commit));
            }
            if incoming.lines.is_empty() {
                break;
            }
            outcome = self.fill_in_turn(shared_batch, &mut incoming, chain).await;
        }

        if outcome.is_full {
            self.seal_if_open(shared_batch, &outcome.commit, CommitTrigger::Full(outcome.since)).await;
        }
    }

    /// Seals open batches when the spool's commit policy says so, until `stop`, then seals the rest.
    pub async fn keep_sealing(&self, stop: CancellationToken) {
        let mut route_changes = self.0.routes.subscribe();
        while !stop.is_cancelled() {
            // Each link set has its own sealer. A reload replaces them all.
            let routes = Arc::clone(&route_changes.borrow_and_update());
            let stop_sealers = stop.child_token();
            let sealers = routes
                .shared_batches
                .iter()
                .map(|batch| self.keep_sealing_batch(&routes, batch, &stop_sealers));
            let wait_for_reload = async {
                stop.run_until_cancelled(route_changes.changed()).await;
                stop_sealers.cancel();
            };
            tokio::join!(futures_util::future::join_all(sealers), wait_for_reload);
        }

        // Pausing flushes all open batches.
        self.pause().await;
    }

    /// Returns when lines that arrive now will be sealed, unless a sender is waiting for them.
    pub(crate) fn flush_deadline(&self) -> Instant {
        self.0.spool.seal_at(OpenLines {
            since: Instant::now(),
            previous: None,
            is_awaited: false,
            is_behind_backlog: false,
        })
    }

    /// Seals the open batch of one link set whenever it is due, until `stop`.
    async fn keep_sealing_batch(
        &self,
        routes: &Routes,
        shared_batch: &SharedBatch,
        stop: &CancellationToken,
    ) {
        let mut last_sealed_at = None;
        loop {
            let wait_until_due = async {
                let Some((opened_at, commit)) = shared_batch.waiting() else { return pending().await };
                let trigger = routes.due(shared_batch, opened_at, last_sealed_at, &commit).await;
                (trigger, commit)
            };

            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // A new batch has a new deadline.
                () = shared_batch.started.notified() => {}
                (trigger, commit) = wait_until_due => {
                    last_sealed_at = Some(Instant::now());
                    self.seal_if_open(shared_batch, &commit, trigger).await;
                }
            }
        }

        self.seal_waiting(shared_batch).await;
    }

    /// Seals the open batch of `shared_batch` unless it is empty.
    pub(super) async fn seal_waiting(&self, shared_batch: &SharedBatch) {
        if let Some((_, commit)) = shared_batch.waiting() {
            self.seal_if_open(shared_batch, &commit, CommitTrigger::Urgent).await;
        }
    }

    /// Seals a full batch and fills the next. Senders whose lines did not fit queue in FIFO order, so that a sender
    /// that fills batch after batch cannot starve the others.
    async fn fill_in_turn(
        &self,
        shared_batch: &SharedBatch,
        incoming: &mut Incoming<'_>,
        chain: Option<&CommitChain>,
    ) -> Filled {
        let clock = &self.0.clock;
        // The semaphore is never closed.
        let _seal_permit = shared_batch.turn.acquire().await.ok();

        // Another sender may have sealed the full batch in the meantime.
        let outcome = shared_batch.fill(incoming, chain, clock);
        if outcome.bytes > 0 {
            return outcome;
        }

        // Wait before removing the batch, so that cancellation cannot lose other senders' lines.
        let write_permit = self.0.spool.slot().await;
        let Some(full_batch) = shared_batch.take_if_open(&outcome.commit) else {
            return shared_batch.fill(incoming, chain, clock);
        };

        // Fill the new batch before compressing the old batch, or other senders could fill it first.
        let next_outcome = shared_batch.fill(incoming, chain, clock);

        let request = self.entry(full_batch, shared_batch, CommitTrigger::Full(outcome.since));
        self.0.spool.append(request, outcome.commit, write_permit);
        next_outcome
    }

    /// Seals the open batch of `shared_batch` if `commit` is still its commit.
    async fn seal_if_open(&self, shared_batch: &SharedBatch, commit: &Arc<Commit>, trigger: CommitTrigger) {
        if !shared_batch.is_open(commit) {
            return;
        }

        // The semaphore is never closed.
        let _seal_permit = shared_batch.turn.acquire().await.ok();
        // Another task may have sealed the batch in the meantime.
        if !shared_batch.is_open(commit) {
            return;
        }

        let write_permit = self.0.spool.slot().await;
        if let Some(batch) = shared_batch.take_if_open(commit) {
            let request = self.entry(batch, shared_batch, trigger);
            self.0.spool.append(request, Arc::clone(commit), write_permit);
        }
    }

    /// Seals a `batch` that was removed from `shared_batch`.
    fn entry(&self, batch: RawBatch, shared_batch: &SharedBatch, trigger: CommitTrigger) -> Entry {
        let mut sealed = batch.seal(shared_batch.link_set);
        sealed.is_unawaited = trigger == CommitTrigger::FlushInterval;

        let mut request = Entry::from(vec![sealed]);
        request.trigger = trigger;
        request
    }
}

impl Routes {
    /// Waits until it is time to seal the open batch of `shared_batch`, which got its first line at `opened_at`. Its
    /// predecessor was sealed at `last_sealed_at`.
    async fn due(
        &self,
        shared_batch: &SharedBatch,
        opened_at: Instant,
        last_sealed_at: Option<Instant>,
        commit: &Commit,
    ) -> CommitTrigger {
        let mut is_awaited = false;
        loop {
            let is_behind_backlog = self.spool.is_behind(shared_batch.link_set);
            let seal_at = self.spool.seal_at(OpenLines {
                since: opened_at,
                previous: last_sealed_at,
                is_awaited,
                is_behind_backlog,
            });

            tokio::select! {
                biased;
                () = commit.hurried(), if !is_awaited => is_awaited = true,
                // A timer would round up to the next millisecond.
                () = ready(()), if seal_at <= Instant::now() => break,
                () = sleep_until(seal_at) => break,
                () = self.spool.caught_up(shared_batch.link_set), if is_behind_backlog => {}
            }
        }

        if is_awaited { CommitTrigger::Urgent } else { CommitTrigger::FlushInterval }
    }
}

impl SharedBatch {
    pub(super) fn new(link_set: usize) -> Self {
        Self { link_set, open: Mutex::default(), started: Notify::new(), turn: Semaphore::new(1) }
    }

    /// Moves as many lines from `incoming` as fit.
    fn fill(&self, incoming: &mut Incoming<'_>, chain: Option<&CommitChain>, clock: &Clock) -> Filled {
        let now = Instant::now();
        let wall_time = clock.now();

        let mut batch = self.open.lock();
        let was_empty = batch.is_empty();
        let bytes = batch.fill(incoming, now, wall_time);

        if was_empty {
            self.started.notify_one();
        }
        if bytes > 0
            && let Some(chain) = chain
        {
            batch.commit.join(chain);
        }

        let is_full = !incoming.lines.is_empty() || batch.is_full();
        Filled { bytes, commit: Arc::clone(&batch.commit), is_full, since: batch.since().unwrap_or(now) }
    }

    /// Adds dead letters to the open batch, and returns its commit.
    pub(super) fn refuse(&self, dead_letters: Vec<NewDeadLetter>, now: Instant) -> Arc<Commit> {
        let mut batch = self.open.lock();
        if batch.is_empty() {
            self.started.notify_one();
        }
        batch.refuse(dead_letters, now);
        Arc::clone(&batch.commit)
    }

    /// Returns when the open batch got its first line, and its commit. `None` if the batch is empty.
    fn waiting(&self) -> Option<(Instant, Arc<Commit>)> {
        let batch = self.open.lock();
        let opened_at = batch.since()?;
        Some((opened_at, Arc::clone(&batch.commit)))
    }

    /// Whether the batch that belongs to `commit` is still being filled.
    fn is_open(&self, commit: &Arc<Commit>) -> bool {
        Arc::ptr_eq(&self.open.lock().commit, commit)
    }

    /// Removes the open batch if it belongs to `commit`.
    fn take_if_open(&self, commit: &Arc<Commit>) -> Option<RawBatch> {
        let mut batch = self.open.lock();
        if !Arc::ptr_eq(&batch.commit, commit) {
            return None;
        }
        Some(batch.take())
    }
}
