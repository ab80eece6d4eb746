//! Decides whether the FIN that answers a half-close is a receipt, and names the other ends of a connection. Pure.

use std::io;
use std::time::Duration;

use crate::dial::path::VANISHED_AFTER;
use crate::dial::{Unreachable, is_unanswered};
use crate::duration::Rounded;
use crate::fault::{Fault as _, FaultKind};

/// A process that ends closes all its connections within this time. So a FIN is judged this long after it came.
pub(super) const SETTLES: Duration = Duration::from_millis(250);
/// A proxy that cannot reach Graphite takes fewer bytes than this. HAProxy takes about 100 KiB.
pub(super) const READ_AHEAD_BYTES: usize = 256 * 1024;
/// Such a proxy closes a connection before this age.
pub(super) const PROVEN_AGE: Duration = Duration::from_secs(5);
/// With its default settings, HAProxy closes it at this age.
pub(super) const GIVES_UP: Duration = Duration::from_secs(3);
/// The timer of a proxy strikes with at most this delay.
pub(super) const PUNCTUAL: Duration = Duration::from_millis(100);
/// An answer is slow if it takes this long.
pub(super) const SLOW: Duration = Duration::from_secs(1);
/// An answer is late if it takes this long. It may then come from a timeout.
pub(super) const LATE: Duration = Duration::from_secs(10);
/// No timeout ends a younger connection. The manual asks for 30 s or more.
const TIMEOUT_MIN: Duration = Duration::from_secs(25);

/// Why the lines of a connection are not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Loss {
    #[error(transparent)]
    Unreachable(Unreachable),
    /// A reset, or another error of the socket.
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error("closed by Graphite before our half-close")]
    ClosedEarly,
    #[error("closed by Graphite with {0} bytes on their way")]
    ClosedUnread(u64),
    #[error("it answers with data, so it is not a Graphite line receiver; check host and port")]
    TalksBack,
    #[error("Graphite answered the half-close, but no other connection shows that it still runs")]
    Unwitnessed,
    #[error("the half-close was answered, but perhaps by a proxy that cannot reach its Graphite")]
    Proxy,
    #[error("Graphite answered the half-close so late that a timeout may have closed the connection")]
    Late,
    #[error("Graphite serves only empty connections, so a timeout may have answered the half-close")]
    Unvouched,
    #[error("no receipt within {}", Rounded(*.0))]
    Silent(Duration),
    #[error("Graphite serves other connections, but gave no receipt on this one within {}", Rounded(*.0))]
    Forgotten(Duration),
    #[error("the host is silent for {}", Rounded(VANISHED_AFTER))]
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

    /// Whether the peer has ended the connection by itself.
    pub(super) fn is_by_peer(&self) -> bool {
        match self {
            Self::Broken(error) => !is_unanswered(error),
            Self::ClosedEarly | Self::ClosedUnread(_) | Self::TalksBack => true,
            _ => false,
        }
    }

    /// Whether the receiver has failed. Otherwise it has answered, and only the proof is missing.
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
    /// How long its dial took.
    pub(super) round_trip: Duration,
    /// The time since the half-close.
    pub(super) asked_for: Duration,
    /// The time since it reached Graphite's host. If it took long, this is known only to a second.
    pub(super) answered_in: Duration,
    /// The same, or the time since a later probe was answered.
    pub(super) quiet_for: Duration,
}

impl Fin {
    /// A probe that waits for so long shows that this FIN is no timeout.
    pub(super) fn outlasted_after(self) -> Duration {
        SLOW + if self.quiet_for < LATE { self.answered_in } else { self.quiet_for }
    }

    /// Whether it came at the very age at which HAProxy gives up.
    pub(super) fn may_have_given_up(self) -> bool {
        self.answered_in >= SLOW && self.is_timed(self.age, GIVES_UP)
    }

    /// Whether it came a multiple of 5 s after the half-close, as the timeouts do that people set.
    fn is_round(self) -> bool {
        let seconds = (self.asked_for + PUNCTUAL).saturating_sub(self.round_trip).as_secs();
        self.is_timed(self.asked_for, Duration::from_secs(seconds - seconds % 5))
    }

    /// Whether a FIN after this `time` may come from a `timer` at the peer.
    fn is_timed(self, time: Duration, timer: Duration) -> bool {
        let due = timer + self.round_trip;
        (due.saturating_sub(PUNCTUAL / 4)..due + PUNCTUAL).contains(&time)
    }
}

/// The testimony of the other connections to the same address, [`SETTLES`] after a FIN.
#[derive(Debug, Clone, Copy)]
pub(super) struct Evidence {
    /// The witness has stood since before the FIN, and the peer has ended no connection at about that time.
    pub(super) runs: bool,
    /// The peer leaves an idle connection open for at least this long.
    pub(super) idle_lasts: Duration,
    /// It leaves a half-closed one open for at least this long.
    pub(super) half_closed_lasts: Duration,
    /// Graphite has lately given slow answers that counted.
    pub(super) is_slow: bool,
    /// Connections have lately ended as those of a proxy without a Graphite do, and the witness does not disprove that.
    pub(super) is_doubted: bool,
    /// An empty probe had to wait until shortly before the FIN, as the lines did.
    pub(super) has_paused: bool,
    /// A probe with a line got a prompt answer shortly before the FIN.
    pub(super) is_vouched_for: bool,
}

