//! The interface between the spool thread and all other tasks. A [`SpoolHandle`] sends commands to the thread. Acks and
//! lease requests are queued in separate lists that the thread reads.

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
use std::time::Duration;

use forwarder::batch::BATCH_RAW_BYTES_MAX;
use forwarder::{Clock, Epoch, Lane, LeaseKey, Period, Wall};
use line::Input;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::commit_policy::{GROUP_ACKS_MAX, OpenLines};
use crate::handle::full_queues::FullQueues;
use crate::handle::group::Group;
use crate::handle::pending::{Ack, LeaseRequest, Pending};
use crate::handle::write_request::{CommitGuard, MemoryPermit, QueuedWrite};
use crate::ids::LinkIndex;
use crate::leases::LinkLeases;
use crate::retention::SharedRetention;
use crate::space::budget::Purpose;
use crate::tables::losses::InputLoss;
use crate::{
    Acknowledgement, Commit, CommitError, DropReason, LinkConfig, LinkSet, Outage, Outstanding, Report,
    Spool, SpoolClosed, SpoolConfig, SpoolError, SpoolReadError, Verdict,
};

pub use crate::handle::thread::SpoolThread;
pub use crate::handle::write_request::{CommitTrigger, Entry, Slot};

/// Maximum number of full batches that are sealed but not yet committed. This bounds the memory between ingest and
/// disk.
const SLOTS: usize = 64;
/// A full batch takes this many semaphore permits, so that as many small batches fit in its place.
const SHARES_OF_A_SLOT: usize = 16;
const BYTES_PER_PERMIT: usize = BATCH_RAW_BYTES_MAX / SHARES_OF_A_SLOT;

/// A link that leases nothing for this long is probably down.
const FLUSH_WAIT_MAX: Duration = Duration::from_millis(200);
/// How often a flush checks whether the links have leased their batches.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends work to the spool thread. Cheap to clone. The thread exits when all clones are dropped, or after
/// [`SpoolHandle::close`].
///
/// A handle uses the link indices from when it was created. It stays valid for all links that a reload leaves running.
#[derive(Clone)]
pub struct SpoolHandle {
    commands: mpsc::Sender<Command>,
    slots: Arc<Semaphore>,
    full: watch::Receiver<FullQueues>,
    failures: watch::Receiver<()>,
    pending: Arc<Pending>,
    links: Arc<Links>,
    retention: Arc<Mutex<SharedRetention>>,
    /// Locked during a change, because the spool has only one replay pin.
    changing: Arc<tokio::sync::Mutex<()>>,
}

/// Counts what the spool thread commits. It must not block. `()` counts nothing.
pub trait CommitObserver: Send + Sync + 'static {
    /// A commit took this long.
    fn committed(&self, _seconds: f64) {}
    /// A batch with this many lines per [`Input`] is now durable.
    fn accepted(&self, _lines: &[u32; Input::ALL.len()]) {}
    /// A batch from this node was a duplicate.
    fn duplicate(&self, _origin: &str) {}
}

impl CommitObserver for () {}

/// The links of one configuration.
struct Links {
    /// Indexed by link.
    leases: Vec<Arc<LinkLeases>>,
    /// Indexed by link.
    configs: Vec<LinkConfig>,
    sets: Vec<LinkSet>,
}

impl Links {
    fn of(spool: &Spool) -> Arc<Self> {
        Arc::new(Self {
            leases: spool.links.iter().map(|link| Arc::clone(&link.leases)).collect(),
            configs: spool.config.links.clone(),
            sets: spool.config.link_sets.clone(),
        })
    }
}

/// Work to run on the spool between transactions. Its errors are handled like transaction errors.
type Work = Box<dyn FnOnce(&mut Spool) -> Result<(), SpoolError> + Send>;

/// Which next-hop confirmations a read must see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConsistency {
    /// All confirmations. This may cost a commit.
    Exact,
    /// The latest confirmations may be missing. Intended for the node's own periodic reads.
    Recent,
}

/// A message to the spool thread.
enum Command {
    /// Adds a write to the next group commit.
    Append(QueuedWrite, MemoryPermit),
    /// Wakes the thread to write acks or serve a lease request.
    Nudge,
    /// Reports that a sender has started to wait for a batch in the group.
    Hurry,
    /// Runs a closure between two transactions.
    Work(Work, ReadConsistency),
    /// Runs periodic maintenance.
    Tick,
    /// Stops accepting commands.
    Close,
}

