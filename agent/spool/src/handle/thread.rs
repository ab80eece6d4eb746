//! The spool thread, which has exclusive access to the spool. It implements group commit: it receives a command,
//! collects the other queued commands, runs one transaction and responds to them all, so that many small senders share
//! one fsync. Batches from other nodes are deferred to the next commit if no producer was waiting for them.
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
use std::time::Duration;

use forwarder::batch::{BATCH_OVERHEAD_BYTES, BATCH_RAW_BYTES_MAX};
use forwarder::{Clock, Lane};
use line::Input;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::CommitObserver;
use super::pending::{ACKS_ALONE_MAX, ACKS_WITH_LINES, Ack, InputLoss, LeaseRequest, Pending, joined};
use super::{Command, CommitGuard, CommitTrigger, Entry, FullQueues, ReadConsistency, Uncommitted};
use crate::{
    CommitError, Delivery, DropReason, InsertOutcome, Sealed, Spool, SpoolError, SpoolTransaction, Verdict,
};

/// Commands that arrive within this time after a commit count as a steady stream. It is also the polling interval for
/// gathering more commands.
const STREAM_QUIET: Duration = Duration::from_millis(1);
/// In a steady stream, the thread gathers batches until this long after the last commit.
const STREAM_APART: Duration = Duration::from_millis(5);
/// The thread stops gathering once it has this many bytes to commit. A commit costs about as much for one full batch as
/// for ten, but in-flight batches must fit into the headroom below the spool limit, which caps this value.
const ENOUGH_BYTES: u64 = 128 * 1024;
/// Periodic work writes the pending acks if none were written for this long. Until then they wait to share a commit
/// with new lines.
const ACKS_ALONE_AFTER: Duration = Duration::from_millis(600);
/// Maximum number of commands that run after one transaction. Appends are limited by the slots instead.
const AFTER_MAX: usize = 64;
/// Entries are deferred to the end of the flush interval only while their count and weight are below these limits, so
/// that they never fill a sender's window or a broker's prefetch.
const DEFERRED_MAX: usize = 32;
const DEFERRED_WEIGHT_MAX: usize = BATCH_RAW_BYTES_MAX;
/// Traffic counts as a trickle while less than this much content arrives between two ticks.
const TRICKLE_BYTES_MAX: usize = 1024 * 1024;
/// The inputs whose senders usually never resend a line.
const MOSTLY_UNAWAITED: [Input; 3] = [Input::Udp, Input::Graphite, Input::Pickle];

type Append = (Entry, CommitGuard, Uncommitted);

