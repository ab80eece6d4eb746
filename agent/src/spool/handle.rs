//! The way to the spool thread for all other tasks. A [`SpoolHandle`] sends it commands. Acks and lease
//! requests wait in lists that the thread reads.

mod change;
pub(super) mod commit;
pub(super) mod full_queues;
mod pending;
pub(super) mod prefetch;
pub(super) mod source;
pub(super) mod subscribers;
mod thread;

use std::sync::Arc;
use std::time::Duration;

use forwarder::batch::BATCH_RAW_BYTES_MAX;
use forwarder::source::subscription::Numbers;
use forwarder::{Clock, Lane, LeaseKey, Period, Wall};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::metrics::Metrics;
use crate::spool::handle::full_queues::FullQueues;
pub(super) use crate::spool::handle::pending::InputLoss;
use crate::spool::handle::pending::{ACKS_ALONE_MAX, LeaseRequest, Pending};
pub use crate::spool::handle::thread::SpoolThread;
use crate::spool::leases::LinkLeases;
use crate::spool::seal::CompressorPool;
use crate::spool::{
    Commit, CommitError, Delivery, DropReason, LinkSet, Outage, PeerBatch, RawBatch, Sealed, Spool,
    SpoolConfig, SpoolError, Verdict,
};

/// Full batches that may be sealed and not committed yet. This bounds the memory between intake and disk.
const SLOTS: usize = 64;
/// So many small batches share the room of a full one.
const SHARES_OF_A_SLOT: usize = 16;
/// A link that takes nothing for this long is probably down.
const FLUSH_WAIT_MAX: Duration = Duration::from_millis(200);

/// Sends work to the spool thread. Cheap to clone. The thread ends once all clones are dropped, or after
/// [`SpoolHandle::close`].
///
/// A handle knows the links by the numbers that they had when it was made. It stays valid for all links that
/// a reload leaves running.
#[derive(Clone)]
pub struct SpoolHandle {
    commands: mpsc::Sender<Command>,
    slots: Arc<Semaphore>,
    full: watch::Receiver<FullQueues>,
    failures: watch::Receiver<()>,
    compressors: Arc<CompressorPool>,
    pending: Arc<Pending>,
    links: Arc<Links>,
}

/// The links of one configuration.
struct Links {
    /// By link.
    leases: Vec<Arc<LinkLeases>>,
    /// By link, whether its acks are written at once.
    urgent_acks: Vec<bool>,
    sets: Vec<LinkSet>,
}

impl Links {
    fn of(spool: &Spool) -> Arc<Self> {
        Arc::new(Self {
            leases: spool.links.iter().map(|link| Arc::clone(&link.leases)).collect(),
            urgent_acks: spool.config.links.iter().map(|link| link.refuses_repeats).collect(),
            sets: spool.config.link_sets.clone(),
        })
    }
}

/// Batches and acknowledgements that become durable together, or not at all.
#[derive(Debug, Default)]
pub struct Entry {
    /// Lines that this node took in.
    pub sealed: Vec<Sealed>,
    /// Batches from other nodes.
    pub peer_batches: Vec<PeerBatch>,
    /// Deliveries that subscribers have acknowledged.
    pub(super) ends: Vec<Delivery>,
    /// A message whose ACK waits for its record.
    pub(super) done: Option<Box<Numbers>>,
    /// Why it comes now.
    pub trigger: CommitTrigger,
}

impl From<Numbers> for Entry {
    fn from(done: Numbers) -> Self {
        Self { done: Some(Box::new(done)), ..Self::default() }
    }
}

/// Why an [`Entry`] is handed to the spool now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CommitTrigger {
    /// It has one sender, who waits, and who sends it again after a refusal.
    #[default]
    Request,
    /// A batch that all senders share is full, or one of them waits.
    Urgent,
    /// The time is over in which lines wait for others. The batches of other links and the pending acks share the commit.
    FlushInterval,
}

impl From<Vec<Sealed>> for Entry {
    fn from(sealed: Vec<Sealed>) -> Self {
        Self { sealed, ..Self::default() }
    }
}

impl From<Vec<PeerBatch>> for Entry {
    fn from(peer_batches: Vec<PeerBatch>) -> Self {
        Self { peer_batches, ..Self::default() }
    }
}

impl Entry {
    /// Adds deliveries that subscribers have acknowledged. Do not wait for anything between this call and
    /// [`SpoolHandle::append`]. From here on only the commit ends their leases, and only its failure gives
    /// the batches back.
    pub fn end(&mut self, deliveries: Vec<Delivery>) {
        self.ends.extend(deliveries.into_iter().filter_map(Delivery::acknowledge));
    }

