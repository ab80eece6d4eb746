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

use forwarder::{Clock, WallTime};
use line::InputKind;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::group::CommitGroup;
use super::inbox::receive_until;
use super::pending::{FinishedLease, PendingSpoolWork, ReadAheadRequest, coalesce_acks};
use super::write_request::QueuedWrite;
use super::{CommitObserver, CommitTrigger, FullQueues, ReadConsistency, SpoolThreadCommand};
use crate::commit_policy::PendingWriteKind;
use crate::replay::late_data::note_backlog_in_flight;
use crate::space::reclaim::{reclaim_steps_after_commit, run_space_reclaim_step};
use crate::tables::losses::InputLoss;
use crate::{
    CommitError, DeliveryOutcome, DropReason, LinkIndex, PeerBatchOutcome, SealedBatch, Spool, SpoolError,
    SpoolTransaction, SubscriberDelivery,
};

/// A next hop counts as confirming for this long after its acks were written. A link may send only once per second.
const RECENT_ACK_WINDOW: Duration = Duration::from_secs(3);
/// Maximum number of commands that run after one transaction. Appends are limited by the write permits instead.
const MAX_DEFERRED_COMMANDS: usize = 64;
/// The inputs whose senders usually never resend a line.
const FIRE_AND_FORGET_INPUTS: [InputKind; 3] = [InputKind::Udp, InputKind::Graphite, InputKind::Pickle];

/// Owns the spool. Call [`SpoolThread::run`] on a dedicated thread.
pub struct SpoolThread {
    pub(super) spool: Spool,
    pub(super) inbox: mpsc::Receiver<SpoolThreadCommand>,
    pub(super) pending: Arc<PendingSpoolWork>,
    pub(super) group: CommitGroup,
    /// Whether more background work is ready.
    pub(super) has_background_work: bool,
    /// When acks were last written.
    pub(super) acked_at: Option<Instant>,
    pub(super) full_queues: watch::Sender<FullQueues>,
    pub(super) failures: watch::Sender<()>,
    pub(super) metrics: Arc<dyn CommitObserver>,
    pub(super) clock: Clock,
}

impl SpoolThread {
    /// Runs until every [`super::SpoolHandle`] is dropped or one is closed. After an error the spool is unusable, and
    /// the caller must exit the process.
    pub fn run(mut self) -> Result<(), SpoolError> {
        loop {
            let deadline = if self.has_background_work {
                Some(Instant::now())
            } else {
                self.commit_deadline()
            };
            match receive_until(&mut self.inbox, deadline) {
                Poll::Ready(Some(command)) => self.run_loop_iteration(command)?,
                Poll::Ready(None) => return self.finish(),
                Poll::Pending => self.run_loop_iteration(SpoolThreadCommand::Wake)?,
            }
        }
    }

    /// Runs the spool on a dedicated thread. The receiver gets the result of [`Self::run`].
    pub fn spawn(self) -> io::Result<oneshot::Receiver<Result<(), SpoolError>>> {
        let (sender, receiver) = oneshot::channel();
        std::thread::Builder::new().name("spool".to_owned()).spawn(|| {
            let result = self.run();
            sender.send(result).ok();
        })?;
        Ok(receiver)
    }

    /// Like [`Self::run`], but as a task, for simulations on a paused clock. It blocks its runtime during each commit.
    pub async fn run_as_task(mut self) -> Result<(), SpoolError> {
        loop {
            // Background work never awaits, so yield to the other tasks.
            tokio::task::yield_now().await;

            let command = if self.has_background_work {
                Some(SpoolThreadCommand::Wake)
            } else if let Some(deadline) = self.commit_deadline() {
                timeout_at(deadline, self.inbox.recv())
                    .await
                    .unwrap_or(Some(SpoolThreadCommand::Wake))
            } else {
                self.inbox.recv().await
            };

            let Some(command) = command else { return self.finish() };
            self.run_loop_iteration(command)?;
        }
    }

    fn commit_deadline(&self) -> Option<Instant> {
        self.pending.commit_policy.lock().deadline()
    }

    /// Serves `first_command` and the commands queued behind it, then runs one slice of background work.
    fn run_loop_iteration(&mut self, first_command: SpoolThreadCommand) -> Result<(), SpoolError> {
        let deferred_commands = self.collect_commands(first_command);
        self.collect_acks();

        let is_commit_due = self
            .commit_deadline()
            .is_some_and(|deadline| deadline <= Instant::now());
        if is_commit_due {
            self.commit_group()?;
        }

        if !deferred_commands.is_empty() {
            self.write_pending_losses()?;
        }
        for command in deferred_commands {
            self.run_deferred_command(command)?;
        }

        self.serve_lease_requests()?;
        self.run_background_work()
    }

