//! Flow control for a link that goes through a broker. It keeps a few seconds' worth of metrics unacknowledged, so the
//! readers stay busy while everything else waits in the spool, where fresh metrics can go first. Pure: the caller passes
//! the time.
//!
//! While the readers make progress, each lane has a byte limit that follows their speed, starting with slow start. When
//! they stop, the window closes for both lanes. A network outage says nothing about them, and leaves the limits alone.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::Lane;
use forwarder::batch::MAX_BATCH_RAW_BYTES;
use tokio::time::Instant;

use crate::timeouts::{
    BACKLOG_TARGET_LATENCY, FRESH_STALL_TIMEOUT, FRESH_TARGET_LATENCY, MIN_QUEUEING_DELAY,
    READER_STALL_TIMEOUT,
};

const MIN_LIMIT_BYTES: usize = MAX_BATCH_RAW_BYTES / 2;
const MAX_LIMIT_BYTES: usize = 64 * 1024 * 1024;
/// The initial limit for fresh metrics. Most sites never reach it.
const INITIAL_FRESH_LIMIT_BYTES: usize = 8 * MAX_BATCH_RAW_BYTES;
/// In slow start, the limit grows by this many bytes per acknowledged byte.
const GROWTH_PER_ACKED_BYTE: usize = 2;
/// The limit grows to at most this multiple of the bytes that were actually in flight.
const MAX_IN_FLIGHT_MULTIPLE: usize = 3;
/// While the window is not enforced, this many messages per lane are enough to close it again.
const MAX_MESSAGES_PER_LANE: usize = 32 * 1024;

/// A link is reported as blocked for this long after a poll last found it blocked.
const BLOCKED_REPORT_DURATION: Duration = READER_STALL_TIMEOUT;
/// A message of this age leaves the window if an idle reader has received a later message.
const OVERTAKEN_MESSAGE_TIMEOUT: Duration = READER_STALL_TIMEOUT;
/// The bounds of the interval between the single batches that probe stalled readers.
const MIN_PROBE_INTERVAL: Duration = READER_STALL_TIMEOUT;
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(600);

/// The unacknowledged messages of one run.
#[derive(Debug)]
pub(super) struct AckWindow {
    lanes: [LaneAckWindow; 2],
    /// The latest message or heartbeat that has arrived at a reader, per priority.
    latest_arrivals: [u64; 2],
    last_ack_at: Option<Instant>,
    /// The lowest latency of an acknowledgement so far.
    base_latency: Duration,
    /// When a poll last found the link blocked by the readers.
    last_blocked_at: Option<Instant>,
    /// When the link was last known to be cut off from the broker.
    cut_off_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct LaneAckWindow {
    limit_bytes: usize,
    /// The messages that the broker has confirmed, by send sequence number.
    messages: BTreeMap<u64, MessageAwaitingReaderAck>,
    confirmed_bytes: usize,
    /// The bytes that are still on their way to the broker.
    unconfirmed_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
struct MessageAwaitingReaderAck {
    /// Its priority at the broker. A link in strict order sends both priorities in one lane.
    priority: Lane,
    bytes: usize,
    /// The size of the lane's unacknowledged messages when it was confirmed.
    in_flight_bytes: usize,
    confirmed_at: Instant,
}

/// A reader's progress on one run, according to one reply.
#[derive(Debug, Default)]
pub(super) struct ReaderAckProgress<'a> {
    /// The acknowledged ranges, in ascending order.
    pub(super) acked_ranges: &'a [(u64, u64)],
    /// The latest arrival since the reader's previous reply, per priority.
    pub(super) latest_arrivals: [Option<u64>; 2],
    /// Whether the reader is still working on some messages.
    pub(super) is_busy: bool,
}

impl Default for AckWindow {
    fn default() -> Self {
        let lane = |limit_bytes| LaneAckWindow { limit_bytes, ..LaneAckWindow::default() };
        Self {
            lanes: [lane(INITIAL_FRESH_LIMIT_BYTES), lane(MIN_LIMIT_BYTES)],
            latest_arrivals: [0; 2],
            last_ack_at: None,
            base_latency: FRESH_TARGET_LATENCY - MIN_QUEUEING_DELAY,
            last_blocked_at: None,
            cut_off_at: None,
        }
    }
}

impl AckWindow {
    /// The latest message or heartbeat with the priority of `lane` that has arrived at a reader.
    pub(super) fn latest_arrival(&self, lane: Lane) -> u64 {
        self.latest_arrivals[lane as usize]
    }

    pub(super) fn limit_bytes(&self, lane: Lane) -> usize {
        self.lanes[lane as usize].limit_bytes
    }

    /// Whether a delayed acknowledgement could slow the link down.
    pub(super) fn is_over_half_full(&self) -> bool {
        self.lanes
            .iter()
            .any(|lane| lane.unacked_bytes() > lane.limit_bytes / 2)
    }

