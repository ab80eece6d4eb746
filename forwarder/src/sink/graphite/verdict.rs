//! Decides whether the FIN that follows a half-close is a receipt, and defines the ways a connection can fail. Does no
//! I/O.

use std::io;
use std::time::Duration;

use crate::dial::path::VANISHED_AFTER;
use crate::dial::{Unreachable, is_unanswered};
use crate::duration::Rounded;
use crate::fault::{Fault as _, FaultKind};

/// An exiting process closes all its connections within this time, so a FIN is classified only after this delay.
pub(super) const SETTLES: Duration = Duration::from_millis(250);
/// A proxy that cannot reach Graphite buffers fewer bytes than this. HAProxy buffers about 100 KiB.
pub(super) const READ_AHEAD_BYTES: usize = 256 * 1024;
/// A proxy that cannot reach Graphite closes the connection before this age.
pub(super) const PROVEN_AGE: Duration = Duration::from_secs(5);
/// The age at which HAProxy gives up on such a connection by default.
pub(super) const GIVES_UP: Duration = Duration::from_secs(3);
/// A proxy's timer fires at most this late.
pub(super) const PUNCTUAL: Duration = Duration::from_millis(100);
/// A proxy's timer appears to fire at most this early.
const MAX_TIMER_LEAD: Duration = Duration::from_millis(25);
/// Configured timeouts are typically a multiple of this many seconds.
const TIMEOUT_STEP_SECONDS: u64 = 5;
/// A response that takes this long is slow.
pub(super) const SLOW: Duration = Duration::from_secs(1);
/// A response that takes this long is late, and may have been caused by a timeout.
pub(super) const LATE: Duration = Duration::from_secs(10);
/// No timeout is expected to close a younger connection. The manual requires at least 30 s.
const TIMEOUT_MIN: Duration = Duration::from_secs(25);

/// Why the lines of a connection are not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Loss {
    #[error(transparent)]
    Unreachable(Unreachable),
    /// A reset or another socket error.
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error("closed by Graphite before our half-close")]
    ClosedEarly,
    #[error("closed by Graphite with {0} bytes still in transit")]
    ClosedUnread(u64),
    #[error("the server sent data, so it is not a Graphite plaintext receiver; check host and port")]
    TalksBack,
    #[error("delivery unconfirmed: Graphite may have closed the connection because it was shutting down")]
    Unwitnessed,
    #[error("delivery unconfirmed: a proxy that cannot reach Graphite may have closed the connection")]
    Proxy,
    #[error("delivery unconfirmed: Graphite closed the connection so late that it may have timed out")]
    Late,
    #[error("delivery unconfirmed: Graphite serves only empty connections, so this one may have timed out")]
    Unvouched,
    #[error("no receipt within {}", Rounded(*.0))]
    Silent(Duration),
    #[error("Graphite is serving other connections but sent no receipt on this one within {}", Rounded(*.0))]
    Forgotten(Duration),
    #[error("no response from the host for {}", Rounded(VANISHED_AFTER))]
    Vanished,
}

impl Loss {
    pub(super) fn kind(&self) -> FaultKind {
        match self {
            Self::Unreachable(unreachable) => unreachable.fault().kind,
            Self::Broken(error) if is_unanswered(error) => FaultKind::Unreachable,
            Self::Vanished => FaultKind::Silent,
            _ => FaultKind::Other,
        }
    }

    /// Whether the peer closed the connection unprompted.
    pub(super) fn is_by_peer(&self) -> bool {
        match self {
            Self::Broken(error) => !is_unanswered(error),
            Self::ClosedEarly | Self::ClosedUnread(_) | Self::TalksBack => true,
            _ => false,
        }
    }

    /// Whether the endpoint has failed. Otherwise it is responding, and only proof of delivery is missing.
    pub(super) fn is_failure(&self) -> bool {
        !matches!(self, Self::Unwitnessed | Self::Proxy | Self::Late | Self::Unvouched | Self::Forgotten(_))
    }
}