    fn run_background_work(&mut self) -> Result<(), SpoolError> {
        let had_work = self.has_background_work;

        self.has_background_work = match self.spool.run_background_step(self.clock.now()) {
            Ok(has_more) => has_more,
            Err(error) => {
                // A replaced file must be salvaged at once, but a full disk would only fail again.
                let needs_salvage = matches!(error, SpoolError::Corrupt(_));
                self.recover(error)?;
                needs_salvage
            }
        };

        if had_work || self.has_background_work {
            self.publish_full_queues();
        }
        Ok(())
    }

    /// Adds the appends among the queued commands to the group. Returns the commands that run after its commit.
    fn collect_commands(&mut self, first_command: SpoolThreadCommand) -> Vec<SpoolThreadCommand> {
        let mut deferred_commands = Vec::new();
        let mut next_command = Some(first_command);

        while let Some(command) = next_command {
            match command {
                SpoolThreadCommand::Append(write, permit) => {
                    self.schedule_commit(write.request.write_kind(write.commit_status()));
                    self.group.writes.push(write);
                    self.group.permits.push(permit);
                }
                // A wake-up carries no data. Every step reads the pending acks and lease requests.
                SpoolThreadCommand::Wake => {}
                SpoolThreadCommand::ExpediteCommit => {
                    self.schedule_commit(PendingWriteKind::Awaited { stored_bytes: 0 })
                }
                SpoolThreadCommand::RunJob(_, ReadConsistency::Exact) | SpoolThreadCommand::Close => {
                    self.schedule_commit(PendingWriteKind::Blocking);
                    deferred_commands.push(command);
                }
                SpoolThreadCommand::RunJob(_, ReadConsistency::Recent) | SpoolThreadCommand::Tick => {
                    deferred_commands.push(command)
                }
            }

            if deferred_commands.len() >= MAX_DEFERRED_COMMANDS {
                break;
            }
            next_command = self.inbox.try_recv().ok();
        }

        deferred_commands
    }

    /// Adds the pending acks to the group.
    fn collect_acks(&mut self) {
        if let Some((acks, since)) = self.pending.take_acks() {
            if acks.iter().any(|ack| self.is_ack_urgent(ack)) {
                self.schedule_commit(PendingWriteKind::Blocking);
            } else {
                let count = self.group.acks.len() + acks.len();
                self.schedule_commit(PendingWriteKind::Acks { count, since });
            }
            self.group.acks.extend(acks);
        }

        if self.group.acks.is_empty() {
            return;
        }

        // Acks free space. This also retries the acks that a full disk has rejected.
        let needs_space = self.full_queues.borrow().is_any_full()
            || self.spool.store.space.budget.is_about_to_drop_batches();
        if needs_space {
            self.schedule_commit(PendingWriteKind::Blocking);
        }
    }

    /// Whether the next hop would reject the batches if a crash made the link resend them.
    fn is_ack_urgent(&self, ack: &FinishedLease) -> bool {
        ack.link
            .index()
            .is_some_and(|link| self.spool.store.config.links[link].rejects_duplicates)
    }

    fn schedule_commit(&self, write: PendingWriteKind) {
        self.pending.commit_policy.lock().add_write(write, Instant::now());
    }

    fn run_deferred_command(&mut self, command: SpoolThreadCommand) -> Result<(), SpoolError> {
        let result = match command {
            SpoolThreadCommand::RunJob(work, _) => work(&mut self.spool),
            SpoolThreadCommand::Tick => self.spool.tick(self.clock.read(), || !self.inbox.is_empty()),
            SpoolThreadCommand::Close => {
                self.inbox.close();
                Ok(())
            }
            SpoolThreadCommand::Append(..)
            | SpoolThreadCommand::Wake
            | SpoolThreadCommand::ExpediteCommit => Ok(()),
        };
        self.publish_full_queues();

        if let Err(error) = result {
            self.recover(error)?;
        }
        Ok(())
    }

    /// Writes the requests, acks and losses that are still in memory.
    fn finish(mut self) -> Result<(), SpoolError> {
        self.collect_acks();
        self.commit_group()?;
        self.write_pending_losses()?;

        // If there is no space to recreate the file, this logs an error.
        let Spool { store, recovery, merges, .. } = &mut self.spool;
        recovery.recreate_file_if_deleted(store, merges, self.clock.now())
    }

