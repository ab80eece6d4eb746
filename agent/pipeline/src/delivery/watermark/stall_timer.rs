//! Measures for how long a site has made no progress while this node could have observed it.

use std::time::Duration;

/// This leaves time for one scrape and one rule evaluation within five minutes of an outage.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum advance of the timer per update. A longer interval means that this node was suspended, and the messages in a
/// larger jump of queue time may have gone to a competing consumer.
const MAX_TIMER_STEP: Duration = Duration::from_secs(30);
/// Maximum time for which a late site is expected after an outage. It covers a reconnect and an acknowledgement.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(90);

/// The stall timer of one site.
#[derive(Debug, Clone, Copy)]
pub(super) struct StallTimer {
    elapsed: Duration,
    remaining_recovery_time: Duration,
}

impl StallTimer {
    /// Resumes a timer at startup, which also ends an outage of this node.
    pub(super) fn resume(elapsed: Duration) -> Self {
        Self {
            elapsed: elapsed.min(STALL_TIMEOUT),
            remaining_recovery_time: MAX_RECOVERY_TIME,
        }
    }

    pub(super) fn elapsed(self) -> Duration {
        self.elapsed
    }

    pub(super) fn has_expired(self) -> bool {
        self.elapsed >= STALL_TIMEOUT
    }

    /// Whether this node has only just become able to observe the site again.
    pub(super) fn is_recovering(self) -> bool {
        !self.remaining_recovery_time.is_zero()
    }

    /// Records progress.
    pub(super) fn restart(&mut self) {
        self.elapsed = Duration::ZERO;
    }

    /// Records an `interval` in which the site was observable, and which showed this much `silence`.
    pub(super) fn count_observed(&mut self, interval: Duration, silence: Duration) {
        self.elapsed = STALL_TIMEOUT.min(self.elapsed + silence.min(MAX_TIMER_STEP));

        if interval > MAX_TIMER_STEP {
            self.extend_recovery(interval);
        } else {
            self.remaining_recovery_time = self.remaining_recovery_time.saturating_sub(interval);
        }
    }

    /// Records an `interval` in which this node had an outage.
    ///
    /// The timer runs backwards, which returns the time that it took to detect the outage. A restart of the timer would
    /// let brief reconnects hide a dead site forever.
    pub(super) fn count_outage(&mut self, interval: Duration) {
        if !self.has_expired() {
            self.elapsed = self.elapsed.saturating_sub(interval);
        }
        self.extend_recovery(interval);
    }

    fn extend_recovery(&mut self, outage: Duration) {
        self.remaining_recovery_time = MAX_RECOVERY_TIME.min(self.remaining_recovery_time + outage);
    }
}
