//! Converts a batch into the time that it takes at a given pace. Pure.

use super::acceptance::MAX_GAP;
use super::schedule::BatchCost;

/// A limit on the traffic beyond the normal rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Pace {
    Unlimited,
    /// A multiple of the acceptance speed, and at least `min_rate` lines per second.
    Acceptance {
        speed: f64,
        min_rate: f64,
    },
    /// Lines per second.
    Rate(f64),
}

/// The part of a batch that goes beyond the normal traffic.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExtraTraffic {
    pub(super) seconds: f64,
    pub(super) lines: f64,
}

impl Pace {
    /// The cost of a batch of `lines`. `None` if it is free.
    pub(super) fn cost(self, lines: u64, extra: ExtraTraffic) -> Option<BatchCost> {
        let (seconds, min_rate, speed) = match self {
            Self::Unlimited => return None,
            Self::Acceptance { speed, min_rate } => (extra.seconds / speed, min_rate, speed),
            Self::Rate(rate) => (extra.lines / rate, rate, 1.0),
        };
        Some(BatchCost {
            seconds,
            seconds_at_min_rate: lines as f64 / min_rate,
            max_debt_seconds: MAX_GAP.as_secs_f64() / speed,
        })
    }
}
