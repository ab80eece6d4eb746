//! Connects one run of a link to its acknowledgements: it paces the link's source, and tells its sink what to request.

use std::fmt;
use std::time::Duration;

use forwarder::sink::stomp::RequestAcks;
use forwarder::wire::AckRequest;
use forwarder::{Batch, Clock, Epoch, Lane, Lease, Receipt, Source, SourceEnd};
use spool::{LinkIndex, SpoolHandle};
use tokio::time::{Instant, timeout};

use super::window::POLL_INTERVAL;
use super::{Acks, Direction, LinkAcks};

/// A link in strict order has no backlog lane, so its batches count as backlog from this age.
const BACKLOG_AGE: Duration = Duration::from_secs(10);

/// A backlog that expects acknowledgements.
#[derive(Clone)]
pub(crate) struct AckedLink {
    pub(crate) acks: Acks,
    pub(crate) name: String,
    pub(crate) broker: String,
    pub(crate) spool: SpoolHandle,
    pub(crate) backlog: LinkIndex,
    pub(crate) clock: Clock,
}

impl fmt::Debug for AckedLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AckedLink").field(&self.name).finish()
    }
}

impl AckedLink {
    /// Call this before the first message of `run` is sent.
    pub(crate) fn start_run(&self, run: Epoch) {
        self.spool.start_run(self.backlog, run);
        self.with(|link| {
            *link =
                LinkAcks { readers: std::mem::take(&mut link.readers), run: Some(run), ..LinkAcks::default() }
        });
    }

    /// Returns `None` if a reload has removed the link.
    fn with<T>(&self, change: impl FnOnce(&mut LinkAcks) -> T) -> Option<T> {
        self.acks.state.lock().links.get_mut(&self.name).map(change)
    }

    fn is_refused(&self) -> bool {
        let state = self.acks.state.lock();
        state
            .refusals
            .keys()
            .any(|(broker, direction)| *broker == self.broker && *direction == Direction::Receive)
    }

    /// Waits until more backlog may be sent. Cancel-safe.
    async fn wait_for_window(&self) {
        loop {
            let replied = self.acks.replied.notified();
            let is_draining = self.acks.state.lock().is_draining;
            let is_open = self.with(|link| link.window.is_open(Instant::now())).unwrap_or(true);
            if is_open
                || is_draining
                || self.is_refused()
                || self.spool.outstanding(self.backlog).is_near_limit
            {
                return;
            }
            timeout(POLL_INTERVAL, replied).await.ok();
        }
    }

    fn is_backlog(&self, batch: &Batch) -> bool {
        batch.lane() == Lane::Backlog || self.clock.now().since(batch.accepted().last) >= BACKLOG_AGE
    }
}

impl RequestAcks for AckedLink {
    /// Requests nothing while the reply queue cannot be read, because it would only fill up.
    fn request(&self) -> Option<AckRequest> {
        let is_urgent = self.with(|link| !link.window.is_empty()).filter(|_| !self.is_refused())?;
        Some(AckRequest { is_urgent, oldest: self.spool.outstanding(self.backlog).oldest })
    }

    fn heartbeats(&self, has_new_watermark: bool) -> Vec<Lane> {
        let unacknowledged = self.spool.outstanding(self.backlog).lanes;
        self.with(|link| link.heartbeats(has_new_watermark, unacknowledged)).unwrap_or_default()
    }
}

/// A source whose backlog is paced by the acknowledgements of `link`, if there is one.
pub(crate) struct AckPaced<'a, S> {
    pub(crate) source: S,
    pub(crate) link: Option<&'a AckedLink>,
}

impl<S: Source> Source for AckPaced<'_, S> {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        let Some(link) = self.link else { return self.source.lease().await };
        link.wait_for_window().await;
        let lease = self.source.lease().await?;
        if link.is_backlog(lease.batch()) {
            link.with(|it| it.window.unconfirmed += lease.batch().weight());
        }
        Ok(lease)
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceEnd> {
        let batch = lease.batch();
        if let Some((link, send_seq)) = self.link.filter(|link| link.is_backlog(batch)).zip(receipt.send_seq)
        {
            link.with(|it| {
                it.window.confirmed(send_seq.number, batch.lane(), batch.weight(), Instant::now())
            });
        }
        self.source.confirm(lease, receipt).await
    }

    fn next_hop_waits(&mut self, since: Option<Instant>) {
        // Nothing is in flight, so any remainder belongs to leases that were released or set aside.
        if let (Some(link), None) = (self.link, since) {
            link.with(|it| it.window.unconfirmed = 0);
        }
        self.source.next_hop_waits(since);
    }

    fn needs_receipts(&self) -> bool {
        self.source.needs_receipts()
    }

    fn back_off(&mut self, lease: Lease) {
        self.source.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        self.source.set_aside(lease, reason).await
    }

    async fn put_off(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        self.source.put_off(lease, reason).await
    }
}