    /// Whether the readers have recently kept the link from sending.
    pub(super) fn has_blocked_recently(&self, now: Instant) -> bool {
        self.last_blocked_at
            .is_some_and(|time| now - time < BLOCKED_REPORT_DURATION)
    }

    /// Records that no reply could arrive until `time`. The messages in the window start to wait again from then.
    pub(super) fn on_cut_off_until(&mut self, time: Instant) {
        if self.cut_off_at == Some(time) {
            return;
        }
        self.cut_off_at = Some(time);

        for lane in &mut self.lanes {
            for message in lane.messages.values_mut() {
                message.confirmed_at = message.confirmed_at.max(time);
            }
        }
    }

    /// Whether `lane` may send another batch.
    pub(super) fn poll_may_send(&mut self, lane: Lane, now: Instant) -> bool {
        let stall_timeout = match lane {
            Lane::Fresh => FRESH_STALL_TIMEOUT,
            Lane::Backlog => READER_STALL_TIMEOUT,
        };
        let is_open = if self.is_stalled(stall_timeout, now) {
            self.is_probe_batch_due(now)
        } else {
            let window = &self.lanes[lane as usize];
            window.unacked_bytes() < window.limit_bytes
        };

        // Time spent waiting for the broker says nothing about the readers.
        let waits_for_broker = self.lanes[lane as usize].unconfirmed_bytes > 0;
        if !is_open && !waits_for_broker {
            self.last_blocked_at = Some(now);
        }
        is_open
    }

    fn oldest_confirmation(&self) -> Option<Instant> {
        let oldest_messages = self.lanes.iter().filter_map(|lane| lane.messages.values().next());
        oldest_messages.map(|message| message.confirmed_at).min()
    }

