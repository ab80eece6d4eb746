//! Records gaps, the periods for which a database was missing an origin's metrics, and when each gap was filled.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};

use forwarder::WallTime;
use serde::{Deserialize, Serialize};

use super::progress::OriginDatabaseKey;
use super::{LATE_THRESHOLD, WatermarkView};

/// Maximum number of filled gaps to keep.
const MAX_FILLED_GAPS: usize = 1000;

/// A time range whose metrics were delayed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeliveryGap {
    pub(crate) origin: String,
    pub(crate) database: String,
    /// The time at which the database stopped being complete.
    pub(crate) first_ms: WallTime,
    /// The last time at which the watermark was stalled.
    pub(crate) last_ms: WallTime,
    /// When the database was complete again.
    pub(crate) filled_ms: Option<WallTime>,
}

/// The current and the past gaps of all sites.
#[derive(Debug, Default)]
pub(super) struct DeliveryGapHistory {
    open: HashMap<OriginDatabaseKey, OpenDeliveryGap>,
    /// Newest first.
    filled: VecDeque<DeliveryGap>,
}

/// A gap whose metrics have not all arrived yet.
#[derive(Debug)]
struct OpenDeliveryGap {
    gap: DeliveryGap,
    filled_until: WallTime,
}

impl DeliveryGapHistory {
    pub(super) fn from_saved(saved_gaps: Vec<DeliveryGap>) -> Self {
        let mut history = Self::default();
        for gap in saved_gaps {
            if gap.filled_ms.is_none() {
                let key = OriginDatabaseKey { origin: gap.origin.clone(), database: gap.database.clone() };
                history
                    .open
                    .insert(key, OpenDeliveryGap { filled_until: gap.first_ms, gap });
            } else if history.filled.len() < MAX_FILLED_GAPS {
                history.filled.push_back(gap);
            }
        }
        history
    }

    /// Updates the gaps from the `watermarks` of all origins and databases at `now`.
    pub(super) fn update(&mut self, watermarks: &[WatermarkView], now: WallTime) {
        let mut previous_gaps = std::mem::take(&mut self.open);
        for view in watermarks {
            let key = OriginDatabaseKey { origin: view.origin.clone(), database: view.database.clone() };
            let is_late = view
                .until_ms
                .is_none_or(|watermark| now.since(watermark) >= LATE_THRESHOLD);

            match (previous_gaps.remove(&key), view.until_ms) {
                (None, Some(watermark)) if is_late => {
                    let open_gap = OpenDeliveryGap::new(key.clone(), watermark, now);
                    self.open.insert(key, open_gap);
                }
                (Some(mut open_gap), watermark) if is_late => {
                    open_gap.fill_or_extend(watermark, now);
                    self.open.insert(key, open_gap);
                }
                (Some(open_gap), _) => self
                    .filled
                    .push_front(DeliveryGap { filled_ms: Some(now), ..open_gap.gap }),
                (None, _) => {}
            }
        }

        self.filled.truncate(MAX_FILLED_GAPS);
    }

    /// Returns the open gaps, followed by the filled gaps.
    pub(super) fn to_vec(&self) -> Vec<DeliveryGap> {
        let mut gaps: Vec<_> = self.open.values().map(|open_gap| open_gap.gap.clone()).collect();
        gaps.sort_by_cached_key(|gap| (Reverse(gap.first_ms), gap.origin.clone()));

        gaps.extend(self.filled.iter().cloned());
        gaps
    }
}

impl OpenDeliveryGap {
    fn new(
        OriginDatabaseKey { origin, database }: OriginDatabaseKey,
        watermark: WallTime,
        now: WallTime,
    ) -> Self {
        let gap = DeliveryGap {
            origin,
            database,
            first_ms: watermark,
            last_ms: now,
            filled_ms: None,
        };
        Self { gap, filled_until: watermark }
    }

    /// A gap grows only while the `watermark` stands still.
    fn fill_or_extend(&mut self, watermark: Option<WallTime>, now: WallTime) {
        match watermark {
            Some(watermark) if watermark > self.filled_until => self.filled_until = watermark,
            _ => self.gap.last_ms = now,
        }
    }
}
