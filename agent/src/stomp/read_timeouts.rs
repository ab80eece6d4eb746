//! Heartbeat and frame timeouts for a client. Only time spent waiting for data counts, so backpressure from a full
//! spool never times a client out. The caller measures the time.

use std::time::Duration;

use super::refusal::Refusal;

/// The frame timeout restarts after this many bytes, so a large frame survives a slow network but a trickle times out.
const FRAME_STEP_BYTES: usize = 8 * 1024;

/// The timeouts of one client.
#[derive(Debug)]
pub(super) struct ReadTimeouts {
    /// The heartbeat timeout, or `None` if the client does not have to send heartbeats.
    silence_max: Option<Duration>,
    /// Time spent waiting since the last successful read.
    silent: Duration,
    frame_max: Duration,
    /// How long the session has waited for the rest of the current frame.
    frame_spent: Duration,
    /// Bytes received since the frame timeout was last reset.
    frame_bytes: usize,
}

impl ReadTimeouts {
    pub(super) fn new(frame_timeout: Duration) -> Self {
        Self {
            silence_max: None,
            silent: Duration::ZERO,
            frame_max: frame_timeout,
            frame_spent: Duration::ZERO,
            frame_bytes: 0,
        }
    }

    /// Expects a heartbeat from the client every `interval`. The timeout is 2.5 intervals, because the network may
    /// delay a heartbeat and ActiveMQ clients skip one (STOMP 1.2, "Heart-beating", recommends an error margin).
    pub(super) fn expect_beats(&mut self, interval: Duration) {
        self.silence_max = Some(interval * 5 / 2);
    }

    /// Returns the time left for the next read, and the error to send if it times out.
    pub(super) fn left(&self, mid_frame: bool) -> Option<(Duration, Refusal)> {
        let heartbeat =
            self.silence_max.map(|timeout| (timeout.saturating_sub(self.silent), Refusal::Silent(timeout)));
        if !mid_frame {
            return heartbeat;
        }

        // Both timeouts are running, so the one that expires first applies.
        let frame_time_left = self.frame_max.saturating_sub(self.frame_spent);
        match heartbeat {
            Some((time_left, error)) if time_left <= frame_time_left => Some((time_left, error)),
            _ => Some((frame_time_left, Refusal::FrameTime(self.frame_max))),
        }
    }

    /// Records time spent waiting for data, whether or not any arrived.
    pub(super) fn waited(&mut self, duration: Duration, mid_frame: bool) {
        self.silent += duration;
        if mid_frame {
            self.frame_spent += duration;
        }
    }

    /// How long the session has waited for data without getting any.
    pub(super) fn silent(&self) -> Duration {
        self.silent
    }

    /// Records a read of `bytes` and resets the heartbeat timeout.
    pub(super) fn heard(&mut self, bytes: usize) {
        self.silent = Duration::ZERO;

        self.frame_bytes += bytes;
        if self.frame_bytes >= FRAME_STEP_BYTES {
            self.frame_done();
        }
    }

    /// Resets the frame timeout.
    pub(super) fn frame_done(&mut self) {
        self.frame_spent = Duration::ZERO;
        self.frame_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn without_heartbeats_an_idle_client_never_times_out() {
        assert_eq!(ReadTimeouts::new(SECOND).left(false), None);
    }

    #[test]
    fn one_timeout_covers_all_reads_of_a_slow_frame() {
        let mut timeouts = ReadTimeouts::new(10 * SECOND);
        for time_left in (1..=10).rev() {
            assert_eq!(timeouts.left(true).map(|(time_left, _)| time_left), Some(time_left * SECOND));
            timeouts.waited(SECOND, true);
            timeouts.heard(1);
        }
        assert_eq!(timeouts.left(true), Some((Duration::ZERO, Refusal::FrameTime(10 * SECOND))));

        timeouts.frame_done();
        assert_eq!(timeouts.left(true).map(|(time_left, _)| time_left), Some(10 * SECOND));
    }

    #[test]
    fn heartbeats_may_be_late_but_not_missing() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        timeouts.expect_beats(10 * SECOND);
        let heartbeat_timeout = Some((25 * SECOND, Refusal::Silent(25 * SECOND)));
        assert_eq!(timeouts.left(false), heartbeat_timeout);
        assert_eq!(timeouts.left(true), heartbeat_timeout, "the shorter timeout counts");

        timeouts.waited(5 * SECOND, false);
        assert_eq!(timeouts.left(false).map(|(time_left, _)| time_left), Some(20 * SECOND));

        timeouts.heard(1);
        assert_eq!(timeouts.left(false), heartbeat_timeout);
    }

    #[test]
    fn a_large_frame_passes_a_slow_path() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        for _ in 0..1000 {
            timeouts.waited(SECOND, true);
            timeouts.heard(500);
            assert!(timeouts.left(true).is_some_and(|(time_left, _)| !time_left.is_zero()));
        }
    }
}
