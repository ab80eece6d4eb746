//! The spool thread is the only one that works on the spool. It takes the first command, gathers the others
//! that wait, runs one transaction, and answers all of them. So many small senders share one fsync. Batches of other
//! nodes that no producer has waited for share the next commit.
//!
//! The thread also decides what to do after an error:
//!
//! - The disk is full: the thread refuses new batches. It still writes acks and deletes sent batches. If
//!   there is no room even for that, it keeps the acks in memory and leases nothing more until they are
//!   written.
//! - The file is corrupt: the thread sets it aside, salvages it and goes on.
//! - Any other error ends the thread before another receipt is sent, because a repeated fsync can report
//!   success although pages are lost.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use forwarder::batch::{BATCH_OVERHEAD_BYTES, BATCH_RAW_BYTES_MAX};
use forwarder::{Clock, Lane};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::pending::{ACKS_ALONE_MAX, ACKS_WITH_LINES, Ack, InputLoss, LeaseRequest, Pending, joined};
use super::{Command, CommitGuard, CommitTrigger, Entry, FullQueues, ReadConsistency, Uncommitted};
use crate::line::Input;
use crate::metrics::Metrics;
use crate::spool::{
    CommitError, Delivery, DropReason, InsertOutcome, Sealed, Spool, SpoolError, SpoolTransaction, Verdict,
};

/// Commands that come within this time after a commit belong to a steady stream. The thread waits this long
/// at a time to gather more of them.
const STREAM_QUIET: Duration = Duration::from_millis(1);
/// In a steady stream, the thread gathers batches until this long after the last commit.
const STREAM_APART: Duration = Duration::from_millis(5);
/// With this many bytes to commit, the thread stops gathering. A commit costs about as much for one full
/// batch as for ten. The number is not larger, because the batches that are on their way into a spool must
/// fit into the margin below its limit.
const ENOUGH_BYTES: u64 = 128 * 1024;
/// The work of each second writes the acks if none were written for this long. Until then the next lines are expected.
const ACKS_ALONE_AFTER: Duration = Duration::from_millis(600);
/// The most commands that run after one transaction. The slots limit its appends.
const AFTER_MAX: usize = 64;
/// Entries wait for the end of their round only while they are fewer and lighter than this. So they fill no sender's
/// window, and no prefetch at a broker.
const DEFERRED_MAX: usize = 32;
const DEFERRED_WEIGHT_MAX: usize = BATCH_RAW_BYTES_MAX;
/// More content than this between two ticks is no trickle.
const TRICKLE_BYTES_MAX: usize = 1024 * 1024;
/// The inputs whose usual senders never repeat a line.
const MOSTLY_UNAWAITED: [Input; 3] = [Input::Udp, Input::Graphite, Input::Pickle];

type Append = (Entry, CommitGuard, Uncommitted);

/// Owns the spool. Call [`SpoolThread::run`] on a thread of its own.
pub struct SpoolThread {
    pub(super) spool: Spool,
    pub(super) inbox: mpsc::Receiver<Command>,
    pub(super) pending: Arc<Pending>,
    /// Acks that were taken out of [`Pending`] and are not written yet.
    pub(super) left_over: Vec<Ack>,
    /// Entries that wait for the next commit.
    pub(super) deferred: Vec<Append>,
    /// Whether a salvage or the packing can do more at once.
    pub(super) has_slices: bool,
    /// The bytes of content that have come since the last tick or exact read. A commit that ends no round sets it to the maximum,
    /// because a producer waits or a batch is full.
    pub(super) trickle_bytes: usize,
    /// When the last commit ended.
    pub(super) committed_at: Option<Instant>,
    /// When acks were written last.
    pub(super) acked_at: Option<Instant>,
    pub(super) full: watch::Sender<FullQueues>,
    pub(super) failures: watch::Sender<()>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) clock: Clock,
}

impl SpoolThread {
    /// Works until every [`super::SpoolHandle`] is dropped, or one is closed. After an error the spool cannot be used any more,
    /// and the caller must end the process.
    pub fn run(mut self) -> Result<(), SpoolError> {
        while let Some(first) = self.next_command() {
            let mut group = self.begin_group(first);
            self.gather(&mut group);
            self.step(group)?;
        }
        self.finish()
    }

    /// Runs the spool on a thread of its own. The receiver gets the result of [`Self::run`].
    pub(crate) fn spawn(self) -> io::Result<oneshot::Receiver<Result<(), SpoolError>>> {
        let (ended, result) = oneshot::channel();
        std::thread::Builder::new().name("spool".to_owned()).spawn(|| drop(ended.send(self.run())))?;
        Ok(result)
    }

