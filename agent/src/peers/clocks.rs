//! Estimates the clock skew between this node and other nodes. No I/O: callers pass in the time.
//!
//! Nodes timestamp their frames. Transit delay makes the sender's clock appear behind, never ahead, so the estimate
//! uses the frame with the lowest delay.
//!
//! A frame can be queued in a broker for hours. A clock seen through a broker is therefore considered behind only if
//! frames from other nodes are arriving on time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Lane, Offset, Reading, Steady, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Skew threshold for a clock that is ahead.
const AHEAD_MAX: Duration = Duration::from_secs(30);
/// Skew threshold for a clock that is behind. It exceeds the delay of a slow link.
const BEHIND_MAX: Duration = Duration::from_secs(120);
/// The estimate covers two periods of at least this length. An idle agent sends one frame per minute.
const PERIOD: Duration = Duration::from_secs(45);
/// After a frame arrives on time, its broker is assumed to have no delay for this long.
const ON_TIME_FOR: Duration = Duration::from_secs(90);
/// A node is evicted if it has not reported its time for this long.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// Limits on the number and length of node names received through a broker.
const NODES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 128;

/// The clock offsets of the nodes that send batches to this node.
#[derive(Debug, Default)]
pub(crate) struct Clocks(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    nodes: BTreeMap<Arc<str>, Measured>,
    /// The last frame that was on time, by broker.
    on_time: HashMap<String, OnTimeFrame>,
}

/// A frame that has passed through a broker without delay.
#[derive(Debug)]
struct OnTimeFrame {
    sender: Arc<str>,
    arrived_at: Steady,
}

/// The maximum offset of one node's clock from the steady clock, in the current and the previous period.
#[derive(Debug)]
struct Measured {
    period_began: Steady,
    current_max: Offset,
    previous_max: Offset,
}

/// The clock of another node in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockShown {
    pub(crate) node: String,
    /// How far it is ahead of this node's clock. Negative if it is behind.
    pub(crate) ahead_ms: Offset,
}

impl ClockShown {
    /// Whether the skew exceeds the threshold.
    pub(crate) fn differs(&self) -> bool {
        let threshold = if self.ahead_ms.is_behind() { BEHIND_MAX } else { AHEAD_MAX };
        self.ahead_ms.abs() > threshold
    }
}

impl Clocks {
    /// Records the timestamp of a frame received directly from `node`.
    pub(crate) fn heard(&self, node: &str, sent_at: Wall, now: Reading) {
        self.0.lock().note(node, sent_at, now);
    }

    /// Records the timestamp of a frame from `node` received through `broker` in `lane`.
    pub(crate) fn heard_through(
        &self,
        broker: &str,
        node: &Arc<str>,
        lane: Lane,
        sent_at: Wall,
        now: Reading,
    ) {
        let mut state = self.0.lock();
        let offset = sent_at.ahead_of(now.wall);
        let is_on_time = offset.abs() <= AHEAD_MAX;
        let may_be_delayed = offset.is_behind() && !is_on_time;

        // A broker may let fresh batches overtake the others, so a prompt broker rules out a delay only in that lane.
        if !may_be_delayed || (lane == Lane::Fresh && state.is_broker_prompt(broker, node, now.steady())) {
            state.note(node, sent_at, now);
        }

        if is_on_time {
            let frame = OnTimeFrame { sender: Arc::clone(node), arrived_at: now.steady() };
            state.on_time.insert(broker.to_owned(), frame);
        }
    }

    /// The clocks that are known at `now`, by name.
    pub(crate) fn shown(&self, now: Reading) -> Vec<ClockShown> {
        let mut state = self.0.lock();
        state.nodes.retain(|_, estimate| now.steady().since(estimate.period_began) < KEPT);

        let mut views = Vec::new();
        for (node, estimate) in &state.nodes {
            let steady_offset = estimate.current_max.max(estimate.previous_max);
            views.push(ClockShown { node: node.to_string(), ahead_ms: steady_offset - now.stepped });
        }
        views
    }
}

