//! Measures batches in acceptance time: how long their sites needed to accept them. Pure.
//!
//! Each site has its own clock, and so its own position. A batch costs the distance from the previous batch of its site.
//! That distance includes the batches that went to competing consumers, so they share one pace without any coordination.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::batch::{Batch, BatchEncoding, BatchOrigin, Epoch};
use crate::clock::{TimeRange, WallTime};

/// The longest interval at which senders are expected to report. A longer gap means that the agent was not running.
pub(super) const MAX_GAP: Duration = Duration::from_secs(300);
/// A site's rate is the average over about this much acceptance time.
const RATE_WINDOW_SECONDS: f64 = 600.0;
/// The usual interval of a sender that reports all its series at once. Its first report must not count as a high rate.
const TYPICAL_INTERVAL_SECONDS: f64 = 60.0;
/// Bounds the table, because the names come from other nodes.
const MAX_SITES: usize = 10_000;

/// The facts about a batch, or about all batches of a message, that determine its cost.
#[derive(Debug, Clone, Default)]
pub struct AcceptedBatch {
    /// The agent that accepted it.
    pub site: Arc<str>,
    /// Another epoch has unrelated acceptance times, for example because it is a replay.
    pub epoch: Option<Epoch>,
    /// When its first and its last line were accepted.
    pub accepted_at: TimeRange,
    /// The number of its lines.
    pub lines: u64,
    /// Whether it is a chunk of a remote write request.
    pub is_request: bool,
    /// See [`BatchOrigin::is_from_intermittent_link`].
    pub is_from_intermittent_link: bool,
}

impl AcceptedBatch {
    /// Describes `batch`. Its `origin` is passed separately, because rules remove it from a batch that they change.
    pub fn new(origin: Option<&BatchOrigin>, batch: &Batch) -> Self {
        Self {
            site: origin.map(|origin| Arc::clone(&origin.node)).unwrap_or_default(),
            epoch: origin.map(|origin| origin.epoch),
            accepted_at: batch.accepted_time_range(),
            lines: batch.line_count(),
            is_request: batch.encoding == BatchEncoding::Request,
            is_from_intermittent_link: origin.is_some_and(|origin| origin.is_from_intermittent_link),
        }
    }
}

/// How far one batch has moved its site.
#[derive(Debug, Clone, Copy)]
pub struct AcceptanceStep {
    /// The acceptance time since the site's previous batch. It is negative for an older batch, so that reordering costs
    /// nothing in sum.
    pub(super) accepted_seconds: f64,
    /// The real time since that batch.
    pub(super) elapsed_seconds: f64,
    /// The site's part of the traffic of all sites.
    pub(super) share: f64,
    /// The lines that the site has accepted per second.
    pub(super) lines_per_second: f64,
}

impl AcceptanceStep {
    /// The time in which all sites together accept as much as this step covers.
    pub fn weighted_seconds(&self) -> f64 {
        self.accepted_seconds * self.share
    }
}

/// The positions of the sites in one sequence of batches.
#[derive(Debug, Default)]
pub struct AcceptanceMeter {
    sites: HashMap<Arc<str>, SitePosition>,
    /// The sum of the weights of all `sites`.
    total_weight: f64,
    pruned_at: Option<Instant>,
}

#[derive(Debug)]
struct SitePosition {
    epoch: Option<Epoch>,
    accepted_until: WallTime,
    seen_at: Instant,
    /// The recent lines, and the acceptance time that they cover.
    lines: f64,
    seconds: f64,
}

impl SitePosition {
    fn weight(&self) -> f64 {
        self.lines / (self.seconds + TYPICAL_INTERVAL_SECONDS)
    }

    fn add_to_rate(&mut self, lines: u64, seconds: f64) {
        self.lines += lines as f64;
        self.seconds = (self.seconds + seconds).max(0.0);

        if self.seconds > RATE_WINDOW_SECONDS {
            self.lines *= RATE_WINDOW_SECONDS / self.seconds;
            self.seconds = RATE_WINDOW_SECONDS;
        }
    }
}

impl AcceptanceMeter {
    /// Moves the site of `batch` to the end of that batch.
    pub fn record(&mut self, batch: &AcceptedBatch, now: Instant) -> AcceptanceStep {
        self.forget_finished_sites(now);

        let site = self.sites.entry(Arc::clone(&batch.site)).or_insert(SitePosition {
            epoch: batch.epoch,
            accepted_until: batch.accepted_at.first,
            seen_at: now,
            lines: 0.0,
            seconds: 0.0,
        });
        if site.epoch != batch.epoch {
            site.epoch = batch.epoch;
            site.accepted_until = batch.accepted_at.first;
        }

        let max_gap = MAX_GAP.as_secs_f64();
        let distance_ms = batch.accepted_at.last.0.saturating_sub(site.accepted_until.0);
        let accepted_seconds = (distance_ms as f64 / 1000.0).clamp(-max_gap, max_gap);
        let elapsed_seconds = (now - site.seen_at).as_secs_f64().min(max_gap);
        site.accepted_until = batch.accepted_at.last;
        site.seen_at = now;

        let previous_weight = site.weight();
        let share = if self.total_weight > previous_weight {
            previous_weight / self.total_weight
        } else {
            1.0
        };
        site.add_to_rate(batch.lines, accepted_seconds);
        self.total_weight += site.weight() - previous_weight;

        AcceptanceStep {
            accepted_seconds,
            elapsed_seconds,
            share,
            lines_per_second: site.lines / site.seconds.max(1.0),
        }
    }

    fn forget_finished_sites(&mut self, now: Instant) {
        if self.sites.len() >= MAX_SITES {
            *self = Self::default();
        }
        if self.pruned_at.is_some_and(|time| now - time < Duration::from_secs(1)) {
            return;
        }

        self.pruned_at = Some(now);
        self.sites.retain(|_, site| now - site.seen_at < MAX_GAP);
        self.total_weight = self.sites.values().map(SitePosition::weight).sum();
    }
}