impl SpoolHandle {
    /// Returns a handle for `spool`, and the worker to run on a dedicated thread.
    pub fn new(spool: Spool, metrics: Arc<impl CommitObserver>, clock: Clock) -> (Self, SpoolThread) {
        // Uncommitted batches must fit into the headroom below the limit.
        let has_little_headroom = spool.budget.limits.margin_bytes() < (SLOTS * BATCH_RAW_BYTES_MAX) as u64;
        let max_batches = if has_little_headroom { SLOTS / 2 } else { SLOTS };

        let (commands, inbox) = mpsc::channel(SLOTS * SHARES_OF_A_SLOT);
        let (full_queues_sender, full_queues) = watch::channel(FullQueues::of(&spool));
        let (failure_sender, failures) = watch::channel(());

        let handle = Self {
            commands,
            slots: Arc::new(Semaphore::new(max_batches * SHARES_OF_A_SLOT)),
            full: full_queues,
            failures,
            pending: Arc::default(),
            links: Links::of(&spool),
            retention: Arc::clone(&spool.in_memory.retention.shared),
            changing: Arc::default(),
        };

        let worker = SpoolThread {
            spool,
            inbox,
            pending: Arc::clone(&handle.pending),
            group: Group::default(),
            has_slices: true,
            acked_at: None,
            full: full_queues_sender,
            failures: failure_sender,
            metrics,
            clock,
        };
        (handle, worker)
    }

    /// Writes `request` in one transaction, and returns once it is durable.
    ///
    /// A batch that several senders share must survive the cancellation of one of them. For that, get a permit from
    /// [`Self::slot`] first, and then call [`Self::append`].
    pub async fn write(&self, request: impl Into<Entry>) -> Result<(), CommitError> {
        let permit = self.slot().await;
        let commit = Arc::<Commit>::default();
        self.append(request, Arc::clone(&commit), permit);

        commit.settled().await
    }

    /// Returns the current backlogs, counters and space usage.
    pub async fn report(&self) -> Result<Report, SpoolReadError> {
        self.read(|spool| spool.report()).await
    }

    /// Applies `config` and returns a handle with the new link indices. The links named in `running` keep their leases.
    /// Callers must not append during the call, or append a previously sealed batch after it. Returns `None` and
    /// changes nothing if the disk is full or the file was corrupt.
    pub async fn reconfigure(
        &self,
        config: SpoolConfig,
        running: Vec<String>,
    ) -> Result<Option<Self>, SpoolClosed> {
        let apply_config = move |spool: &mut Spool| {
            spool.reconfigure(config, &running)?;
            Ok(Links::of(spool))
        };
        let Some(links) = self.attempt(apply_config).await? else { return Ok(None) };

        // The thread publishes the new queues before it responds to the next command.
        self.inspect(|_| ()).await?;
        Ok(Some(Self { links, ..self.clone() }))
    }

    /// Waits until the spool accepts metrics for `queue`. Cancel-safe.
    pub async fn room(&self, queue: &str) {
        self.wait_until(|full_queues| !full_queues.has(queue)).await;
    }

    /// Waits until the spool accepts metrics for at least one queue. Cancel-safe.
    pub async fn any_room(&self) {
        self.wait_until(|full_queues| !full_queues.all()).await;
    }

    async fn wait_until(&self, has_capacity: impl Fn(&FullQueues) -> bool) {
        // Fast path: listeners call this on every read, and there is nearly always space.
        if has_capacity(&self.full.borrow()) {
            return;
        }

        // Once the thread has exited, the spool accepts nothing more. Wait for the process to exit.
        if self.full.clone().wait_for(has_capacity).await.is_err() {
            std::future::pending().await
        }
    }

    /// The queues of the spool, and which of them are full now.
    pub fn full(&self) -> FullQueues {
        self.full.borrow().clone()
    }

    /// Signals each failure to commit lines, and closes when the spool thread exits. A task that waits for a [`Commit`]
    /// gets the failure from there and does not need this channel.
    pub fn failures(&self) -> watch::Receiver<()> {
        self.failures.clone()
    }

    /// Whether a link in set `link_set` is behind: new batches are waiting, and the link has not requested them.
    pub fn is_behind(&self, link_set: usize) -> bool {
        self.links.sets[link_set].links.iter().any(|&link| {
            let leases = &self.links.leases[link];
            let lane = leases.newest_lane();
            leases.has_waiting(lane) && !self.pending.has_asked(leases, lane)
        })
    }

    /// Waits until [`Self::is_behind`] is false. Cancel-safe.
    pub async fn caught_up(&self, link_set: usize) {
        loop {
            // Subscribe before the check, so that no notification is missed.
            let lease_activity = self.pending.leasing.notified();
            if !self.is_behind(link_set) {
                return;
            }
            lease_activity.await;
        }
    }

    /// Waits for a permit to append one batch. Cancel-safe.
    pub async fn slot(&self) -> Slot {
        self.slot_for(BATCH_RAW_BYTES_MAX).await
    }

