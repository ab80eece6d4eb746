//! The loop that moves batches from a source to a sink for the duration of one session.
//!
//! The pump leases a batch, sends it, and confirms it when the receipt arrives. A batch that the next hop explicitly
//! rejects is set aside with the reason. A batch lost in transit is resent, after a retry backoff if it may have caused
//! the failure.
//!
//! The pump is generic over its source and sink, and does not open connections. It keeps as many batches in flight as
//! the sink has capacity for. After a loss, [`Blame`] may lower that limit.

mod blame;
mod flight;
#[cfg(test)]
pub(crate) mod model;
mod pace;
mod reconnect;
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
use crate::dial::Progress;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::sink::{Event, Sink, SinkEnd};
use crate::source::{Source, SourceEnd};
pub use blame::Blame;
use flight::Flight;
pub use pace::{Pace, Paced};
pub use reconnect::{Connect, keep_fetching, keep_pumping};
pub use retry::Retry;
use watch::SentBatch;
pub use watch::{LinkObserver, LinkState, LinkStatus, LinkWatch};

/// How long a stopping pump waits for outstanding receipts.
const GRACE: Duration = Duration::from_secs(10);
/// The grace period ends early if no receipt arrives for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Why a session ended. Unconfirmed batches are released when the source and the sink are dropped.
#[derive(Debug, thiserror::Error)]
pub enum End {
    /// A stop was requested. The pump waited for the batches in flight.
    #[error("stop requested")]
    Stopped,
    /// The source failed or was closed. If it was closed, the pump waited for the batches in flight.
    #[error(transparent)]
    Source(#[from] SourceEnd),
    /// The sink failed, or the pump abandoned it because it rejects every batch.
    #[error(transparent)]
    Sink(#[from] SinkEnd),
}

impl Fault for End {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Stopped => LinkFault::default(),
            Self::Source(end) => end.fault(),
            Self::Sink(end) => end.fault(),
        }
    }
}

/// Moves batches from `source` to `sink` until either closes or `stop` is cancelled.
pub async fn pump<S: Source, K: Sink>(
    source: &mut S,
    sink: &mut K,
    poison_detector: &mut Blame,
    watch: &LinkWatch,
    stop: &CancellationToken,
) -> End {
    poison_detector.session_began();
    let flight = watch.flight();
    sink.report_to(Progress::new(move || flight.answered()));
    watch.show_failed(sink.failed_endpoints());

    let closing = stop.child_token();
    let mut session = Session {
        source,
        sink,
        blame: poison_detector,
        watch,
        closing: closing.clone(),
        flight: watch.flight(),
    };
    let grace_period = async {
        closing.cancelled().await;
        drop(timeout(GRACE, silence(watch)).await);
    };
    let end = tokio::select! {
        biased;
        Err(end) = session.carry() => end,
        () = grace_period => End::Stopped,
    };

    // Stop throttling the backlog lane on behalf of this session's batches.
    session.source.next_hop_waits(None);

    match end {
        // Without a stop request, only a closed source cancels `closing`.
        End::Stopped if !stop.is_cancelled() => End::Source(SourceEnd::Closed),
        End::Sink(end) => {
            session.ended(&end);
            End::Sink(end)
        }
        end => end,
    }
}

/// Completes once the next hop has confirmed nothing for [`SILENCE_MAX`].
async fn silence(watch: &LinkWatch) {
    loop {
        let confirmed_before = watch.status().confirmed_batches;
        sleep(SILENCE_MAX).await;
        if watch.status().confirmed_batches == confirmed_before {
            return;
        }
    }
}

/// The state of the pump for the lifetime of one sink.
struct Session<'a, S, K> {
    source: &'a mut S,
    sink: &'a mut K,
    blame: &'a mut Blame,
    watch: &'a LinkWatch,
    /// Cancelled once no more batches may be leased, because a stop was requested or the source is closed.
    closing: CancellationToken,
    flight: Flight,
}

impl<S, K> Drop for Session<'_, S, K> {
    fn drop(&mut self) {
        self.flight.end_session();
    }
}

