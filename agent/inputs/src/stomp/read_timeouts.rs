//! Heartbeat and frame timeouts for a client. Only time spent waiting for data counts, so backpressure from a full
//! spool never times a client out. The caller measures the time.

use std::time::Duration;

use super::error::StompSessionRejection;

/// The frame timeout restarts after this many bytes, so a large frame survives a slow network but a trickle times out.
const FRAME_TIMEOUT_RESET_BYTES: usize = 8 * 1024;

/// The timeouts of one client.
#[derive(Debug)]
pub(super) struct ReadTimeouts {
    /// The heartbeat timeout, or `None` if the client does not have to send heartbeats.
    heartbeat_timeout: Option<Duration>,
    /// Time spent waiting since the last successful read.
    idle_time: Duration,
    frame_timeout: Duration,
    /// How long the session has waited for the rest of the current frame.
    frame_wait_time: Duration,
    /// Bytes received since the frame timeout was last reset.
    frame_bytes: usize,
}

impl ReadTimeouts {
    pub(super) fn new(frame_timeout: Duration) -> Self {
        Self {
            heartbeat_timeout: None,
            idle_time: Duration::ZERO,
            frame_timeout,
            frame_wait_time: Duration::ZERO,
            frame_bytes: 0,
        }
    }

    /// Expects a heartbeat from the client every `interval`. The timeout is 2.5 intervals, because the network may
    /// delay a heartbeat and ActiveMQ clients skip one (STOMP 1.2, "Heart-beating", recommends an error margin).
    pub(super) fn expect_heartbeats(&mut self, interval: Duration) {
        self.heartbeat_timeout = Some(interval * 5 / 2);
    }

    /// Returns the time left for the next read, and the error to send if it times out.
    pub(super) fn next_timeout(&self, mid_frame: bool) -> Option<(Duration, StompSessionRejection)> {
        let heartbeat = self.heartbeat_timeout.map(|timeout| {
            (timeout.saturating_sub(self.idle_time), StompSessionRejection::HeartbeatTimeout(timeout))
        });
        if !mid_frame {
            return heartbeat;
        }

        // Both timeouts are running, so the one that expires first applies.
        let frame_time_left = self.frame_timeout.saturating_sub(self.frame_wait_time);
        match heartbeat {
            Some((time_left, error)) if time_left <= frame_time_left => Some((time_left, error)),
            _ => Some((frame_time_left, StompSessionRejection::FrameTimeout(self.frame_timeout))),
        }
    }

    /// Records time spent waiting for data, whether or not any arrived.
    pub(super) fn record_wait(&mut self, duration: Duration, mid_frame: bool) {
        self.idle_time += duration;
        if mid_frame {
            self.frame_wait_time += duration;
        }
    }

    /// How long the session has waited for data without getting any.
    pub(super) fn idle_time(&self) -> Duration {
        self.idle_time
    }

    /// Records a read of `bytes` and resets the heartbeat timeout.
    pub(super) fn on_read(&mut self, bytes: usize) {
        self.idle_time = Duration::ZERO;

        self.frame_bytes += bytes;
        if self.frame_bytes >= FRAME_TIMEOUT_RESET_BYTES {
            self.reset_frame_timeout();
        }
    }

    /// Resets the frame timeout.
    pub(super) fn reset_frame_timeout(&mut self) {
        self.frame_wait_time = Duration::ZERO;
        self.frame_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn without_heartbeats_an_idle_client_never_times_out() {
        assert_eq!(ReadTimeouts::new(SECOND).next_timeout(false), None);
    }

    #[test]
    fn one_timeout_covers_all_reads_of_a_slow_frame() {
        let mut timeouts = ReadTimeouts::new(10 * SECOND);
        for time_left in (1..=10).rev() {
            assert_eq!(timeouts.next_timeout(true).map(|(time_left, _)| time_left), Some(time_left * SECOND));
            timeouts.record_wait(SECOND, true);
            timeouts.on_read(1);
        }
        assert_eq!(
            timeouts.next_timeout(true),
            Some((Duration::ZERO, StompSessionRejection::FrameTimeout(10 * SECOND)))
        );

        timeouts.reset_frame_timeout();
        assert_eq!(timeouts.next_timeout(true).map(|(time_left, _)| time_left), Some(10 * SECOND));
    }

    #[test]
    fn heartbeats_may_be_late_but_not_missing() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        timeouts.expect_heartbeats(10 * SECOND);
        let heartbeat_timeout = Some((25 * SECOND, StompSessionRejection::HeartbeatTimeout(25 * SECOND)));
        assert_eq!(timeouts.next_timeout(false), heartbeat_timeout);
        assert_eq!(timeouts.next_timeout(true), heartbeat_timeout, "the shorter timeout counts");

        timeouts.record_wait(5 * SECOND, false);
        assert_eq!(timeouts.next_timeout(false).map(|(time_left, _)| time_left), Some(20 * SECOND));

        timeouts.on_read(1);
        assert_eq!(timeouts.next_timeout(false), heartbeat_timeout);
    }

    #[test]
    fn a_large_frame_passes_a_slow_path() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        for _ in 0..1000 {
            timeouts.record_wait(SECOND, true);
            timeouts.on_read(500);
            assert!(
                timeouts
                    .next_timeout(true)
                    .is_some_and(|(time_left, _)| !time_left.is_zero())
            );
        }
    }
}