    /// Waits for a permit to append one batch of weight `bytes`. Cancel-safe.
    pub async fn slot_for(&self, bytes: usize) -> Slot {
        let permit_count = bytes.div_ceil(BYTES_PER_PERMIT).clamp(1, SHARES_OF_A_SLOT);
        let permit_count = u32::try_from(permit_count).unwrap_or(u32::MAX);
        let Ok(permits) = Arc::clone(&self.slots).acquire_many_owned(permit_count).await else {
            // The semaphore is never closed.
            return std::future::pending().await;
        };

        let inbox = self.commands.clone().reserve_owned().await.ok();
        Slot { memory: MemoryPermit(permits), inbox }
    }

    /// Appends `request` in one transaction. `commit` is settled once the transaction is durable or has failed.
    pub fn append(&self, request: impl Into<Entry>, commit: Arc<Commit>, permit: Slot) {
        let Slot { memory, inbox } = permit;
        let request = request.into();

        if matches!(request.trigger, CommitTrigger::Full(_)) {
            // A sender may start to wait after its batch has filled up.
            let commands = self.commands.downgrade();
            commit.on_hurry(move || {
                if let Some(commands) = commands.upgrade() {
                    commands.try_send(Command::Hurry).ok();
                }
            });
        }

        // If the thread has exited, dropping the guard reports that to the senders.
        let guard = CommitGuard(commit);
        if let Some(inbox) = inbox {
            inbox.send(Command::Append(QueuedWrite::new(request, guard), memory));
        }
    }

    /// Applies the `commit_interval` setting.
    pub fn set_commit_interval(&self, commit_interval: Option<Duration>) {
        self.pending.policy.lock().commit_interval = commit_interval;
    }

    /// When the commit policy wants an open batch to be sealed and appended.
    pub fn seal_at(&self, lines: OpenLines) -> Instant {
        self.pending.policy.lock().seal_at(lines, Instant::now())
    }

    /// Commits all write requests, then waits briefly for links without a backlog to lease their fresh batches.
    pub async fn flush(&self) -> Result<(), SpoolClosed> {
        // The thread commits everything before it runs the closure.
        self.inspect(|_| ()).await?;

        let deadline = Instant::now() + FLUSH_WAIT_MAX;
        let will_lease_soon = |link: &Arc<LinkLeases>| link.has_more(Lane::Fresh) && !link.has_backlog();
        while self.links.leases.iter().any(will_lease_soon) && Instant::now() < deadline {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Counts `lines` that arrived at `now` and were lost without their sender knowing. The next tick adds them to the
    /// loss list.
    pub fn lose(&self, reason: DropReason, lines: u32, now: Wall) {
        self.pending.add_loss(InputLoss { reason, lines: u64::from(lines), came_at: Period::at(now) });
    }

    /// Records that a broker lost about this many `lines` from the agent `sender`. Returns false if the caller must retry.
    pub async fn lose_at_broker(
        &self,
        sender: Arc<str>,
        lines: u64,
        accepted_at: Period,
        now: Wall,
    ) -> Result<bool, SpoolClosed> {
        let loss = InputLoss { reason: DropReason::AtBroker, lines, came_at: accepted_at };
        let record_loss = move |spool: &mut Spool| {
            if !spool.may_write(Purpose::Bookkeeping) {
                return Ok(false);
            }
            spool.transact(|transaction| transaction.lose_at(&loss, sender, now))?;
            Ok(true)
        };

        let is_recorded = self.attempt(record_loss).await?;
        Ok(is_recorded.unwrap_or(false))
    }

    /// Runs `work` on the spool between two transactions.
    pub async fn inspect<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> T + Send + 'static,
    ) -> Result<T, SpoolClosed> {
        self.attempt(|spool| Ok(work(spool))).await?.ok_or(SpoolClosed)
    }

    /// Reads from the spool between two transactions. If the file turns out to be corrupt, the spool thread
    /// replaces it, and the new file is read.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        self.read_at(ReadConsistency::Exact, read).await
    }

