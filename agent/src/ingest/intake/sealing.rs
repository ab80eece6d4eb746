//! Fills the open batches that all connections share, and seals each batch when it is full or due for a flush.

use std::future::{pending, ready};
use std::sync::Arc;

use forwarder::Wall;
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
    bytes: usize,
    commit: Arc<Commit>,
    /// Whether the next line would not fit.
    is_full: bool,
    /// When the batch got its first line.
    since: Instant,
}

impl Intake {
    /// Adds all lines of `rest` to `shared_batch`, and appends their commits to `commits`.
    pub(super) async fn fill(
        &self,
        shared_batch: &SharedBatch,
        mut rest: Incoming<'_>,
        chain: Option<&CommitChain>,
        commits: &mut Vec<Arc<Commit>>,
    ) {
        let mut filled = shared_batch.fill(&mut rest, chain, self.now());
        loop {
            let Filled { bytes, commit, is_full, since } = filled;
            if bytes > 0 {
                commits.push(Arc::clone(&commit));
            }
            if rest.lines.is_empty() {
                if is_full {
                    self.seal_if_open(shared_batch, &commit, CommitTrigger::Full(since)).await;
                }
                break;
            }
            let fill = || shared_batch.fill(&mut rest, chain, self.now());
            filled = self.fill_in_turn(shared_batch, fill).await;
        }
    }

    /// Seals open batches when the spool's commit policy says so, until `stop`, then seals the rest.
    pub async fn keep_sealing(&self, stop: CancellationToken) {
        let mut changes = self.0.routes.subscribe();
        while !stop.is_cancelled() {
            let routes = Arc::clone(&changes.borrow_and_update());
            let end = stop.child_token();
            let sealers =
                routes.shared_batches.iter().map(|batch| self.keep_sealing_batch(&routes, batch, &end));
            let replaced = async {
                stop.run_until_cancelled(changes.changed()).await;
                end.cancel();
            };
            tokio::join!(futures_util::future::join_all(sealers), replaced);
        }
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

    async fn keep_sealing_batch(
        &self,
        routes: &Routes,
        shared_batch: &SharedBatch,
        stop: &CancellationToken,
    ) {
        let mut previous = None;
        loop {
            let due = async {
                let Some((since, commit)) = shared_batch.waiting() else { return pending().await };
                (routes.due(shared_batch, since, previous, &commit).await, commit)
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = shared_batch.started.notified() => {}
                (trigger, commit) = due => {
                    previous = Some(Instant::now());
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
    async fn fill_in_turn(&self, shared_batch: &SharedBatch, mut fill: impl FnMut() -> Filled) -> Filled {
        // The semaphore is never closed.
        let _turn = shared_batch.turn.acquire().await.ok();
        let filled = fill();
        if filled.bytes > 0 {
            return filled;
        }
        let slot = self.0.spool.slot().await;
        let Some(batch) = shared_batch.take_if_open(&filled.commit) else { return fill() };
        // Fill the new batch before compressing the old batch, or other senders could fill it first.
        let next = fill();
        self.0.spool.append(
            self.entry(batch, shared_batch, CommitTrigger::Full(filled.since)),
            filled.commit,
            slot,
        );
        next
    }

    /// Seals the open batch of `shared_batch` if `commit` is still its commit.
    async fn seal_if_open(&self, shared_batch: &SharedBatch, commit: &Arc<Commit>, trigger: CommitTrigger) {
        if !shared_batch.is_open(commit) {
            return;
        }
        // The semaphore is never closed.
        let _turn = shared_batch.turn.acquire().await.ok();
        if !shared_batch.is_open(commit) {
            return;
        }
        let slot = self.0.spool.slot().await;
        if let Some(batch) = shared_batch.take_if_open(commit) {
            self.0.spool.append(self.entry(batch, shared_batch, trigger), Arc::clone(commit), slot);
        }
    }

    /// Seals a `batch` that was removed from `shared_batch`.
    fn entry(&self, batch: RawBatch, shared_batch: &SharedBatch, trigger: CommitTrigger) -> Entry {
        let mut sealed = batch.seal(shared_batch.link_set);
        sealed.is_unawaited = trigger == CommitTrigger::FlushInterval;
        let mut entry = Entry::from(vec![sealed]);
        entry.trigger = trigger;
        entry
    }
}

impl Routes {
    /// Waits until it is time to seal the open batch of `shared_batch`, which got its first line at `since`. Its
    /// predecessor was sealed at `previous`.
    async fn due(
        &self,
        shared_batch: &SharedBatch,
        since: Instant,
        previous: Option<Instant>,
        commit: &Commit,
    ) -> CommitTrigger {
        let mut is_awaited = false;
        loop {
            let is_behind_backlog = self.spool.is_behind(shared_batch.link_set);
            let seal_at = self.spool.seal_at(OpenLines { since, previous, is_awaited, is_behind_backlog });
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
    fn fill(&self, incoming: &mut Incoming<'_>, chain: Option<&CommitChain>, now: (Instant, Wall)) -> Filled {
        let mut open = self.open.lock();
        let first = open.is_empty();
        let bytes = open.fill(incoming, now);
        if first {
            self.started.notify_one();
        }
        if let Some(chain) = chain.filter(|_| bytes > 0) {
            open.commit.join(chain);
        }
        let is_full = !incoming.lines.is_empty() || open.is_full();
        Filled { bytes, commit: Arc::clone(&open.commit), is_full, since: open.since().unwrap_or(now.0) }
    }

    pub(super) fn refuse(&self, dead_letters: Vec<NewDeadLetter>, now: Instant) -> Arc<Commit> {
        let mut open = self.open.lock();
        if open.is_empty() {
            self.started.notify_one();
        }
        open.refuse(dead_letters, now);
        Arc::clone(&open.commit)
    }

    fn waiting(&self) -> Option<(Instant, Arc<Commit>)> {
        let open = self.open.lock();
        open.since().map(|since| (since, Arc::clone(&open.commit)))
    }

    fn is_open(&self, commit: &Arc<Commit>) -> bool {
        Arc::ptr_eq(&self.open.lock().commit, commit)
    }

    fn take_if_open(&self, commit: &Arc<Commit>) -> Option<RawBatch> {
        let mut open = self.open.lock();
        Arc::ptr_eq(&open.commit, commit).then(|| open.take().0)
    }
}
