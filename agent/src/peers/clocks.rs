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
    /// For each broker, the sender and arrival time of the last frame that was on time.
    on_time: HashMap<String, (Arc<str>, Steady)>,
}

#[derive(Debug)]
struct Measured {
    period_began: Steady,
    /// The maximum offset from the steady clock, in the current and the previous period.
    ahead: [Offset; 2],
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
        self.ahead_ms.abs() > if self.ahead_ms.is_behind() { BEHIND_MAX } else { AHEAD_MAX }
    }
}

impl Clocks {
    /// Records the timestamp of a frame received directly from `node`.
    pub(crate) fn heard(&self, node: &str, clock: Wall, now: Reading) {
        self.0.lock().note(node, clock, now);
    }

    /// Records the timestamp of a frame from `node` received through `broker` in `lane`.
    pub(crate) fn heard_through(&self, broker: &str, node: &Arc<str>, lane: Lane, clock: Wall, now: Reading) {
        let mut known = self.0.lock();
        let ahead = clock.ahead_of(now.wall);
        let is_on_time = ahead.abs() <= AHEAD_MAX;
        let is_prompt =
            |(other, at): &(Arc<str>, Steady)| other != node && now.steady().since(*at) < ON_TIME_FOR;
        // A broker may let fresh batches overtake the others.
        if is_on_time
            || !ahead.is_behind()
            || (lane == Lane::Fresh && known.on_time.get(broker).is_some_and(is_prompt))
        {
            known.note(node, clock, now);
        }
        if is_on_time {
            known.on_time.insert(broker.to_owned(), (Arc::clone(node), now.steady()));
        }
    }

    /// The clocks that are known at `now`, by name.
    pub(crate) fn shown(&self, now: Reading) -> Vec<ClockShown> {
        let mut known = self.0.lock();
        known.nodes.retain(|_, it| now.steady().since(it.period_began) < KEPT);
        let shown = |(node, it): (&Arc<str>, &Measured)| ClockShown {
            node: node.to_string(),
            ahead_ms: it.ahead[0].max(it.ahead[1]) - now.stepped,
        };
        known.nodes.iter().map(shown).collect()
    }
}

impl Known {
    fn note(&mut self, node: &str, clock: Wall, now: Reading) {
        let ahead = Offset(clock.ahead_of(now.wall).0 + now.stepped.0);
        let now = now.steady();
        let has_room = self.nodes.len() < NODES_MAX && node.len() <= NAME_BYTES_MAX;
        match self.nodes.get_mut(node) {
            Some(it) if now.since(it.period_began) < PERIOD => it.ahead[0] = it.ahead[0].max(ahead),
            Some(it) => *it = Measured { period_began: now, ahead: [ahead, it.ahead[0]] },
            None if has_room => {
                self.nodes.insert(node.into(), Measured { period_began: now, ahead: [ahead; 2] });
            }
            None => {}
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
        clocks.shown(now).into_iter().filter(ClockShown::differs).map(|it| (it.node, it.ahead_ms.0)).collect()
    }

    #[test]
    fn clock_skew_is_reported_until_it_is_corrected() {
        for ahead_ms in [HOURS_MS, -HOURS_MS] {
            let clocks = Clocks::default();
            clocks.heard("us", Wall(at(0).wall.0 + ahead_ms), at(0));
            assert_eq!(differing(&clocks, at(0)), [("us".to_owned(), ahead_ms)]);
            (1..=2).for_each(|minute| clocks.heard("us", at(minute).wall, at(minute)));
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
        let through = |node: &str, lane, sent, came| {
            clocks.heard_through("mq", &node.into(), lane, at(sent).wall, at(came));
        };
        through("us", Lane::Fresh, 0, 0);
        through("asia", Lane::Fresh, 1, 120);
        through("us", Lane::Fresh, 2, 120);
        through("us", Lane::Fresh, 121, 121);
        through("asia", Lane::Backlog, 3, 121);
        assert_eq!(differing(&clocks, at(121)), []);
        through("asia", Lane::Fresh, 2, 122);
        assert_eq!(differing(&clocks, at(122)), [("asia".to_owned(), -HOURS_MS)]);
    }

    #[test]
    fn the_memory_is_bounded() {
        let clocks = Clocks::default();
        (0..2 * NODES_MAX).for_each(|node| clocks.heard(&node.to_string(), Wall(0), at(0)));
        assert_eq!((clocks.shown(at(0)).len(), clocks.shown(at(10)).len()), (NODES_MAX, 0));
    }
}
