//! Decides when a reader whose sink is down or hung releases its messages, so that competing consumers can deliver them.
//!
//! Each release counts against the broker's redelivery limit. A subscription releases its messages at most once, and is renewed
//! only after the sink has accepted a batch. Until the reader has caught up, the same messages may be affected again,
//! so further releases back off exponentially.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::LinkWatch;

/// Messages are released this long after a sink has failed, unless another sink accepts some.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Messages are released once a connected sink has made no progress for this long. A Graphite pool needs up to 35 s
/// to fail over by itself.
pub(super) const HUNG_SINK_TIMEOUT: Duration = Duration::from_secs(45);
/// The interval between releases starts at one minute and doubles up to this limit.
pub(super) const MAX_RELEASE_INTERVAL: Duration = Duration::from_secs(3600);
const MIN_RELEASE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a connected sink is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A reader has caught up only if its sink has lasted this long, and no batch has been in flight for half as long.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(20);

/// The releases of one lane since it has last caught up.
#[derive(Default)]
pub(super) struct ReleaseSchedule {
    /// The earliest time for another release.
    next_allowed_at: Option<Instant>,
    interval: Duration,
}

impl ReleaseSchedule {
    pub(super) fn record_release(&mut self, now: Instant) {
        self.interval = (self.interval * 2).clamp(MIN_RELEASE_INTERVAL, MAX_RELEASE_INTERVAL);
        self.next_allowed_at = Some(now + self.interval);
    }

    /// When to release the messages if every sink has failed since `stuck_since`.
    pub(super) fn deadline_after_failure(&self, stuck_since: Instant) -> Instant {
        let deadline = stuck_since + RELEASE_TIMEOUT;
        match self.next_allowed_at {
            Some(allowed_at) => deadline.max(allowed_at),
            None => deadline,
        }
    }

    /// Watches a newly connected sink, and completes when a release is due. Resets the backoff if the sink catches up.
    pub(super) async fn wait_for_hung_sink(&mut self, watch: &LinkWatch) {
        let in_flight = watch.in_flight_tracker();
        let connected_at = Instant::now();
        let confirmed_before = watch.status().confirmed_batches;

        loop {
            sleep(CHECK_INTERVAL).await;

            let silence = in_flight.silence_duration().min(connected_at.elapsed());
            let usual_pause = in_flight.recovered_stall_duration();
            if in_flight.len_in_session() > 0 && self.is_due(silence, usual_pause, Instant::now()) {
                return;
            }

            let has_caught_up = self.next_allowed_at.is_some()
                && connected_at.elapsed() >= MIN_STABLE_DURATION
                && watch.status().confirmed_batches > confirmed_before
                && !in_flight.is_any_sink_full()
                && in_flight.oldest_age().is_none_or(|age| age < MIN_STABLE_DURATION / 2);
            if has_caught_up {
                *self = Self::default();
            }
        }
    }

    fn is_due(&self, silence: Duration, usual_pause: Duration, now: Instant) -> bool {
        match self.next_allowed_at {
            None => silence >= HUNG_SINK_TIMEOUT,
            // A database that works off a backlog with long pauses is slow, not hung.
            Some(allowed_at) => now >= allowed_at && silence >= HUNG_SINK_TIMEOUT + usual_pause,
        }
    }
}