    /// For how long a message has been waiting without any acknowledgement.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        let Some(confirmed_at) = self.oldest_confirmation() else {
            return Duration::ZERO;
        };
        now - self.last_ack_at.map_or(confirmed_at, |time| time.max(confirmed_at))
    }

    fn is_stalled(&self, timeout: Duration, now: Instant) -> bool {
        self.silence(now) >= timeout
    }

    /// Readers that have received everything may be stuck on those particular messages. One more batch finds out, with
    /// exponential backoff.
    fn is_probe_batch_due(&self, now: Instant) -> bool {
        let newest_per_lane = self.lanes.iter().filter_map(|lane| lane.messages.last_key_value());
        let Some((&number, newest)) = newest_per_lane.max_by_key(|(number, _)| **number) else {
            return false;
        };
        let Some(oldest_confirmed_at) = self.oldest_confirmation() else {
            return false;
        };

        // Each probe becomes the newest message, so the span grows without a retry counter. If one message was
        // confirmed at 0 s and nothing is acknowledged, probes follow at about 6 s, 18 s and 54 s.
        let unacked_span = newest.confirmed_at - oldest_confirmed_at;
        let interval = (2 * unacked_span).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL);

        let has_arrived = number <= self.latest_arrivals[newest.priority as usize];
        let is_sending = self.lanes.iter().any(|lane| lane.unconfirmed_bytes > 0);
        has_arrived && !is_sending && now >= newest.confirmed_at + interval
    }

    pub(super) fn on_leased(&mut self, lane: Lane, bytes: usize) {
        self.lanes[lane as usize].unconfirmed_bytes += bytes;
    }

    /// Records that `lane` has nothing on its way to the broker. Any remainder was released or set aside.
    pub(super) fn clear_unconfirmed_bytes(&mut self, lane: Lane) {
        self.lanes[lane as usize].unconfirmed_bytes = 0;
    }

    /// Records that the broker has confirmed `bytes` in message `number`.
    pub(super) fn on_broker_receipt(
        &mut self,
        lane: Lane,
        number: u64,
        priority: Lane,
        bytes: usize,
        now: Instant,
    ) {
        let window = &mut self.lanes[lane as usize];
        window.unconfirmed_bytes = window.unconfirmed_bytes.saturating_sub(bytes);
        window.confirmed_bytes += bytes;

        let empty_message =
            MessageAwaitingReaderAck { priority, bytes: 0, in_flight_bytes: 0, confirmed_at: now };
        let message = window.messages.entry(number).or_insert(empty_message);
        message.bytes += bytes;
        message.in_flight_bytes = window.confirmed_bytes;

        if window.messages.len() > MAX_MESSAGES_PER_LANE {
            let evicted_bytes = window.messages.pop_first().map_or(0, |(_, oldest)| oldest.bytes);
            window.confirmed_bytes -= evicted_bytes;
        }
    }

    pub(super) fn on_reply(&mut self, reply: &ReaderAckProgress<'_>, now: Instant) {
        if self.is_stalled(READER_STALL_TIMEOUT, now) {
            // The readers' speed after the stall is unknown, so the backlog returns to slow start.
            self.lanes[Lane::Backlog as usize].limit_bytes = MIN_LIMIT_BYTES;
        }

        // The broker lets fresh messages overtake backlog messages, but never the reverse. If backlog message 9 has
        // arrived, the fresh messages below 9 have left the queue too, so that arrival counts for both priorities.
        let [fresh, backlog] = reply.latest_arrivals.map(Option::unwrap_or_default);
        let latest_arrivals = [fresh.max(backlog), backlog];

        for lane in Lane::ALL {
            let index = lane as usize;
            self.latest_arrivals[index] = self.latest_arrivals[index].max(latest_arrivals[index]);
            self.acknowledge_and_adapt_limit(lane, reply.acked_ranges, now);

            // An idle reader has capacity. The messages that it has overtaken are lost, or another reader is stuck.
            if !reply.is_busy {
                self.lanes[index].release_bytes_while(|number, message| {
                    let is_overtaken = number < latest_arrivals[message.priority as usize];
                    is_overtaken && now - message.confirmed_at >= OVERTAKEN_MESSAGE_TIMEOUT
                });
            }
        }
    }

    /// Removes the latest message of `lane` that is in the `acked_ranges`, and adapts the lane's limit to its latency.
    /// The earlier messages leave the window too, so that one slow reader does not throttle the others.
    fn acknowledge_and_adapt_limit(&mut self, lane: Lane, acked_ranges: &[(u64, u64)], now: Instant) {
        let window = &mut self.lanes[lane as usize];
        let latest_entry = acked_ranges
            .iter()
            .rev()
            .find_map(|&(first, last)| window.messages.range(first..=last).next_back());
        let Some((&latest_number, &message)) = latest_entry else {
            return;
        };
        let acknowledged_bytes = window.release_bytes_while(|number, _| number <= latest_number);

        let latency = now - message.confirmed_at;
        self.base_latency = self.base_latency.min(latency);
        self.last_ack_at = Some(now);

        let target = match lane {
            Lane::Fresh => FRESH_TARGET_LATENCY,
            Lane::Backlog => BACKLOG_TARGET_LATENCY.max(self.base_latency + MIN_QUEUEING_DELAY),
        };

        // The readers needed `latency` for the bytes that were in flight with this message. Scale that to the target:
        // if 4 MiB took 6 s, then 2 MiB fit into 3 s.
        let fitting_bytes = message.in_flight_bytes as u128 * target.as_nanos() / latency.as_nanos().max(1);
        let fitting_bytes = usize::try_from(fitting_bytes).unwrap_or(usize::MAX);

        let limit_bytes = if latency > target {
            window.limit_bytes.min(fitting_bytes)
        } else {
            let grown_bytes = window.limit_bytes + GROWTH_PER_ACKED_BYTE * acknowledged_bytes;

            // Fast acknowledgements under light load do not reveal the readers' capacity.
            let ceiling_bytes = fitting_bytes.min(MAX_IN_FLIGHT_MULTIPLE * message.in_flight_bytes);
            window.limit_bytes.max(grown_bytes.min(ceiling_bytes))
        };
        window.limit_bytes = limit_bytes.clamp(MIN_LIMIT_BYTES, MAX_LIMIT_BYTES);
    }
}

impl LaneAckWindow {
    fn unacked_bytes(&self) -> usize {
        self.confirmed_bytes + self.unconfirmed_bytes
    }

