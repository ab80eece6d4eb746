//! The demo result: whether any metric was lost.

use std::fmt;

use topology::text::pluralize;

use crate::demo::ledger::{DemoMetricCounts, DemoMetricLedger};

/// Totals of accepted and delivered metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DemoOutcome {
    /// Metrics that us-east and dmz-web have acknowledged.
    pub(crate) accepted: u64,
    /// Metrics that reached Graphite.
    pub(crate) arrived: u64,
    /// Metrics that were acknowledged but did not arrive.
    pub(crate) missing: u64,
    /// Duplicate deliveries.
    pub(crate) duplicates: u64,
}

impl DemoOutcome {
    /// Compares what was accepted with what has arrived.
    pub(super) fn from_ledgers(accepted: &DemoMetricLedger, arrived: &DemoMetricLedger) -> Self {
        let missing = accepted.count_missing_in(arrived);
        let DemoMetricCounts { metrics, duplicates, .. } = arrived.counts();
        Self {
            accepted: accepted.counts().metrics,
            arrived: metrics,
            missing,
            duplicates,
        }
    }

    /// Whether no metric was lost. A run without any metrics proves nothing and counts as a failure.
    pub(crate) fn is_success(&self) -> bool {
        self.missing == 0 && self.accepted > 0
    }
}

impl fmt::Display for DemoOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { accepted, arrived, missing, duplicates } = self;
        let summary = if self.is_success() {
            "nothing lost"
        } else if *missing == 0 {
            "inconclusive"
        } else {
            "LOST"
        };

        write!(
            f,
            "{summary}: {accepted} metrics accepted, {arrived} in Graphite, {missing} missing, {duplicates} {}",
            pluralize(*duplicates, "duplicate", "duplicates")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_outcome(accepted: &[u8], arrived: &[u8], is_good: bool, expected: &str) {
        let sender = DemoMetricLedger::default();
        let receiver = DemoMetricLedger::default();
        sender.record_lines(accepted);
        receiver.record_lines(arrived);

        let outcome = DemoOutcome::from_ledgers(&sender, &receiver);
        assert_eq!((outcome.is_success(), outcome.to_string().as_str()), (is_good, expected));
    }

    #[test]
    fn one_missing_metric_is_a_loss_and_duplicates_are_not() {
        let two = b"a 1 1\na 1 2\n";
        assert_outcome(
            two,
            two,
            true,
            "nothing lost: 2 metrics accepted, 2 in Graphite, 0 missing, 0 duplicates",
        );

        let twice = b"a 1 1\na 1 2\na 1 2\nb 1 1\n";
        assert_outcome(
            two,
            twice,
            true,
            "nothing lost: 2 metrics accepted, 3 in Graphite, 0 missing, 1 duplicate",
        );

        let other = b"a 1 1\nb 1 2\n";
        assert_outcome(two, other, false, "LOST: 2 metrics accepted, 2 in Graphite, 1 missing, 0 duplicates");
        assert_outcome(
            b"",
            b"",
            false,
            "inconclusive: 0 metrics accepted, 0 in Graphite, 0 missing, 0 duplicates",
        );
    }
}
