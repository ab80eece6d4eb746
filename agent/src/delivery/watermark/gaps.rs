//! Records gaps, the periods for which a database was missing an origin's metrics, and when each gap was filled.

use std::collections::{HashMap, VecDeque};

use forwarder::Wall;
use serde::{Deserialize, Serialize};

use super::{CompleteShown, LATE_AFTER};

/// Maximum number of filled gaps to keep.
const FILLED_MAX: usize = 1000;

/// A time range whose metrics were delayed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Gap {
    pub(crate) origin: String,
    pub(crate) database: String,
    /// The time at which the database stopped being complete.
    pub(crate) first_ms: Wall,
    /// The last time at which the watermark was stalled.
    pub(crate) last_ms: Wall,
    /// When the database was complete again.
    pub(crate) filled_ms: Option<Wall>,
}

#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// Keyed by origin and database. Each gap is paired with the time up to which it has been filled.
    open: HashMap<(String, String), (Gap, Wall)>,
    /// Newest first.
    filled: VecDeque<Gap>,
}

impl Gaps {
    pub(super) fn of(all: Vec<Gap>) -> Self {
        let (filled, open): (Vec<_>, Vec<_>) = all.into_iter().partition(|gap| gap.filled_ms.is_some());
        let open =
            open.into_iter().map(|it| ((it.origin.clone(), it.database.clone()), (it.clone(), it.first_ms)));
        Self { open: open.collect(), filled: filled.into_iter().take(FILLED_MAX).collect() }
    }

    /// Updates the gaps from the watermarks of all origins and databases at `now`.
    pub(super) fn note(&mut self, complete: &[CompleteShown], now: Wall) {
        let mut earlier = std::mem::take(&mut self.open);
        for CompleteShown { origin, database, until_ms, .. } in complete {
            let key = (origin.clone(), database.clone());
            let is_late = until_ms.is_none_or(|until| now.since(until) >= LATE_AFTER);
            let open = match (earlier.remove(&key), *until_ms) {
                (Some((gap, _)), _) if !is_late => {
                    self.filled.push_front(Gap { filled_ms: Some(now), ..gap });
                    continue;
                }
                (Some((gap, before)), Some(until)) if until > before => (gap, until),
                (Some((gap, before)), _) => (Gap { last_ms: now, ..gap }, before),
                (None, Some(until)) if is_late => {
                    let (origin, database) = key.clone();
                    (Gap { origin, database, first_ms: until, last_ms: now, filled_ms: None }, until)
                }
                (None, _) => continue,
            };
            self.open.insert(key, open);
        }
        self.filled.truncate(FILLED_MAX);
    }

    /// Returns the open gaps, followed by the filled gaps.
    pub(super) fn all(&self) -> Vec<Gap> {
        let mut open = Vec::from_iter(self.open.values().map(|(gap, _)| gap.clone()));
        open.sort_by(|one, other| (other.first_ms, &one.origin).cmp(&(one.first_ms, &other.origin)));
        open.into_iter().chain(self.filled.iter().cloned()).collect()
    }
}
