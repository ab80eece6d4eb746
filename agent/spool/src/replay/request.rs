//! Decides which deliveries a replay sends again. Pure.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{DatabaseTag, TimeRange, WallTime};
use serde::{Deserialize, Serialize};
use topology::model::{NamePattern, PatternError};

use crate::ids::BatchDeliveryState::{Held, Unacknowledged};
use crate::ids::BatchRowId;
use crate::tables::deliveries::DeliveryToChange;
use crate::tables::held::LinkReplayPin;

/// A confirmation may have happened up to this much later than its stored timestamp.
const CONFIRMATION_TIME_TOLERANCE: Duration = Duration::from_secs(1);
/// A timestamp this far in the future was written by a clock that was ahead.
const CLOCK_AHEAD_THRESHOLD: Duration = Duration::from_secs(60);

/// Selects held and unacknowledged batches for a replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaySelection {
    /// Only batches that the next hop confirmed in this time range.
    pub confirmed_ms: RangeInclusive<WallTime>,
    /// Only metrics whose names match this pattern.
    pub pattern: Option<String>,
    /// Skip batches that an earlier request for the same replay has sent, or is about to send.
    #[serde(default)]
    pub only_once: bool,
    /// Whether the range extends to now, in which case it includes the confirmations of earlier replays.
    #[serde(default)]
    pub until_now: bool,
    /// When the database lost the metrics, if its writer has requested the replay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_ms: Option<WallTime>,
    /// The `replay_window` of that writer.
    #[serde(skip)]
    pub window: Option<Duration>,
    /// The only database to which the readers of the link's queue write the copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<DatabaseTag>,
    /// Whether nothing shows that the database has lost anything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_precaution: bool,
}

/// A selection from one link, which has yet to be sent. If its time range is empty, it only asks for a correction, and
/// `first_batch` to `last_batch` are the late batches.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QueuedReplay {
    pub(crate) selection: ReplaySelection,
    /// Its number among the [requests](super::ReplayCounters) of this process.
    #[serde(skip)]
    pub(crate) number: u64,
    pub(crate) requested_ms: WallTime,
    /// A lower bound on the selected batches.
    pub(crate) first_batch: BatchRowId,
    /// The newest batch at the time of the request.
    pub(crate) last_batch: BatchRowId,
    /// An upper bound on the timestamps of the selected lines, in seconds.
    pub(crate) last_timestamp: i64,
    /// The selected lines, except those that other requests were already about to send.
    pub(crate) lines: u64,
}

impl ReplaySelection {
    /// Selects everything that was confirmed in a time range.
    pub fn from_time_range(confirmed_ms: RangeInclusive<WallTime>) -> Self {
        Self {
            confirmed_ms,
            pattern: None,
            only_once: false,
            until_now: false,
            lost_ms: None,
            window: None,
            database: None,
            is_precaution: false,
        }
    }

    pub(crate) fn parse_pattern(&self) -> Result<Option<NamePattern>, PatternError> {
        self.pattern.as_deref().map(NamePattern::parse).transpose()
    }

    /// The earliest stored confirmation time that is selected.
    pub(crate) fn start(&self) -> WallTime {
        *self.confirmed_ms.start() - CONFIRMATION_TIME_TOLERANCE
    }

    pub(crate) fn includes(&self, delivery: &DeliveryToChange) -> bool {
        // The original of a copy records the copy's delivery. Only Graphite can lose a correction.
        let includes_corrections =
            self.lost_ms.is_some() && self.database.is_none_or(DatabaseTag::is_graphite);
        let is_original = delivery.copy_of.is_none() || (includes_corrections && delivery.is_correction());
        let is_confirmed_original = matches!(delivery.state, Held | Unacknowledged) && is_original;
        let is_repetition = self.only_once && self.is_already_replayed(delivery);
        is_confirmed_original && self.overlaps(delivery.delivered_at) && !is_repetition
    }

