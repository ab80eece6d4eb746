//! Records gaps, the periods for which a database was missing an origin's metrics, and when each gap was filled.
//! A gap during which its origin was not running is permanent.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use delivery::LATE_THRESHOLD;
use forwarder::{RoundedDuration, TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use super::progress::OriginDatabaseKey;

/// Maximum number of closed gaps to keep.
const MAX_CLOSED_GAPS: usize = 1000;

/// A time range whose metrics were delayed, or never accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliveryGap {
    /// The site whose metrics are affected.
    pub origin: String,
    /// The database in which they were missing.
    pub database: String,
    /// The time at which the database stopped being complete.
    pub first_ms: WallTime,
    /// The last time at which the watermark was stalled.
    pub last_ms: WallTime,
    /// When the database was complete again. `None` if the gap is open or permanent.
    pub filled_ms: Option<WallTime>,
    /// When the site was current again after a permanent gap.
    pub resumed_ms: Option<WallTime>,
    /// The part of the gap in which the origin was not running.
    pub downtime_seconds: u64,
}

impl DeliveryGap {
    /// When the site was current again. `None` while the gap is open.
    pub fn closed_at(&self) -> Option<WallTime> {
        self.filled_ms.or(self.resumed_ms)
    }

    /// Explains why a permanent gap was never filled.
    pub fn describe_permanent_cause(&self) -> String {
        let downtime = Duration::from_secs(self.downtime_seconds);
        let mut explanation = format!("the agent was down for {}", RoundedDuration(downtime));
        if self.last_ms.since(self.first_ms).saturating_sub(downtime) >= LATE_THRESHOLD {
            explanation += "; the rest came late";
        }
        explanation
    }
}

/// A site's watermark on this node's clock.
pub(super) struct LocalSiteWatermark {
    pub(super) key: OriginDatabaseKey,
    pub(super) watermark: Option<WallTime>,
    /// The correction for a slow clock that `watermark` includes.
    pub(super) clock_lag: Duration,
}

/// The current and the past gaps of all sites.
#[derive(Debug, Default)]
pub(super) struct DeliveryGapHistory {
    open: HashMap<OriginDatabaseKey, OpenDeliveryGap>,
    /// Newest first.
    closed: VecDeque<DeliveryGap>,
}

/// A gap whose metrics have not all arrived yet.
#[derive(Debug)]
struct OpenDeliveryGap {
    gap: DeliveryGap,
    filled_until: WallTime,
    /// The site's clock lag, as far as it was known when the gap opened. `None` after a restart.
    clock_lag: Option<Duration>,
}

impl DeliveryGapHistory {
    pub(super) fn from_saved(saved_gaps: Vec<DeliveryGap>) -> Self {
        let mut history = Self::default();
        for mut gap in saved_gaps {
            // Some releases saved a permanent gap with both times.
            if gap.resumed_ms.is_some() {
                gap.filled_ms = None;
            }

            if gap.closed_at().is_none() {
                let key = OriginDatabaseKey { origin: gap.origin.clone(), database: gap.database.clone() };
                history
                    .open
                    .insert(key, OpenDeliveryGap { filled_until: gap.first_ms, clock_lag: None, gap });
            } else if history.closed.len() < MAX_CLOSED_GAPS {
                history.closed.push_back(gap);
            }
        }
        history
    }

    /// Updates the gaps from the `watermarks` of all origins and databases at `now`.
    pub(super) fn update(&mut self, watermarks: Vec<LocalSiteWatermark>, now: WallTime) {
        let mut previous_gaps = std::mem::take(&mut self.open);
        for LocalSiteWatermark { key, watermark, clock_lag } in watermarks {
            let is_late = watermark.is_none_or(|watermark| now.since(watermark) >= LATE_THRESHOLD);

            match (previous_gaps.remove(&key), watermark) {
                (None, Some(watermark)) if is_late => {
                    let open_gap = OpenDeliveryGap::new(key.clone(), watermark, clock_lag, now);
                    self.open.insert(key, open_gap);
                }
                (Some(mut open_gap), watermark) if is_late => {
                    open_gap.fill_or_extend(watermark, now);
                    self.open.insert(key, open_gap);
                }
                (Some(open_gap), _) if open_gap.is_explained_by_skew(clock_lag) => {}
                (Some(open_gap), _) => self
                    .closed
                    .push_front(DeliveryGap { filled_ms: Some(now), ..open_gap.gap }),
                (None, _) => {}
            }
        }

        self.closed.truncate(MAX_CLOSED_GAPS);
    }

    /// Marks the closed gaps that overlap the `downtimes` of their origin as permanent.
    pub(super) fn mark_permanent_gaps(&mut self, downtimes: &HashMap<&str, Vec<TimeRange>>) {
        for gap in &mut self.closed {
            let Some(periods) = downtimes.get(gap.origin.as_str()) else {
                continue;
            };
            let overlap_seconds = periods
                .iter()
                .map(|period| {
                    period
                        .last
                        .min(gap.last_ms)
                        .since(period.first.max(gap.first_ms))
                        .as_secs()
                })
                .fold(0, u64::saturating_add);

            if overlap_seconds > gap.downtime_seconds {
                gap.downtime_seconds = overlap_seconds;
                gap.resumed_ms = gap.closed_at();
                gap.filled_ms = None;
            }
        }
    }

    /// Returns the open gaps, followed by the closed gaps.
    pub(super) fn to_vec(&self) -> Vec<DeliveryGap> {
        let mut gaps: Vec<_> = self.open.values().map(|open_gap| open_gap.gap.clone()).collect();
        gaps.sort_by_cached_key(|gap| (Reverse(gap.first_ms), gap.origin.clone()));

        gaps.extend(self.closed.iter().cloned());
        gaps
    }
}

impl OpenDeliveryGap {
    fn new(
        OriginDatabaseKey { origin, database }: OriginDatabaseKey,
        watermark: WallTime,
        clock_lag: Duration,
        now: WallTime,
    ) -> Self {
        let gap = DeliveryGap {
            origin,
            database,
            first_ms: watermark,
            last_ms: now,
            ..DeliveryGap::default()
        };
        Self { gap, filled_until: watermark, clock_lag: Some(clock_lag) }
    }

    /// Whether the gap opened only because the site's `clock_lag` had not been measured yet.
    fn is_explained_by_skew(&self, clock_lag: Duration) -> bool {
        let length = self.gap.last_ms.since(self.gap.first_ms);
        self.clock_lag == Some(Duration::ZERO)
            && !clock_lag.is_zero()
            && length.abs_diff(clock_lag) < LATE_THRESHOLD
    }

    /// A gap grows only while the `watermark` stands still.
    fn fill_or_extend(&mut self, watermark: Option<WallTime>, now: WallTime) {
        match watermark {
            Some(watermark) if watermark > self.filled_until => self.filled_until = watermark,
            _ => self.gap.last_ms = now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permanent_gap_that_was_saved_as_filled_stays_permanent() {
        let permanent = DeliveryGap { resumed_ms: Some(WallTime(9)), ..DeliveryGap::default() };
        let saved = DeliveryGap { filled_ms: Some(WallTime(9)), ..permanent.clone() };

        assert_eq!(DeliveryGapHistory::from_saved(vec![saved]).to_vec(), [permanent]);
    }
}
