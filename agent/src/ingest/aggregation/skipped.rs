//! Counts the points that matched an aggregate but could not be aggregated.

use std::time::Duration;

use forwarder::WallTime;
use line::LineSenderIdentity;
use serde::{Deserialize, Serialize};
use topology::exporter_label::to_graphite_name;

/// Skipped points are reported for this long. After such a pause, the next one starts a new episode.
pub(crate) const REPORT_DURATION: Duration = Duration::from_secs(10 * 60);
/// The spool keeps no more dead letters than this. Storing more would evict them without listing a loss.
const MAX_DEAD_LETTERS: u32 = 10_000;
const DEAD_LETTER_PERIOD: Duration = Duration::from_secs(3600);
/// The status shows this much of a metric name.
const MAX_EXAMPLE_CHARS: usize = 100;

/// Why a point is missing from a result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum SkipReason {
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
pub(crate) struct SkippedPointsView {
    pub(crate) reason: SkipReason,
    /// The count since startup.
    pub(crate) total: u64,
    /// The count, start and end of the latest episode.
    pub(crate) count: u64,
    pub(crate) first_ms: WallTime,
    pub(crate) last_ms: WallTime,
    /// The sender and the name of a recent point.
    pub(crate) client: String,
    pub(crate) example: String,
}

/// The skipped points since startup.
#[derive(Debug)]
pub(super) struct SkippedPointLog {
    by_reason: [SkippedPointsView; SkipReason::ALL.len()],
    dead_letter_count: u32,
    dead_letters_since: WallTime,
}

impl Default for SkippedPointLog {
    fn default() -> Self {
        Self {
            by_reason: SkipReason::ALL
                .map(|reason| SkippedPointsView { reason, ..SkippedPointsView::default() }),
            dead_letter_count: 0,
            dead_letters_since: WallTime::EPOCH,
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

    /// Returns whether one more point may become a dead letter.
    pub(super) fn try_reserve_dead_letter(&mut self, now: WallTime) -> bool {
        if now.offset_from(self.dead_letters_since).abs() >= DEAD_LETTER_PERIOD {
            self.dead_letter_count = 0;
            self.dead_letters_since = now;
        }
        if self.dead_letter_count == MAX_DEAD_LETTERS {
            return false;
        }

        self.dead_letter_count += 1;
        true
    }

    pub(super) fn views(&self) -> Vec<SkippedPointsView> {
        self.by_reason.to_vec()
    }
}
