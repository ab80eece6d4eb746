//! Computes how many lines per second a link may send beyond its usual rate. Pure.
//!
//! At each of carbon's reports, the rate changes by `((target - size) / 3 - growth) / interval`. That cancels the growth
//! of the cache, and fills a third of the remaining space. The step starts from the rate that the link has really used,
//! so a link that is idle or limited by the WAN gains no credit.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::pace::{CacheFeedback, DATABASE_FLOOR, PaceUsage};
use tokio::time::Instant;

use super::render_api::QUERY_RANGE;
use super::reports::InstanceReports;
use crate::timeouts::{MAX_REPORT_DELAY, MAX_TIME_ABOVE_TARGET};

/// The target, as a fraction of a known limit.
const TARGET_FILL: f64 = 0.75;
/// Without a known limit, the target is this multiple of the usual size, and at least the minimum.
const TARGET_PER_USUAL_SIZE: f64 = 1.5;
const MIN_TARGET_WITHOUT_LIMIT: f64 = 500_000.0;
/// A cache can overflow between two reports of a small size, so a limit is never assumed to be lower than this.
const MIN_ASSUMED_LIMIT: f64 = 10_000.0;
/// Each step fills this fraction of the space below the target.
const FILL_PER_STEP: f64 = 1.0 / 3.0;

/// The lowest pace, as a fraction of the usual rate, and in lines per second.
const SLOWEST_SPEED: f64 = 0.1;
const SLOWEST_RATE: f64 = 100.0;
/// The pace without a current report is at most this fraction of the usual rate.
const CAUTIOUS_SPEED: f64 = 0.5;
/// A link that has used nearly all of its rate is treated as if it had used all of it.
const USAGE_TOLERANCE: f64 = 1.1;
/// After drops at a relay, the pace is limited to this fraction of the rate that has caused them.
const RELAY_BACKOFF_FACTOR: f64 = 0.5;
/// An instance that has missed this many reports, while others report, is dead.
const MISSED_REPORTS_UNTIL_DEAD: u32 = 4;

/// The rate that the fullest instance allows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct CacheBudget {
    /// The timestamp of the oldest of the instances' latest reports, except for those that are overdue. The rate changes
    /// once per value.
    pub(super) reported_at: i64,
    /// The shortest interval between the reports of an instance.
    pub(super) interval: Duration,
    limits: RateLimits,
    /// Whether a report is overdue.
    pub(super) is_late: bool,
}

/// The rates that a cache allows.
#[derive(Debug, Clone, Copy, PartialEq)]
struct RateLimits {
    /// The change of the rate of all writers together.
    rate_change: f64,
    /// The rate that fills the space below the target within one interval. It is negative above the target.
    fill_rate: f64,
}

impl CacheBudget {
    pub(super) fn has_room(&self) -> bool {
        self.limits.fill_rate >= 0.0
    }
}

impl RateLimits {
    fn strictest(self, other: Self) -> Self {
        Self {
            rate_change: self.rate_change.min(other.rate_change),
            fill_rate: self.fill_rate.min(other.fill_rate),
        }
    }
}

/// The target sizes of the instances behind one graphite-web.
#[derive(Debug, Default)]
pub(super) struct CacheTargets {
    by_instance: BTreeMap<String, LearnedSizes>,
}

#[derive(Debug)]
struct LearnedSizes {
    /// It never falls, because the cache is empty during an outage.
    usual_size: f64,
    /// A size above the target that the cache has not gone below for a long time.
    lasting_size: f64,
    /// The limit of a carbon-cache, once an overflow has revealed it.
    limit: Option<f64>,
    /// When a response last showed the instance alive.
    seen_at: Instant,
}

impl LearnedSizes {
    fn target(&self, reports: &InstanceReports) -> f64 {
        let Some(limit) = reports.max_size().or(self.limit) else {
            return MIN_TARGET_WITHOUT_LIMIT
                .max(TARGET_PER_USUAL_SIZE * self.usual_size.max(self.lasting_size));
        };

        if self.lasting_size < TARGET_FILL * limit {
            TARGET_FILL * limit
        } else {
            limit.min(self.lasting_size).midpoint(limit)
        }
    }

