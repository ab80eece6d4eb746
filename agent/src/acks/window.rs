//! Flow control for a backlog that goes through a broker. It keeps a few seconds' worth unacknowledged, so the readers
//! stay busy while the broker's queue stays short. Pure: the caller passes the time.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::Lane;
use forwarder::window::{Answer, Window};
use tokio::time::Instant;

/// The target time from the broker's receipt to the acknowledgement.
const TARGET: Duration = Duration::from_secs(3);
/// The path has two hops and several readers, so its window is this many times as large as the window for one hop.
const SCALE: usize = 4;
/// A message that has left the broker stops counting at this age. It is lost, or its reader is slow or stuck.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// Readers that cannot acknowledge look the same as stopped readers, so pacing ends once a backlog has waited this long
/// without any reply. The longer time applies if there have been replies before.
const PATIENCE: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(180)];
/// How often a blocked link must call [`AckWindow::is_open`].
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The unacknowledged backlog of one run.
#[derive(Debug, Default)]
pub(super) struct AckWindow {
    window: Window,
    /// The messages that the broker has confirmed, by send sequence number. `bytes` is their total size.
    messages: BTreeMap<u64, Message>,
    bytes: usize,
    /// The bytes that are still on their way to the broker.
    pub(super) unconfirmed: usize,
    /// The latest message that has arrived at a reader, per lane.
    arrived: [u64; 2],
    has_replies: bool,
    /// How long the link has been blocked since the last reply. Link outages do not count.
    silence: Duration,
    polled_at: Option<Instant>,
}

#[derive(Debug)]
struct Message {
    lane: Lane,
    bytes: usize,
    /// The size of all unacknowledged messages when it was confirmed.
    in_flight: usize,
    confirmed_at: Instant,
}

impl AckWindow {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes + self.unconfirmed == 0
    }

    /// Whether the link may send another batch.
    pub(super) fn is_open(&mut self, now: Instant) -> bool {
        while let Some(oldest) = self.messages.first_entry()
            && *oldest.key() <= self.arrived[oldest.get().lane as usize]
            && now >= oldest.get().confirmed_at + STUCK_AFTER
        {
            self.bytes -= oldest.remove().bytes;
            // An expired message yields no latency sample, so the window returns to slow start, as after a TCP timeout.
            self.window = self.window.min(Window::default());
        }
        let waited = self.polled_at.replace(now).map_or(Duration::ZERO, |at| POLL_INTERVAL.min(now - at));
        if self.bytes + self.unconfirmed < self.limit() {
            return true;
        }
        if self.unconfirmed == 0 {
            self.silence += waited;
        }
        self.silence >= PATIENCE[usize::from(self.has_replies)]
    }

    fn limit(&self) -> usize {
        SCALE * self.window.bytes()
    }

    /// Records that the broker has confirmed `bytes` in message `number`.
    pub(super) fn confirmed(&mut self, number: u64, lane: Lane, bytes: usize, now: Instant) {
        self.unconfirmed = self.unconfirmed.saturating_sub(bytes);
        self.bytes += bytes;
        let message = self.messages.entry(number).or_insert(Message {
            lane,
            bytes: 0,
            in_flight: 0,
            confirmed_at: now,
        });
        (message.bytes, message.in_flight) = (message.bytes + bytes, self.bytes);
        // While pacing is off, the newest messages are enough to keep the window closed.
        while self.bytes > SCALE * forwarder::window::BYTES_MAX * 2
            && let Some((_, oldest)) = self.messages.pop_first()
        {
            self.bytes -= oldest.bytes;
        }
    }

    /// Applies a reply. The messages before the latest that is `done` leave the window too, so that one slow reader does
    /// not throttle the others.
    pub(super) fn replied(&mut self, done: &[(u64, u64)], arrived: [Option<u64>; 2], now: Instant) {
        (self.has_replies, self.silence) = (true, Duration::ZERO);
        self.arrived = [0, 1].map(|lane| self.arrived[lane].max(arrived[lane].unwrap_or(0)));
        let latest =
            done.iter().rev().find_map(|&(first, last)| self.messages.range(first..=last).next_back());
        let Some((&number, &Message { in_flight, confirmed_at, .. })) = latest else { return };
        let later = self.messages.split_off(&(number + 1));
        let bytes: usize = std::mem::replace(&mut self.messages, later).values().map(|it| it.bytes).sum();
        self.bytes -= bytes;
        self.window.answered(
            Answer { bytes: bytes / SCALE, in_flight: in_flight / SCALE, took: now - confirmed_at },
            TARGET,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE_BYTES: usize = 16 * 1024;

    /// Sends messages from number 1 until the window closes, and returns the last number.
    fn fill(window: &mut AckWindow, now: Instant) -> u64 {
        let mut last = 0;
        while window.is_open(now) {
            last += 1;
            window.confirmed(last, Lane::Backlog, MESSAGE_BYTES, now);
        }
        last
    }

    /// Polls a closed window, and returns how long it took to open.
    fn time_to_open(window: &mut AckWindow, start: Instant) -> Duration {
        (1..1000).map(|polls| POLL_INTERVAL * polls).find(|&it| window.is_open(start + it)).unwrap()
    }

    #[test]
    fn one_slow_reader_does_not_keep_the_window_closed() {
        let (mut window, now) = (AckWindow::default(), Instant::now());
        let last = fill(&mut window, now);
        window.replied(&[(last, last)], [None; 2], now + TARGET);
        assert!(window.is_empty() && window.is_open(now + TARGET));
    }

    #[test]
    fn the_queue_becomes_short_again_after_fast_readers_slow_down() {
        const PREFETCH: u64 = 128;
        let (mut window, mut now) = (AckWindow::default(), Instant::now());
        let (mut sent, mut done) = (0, 0);
        // Returns the number of messages that are done and queued after `seconds`.
        let mut read = |seconds: u32, per_second: u64| {
            let before = done;
            for _ in 0..seconds {
                while window.is_open(now) {
                    sent += 1;
                    window.confirmed(sent, Lane::Backlog, MESSAGE_BYTES, now);
                }
                now += Duration::from_secs(1);
                let range = (done + 1, sent.min(done + per_second));
                done = range.1;
                window.replied(&[range], [Some(sent.min(done + PREFETCH)); 2], now);
            }
            (done - before, sent - done)
        };
        assert!(read(30, 2000).1 > 1000);
        read(120, 50);
        let (delivered, queued) = read(60, 50);
        assert_eq!(delivered, 60 * 50);
        assert!(queued <= 4 * 50, "{queued} messages are queued");
    }

    #[test]
    fn lost_messages_leave_the_window() {
        let (mut window, now) = (AckWindow::default(), Instant::now());
        let last = fill(&mut window, now);
        window.replied(&[], [Some(last); 2], now);
        assert_eq!(time_to_open(&mut window, now), STUCK_AFTER);
    }

    #[test]
    fn missing_replies_do_not_block_the_backlog_for_good() {
        for (has_replies, patience) in [false, true].into_iter().zip(PATIENCE) {
            let (mut window, now) = (AckWindow { has_replies, ..AckWindow::default() }, Instant::now());
            fill(&mut window, now);
            assert_eq!(time_to_open(&mut window, now), patience);
        }
    }
}
