//! The spool thread, which has exclusive access to the spool. It collects writes until the commit policy says that they
//! are due, and commits them in one transaction, so that many small senders share one fsync. Between commits it serves
//! leases and runs slices of background work.
//!
//! The thread also handles errors:
//!
//! - Disk full: the thread rejects new batches, but still writes acks and deletes sent batches. If even that fails, it
//!   keeps the acks in memory and leases nothing more until they are written.
//! - Corrupt file: the thread sets the file aside, salvages it and continues.
//! - Any other error: the thread exits without sending another receipt, because a retried fsync can report success even
//!   though pages were lost.

use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use forwarder::Clock;
use line::Input;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::group::{Append, Group};
use super::inbox::receive_until;
use super::pending::{Ack, LeaseRequest, Pending, joined};
use super::{Command, CommitObserver, CommitTrigger, Entry, FullQueues, ReadConsistency};
use crate::commit_policy::Write;
use crate::space::reclaim::steps_after_commit;
use crate::tables::losses::InputLoss;
use crate::{CommitError, Delivery, DropReason, InsertOutcome, Spool, SpoolError, SpoolTransaction, Verdict};

/// A next hop counts as confirming for this long after its acks were written.
const CONFIRMING_FOR: Duration = Duration::from_secs(1);
/// Maximum number of commands that run after one transaction. Appends are limited by the slots instead.
const AFTER_MAX: usize = 64;
/// The inputs whose senders usually never resend a line.
const MOSTLY_UNAWAITED: [Input; 3] = [Input::Udp, Input::Graphite, Input::Pickle];

/// Owns the spool. Call [`SpoolThread::run`] on a dedicated thread.
pub struct SpoolThread {
    pub(super) spool: Spool,
    pub(super) inbox: mpsc::Receiver<Command>,
    pub(super) pending: Arc<Pending>,
    pub(super) group: Group,
    /// Whether more background work is ready.
    pub(super) has_slices: bool,
    /// When acks were last written.
    pub(super) acked_at: Option<Instant>,
    pub(super) full: watch::Sender<FullQueues>,
    pub(super) failures: watch::Sender<()>,
    pub(super) metrics: Arc<dyn CommitObserver>,
    pub(super) clock: Clock,
}

impl SpoolThread {
    /// Runs until every [`super::SpoolHandle`] is dropped or one is closed. After an error the spool is unusable, and
    /// the caller must exit the process.
    pub fn run(mut self) -> Result<(), SpoolError> {
        loop {
            let deadline = if self.has_slices { Some(Instant::now()) } else { self.commit_deadline() };
            match receive_until(&mut self.inbox, deadline) {
                Poll::Ready(Some(command)) => self.step(command)?,
                Poll::Ready(None) => return self.finish(),
                Poll::Pending => self.step(Command::Nudge)?,
            }
        }
    }

    /// Runs the spool on a dedicated thread. The receiver gets the result of [`Self::run`].
    pub fn spawn(self) -> io::Result<oneshot::Receiver<Result<(), SpoolError>>> {
        let (ended, result) = oneshot::channel();
        std::thread::Builder::new().name("spool".to_owned()).spawn(|| drop(ended.send(self.run())))?;
        Ok(result)
    }

    /// Like [`Self::run`], but as a task, for simulations on a paused clock. It blocks its runtime during each commit.
    pub async fn run_here(mut self) -> Result<(), SpoolError> {
        loop {
            // Background work never awaits, so yield to the other tasks.
            tokio::task::yield_now().await;
            let next = match self.commit_deadline() {
                _ if self.has_slices => Some(Command::Nudge),
                Some(deadline) => {
                    timeout_at(deadline, self.inbox.recv()).await.unwrap_or(Some(Command::Nudge))
                }
                None => self.inbox.recv().await,
            };
            let Some(command) = next else { return self.finish() };
            self.step(command)?;
        }
    }

    fn commit_deadline(&self) -> Option<Instant> {
        self.pending.policy.lock().deadline()
    }

