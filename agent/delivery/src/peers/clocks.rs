//! Estimates the clock skew between this node and other nodes. No I/O: callers pass in the time.
//!
//! Nodes timestamp their frames. Transit delay makes the sender's clock appear behind, never ahead, so the estimate
//! uses the frame with the lowest delay.
//!
//! A frame can be queued in a broker for hours. A clock seen through a broker is therefore considered behind only if
//! the node has measured the same offset in the opposite direction, or if frames from other nodes are arriving on time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forwarder::{ClockOffset, ClockReading, Lane, SteadyTime, WallTime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::timeouts::{
    MAX_CLOCK_UNCERTAINTY, MIN_CORRECTED_SKEW, PROMPT_BROKER_WINDOW, SAMPLING_PERIOD, SELF_METRICS_INTERVAL,
};

/// Skew threshold for a clock that is ahead.
const MAX_SKEW_AHEAD: Duration = MIN_CORRECTED_SKEW;
/// Skew threshold for a clock that is behind. It exceeds the delay of a slow link.
const MAX_SKEW_BEHIND: Duration = MAX_CLOCK_UNCERTAINTY;
/// A frame from a broker is on time if its timestamp is this close to the local clock.
const ON_TIME_TOLERANCE: Duration = MAX_SKEW_AHEAD;
/// A node is evicted if it has not reported its time for this long.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Batches still carry the times of a slow clock for this long after it is corrected.
const CLOCK_LAG_RETENTION: Duration = SELF_METRICS_INTERVAL;
/// Limits on the number and length of node names received through a broker.
const MAX_NODES: usize = 4096;
const MAX_NAME_BYTES: usize = 128;

/// The clock offsets of the nodes that send batches to this node.
#[derive(Debug, Default)]
pub struct ClockSkewEstimator(Mutex<ClockSkewState>);

#[derive(Debug, Default)]
struct ClockSkewState {
    nodes: BTreeMap<Arc<str>, ClockOffsetEstimate>,
    /// The last frame that was on time, by broker.
    on_time_frames: HashMap<String, PromptBrokerDelivery>,
}

/// A frame that has passed through a broker without delay.
#[derive(Debug)]
struct PromptBrokerDelivery {
    sender: Arc<str>,
    arrived_at: SteadyTime,
}

/// The maximum offset of one node's clock from the steady clock, in the current and the previous period.
#[derive(Debug)]
struct ClockOffsetEstimate {
    period_started_at: SteadyTime,
    current_max: ClockOffset,
    previous_max: ClockOffset,
}

/// The clock of another node in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerClockView {
    /// The name of the other node.
    pub node: String,
    /// How far it is ahead of this node's clock. Negative if it is behind.
    pub ahead_ms: ClockOffset,
}

/// The largest recent lag among the senders' clocks. Their batches look that much older than they are.
#[derive(Debug, Default)]
pub struct RecentClockLag {
    lag: Duration,
    seen_at: SteadyTime,
}

impl RecentClockLag {
    /// Records the current clock offsets of the peers.
    pub fn update(&mut self, clocks: &[PeerClockView], now: SteadyTime) {
        let slow_clocks = clocks
            .iter()
            .filter(|clock| clock.ahead_ms.is_behind() && clock.is_skewed());
        if let Some(lag) = slow_clocks.map(|clock| clock.ahead_ms.abs()).max() {
            *self = Self { lag, seen_at: now };
        } else if now.since(self.seen_at) >= CLOCK_LAG_RETENTION {
            self.lag = Duration::ZERO;
        }
    }

    /// Whether a batch of this apparent `age` may be on time.
    pub fn explains(&self, age: Duration) -> bool {
        age <= self.lag + ON_TIME_TOLERANCE
    }
}

impl PeerClockView {
    /// Whether the skew exceeds the threshold.
    pub fn is_skewed(&self) -> bool {
        let threshold = if self.ahead_ms.is_behind() {
            MAX_SKEW_BEHIND
        } else {
            MAX_SKEW_AHEAD
        };
        self.ahead_ms.abs() > threshold
    }
}

impl ClockSkewEstimator {
    /// Records the timestamp of a frame received directly from `node`.
    pub(crate) fn on_direct_frame(&self, node: &str, sent_at: WallTime, now: ClockReading) {
        self.0.lock().record_timestamp(node, sent_at, now);
    }

