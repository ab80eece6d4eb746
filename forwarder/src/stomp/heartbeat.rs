//! Heartbeat negotiation and connection timers. Pure: the caller passes in the time.

use std::time::Duration;

use tokio::time::Instant;

/// The peer is considered dead after this many negotiated intervals without data. ActiveMQ's first heartbeat may arrive
/// two intervals after CONNECTED.
const TOLERANCE: u32 = 3;

/// The heartbeat intervals of one connection. `None` disables heartbeats in that direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Beats {
    /// The maximum time between writes, which is half the negotiated interval.
    send_every: Option<Duration>,
    /// The peer is considered dead after this long without data.
    silent_after: Option<Duration>,
}

impl Beats {
    /// No heartbeats in either direction.
    const NONE: Self = Self { send_every: None, silent_after: None };

    /// Negotiates intervals as specified in "Heart-beating" in STOMP 1.1 and 1.2. `our_offer` applies to both
    /// directions. `peer_offer` is the `heart-beat` header of CONNECTED, `SX,SY` in ms. Returns `None` if that header is
    /// malformed.
    pub(super) fn agreed(our_offer: Duration, peer_offer: Option<&str>) -> Option<Self> {
        let Some(peer_offer) = peer_offer else {
            return Some(Self::NONE);
        };

        let (peer_send_interval, peer_receive_interval) = read_intervals(peer_offer)?;
        let outgoing = agreed_interval(our_offer, peer_receive_interval);
        let incoming = agreed_interval(peer_send_interval, our_offer);
        Some(Self {
            send_every: outgoing.map(|interval| interval / 2),
            silent_after: incoming.map(|interval| interval * TOLERANCE),
        })
    }
}

/// Parses a `heart-beat` header: how often its sender can send heartbeats, and how often it wants to receive them.
pub fn read_intervals(header: &str) -> Option<(Duration, Duration)> {
    let parse_interval = |digits: &str| digits.trim().parse().ok().map(Duration::from_millis);
    let (send_ms, receive_ms) = header.split_once(',')?;
    Some((parse_interval(send_ms)?, parse_interval(receive_ms)?))
}

/// The negotiated interval for one direction: the greater of the sender's and the receiver's values. `None` if either
/// is 0.
pub fn agreed_interval(sender_offer: Duration, receiver_offer: Duration) -> Option<Duration> {
    if sender_offer.is_zero() || receiver_offer.is_zero() {
        return None;
    }
    Some(sender_offer.max(receiver_offer))
}

/// Tracks the peer's last activity and our last write against the negotiated heartbeat intervals.
#[derive(Debug)]
pub(super) struct HeartbeatTimer {
    pub(super) beats: Beats,
    stall_limit: Duration,
    /// When data was last read, or a blocked write last made progress.
    last_alive: Instant,
    /// When data was last written, or the write queue last became non-empty.
    last_written: Instant,
    /// Whether the connection is being read. The read timeout is suspended while it is not.
    is_reading: bool,
}

impl HeartbeatTimer {
    /// Creates the timers for a stream that has not negotiated heartbeats yet.
    pub(super) fn new(stall_limit: Duration, now: Instant) -> Self {
        Self { beats: Beats::NONE, stall_limit, last_alive: now, last_written: now, is_reading: true }
    }

    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    /// Resumes reading, and restarts the read timeout from `now`.
    pub(super) fn listen(&mut self, now: Instant) {
        if !self.is_reading {
            self.is_reading = true;
            self.last_alive = now;
        }
    }

    pub(super) fn stop_listening(&mut self) {
        self.is_reading = false;
    }

    /// Records peer activity: data was read, or a blocked write made progress. ActiveMQ sends no heartbeats while it is
    /// processing thousands of ACKs.
    pub(super) fn has_shown_life(&mut self, now: Instant) {
        self.last_alive = now;
    }

    /// Records that data was written, or that the write queue became non-empty.
    pub(super) fn has_written(&mut self, now: Instant) {
        self.last_written = now;
    }

    /// When the next heartbeat is due, unless something else is written first.
    pub(super) fn beat_at(&self) -> Option<Instant> {
        Some(self.last_written + self.beats.send_every?)
    }

    fn silent_at(&self) -> Option<Instant> {
        if !self.is_reading {
            return None;
        }
        Some(self.last_alive + self.beats.silent_after?)
    }

    fn stalled_at(&self) -> Instant {
        self.last_written + self.stall_limit
    }

    /// When to check the timers again. `is_writing` means that data is waiting to be written.
    pub(super) fn wake_at(&self, is_writing: bool) -> Option<Instant> {
        let write_deadline = if is_writing { Some(self.stalled_at()) } else { self.beat_at() };
        match (write_deadline, self.silent_at()) {
            (Some(write_deadline), Some(read_deadline)) => Some(write_deadline.min(read_deadline)),
            (deadline, None) | (None, deadline) => deadline,
        }
    }

    /// How long the peer has been silent, if it counts as dead.
    pub(super) fn silence(&self, is_writing: bool, now: Instant) -> Option<Duration> {
        if self.silent_at().is_some_and(|deadline| deadline <= now) {
            return Some(now - self.last_alive);
        }
        if is_writing && self.stalled_at() <= now {
            return Some(now - self.last_written);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(our_offer_ms: u64, peer_offer: Option<&str>, send_ms: Option<u64>, timeout_ms: Option<u64>) {
        let expected = Beats {
            send_every: send_ms.map(Duration::from_millis),
            silent_after: timeout_ms.map(Duration::from_millis),
        };
        assert_eq!(Beats::agreed(Duration::from_millis(our_offer_ms), peer_offer), Some(expected));
    }

    #[test]
    fn the_slower_end_sets_the_pace() {
        check(10_000, Some("10000,10000"), Some(5_000), Some(30_000));
        check(10_000, Some("2000,20000"), Some(10_000), Some(30_000));
        check(1_000, Some("4000,500"), Some(500), Some(12_000));
    }

    #[test]
    fn zero_from_either_end_means_none() {
        check(10_000, Some("0,10000"), Some(5_000), None);
        check(10_000, Some("10000,0"), None, Some(30_000));
        check(0, Some("10000,10000"), None, None);
        check(10_000, None, None, None);
    }

    #[test]
    fn a_malformed_heart_beat_header_is_an_error() {
        for header in ["", "10", "10,", "a,b", "-1,0", "1,2,3"] {
            assert_eq!(Beats::agreed(Duration::from_secs(10), Some(header)), None, "{header}");
        }
    }
}