/// A FIN that came after our half-close, with all our bytes acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fin {
    /// The bytes that the connection has carried.
    pub(super) bytes: usize,
    /// The age of the connection at the FIN.
    pub(super) age: Duration,
    /// How long it took to connect.
    pub(super) round_trip: Duration,
    /// The time since the half-close.
    pub(super) asked_for: Duration,
    /// The time since the half-close reached the Graphite host. On a slow path, this is accurate only to a second.
    pub(super) answered_in: Duration,
    /// The shorter of `answered_in` and the time since the last probe response.
    pub(super) quiet_for: Duration,
}

impl Fin {
    /// How long a probe must stay open to prove that this FIN was not a timeout.
    pub(super) fn outlasted_after(self) -> Duration {
        let possible_timeout = if self.quiet_for < LATE { self.answered_in } else { self.quiet_for };
        possible_timeout + SLOW
    }

    /// Whether the FIN arrived at exactly the age at which HAProxy gives up.
    pub(super) fn may_have_given_up(self) -> bool {
        self.answered_in >= SLOW && self.is_timed(self.age, GIVES_UP)
    }

    /// Whether the FIN arrived a multiple of 5 s after the half-close, which is typical of configured timeouts.
    fn is_round(self) -> bool {
        let seconds = (self.asked_for + PUNCTUAL).saturating_sub(self.round_trip).as_secs();
        let round_timeout = Duration::from_secs(seconds - seconds % TIMEOUT_STEP_SECONDS);
        self.is_timed(self.asked_for, round_timeout)
    }

    /// Whether a FIN after this `delay` may come from a `timeout` at the peer.
    fn is_timed(self, delay: Duration, timeout: Duration) -> bool {
        let expected_delay = timeout + self.round_trip;
        let min_delay = expected_delay.saturating_sub(MAX_TIMER_LEAD);
        let max_delay = expected_delay + PUNCTUAL;
        (min_delay..max_delay).contains(&delay)
    }
}

/// Evidence from the other connections to the same address, collected [`SETTLES`] after a FIN.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence {
    /// The witness has been open since before the FIN, and the peer closed no other connection around that time.
    pub(super) runs: bool,
    /// The peer leaves an idle connection open for at least this long.
    pub(super) idle_lasts: Duration,
    /// The peer leaves a half-closed connection open for at least this long.
    pub(super) half_closed_lasts: Duration,
    /// Graphite has recently sent slow but valid responses.
    pub(super) is_slow: bool,
    /// Recent closes suggest a proxy without a backend, and the witness does not rule that out.
    pub(super) is_doubted: bool,
    /// An empty probe was also blocked until shortly before the FIN.
    pub(super) has_paused: bool,
    /// A non-empty probe got a prompt response shortly before the FIN.
    pub(super) is_vouched_for: bool,
}

