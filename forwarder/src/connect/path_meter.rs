//! Combines the kernel's measurements of all connections to one endpoint. Pure: the caller passes the time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::kernel::TcpState;

/// The time constant with which the segment counts decay.
const DECAY_SECONDS: f64 = 20.0;
/// A retransmission ratio is relative to at least this many segments, so that a single loss does not look like a fault.
const MIN_SEGMENTS: f64 = 20.0;
/// A connection that gets no acknowledgement for this long is in an outage, whose retransmissions are not packet loss.
const MIN_OUTAGE: Duration = Duration::from_secs(2);
/// A path is reported as blocked once it has been for this long, which heavy loss rarely causes.
const MIN_BLOCKED_DURATION: Duration = Duration::from_secs(5);
/// A blocked path is reported for this long, which covers the backoff before the next connection.
const BLOCKED_REPORT_DURATION: Duration = Duration::from_secs(45);
/// Older measurements are not reported.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(120);
/// The IPv4 and TCP headers of a packet, with the timestamp option.
const HEADER_BYTES: u64 = 52;

/// The bytes on a network path, including TCP/IP headers and retransmissions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathTraffic {
    /// The bytes to the endpoint.
    pub sent_bytes: u64,
    /// The bytes from the endpoint.
    pub received_bytes: u64,
}

/// The recent quality of a network path.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PathQuality {
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The round-trip time without queueing.
    pub min_round_trip: Duration,
    /// The fraction of the sent segments that were retransmissions. Outages do not count.
    pub retransmission_ratio: f64,
    /// Whether the connections use BBR.
    pub has_bbr: bool,
    /// Whether connections have been retransmitting in vain for a while, and no retransmission has succeeded since.
    pub is_blocked: bool,
}

/// The measurements of the path to one endpoint. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct PathMeter {
    measurements: Arc<Mutex<PathMeasurements>>,
    /// The meters of one link share this total.
    pub(crate) traffic: Arc<Mutex<PathTraffic>>,
}

#[derive(Debug, Default)]
struct PathMeasurements {
    quality: PathQuality,
    sent_segments: f64,
    retransmitted_segments: f64,
    measured_at: Option<Instant>,
    /// When a connection first retransmitted in vain, unless a retransmission has succeeded since.
    blocked_since: Option<Instant>,
    blocked_at: Option<Instant>,
}

/// The part of one connection's history that a meter has counted.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MeteredConnection {
    counted: TcpState,
    /// The state up to which the traffic is counted.
    latest: TcpState,
    /// The end of the data that was waiting during the latest outage, in acknowledged bytes.
    outage_end_bytes: u64,
}

impl PathMeter {
    /// Records the current `state` of a `connection`.
    pub(crate) fn record(&self, connection: &mut MeteredConnection, state: &TcpState, now: Instant) {
        self.record_traffic(connection, state);

        let mut path = self.measurements.lock();
        if state.is_blocked() {
            path.record_blocked(now);
            if state.since_acknowledged >= MIN_OUTAGE {
                connection.outage_end_bytes = state.acknowledged_bytes + state.unacknowledged_bytes;
            }
        }

        // Without a new acknowledgement, the round trip is stale, and the path may be down rather than lossy.
        if state.acknowledged_bytes == connection.counted.acknowledged_bytes || state.round_trip.is_zero() {
            return;
        }

        let previous = std::mem::replace(&mut connection.counted, *state);
        let sent = state.sent_segments.wrapping_sub(previous.sent_segments);
        let retransmitted = state
            .retransmitted_segments
            .wrapping_sub(previous.retransmitted_segments);
        if retransmitted > 0 && !state.is_blocked() {
            path.blocked_since = None;
            path.quality.has_bbr = state.has_bbr;
        }

        if previous.acknowledged_bytes >= connection.outage_end_bytes {
            path.count_segments(sent, retransmitted, now);
        }
        path.quality.round_trip = state.round_trip;
        path.quality.min_round_trip = state.min_round_trip;
        path.measured_at = Some(now);
    }

    /// The quality of the path, unless it has not been measured recently.
    pub fn quality(&self, now: Instant) -> Option<PathQuality> {
        let path = self.measurements.lock();
        if now - path.measured_at? > MAX_SAMPLE_AGE {
            return None;
        }

        let is_blocked = path.was_blocked_recently(now)
            && path
                .blocked_since
                .is_some_and(|since| now - since >= MIN_BLOCKED_DURATION);
        Some(PathQuality { is_blocked, ..path.quality })
    }