    /// Records the timestamp of a frame from `node` received through `broker` in `lane`.
    pub(crate) fn on_frame_through_broker(
        &self,
        broker: &str,
        node: &Arc<str>,
        lane: Lane,
        sent_at: WallTime,
        now: ClockReading,
    ) {
        let mut state = self.0.lock();
        let offset = sent_at.offset_from(now.wall);
        let is_on_time = offset.abs() <= ON_TIME_TOLERANCE;
        let may_be_delayed = offset.is_behind() && !is_on_time;

        // A broker may let fresh batches overtake the others, so a prompt broker rules out a delay only in that lane.
        if !may_be_delayed || (lane == Lane::Fresh && state.is_broker_prompt(broker, node, now.steady())) {
            state.record_timestamp(node, sent_at, now);
        }

        if is_on_time {
            let frame = PromptBrokerDelivery { sender: Arc::clone(node), arrived_at: now.steady() };
            state.on_time_frames.insert(broker.to_owned(), frame);
        }
    }

    /// Records the timestamp of a frame from `node`, which has measured its own clock at `reply_offset` from a reply.
    ///
    /// As in NTP, a delay lowers one measurement and raises the other, so both are correct if they agree.
    pub(crate) fn on_round_trip(
        &self,
        node: &str,
        reply_offset: ClockOffset,
        sent_at: WallTime,
        now: ClockReading,
    ) {
        let round_trip_time = (reply_offset - sent_at.offset_from(now.wall)).abs();
        if round_trip_time <= ON_TIME_TOLERANCE {
            let mut state = self.0.lock();
            state.nodes.remove(node);
            state.record_timestamp(node, sent_at, now);
        }
    }

    /// The clocks that are known at `now`, by name.
    pub fn prune_and_list_clocks(&self, now: ClockReading) -> Vec<PeerClockView> {
        let mut state = self.0.lock();
        state
            .nodes
            .retain(|_, estimate| now.steady().since(estimate.period_started_at) < EVICTION_TIMEOUT);

        let mut views = Vec::new();
        for (node, estimate) in &state.nodes {
            views.push(PeerClockView { node: node.to_string(), ahead_ms: estimate.offset(now) });
        }
        views
    }

    /// The same clocks as a map.
    pub fn offsets(&self, now: ClockReading) -> BTreeMap<String, ClockOffset> {
        let clocks = self.prune_and_list_clocks(now);
        clocks.into_iter().map(|clock| (clock.node, clock.ahead_ms)).collect()
    }

    /// How far the clock of `node` is ahead of this node's. Zero if that is unknown.
    pub fn offset_of(&self, node: &str, now: ClockReading) -> ClockOffset {
        match self.0.lock().nodes.get(node) {
            Some(estimate) => estimate.offset(now),
            None => ClockOffset::default(),
        }
    }
}

impl ClockOffsetEstimate {
    fn offset(&self, now: ClockReading) -> ClockOffset {
        self.current_max.max(self.previous_max) - now.wall_offset
    }
}

impl ClockSkewState {
    /// Whether `broker` has recently delivered a frame on time, and that frame was not from `node`.
    fn is_broker_prompt(&self, broker: &str, node: &Arc<str>, now: SteadyTime) -> bool {
        let Some(frame) = self.on_time_frames.get(broker) else {
            return false;
        };
        frame.sender != *node && now.since(frame.arrived_at) < PROMPT_BROKER_WINDOW
    }