/// Decides whether `fin` proves that Graphite has read every byte. A shutdown, a proxy or a timeout can produce the
/// same FIN with data still unread.
pub(super) fn judge(fin: Fin, evidence: Evidence) -> Result<(), Loss> {
    // On SIGTERM, carbon closes all its connections.
    if !evidence.runs {
        return Err(Loss::Unwitnessed);
    }

    // A proxy may have failed to reach Graphite. A load balancer may have routed the witness to another backend.
    let has_reached_graphite = fin.bytes >= READ_AHEAD_BYTES || fin.age - fin.answered_in >= PROVEN_AGE;
    let looks_like_proxy_timeout = fin.may_have_given_up() && !evidence.is_slow;
    if !has_reached_graphite && (evidence.is_doubted || looks_like_proxy_timeout) {
        return Err(Loss::Proxy);
    }

    // An idle timeout also closes the witness.
    let is_late = fin.answered_in >= LATE;
    let is_old_enough_to_time_out = is_late || fin.age >= TIMEOUT_MIN;
    if is_old_enough_to_time_out && evidence.idle_lasts < fin.age {
        return Err(Loss::Late);
    }

    // A half-close timeout also closes probes.
    if !is_late || evidence.half_closed_lasts >= fin.answered_in + SLOW {
        return Ok(());
    }

    // That timeout does not fire while Graphite is reading, but a load balancer may have routed the probes to another
    // backend.
    if fin.is_round() && !evidence.has_paused {
        return Err(Loss::Late);
    }

    // After a long silence, only a probe that has stayed open even longer rules out a timeout.
    if fin.quiet_for >= LATE {
        if evidence.half_closed_lasts < fin.outlasted_after() {
            return Err(Loss::Late);
        }
        return Ok(());
    }

    // A thread-per-connection server completes empty probes immediately even if it is stuck.
    if !evidence.has_paused && !evidence.is_vouched_for {
        return Err(Loss::Unvouched);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: usize = 100;
    const LARGE: usize = READ_AHEAD_BYTES;
    const USUAL: Evidence = Evidence {
        runs: true,
        idle_lasts: Duration::from_secs(600),
        half_closed_lasts: Duration::ZERO,
        is_slow: false,
        is_doubted: false,
        has_paused: false,
        is_vouched_for: true,
    };

    #[test]
    fn each_fin_gets_its_verdict() {
        let seconds = Duration::from_secs;
        let slow = Evidence { is_slow: true, has_paused: true, ..USUAL };
        let suspected_proxy = Evidence { is_doubted: true, ..USUAL };
        let idle_lasts = |time| Evidence { idle_lasts: seconds(time), ..USUAL };
        let probe_waits = |time| Evidence { half_closed_lasts: seconds(time), ..USUAL };

        // The times are `age`, `answered_in` and `quiet_for`.
        for (case, bytes, times, evidence, expected) in [
            ("a quick response", SMALL, [0.0, 0.0, 0.0], USUAL, Ok(())),
            ("SIGTERM", LARGE, [5.0, 0.0, 0.0], Evidence { runs: false, ..USUAL }, Err(Loss::Unwitnessed)),
            ("a proxy gives up", SMALL, [3.0, 3.0, 3.0], USUAL, Err(Loss::Proxy)),
            ("a slow Graphite", SMALL, [3.0, 3.0, 3.0], slow, Ok(())),
            ("a proxy has given up before", SMALL, [0.0, 0.0, 0.0], suspected_proxy, Err(Loss::Proxy)),
            ("too old for a proxy", SMALL, [8.0, 3.0, 3.0], suspected_proxy, Ok(())),
            ("too large for a proxy", LARGE, [3.0, 3.0, 3.0], suspected_proxy, Ok(())),
            ("a first slow response", SMALL, [4.0, 4.0, 4.0], USUAL, Ok(())),
            ("an idle timeout", LARGE, [30.0, 30.0, 0.0], idle_lasts(29), Err(Loss::Late)),
            ("a slow path", LARGE, [60.0, 1.0, 1.0], USUAL, Ok(())),
            ("an idle timeout behind a slow path", LARGE, [30.0, 1.0, 1.0], idle_lasts(29), Err(Loss::Late)),
            (
                "a timeout for half-closed connections",
                LARGE,
                [30.0, 30.0, 30.0],
                probe_waits(30),
                Err(Loss::Late),
            ),
            (
                "a carbon that reads older connections first",
                SMALL,
                [35.0, 30.0, 30.0],
                probe_waits(31),
                Ok(()),
            ),
            ("a balancer with a Graphite that hangs", SMALL, [35.0, 30.0, 1.0], USUAL, Err(Loss::Late)),
            ("a large window for a slow Graphite", LARGE, [302.5, 302.5, 1.0], USUAL, Ok(())),
            (
                "threads that are stuck",
                LARGE,
                [32.5, 32.5, 1.0],
                Evidence { is_vouched_for: false, ..USUAL },
                Err(Loss::Unvouched),
            ),
            ("a pause after some reading", LARGE, [62.5, 62.5, 20.0], probe_waits(21), Ok(())),
            ("a carbon that resumes after a pause", SMALL, [35.0, 30.0, 0.0], slow, Ok(())),
        ] {
            let [age, latency, silence] = times.map(Duration::from_secs_f64);
            let fin = Fin {
                bytes,
                age,
                round_trip: Duration::ZERO,
                asked_for: latency,
                answered_in: latency,
                quiet_for: silence,
            };

            let outcome = judge(fin, evidence);

            assert_eq!(format!("{outcome:?}"), format!("{expected:?}"), "{case}");
        }
    }
}