    fn learn(&mut self, reports: &InstanceReports, has_caught_up_recently: bool) {
        // The sizes during a catch-up would raise the target, which would raise the sizes.
        if !has_caught_up_recently {
            self.usual_size = self.usual_size.max(reports.median_size());
        }
        if let Some(size) = reports.size_at_overflow() {
            self.limit = Some(size.max(MIN_ASSUMED_LIMIT));
        }

        if let Some(size) = reports.min_size_during(MAX_TIME_ABOVE_TARGET)
            && size > self.target(reports)
        {
            self.lasting_size = size;
            self.limit.take_if(|limit| *limit < size);
        }
    }
}

impl CacheTargets {
    /// The budget according to the latest reports. `None` if there are none.
    pub(super) fn budget(
        &mut self,
        instances: &[InstanceReports],
        has_caught_up_recently: bool,
    ) -> Option<CacheBudget> {
        let least_silence = instances.iter().map(InstanceReports::silence).min()?;
        let (alive, dead): (Vec<_>, Vec<_>) = instances.iter().partition(|instance| {
            instance.silence() < least_silence + instance.interval_duration() * MISSED_REPORTS_UNTIL_DEAD
        });

        // An instance that has vanished from the response may still be receiving metrics.
        self.by_instance.retain(|name, sizes| {
            sizes.seen_at.elapsed() < QUERY_RANGE && dead.iter().all(|instance| instance.name != *name)
        });
        let limits = alive
            .iter()
            .map(|instance| self.instance_limits(instance, has_caught_up_recently))
            .reduce(RateLimits::strictest)?;
        let interval = alive.iter().map(|instance| instance.interval_duration()).min()?;

        // A full cache drops its own reports, so its silence does not show that it is dead.
        let is_late = self.by_instance.len() > alive.len()
            || alive.iter().any(|instance| instance.is_late())
            || dead.iter().any(|instance| instance.was_nearly_full());

        // A silent instance must not keep the reports of the others from taking effect.
        let reporting = alive
            .iter()
            .filter(|instance| !instance.is_late() || instance.silence() == least_silence);
        let reported_at = reporting.map(|instance| instance.latest_size().0).min()?;
        Some(CacheBudget { reported_at, interval, limits, is_late })
    }

    fn instance_limits(&mut self, reports: &InstanceReports, has_caught_up_recently: bool) -> RateLimits {
        let initial_sizes = LearnedSizes {
            usual_size: reports.median_size(),
            lasting_size: 0.0,
            limit: None,
            seen_at: Instant::now(),
        };
        let sizes = self.by_instance.entry(reports.name.clone()).or_insert(initial_sizes);
        sizes.seen_at = Instant::now();
        sizes.learn(reports, has_caught_up_recently);

        let space = sizes.target(reports) - reports.latest_size().1;
        let interval_seconds = reports.interval_duration().as_secs_f64();
        RateLimits {
            rate_change: (FILL_PER_STEP * space - reports.growth()) / interval_seconds,
            fill_rate: space / interval_seconds,
        }
    }
}

/// The rate of one link.
#[derive(Debug)]
pub(super) struct LinkRate {
    /// The number of links that share the budget.
    writers: f64,
    extra_rate: f64,
    is_cache_full: bool,
    usual_rate: f64,
    /// The lines per second beyond the usual rate that the link sent between the last two reports.
    used_rate: f64,
    /// The lines that it had sent at the last report, and when that arrived.
    last_sample: Option<(f64, Instant)>,
    /// When the link last sent enough backlog to matter, and at what rate.
    last_catch_up: Option<(f64, Instant)>,
    relay_limit: Option<RelayRateLimit>,
}

