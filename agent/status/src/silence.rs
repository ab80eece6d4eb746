//! Answers "it is silent, but could this node have heard it?" for sites and for peers.

use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum advance of a timer per tick. A longer interval means that this node was suspended, and the messages in a
/// larger jump of queue time may have gone to a competing consumer.
const MAX_TIMER_STEP: Duration = Duration::from_secs(30);
/// Maximum time for which a silence is expected after an outage. It covers a reconnect and an acknowledgement.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(90);

/// The parts of the mesh that this node currently cannot read from or write to.
#[derive(Debug, Default)]
pub(crate) struct LocalOutages {
    /// The databases that this node cannot write to.
    pub(crate) databases: BTreeSet<String>,
    /// The brokers whose link is not up, and the agents whose link is paused.
    pub(crate) sources: BTreeSet<String>,
    /// Whether this agent rejects metrics, because it is draining or full.
    pub(crate) is_rejecting: bool,
}

impl LocalOutages {
    /// Whether this node would receive what the agent or broker `source` sends.
    pub(crate) fn can_hear(&self, source: &str) -> bool {
        !self.is_rejecting && !self.sources.contains(source)
    }
}

/// Measures for how long something has been silent while this node could have heard it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SilenceTimer {
    timeout: Duration,
    elapsed: Duration,
    remaining_recovery_time: Duration,
}

impl SilenceTimer {
    /// Starts a timer that has already run for `elapsed`. A start also ends an outage of this node.
    pub(crate) fn new(timeout: Duration, elapsed: Duration) -> Self {
        Self {
            timeout,
            elapsed: elapsed.min(timeout),
            remaining_recovery_time: MAX_RECOVERY_TIME,
        }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.elapsed
    }

    pub(crate) fn has_expired(self) -> bool {
        self.elapsed >= self.timeout
    }

    /// Whether this node has only just become able to hear again.
    pub(crate) fn is_recovering(self) -> bool {
        !self.remaining_recovery_time.is_zero()
    }

    /// Whether a `silence` of this length is partly due to outages of this node.
    pub(crate) fn excuses(self, silence: Duration) -> bool {
        !self.has_expired() && silence > self.elapsed + MAX_TIMER_STEP
    }

    /// Ends the silence.
    pub(crate) fn restart(&mut self) {
        self.elapsed = Duration::ZERO;
    }

    /// Records a silent `interval`.
    ///
    /// Unless this node `could_hear`, the timer runs backwards, which returns the time that it took to detect the outage.
    /// A restart of the timer would let brief reconnects hide a dead site forever.
    pub(crate) fn tick(&mut self, interval: Duration, could_hear: bool) {
        if could_hear {
            self.count_silence(interval, interval);
            return;
        }

        if !self.has_expired() {
            self.elapsed = self.elapsed.saturating_sub(interval);
        }
        self.extend_recovery(interval);
    }

    /// Records an `interval` in which this node could hear, but which proves only this much `silence`.
    pub(crate) fn count_silence(&mut self, interval: Duration, silence: Duration) {
        self.elapsed = self.timeout.min(self.elapsed + silence.min(MAX_TIMER_STEP));

        if interval > MAX_TIMER_STEP {
            self.extend_recovery(interval);
        } else {
            self.remaining_recovery_time = self.remaining_recovery_time.saturating_sub(interval);
        }
    }

    fn extend_recovery(&mut self, outage: Duration) {
        self.remaining_recovery_time = MAX_RECOVERY_TIME.min(self.remaining_recovery_time + outage);
    }
}
