//! The interface between the spool thread and all other tasks. A [`SpoolHandle`] sends commands to the thread. Acks and
//! lease requests are queued in separate lists that the thread reads.

mod buckets;
mod change;
pub(super) mod commit;
pub(super) mod full_queues;
mod group;
mod inbox;
mod pending;
pub(super) mod prefetch;
pub(super) mod source;
pub(super) mod subscribers;
mod thread;
mod write_request;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use forwarder::batch::MAX_BATCH_RAW_BYTES;
use forwarder::{Clock, Epoch, Lane, LeaseKey, TimeRange, WallTime};
use line::InputKind;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::backlog::LinkLeases;
use crate::commit_policy::{MAX_GROUP_ACKS, OpenBatchTiming};
use crate::handle::full_queues::FullQueues;
use crate::handle::group::CommitGroup;
use crate::handle::pending::{FinishedLease, PendingSpoolWork, ReadAheadRequest};
use crate::handle::write_request::{CommitResultGuard, QueuedWrite, WriteMemoryPermit};
use crate::ids::LinkIndex;
use crate::space::budget::SpoolWritePurpose;
use crate::tables::losses::InputLoss;
use crate::unacked::SharedEndToEndAckState;
use crate::{
    CommitError, DeliveryOutcome, DropReason, LinkMode, LinkSet, Outage, ReaderAckReport, SharedCommitResult,
    Spool, SpoolClosedError, SpoolConfig, SpoolError, SpoolLinkConfig, SpoolReadError, SpoolReport,
    UnackedSummary,
};

pub use crate::handle::thread::SpoolThread;
pub use crate::handle::write_request::{CommitTrigger, SpoolWriteRequest, WritePermit};

/// Maximum number of full batches that are sealed but not yet committed. This bounds the memory between ingest and
/// disk.
const MAX_UNCOMMITTED_BATCHES: usize = 64;
/// A full batch takes this many semaphore permits, so that as many small batches fit in its place.
const PERMITS_PER_FULL_BATCH: usize = 16;
const BYTES_PER_PERMIT: usize = MAX_BATCH_RAW_BYTES / PERMITS_PER_FULL_BATCH;

/// A link that leases nothing for this long is probably down.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a flush checks whether the links have leased their batches.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends work to the spool thread. Cheap to clone. The thread exits when all clones are dropped, or after
/// [`SpoolHandle::request_close`].
///
/// A handle uses the link indices from when it was created. It stays valid for all links that a reload leaves running.
#[derive(Clone)]
pub struct SpoolHandle {
    commands: mpsc::Sender<SpoolThreadCommand>,
    memory_permits: Arc<Semaphore>,
    full_queues: watch::Receiver<FullQueues>,
    failures: watch::Receiver<()>,
    pending: Arc<PendingSpoolWork>,
    links: Arc<ConfiguredLinks>,
    shared_ack_state: Arc<Mutex<SharedEndToEndAckState>>,
    /// Locked during a change, because the spool has only one replay pin.
    change_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Counts what the spool thread commits. It must not block. `()` counts nothing.
pub trait CommitObserver: Send + Sync + 'static {
    /// A commit took this long.
    fn on_commit(&self, _seconds: f64) {}
    /// A batch with this many lines per [`InputKind`] is now durable.
    fn on_batch_accepted(&self, _lines: &[u32; InputKind::ALL.len()]) {}
    /// A batch from this node was a duplicate.
    fn on_duplicate(&self, _origin: &str) {}
}

impl CommitObserver for () {}

/// The links of one configuration.
struct ConfiguredLinks {
    /// Indexed by link.
    leases: Vec<Arc<LinkLeases>>,
    /// Indexed by link.
    configs: Vec<SpoolLinkConfig>,
    sets: Vec<LinkSet>,
}

impl ConfiguredLinks {
    fn from_spool(spool: &Spool) -> Arc<Self> {
        Arc::new(Self {
            leases: spool
                .store
                .backlog
                .links
                .iter()
                .map(|link| Arc::clone(&link.leases))
                .collect(),
            configs: spool.store.config.links.clone(),
            sets: spool.store.config.link_sets.clone(),
        })
    }
}

/// Work to run on the spool between transactions. Its errors are handled like transaction errors.
type SpoolThreadCallback = Box<dyn FnOnce(&mut Spool) -> Result<(), SpoolError> + Send>;

/// Which next-hop confirmations a read must see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConsistency {
    /// All confirmations. This may cost a commit.
    Exact,
    /// The latest confirmations may be missing. Intended for the node's own periodic reads.
    Recent,
}

