//! Decides whether the FIN that follows a half-close is a receipt, and defines the ways a connection can fail. Does no
//! I/O.

use std::io;
use std::time::Duration;

use crate::connect::path::DEAD_PATH_TIMEOUT;
use crate::connect::{UnreachableError, is_timeout_or_no_route};
use crate::duration::RoundedDuration;
use crate::link_error::{ClassifyLinkError as _, LinkErrorKind};

/// An exiting process closes all its connections within this time, so a FIN is classified only after this delay.
pub(super) const FIN_SETTLE_DELAY: Duration = Duration::from_millis(250);
/// A proxy that cannot reach Graphite buffers fewer bytes than this. HAProxy buffers about 100 KiB.
pub(super) const MAX_PROXY_BUFFER_BYTES: usize = 256 * 1024;
/// A proxy that cannot reach Graphite closes the connection before this age.
pub(super) const MIN_TRUSTED_AGE: Duration = Duration::from_secs(5);
/// The age at which HAProxy gives up on such a connection by default.
pub(super) const HAPROXY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A proxy's timer fires at most this late.
pub(super) const MAX_TIMER_LAG: Duration = Duration::from_millis(100);
/// A proxy's timer appears to fire at most this early.
const MAX_TIMER_LEAD: Duration = Duration::from_millis(25);
/// Configured timeouts are typically a multiple of this many seconds.
const TIMEOUT_STEP_SECONDS: u64 = 5;
/// A response that takes this long is slow.
pub(super) const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(1);
/// A response that takes this long is late, and may have been caused by a timeout.
pub(super) const LATE_RESPONSE_TIME: Duration = Duration::from_secs(10);
/// Another connection rules out a peer timeout only if it has stayed open this much longer.
pub(super) const TIMEOUT_PROOF_MARGIN: Duration = SLOW_RESPONSE_TIME;
/// How long a carrier waits for more lines after its first write, before its half-close is due.
pub(super) const MAX_CARRIER_FILL_TIME: Duration = MIN_TRUSTED_AGE;
/// No timeout is expected to close a younger connection. The manual requires at least 30 s.
const MIN_PEER_TIMEOUT: Duration = Duration::from_secs(25);

/// Why the lines of a connection are not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum GraphiteConnectionFailure {
    #[error(transparent)]
    Unreachable(UnreachableError),
    /// A reset or another socket error.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("closed by Graphite before our half-close")]
    ClosedEarly,
    #[error("closed by Graphite with {0} bytes still in transit")]
    ClosedUnread(u64),
    #[error("the server sent data, so it is not a Graphite plaintext receiver; check host and port")]
    UnexpectedData,
    #[error("delivery unconfirmed: Graphite may have closed the connection because it was shutting down")]
    PossibleShutdown,
    #[error("delivery unconfirmed: a proxy that cannot reach Graphite may have closed the connection")]
    PossibleProxyClose,
    #[error("delivery unconfirmed: Graphite closed the connection so late that it may have timed out")]
    PossiblePeerTimeout,
    #[error("delivery unconfirmed: Graphite serves only empty connections, so this one may have timed out")]
    PossiblyStuck,
    #[error("no receipt within {}", RoundedDuration(*.0))]
    Timeout(Duration),
    #[error("Graphite is serving other connections but sent no receipt on this one within {}", RoundedDuration(*.0))]
    Starved(Duration),
    #[error("no response from the host for {}", RoundedDuration(DEAD_PATH_TIMEOUT))]
    HostUnresponsive,
    #[error("this host's kernel does not report which bytes were acknowledged; remove `confirm: kernel`")]
    SendQueueHidden,
}

impl GraphiteConnectionFailure {
    pub(super) fn kind(&self) -> LinkErrorKind {
        match self {
            Self::Unreachable(unreachable) => unreachable.classify().kind,
            Self::Io(error) if is_timeout_or_no_route(error) => LinkErrorKind::Unreachable,
            Self::HostUnresponsive => LinkErrorKind::PacketsDropped,
            Self::Io(_) | Self::ClosedEarly | Self::ClosedUnread(_) | Self::PossibleProxyClose => {
                LinkErrorKind::ClosedWithoutResponse
            }
            Self::Timeout(_) => LinkErrorKind::Unresponsive,
            _ => LinkErrorKind::Other,
        }
    }