    /// Every batch that the entry appends if none is a duplicate.
    fn all_sealed(&self) -> impl Iterator<Item = &Sealed> {
        self.sealed.iter().chain(self.peer_batches.iter().flat_map(PeerBatch::sealed))
    }

    /// Whether it has batches or numbers of another node that may wait for [`SpoolHandle::flush_group`].
    pub(crate) fn may_wait(&self) -> bool {
        self.done.as_ref().is_some_and(|done| done.label.is_unawaited)
            || self.sealed.is_empty() && self.appends() && self.all_sealed().all(|sealed| sealed.is_unawaited)
    }

    fn appends(&self) -> bool {
        self.all_sealed().next().is_some()
    }

    fn end_leases(self, committed: bool) {
        self.ends.into_iter().for_each(|end| end.settle(committed));
    }
}

/// The right to append one batch without waiting. A sealed batch has the lines of many senders, so a
/// cancelled task must not drop it half-way.
#[derive(Debug)]
pub struct Slot {
    uncommitted: Uncommitted,
    /// `None` if the spool thread has ended.
    place: Option<mpsc::OwnedPermit<Command>>,
}

/// Counts one batch that is not committed yet.
#[derive(Debug)]
struct Uncommitted(#[expect(dead_code, reason = "kept until the batch is committed")] OwnedSemaphorePermit);

/// Makes sure that the senders of a commit get a result. If it is dropped without one, it tells them that the
/// spool is closed, so that nobody waits for ever.
#[derive(Debug)]
struct CommitGuard(Arc<Commit>);

impl Drop for CommitGuard {
    fn drop(&mut self) {
        // This does nothing if there is a result already.
        self.0.settle(Err(CommitError::Failed(SpoolClosed.to_string())));
    }
}

/// The spool thread has ended, and the process is about to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the spool is closed")]
pub struct SpoolClosed;

/// Work on the spool between two transactions. Its error is treated like that of a transaction.
type Work = Box<dyn FnOnce(&mut Spool) -> Result<(), SpoolError> + Send>;

/// Which confirmations of the next hops a read sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConsistency {
    /// All of them. That may cost a commit.
    Exact,
    /// Those of the last moment may be missing. This is for reads that the node repeats by itself.
    Recent,
}

enum Command {
    Append {
        entry: Entry,
        owed: CommitGuard,
        uncommitted: Uncommitted,
    },
    /// Wakes the thread, because there are acks to write or a lease request can be answered.
    Nudge,
    /// Entries may not wait for others any longer.
    Flush,
    Work(Work, ReadConsistency),
    /// Time for the upkeep of the file.
    Tick,
    /// Take no further commands.
    Close,
}

impl SpoolHandle {
    /// Returns a handle for `spool`, and the worker to run on a thread of its own.
    pub fn new(spool: Spool, metrics: Arc<Metrics>, clock: Clock) -> (Self, SpoolThread) {
        let (commands, inbox) = mpsc::channel(SLOTS * SHARES_OF_A_SLOT);
        let (tell_full, full) = watch::channel(FullQueues::of(&spool));
        let (tell_failure, failures) = watch::channel(());
        let handle = Self {
            commands,
            slots: Arc::new(Semaphore::new(SLOTS * SHARES_OF_A_SLOT)),
            full,
            failures,
            compressors: Arc::default(),
            pending: Arc::default(),
            links: Links::of(&spool),
        };
        let worker = SpoolThread {
            spool,
            inbox,
            pending: Arc::clone(&handle.pending),
            left_over: Vec::new(),
            deferred: Vec::new(),
            has_slices: true,
            trickle_bytes: 0,
            committed_at: None,
            acked_at: None,
            full: tell_full,
            failures: tell_failure,
            metrics,
            clock,
        };
        (handle, worker)
    }

    /// Applies `config`, and returns a handle with the new numbers of the links. The links named in `running` keep their leases.
    /// Nobody may append meanwhile, or later append a batch that was sealed before. `None`: nothing has changed, because the
    /// disk is full or the file was corrupt.
    pub(crate) async fn reconfigure(
        &self,
        config: SpoolConfig,
        running: Vec<String>,
    ) -> Result<Option<Self>, SpoolClosed> {
        let links = self.attempt(move |spool| spool.reconfigure(config, &running).map(|()| Links::of(spool)));
        let Some(links) = links.await? else { return Ok(None) };
        // The thread tells the new queues before it answers the next command.
        self.inspect(|_| ()).await?;
        Ok(Some(Self { links, ..self.clone() }))
    }

