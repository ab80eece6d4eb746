//! Heartbeat negotiation and connection timers. Pure: the caller passes in the time.

use std::time::Duration;

use tokio::time::Instant;

/// The peer is considered dead after this many negotiated intervals without data. ActiveMQ's first heartbeat may arrive
/// two intervals after CONNECTED.
const MAX_MISSED_HEARTBEATS: u32 = 3;

/// The heartbeat intervals of one connection. `None` disables heartbeats in that direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HeartbeatIntervals {
    /// The maximum time between writes, which is half the negotiated interval.
    send_interval: Option<Duration>,
    /// The peer is considered dead after this long without data.
    read_timeout: Option<Duration>,
}

impl HeartbeatIntervals {
    /// No heartbeats in either direction.
    const NONE: Self = Self { send_interval: None, read_timeout: None };

    /// Negotiates intervals as specified in "Heart-beating" in STOMP 1.1 and 1.2. `our_offer` applies to both
    /// directions. `peer_offer` is the `heart-beat` header of CONNECTED, `SX,SY` in ms. Returns `None` if that header
    /// is malformed.
    pub(super) fn negotiate(our_offer: Duration, peer_offer: Option<&str>) -> Option<Self> {
        let Some(peer_offer) = peer_offer else {
            return Some(Self::NONE);
        };

        let (peer_send_interval, peer_receive_interval) = parse_heartbeat_header(peer_offer)?;
        let outgoing = negotiate_heartbeat_interval(our_offer, peer_receive_interval);
        let incoming = negotiate_heartbeat_interval(peer_send_interval, our_offer);
        Some(Self {
            send_interval: outgoing.map(|interval| interval / 2),
            read_timeout: incoming.map(|interval| interval * MAX_MISSED_HEARTBEATS),
        })
    }
}

/// Parses a `heart-beat` header: how often its sender can send heartbeats, and how often it wants to receive them.
pub fn parse_heartbeat_header(header: &str) -> Option<(Duration, Duration)> {
    let parse_interval = |digits: &str| digits.trim().parse().ok().map(Duration::from_millis);
    let (send_ms, receive_ms) = header.split_once(',')?;
    Some((parse_interval(send_ms)?, parse_interval(receive_ms)?))
}

/// The negotiated interval for one direction: the greater of the sender's and the receiver's values. `None` if either
/// is 0.
pub fn negotiate_heartbeat_interval(sender_offer: Duration, receiver_offer: Duration) -> Option<Duration> {
    if sender_offer.is_zero() || receiver_offer.is_zero() {
        return None;
    }
    Some(sender_offer.max(receiver_offer))
}

/// Tracks the peer's last activity and our last write against the negotiated heartbeat intervals.
#[derive(Debug)]
pub(super) struct HeartbeatTimer {
    pub(super) intervals: HeartbeatIntervals,
    write_timeout: Duration,
    /// When data was last read, or a blocked write last made progress.
    last_peer_activity_at: Instant,
    /// When data was last written, or the write queue last became non-empty.
    last_write_at: Instant,
    /// Whether the connection is being read. The read timeout is suspended while it is not.
    is_reading: bool,
}

impl HeartbeatTimer {
    /// Creates the timers for a stream that has not negotiated heartbeats yet.
    pub(super) fn new(write_timeout: Duration, now: Instant) -> Self {
        Self {
            intervals: HeartbeatIntervals::NONE,
            write_timeout,
            last_peer_activity_at: now,
            last_write_at: now,
            is_reading: true,
        }
    }

    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    /// Resumes reading, and restarts the read timeout from `now`.
    pub(super) fn resume_reading(&mut self, now: Instant) {
        if !self.is_reading {
            self.is_reading = true;
            self.last_peer_activity_at = now;
        }
    }

    pub(super) fn pause_reading(&mut self) {
        self.is_reading = false;
    }

    /// Records peer activity: data was read, or a blocked write made progress. ActiveMQ sends no heartbeats while it is
    /// processing thousands of ACKs.
    pub(super) fn on_peer_activity(&mut self, now: Instant) {
        self.last_peer_activity_at = now;
    }

    /// Records that data was written, or that the write queue became non-empty.
    pub(super) fn reset_write_timer(&mut self, now: Instant) {
        self.last_write_at = now;
    }

    /// When the next heartbeat is due, unless something else is written first.
    pub(super) fn next_heartbeat_at(&self) -> Option<Instant> {
        Some(self.last_write_at + self.intervals.send_interval?)
    }

    fn read_deadline(&self) -> Option<Instant> {
        if !self.is_reading {
            return None;
        }
        Some(self.last_peer_activity_at + self.intervals.read_timeout?)
    }

    fn write_deadline(&self) -> Instant {
        self.last_write_at + self.write_timeout
    }

    /// When to check the timers again. `is_writing` means that data is waiting to be written.
    pub(super) fn next_deadline(&self, is_writing: bool) -> Option<Instant> {
        let write_deadline = if is_writing {
            Some(self.write_deadline())
        } else {
            self.next_heartbeat_at()
        };
        match (write_deadline, self.read_deadline()) {
            (Some(write_deadline), Some(read_deadline)) => Some(write_deadline.min(read_deadline)),
            (deadline, None) | (None, deadline) => deadline,
        }
    }

    /// How long the peer has been silent, if it counts as dead.
    pub(super) fn idle_time_if_expired(&self, is_writing: bool, now: Instant) -> Option<Duration> {
        if self.read_deadline().is_some_and(|deadline| deadline <= now) {
            return Some(now - self.last_peer_activity_at);
        }
        if is_writing && self.write_deadline() <= now {
            return Some(now - self.last_write_at);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_negotiated_intervals(
        our_offer_ms: u64,
        peer_offer: Option<&str>,
        send_ms: Option<u64>,
        timeout_ms: Option<u64>,
    ) {
        let expected = HeartbeatIntervals {
            send_interval: send_ms.map(Duration::from_millis),
            read_timeout: timeout_ms.map(Duration::from_millis),
        };
        assert_eq!(
            HeartbeatIntervals::negotiate(Duration::from_millis(our_offer_ms), peer_offer),
            Some(expected)
        );
    }

    #[test]
    fn the_slower_end_sets_the_pace() {
        assert_negotiated_intervals(10_000, Some("10000,10000"), Some(5_000), Some(30_000));
        assert_negotiated_intervals(10_000, Some("2000,20000"), Some(10_000), Some(30_000));
        assert_negotiated_intervals(1_000, Some("4000,500"), Some(500), Some(12_000));
    }

    #[test]
    fn zero_from_either_end_means_none() {
        assert_negotiated_intervals(10_000, Some("0,10000"), Some(5_000), None);
        assert_negotiated_intervals(10_000, Some("10000,0"), None, Some(30_000));
        assert_negotiated_intervals(0, Some("10000,10000"), None, None);
        assert_negotiated_intervals(10_000, None, None, None);
    }

    #[test]
    fn a_malformed_heart_beat_header_is_an_error() {
        for header in ["", "10", "10,", "a,b", "-1,0", "1,2,3"] {
            assert_eq!(
                HeartbeatIntervals::negotiate(Duration::from_secs(10), Some(header)),
                None,
                "{header}"
            );
        }
    }
}
