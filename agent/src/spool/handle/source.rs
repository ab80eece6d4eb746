//! Leases batches from the spool for the pump of one link.

use std::collections::VecDeque;
use std::sync::Arc;

use forwarder::{Lane, Lease, LeaseOwner, Receipt, Source, SourceEnd};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::spool::leases::{LinkLeases, key_of};
use crate::spool::{LeasedBatch, SpoolHandle, Verdict};

/// Raw bytes to read ahead at a time. The compressed batches take about a sixth of that in memory.
const READ_AHEAD_BYTES: usize = 2 * 1024 * 1024;
/// With fewer leases ready than this, the source requests more. The spool thread may be busy with an fsync.
const READY_MIN: usize = 16;

/// Leases the batches that wait in one lane of a link. Each lane has its own source.
pub struct SpoolSource {
    handle: SpoolHandle,
    link: usize,
    lane: Lane,
    leases: Arc<LinkLeases>,
    /// Leases that were read ahead. If the source is dropped, they are given back.
    ready: VecDeque<Lease>,
    /// The lease request that is not answered yet, and its lane. It is kept here, so that a cancelled wait loses
    /// nothing.
    asked: Option<(Lane, oneshot::Receiver<Vec<LeasedBatch>>)>,
}

impl SpoolSource {
    /// A source for a lane of link number `link`. A link in strict order has only the backlog lane.
    pub fn new(handle: SpoolHandle, link: usize, lane: Lane) -> Self {
        let leases = handle.leases(link);
        Self { handle, link, lane, leases, ready: VecDeque::new(), asked: None }
    }

    /// Requests more leases, unless a request is open already.
    fn request(&mut self) -> Result<(), SourceEnd> {
        let lane = self.leases.lane_to_lease(self.lane);
        if self.asked.as_ref().is_some_and(|(asked, _)| *asked != lane) {
            self.withdraw();
        }
        if self.asked.is_none() {
            self.leases.wake_rested();
            let answer = self.handle.lease(self.link, lane, READ_AHEAD_BYTES);
            self.asked = Some((lane, answer.map_err(|_| SourceEnd::Closed)?));
        }
        Ok(())
    }

    /// Withdraws the open request. Batches that were leased for it are given back.
    fn withdraw(&mut self) {
        let Some((_, mut asked)) = self.asked.take() else { return };
        // After `close`, the spool thread releases the batches that it leases for this request. The loop
        // releases those that have already arrived.
        asked.close();
        for leased in asked.try_recv().unwrap_or_default() {
            self.leases.release(key_of(leased.first));
        }
    }

    /// Waits for the answer to the open request. Returns early if a batch was given back or
    /// has rested. Cancel-safe.
    async fn receive(&mut self) {
        let Some((_, asked)) = &mut self.asked else { return };
        let next_rested = self.leases.wake_rested();
        self.leases.wake_blameless();
        let leased = tokio::select! {
            leased = asked => leased,
            () = self.leases.given_back(self.lane) => return self.handle.nudge(),
            () = sleep_until(next_rested.unwrap_or_else(Instant::now)), if next_rested.is_some() => return,
        };
        self.asked = None;
        // After an empty answer, the source requests again.
        for LeasedBatch { first, batch, .. } in leased.unwrap_or_default() {
            let owner: Arc<dyn LeaseOwner> = self.leases.clone();
            self.ready.push_back(Lease::new(key_of(first), batch, owner));
        }
    }

    fn end(&self, lease: Lease, verdict: Verdict) -> Result<(), SourceEnd> {
        self.handle.end_lease(self.link, lease.key(), verdict).map_err(|_| SourceEnd::Closed)?;
        lease.end();
        Ok(())
    }
}

impl Drop for SpoolSource {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Source for SpoolSource {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        loop {
            // In strict order, a batch that came back goes before those that were read ahead.
            if self.ready.front().is_some_and(|next| self.leases.has_earlier_in_order(next.key())) {
                self.withdraw();
                self.ready.clear();
            }
            // A request that is open before the next commit gets its batches without a read.
            if self.ready.len() < READY_MIN {
                self.request()?;
            }
            while let Some(lease) = self.ready.pop_front() {
                // A fresh batch that has waited here for too long goes on in the backlog lane.
                if !self.leases.has_grown_old(lease.key()) {
                    return Ok(lease);
                }
            }
            self.receive().await;
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceEnd> {
        debug_assert_eq!(lease.key(), receipt.key());
        self.end(lease, Verdict::Delivered)
    }

    fn rest(&mut self, lease: Lease) {
        self.leases.rest(lease.end());
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        self.end(lease, Verdict::SetAside(reason.to_owned()))
    }

    async fn put_off(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        let mut left = Vec::new();
        lease.batch().append_lines(&mut left).map_err(|error| SourceEnd::Lost(error.to_string()))?;
        self.end(lease, Verdict::TakenInPart { left: left.into(), reason: reason.to_owned() })
    }
}