    /// Serves `first` and the commands queued behind it, then runs one slice of background work.
    fn step(&mut self, first: Command) -> Result<(), SpoolError> {
        let after_commit = self.collect(first);
        self.collect_acks();
        if self.commit_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            self.commit_group()?;
        }
        if !after_commit.is_empty() {
            self.write_pending_losses()?;
        }
        after_commit.into_iter().try_for_each(|command| self.execute(command))?;
        self.lease()?;
        let worked = self.spool.work_a_slice(self.clock.now());
        // A replaced file must be salvaged at once, but a full disk would only fail again.
        let has_slices = matches!(worked, Ok(true) | Err(SpoolError::Corrupt(_)));
        worked.map(drop).or_else(|error| self.recover(error))?;
        if std::mem::replace(&mut self.has_slices, has_slices) || has_slices {
            self.tell_full();
        }
        Ok(())
    }

    /// Adds the appends among the queued commands to the group. Returns the commands that run after its commit.
    fn collect(&mut self, first: Command) -> Vec<Command> {
        let (mut next, mut after_commit) = (Some(first), Vec::new());
        while let Some(command) = next {
            match command {
                Command::Append { entry, owed, uncommitted } => {
                    self.schedule(entry.as_write(&owed.0));
                    self.group.appends.push((entry, owed));
                    self.group.slots.push(uncommitted);
                }
                // A nudge carries no data. Every step reads the pending acks and lease requests.
                Command::Nudge => {}
                Command::Hurry => self.schedule(Write::Awaited { stored_bytes: 0 }),
                Command::Work(_, ReadConsistency::Exact) | Command::Close => {
                    self.schedule(Write::Blocking);
                    after_commit.push(command);
                }
                Command::Work(_, ReadConsistency::Recent) | Command::Tick => after_commit.push(command),
            }
            next = if after_commit.len() < AFTER_MAX { self.inbox.try_recv().ok() } else { None };
        }
        after_commit
    }

    /// Adds the pending acks to the group.
    fn collect_acks(&mut self) {
        let is_urgent =
            |(link, ..): &Ack| link.index().is_some_and(|link| self.spool.config.links[link].refuses_repeats);
        if let Some((acks, since)) = self.pending.take_acks() {
            let count = self.group.acks.len() + acks.len();
            self.schedule(if acks.iter().any(is_urgent) {
                Write::Blocking
            } else {
                Write::Acks { count, since }
            });
            self.group.acks.extend(acks);
        }
        // Acks free space. This also retries the acks that a full disk has rejected.
        if !self.group.acks.is_empty() && (self.full.borrow().any() || self.spool.budget.is_shrinking()) {
            self.schedule(Write::Blocking);
        }
    }

    fn schedule(&self, write: Write) {
        self.pending.policy.lock().add(write, Instant::now());
    }

    fn execute(&mut self, command: Command) -> Result<(), SpoolError> {
        let done = match command {
            Command::Work(work, _) => work(&mut self.spool),
            Command::Tick => self.spool.tick(self.clock.read(), || !self.inbox.is_empty()),
            Command::Close => {
                self.inbox.close();
                Ok(())
            }
            Command::Append { .. } | Command::Nudge | Command::Hurry => Ok(()),
        };
        self.tell_full();
        done.or_else(|error| self.recover(error))
    }

    /// Writes the entries, acks and losses that are still in memory.
    fn finish(mut self) -> Result<(), SpoolError> {
        self.collect_acks();
        self.commit_group()?;
        self.write_pending_losses()?;
        // If there is no space to recreate the file, this logs an error.
        self.spool.put_back_if_gone(self.clock.now())
    }

    fn tell_full(&self) {
        self.full.send_if_modified(|full| full.update(&self.spool));
    }

    /// Commits or rejects everything in the group.
    fn commit_group(&mut self) -> Result<(), SpoolError> {
        let mut group = std::mem::take(&mut self.group);
        if self.spool.is_disk_full() {
            self.refuse_requests(&mut group, &CommitError::Full);
        }
        self.refuse_overtaking(&mut group);
        self.pending.policy.lock().start_group();
        if !group.is_empty() {
            let weight = group.appends.iter().map(|(entry, ..)| entry.weight()).sum();
            self.commit(&mut group)?;
            self.reclaim(steps_after_commit(weight))?;
            self.tell_full();
        }
        Ok(())
    }

    /// Frees space before the next commit, in at most this many `steps`. The links are served in between.
    fn reclaim(&mut self, steps: usize) -> Result<(), SpoolError> {
        for _ in 0..steps {
            self.lease()?;
            if !self
                .spool
                .reclaim(0, self.clock.now())
                .or_else(|error| self.recover(error).map(|()| false))?
            {
                break;
            }
        }
        Ok(())
    }

    /// Commits a group and responds to its callers. On a recoverable error, rejects the new batches and writes the rest
    /// using the space released from the reserve.
    fn commit(&mut self, group: &mut Group) -> Result<(), SpoolError> {
        let error = match self.write(&group.appends, &group.acks) {
            Ok(()) => {
                group.answer(&Ok(()));
                return Ok(());
            }
            Err(error) => error,
        };
        let refusal = match &error {
            SpoolError::Full(_) => CommitError::Full,
            other => CommitError::Failed(other.to_string()),
        };
        let recovered = self.recover(error);
        self.refuse_requests(group, &refusal);
        self.refuse_overtaking(group);
        recovered?;
        match self.write(&group.appends, &group.acks) {
            Err(SpoolError::Full(_)) => {
                self.refuse(group, &CommitError::Full);
                group.answer(&Err(CommitError::Full));
                self.group.acks.append(&mut group.acks);
                Ok(())
            }
            Err(error) => Err(error),
            Ok(()) => {
                group.answer(&Ok(()));
                Ok(())
            }
        }
    }

    /// Writes the losses in [`Pending`] to the loss list. If that fails, for example on a full disk, the next tick
    /// retries.
    fn write_pending_losses(&mut self) -> Result<(), SpoolError> {
        if self.spool.is_without_file() {
            return Ok(());
        }
        let losses = self.pending.take_losses();
        if losses.is_empty() {
            return Ok(());
        }
        let write = |transaction: &mut SpoolTransaction<'_>| {
            losses.iter().try_for_each(|loss| transaction.lose(loss))
        };
        self.spool.transact(write).or_else(|error| {
            losses.into_iter().for_each(|loss| self.pending.add_loss(loss));
            self.recover(error)
        })
    }

    /// Rejects the new batches, except those shared by several senders. Some lines in a shared batch would never be
    /// resent, so it may use the reserve. There are few such batches, because listeners stop reading while the disk is
    /// full.
    fn refuse_requests(&self, group: &mut Group, refusal: &CommitError) {
        let is_spared = |(entry, ..): &mut Append| {
            entry.trigger != CommitTrigger::Request && entry.sealed.iter().any(|sealed| sealed.lines > 0)
        };
        let spared: Vec<_> = group.appends.extract_if(.., is_spared).collect();
        self.refuse(group, refusal);
        group.appends.extend(spared);
    }

    fn refuse(&self, group: &mut Group, refusal: &CommitError) {
        // Lines are lost if their sender is not waiting for the result.
        for (entry, owed) in &group.appends {
            for sealed in entry.all_sealed() {
                let unawaited: u32 =
                    MOSTLY_UNAWAITED.iter().map(|&input| sealed.inputs[input as usize]).sum();
                let lines = u64::from(match entry.trigger {
                    CommitTrigger::Request => 0,
                    // The inputs of copies are unknown.
                    _ if owed.0.is_awaited() => unawaited + sealed.lines - sealed.originals,
                    _ => sealed.lines,
                });
                let reason = DropReason::SpoolFull;
                self.pending.add_loss(InputLoss { reason, lines, came_at: sealed.accepted_at });
            }
        }
        if group.answer_appending(refusal) {
            self.failures.send_replace(());
        }
    }

    /// Rejects batches that would overtake a failed commit of the same session.
    fn refuse_overtaking(&self, group: &mut Group) {
        for append in std::mem::take(&mut group.appends) {
            let (entry, owed) = &append;
            match owed.0.earlier_failure().filter(|_| entry.appends()) {
                Some(failure) => {
                    self.refuse(&mut Group { appends: vec![append], ..Group::default() }, &failure)
                }
                None => group.appends.push(append),
            }
        }
    }

    fn write(&mut self, appends: &[Append], acks: &[Ack]) -> Result<(), SpoolError> {
        let start = Instant::now();
        let entries = || appends.iter().map(|(entry, ..)| entry);
        let appends_any = entries().any(Entry::appends);
        // The few batches that are accepted on a full disk fit into the last preallocation.
        if appends_any && !self.spool.is_disk_full() {
            self.spool.claim_growth()?;
        }
        let now = self.clock.now();
        let has_lately_acked = self.acked_at.is_some_and(|last| last.elapsed() < CONFIRMING_FOR);
        let send_seqs = if acks.is_empty() { Vec::new() } else { self.pending.send_seqs.lock().clone() };
        let decisions = self.spool.in_memory.retention.next_decisions();
        let (new, duplicates) = self.spool.transact(|transaction| {
            transaction.decide(&decisions, now)?;
            send_seqs.iter().for_each(|(queue, send_seq)| transaction.record_issued(queue, *send_seq));
            entries().flat_map(|entry| &entry.done).for_each(|done| transaction.record(done));
            let acknowledged = entries().flat_map(|entry| &entry.ends).filter_map(Delivery::acknowledged);
            let acknowledged = acknowledged.map(|(link, rows)| (link, rows, Verdict::Delivered));
            let acks = acks
                .iter()
                .filter_map(|(link, rows, verdict)| Some((link.index()?, rows.clone(), verdict.clone())));
            let acks = joined(acks.chain(acknowledged).collect());
            let mut confirmed = None;
            for (link, _, verdict) in &acks {
                if !matches!(verdict, Verdict::SetAside(_)) && confirmed.replace(link) != Some(link) {
                    transaction.note_confirmed(*link, now)?;
                }
            }
            transaction
                .settle_all(acks.iter().map(|(link, rows, verdict)| (*link, rows.clone(), verdict)))?;
            // While a next hop is confirming batches, the new batches will also be deleted soon.
            if appends_any && (confirmed.is_some() || has_lately_acked) {
                transaction.spare_pages()?;
            }
            let (mut new, mut duplicates) = (Vec::new(), Vec::new());
            for entry in entries() {
                entry.sealed.iter().try_for_each(|sealed| transaction.append(sealed))?;
                new.extend(&entry.sealed);
                for peer_batch in &entry.peer_batches {
                    match transaction.take(peer_batch)? {
                        InsertOutcome::New => new.extend(peer_batch.sealed()),
                        InsertOutcome::Duplicate => duplicates.push(peer_batch.known_as()),
                    }
                }
            }
            Ok((new, duplicates))
        })?;
        self.pending.send_seqs.lock().drain(..send_seqs.len());
        let end = Instant::now();
        if appends_any {
            self.pending.policy.lock().committed_lines(end);
        }
        if !acks.is_empty() {
            self.acked_at = Some(end);
        }
        self.metrics.committed((end - start).as_secs_f64());
        self.spool.maintenance.accepted_lines +=
            new.iter().map(|sealed| i64::from(sealed.originals)).sum::<i64>();
        new.into_iter().for_each(|sealed| self.metrics.accepted(&sealed.inputs));
        duplicates.into_iter().for_each(|origin| self.metrics.duplicate(origin));
        Ok(())
    }

    /// Serves the lease requests for which a batch is waiting. The other requests stay queued.
    fn lease(&mut self) -> Result<(), SpoolError> {
        for request in self.pending.take_requests(|request| self.can_lease(request)) {
            let Some(link) = request.link.index() else { continue };
            let read = self.spool.read_ahead(link, request.lane, self.clock.read());
            read.or_else(|error| self.recover(error))?;
            // If the request was cancelled, the batches stay ready for the next source.
            request.reply.send(()).ok();
            self.pending.leasing.notify_waiters();
        }
        Ok(())
    }

    /// Whether a request can be served now. Nothing is leased while the disk is too full to write acks, which bounds
    /// their number.
    fn can_lease(&self, LeaseRequest { link, lane, .. }: &LeaseRequest) -> bool {
        let acks_wait = self.spool.is_disk_full() && !self.group.acks.is_empty();
        !acks_wait && link.index().is_some_and(|link| self.spool.can_lease(link, *lane))
    }

    /// Recovers from an error if that is possible.
    fn recover(&mut self, error: SpoolError) -> Result<(), SpoolError> {
        match error {
            SpoolError::Full(_) => {
                self.spool.give_up_reserve();
                self.tell_full();
                Ok(())
            }
            SpoolError::Corrupt(cause) => {
                self.spool.replace_corrupt(self.clock.now(), cause)?;
                self.spool.detect_setback(self.clock.now()).or_else(|error| self.recover(error))
            }
            SpoolError::Fatal(_) | SpoolError::Open(_) => Err(error),
        }
    }
}

/// Fails all pending and future lease requests.
impl Drop for SpoolThread {
    fn drop(&mut self) {
        self.inbox.close();
        drop(self.pending.take_requests(|_| true));
    }
}
