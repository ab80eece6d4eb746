//! Lists the periods in which agents were not running. Watermarks carry them downstream, where they distinguish a
//! permanent gap from one that a backlog has filled.

use std::cmp::Reverse;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use super::{OriginWatermarks, WatermarkTracker};

/// Maximum number of downtimes kept, across all agents.
const MAX_DOWNTIMES: usize = 300;
const MAX_DOWNTIMES_PER_MESSAGE: usize = 4;
/// Watermarks repeat a downtime for this long, so that it outlasts an outage further downstream.
const ANNOUNCEMENT_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// A period in which an agent was not running, and so accepted no metrics. The times are on its clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentDowntime {
    /// The agent's name.
    pub node: String,
    /// The start of the period.
    pub first_ms: WallTime,
    /// The end of the period.
    pub last_ms: WallTime,
}

impl AgentDowntime {
    pub(super) fn new(node: &str, period: TimeRange) -> Self {
        Self {
            node: node.to_owned(),
            first_ms: period.first,
            last_ms: period.last,
        }
    }
}

/// The downtimes of this node and of its origins.
#[derive(Debug, Default)]
pub(super) struct DowntimeHistory {
    /// Newest first.
    pub(super) entries: Vec<AgentDowntime>,
    /// Selects the older entries that the current update announces.
    rotation: usize,
}

impl DowntimeHistory {
    /// Adds `downtime`, unless one of the same agent with the same end is already listed.
    pub(super) fn insert(&mut self, downtime: AgentDowntime) {
        let is_same =
            |entry: &AgentDowntime| entry.last_ms == downtime.last_ms && entry.node == downtime.node;
        if !self.entries.iter().any(is_same) {
            self.entries.push(downtime);
            self.entries.sort_by_key(|entry| Reverse(entry.last_ms));
            self.entries.truncate(MAX_DOWNTIMES);
        }
    }

    /// Moves on to the next entries, for the case that one watermark cannot announce them all.
    pub(super) fn rotate(&mut self) {
        self.rotation = self.rotation.wrapping_add(1);
    }

    /// The entries to send with the watermarks of `origins`: the newest, and the others in rotation.
    pub(super) fn announcements(&self, origins: &OriginWatermarks, now: WallTime) -> Vec<AgentDowntime> {
        let mut recent: Vec<_> = self
            .entries
            .iter()
            .filter(|entry| {
                origins.contains_key(&entry.node) && now.since(entry.last_ms) < ANNOUNCEMENT_PERIOD
            })
            .collect();

        if recent.len() > MAX_DOWNTIMES_PER_MESSAGE {
            let older = &mut recent[1..];
            older.rotate_left(self.rotation % older.len());
        }
        recent.into_iter().take(MAX_DOWNTIMES_PER_MESSAGE).cloned().collect()
    }
}

impl WatermarkTracker {
    /// Records that this agent was not running during `period`.
    pub fn record_own_downtime(&self, period: TimeRange) {
        let state = &mut *self.0.lock();
        state.downtimes.insert(AgentDowntime::new(&state.plan.node, period));
    }
}