    fn overlaps(&self, period: TimeRange) -> bool {
        let end = *self.confirmed_ms.end();
        let overlaps = !self.confirmed_ms.is_empty() && period.first <= end && period.last >= self.start();
        // A batch that was confirmed while the clock was ahead has a timestamp in the future. The confirmation really
        // happened in the past, so a range that extends to now includes it.
        overlaps || (self.until_now && period.first > end + CLOCK_AHEAD_THRESHOLD)
    }

    fn is_already_replayed(&self, delivery: &DeliveryToChange) -> bool {
        if let Some(lost_at) = self.lost_ms {
            return delivery.requeued_at.is_some_and(|time| time > lost_at);
        }

        if let Some(pattern) = &self.pattern
            && delivery
                .matched_patterns
                .split(' ')
                .any(|earlier_pattern| earlier_pattern == pattern)
        {
            return true;
        }

        // A batch records when it was last replayed, but not by which command. If the range has a fixed end, earlier
        // runs of this command came after that end, and a replay inside the range is just another delivery to repeat.
        // If the range extends to now, it contains the earlier runs, so any replay since its start counts as one.
        let earlier_runs_since = if self.until_now {
            self.start()
        } else {
            *self.confirmed_ms.end()
        };
        delivery.replayed_at.is_some_and(|time| time > earlier_runs_since)
    }
}

impl QueuedReplay {
    /// A request to correct what `late_batches` have overwritten. The watermark waits at `accepted_at`.
    pub(super) fn correction(late_batches: &RangeInclusive<BatchRowId>, accepted_at: WallTime) -> Self {
        let nothing = ReplaySelection::from_time_range(WallTime(1)..=WallTime(0));
        Self {
            selection: ReplaySelection { lost_ms: Some(accepted_at), ..nothing },
            number: 0,
            requested_ms: accepted_at,
            first_batch: *late_batches.start(),
            last_batch: *late_batches.end(),
            last_timestamp: 0,
            lines: 0,
        }
    }

    pub(super) fn is_correction(&self) -> bool {
        self.selection.confirmed_ms.is_empty()
    }

    /// A correction pins nothing, because it can do without its late batches.
    pub(super) fn pin(&self) -> Option<LinkReplayPin> {
        let pin = LinkReplayPin {
            first_batch: self.first_batch,
            last_selected_batch: self.last_batch,
            last_timestamp: self.last_timestamp,
        };
        if self.is_correction() { None } else { Some(pin) }
    }

    /// The length of its time range, in its writer's replay windows. 0 for a command.
    pub(super) fn windows(&self) -> f64 {
        let range = &self.selection.confirmed_ms;
        let length = range.end().since(*range.start());
        self.selection
            .window
            .map_or(0.0, |window| length.div_duration_f64(window))
    }

    pub(super) fn includes(&self, delivery: &DeliveryToChange) -> bool {
        delivery.batch <= self.last_batch && self.selection.includes(delivery)
    }

    /// Extends this request to include a `later` one, if both are about losses and their time ranges overlap. This keeps
    /// a flapping link from piling up requests. Returns whether it did.
    pub(super) fn try_merge(&mut self, later: &Self) -> bool {
        let (Some(lost_at), Some(later_lost_at)) = (self.selection.lost_ms, later.selection.lost_ms) else {
            return false;
        };
        let (first, last) = later.selection.confirmed_ms.clone().into_inner();
        if !self.selection.overlaps(TimeRange { first, last }) {
            return false;
        }

        let range = &mut self.selection.confirmed_ms;
        *range = first.min(*range.start())..=last.max(*range.end());
        self.selection.lost_ms = Some(lost_at.max(later_lost_at));
        self.selection.only_once &= later.selection.only_once;
        self.selection.is_precaution &= later.selection.is_precaution;
        self.selection.window = self.selection.window.max(later.selection.window);
        self.first_batch = self.first_batch.min(later.first_batch);
        self.last_batch = self.last_batch.max(later.last_batch);
        self.last_timestamp = self.last_timestamp.max(later.last_timestamp);
        self.lines += later.lines;
        self.number = later.number;
        true
    }
}