    fn publish_full_queues(&self) {
        self.full_queues
            .send_if_modified(|full_queues| full_queues.update(&self.spool));
    }

    /// Commits or rejects everything in the group.
    fn commit_group(&mut self) -> Result<(), SpoolError> {
        let mut group = std::mem::take(&mut self.group);
        if self.spool.store.space.is_disk_full() {
            self.reject_unshared_batches(&mut group, &CommitError::Full);
        }
        self.reject_overtaking_batches(&mut group);

        self.pending.commit_policy.lock().start_group();
        if group.is_empty() {
            return Ok(());
        }

        group.mark_unawaited_batches();
        let weight = group.writes.iter().map(|write| write.request.weight()).sum();
        self.commit_and_respond(&mut group)?;

        self.reclaim_space(reclaim_steps_after_commit(weight))?;
        self.publish_full_queues();
        Ok(())
    }

    /// Frees space before the next commit, in at most `max_steps` steps. The links are served in between.
    fn reclaim_space(&mut self, max_steps: usize) -> Result<(), SpoolError> {
        for _ in 0..max_steps {
            self.serve_lease_requests()?;

            match run_space_reclaim_step(&mut self.spool.store, 0, self.clock.now()) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => return self.recover(error),
            }
        }
        Ok(())
    }

    /// Commits a group and responds to its callers. On a recoverable error, rejects the new batches and writes the rest
    /// using the space released from the reserve.
    fn commit_and_respond(&mut self, group: &mut CommitGroup) -> Result<(), SpoolError> {
        let Err(error) = self.write_group(group) else {
            group.respond_to_all(&Ok(()));
            return Ok(());
        };

        let rejection = match &error {
            SpoolError::Full(_) => CommitError::Full,
            other => CommitError::Failed(other.to_string()),
        };

        // The senders get the rejection even if the recovery fails.
        let recovery = self.recover(error);
        self.reject_unshared_batches(group, &rejection);
        self.reject_overtaking_batches(group);
        recovery?;

        tracing::debug!("retrying the commit without the rejected batches");
        match self.write_group(group) {
            Ok(()) => group.respond_to_all(&Ok(())),
            Err(SpoolError::Full(_)) => {
                self.reject_batches(group, &CommitError::Full);
                group.respond_to_all(&Err(CommitError::Full));
                // The next commit retries the acks.
                self.group.acks.append(&mut group.acks);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Writes the losses in [`PendingSpoolWork`] to the loss list. If that fails, for example on a full disk, the next
    /// tick retries.
    fn write_pending_losses(&mut self) -> Result<(), SpoolError> {
        if self.spool.store.space.is_without_file() {
            return Ok(());
        }
        let losses = self.pending.take_losses();
        if losses.is_empty() {
            return Ok(());
        }

        let result = self.spool.transact(|transaction| {
            for loss in &losses {
                transaction.record_loss(loss)?;
            }
            Ok(())
        });

        if let Err(error) = result {
            for loss in losses {
                self.pending.add_loss(loss);
            }
            self.recover(error)?;
        }
        Ok(())
    }

    /// Rejects the new batches, except those shared by several senders. Some lines in a shared batch would never be
    /// resent, so it may use the reserve. There are few such batches, because listeners stop reading while the disk is
    /// full.
    fn reject_unshared_batches(&self, group: &mut CommitGroup, rejection: &CommitError) {
        let shared_writes: Vec<_> = group.writes.extract_if(.., |write| has_shared_lines(write)).collect();
        self.reject_batches(group, rejection);
        group.writes.extend(shared_writes);
    }

    /// Rejects all new batches in `group`, and records the lines that nobody will resend as lost.
    fn reject_batches(&self, group: &mut CommitGroup, rejection: &CommitError) {
        for write in &group.writes {
            for batch in write.request.all_batches() {
                self.pending.add_loss(InputLoss {
                    reason: DropReason::SpoolFull,
                    lines: u64::from(lines_lost_on_rejection(write, batch)),
                    arrived_at: batch.accepted_at,
                });
            }
        }

        let had_batches = group.fail_writes_with_batches(rejection);
        if had_batches {
            self.failures.send_replace(());
        }
    }

    /// Rejects batches that would overtake a failed commit of the same session.
    fn reject_overtaking_batches(&self, group: &mut CommitGroup) {
        for write in std::mem::take(&mut group.writes) {
            match write.commit_status().earlier_failure() {
                Some(failure) if write.request.has_batches() => {
                    tracing::debug!("rejecting a write that would overtake a failed commit");
                    let mut rejected_group = CommitGroup { writes: vec![write], ..CommitGroup::default() };
                    self.reject_batches(&mut rejected_group, &failure);
                }
                _ => group.writes.push(write),
            }
        }
    }

    /// Writes `group` in one transaction, without responding to its senders.
    fn write_group(&mut self, group: &CommitGroup) -> Result<(), SpoolError> {
        let started_at = Instant::now();
        let has_batches = group.writes.iter().any(|write| write.request.has_batches());
        let has_acks = !group.acks.is_empty();

        // The few batches that are accepted on a full disk fit into the last preallocation.
        if has_batches && !self.spool.store.space.is_disk_full() {
            self.spool.store.space.preallocate_growth()?;
        }

        note_backlog_in_flight(&mut self.spool.store)?;

        let now = self.clock.now();
        let has_recent_acks = self.acked_at.is_some_and(|time| time.elapsed() < RECENT_ACK_WINDOW);
        // The send sequence numbers stay queued until the transaction has succeeded.
        let send_seqs = if has_acks {
            self.pending.send_seqs.lock().clone()
        } else {
            Vec::new()
        };
        let decisions = self.spool.store.acks.peek_pending_decisions();

        let batches = self.spool.transact(|transaction| {
            transaction.apply_ack_decisions(&decisions, now)?;
            for (queue, send_seq) in &send_seqs {
                transaction.record_confirmed_send_seq(queue, *send_seq);
            }
            for write in &group.writes {
                if let Some(message) = &write.request.processed_message {
                    transaction.record_processed_message(message);
                }
            }

            let has_confirmations = write_acks(transaction, &coalesced_acks_by_link(group), now)?;

            // While a next hop is confirming batches, the new batches will not become a backlog.
            if has_batches && (has_confirmations || has_recent_acks) {
                transaction.enable_inline_bodies()?;
            }
            for batch in group.writes.iter().flat_map(|write| &write.request.delivered_batches) {
                transaction.append_as_held(batch, now)?;
            }
            append_batches(transaction, &group.writes)
        })?;
        self.pending.send_seqs.lock().drain(..send_seqs.len());

        let committed_at = Instant::now();
        if has_batches {
            self.pending.commit_policy.lock().on_lines_committed(committed_at);
        }
        if has_acks {
            self.acked_at = Some(committed_at);
        }

        self.record_commit_metrics(committed_at - started_at, &batches);
        Ok(())
    }

    fn record_commit_metrics(&mut self, duration: Duration, batches: &AppendedBatches<'_>) {
        self.metrics.on_commit(duration.as_secs_f64());

        for batch in &batches.new {
            self.spool.store.accepted_lines += i64::from(batch.original_lines);
            self.metrics.on_batch_accepted(&batch.lines_by_input);
        }
        for origin in &batches.duplicate_origins {
            self.metrics.on_duplicate(origin);
        }
    }

    /// Serves the lease requests for which a batch is waiting. The other requests stay queued.
    fn serve_lease_requests(&mut self) -> Result<(), SpoolError> {
        for request in self.pending.take_lease_requests(|request| self.can_lease(request)) {
            let Some(link) = request.link.index() else { continue };
            if let Err(error) = self.spool.read_ahead(link, request.lane, self.clock.read()) {
                self.recover(error)?;
            }

            // If the request was cancelled, the batches stay ready for the next source.
            request.reply.send(()).ok();
            self.pending.lease_activity.notify_waiters();
        }
        Ok(())
    }

    /// Whether a request can be served now. Nothing is leased while the disk is too full to write acks, which bounds
    /// their number.
    fn can_lease(&self, request: &ReadAheadRequest) -> bool {
        let are_acks_blocked = self.spool.store.space.is_disk_full() && !self.group.acks.is_empty();
        if are_acks_blocked {
            return false;
        }

        request
            .link
            .index()
            .is_some_and(|link| self.spool.store.backlog.can_lease(link, request.lane))
    }

    /// Recovers from an error if that is possible.
    fn recover(&mut self, error: SpoolError) -> Result<(), SpoolError> {
        match error {
            SpoolError::Full(_) => {
                self.spool.store.space.enter_disk_full_mode(&self.spool.store.db);
                self.publish_full_queues();
                Ok(())
            }
            SpoolError::Corrupt(cause) => {
                self.spool
                    .recovery
                    .replace_corrupt_file(&mut self.spool.store, self.clock.now(), cause)?;
                if let Err(error) = self
                    .spool
                    .recovery
                    .record_loss_if_rolled_back(&mut self.spool.store, self.clock.now())
                {
                    self.recover(error)?;
                }
                Ok(())
            }
            SpoolError::Fatal(_) | SpoolError::Open(_) => Err(error),
        }
    }
}

/// Fails all pending and future lease requests.
impl Drop for SpoolThread {
    fn drop(&mut self) {
        self.inbox.close();
        drop(self.pending.take_lease_requests(|_| true));
    }
}

/// Whether `write` has lines in a batch that several senders share.
fn has_shared_lines(write: &QueuedWrite) -> bool {
    let request = &write.request;
    request.trigger != CommitTrigger::Request
        && request.own_batches.iter().any(|batch| batch.metric_count() > 0)
}

/// How many lines of `batch` are lost if `write` is rejected, because their sender is not waiting for the result.
fn lines_lost_on_rejection(write: &QueuedWrite, batch: &SealedBatch) -> u32 {
    if write.request.trigger == CommitTrigger::Request {
        return 0;
    }
    if !write.commit_status().is_awaited() {
        return batch.metric_count();
    }

    // The inputs of copies are unknown, so all copies count as lost.
    let mut unawaited_lines: u32 = FIRE_AND_FORGET_INPUTS
        .iter()
        .map(|&input| batch.lines_by_input[input as usize])
        .sum();

    // A batch does not record which STOMP client sent which line, so this may include lines that are sent again.
    if write.commit_status().is_abandoned() {
        unawaited_lines += batch.lines_by_input[InputKind::Stomp as usize];
    }
    unawaited_lines + batch.lines - batch.original_lines
}

/// The acks from links and subscribers in `group`, with their current link indices, sorted and coalesced.
fn coalesced_acks_by_link(group: &CommitGroup) -> Vec<FinishedLease<LinkIndex>> {
    let mut acks = Vec::new();

    for ack in &group.acks {
        // A link has no index once a reload has stopped it.
        if let Some(link) = ack.link.index() {
            acks.push(FinishedLease { link, rows: ack.rows.clone(), outcome: ack.outcome.clone() });
        }
    }

    for write in &group.writes {
        for (link, rows) in write
            .request
            .acked_deliveries
            .iter()
            .filter_map(SubscriberDelivery::acked_rows)
        {
            acks.push(FinishedLease { link, rows, outcome: DeliveryOutcome::Delivered });
        }
    }

    coalesce_acks(acks)
}

/// Writes `acks`, which are sorted by link. Returns whether any of them confirms a batch.
fn write_acks(
    transaction: &mut SpoolTransaction<'_>,
    acks: &[FinishedLease<LinkIndex>],
    now: WallTime,
) -> Result<bool, rusqlite::Error> {
    // Record the confirmation time once per link.
    let mut last_confirmed_link = None;
    for ack in acks {
        let is_confirmation = !matches!(ack.outcome, DeliveryOutcome::SetAside(_));
        if is_confirmation && last_confirmed_link != Some(ack.link) {
            transaction.record_confirmation_time(ack.link, now)?;
            last_confirmed_link = Some(ack.link);
        }
    }

    transaction.apply_outcomes(acks.iter().map(|ack| (ack.link, ack.rows.clone(), &ack.outcome)))?;
    Ok(last_confirmed_link.is_some())
}

/// The batches that one transaction has stored or deduplicated.
#[derive(Default)]
struct AppendedBatches<'a> {
    new: Vec<&'a SealedBatch>,
    /// One entry per duplicate batch.
    duplicate_origins: Vec<&'a str>,
}

fn append_batches<'a>(
    transaction: &mut SpoolTransaction<'_>,
    writes: &'a [QueuedWrite],
) -> Result<AppendedBatches<'a>, rusqlite::Error> {
    let mut batches = AppendedBatches::default();

    for write in writes {
        for batch in &write.request.own_batches {
            transaction.append(batch)?;
            batches.new.push(batch);
        }

        for peer_batch in &write.request.peer_batches {
            match transaction.append_peer_batch(peer_batch)? {
                PeerBatchOutcome::New => batches.new.extend(peer_batch.sealed_batches()),
                PeerBatchOutcome::Duplicate => {
                    batches.duplicate_origins.push(peer_batch.origin_for_metrics())
                }
            }
        }
    }

    Ok(batches)
}
