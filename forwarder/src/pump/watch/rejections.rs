//! Detects the sites whose new metrics a database mostly rejects. Does no I/O, and never reads the clock.
//!
//! A majority suffices, because a site's self-metrics may be accepted while all its other metrics are rejected.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::batch::{Batch, Epoch};

/// Rejections must continue for this long, so that a single bad batch is no outage.
const MIN_REJECTION_PERIOD: Duration = Duration::from_secs(120);
/// The time constant with which earlier outcomes lose their weight.
const DECAY_TIME: Duration = Duration::from_secs(120);
/// Limits the memory for sites and for epochs.
const MAX_ENTRIES: usize = 10_000;

/// Identifies a batch and the site that it is from.
#[derive(Debug, Clone)]
pub(super) struct SiteBatchId {
    site: Arc<str>,
    epoch: Epoch,
    last_seq: u64,
}

impl SiteBatchId {
    /// Returns `None` for a batch that is not from an agent.
    pub(super) fn from_batch(batch: &Batch) -> Option<Self> {
        let origin = batch.origin.as_ref()?;
        let site = origin.hops.first().unwrap_or(&origin.node);
        Some(Self {
            site: Arc::clone(site),
            epoch: origin.epoch,
            last_seq: batch.parts.last()?.seq,
        })
    }
}

/// The balance of rejected and accepted metrics per site, on one link.
#[derive(Default)]
pub(super) struct RejectedSiteDetector {
    sites: HashMap<Arc<str>, RejectionPeriod>,
    /// Batches up to these numbers are retries or backlog, and say nothing about new metrics.
    last_rejected_seqs: HashMap<Epoch, u64>,
}

/// A period in which more of a site's metrics were rejected than accepted.
struct RejectionPeriod {
    started_at: Instant,
    last_rejected_at: Instant,
    updated_at: Instant,
    /// The rejected lines minus the accepted lines, with exponential decay.
    excess_lines: f64,
}

impl RejectedSiteDetector {
    /// Records how many lines of `batch` the database has accepted and rejected.
    pub(super) fn record_outcome(&mut self, batch: &SiteBatchId, accepted: u64, rejected: u64, now: Instant) {
        if self
            .last_rejected_seqs
            .get(&batch.epoch)
            .is_some_and(|&seq| batch.last_seq <= seq)
        {
            return;
        }
        if rejected > 0 {
            self.start_or_extend_period(batch, now);
        }

        let Some(period) = self.sites.get_mut(&batch.site) else {
            return;
        };
        let decay = (-(now - period.updated_at).div_duration_f64(DECAY_TIME)).exp();
        period.excess_lines = period.excess_lines * decay + rejected as f64 - accepted as f64;
        period.updated_at = now;
        if period.excess_lines <= 0.0 {
            self.sites.remove(&batch.site);
        }
    }

    /// Whether most new metrics from `site` have been rejected for [`MIN_REJECTION_PERIOD`].
    pub(super) fn is_rejected(&self, site: &str) -> bool {
        self.sites
            .get(site)
            .is_some_and(|period| period.last_rejected_at - period.started_at >= MIN_REJECTION_PERIOD)
    }

    fn start_or_extend_period(&mut self, batch: &SiteBatchId, now: Instant) {
        if self.sites.len().max(self.last_rejected_seqs.len()) >= MAX_ENTRIES {
            *self = Self::default();
        }

        self.last_rejected_seqs.insert(batch.epoch, batch.last_seq);
        let new_period = RejectionPeriod {
            started_at: now,
            last_rejected_at: now,
            updated_at: now,
            excess_lines: 0.0,
        };
        self.sites
            .entry(Arc::clone(&batch.site))
            .or_insert(new_period)
            .last_rejected_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(site: &str, epoch: u8, last_seq: u64) -> SiteBatchId {
        SiteBatchId { site: site.into(), epoch: Epoch([epoch; 16]), last_seq }
    }

    #[test]
    fn neither_other_sites_nor_self_metrics_hide_a_rejected_site() {
        let mut detector = RejectedSiteDetector::default();
        let start = Instant::now();

        for second in 1..3600 {
            let now = start + Duration::from_secs(second);
            let self_metrics = if second % 60 == 0 { 50 } else { 0 };
            detector.record_outcome(&batch("us", 1, second), self_metrics, 25, now);
            detector.record_outcome(&batch("sa", 2, second), 1000, 1, now);
            assert_eq!(detector.is_rejected("us"), second > 120);
            assert!(!detector.is_rejected("sa"));
        }

        for second in 3600..3700 {
            detector.record_outcome(&batch("us", 1, second), 25, 0, start + Duration::from_secs(second));
        }
        assert!(!detector.is_rejected("us"));
    }

    #[test]
    fn retries_of_one_batch_are_no_outage() {
        let mut detector = RejectedSiteDetector::default();
        let start = Instant::now();

        for second in (0..600).step_by(30) {
            detector.record_outcome(&batch("us", 1, 7), 0, 1000, start + Duration::from_secs(second));
        }
        assert!(!detector.is_rejected("us"));
    }
}