/// Owns the spool. Call [`SpoolThread::run`] on a dedicated thread.
pub struct SpoolThread {
    pub(super) spool: Spool,
    pub(super) inbox: mpsc::Receiver<Command>,
    pub(super) pending: Arc<Pending>,
    /// Acks that were taken out of [`Pending`] and are not written yet.
    pub(super) left_over: Vec<Ack>,
    /// Entries that are deferred to the next commit.
    pub(super) deferred: Vec<Append>,
    /// Whether salvage or compaction has more work ready.
    pub(super) has_slices: bool,
    /// Content bytes received since the last tick or exact read. A commit before the end of the flush interval sets
    /// this to the maximum, because it means that a producer is waiting or a batch is full.
    pub(super) trickle_bytes: usize,
    /// When the last commit ended.
    pub(super) committed_at: Option<Instant>,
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
        while let Some(first) = self.next_command() {
            let mut group = self.begin_group(first);
            self.gather(&mut group);
            self.step(group)?;
        }
        self.finish()
    }

    /// Runs the spool on a dedicated thread. The receiver gets the result of [`Self::run`].
    pub fn spawn(self) -> io::Result<oneshot::Receiver<Result<(), SpoolError>>> {
        let (ended, result) = oneshot::channel();
        std::thread::Builder::new().name("spool".to_owned()).spawn(|| drop(ended.send(self.run())))?;
        Ok(result)
    }

    /// Like [`Self::run`], but as a task, for tests on a paused clock. A commit takes no time there, and the task does
    /// not wait to gather a steady stream.
    pub async fn run_here(mut self) -> Result<(), SpoolError> {
        loop {
            // A salvage never awaits, so yield to the other tasks.
            tokio::task::yield_now().await;
            let next = if self.has_slices { self.next_command() } else { self.inbox.recv().await };
            let Some(first) = next else { return self.finish() };
            let group = self.begin_group(first);
            self.step(group)?;
        }
    }

    /// Starts a group with `first` and the commands queued behind it.
    fn begin_group(&mut self, first: Command) -> Group {
        let mut group = self.carried_over();
        group.take(first);
        self.take_waiting(&mut group);
        if group.may_wait() {
            self.deferred = std::mem::take(&mut group.appends);
        }
        group
    }

    /// The entries and acks left over from earlier groups.
    fn carried_over(&mut self) -> Group {
        let (appends, acks) = (std::mem::take(&mut self.deferred), std::mem::take(&mut self.left_over));
        Group { appends, acks, ..Group::default() }
    }

    /// Serves one group, then runs one slice of salvage or compaction.
    fn step(&mut self, group: Group) -> Result<(), SpoolError> {
        self.work(group)?;
        self.work_a_slice()
    }

    /// Writes the losses, entries and acks that are still in memory.
    fn finish(mut self) -> Result<(), SpoolError> {
        self.write_pending_losses()?;
        let mut group = self.carried_over();
        group.acks.extend(self.pending.take_acks());
        self.refuse_overtaking(&mut group);
        if !group.appends.is_empty() || !group.acks.is_empty() {
            self.commit(&mut group)?;
        }
        // If there is no space to recreate the file, this logs an error.
        self.spool.put_back_if_gone(self.clock.now())
    }

    /// Waits for a command. Does not wait while there are slices to work on.
    fn next_command(&mut self) -> Option<Command> {
        if !self.has_slices {
            return self.inbox.blocking_recv();
        }
        match self.inbox.try_recv() {
            Err(TryRecvError::Empty) => Some(Command::Nudge),
            received => received.ok(),
        }
    }

    /// Salvages the next slice of a corrupt file, or compacts a slice of the backlog. Commands and slices alternate.
    fn work_a_slice(&mut self) -> Result<(), SpoolError> {
        self.has_slices = match self.spool.work_a_slice(self.clock.now()) {
            Ok(goes_on) => goes_on,
            Err(error) => self.recover(error).map(|()| true)?,
        };
        Ok(())
    }

    fn take_waiting(&mut self, group: &mut Group) {
        while group.has_room() {
            let Ok(next) = self.inbox.try_recv() else { break };
            group.take(next);
        }
    }

    /// Waits for more batches to commit, in a steady stream or at the end of a flush interval. Stops when no more
    /// arrive or other work is waiting.
    fn gather(&mut self, group: &mut Group) {
        let in_stream = self.committed_at.filter(|last| last.elapsed() < STREAM_QUIET);
        let others_follow = group.is_flush() && self.spool.config.link_sets.len() > 1;
        let Some(since) = in_stream.or(others_follow.then(Instant::now)) else { return };
        let mut before = 0;
        while group.appends.len() > before
            && group.stored_bytes() < ENOUGH_BYTES
            && group.after.is_empty()
            && !self.pending.requests.lock().iter().any(|request| self.can_lease(request))
            && since.elapsed() < STREAM_APART
        {
            before = group.appends.len();
            #[expect(
                clippy::disallowed_methods,
                reason = "the spool has a dedicated thread, and this delay has no condition to wait for"
            )]
            std::thread::sleep(STREAM_QUIET);
            self.take_waiting(group);
        }
    }

    fn work(&mut self, mut group: Group) -> Result<(), SpoolError> {
        group.acks.extend(self.pending.take_acks());
        if self.spool.is_disk_full() {
            self.refuse_requests(&mut group, &CommitError::Full);
        }
        self.refuse_overtaking(&mut group);
        if !self.are_acks_due(&group) {
            self.left_over = std::mem::take(&mut group.acks);
        }
        if !group.appends.is_empty() {
            let bytes = if group.is_flush() { group.raw_bytes() } else { usize::MAX };
            self.trickle_bytes = self.trickle_bytes.saturating_add(bytes);
        }
        if !group.appends.is_empty() || !group.acks.is_empty() {
            self.commit(&mut group)?;
            self.tell_full();
        }
        if !group.after.is_empty() {
            self.write_pending_losses()?;
        }
        for command in group.after {
            if matches!(command, Command::Tick | Command::Work(_, ReadConsistency::Exact)) {
                self.trickle_bytes = 0;
            }
            let done = match command {
                Command::Work(work, _) => {
                    let done = work(&mut self.spool);
                    self.tell_full();
                    done
                }
                Command::Tick => {
                    let done = self.spool.tick(self.clock.read(), || !self.inbox.is_empty());
                    self.tell_full();
                    done
                }
                Command::Close => {
                    self.inbox.close();
                    Ok(())
                }
                Command::Append { .. } | Command::Nudge | Command::Flush => Ok(()),
            };
            if let Err(error) = done {
                self.recover(error)?;
            }
        }
        self.lease()
    }

    fn tell_full(&self) {
        self.full.send_if_modified(|full| full.update(&self.spool));
    }

    /// Whether the acks of `group` must be written now.
    fn are_acks_due(&self, group: &Group) -> bool {
        let is_read = group.after.iter().any(|command| match command {
            Command::Work(_, ReadConsistency::Exact) => true,
            Command::Tick | Command::Work(_, ReadConsistency::Recent) => {
                self.acked_at.is_none_or(|last| last.elapsed() >= ACKS_ALONE_AFTER)
            }
            Command::Append { .. } | Command::Nudge | Command::Flush | Command::Close => false,
        });
        let enough = if group.appends.is_empty() { ACKS_ALONE_MAX } else { ACKS_WITH_LINES };
        // When space is low, delete delivered batches first.
        let wants_room = self.spool.drops_oldest() || self.full.borrow().any();
        let is_urgent = |(link, ..): &Ack| {
            link.number().is_some_and(|link| self.spool.config.links[link].refuses_repeats)
        };
        is_read
            || group.is_flush()
            || wants_room
            || group.acks.len() >= enough
            || group.acks.iter().any(is_urgent)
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
                self.left_over.append(&mut group.acks);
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
        let is_spared = |(entry, ..): &mut (Entry, _, _)| {
            entry.trigger != CommitTrigger::Request && entry.sealed.iter().any(|sealed| sealed.lines > 0)
        };
        let spared: Vec<_> = group.appends.extract_if(.., is_spared).collect();
        self.refuse(group, refusal);
        group.appends.extend(spared);
    }

    fn refuse(&self, group: &mut Group, refusal: &CommitError) {
        // Lines are lost if their sender is not waiting for the result.
        for (entry, owed, _) in &group.appends {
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
            let (entry, owed, _) = &append;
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
        // Drop nothing for a delete-only group. It frees space, even though the WAL grows briefly.
        let appends_any = entries().any(Entry::appends);
        let sealed = || entries().flat_map(Entry::all_sealed);
        let excess =
            appends_any.then(|| (self.spool.bytes_to_drop(sealed()), self.spool.incoming_bytes(sealed())));
        // The few batches that are accepted on a full disk fit into the last preallocation.
        if appends_any && !self.spool.is_disk_full() {
            self.spool.claim_growth()?;
        }
        let (now, held_excess) = (self.clock.now(), self.spool.held_excess_bytes());
        let has_lately_acked = self.acked_at.is_some_and(|last| last.elapsed() < ACKS_ALONE_AFTER);
        let send_seqs = if acks.is_empty() { Vec::new() } else { self.pending.send_seqs.lock().clone() };
        let (new, duplicates) = self.spool.transact(|transaction| {
            send_seqs.iter().for_each(|(queue, send_seq)| transaction.record_issued(queue, *send_seq));
            entries().flat_map(|entry| &entry.done).for_each(|done| transaction.record(done));
            let acknowledged = entries().flat_map(|entry| &entry.ends).filter_map(Delivery::acknowledged);
            let acknowledged = acknowledged.map(|(link, rows)| (link, rows, Verdict::Delivered));
            let acks = acks
                .iter()
                .filter_map(|(link, rows, verdict)| Some((link.number()?, rows.clone(), verdict.clone())));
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
            if let Some((excess, incoming)) = &excess {
                transaction.drop_held_excess(held_excess)?;
                transaction.drop_excess(*excess, now)?;
                transaction.drop_excess_of_links(incoming, now)?;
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
        self.committed_at = Some(end);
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
            let Some(link) = request.link.number() else { continue };
            let read = self.spool.read_ahead(link, request.lane, self.clock.read());
            read.or_else(|error| self.recover(error))?;
            // If the request was cancelled, the batches stay ready for the next source.
            request.reply.send(()).ok();
        }
        Ok(())
    }

    /// Whether a request can be served now. Nothing is leased while the disk is too full to write acks, which bounds
    /// their number.
    ///
    /// A trickle for a shard without a backlog is delayed until the next tick, because a socket write costs about as
    /// much for a few lines as for hundreds.
    fn can_lease(&self, &LeaseRequest { ref link, lane, .. }: &LeaseRequest) -> bool {
        let Some(number) = link.number() else { return false };
        let acks_wait = self.spool.is_disk_full() && !self.left_over.is_empty();
        let trickle_waits = (1..TRICKLE_BYTES_MAX).contains(&self.trickle_bytes)
            && lane == Lane::Fresh
            && self.spool.config.links[number].ring.is_some()
            && !link.has_backlog();
        !acks_wait && !trickle_waits && self.spool.can_lease(number, lane)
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

/// The commands of one group commit that have not received a response yet.
#[derive(Default)]
struct Group {
    appends: Vec<Append>,
    /// Whether the group has received [`Command::Flush`].
    is_flush_due: bool,
    acks: Vec<Ack>,
    /// Commands that run after the commit, so that they see its result.
    after: Vec<Command>,
}

impl Group {
    /// Whether the group can accept another command.
    fn has_room(&self) -> bool {
        self.after.len() < AFTER_MAX
    }

    fn is_flush(&self) -> bool {
        !self.appends.is_empty()
            && self
                .appends
                .iter()
                .all(|(entry, ..)| entry.trigger == CommitTrigger::FlushInterval || entry.may_wait())
    }

    /// Whether the entries may be deferred to a later commit. A command that must see them prevents this.
    fn may_wait(&self) -> bool {
        let is_routine =
            |command: &Command| matches!(command, Command::Tick | Command::Work(_, ReadConsistency::Recent));
        !self.is_flush_due
            && self.appends.iter().all(|(entry, ..)| entry.may_wait())
            && self.appends.len() < DEFERRED_MAX
            && self.raw_bytes() + self.appends.len() * BATCH_OVERHEAD_BYTES < DEFERRED_WEIGHT_MAX
            && self.after.iter().all(is_routine)
    }

    /// The batches that the entries append.
    fn sealed(&self) -> impl Iterator<Item = &Sealed> {
        self.appends.iter().flat_map(|(entry, ..)| entry.all_sealed())
    }

    fn stored_bytes(&self) -> u64 {
        self.sealed().map(Sealed::stored_bytes).sum()
    }

    fn raw_bytes(&self) -> usize {
        self.sealed().map(|sealed| sealed.raw_bytes as usize).sum()
    }

    fn take(&mut self, command: Command) {
        match command {
            Command::Append { entry, owed, uncommitted } => self.appends.push((entry, owed, uncommitted)),
            // A nudge carries no data. Pending acks and lease requests are read once the group is complete.
            Command::Nudge => {}
            Command::Flush => self.is_flush_due = true,
            later => self.after.push(later),
        }
    }

    /// Reports the failed commit to the senders of new batches, and returns whether there were any. Delete-only entries
    /// stay in the group.
    fn answer_appending(&mut self, error: &CommitError) -> bool {
        let (appending, rest): (Vec<_>, _) =
            std::mem::take(&mut self.appends).into_iter().partition(|(entry, ..)| entry.appends());
        let any = !appending.is_empty();
        self.appends = appending;
        self.answer(&Err(error.clone()));
        self.appends = rest;
        any
    }

    fn answer(&mut self, word: &Result<(), CommitError>) {
        for (entry, owed, _uncommitted) in self.appends.drain(..) {
            entry.end_leases(word.is_ok());
            owed.0.settle(word.clone());
        }
    }
}
