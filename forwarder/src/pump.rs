//! The loop that moves batches from a source to a sink for the duration of one session.
//!
//! The pump leases a batch, sends it, and confirms it when the receipt arrives. A batch that the next hop explicitly
//! rejects is set aside with the reason. A batch lost in transit is resent, after a retry backoff if it may have caused
//! the failure.
//!
//! The pump is generic over its source and sink, and does not open connections. It keeps as many batches in flight as
//! the sink has capacity for. After a loss, [`PoisonDetector`] may lower that limit.

mod in_flight;
#[cfg(test)]
pub(crate) mod mocks;
mod pacer;
mod poison_detector;
mod reconnect;
mod release;
mod retry;
#[cfg(test)]
mod tests;
mod watch;

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::batch::{Lease, LeaseKey, Receipt};
use crate::connect::SendProgressCallback;
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::sink::{Sink, SinkError, SinkEvent};
use crate::source::{Source, SourceError};
use in_flight::InFlightBatchTracker;
pub use pacer::{LinkPacer, PacedSource};
pub use poison_detector::PoisonDetector;
pub use reconnect::{Connect, consume_with_reconnect, pump_with_reconnect};
pub use retry::ReconnectBackoff;
use watch::SentBatchSummary;
pub use watch::{LATE_AGE, LinkObserver, LinkState, LinkStatus, LinkWatch};

/// How long a stopping pump waits for outstanding receipts.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The grace period ends early if no receipt arrives for this long. A hung next hop would otherwise delay every
/// restart by the whole period.
const STOP_RECEIPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a session ended. Unconfirmed batches are released when the source and the sink are dropped.
#[derive(Debug, thiserror::Error)]
pub enum PumpExit {
    /// A stop was requested. The pump waited for the batches in flight.
    #[error("stop requested")]
    Stopped,
    /// The source failed or was closed. If it was closed, the pump waited for the batches in flight.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The sink failed, or the pump abandoned it because it rejects every batch.
    #[error(transparent)]
    Sink(#[from] SinkError),
}

impl ClassifyLinkError for PumpExit {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Stopped => LinkErrorCause::default(),
            Self::Source(end) => end.classify(),
            Self::Sink(end) => end.classify(),
        }
    }
}

/// Moves batches from `source` to `sink` until either closes or `stop` is cancelled.
pub async fn pump<S: Source, K: Sink>(
    source: &mut S,
    sink: &mut K,
    poison_detector: &mut PoisonDetector,
    watch: &LinkWatch,
    stop: &CancellationToken,
) -> PumpExit {
    poison_detector.on_session_started();
    let flight = watch.in_flight_tracker();
    sink.report_progress_to(SendProgressCallback::new(move || flight.reset_silence()));

    let closing = stop.child_token();
    let mut session = PumpSession {
        source,
        sink,
        poison_detector,
        watch,
        closing: closing.clone(),
        in_flight: watch.in_flight_tracker(),
    };
    let grace_period = async {
        closing.cancelled().await;
        drop(timeout(STOP_GRACE_PERIOD, wait_until_receipts_stall(watch)).await);
    };
    let end = tokio::select! {
        biased;
        Err(end) = session.run() => end,
        () = grace_period => PumpExit::Stopped,
    };

    // Stop throttling the backlog lane on behalf of this session's batches.
    session.source.set_waiting_since(None);

    match end {
        // Without a stop request, only a closed source cancels `closing`.
        PumpExit::Stopped if !stop.is_cancelled() => PumpExit::Source(SourceError::Closed),
        PumpExit::Sink(end) => {
            session.on_sink_failed(&end);
            PumpExit::Sink(end)
        }
        end => end,
    }
}

/// Completes once the next hop has confirmed nothing for [`STOP_RECEIPT_TIMEOUT`].
async fn wait_until_receipts_stall(watch: &LinkWatch) {
    loop {
        let confirmed_before = watch.status().confirmed_batches;
        sleep(STOP_RECEIPT_TIMEOUT).await;
        if watch.status().confirmed_batches == confirmed_before {
            return;
        }
    }
}

/// The state of the pump for the lifetime of one sink.
struct PumpSession<'a, S, K> {
    source: &'a mut S,
    sink: &'a mut K,
    poison_detector: &'a mut PoisonDetector,
    watch: &'a LinkWatch,
    /// Cancelled once no new message may be started, because a stop was requested or the source is closed.
    closing: CancellationToken,
    in_flight: InFlightBatchTracker,
}

impl<S, K> Drop for PumpSession<'_, S, K> {
    fn drop(&mut self) {
        self.in_flight.end_session();
    }
}