/// A message to the spool thread.
enum SpoolThreadCommand {
    /// Adds a write to the next group commit.
    Append(QueuedWrite, WriteMemoryPermit),
    /// Wakes the thread to write acks or serve a lease request.
    Wake,
    /// Reports that a sender has started to wait for a batch in the group.
    ExpediteCommit,
    /// Runs a closure between two transactions.
    RunJob(SpoolThreadCallback, ReadConsistency),
    /// Runs periodic maintenance.
    Tick,
    /// Stops accepting commands.
    Close,
}

impl SpoolHandle {
    /// Returns a handle for `spool`, and the worker to run on a dedicated thread.
    pub fn new(spool: Spool, metrics: Arc<impl CommitObserver>, clock: Clock) -> (Self, SpoolThread) {
        // Uncommitted batches must fit into the headroom below the limit.
        let has_little_headroom = spool.store.space.budget.limits.headroom_bytes()
            < (MAX_UNCOMMITTED_BATCHES * MAX_BATCH_RAW_BYTES) as u64;
        let max_batches = if has_little_headroom {
            MAX_UNCOMMITTED_BATCHES / 2
        } else {
            MAX_UNCOMMITTED_BATCHES
        };

        let (commands, inbox) = mpsc::channel(MAX_UNCOMMITTED_BATCHES * PERMITS_PER_FULL_BATCH);
        let (full_queues_sender, full_queues) = watch::channel(FullQueues::from_spool(&spool));
        let (failure_sender, failures) = watch::channel(());

        let handle = Self {
            commands,
            memory_permits: Arc::new(Semaphore::new(max_batches * PERMITS_PER_FULL_BATCH)),
            full_queues,
            failures,
            pending: Arc::default(),
            links: ConfiguredLinks::from_spool(&spool),
            shared_ack_state: Arc::clone(&spool.store.acks.shared),
            change_lock: Arc::default(),
        };

        let worker = SpoolThread {
            spool,
            inbox,
            pending: Arc::clone(&handle.pending),
            group: CommitGroup::default(),
            has_background_work: true,
            acked_at: None,
            full_queues: full_queues_sender,
            failures: failure_sender,
            metrics,
            clock,
        };
        (handle, worker)
    }

    /// Writes `request` in one transaction, and returns once it is durable.
    ///
    /// A batch that several senders share must survive the cancellation of one of them. For that, get a permit from
    /// [`Self::acquire_write_permit`] first, and then call [`Self::append`].
    pub async fn write(&self, request: impl Into<SpoolWriteRequest>) -> Result<(), CommitError> {
        let permit = self.acquire_write_permit().await;
        let commit = Arc::<SharedCommitResult>::default();
        self.append(request, Arc::clone(&commit), permit);

        commit.wait_for_result().await
    }

    /// Returns the current backlogs, counters and space usage.
    pub async fn report(&self) -> Result<SpoolReport, SpoolReadError> {
        self.read(|spool| spool.report()).await
    }

    /// Applies `config` and returns a handle with the new link indices. The links named in `running` keep their leases.
    /// Callers must not append during the call, or append a previously sealed batch after it. Returns `None` and
    /// changes nothing if the disk is full or the file was corrupt.
    pub async fn reconfigure(
        &self,
        config: SpoolConfig,
        running: Vec<String>,
    ) -> Result<Option<Self>, SpoolClosedError> {
        let apply_config = move |spool: &mut Spool| {
            spool.reconfigure(config, &running)?;
            Ok(ConfiguredLinks::from_spool(spool))
        };
        let Some(links) = self.run_job_with_recovery(apply_config).await? else {
            return Ok(None);
        };

        // The thread publishes the new queues before it responds to the next command.
        self.run_on_thread(|_| ()).await?;
        Ok(Some(Self { links, ..self.clone() }))
    }

    /// Waits until the spool accepts metrics for `queue`. Cancel-safe.
    pub async fn wait_for_capacity(&self, queue: &str) {
        self.wait_until(|full_queues| !full_queues.is_queue_full(queue)).await;
    }

    /// Waits until the spool accepts metrics for at least one queue. Cancel-safe.
    pub async fn wait_for_any_capacity(&self) {
        self.wait_until(|full_queues| !full_queues.are_all_full()).await;
    }

    async fn wait_until(&self, has_capacity: impl Fn(&FullQueues) -> bool) {
        // Fast path: listeners call this on every read, and there is nearly always space.
        if has_capacity(&self.full_queues.borrow()) {
            return;
        }

        // Once the thread has exited, the spool accepts nothing more. Wait for the process to exit.
        if self.full_queues.clone().wait_for(has_capacity).await.is_err() {
            std::future::pending().await
        }
    }