    /// Like [`Self::read`], with the given `consistency`.
    pub async fn read_at<T: Send + 'static>(
        &self,
        consistency: ReadConsistency,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        loop {
            let read = read.clone();
            let attempt = self.attempt_at(consistency, move |spool| match read(spool) {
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
    async fn attempt<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Spool) -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<Option<T>, SpoolClosed> {
        self.attempt_at(ReadConsistency::Exact, work).await
    }

    async fn attempt_at<T: Send + 'static>(
        &self,
        consistency: ReadConsistency,
        work: impl FnOnce(&mut Spool) -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<Option<T>, SpoolClosed> {
        let (reply, response) = oneshot::channel();
        let job = Box::new(move |spool: &mut Spool| {
            // An error drops `reply`, which the caller sees as `None`.
            let output = work(spool)?;
            reply.send(output).ok();
            Ok(())
        });

        self.send(Command::Work(job, consistency)).await?;
        Ok(response.await.ok())
    }

    /// Writes to the outage list. Returns false if the caller must retry.
    pub async fn write_outages(&self, outages: Vec<Outage>) -> Result<bool, SpoolClosed> {
        let is_written = self.attempt(move |spool| spool.write_outages(&outages)).await?;
        Ok(is_written.unwrap_or(false))
    }

    /// Runs spool maintenance. Call this about once per second.
    pub async fn tick(&self) -> Result<(), SpoolClosed> {
        self.send(Command::Tick).await
    }

    /// Stops the thread after it has finished the work that was already sent.
    pub async fn close(&self) {
        // If this fails, the thread has already exited.
        self.send(Command::Close).await.ok();
    }

    /// Ends a lease of `link`. The spool thread writes the outcome together with the next lines.
    pub(super) fn end_lease(
        &self,
        link: LinkIndex,
        key: LeaseKey,
        outcome: Verdict,
    ) -> Result<(), SpoolClosed> {
        if self.commands.is_closed() {
            return Err(SpoolClosed);
        }

        // If the lease has ended already, there is nothing to write.
        let Some(rows) = self.links.leases[link].end(key) else { return Ok(()) };
        let ack_count = self.pending.add_ack(Ack { link: self.leases(link), rows, outcome });

        let is_commit_urgent = ack_count >= GROUP_ACKS_MAX
            || self.links.configs[link].refuses_repeats
            || self.full.borrow().any();
        if is_commit_urgent {
            self.nudge();
        }
        Ok(())
    }

    /// Wakes the spool thread, so that it reads the pending acks and the lease requests.
    pub(super) fn nudge(&self) {
        // If the inbox is full, the thread reads them anyway.
        drop(self.commands.try_send(Command::Nudge));
    }

    /// Passes on a report from a reader of a broker queue. The next tick applies it to all links.
    pub fn acknowledge(&self, acknowledgement: &Acknowledgement) {
        self.retention.lock().inbox.merge(acknowledgement);
    }

    /// Records that the messages of `run` come after all earlier messages of `link`.
    pub fn start_run(&self, link: LinkIndex, run: Epoch) {
        self.links.leases[link].outstanding.lock().run = Some(run);
        self.retention.lock().runs.insert(run);
    }

    /// Whether `run` is a current or recent run of one of this spool's links.
    pub fn is_own_run(&self, run: Epoch) -> bool {
        self.retention.lock().runs.contains(&run)
    }

    /// Records whether a reader of `link` is not replying. If so, a missing message is not proven to be lost.
    pub fn set_silent_reader(&self, link: LinkIndex, has_silent_reader: bool) {
        self.links.leases[link].outstanding.lock().has_silent_reader = has_silent_reader;
    }

    /// Records whether the agent has stopped accepting metrics. If so, the spool needs no space for new ones.
    pub fn set_draining(&self, is_draining: bool) {
        self.retention.lock().is_draining = is_draining;
    }

    /// The unacknowledged messages of `link`, as of the last tick.
    pub fn outstanding(&self, link: LinkIndex) -> Outstanding {
        self.links.leases[link].outstanding.lock().clone()
    }

    /// Whether `link` has a backlog besides its fresh batches.
    pub fn has_backlog(&self, link: LinkIndex) -> bool {
        self.links.leases[link].has_backlog()
    }

    /// Waits until `link` may have a backlog. Each tick wakes the links that have one. Only the link's backlog lane
    /// task may call this.
    pub async fn backlog_noticed(&self, link: LinkIndex) {
        self.links.leases[link].given_back(Lane::Backlog).await;
    }

    /// Records whether the next hop of `link` refuses the backlog connection. If so, the fresh connection also carries
    /// the backlog.
    pub fn strand_backlog(&self, link: LinkIndex, is_disconnected: bool) {
        self.links.leases[link].strand_backlog(is_disconnected);
    }

    /// Requests read-ahead in a lane of `link`. The receiver completes once a batch has become available in that lane,
    /// although a limit may have dropped the batch since.
    pub(super) fn read_ahead(
        &self,
        link: LinkIndex,
        lane: Lane,
    ) -> Result<oneshot::Receiver<()>, SpoolClosed> {
        let (reply, response) = oneshot::channel();
        self.pending.requests.lock().push(LeaseRequest { link: self.leases(link), lane, reply });
        if self.commands.is_closed() {
            return Err(SpoolClosed);
        }

        self.pending.leasing.notify_waiters();
        // Otherwise the next commit serves the request.
        if self.links.leases[link].has_waiting(lane) {
            self.nudge();
        }
        Ok(response)
    }

    pub(super) fn leases(&self, link: LinkIndex) -> Arc<LinkLeases> {
        Arc::clone(&self.links.leases[link])
    }

    async fn send(&self, command: Command) -> Result<(), SpoolClosed> {
        self.commands.send(command).await.map_err(|_| SpoolClosed)
    }
}