impl<S: Source, K: Sink> PumpSession<'_, S, K> {
    async fn run(&mut self) -> Result<Infallible, PumpExit> {
        loop {
            self.send_or_handle_event().await?;
            self.source.set_waiting_since(self.sink.waiting_since());
        }
    }

    /// Sends one batch or handles one sink event.
    async fn send_or_handle_event(&mut self) -> Result<(), PumpExit> {
        let is_closing = self.closing.is_cancelled();
        let may_lease = !is_closing || self.source.has_partly_leased_message();
        if !may_lease && self.in_flight.len_in_session() == 0 {
            return Err(PumpExit::Stopped);
        }

        let is_below_limit = self.in_flight.len_in_session() < self.poison_detector.max_in_flight();
        let has_capacity = self.sink.has_capacity();
        self.in_flight
            .record_sink_state(!has_capacity, self.sink.recovered_stall_duration());
        let may_send = may_lease && is_below_limit && has_capacity;

        // Ready batches take priority over sink events, so that the sink can coalesce writes.
        if may_send && let Some(lease_result) = self.source.lease().now_or_never() {
            return self.send(lease_result).await;
        }

        if is_closing || !is_below_limit || self.source.is_blocked_on_receipts() {
            self.sink.request_receipts();
        }

        tokio::select! {
            biased;
            event = self.sink.next_event() => self.on_sink_event(event?).await,
            () = self.closing.cancelled(), if !is_closing => Ok(()),
            lease_result = self.source.lease(), if may_send => self.send(lease_result).await,
        }
    }

    async fn on_sink_event(&mut self, event: SinkEvent) -> Result<(), PumpExit> {
        match event {
            SinkEvent::Confirmed(lease, receipt) => self.on_confirmed(lease, receipt).await?,
            SinkEvent::Rejected(lease, reason) => self.set_aside_or_end_session(lease, &reason).await?,
            SinkEvent::PartiallyAccepted { lease, reason, accepted_lines } => {
                self.on_partially_accepted(lease, &reason, accepted_lines).await?
            }
            SinkEvent::Lost { leases, may_be_poison } => self.on_lost(leases, may_be_poison),
            SinkEvent::CapacityAvailable => {}
            SinkEvent::ProbeSent => self.watch.on_probe_sent(),
            SinkEvent::ProbeConfirmed => self.watch.on_probe_confirmed(),
        }
        Ok(())
    }

    async fn send(&mut self, lease_result: Result<Lease, SourceError>) -> Result<(), PumpExit> {
        if matches!(lease_result, Err(SourceError::Closed)) {
            self.closing.cancel();
            return Ok(());
        }

        let lease = lease_result?;
        let key = lease.key();
        self.in_flight.insert(key);
        self.poison_detector.on_sent(key);

        if let Err(end) = self.sink.send(lease).await {
            self.in_flight.remove(&key);
            return Err(end.into());
        }
        Ok(())
    }

    async fn on_confirmed(&mut self, lease: Lease, receipt: Receipt) -> Result<(), PumpExit> {
        let key = lease.key();
        let batch = SentBatchSummary::from_batch(lease.batch());
        let sent_at = self.in_flight.remove(&key);
        self.watch.record_omitted_data(lease.omitted);

        match self.source.confirm(lease, receipt).await {
            // The next hop has recovered after a release. Collecting its other receipts avoids duplicates.
            Err(SourceError::Closed) => self.closing.cancel(),
            result => result?,
        }
        self.watch.record_site_outcome(&batch, 0);
        self.record_accepted(key, &batch, sent_at);
        Ok(())
    }

    /// Records that the next hop accepted lines from a batch sent at `sent_at`.
    fn record_accepted(&mut self, key: LeaseKey, batch: &SentBatchSummary, sent_at: Option<Instant>) {
        let latency = sent_at.map_or(Duration::ZERO, |sent_at| sent_at.elapsed());
        self.poison_detector.on_confirmed(key);
        self.watch.on_confirmed(batch, latency);
    }

    async fn on_partially_accepted(
        &mut self,
        lease: Lease,
        reason: &str,
        accepted_lines: u64,
    ) -> Result<(), PumpExit> {
        let mut accepted_batch = SentBatchSummary::from_batch(lease.batch());
        accepted_batch.lines = accepted_lines;
        let key = lease.key();
        let sent_at = self.in_flight.remove(&key);

        self.watch
            .record_site_outcome(&accepted_batch, lease.batch().line_count());
        self.source.defer_remainder(lease, reason).await?;
        if accepted_lines > 0 {
            self.record_accepted(key, &accepted_batch, sent_at);
        }
        self.watch.on_set_aside(reason);
        Ok(())
    }

    async fn set_aside_or_end_session(&mut self, lease: Lease, reason: &str) -> Result<(), PumpExit> {
        self.in_flight.remove(&lease.key());

        let may_set_aside = self.poison_detector.try_blame_rejected_batch(lease.key());
        if !may_set_aside {
            self.source.back_off(lease);
            let text = format!("the next hop is rejecting every batch; last reason: {reason}");
            return Err(SinkError::Upstream(text, LinkErrorKind::Other).into());
        }

        self.source.set_aside(lease, reason).await?;
        self.watch.on_set_aside(reason);
        Ok(())
    }

    /// Releases the leases for resending. A batch that was sent alone and may have caused the loss enters retry backoff
    /// instead.
    fn on_lost(&mut self, leases: Vec<Lease>, may_be_poison: bool) {
        let keys: Vec<_> = leases.iter().map(Lease::key).collect();
        for key in &keys {
            self.in_flight.remove(key);
        }

        if may_be_poison {
            let needs_backoff = self.poison_detector.record_loss_and_check_backoff(&keys);
            if needs_backoff {
                self.back_off_suspects(leases);
                return;
            }
        }

        // Dropping the leases returns the batches to the source.
        tracing::debug!(link = self.watch.name(), batches = leases.len(), "resending lost batches");
    }

    /// Like [`Self::on_lost`], for the unconfirmed leases of a failed sink.
    fn on_sink_failed(&mut self, end: &SinkError) {
        let leases = self.sink.take_unconfirmed();
        let keys: Vec<_> = leases.iter().map(Lease::key).collect();

        let needs_backoff = self.poison_detector.record_failure_and_check_backoff(
            end,
            &keys,
            self.in_flight.len_in_session(),
        );
        if needs_backoff {
            self.back_off_suspects(leases);
        }
    }

    fn back_off_suspects(&mut self, leases: Vec<Lease>) {
        for lease in leases {
            tracing::debug!(
                link = self.watch.name(),
                batch = lease.key().0,
                "a suspected poison batch enters retry backoff"
            );
            self.source.back_off(lease);
        }
    }
}