    /// Removes the oldest messages while `should_remove` returns true. Returns their size.
    fn release_bytes_while(
        &mut self,
        should_remove: impl Fn(u64, &MessageAwaitingReaderAck) -> bool,
    ) -> usize {
        let mut removed_bytes = 0;
        while let Some(oldest) = self.messages.first_entry()
            && should_remove(*oldest.key(), oldest.get())
        {
            removed_bytes += oldest.remove().bytes;
        }
        self.confirmed_bytes -= removed_bytes;
        removed_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeouts::URGENT_REPLY_INTERVAL;

    const MESSAGE_BYTES: usize = 16 * 1024;

    /// Sends backlog messages after number `last` until the window closes, and returns the new last number.
    fn fill_window(window: &mut AckWindow, mut last: u64, now: Instant) -> u64 {
        while window.poll_may_send(Lane::Backlog, now) {
            last += 1;
            window.on_broker_receipt(Lane::Backlog, last, Lane::Backlog, MESSAGE_BYTES, now);
        }
        last
    }

    /// Polls a full window for up to an hour while the readers repeat `reply`. Returns how long it took to open.
    fn time_to_open(mut window: AckWindow, reply: Option<ReaderAckProgress<'_>>) -> Option<Duration> {
        let start = Instant::now();
        fill_window(&mut window, 0, start);

        for polls in 1..4 * 3600 {
            let elapsed = URGENT_REPLY_INTERVAL * polls;
            if let Some(reply) = &reply {
                window.on_reply(reply, start + elapsed);
            }
            if window.poll_may_send(Lane::Backlog, start + elapsed) {
                return Some(elapsed);
            }
        }
        None
    }

    #[test]
    fn one_slow_reader_does_not_keep_the_window_closed() {
        let mut window = AckWindow::default();
        let now = Instant::now();
        let last = fill_window(&mut window, 0, now);

        window.on_reply(
            &ReaderAckProgress {
                acked_ranges: &[(last, last)],
                ..ReaderAckProgress::default()
            },
            now,
        );
        assert!(!window.is_over_half_full() && window.poll_may_send(Lane::Backlog, now));
    }

    #[test]
    fn the_queue_becomes_short_again_after_fast_readers_slow_down() {
        let mut window = AckWindow::default();
        let mut now = Instant::now();
        let mut last_sent = 0;
        let mut last_acked = 0;

        // Returns the number of messages that are done and queued after `seconds`.
        let mut read = |seconds: u32, per_second: u64| {
            let previously_acked = last_acked;
            for _ in 0..seconds {
                last_sent = fill_window(&mut window, last_sent, now);
                now += Duration::from_secs(1);
                let range = (last_acked + 1, last_sent.min(last_acked + per_second));
                last_acked = range.1;
                window.on_reply(
                    &ReaderAckProgress { acked_ranges: &[range], ..ReaderAckProgress::default() },
                    now,
                );
            }
            (last_acked - previously_acked, last_sent - last_acked)
        };

        assert!(read(30, 2000).1 > 1000);

        read(120, 50);
        let (delivered, queued) = read(60, 50);
        assert_eq!(delivered, 60 * 50);
        assert!(queued <= 4 * 50, "{queued} messages are queued");
    }

    #[test]
    fn a_stall_closes_both_lanes_however_little_is_in_flight() {
        let mut window = AckWindow::default();
        let now = Instant::now();
        window.on_broker_receipt(Lane::Fresh, 1, Lane::Fresh, 100, now);

        assert_eq!(Lane::ALL.map(|lane| window.poll_may_send(lane, now)), [true; 2]);
        assert_eq!(
            Lane::ALL.map(|lane| window.poll_may_send(lane, now + READER_STALL_TIMEOUT)),
            [true, false]
        );
        assert_eq!(Lane::ALL.map(|lane| window.poll_may_send(lane, now + FRESH_STALL_TIMEOUT)), [false; 2]);
    }

    #[test]
    fn a_network_outage_keeps_the_limit_but_stalled_readers_reset_it() {
        for is_network_outage in [true, false] {
            let mut window = AckWindow::default();
            window.lanes[Lane::Backlog as usize].limit_bytes = 64 * MESSAGE_BYTES;
            let start = Instant::now();
            let last = fill_window(&mut window, 0, start);

            let end = start + Duration::from_secs(55);
            assert!(!window.poll_may_send(Lane::Backlog, end));
            if is_network_outage {
                window.on_cut_off_until(end);
            }
            let reply = ReaderAckProgress { acked_ranges: &[(1, last)], ..ReaderAckProgress::default() };
            window.on_reply(&reply, end + Duration::from_secs(1));

            assert_eq!(window.limit_bytes(Lane::Backlog) >= 64 * MESSAGE_BYTES, is_network_outage);
        }
    }

    #[test]
    fn lost_messages_leave_the_window() {
        let heartbeat = ReaderAckProgress {
            latest_arrivals: [None, Some(100)],
            ..ReaderAckProgress::default()
        };
        assert_eq!(time_to_open(AckWindow::default(), Some(heartbeat)), Some(READER_STALL_TIMEOUT));
    }

    #[test]
    fn stuck_readers_get_only_a_few_probes() {
        let mut window = AckWindow::default();
        let start = Instant::now();
        let last_before_stall = fill_window(&mut window, 0, start);

        let mut last = last_before_stall;
        for now in (0..240).map(|seconds| start + Duration::from_secs(seconds)) {
            window.on_reply(
                &ReaderAckProgress {
                    latest_arrivals: [Some(last + 1); 2],
                    is_busy: true,
                    ..ReaderAckProgress::default()
                },
                now,
            );
            last = fill_window(&mut window, last, now);
        }

        assert_eq!(last - last_before_stall, 4);
    }

    #[test]
    fn silent_or_stuck_readers_keep_the_window_closed() {
        assert_eq!(time_to_open(AckWindow::default(), None), None);
        assert_eq!(time_to_open(AckWindow::default(), Some(ReaderAckProgress::default())), None);
    }
}