    /// The queues of the spool, and which of them are full now.
    pub fn full_queues(&self) -> FullQueues {
        self.full_queues.borrow().clone()
    }

    /// Signals each failure to commit lines, and closes when the spool thread exits. A task that waits for a
    /// [`SharedCommitResult`] gets the failure from there and does not need this channel.
    pub fn watch_commit_failures(&self) -> watch::Receiver<()> {
        self.failures.clone()
    }

    /// Whether a link in set `link_set` is behind: new batches are waiting, and the link has not requested them.
    pub fn has_lagging_link(&self, link_set: usize) -> bool {
        self.links.sets[link_set].links.iter().any(|&link| {
            let leases = &self.links.leases[link];
            let lane = leases.lane_for_new_batches();
            leases.has_leasable_batch(lane) && !self.pending.has_lease_request(leases, lane)
        })
    }

    /// Waits until [`Self::has_lagging_link`] is false. Cancel-safe.
    pub async fn wait_for_links_to_catch_up(&self, link_set: usize) {
        loop {
            // Subscribe before the check, so that no notification is missed.
            let lease_activity = self.pending.lease_activity.notified();
            if !self.has_lagging_link(link_set) {
                return;
            }
            lease_activity.await;
        }
    }

    /// Waits for a permit to append one batch. Cancel-safe.
    pub async fn acquire_write_permit(&self) -> WritePermit {
        self.acquire_write_permit_for(MAX_BATCH_RAW_BYTES).await
    }

    /// Waits for a permit to append one batch of weight `bytes`. Cancel-safe.
    pub async fn acquire_write_permit_for(&self, bytes: usize) -> WritePermit {
        let permit_count = bytes.div_ceil(BYTES_PER_PERMIT).clamp(1, PERMITS_PER_FULL_BATCH);
        let permit_count = u32::try_from(permit_count).unwrap_or(u32::MAX);
        let Ok(permits) = Arc::clone(&self.memory_permits)
            .acquire_many_owned(permit_count)
            .await
        else {
            // The semaphore is never closed.
            return std::future::pending().await;
        };

        let inbox = self.commands.clone().reserve_owned().await.ok();
        WritePermit { memory: WriteMemoryPermit(permits), inbox }
    }

    /// Appends `request` in one transaction. `commit` is settled once the transaction is durable or has failed.
    pub fn append(
        &self,
        request: impl Into<SpoolWriteRequest>,
        commit: Arc<SharedCommitResult>,
        permit: WritePermit,
    ) {
        let WritePermit { memory, inbox } = permit;
        let request = request.into();

        if matches!(request.trigger, CommitTrigger::Full(_)) {
            // A sender may start to wait after its batch has filled up.
            let commands = self.commands.downgrade();
            commit.set_expedite_callback(move || {
                if let Some(commands) = commands.upgrade() {
                    commands.try_send(SpoolThreadCommand::ExpediteCommit).ok();
                }
            });
        }

        // If the thread has exited, dropping the guard reports that to the senders.
        let guard = CommitResultGuard(commit);
        if let Some(inbox) = inbox {
            inbox.send(SpoolThreadCommand::Append(QueuedWrite::new(request, guard), memory));
        }
    }

    /// Applies the `commit_interval` setting.
    pub fn set_commit_interval(&self, commit_interval: Option<Duration>) {
        self.pending.commit_policy.lock().commit_interval = commit_interval;
    }

    /// When the commit policy wants an open batch to be sealed and appended.
    pub fn schedule_seal(&self, lines: OpenBatchTiming) -> Instant {
        self.pending.commit_policy.lock().schedule_seal(lines, Instant::now())
    }