    /// Whether the peer closed the connection unprompted.
    pub(super) fn is_closed_by_peer(&self) -> bool {
        match self {
            Self::Io(error) => !is_timeout_or_no_route(error),
            Self::ClosedEarly | Self::ClosedUnread(_) | Self::UnexpectedData => true,
            _ => false,
        }
    }

    /// Whether the endpoint has failed. Otherwise it is responding, and only proof of delivery is missing.
    pub(super) fn is_endpoint_failure(&self) -> bool {
        !matches!(
            self,
            Self::PossibleShutdown
                | Self::PossibleProxyClose
                | Self::PossiblePeerTimeout
                | Self::PossiblyStuck
                | Self::Starved(_)
        )
    }
}

/// A FIN that came after our half-close, with all our bytes acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReceivedFin {
    /// The bytes that the connection has carried.
    pub(super) bytes: usize,
    /// The age of the connection at the FIN.
    pub(super) age: Duration,
    /// How long it took to connect.
    pub(super) round_trip: Duration,
    /// The time since the half-close.
    pub(super) since_half_close: Duration,
    /// The time since the half-close reached the Graphite host. On a slow path, this is accurate only to a second.
    pub(super) latency: Duration,
    /// The shorter of `latency` and the time since the last probe response.
    pub(super) silence: Duration,
}

impl ReceivedFin {
    /// How long a probe must stay open to prove that this FIN was not a timeout.
    pub(super) fn required_probe_wait(self) -> Duration {
        let possible_timeout = if self.silence < LATE_RESPONSE_TIME {
            self.latency
        } else {
            self.silence
        };
        possible_timeout + TIMEOUT_PROOF_MARGIN
    }

    /// Whether the FIN arrived at exactly the age at which HAProxy gives up.
    pub(super) fn matches_haproxy_timeout(self) -> bool {
        self.latency >= SLOW_RESPONSE_TIME && self.matches_timeout(self.age, HAPROXY_CONNECT_TIMEOUT)
    }

    /// Whether the FIN arrived a multiple of 5 s after the half-close, which is typical of configured timeouts.
    fn matches_typical_timeout(self) -> bool {
        let seconds = (self.since_half_close + MAX_TIMER_LAG)
            .saturating_sub(self.round_trip)
            .as_secs();
        let round_timeout = Duration::from_secs(seconds - seconds % TIMEOUT_STEP_SECONDS);
        self.matches_timeout(self.since_half_close, round_timeout)
    }

    /// Whether a FIN after this `delay` may come from a `timeout` at the peer.
    fn matches_timeout(self, delay: Duration, timeout: Duration) -> bool {
        let expected_delay = timeout + self.round_trip;
        let min_delay = expected_delay.saturating_sub(MAX_TIMER_LEAD);
        let max_delay = expected_delay + MAX_TIMER_LAG;
        (min_delay..max_delay).contains(&delay)
    }
}

/// Evidence from the other connections to the same address, collected [`FIN_SETTLE_DELAY`] after a FIN.
#[derive(Debug, Clone, Copy)]
pub(super) struct FinWitnessEvidence {
    /// The witness has been open since before the FIN, and the peer closed no other connection around that time.
    pub(super) is_running: bool,
    /// The peer leaves an idle connection open for at least this long.
    pub(super) min_idle_timeout: Duration,
    /// The peer leaves a half-closed connection open for at least this long.
    pub(super) min_half_close_timeout: Duration,
    /// Graphite has recently sent slow but valid responses.
    pub(super) is_slow: bool,
    /// Recent closes suggest a proxy without a backend, and the witness does not rule that out.
    pub(super) is_proxy_suspected: bool,
    /// An empty probe was also blocked until shortly before the FIN.
    pub(super) has_paused: bool,
    /// A non-empty probe got a prompt response shortly before the FIN.
    pub(super) has_read_probe_line: bool,
}

