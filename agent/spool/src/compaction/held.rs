//! Decides which held batches are compacted. Pure: the caller passes the ticks and the costs.
//!
//! Held batches are almost never read, and compacting them would add half to a site's CPU time. They therefore keep
//! their bodies until their space is needed. The exception is an occasional sample, which gives the spool estimate its
//! compression ratio.

use super::{MAX_BLOCK_COST, MAX_BLOCK_TIME_SPAN};

/// After a shortage of space, compaction continues for a whole block, because a short block compresses badly.
const TICKS_AFTER_SHORTAGE: u64 = MAX_BLOCK_TIME_SPAN.as_secs();
/// A sample spans several reporting intervals, so that it repeats its series as a block does.
const MAX_SAMPLE_TICKS: u64 = MAX_BLOCK_TIME_SPAN.as_secs() / 2;
/// The next sample starts after this many times the cost of the last one. That is sooner if the traffic grows.
const SKIPPED_COST_PER_SAMPLED_COST: u64 = 50;

/// Selects among the batches that are only held.
#[derive(Debug, Default)]
pub(super) struct HeldBatchSelector {
    /// For how many more ticks all batches are selected.
    shortage_ticks: u64,
    sample: Sample,
}

/// The current or last sample.
#[derive(Debug, Default)]
struct Sample {
    age_ticks: u64,
    cost: u64,
    /// The cost of the batches that were skipped since its end.
    skipped_cost: u64,
}

impl HeldBatchSelector {
    pub(super) fn tick(&mut self) {
        self.shortage_ticks = self.shortage_ticks.saturating_sub(1);
        self.sample.age_ticks += 1;
    }

    pub(super) fn on_space_shortage(&mut self) {
        self.shortage_ticks = TICKS_AFTER_SHORTAGE;
    }

    /// Whether to compact the next held batch, which has this `cost`.
    pub(super) fn select(&mut self, cost: u64) -> bool {
        if self.shortage_ticks > 0 {
            return true;
        }

        if self.sample.skipped_cost > SKIPPED_COST_PER_SAMPLED_COST * self.sample.cost {
            self.sample = Sample::default();
        }

        let is_sampling = self.sample.age_ticks < MAX_SAMPLE_TICKS && self.sample.cost < MAX_BLOCK_COST;
        if is_sampling {
            self.sample.cost += cost;
        } else {
            self.sample.skipped_cost += cost;
        }
        is_sampling
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers one batch per tick. Returns how many were selected.
    fn count_selected(selector: &mut HeldBatchSelector, ticks: u64, cost: u64) -> u64 {
        let mut selected = 0;
        for _ in 0..ticks {
            selected += u64::from(selector.select(cost));
            selector.tick();
        }
        selected
    }

    #[test]
    fn steady_traffic_is_sampled_at_the_start_and_then_rarely() {
        let mut selector = HeldBatchSelector::default();

        assert_eq!(count_selected(&mut selector, 300, 100_000), 300);
        assert_eq!(count_selected(&mut selector, 4 * 3600, 100_000), 0);
        assert_eq!(count_selected(&mut selector, 3600, 100_000), 300);
    }

    #[test]
    fn a_sample_is_at_most_one_block() {
        let mut selector = HeldBatchSelector::default();
        assert_eq!(count_selected(&mut selector, 300, MAX_BLOCK_COST / 8), 8);
    }

    #[test]
    fn producers_that_start_late_are_sampled_soon() {
        for earlier_cost in [0, 100] {
            let mut selector = HeldBatchSelector::default();
            count_selected(&mut selector, 3600, earlier_cost);

            assert_eq!(count_selected(&mut selector, 330, 100_000), 300);
        }
    }

    #[test]
    fn a_shortage_selects_a_whole_block() {
        let mut selector = HeldBatchSelector::default();
        count_selected(&mut selector, 300, 100_000);

        selector.on_space_shortage();
        assert_eq!(count_selected(&mut selector, 3600, 100_000), 600);
    }
}