impl<S: Source, K: Sink> Session<'_, S, K> {
    async fn carry(&mut self) -> Result<Infallible, End> {
        loop {
            self.step().await?;
            self.source.next_hop_waits(self.sink.waits_since());
        }
    }

    /// Sends one batch or handles one sink event.
    async fn step(&mut self) -> Result<(), End> {
        let is_closing = self.closing.is_cancelled();
        if is_closing {
            if self.flight.len_of_lane() == 0 {
                return Err(End::Stopped);
            }
            self.sink.hurry();
        }

        let is_below_limit = self.flight.len_of_lane() < self.blame.together_max();
        let has_capacity = self.sink.has_room();
        self.flight.note_sink(!has_capacity, self.sink.usual_pause());
        let may_send = !is_closing && is_below_limit && has_capacity;

        // Ready batches take priority over sink events, so that the sink can coalesce writes.
        if may_send && let Some(lease_result) = self.source.lease().now_or_never() {
            return self.send(lease_result).await;
        }

        if !is_below_limit || self.source.needs_receipts() {
            self.sink.hurry();
        }

        tokio::select! {
            biased;
            event = self.sink.event() => self.handle(event?).await,
            () = self.closing.cancelled(), if !is_closing => Ok(()),
            lease_result = self.source.lease(), if may_send => self.send(lease_result).await,
        }
    }

    async fn handle(&mut self, event: Event) -> Result<(), End> {
        match event {
            Event::Confirmed(lease, receipt) => self.confirm(lease, receipt).await?,
            Event::Refused(lease, reason) => self.set_aside(lease, &reason).await?,
            Event::PutOff { lease, reason, taken_lines: accepted_lines } => {
                self.put_off(lease, &reason, accepted_lines).await?
            }
            Event::Lost { leases, may_be_at_fault } => self.lose(leases, may_be_at_fault),
            Event::Room => {}
        }
        Ok(())
    }

    async fn send(&mut self, lease_result: Result<Lease, SourceEnd>) -> Result<(), End> {
        if matches!(lease_result, Err(SourceEnd::Closed)) {
            self.closing.cancel();
            return Ok(());
        }

        let lease = lease_result?;
        let key = lease.key();
        self.flight.insert(key);
        self.blame.sent(key);

        if let Err(end) = self.sink.send(lease).await {
            self.flight.remove(&key);
            return Err(end.into());
        }
        Ok(())
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), End> {
        let key = lease.key();
        let batch = SentBatch::of(lease.batch());
        let sent_at = self.flight.remove(&key);
        self.watch.left_out(lease.left_out);

        self.source.confirm(lease, receipt).await?;
        self.has_taken(key, &batch, sent_at);
        Ok(())
    }

    /// Records that the next hop accepted lines from a batch sent at `sent_at`.
    fn has_taken(&mut self, key: LeaseKey, batch: &SentBatch, sent_at: Option<Instant>) {
        let latency = sent_at.map_or(Duration::ZERO, |sent_at| sent_at.elapsed());
        self.blame.confirmed(key);
        self.watch.confirmed(batch, latency);
    }

    async fn put_off(&mut self, lease: Lease, reason: &str, accepted_lines: u64) -> Result<(), End> {
        let mut accepted_batch = SentBatch::of(lease.batch());
        accepted_batch.lines = accepted_lines;
        let key = lease.key();
        let sent_at = self.flight.remove(&key);

        self.source.put_off(lease, reason).await?;
        if accepted_lines > 0 {
            self.has_taken(key, &accepted_batch, sent_at);
        }
        self.watch.set_aside(reason);
        Ok(())
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), End> {
        self.flight.remove(&lease.key());

        let may_set_aside = self.blame.refused_by_name(lease.key());
        if !may_set_aside {
            self.source.back_off(lease);
            let text = format!("the next hop is rejecting every batch; last reason: {reason}");
            return Err(SinkEnd::Error(text, FaultKind::Other).into());
        }

        self.source.set_aside(lease, reason).await?;
        self.watch.set_aside(reason);
        Ok(())
    }

    /// Releases the leases for resending. A batch that was sent alone and may have caused the loss enters retry backoff
    /// instead.
    fn lose(&mut self, leases: Vec<Lease>, may_be_at_fault: bool) {
        let keys: Vec<_> = leases.iter().map(Lease::key).collect();
        for key in &keys {
            self.flight.remove(key);
        }

        if may_be_at_fault {
            let needs_backoff = self.blame.lost(&keys);
            if needs_backoff {
                self.back_off_suspects(leases);
                return;
            }
        }

        // Dropping the leases returns the batches to the source.
        tracing::debug!(link = self.watch.name(), batches = leases.len(), "resending lost batches");
    }

    /// Like [`Self::lose`], for the unconfirmed leases of a failed sink.
    fn ended(&mut self, end: &SinkEnd) {
        let leases = self.sink.take_unconfirmed();
        let keys: Vec<_> = leases.iter().map(Lease::key).collect();

        let needs_backoff = self.blame.session_ended(end, &keys, self.flight.len_of_lane());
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