    fn record_timestamp(&mut self, node: &str, sent_at: WallTime, now: ClockReading) {
        // An offset from the steady clock stays valid when this node's clock is stepped.
        let offset = ClockOffset(sent_at.offset_from(now.wall).0 + now.wall_offset.0);
        let steady_now = now.steady();

        let Some(estimate) = self.nodes.get_mut(node) else {
            let has_capacity = self.nodes.len() < MAX_NODES && node.len() <= MAX_NAME_BYTES;
            if has_capacity {
                let estimate = ClockOffsetEstimate {
                    period_started_at: steady_now,
                    current_max: offset,
                    previous_max: offset,
                };
                self.nodes.insert(node.into(), estimate);
            }
            return;
        };

        if steady_now.since(estimate.period_started_at) < SAMPLING_PERIOD {
            estimate.current_max = estimate.current_max.max(offset);
        } else {
            estimate.period_started_at = steady_now;
            estimate.previous_max = estimate.current_max;
            estimate.current_max = offset;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: i64 = 60_000;
    const HOURS_MS: i64 = 120 * MINUTE_MS;

    fn at_minute(minute: i64) -> ClockReading {
        ClockReading {
            wall: WallTime(1_000_000_000 + minute * MINUTE_MS),
            wall_offset: ClockOffset(0),
        }
    }

    fn skewed_clocks(clocks: &ClockSkewEstimator, now: ClockReading) -> Vec<(String, i64)> {
        clocks
            .prune_and_list_clocks(now)
            .into_iter()
            .filter(PeerClockView::is_skewed)
            .map(|view| (view.node, view.ahead_ms.0))
            .collect()
    }

    #[test]
    fn clock_skew_is_reported_until_it_is_corrected() {
        for ahead_ms in [HOURS_MS, -HOURS_MS] {
            let clocks = ClockSkewEstimator::default();
            clocks.on_direct_frame("us", WallTime(at_minute(0).wall.0 + ahead_ms), at_minute(0));
            assert_eq!(skewed_clocks(&clocks, at_minute(0)), [("us".to_owned(), ahead_ms)]);

            for minute in 1..=2 {
                clocks.on_direct_frame("us", at_minute(minute).wall, at_minute(minute));
            }
            assert_eq!(skewed_clocks(&clocks, at_minute(2)), []);
        }
    }

    #[test]
    fn a_step_of_this_clock_counts_at_once() {
        let clocks = ClockSkewEstimator::default();
        clocks.on_direct_frame("us", WallTime(at_minute(0).wall.0 + HOURS_MS), at_minute(0));

        assert_eq!(
            skewed_clocks(&clocks, ClockReading { wall_offset: ClockOffset(HOURS_MS), ..at_minute(120) }),
            []
        );
    }

    #[test]
    fn frames_that_were_delayed_show_no_clock_skew() {
        let clocks = ClockSkewEstimator::default();
        clocks.on_direct_frame("us", at_minute(0).wall, at_minute(0));
        clocks.on_direct_frame("us", at_minute(1).wall, at_minute(9));

        assert_eq!(skewed_clocks(&clocks, at_minute(9)), []);
    }

    #[test]
    fn a_broker_with_a_backlog_shows_no_clock_skew() {
        let clocks = ClockSkewEstimator::default();
        let receive = |node: &str, lane, send_minute, arrival_minute| {
            clocks.on_frame_through_broker(
                "mq",
                &node.into(),
                lane,
                at_minute(send_minute).wall,
                at_minute(arrival_minute),
            );
        };

        receive("us", Lane::Fresh, 0, 0);
        receive("asia", Lane::Fresh, 1, 120);
        receive("us", Lane::Fresh, 2, 120);
        receive("us", Lane::Fresh, 121, 121);
        receive("asia", Lane::Backlog, 3, 121);
        assert_eq!(skewed_clocks(&clocks, at_minute(121)), []);

        receive("asia", Lane::Fresh, 2, 122);
        assert_eq!(skewed_clocks(&clocks, at_minute(122)), [("asia".to_owned(), -HOURS_MS)]);
    }

    #[test]
    fn a_round_trip_distinguishes_a_slow_clock_from_a_delay() {
        let clocks = ClockSkewEstimator::default();
        clocks.on_round_trip("us", ClockOffset(-MINUTE_MS), at_minute(0).wall, at_minute(120));
        assert_eq!(skewed_clocks(&clocks, at_minute(120)), []);

        clocks.on_round_trip("us", ClockOffset(-HOURS_MS), at_minute(0).wall, at_minute(120));
        assert_eq!(skewed_clocks(&clocks, at_minute(120)), [("us".to_owned(), -HOURS_MS)]);
    }

    #[test]
    fn a_slow_clock_explains_old_batches_until_a_minute_after_its_correction() {
        let age = Duration::from_secs(601);
        let clock = PeerClockView {
            node: "us".to_owned(),
            ahead_ms: ClockOffset(-10 * MINUTE_MS),
        };
        let mut lag = RecentClockLag::default();

        lag.update(&[clock], SteadyTime(0));
        lag.update(&[], SteadyTime(1000));
        assert!(lag.explains(age));
        assert!(!lag.explains(2 * age));

        lag.update(&[], SteadyTime(MINUTE_MS));
        assert!(!lag.explains(age));
    }

    #[test]
    fn the_memory_is_bounded() {
        let clocks = ClockSkewEstimator::default();
        for node in 0..2 * MAX_NODES {
            clocks.on_direct_frame(&node.to_string(), WallTime(0), at_minute(0));
        }

        assert_eq!(clocks.prune_and_list_clocks(at_minute(0)).len(), MAX_NODES);
        assert_eq!(clocks.prune_and_list_clocks(at_minute(10)).len(), 0);
    }
}
