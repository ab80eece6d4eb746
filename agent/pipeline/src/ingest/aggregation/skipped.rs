//! Counts the points that matched an aggregate but could not be aggregated.

use std::time::Duration;

use forwarder::WallTime;
use line::LineSenderIdentity;
use serde::{Deserialize, Serialize};
use topology::exporter_label::to_graphite_name;

/// Skipped points are reported for this long. After such a pause, the next one starts a new episode.
pub const REPORT_DURATION: Duration = Duration::from_secs(10 * 60);
/// The status shows this much of a metric name.
const MAX_EXAMPLE_CHARS: usize = 100;

/// Why a point is missing from a result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum SkipReason {
    /// It was accepted after the `wait` of its bucket.
    Late,
    /// Its timestamp is too far ahead.
    Future,
    /// Its output series does not fit into `aggregate_memory`.
    MemoryLimit,
    /// Its output name is empty or too long.
    InvalidName,
    /// Aggregating it would give a wrong result.
    #[default]
    #[serde(other)]
    Unsupported,
}

impl SkipReason {
    /// In the order of the discriminants.
    const ALL: [Self; 5] =
        [Self::Late, Self::Future, Self::MemoryLimit, Self::InvalidName, Self::Unsupported];
}

/// The points that were skipped for one reason, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SkippedPointsView {
    /// Why the points were skipped.
    pub reason: SkipReason,
    /// The count since startup.
    pub total: u64,
    /// The count, start and end of the latest episode.
    pub count: u64,
    /// When the first point was skipped.
    pub first_ms: WallTime,
    /// When the latest point was skipped.
    pub last_ms: WallTime,
    /// The sender and the name of a recent point.
    pub client: String,
    /// The name of one of the points.
    pub example: String,
}

/// The skipped points since startup.
#[derive(Debug)]
pub(super) struct SkippedPointLog {
    by_reason: [SkippedPointsView; SkipReason::ALL.len()],
}

impl Default for SkippedPointLog {
    fn default() -> Self {
        Self {
            by_reason: SkipReason::ALL
                .map(|reason| SkippedPointsView { reason, ..SkippedPointsView::default() }),
        }
    }
}

impl SkippedPointLog {
    pub(super) fn record(
        &mut self,
        reason: SkipReason,
        sender: &LineSenderIdentity,
        name: &[u8],
        now: WallTime,
    ) {
        let points = &mut self.by_reason[reason as usize];
        if now.offset_from(points.last_ms).abs() >= REPORT_DURATION {
            points.count = 0;
            points.first_ms = now;
        }

        // One example per read is enough.
        if points.last_ms != now {
            points.client = sender.peer.to_string();
            points.example = String::from_utf8_lossy(&to_graphite_name(name))
                .chars()
                .take(MAX_EXAMPLE_CHARS)
                .collect();
        }

        points.total += 1;
        points.count += 1;
        points.last_ms = now;
    }

    pub(super) fn views(&self) -> Vec<SkippedPointsView> {
        self.by_reason.to_vec()
    }
}