    /// Records only the traffic of a `connection`, which has this `state` now.
    pub(crate) fn record_traffic(&self, connection: &mut MeteredConnection, state: &TcpState) {
        let previous = std::mem::replace(&mut connection.latest, *state);
        // The kernel also counts the attempts that a local firewall drops.
        if previous.unacknowledged_bytes > 0 && state.acknowledged_bytes == previous.acknowledged_bytes {
            return;
        }

        let headers = |packets: u32, previous: u32| HEADER_BYTES * u64::from(packets.wrapping_sub(previous));

        let traffic = &mut self.traffic.lock();
        traffic.sent_bytes += state.sent_bytes.saturating_sub(previous.sent_bytes)
            + headers(state.sent_packets, previous.sent_packets);
        traffic.received_bytes += state.received_bytes.saturating_sub(previous.received_bytes)
            + headers(state.received_packets, previous.received_packets);
    }

    /// When a connection was last seen to retransmit in vain.
    pub(crate) fn blocked_at(&self) -> Option<Instant> {
        self.measurements.lock().blocked_at
    }
}

impl PathMeasurements {
    fn was_blocked_recently(&self, now: Instant) -> bool {
        self.blocked_at
            .is_some_and(|time| now - time < BLOCKED_REPORT_DURATION)
    }

    fn record_blocked(&mut self, now: Instant) {
        if self.blocked_since.is_none() || !self.was_blocked_recently(now) {
            self.blocked_since = Some(now);
        }
        self.blocked_at = Some(now);
    }

    fn count_segments(&mut self, sent: u32, retransmitted: u32, now: Instant) {
        let elapsed = self.measured_at.map_or(Duration::ZERO, |time| now - time);
        let decay = (-elapsed.as_secs_f64() / DECAY_SECONDS).exp();
        self.sent_segments = decay * self.sent_segments + f64::from(sent);
        self.retransmitted_segments = decay * self.retransmitted_segments + f64::from(retransmitted);

        let ratio = self.retransmitted_segments / self.sent_segments.max(MIN_SEGMENTS);
        self.quality.retransmission_ratio = ratio.min(1.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Records a minute in which a connection sends 100 segments per second. Returns the ratio at its end.
    fn send_for_a_minute(meter: &PathMeter, start: Instant, retransmissions_per_second: u32) -> f64 {
        let mut connection = MeteredConnection::default();
        for second in 1..=60 {
            let state = TcpState {
                acknowledged_bytes: second.into(),
                round_trip: SECOND / 10,
                sent_segments: 100 * second,
                retransmitted_segments: retransmissions_per_second * second,
                ..TcpState::default()
            };
            meter.record(&mut connection, &state, start + second * SECOND);
        }
        meter.quality(start + 60 * SECOND).unwrap().retransmission_ratio
    }

    #[test]
    fn the_ratio_follows_the_path_across_connections_and_then_expires() {
        let meter = PathMeter::default();
        let start = Instant::now();

        assert!((send_for_a_minute(&meter, start, 10) - 0.1).abs() < 1e-9);
        assert!(send_for_a_minute(&meter, start + 60 * SECOND, 0) < 0.01);
        assert_eq!(meter.quality(start + 121 * SECOND + MAX_SAMPLE_AGE), None);
    }

    #[test]
    fn an_outage_is_not_counted_as_packet_loss() {
        let meter = PathMeter::default();
        let start = Instant::now();
        send_for_a_minute(&meter, start, 0);

        let mut connection = MeteredConnection::default();
        let blocked = TcpState {
            unacknowledged_bytes: 1000,
            unanswered_retransmissions: 5,
            since_acknowledged: MIN_OUTAGE,
            round_trip: SECOND,
            sent_segments: 500,
            retransmitted_segments: 500,
            ..TcpState::default()
        };
        for (second, is_reported) in [(70, false), (75, true)] {
            let now = start + second * SECOND;
            meter.record(&mut connection, &blocked, now);
            assert_eq!(meter.blocked_at(), Some(now));
            assert_eq!(meter.quality(now).unwrap().is_blocked, is_reported);
        }

        let now = start + 76 * SECOND;
        let recovered = TcpState {
            acknowledged_bytes: 1000,
            unanswered_retransmissions: 0,
            ..blocked
        };
        meter.record(&mut connection, &recovered, now);

        let quality = meter.quality(now).unwrap();
        assert_eq!((quality.is_blocked, quality.retransmission_ratio), (false, 0.0));
    }
}
