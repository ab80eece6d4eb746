//! Accepts lines that must be committed together or not at all.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::WallTime;
use line::{LineSenderIdentity, ValidatedLines};
use spool::{CommitError, CommitTrigger, ReadConsistency, SealedBatch, SpoolWriteRequest};
use tokio::sync::RwLockReadGuard;
use tokio::time::Instant;

use super::{
    CommitWaiter, Intake, IntakeRejections, IntakeRoutes, LineRoutingOutcome, SubscriberAcks,
    UNROUTED_LINK_SET,
};
use crate::ingest::open_batch::{OpenBatch, UnbatchedLines};

/// The batches of a large transaction keep this much of their content uncompressed too, for a link that sends them at once.
const MAX_UNCOMPRESSED_BYTES: usize = 1024 * 1024;
/// A transaction stays in memory until its commit, and then needs its size twice on disk, for the write-ahead log. It may
/// take this many bytes, and the spool's limit divided by this.
const MAX_STORED_BYTES: u64 = 32 * 1024 * 1024;
const SPOOL_LIMIT_DIVISOR: u64 = 8;
/// Every spool can take a transaction of this size.
const SMALL_STORED_BYTES: u64 = 1024 * 1024;

/// Collects lines for one commit. It holds the routing lock, so its owner must not wait for a client.
pub struct IntakeTransaction<'a> {
    intake: &'a Intake,
    from: &'a LineSenderIdentity,
    routes: Arc<IntakeRoutes>,
    /// Aggregates judge all points by this time, so that they are all on time or all late.
    began_at: WallTime,
    /// The batch that is being filled, by link set.
    open_batches: BTreeMap<usize, OpenBatch>,
    sealed_batches: Vec<SealedBatch>,
    uncompressed_budget_bytes: usize,
    rejections: IntakeRejections,
    _routing: RwLockReadGuard<'a, ()>,
}

impl Intake {
    /// Starts a transaction. Like [`Intake::accept_without_backpressure`], it does not wait for free space.
    pub async fn begin_transaction<'a>(&'a self, from: &'a LineSenderIdentity) -> IntakeTransaction<'a> {
        let routing = self.0.routing_lock.read().await;
        IntakeTransaction {
            intake: self,
            from,
            routes: self.routes(),
            began_at: self.wall_time(),
            open_batches: BTreeMap::new(),
            sealed_batches: Vec::new(),
            uncompressed_budget_bytes: MAX_UNCOMPRESSED_BYTES,
            rejections: IntakeRejections::default(),
            _routing: routing,
        }
    }

    /// Commits all lines of a STOMP transaction and its `acks` atomically. `lines_by_queue` has one entry per queue in
    /// `queues`.
    pub async fn accept_transaction(
        &self,
        from: &LineSenderIdentity,
        queues: &[String],
        lines_by_queue: &mut [ValidatedLines],
        acks: SubscriberAcks,
    ) -> CommitWaiter {
        let mut transaction = self.begin_transaction(from).await;
        for (queue, lines) in queues.iter().zip(lines_by_queue) {
            if let Err(error) = transaction.add_lines(queue, lines) {
                return CommitWaiter::from_error(error);
            }
        }

        // The transaction must not overtake earlier lines.
        for shared_batch in &transaction.routes.shared_batches {
            self.flush_open_batch(shared_batch).await;
        }
        transaction.commit(CommitTrigger::Request, acks).await
    }
}

impl IntakeTransaction<'_> {
    /// Adds all `lines`, both valid and rejected, and clears them.
    pub fn add_lines(&mut self, queue: &str, lines: &mut ValidatedLines) -> Result<(), CommitError> {
        if lines.is_empty() {
            return Ok(());
        }

        let Self { intake, from, .. } = *self;
        let LineRoutingOutcome { groups, points, invalidated_count, rejections } = intake.filter_and_route(
            from,
            &self.routes.router,
            intake.queue_index(queue)?,
            lines,
            self.began_at,
        );
        self.rejections += rejections;

        for group in groups {
            let mut incoming = UnbatchedLines::new(&group, from.input);
            while !incoming.lines.is_empty() {
                let batch = self.open_batches.entry(group.link_set).or_default();
                batch.add_lines(&mut incoming, Instant::now(), intake.wall_time());
                if !incoming.lines.is_empty() {
                    self.seal_open_batch(group.link_set);
                }
            }
        }
        if let Some(points) = points.filter(|points| !points.is_empty()) {
            let batch = self.open_batches.entry(UNROUTED_LINK_SET).or_default();
            batch.add_points(points, Instant::now());
            if batch.is_full() {
                self.seal_open_batch(UNROUTED_LINK_SET);
            }
        }

        self.sealed_batches
            .extend(intake.count_and_seal_dead_letters(from, invalidated_count, lines));
        lines.clear();
        Ok(())
    }

    /// Fails if the transaction has grown too large for the memory or for the spool.
    pub async fn check_size(&self) -> Result<(), CommitError> {
        let stored_bytes: u64 = self.sealed_batches.iter().map(SealedBatch::stored_bytes).sum();
        if stored_bytes <= SMALL_STORED_BYTES {
            return Ok(());
        }

        let spool_limit_bytes = self
            .intake
            .spool()
            .read_with_consistency(ReadConsistency::Recent, |spool| Ok(spool.limit_bytes()))
            .await
            .map_err(|error| CommitError::Failed(error.to_string()))?;
        let limit_bytes = MAX_STORED_BYTES.min(spool_limit_bytes / SPOOL_LIMIT_DIVISOR);
        if stored_bytes > limit_bytes {
            return Err(CommitError::TooLarge(limit_bytes));
        }
        Ok(())
    }

    /// Leaves the transaction to the next group commit, unless the caller expedites it.
    pub async fn commit_unhurried(self) -> CommitWaiter {
        self.commit(CommitTrigger::Full(Instant::now()), Vec::new()).await
    }

    async fn commit(mut self, trigger: CommitTrigger, acks: SubscriberAcks) -> CommitWaiter {
        while let Some(&link_set) = self.open_batches.keys().next() {
            self.seal_open_batch(link_set);
        }
        for batch in &mut self.sealed_batches {
            batch.is_unawaited = trigger != CommitTrigger::Request;
        }

        let mut request = SpoolWriteRequest::from(self.sealed_batches);
        request.trigger = trigger;
        let mut pending = self.intake.append_with_acks(request, acks).await;
        pending.rejections = self.rejections;
        pending
    }

    fn seal_open_batch(&mut self, link_set: usize) {
        if let Some(batch) = self.open_batches.remove(&link_set) {
            let mut sealed = batch.seal(link_set);
            sealed.keep_uncompressed_if_fits(&mut self.uncompressed_budget_bytes);
            self.sealed_batches.push(sealed);
        }
    }
}