    /// Commits all write requests, then waits briefly for links without a backlog to lease their fresh batches.
    pub async fn flush_to_links(&self) -> Result<(), SpoolClosedError> {
        // The thread commits everything before it runs the closure.
        self.run_on_thread(|_| ()).await?;

        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let will_lease_soon = |link: &Arc<LinkLeases>| link.has_unsent(Lane::Fresh) && !link.has_backlog();
        while self.links.leases.iter().any(will_lease_soon) && Instant::now() < deadline {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Counts `lines` that arrived at `now` and were lost without their sender knowing. The next tick adds them to the
    /// loss list.
    pub fn record_input_loss(&self, reason: DropReason, lines: u32, now: WallTime) {
        self.pending.add_loss(InputLoss {
            reason,
            lines: u64::from(lines),
            arrived_at: TimeRange::from_instant(now),
        });
    }

    /// Records that a broker lost about this many `lines` from the agent `sender`. Returns false if the caller must
    /// retry.
    pub async fn record_broker_loss(
        &self,
        sender: Arc<str>,
        lines: u64,
        accepted_at: TimeRange,
        now: WallTime,
    ) -> Result<bool, SpoolClosedError> {
        let loss = InputLoss { reason: DropReason::AtBroker, lines, arrived_at: accepted_at };
        let record_loss = move |spool: &mut Spool| {
            if !spool
                .store
                .space
                .try_reserve_space(&spool.store.db, SpoolWritePurpose::Bookkeeping)
            {
                return Ok(false);
            }
            spool.transact(|transaction| transaction.record_loss_for_origin(&loss, sender, now))?;
            Ok(true)
        };

        let is_recorded = self.run_job_with_recovery(record_loss).await?;
        Ok(is_recorded.unwrap_or(false))
    }

    /// Runs `work` on the spool between two transactions.
    pub async fn run_on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> T + Send + 'static,
    ) -> Result<T, SpoolClosedError> {
        self.run_job_with_recovery(|spool| Ok(work(spool)))
            .await?
            .ok_or(SpoolClosedError)
    }

    /// Reads from the spool between two transactions. If the file turns out to be corrupt, the spool thread
    /// replaces it, and the new file is read.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        self.read_with_consistency(ReadConsistency::Exact, read).await
    }