    /// Like [`Self::run`], but as a task, for tests on a paused clock. A commit takes no time there, and the task does
    /// not wait to gather a steady stream.
    #[cfg(test)]
    pub(crate) async fn run_here(mut self) -> Result<(), SpoolError> {
        loop {
            // A salvage never waits, so the other tasks need a turn.
            tokio::task::yield_now().await;
            let next = if self.has_slices { self.next_command() } else { self.inbox.recv().await };
            let Some(first) = next else { return self.finish() };
            let group = self.begin_group(first);
            self.step(group)?;
        }
    }

    /// The group of `first`, and of the commands that wait behind it.
    fn begin_group(&mut self, first: Command) -> Group {
        let mut group = self.carried_over();
        group.take(first);
        self.take_waiting(&mut group);
        if group.may_wait() {
            self.deferred = std::mem::take(&mut group.appends);
        }
        group
    }

    /// The entries and the acks that earlier groups have left.
    fn carried_over(&mut self) -> Group {
        let (appends, acks) = (std::mem::take(&mut self.deferred), std::mem::take(&mut self.left_over));
        Group { appends, acks, ..Group::default() }
    }

    /// Serves one group, and works on one slice of a salvage or of the packing.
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
        // If there is no room for the file, the log says so.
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

    /// Copies the next slice from a corrupt file, or packs a slice of the backlog. Commands and slices take turns.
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

    /// In a steady stream, or at the end of a round, waits for more batches to commit. Stops when no more come or other work
    /// waits.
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
                reason = "this thread is the spool's own, and time is all it waits for"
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
        // If room is scarce, delivered batches are deleted first.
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

    /// Writes a group and answers its callers. If that fails and the thread can recover, it refuses the new
    /// batches. Then it writes the rest, with the room that the reserve gave.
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

    /// Writes the lost metrics of [`Pending`] into the list of losses. If that fails, for example on a
    /// full disk, they wait for the next tick.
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

    /// Refuses the new batches, except the shared ones. Nobody would send some of their lines again, so they may use the
    /// reserve. They are few, because no listener reads while the disk is full.
    fn refuse_requests(&self, group: &mut Group, refusal: &CommitError) {
        let is_spared = |(entry, ..): &mut (Entry, _, _)| {
            entry.trigger != CommitTrigger::Request && entry.sealed.iter().any(|sealed| sealed.lines > 0)
        };
        let spared: Vec<_> = group.appends.extract_if(.., is_spared).collect();
        self.refuse(group, refusal);
        group.appends.extend(spared);
    }

    fn refuse(&self, group: &mut Group, refusal: &CommitError) {
        // Lines for which no sender waits are lost.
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

    /// Refuses the batches that would overtake one of their session whose commit has failed.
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
        // A group that only deletes makes room by itself, although the write-ahead log grows for a moment. So
        // nothing is dropped for it.
        let appends_any = entries().any(Entry::appends);
        let sealed = || entries().flat_map(Entry::all_sealed);
        let excess =
            appends_any.then(|| (self.spool.bytes_to_drop(sealed()), self.spool.incoming_bytes(sealed())));
        // The few batches that a full disk takes fit into the last claim.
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
            // While a next hop confirms batches, the new ones will soon be gone, too.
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

    /// Answers the lease requests for which a batch waits. The others stay.
    fn lease(&mut self) -> Result<(), SpoolError> {
        for request in self.pending.take_requests(|request| self.can_lease(request)) {
            let Some(link) = request.link.number() else { continue };
            let read = self.spool.read_ahead(link, request.lane, self.clock.read());
            read.or_else(|error| self.recover(error))?;
            // If nobody waits any more, the batches stay ready for the next source.
            request.reply.send(()).ok();
        }
        Ok(())
    }

    /// If the disk has no room for acks, nothing is leased, so that there are few of them.
    ///
    /// A store of a ring that keeps up gets a trickle with the next tick. A write to its socket costs about as much for a few lines
    /// as for hundreds.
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

/// Tells the senders of present and later lease requests that no answer will come.
impl Drop for SpoolThread {
    fn drop(&mut self) {
        self.inbox.close();
        drop(self.pending.take_requests(|_| true));
    }
}

/// The commands that one transaction serves, until they are answered.
#[derive(Default)]
struct Group {
    appends: Vec<Append>,
    /// Whether it has got [`Command::Flush`].
    is_flush_due: bool,
    acks: Vec<Ack>,
    /// Commands that run after the commit, so that they see its result.
    after: Vec<Command>,
}

impl Group {
    /// Whether the group takes another command.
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

    /// Whether its entries may wait for a later commit. A command that must see all of them ends the wait.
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

    /// Tells the senders of new batches that the commit failed, and returns whether there were any. Entries
    /// that only delete batches stay in the group.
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
