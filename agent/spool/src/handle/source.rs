//! Leases batches from the spool for the pump of one link.

use std::sync::Arc;

use forwarder::pace::{CatchUpPacer, Traffic};
use forwarder::{Batch, Lane, Lease, LeaseKey, LeaseOwner, Receipt, Source, SourceError};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep_until};

use crate::backlog::LinkLeases;
use crate::backlog::read_ahead::ReadyBatch;
use crate::ids::LinkIndex;
use crate::tables::losses::InputLoss;
use crate::{DeliveryOutcome, DropReason, LinkMode, SpoolHandle};

/// Leases the batches that are queued in one lane of a link. Each lane has its own source.
pub struct SpoolSource {
    handle: SpoolHandle,
    link: LinkIndex,
    lane: Lane,
    leases: Arc<LinkLeases>,
    /// Storing the outstanding request here makes waiting cancel-safe.
    read_ahead: Option<PendingReadAhead>,
}

/// A lease request that the spool thread has not served yet.
struct PendingReadAhead {
    lane: Lane,
    response: oneshot::Receiver<()>,
}

impl SpoolSource {
    /// Creates a source for a lane of `link`. A link in strict order has only the backlog lane. Cancels all retry
    /// backoffs, because an operator who resumes a link has usually fixed something.
    pub fn new(handle: SpoolHandle, link: LinkIndex, lane: Lane) -> Self {
        let leases = handle.leases(link);
        leases.end_all_backoffs();
        Self { handle, link, lane, leases, read_ahead: None }
    }

    /// Lets `pacer` delay the backlog and the replays of the link.
    #[must_use]
    pub fn with_pacer(self, pacer: CatchUpPacer) -> Self {
        *self.leases.pacer.lock() = pacer;
        self
    }

    fn start_lease(&self, key: LeaseKey, mut batch: Batch, traffic: Traffic) -> Lease {
        let pace = self
            .leases
            .pacer
            .lock()
            .charge_batch(traffic, batch.lane(), batch.line_count());
        if let Some(origin) = &mut batch.origin {
            origin.pace = Some(pace);
        }

        let owner: Arc<dyn LeaseOwner> = self.leases.clone();
        let mut lease = Lease::new(key, batch, owner);
        lease.is_retry = self.leases.is_set_aside_retry(key);
        lease.has_backlog_behind = self.lane == Lane::Backlog && self.leases.has_unsent(Lane::Backlog);
        lease
    }

    /// Requests more batches if few are ready and no request is outstanding.
    fn request_read_ahead(&mut self) -> Result<(), SourceError> {
        let lane = self.leases.lane_to_lease(self.lane);

        // Forget a request that is complete, or that is for another lane.
        if let Some(request) = &mut self.read_ahead {
            let is_complete = request.response.try_recv() != Err(TryRecvError::Empty);
            if is_complete || request.lane != lane {
                self.read_ahead = None;
            }
        }

        if self.read_ahead.is_none() && self.leases.needs_read_ahead(lane) {
            self.leases.end_expired_backoffs();
            let response = self
                .handle
                .request_read_ahead(self.link, lane)
                .map_err(|_| SourceError::Closed)?;
            self.read_ahead = Some(PendingReadAhead { lane, response });
        }
        Ok(())
    }

    /// Waits for the outstanding request. Returns early if a lease is released or a backoff expires. Cancel-safe.
    async fn wait_for_batches(&mut self) {
        let Some(request) = &mut self.read_ahead else { return };

        let backoff_end = self.leases.end_expired_backoffs();
        self.leases.end_backoff_of_non_suspect();

        tokio::select! {
            biased;
            _ = &mut request.response => self.read_ahead = None,
            () = self.leases.wait_for_release(self.lane) => self.handle.wake_thread(),
            () = sleep_until(backoff_end.unwrap_or_else(Instant::now)), if backoff_end.is_some() => {}
        }
    }

    fn end_lease(&self, lease: Lease, outcome: DeliveryOutcome) -> Result<(), SourceError> {
        self.handle
            .end_lease(self.link, lease.key(), outcome)
            .map_err(|_| SourceError::Closed)?;
        lease.end_without_release();
        Ok(())
    }
}

impl Source for SpoolSource {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        loop {
            // A request made before the next commit gets its batches without a disk read.
            self.request_read_ahead()?;

            match self.leases.take_ready(self.lane) {
                Some(ReadyBatch::Taken(key, batch, traffic)) => {
                    return Ok(self.start_lease(key, batch, traffic));
                }
                Some(ReadyBatch::PausedUntil(time)) => sleep_until(time).await,
                None => self.wait_for_batches().await,
            }
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        debug_assert_eq!(lease.key(), receipt.key());

        let config = &self.handle.links.configs[self.link];
        if !config.leads_only_to_graphite {
            self.handle.pending.add_loss(InputLoss {
                reason: DropReason::SentAsText,
                lines: lease.omitted.histograms + lease.omitted.long_samples,
                arrived_at: lease.batch().accepted_time_range(),
            });
        }

        if let Some(queue) = &config.broker_queue
            && let Some(send_seq) = receipt.send_seq
        {
            let lane = lease.batch().lane();
            let mode = self.leases.unacked_summary.lock().condition.mode;
            if config.awaits_acks && mode == LinkMode::EndToEnd {
                return self.end_lease(lease, DeliveryOutcome::Retained(send_seq, lane));
            }

            self.handle
                .pending
                .send_seqs
                .lock()
                .push((Arc::clone(queue), send_seq));
        }

        self.end_lease(lease, DeliveryOutcome::Delivered)
    }

    /// The tail of a backlog needs its receipt immediately. A low-volume stream waits for more lines to share a
    /// receipt.
    fn is_blocked_on_receipts(&self) -> bool {
        self.lane != self.leases.lane_for_new_batches() && !self.leases.has_unsent(self.lane)
    }

    fn back_off(&mut self, lease: Lease) {
        self.leases.back_off(lease.end_without_release());
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.end_lease(lease, DeliveryOutcome::SetAside(reason.to_owned()))
    }

    async fn defer_remainder(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        let mut rejected_lines = Vec::new();
        lease
            .batch()
            .append_content(&mut rejected_lines)
            .map_err(|error| SourceError::Failed(error.to_string()))?;

        self.end_lease(
            lease,
            DeliveryOutcome::PartiallyAccepted {
                rejected_lines: rejected_lines.into(),
                reason: reason.to_owned(),
            },
        )
    }

    fn set_waiting_since(&mut self, _: Option<Instant>) {}
}