    /// Like [`Self::read`], with the given `consistency`.
    pub async fn read_with_consistency<T: Send + 'static>(
        &self,
        consistency: ReadConsistency,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        loop {
            let read = read.clone();
            let attempt = self.try_run_with_consistency(consistency, move |spool| match read(spool) {
                // The spool thread handles corruption. All other errors go to the caller.
                Err(error @ SpoolError::Corrupt(_)) => Err(error),
                result => Ok(result),
            });

            // This loop terminates because the thread exits if the next file is also corrupt.
            if let Some(result) = attempt.await? {
                return Ok(result?);
            }
        }
    }

    /// Runs `work` between transactions. Returns `None` if it failed and the thread recovered, by freeing space on a
    /// full disk or replacing a corrupt file.
    async fn run_job_with_recovery<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<Option<T>, SpoolClosedError> {
        self.try_run_with_consistency(ReadConsistency::Exact, work).await
    }

    async fn try_run_with_consistency<T: Send + 'static>(
        &self,
        consistency: ReadConsistency,
        work: impl FnOnce(&mut Spool) -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<Option<T>, SpoolClosedError> {
        let (reply, response) = oneshot::channel();
        let job = Box::new(move |spool: &mut Spool| {
            // An error drops `reply`, which the caller sees as `None`.
            let output = work(spool)?;
            reply.send(output).ok();
            Ok(())
        });

        self.send_command(SpoolThreadCommand::RunJob(job, consistency))
            .await?;
        Ok(response.await.ok())
    }

    /// Writes to the outage list. Returns false if the caller must retry.
    pub async fn write_outages(&self, outages: Vec<Outage>) -> Result<bool, SpoolClosedError> {
        let is_written = self
            .run_job_with_recovery(move |spool| spool.write_outages(&outages))
            .await?;
        Ok(is_written.unwrap_or(false))
    }

    /// Runs spool maintenance. Call this about once per second.
    pub async fn tick(&self) -> Result<(), SpoolClosedError> {
        self.send_command(SpoolThreadCommand::Tick).await
    }

    /// Stops the thread after it has finished the work that was already sent.
    pub async fn request_close(&self) {
        // If this fails, the thread has already exited.
        self.send_command(SpoolThreadCommand::Close).await.ok();
    }

    /// Ends a lease of `link`. The spool thread writes the outcome together with the next lines.
    pub(super) fn end_lease(
        &self,
        link: LinkIndex,
        key: LeaseKey,
        outcome: DeliveryOutcome,
    ) -> Result<(), SpoolClosedError> {
        if self.commands.is_closed() {
            return Err(SpoolClosedError);
        }

        // If the lease has ended already, there is nothing to write.
        let Some(rows) = self.links.leases[link].end_lease(key) else {
            return Ok(());
        };
        let ack_count = self
            .pending
            .add_ack(FinishedLease { link: self.leases(link), rows, outcome });

        let is_commit_urgent = ack_count >= MAX_GROUP_ACKS
            || self.links.configs[link].rejects_duplicates
            || self.full_queues.borrow().is_any_full();
        if is_commit_urgent {
            self.wake_thread();
        }
        Ok(())
    }

    /// Wakes the spool thread, so that it reads the pending acks and the lease requests.
    pub(super) fn wake_thread(&self) {
        // If the inbox is full, the thread reads them anyway.
        drop(self.commands.try_send(SpoolThreadCommand::Wake));
    }

    /// Passes on a report from a reader of a broker queue. The next tick applies it to all links.
    pub fn submit_reader_ack_report(&self, acknowledgement: &ReaderAckReport) {
        self.shared_ack_state.lock().inbox.merge(acknowledgement);
    }

    /// Records that the messages of `run` come after all earlier messages of `link`.
    pub fn record_link_run_start(&self, link: LinkIndex, run: Epoch) {
        self.links.leases[link].unacked_summary.lock().condition.run = Some(run);
        self.shared_ack_state.lock().runs.insert(run);
    }

    /// Stops accepting the replies that name only `run`.
    pub fn forget_link_run(&self, run: Epoch) {
        self.shared_ack_state.lock().runs.remove(&run);
    }

    /// Whether `run` is a current or recent run of one of this spool's links.
    pub fn is_own_run(&self, run: Epoch) -> bool {
        self.shared_ack_state.lock().runs.contains(&run)
    }

    /// Records whether a reader of `link` is not replying. If so, a missing message is not proven to be lost.
    pub fn set_silent_reader(&self, link: LinkIndex, has_silent_reader: bool) {
        self.links.leases[link]
            .unacked_summary
            .lock()
            .condition
            .has_silent_reader = has_silent_reader;
    }

    /// Records the `mode` of `link`.
    pub fn set_link_mode(&self, link: LinkIndex, mode: LinkMode) {
        self.links.leases[link].unacked_summary.lock().condition.mode = mode;
    }

    /// Records whether the database of `link` stores each batch before confirming it, so that none needs to be held.
    pub fn set_hold_waived(&self, link: LinkIndex, is_waived: bool) {
        self.links.leases[link]
            .is_hold_waived
            .store(is_waived, Ordering::Relaxed);
    }

    /// Records whether the agent has stopped accepting metrics. If so, the spool needs no space for new ones.
    pub fn set_draining(&self, is_draining: bool) {
        self.shared_ack_state.lock().is_draining = is_draining;
    }

    /// The unacknowledged messages of `link`, as of the last tick.
    pub fn unacked_summary(&self, link: LinkIndex) -> UnackedSummary {
        self.links.leases[link].unacked_summary.lock().clone()
    }

    /// Whether `link` has a backlog besides its fresh batches.
    pub fn has_backlog(&self, link: LinkIndex) -> bool {
        self.links.leases[link].has_backlog()
    }

    /// Waits until `link` may have a backlog. Each tick wakes the links that have one. Only the link's backlog lane
    /// task may call this.
    pub async fn wait_for_backlog(&self, link: LinkIndex) {
        self.links.leases[link].wait_for_release(Lane::Backlog).await;
    }

    /// Records whether the next hop of `link` refuses the backlog connection. If so, the fresh connection also carries
    /// the backlog.
    pub fn set_backlog_lane_disconnected(&self, link: LinkIndex, is_disconnected: bool) {
        self.links.leases[link].set_backlog_lane_disconnected(is_disconnected);
    }

    /// Requests read-ahead in a lane of `link`. The receiver completes once a batch has become available in that lane,
    /// although a limit may have dropped the batch since.
    pub(super) fn request_read_ahead(
        &self,
        link: LinkIndex,
        lane: Lane,
    ) -> Result<oneshot::Receiver<()>, SpoolClosedError> {
        let (reply, response) = oneshot::channel();
        self.pending
            .lease_requests
            .lock()
            .push(ReadAheadRequest { link: self.leases(link), lane, reply });
        if self.commands.is_closed() {
            return Err(SpoolClosedError);
        }

        self.pending.lease_activity.notify_waiters();
        // Otherwise the next commit serves the request.
        if self.links.leases[link].has_leasable_batch(lane) {
            self.wake_thread();
        }
        Ok(response)
    }

    pub(super) fn leases(&self, link: LinkIndex) -> Arc<LinkLeases> {
        Arc::clone(&self.links.leases[link])
    }

    async fn send_command(&self, command: SpoolThreadCommand) -> Result<(), SpoolClosedError> {
        self.commands.send(command).await.map_err(|_| SpoolClosedError)
    }
}