/// The rate that a relay can probably forward, which carbon's cache does not reveal.
#[derive(Debug, Clone, Copy)]
struct RelayRateLimit {
    rate: f64,
    /// The timestamp of the relay's latest report of drops.
    report: i64,
    lowered_at: Instant,
}

impl LinkRate {
    pub(super) fn new(writers: usize) -> Self {
        let writers = writers.max(1) as f64;
        Self {
            writers,
            extra_rate: DATABASE_FLOOR / writers,
            is_cache_full: false,
            usual_rate: 0.0,
            used_rate: 0.0,
            last_sample: None,
            last_catch_up: None,
            relay_limit: None,
        }
    }

    pub(super) fn feedback(&self) -> CacheFeedback {
        CacheFeedback {
            extra_rate: Some(self.extra_rate),
            is_cache_full: self.is_cache_full,
        }
    }

    /// Whether the link has recently sent enough backlog to affect the size of the cache.
    pub(super) fn is_catching_up(&self) -> bool {
        self.used_rate > self.slowest_rate() / 2.0
    }

    /// Takes one step, for a new report.
    pub(super) fn on_report(&mut self, budget: &CacheBudget, usage: PaceUsage, now: Instant) {
        self.measure(usage, budget.interval, now);
        if self.is_catching_up() {
            self.last_catch_up = Some((self.used_rate, now));
        }
        self.is_cache_full = false;

        let mut rate =
            self.extra_rate.min(USAGE_TOLERANCE * self.used_rate) + budget.limits.rate_change / self.writers;
        if budget.limits.rate_change > 0.0 {
            // A catch-up starts at the cautious rate, if the cache can take that for a whole interval.
            rate = rate.max(self.cautious_rate().min(budget.limits.fill_rate / self.writers));
        }
        self.relay_limit.take_if(|limit| now - limit.lowered_at > QUERY_RANGE);
        if let Some(limit) = self.relay_limit {
            rate = rate.min(limit.rate);
        }
        self.extra_rate = rate.max(self.slowest_rate());
    }

    /// Slows down if a recent catch-up may have caused the drops in a relay's `report`. Its replay would be dropped too.
    pub(super) fn on_relay_drops(&mut self, report: i64, now: Instant) {
        if self.relay_limit.is_some_and(|limit| limit.report >= report) {
            return;
        }
        let Some((rate, caught_up_at)) = self.last_catch_up.take() else {
            return;
        };
        if now - caught_up_at > MAX_REPORT_DELAY {
            return;
        }

        let rate = RELAY_BACKOFF_FACTOR * rate;
        self.relay_limit = Some(RelayRateLimit { rate, report, lowered_at: now });
        self.extra_rate = self.extra_rate.min(rate).max(self.slowest_rate());
    }

    /// Slows down as soon as any instance is above its target.
    pub(super) fn on_cache_full(&mut self) {
        self.is_cache_full = true;
        self.extra_rate = self.slowest_rate();
    }

    /// Slows down, because the cache may be dropping its own reports.
    pub(super) fn on_missing_report(&mut self) {
        self.extra_rate = self.extra_rate.min(self.cautious_rate());
    }

    fn measure(&mut self, usage: PaceUsage, interval: Duration, now: Instant) {
        self.usual_rate = usage.usual_rate;
        if let Some((previous_lines, sampled_at)) = self.last_sample {
            let seconds = (now - sampled_at).max(interval / 2).as_secs_f64();
            self.used_rate = ((usage.sent_lines - previous_lines) / seconds - usage.usual_rate).max(0.0);
        }
        self.last_sample = Some((usage.sent_lines, now));
    }

    fn cautious_rate(&self) -> f64 {
        (CAUTIOUS_SPEED * self.usual_rate).max(DATABASE_FLOOR / self.writers)
    }

    fn slowest_rate(&self) -> f64 {
        (SLOWEST_SPEED * self.usual_rate).max(SLOWEST_RATE / self.writers)
    }
}