/// Decides whether `fin` proves that Graphite has read every byte. A shutdown, a proxy or a timeout can produce the
/// same FIN with data still unread.
pub(super) fn check_fin_is_receipt(
    fin: ReceivedFin,
    evidence: FinWitnessEvidence,
) -> Result<(), GraphiteConnectionFailure> {
    // On SIGTERM, carbon closes all its connections.
    if !evidence.is_running {
        return Err(GraphiteConnectionFailure::PossibleShutdown);
    }

    // A proxy without a backend accepts lines, and later closes the connection with them unread. An open witness does
    // not rule that out, because it may be on another backend. A carrier does rule it out if it sent more than a proxy
    // buffers, or stayed open longer than a proxy waits.
    let has_reached_graphite =
        fin.bytes >= MAX_PROXY_BUFFER_BYTES || fin.age - fin.latency >= MIN_TRUSTED_AGE;
    let looks_like_proxy_timeout = fin.matches_haproxy_timeout() && !evidence.is_slow;
    if !has_reached_graphite && (evidence.is_proxy_suspected || looks_like_proxy_timeout) {
        return Err(GraphiteConnectionFailure::PossibleProxyClose);
    }

    // An idle timeout would close the idle witness too. For example, a witness that has stayed open for 60 s shows that
    // no idle timeout closed a carrier at 40 s. A witness that is only 20 s old does not.
    let is_late = fin.latency >= LATE_RESPONSE_TIME;
    let is_old_enough_to_time_out = is_late || fin.age >= MIN_PEER_TIMEOUT;
    if is_old_enough_to_time_out && evidence.min_idle_timeout < fin.age {
        return Err(GraphiteConnectionFailure::PossiblePeerTimeout);
    }

    // Probes prove nothing if none got a response. A TLS tunnel that is cut keeps them open in its handshake.
    if fin.silence >= LATE_RESPONSE_TIME && fin.matches_typical_timeout() && !evidence.has_paused {
        return Err(GraphiteConnectionFailure::PossiblePeerTimeout);
    }

    // A half-close timeout would close probes after the same delay. For example, if a probe has stayed half-closed for
    // 20 s, a FIN after 15 s did not come from that timeout.
    if !is_late || evidence.min_half_close_timeout >= fin.latency + TIMEOUT_PROOF_MARGIN {
        return Ok(());
    }

    // The remaining evidence is that probes got responses: a half-close timeout does not fire while Graphite is
    // reading. However, the probes may have reached another backend, so distrust a FIN after a round delay such as 30
    // s, unless a pause in reading explains it.
    if fin.matches_typical_timeout() && !evidence.has_paused {
        return Err(GraphiteConnectionFailure::PossiblePeerTimeout);
    }

    // After a long silence, only a probe that has stayed open even longer rules out a timeout.
    if fin.silence >= LATE_RESPONSE_TIME {
        if evidence.min_half_close_timeout < fin.required_probe_wait() {
            return Err(GraphiteConnectionFailure::PossiblePeerTimeout);
        }
        return Ok(());
    }

    // A thread-per-connection server completes empty probes immediately even if it is stuck.
    if !evidence.has_paused && !evidence.has_read_probe_line {
        return Err(GraphiteConnectionFailure::PossiblyStuck);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL_CARRIER_BYTES: usize = 100;
    const LARGE_CARRIER_BYTES: usize = MAX_PROXY_BUFFER_BYTES;
    const HEALTHY_EVIDENCE: FinWitnessEvidence = FinWitnessEvidence {
        is_running: true,
        min_idle_timeout: Duration::from_secs(600),
        min_half_close_timeout: Duration::ZERO,
        is_slow: false,
        is_proxy_suspected: false,
        has_paused: false,
        has_read_probe_line: true,
    };

    #[test]
    fn each_fin_is_classified_by_its_evidence() {
        let seconds = Duration::from_secs;
        let slow = FinWitnessEvidence { is_slow: true, has_paused: true, ..HEALTHY_EVIDENCE };
        let suspected_proxy = FinWitnessEvidence { is_proxy_suspected: true, ..HEALTHY_EVIDENCE };
        let idle_lasts = |time| FinWitnessEvidence { min_idle_timeout: seconds(time), ..HEALTHY_EVIDENCE };
        let probe_waits =
            |time| FinWitnessEvidence { min_half_close_timeout: seconds(time), ..HEALTHY_EVIDENCE };

        // The times are `age`, `latency` and `silence`.
        for (case, bytes, times, evidence, expected) in [
            ("a quick response", SMALL_CARRIER_BYTES, [0.0, 0.0, 0.0], HEALTHY_EVIDENCE, Ok(())),
            (
                "SIGTERM",
                LARGE_CARRIER_BYTES,
                [5.0, 0.0, 0.0],
                FinWitnessEvidence { is_running: false, ..HEALTHY_EVIDENCE },
                Err(GraphiteConnectionFailure::PossibleShutdown),
            ),
            (
                "a proxy gives up",
                SMALL_CARRIER_BYTES,
                [3.0, 3.0, 3.0],
                HEALTHY_EVIDENCE,
                Err(GraphiteConnectionFailure::PossibleProxyClose),
            ),
            ("a slow Graphite", SMALL_CARRIER_BYTES, [3.0, 3.0, 3.0], slow, Ok(())),
            (
                "a proxy has given up before",
                SMALL_CARRIER_BYTES,
                [0.0, 0.0, 0.0],
                suspected_proxy,
                Err(GraphiteConnectionFailure::PossibleProxyClose),
            ),
            ("too old for a proxy", SMALL_CARRIER_BYTES, [8.0, 3.0, 3.0], suspected_proxy, Ok(())),
            ("too large for a proxy", LARGE_CARRIER_BYTES, [3.0, 3.0, 3.0], suspected_proxy, Ok(())),
            ("a first slow response", SMALL_CARRIER_BYTES, [4.0, 4.0, 4.0], HEALTHY_EVIDENCE, Ok(())),
            (
                "an idle timeout",
                LARGE_CARRIER_BYTES,
                [30.0, 30.0, 0.0],
                idle_lasts(29),
                Err(GraphiteConnectionFailure::PossiblePeerTimeout),
            ),
            ("a slow path", LARGE_CARRIER_BYTES, [60.0, 1.0, 1.0], HEALTHY_EVIDENCE, Ok(())),
            (
                "an idle timeout behind a slow path",
                LARGE_CARRIER_BYTES,
                [30.0, 1.0, 1.0],
                idle_lasts(29),
                Err(GraphiteConnectionFailure::PossiblePeerTimeout),
            ),
            (
                "a timeout for half-closed connections",
                LARGE_CARRIER_BYTES,
                [30.0, 30.0, 30.0],
                probe_waits(30),
                Err(GraphiteConnectionFailure::PossiblePeerTimeout),
            ),
            (
                "a carbon that reads older connections first",
                SMALL_CARRIER_BYTES,
                [37.5, 32.5, 32.5],
                probe_waits(34),
                Ok(()),
            ),
            (
                "a TLS tunnel that is cut",
                SMALL_CARRIER_BYTES,
                [65.0, 60.0, 60.0],
                probe_waits(62),
                Err(GraphiteConnectionFailure::PossiblePeerTimeout),
            ),
            (
                "a balancer with a Graphite that hangs",
                SMALL_CARRIER_BYTES,
                [35.0, 30.0, 1.0],
                HEALTHY_EVIDENCE,
                Err(GraphiteConnectionFailure::PossiblePeerTimeout),
            ),
            (
                "a large window for a slow Graphite",
                LARGE_CARRIER_BYTES,
                [302.5, 302.5, 1.0],
                HEALTHY_EVIDENCE,
                Ok(()),
            ),
            (
                "threads that are stuck",
                LARGE_CARRIER_BYTES,
                [32.5, 32.5, 1.0],
                FinWitnessEvidence { has_read_probe_line: false, ..HEALTHY_EVIDENCE },
                Err(GraphiteConnectionFailure::PossiblyStuck),
            ),
            ("a pause after some reading", LARGE_CARRIER_BYTES, [62.5, 62.5, 20.0], probe_waits(21), Ok(())),
            ("a carbon that resumes after a pause", SMALL_CARRIER_BYTES, [35.0, 30.0, 0.0], slow, Ok(())),
        ] {
            let [age, latency, silence] = times.map(Duration::from_secs_f64);
            let fin = ReceivedFin {
                bytes,
                age,
                round_trip: Duration::ZERO,
                since_half_close: latency,
                latency,
                silence,
            };

            let outcome = check_fin_is_receipt(fin, evidence);

            assert_eq!(format!("{outcome:?}"), format!("{expected:?}"), "{case}");
        }
    }
}
