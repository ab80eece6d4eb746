//! Limits how long a client may be silent, and how long it may take for one frame. Only the time in
//! which the session reads counts, because a client is not to blame while the spool is full. No
//! clock: the caller measures.

use std::time::Duration;

use super::refusal::Refusal;

/// The time of a frame begins again after so many bytes. So a large frame passes a slow path, and a trickle does not.
const FRAME_STEP_BYTES: usize = 8 * 1024;

/// The timeouts of one client.
#[derive(Debug)]
pub(super) struct ReadTimeouts {
    /// How long the client may be silent. `None`: it need not send heart-beats.
    silence_max: Option<Duration>,
    /// How long the session has waited since something was read.
    silent: Duration,
    frame_max: Duration,
    /// How long the session has waited for the rest of the current frame.
    frame_spent: Duration,
    /// The bytes that came in that time.
    frame_bytes: usize,
}

impl ReadTimeouts {
    pub(super) fn new(frame_max: Duration) -> Self {
        Self {
            silence_max: None,
            silent: Duration::ZERO,
            frame_max,
            frame_spent: Duration::ZERO,
            frame_bytes: 0,
        }
    }

    /// Expects a heart-beat from the client every `interval`. The client gets two and a half intervals,
    /// because a network may delay a heart-beat, and ActiveMQ's clients skip one (STOMP 1.2,
    /// "Heart-beating": leave an error margin).
    pub(super) fn expect_beats(&mut self, interval: Duration) {
        self.silence_max = Some(interval * 5 / 2);
    }

    /// How long the next read may still wait, and the refusal if nothing has come by then.
    pub(super) fn left(&self, mid_frame: bool) -> Option<(Duration, Refusal)> {
        let silence = self.silence_max.map(|max| (max.saturating_sub(self.silent), Refusal::Silent(max)));
        let frame = mid_frame
            .then(|| (self.frame_max.saturating_sub(self.frame_spent), Refusal::FrameTime(self.frame_max)));
        silence.into_iter().chain(frame).min_by_key(|(left, _)| *left)
    }

    /// Adds the time that the session has waited for data, whether or not some came.
    pub(super) fn waited(&mut self, waited: Duration, mid_frame: bool) {
        self.silent += waited;
        if mid_frame {
            self.frame_spent += waited;
        }
    }

    /// How long the session has waited for data without getting any.
    pub(super) fn silent(&self) -> Duration {
        self.silent
    }

    /// Ends the silence, because `bytes` were read.
    pub(super) fn heard(&mut self, bytes: usize) {
        self.silent = Duration::ZERO;
        self.frame_bytes += bytes;
        if self.frame_bytes >= FRAME_STEP_BYTES {
            self.frame_done();
        }
    }

    /// Ends the time of the current frame, because it is whole.
    pub(super) fn frame_done(&mut self) {
        (self.frame_spent, self.frame_bytes) = (Duration::ZERO, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn without_heart_beats_an_idle_client_never_times_out() {
        assert_eq!(ReadTimeouts::new(SECOND).left(false), None);
    }

    #[test]
    fn one_timeout_covers_all_reads_of_a_slow_frame() {
        let mut timeouts = ReadTimeouts::new(10 * SECOND);
        for left in (1..=10).rev() {
            assert_eq!(timeouts.left(true).map(|(left, _)| left), Some(left * SECOND));
            timeouts.waited(SECOND, true);
            timeouts.heard(1);
        }
        assert_eq!(timeouts.left(true), Some((Duration::ZERO, Refusal::FrameTime(10 * SECOND))));
        timeouts.frame_done();
        assert_eq!(timeouts.left(true).map(|(left, _)| left), Some(10 * SECOND));
    }

    #[test]
    fn heart_beats_may_be_late_but_not_missing() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        timeouts.expect_beats(10 * SECOND);
        let silent = Some((25 * SECOND, Refusal::Silent(25 * SECOND)));
        assert_eq!(timeouts.left(false), silent);
        assert_eq!(timeouts.left(true), silent, "the shorter timeout counts");
        timeouts.waited(5 * SECOND, false);
        assert_eq!(timeouts.left(false).map(|(left, _)| left), Some(20 * SECOND));
        timeouts.heard(1);
        assert_eq!(timeouts.left(false), silent);
    }

    #[test]
    fn a_large_frame_passes_a_slow_path() {
        let mut timeouts = ReadTimeouts::new(60 * SECOND);
        for _ in 0..1000 {
            timeouts.waited(SECOND, true);
            timeouts.heard(500);
            assert!(timeouts.left(true).is_some_and(|(left, _)| !left.is_zero()));
        }
    }
}