impl Known {
    /// Whether `broker` has recently delivered a frame on time, and that frame was not from `node`.
    fn is_broker_prompt(&self, broker: &str, node: &Arc<str>, now: Steady) -> bool {
        let Some(frame) = self.on_time.get(broker) else { return false };
        frame.sender != *node && now.since(frame.arrived_at) < ON_TIME_FOR
    }

    fn note(&mut self, node: &str, sent_at: Wall, now: Reading) {
        // An offset from the steady clock stays valid when this node's clock is stepped.
        let offset = Offset(sent_at.ahead_of(now.wall).0 + now.stepped.0);
        let steady_now = now.steady();

        let Some(estimate) = self.nodes.get_mut(node) else {
            let has_capacity = self.nodes.len() < NODES_MAX && node.len() <= NAME_BYTES_MAX;
            if has_capacity {
                let estimate =
                    Measured { period_began: steady_now, current_max: offset, previous_max: offset };
                self.nodes.insert(node.into(), estimate);
            }
            return;
        };

        if steady_now.since(estimate.period_began) < PERIOD {
            estimate.current_max = estimate.current_max.max(offset);
        } else {
            estimate.period_began = steady_now;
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

    fn at(minute: i64) -> Reading {
        Reading { wall: Wall(1_000_000_000 + minute * MINUTE_MS), stepped: Offset(0) }
    }

    fn differing(clocks: &Clocks, now: Reading) -> Vec<(String, i64)> {
        clocks
            .shown(now)
            .into_iter()
            .filter(ClockShown::differs)
            .map(|view| (view.node, view.ahead_ms.0))
            .collect()
    }

    #[test]
    fn clock_skew_is_reported_until_it_is_corrected() {
        for ahead_ms in [HOURS_MS, -HOURS_MS] {
            let clocks = Clocks::default();
            clocks.heard("us", Wall(at(0).wall.0 + ahead_ms), at(0));
            assert_eq!(differing(&clocks, at(0)), [("us".to_owned(), ahead_ms)]);

            for minute in 1..=2 {
                clocks.heard("us", at(minute).wall, at(minute));
            }
            assert_eq!(differing(&clocks, at(2)), []);
        }
    }

    #[test]
    fn a_step_of_this_clock_counts_at_once() {
        let clocks = Clocks::default();
        clocks.heard("us", Wall(at(0).wall.0 + HOURS_MS), at(0));

        assert_eq!(differing(&clocks, Reading { stepped: Offset(HOURS_MS), ..at(120) }), []);
    }

    #[test]
    fn frames_that_were_delayed_show_no_clock_skew() {
        let clocks = Clocks::default();
        clocks.heard("us", at(0).wall, at(0));
        clocks.heard("us", at(1).wall, at(9));

        assert_eq!(differing(&clocks, at(9)), []);
    }

    #[test]
    fn a_broker_with_a_backlog_shows_no_clock_skew() {
        let clocks = Clocks::default();
        let receive = |node: &str, lane, send_minute, arrival_minute| {
            clocks.heard_through("mq", &node.into(), lane, at(send_minute).wall, at(arrival_minute));
        };

        receive("us", Lane::Fresh, 0, 0);
        receive("asia", Lane::Fresh, 1, 120);
        receive("us", Lane::Fresh, 2, 120);
        receive("us", Lane::Fresh, 121, 121);
        receive("asia", Lane::Backlog, 3, 121);
        assert_eq!(differing(&clocks, at(121)), []);

        receive("asia", Lane::Fresh, 2, 122);
        assert_eq!(differing(&clocks, at(122)), [("asia".to_owned(), -HOURS_MS)]);
    }

    #[test]
    fn the_memory_is_bounded() {
        let clocks = Clocks::default();
        for node in 0..2 * NODES_MAX {
            clocks.heard(&node.to_string(), Wall(0), at(0));
        }

        assert_eq!(clocks.shown(at(0)).len(), NODES_MAX);
        assert_eq!(clocks.shown(at(10)).len(), 0);
    }
}