    /// Waits until the spool takes metrics for a queue. Cancel-safe.
    pub async fn room(&self, queue: &str) {
        self.wait_until(|full| !full.has(queue)).await;
    }

    /// Waits until the spool takes metrics for any queue. Cancel-safe.
    pub async fn any_room(&self) {
        self.wait_until(|full| !full.all()).await;
    }

    async fn wait_until(&self, has_room: impl Fn(&FullQueues) -> bool) {
        // Each read of a listener asks, and nearly always there is room.
        if has_room(&self.full.borrow()) {
            return;
        }
        // Once the thread has ended, the spool takes nothing more. Wait until the process ends.
        if self.full.clone().wait_for(has_room).await.is_err() {
            std::future::pending().await
        }
    }

    /// The queues of the spool, and which of them are full now.
    pub fn full(&self) -> FullQueues {
        self.full.borrow().clone()
    }

    /// Changes each time lines could not be committed. It is closed once the spool thread has
    /// ended. It is for tasks that only want to learn of failures. A task that waits for a
    /// [`Commit`] learns of them there.
    pub fn failures(&self) -> watch::Receiver<()> {
        self.failures.clone()
    }

    /// Whether a link of set number `link_set` is behind: new batches wait, and it has not asked for them.
    pub fn is_behind(&self, link_set: usize) -> bool {
        let mut leases = self.links.sets[link_set].links.iter().map(|&link| &self.links.leases[link]);
        leases.any(|it| it.has_waiting(it.newest_lane()) && !self.pending.has_asked(it, it.newest_lane()))
    }

    /// Waits for the right to append one batch. Cancel-safe.
    pub async fn slot(&self) -> Slot {
        self.slot_for(BATCH_RAW_BYTES_MAX).await
    }

    /// Waits for the right to append one batch that weighs `bytes`. Cancel-safe.
    pub async fn slot_for(&self, bytes: usize) -> Slot {
        let shares = bytes.div_ceil(BATCH_RAW_BYTES_MAX / SHARES_OF_A_SLOT).clamp(1, SHARES_OF_A_SLOT);
        let shares = u32::try_from(shares).unwrap_or(u32::MAX);
        let Ok(uncommitted) = Arc::clone(&self.slots).acquire_many_owned(shares).await else {
            // The semaphore is never closed.
            return std::future::pending().await;
        };
        let place = self.commands.clone().reserve_owned().await.ok();
        Slot { uncommitted: Uncommitted(uncommitted), place }
    }

    /// Compresses a batch for a set of links.
    pub fn seal(&self, batch: RawBatch, link_set: usize) -> Sealed {
        self.compressors.seal(batch, link_set)
    }

    /// Appends `entry` in one transaction. `commit` is settled once that is durable or has failed.
    pub fn append(&self, entry: impl Into<Entry>, commit: Arc<Commit>, slot: Slot) {
        let Slot { uncommitted, place } = slot;
        let entry = entry.into();
        match place {
            Some(place) => {
                drop(place.send(Command::Append { entry, owed: CommitGuard(commit), uncommitted }))
            }
            None => drop(CommitGuard(commit)),
        }
    }

    /// Lets the spool commit the entries that wait for others.
    pub(crate) async fn flush_group(&self) {
        // If the thread has ended, their senders know it already.
        self.send(Command::Flush).await.ok();
    }