/// Decides whether `fin` says that Graphite has read every byte. Three others send the same FIN over bytes that nobody read.
pub(super) fn judge(fin: Fin, evidence: Evidence) -> Result<(), Loss> {
    // A carbon that gets SIGTERM. It ends all its connections.
    if !evidence.runs {
        return Err(Loss::Unwitnessed);
    }
    // A proxy that tries in vain to reach Graphite. A balancer may have led the witness to another one.
    let has_reached = fin.bytes >= READ_AHEAD_BYTES || fin.age - fin.answered_in >= PROVEN_AGE;
    if !has_reached && (evidence.is_doubted || fin.may_have_given_up() && !evidence.is_slow) {
        return Err(Loss::Proxy);
    }
    // A timeout for idle connections. It ends the witness, too.
    let is_late = fin.answered_in >= LATE;
    if (is_late || fin.age >= TIMEOUT_MIN) && evidence.idle_lasts < fin.age {
        return Err(Loss::Late);
    }
    // A timeout for half-closed connections. It ends a probe, too.
    if !is_late || evidence.half_closed_lasts >= fin.answered_in + SLOW {
        return Ok(());
    }
    // It does not strike while Graphite reads. But a balancer may have led the probes that show this to another Graphite.
    if fin.is_round() && !evidence.has_paused {
        return Err(Loss::Late);
    }
    if fin.quiet_for >= LATE {
        return if evidence.half_closed_lasts >= fin.outlasted_after() { Ok(()) } else { Err(Loss::Late) };
    }
    // A Graphite with a thread for each connection serves empty ones at once even if it is stuck.
    if evidence.has_paused || evidence.is_vouched_for { Ok(()) } else { Err(Loss::Unvouched) }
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
        let doubted = Evidence { is_doubted: true, ..USUAL };
        let idle_lasts = |time| Evidence { idle_lasts: seconds(time), ..USUAL };
        let probe_waits = |time| Evidence { half_closed_lasts: seconds(time), ..USUAL };
        // The times are the age at the FIN, the time since the half-close, and that since the last sign of reading.
        for (case, bytes, times, evidence, expected) in [
            ("a quick answer", SMALL, [0.0, 0.0, 0.0], USUAL, "Ok(())"),
            ("SIGTERM", LARGE, [5.0, 0.0, 0.0], Evidence { runs: false, ..USUAL }, "Err(Unwitnessed)"),
            ("a proxy gives up", SMALL, [3.0, 3.0, 3.0], USUAL, "Err(Proxy)"),
            ("a slow Graphite", SMALL, [3.0, 3.0, 3.0], slow, "Ok(())"),
            ("a proxy has given up before", SMALL, [0.0, 0.0, 0.0], doubted, "Err(Proxy)"),
            ("too old for a proxy", SMALL, [8.0, 3.0, 3.0], doubted, "Ok(())"),
            ("too large for a proxy", LARGE, [3.0, 3.0, 3.0], doubted, "Ok(())"),
            ("a first slow answer", SMALL, [4.0, 4.0, 4.0], USUAL, "Ok(())"),
            ("an idle timeout", LARGE, [30.0, 30.0, 0.0], idle_lasts(29), "Err(Late)"),
            ("a slow path", LARGE, [60.0, 1.0, 1.0], USUAL, "Ok(())"),
            ("an idle timeout behind a slow path", LARGE, [30.0, 1.0, 1.0], idle_lasts(29), "Err(Late)"),
            (
                "a timeout for half-closed connections",
                LARGE,
                [30.0, 30.0, 30.0],
                probe_waits(30),
                "Err(Late)",
            ),
            (
                "a carbon that reads older connections first",
                SMALL,
                [35.0, 30.0, 30.0],
                probe_waits(31),
                "Ok(())",
            ),
            ("a balancer with a Graphite that hangs", SMALL, [35.0, 30.0, 1.0], USUAL, "Err(Late)"),
            ("a large window for a slow Graphite", LARGE, [302.5, 302.5, 1.0], USUAL, "Ok(())"),
            (
                "threads that are stuck",
                LARGE,
                [32.5, 32.5, 1.0],
                Evidence { is_vouched_for: false, ..USUAL },
                "Err(Unvouched)",
            ),
            ("a pause after some reading", LARGE, [62.5, 62.5, 20.0], probe_waits(21), "Ok(())"),
            ("a carbon that goes on after a pause", SMALL, [35.0, 30.0, 0.0], slow, "Ok(())"),
        ] {
            let [age, answered_in, quiet_for] = times.map(Duration::from_secs_f64);
            assert_eq!(
                format!(
                    "{:?}",
                    judge(
                        Fin {
                            bytes,
                            age,
                            round_trip: Duration::ZERO,
                            asked_for: answered_in,
                            answered_in,
                            quiet_for
                        },
                        evidence
                    )
                ),
                expected,
                "{case}"
            );
        }
    }
}