    /// Commits all entries, and gives the links without a backlog a moment to take their fresh batches.
    pub(crate) async fn flush(&self) -> Result<(), SpoolClosed> {
        self.inspect(|_| ()).await?;
        let end = Instant::now() + FLUSH_WAIT_MAX;
        let is_taking = |link: &Arc<LinkLeases>| link.has_more(Lane::Fresh) && !link.has_backlog();
        while self.links.leases.iter().any(is_taking) && Instant::now() < end {
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Counts `lines` that were lost without the knowledge of their sender. They came at `now`.
    /// The next tick writes them into the list of losses.
    pub fn lose(&self, reason: DropReason, lines: u32, now: Wall) {
        self.pending.add_loss(InputLoss { reason, lines: u64::from(lines), came_at: Period::at(now) });
    }

    /// Lists so many `messages` as lost at a broker. Returns false if that has to be tried again.
    pub(crate) async fn lose_at_broker(
        &self,
        messages: u64,
        accepted_at: Period,
        now: Wall,
    ) -> Result<bool, SpoolClosed> {
        let loss = InputLoss { reason: DropReason::AtBroker, lines: messages, came_at: accepted_at };
        let list = move |spool: &mut Spool| match spool.is_disk_full() {
            true => Ok(false),
            false => spool.transact(|transaction| transaction.lose_at(&loss, now)).map(|()| true),
        };
        Ok(self.attempt(list).await?.unwrap_or(false))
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
    ) -> Result<Result<T, SpoolError>, SpoolClosed> {
        self.read_at(ReadConsistency::Exact, read).await
    }

    /// Does the same as [`Self::read`], at a chosen `currency`.
    pub async fn read_at<T: Send + 'static>(
        &self,
        consistency: ReadConsistency,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<Result<T, SpoolError>, SpoolClosed> {
        loop {
            let read = read.clone();
            let read = self.attempt_at(consistency, move |spool| match read(spool) {
                Err(corrupt @ SpoolError::Corrupt(_)) => Err(corrupt),
                read => Ok(read),
            });
            // The thread ends if the next file is corrupt as well.
            if let Some(read) = read.await? {
                return Ok(read);
            }
        }
    }

    /// Runs `work` between two transactions. `None`: it has failed, and the thread has made room on a full disk or replaced a
    /// corrupt file.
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
        let (reply, answer) = oneshot::channel();
        let work = Box::new(move |spool: &mut Spool| work(spool).map(|done| drop(reply.send(done))));
        self.send(Command::Work(work, consistency)).await?;
        Ok(answer.await.ok())
    }

    /// Writes outages into the list. Returns false if that has to be tried again.
    pub async fn write_outages(&self, outages: Vec<Outage>) -> Result<bool, SpoolClosed> {
        Ok(self.attempt(move |spool| spool.write_outages(&outages)).await?.unwrap_or(false))
    }

    /// Lets the spool do the upkeep of its file. Call it about once a second.
    pub async fn tick(&self) -> Result<(), SpoolClosed> {
        self.send(Command::Tick).await
    }

    /// Lets the thread end once it has done the work that was sent before.
    pub async fn close(&self) {
        // If this fails, the thread has ended already.
        self.send(Command::Close).await.ok();
    }

    /// Ends a lease of link number `link`. The spool thread writes the verdict together with the next lines.
    pub(super) fn end_lease(&self, link: usize, key: LeaseKey, verdict: Verdict) -> Result<(), SpoolClosed> {
        if self.commands.is_closed() {
            return Err(SpoolClosed);
        }
        // If the lease has ended already, there is nothing to write.
        let Some(rows) = self.links.leases[link].end(key) else { return Ok(()) };
        let waiting = self.pending.add_ack((self.leases(link), rows, verdict));
        if waiting >= ACKS_ALONE_MAX || self.links.urgent_acks[link] || self.full.borrow().any() {
            self.nudge();
        }
        Ok(())
    }

    /// Wakes the spool thread, so that it reads the pending acks and the lease requests.
    pub(super) fn nudge(&self) {
        // If the inbox is full, the thread reads them anyway.
        drop(self.commands.try_send(Command::Nudge));
    }

    /// Whether link number `link` has a backlog besides its fresh batches.
    pub fn has_backlog(&self, link: usize) -> bool {
        self.links.leases[link].has_backlog()
    }

    /// Waits until link number `link` may have a backlog. Each tick wakes the links that have one. Only the task of its
    /// backlog lane may call this.
    pub async fn backlog_noticed(&self, link: usize) {
        self.links.leases[link].given_back(Lane::Backlog).await;
    }

    /// Notes whether the next hop of link number `link` refuses a connection for the backlog. Then the connection for
    /// fresh batches carries the backlog, too.
    pub fn strand_backlog(&self, link: usize, is_stranded: bool) {
        self.links.leases[link].strand_backlog(is_stranded);
    }

    /// Lets the spool read ahead in a lane of link number `link`. The answer comes once a batch has waited there.
    /// A limit may have dropped that batch meanwhile.
    pub(super) fn read_ahead(&self, link: usize, lane: Lane) -> Result<oneshot::Receiver<()>, SpoolClosed> {
        let (reply, answer) = oneshot::channel();
        self.pending.requests.lock().push(LeaseRequest { link: self.leases(link), lane, reply });
        if self.commands.is_closed() {
            return Err(SpoolClosed);
        }
        // Otherwise the next commit serves the request.
        if self.links.leases[link].has_waiting(lane) {
            self.nudge();
        }
        Ok(answer)
    }

    pub(super) fn leases(&self, link: usize) -> Arc<LinkLeases> {
        Arc::clone(&self.links.leases[link])
    }

    async fn send(&self, command: Command) -> Result<(), SpoolClosed> {
        self.commands.send(command).await.map_err(|_| SpoolClosed)
    }
}
