//! How many metrics of a site are waiting, and how long it could buffer them, as each agent tells its next hops.
//!
//! The outlook travels with the watermark, because a feed's checkpoint already survives a restart and is shared among
//! competing consumers. It counts only what its sender has not sent. Whatever was sent earlier is ahead of it in the
//! broker's queue, and so has been processed when the outlook takes effect.
//!
//! Whatever the site has accepted since it was last heard is still on its way, whether it waits at the site or at a
//! broker. One rule therefore covers every outage: add the site's rate for the time of the silence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use crate::replay::message::is_zero;
use crate::timeouts::{FEED_LAG_THRESHOLD, LATE_THRESHOLD, MIN_PATIENCE};

/// The usual gap shrinks by one second in this many seconds.
const GAP_DECAY: u32 = 20;

/// Outlooks by origin.
pub type OriginOutlooks = BTreeMap<String, BacklogOutlook>;

/// The backlog of one site, and its prospects if it were cut off now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogOutlook {
    /// The time until the backlog or the spool reaches a limit. `None` if no metrics are arriving, or `is_warming_up`.
    pub full_seconds: Option<u64>,
    /// Whether that time is a lower bound, because the spool has yet to learn how well its metrics can be compacted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_minimum: bool,
    /// The limit.
    #[serde(skip_serializing_if = "BacklogLimit::is_spool")]
    pub limit: BacklogLimit,
    /// The number of metrics that are in the backlog now, without replays.
    pub waiting_metrics: u64,
    /// How many of them are queued at a sender that relays the site.
    #[serde(skip_serializing_if = "is_zero")]
    pub relay_metrics: u64,
    /// The age of the oldest waiting metric.
    pub oldest_seconds: u64,
    /// The rate at which the backlog would grow.
    pub metrics_per_minute: u64,
    /// Whether the agent has measured that rate for less than a minute.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_warming_up: bool,
    /// Whether the backlog is extrapolated, because the site has not been heard.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_estimated: bool,
    /// Whether the sender only relays the site, and most of the backlog has yet to reach it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_upstream: bool,
}

/// The limit that a growing backlog reaches first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BacklogLimit {
    /// The `max_size` of its link or queue.
    MaxSize,
    /// The `max_age` of its link.
    MaxAge,
    /// The size of the spool, or of its disk.
    #[default]
    #[serde(other)]
    Spool,
}

impl BacklogLimit {
    /// Whether this is the default.
    pub fn is_spool(&self) -> bool {
        *self == Self::Spool
    }
}

/// An outlook that a sender has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DatedOutlook {
    /// When it was sent, on this node's clock.
    pub(super) reported_ms: WallTime,
    /// What the sender reported.
    #[serde(flatten)]
    pub(super) outlook: BacklogOutlook,
}

/// The latest period in which an agent's batches and outlooks have arrived without a break, on this node's clock.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AgentContact {
    /// An outlook from before this time was followed by a break.
    heard_since: WallTime,
    heard_until: WallTime,
    /// The longest recent interval between two signs of life. It is long if the site sends in bursts, and competing
    /// consumers get some of its outlooks.
    usual_gap: Duration,
}

/// The sender through which the latest metrics of a site have arrived. The times are when the site accepted them.
#[derive(Debug, Clone)]
pub(super) struct SiteRoute {
    pub(super) sender: Arc<str>,
    /// The sender that the site has failed over from, and when.
    failed_over_from: Option<(Arc<str>, WallTime)>,
    latest_batch: WallTime,
}

impl SiteRoute {
    pub(super) fn new(sender: Arc<str>) -> Self {
        Self { sender, failed_over_from: None, latest_batch: WallTime::MIN }
    }

    /// Records a batch from `sender`. An old batch, from a hub that is catching up, does not change the route.
    pub(super) fn record(&mut self, sender: &Arc<str>, accepted_at: TimeRange, now: WallTime) {
        if accepted_at.last < self.latest_batch.min(now) {
            return;
        }

        self.latest_batch = accepted_at.last;
        if self.sender != *sender {
            let previous_sender = std::mem::replace(&mut self.sender, Arc::clone(sender));
            self.failed_over_from = Some((previous_sender, accepted_at.first));
        }
    }

    /// When the site stopped sending through `sender`. `None` if it was not the previous route.
    pub(super) fn left_at(&self, sender: &str) -> Option<WallTime> {
        let (previous_sender, time) = self.failed_over_from.as_ref()?;
        (**previous_sender == *sender).then_some(*time)
    }
}

impl BacklogOutlook {
    /// Adds an `other` backlog that has no metric in common with this one.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let earliest = std::cmp::min_by_key(self, other, |outlook| outlook.full_seconds.unwrap_or(u64::MAX));
        Self {
            waiting_metrics: self.waiting_metrics.saturating_add(other.waiting_metrics),
            oldest_seconds: self.oldest_seconds.max(other.oldest_seconds),
            metrics_per_minute: self.metrics_per_minute.saturating_add(other.metrics_per_minute),
            is_warming_up: self.is_warming_up || other.is_warming_up,
            is_estimated: self.is_estimated || other.is_estimated,
            ..earliest
        }
    }

    /// Extrapolates the outlook over a `silence`.
    fn after(self, silence: Duration, report_age: Duration) -> Self {
        // A full backlog stops growing.
        let growth_time = silence.min(Duration::from_secs(self.full_seconds.unwrap_or(u64::MAX)));
        let new_metrics =
            u128::from(self.metrics_per_minute).saturating_mul(growth_time.as_millis()) / 60_000;
        let waiting_metrics = self
            .waiting_metrics
            .saturating_add(new_metrics.try_into().unwrap_or(u64::MAX));

        let oldest_seconds = if waiting_metrics == 0 {
            0
        } else if self.limit == BacklogLimit::MaxAge && growth_time < silence {
            self.oldest_seconds.saturating_add(growth_time.as_secs())
        } else if self.oldest_seconds == 0 {
            silence.as_secs()
        } else {
            self.oldest_seconds.saturating_add(report_age.as_secs())
        };

        Self {
            full_seconds: self
                .full_seconds
                .map(|seconds| seconds.saturating_sub(silence.as_secs())),
            waiting_metrics,
            oldest_seconds,
            is_estimated: true,
            ..self
        }
    }
}

impl DatedOutlook {
    /// Returns this outlook, unless the `previous` one is more recent.
    pub(super) fn or_later(mut self, previous: Option<Self>, now: WallTime) -> Self {
        // Cap the times at `now`, so that a clock that was ahead cannot block later outlooks.
        self.reported_ms = self.reported_ms.min(now);
        let Some(previous) = previous else { return self };
        if previous.reported_ms.min(now) > self.reported_ms {
            return previous;
        }

        // After a restart of the agent, its earlier rate is the best guess.
        let had_rate = !previous.outlook.is_warming_up && previous.outlook.metrics_per_minute > 0;
        if self.outlook.is_warming_up && had_rate {
            self.outlook.metrics_per_minute = previous.outlook.metrics_per_minute;
            self.outlook.full_seconds = previous.outlook.full_seconds;
            self.outlook.is_minimum = previous.outlook.is_minimum;
            self.outlook.limit = previous.outlook.limit;
            self.outlook.is_warming_up = false;
        }
        self
    }

    /// The outlook of a hub that is not on the site's current route. It counts only the metrics at that hub, because the
    /// current route counts the site's own backlog. `left_at` is when the site failed over from it, if that is known.
    pub(super) fn left_behind(
        self,
        left_at: Option<WallTime>,
        now: WallTime,
        contact: AgentContact,
    ) -> BacklogOutlook {
        let mut outlook = BacklogOutlook {
            waiting_metrics: self.outlook.relay_metrics,
            is_estimated: false,
            ..self.outlook
        };

        // A relay that is cut off accepts metrics until the site fails over.
        if now.since(contact.heard_until) >= contact.patience() {
            let heard_until = contact.heard_until.max(self.reported_ms);
            let growth_time = left_at.map_or(Duration::ZERO, |time| time.since(heard_until));
            outlook = outlook.after(growth_time, Duration::ZERO);
            outlook.oldest_seconds = self
                .outlook
                .oldest_seconds
                .saturating_add(now.since(heard_until).as_secs());
        }

        if outlook.waiting_metrics == 0 {
            return BacklogOutlook {
                is_upstream: outlook.is_upstream,
                ..BacklogOutlook::default()
            };
        }
        BacklogOutlook { full_seconds: None, metrics_per_minute: 0, ..outlook }
    }

    /// The outlook at `now`: as reported while there is `contact` with its sender, and otherwise extrapolated.
    pub(super) fn at(self, now: WallTime, contact: AgentContact) -> BacklogOutlook {
        let report_age = now.since(self.reported_ms);
        if self.outlook.is_estimated {
            return self.outlook.after(report_age, report_age);
        }

        // After a break, fresh metrics overtake the backlog, whose size only the next outlook can tell.
        if self.reported_ms < contact.heard_since {
            return self.outlook.after(report_age, report_age);
        }

        // The batches may be arriving over another link, so they cannot vouch for an old outlook.
        let heard_until = contact
            .heard_until
            .clamp(self.reported_ms, self.reported_ms + LATE_THRESHOLD);
        let silence = now.since(heard_until);
        if silence < contact.patience() {
            self.outlook
        } else {
            self.outlook.after(silence, report_age)
        }
    }
}

impl AgentContact {
    /// Records an outlook that was sent, or a batch that was accepted, in this `period`.
    pub(super) fn record(&mut self, period: TimeRange, now: WallTime) {
        // This node's clock may have been set back.
        self.heard_since = self.heard_since.min(now);
        self.heard_until = self.heard_until.min(now);

        let gap = period.first.min(now).since(self.heard_until);
        if gap >= self.patience() {
            self.heard_since = self.heard_until + gap - MIN_PATIENCE;
        }
        if gap < FEED_LAG_THRESHOLD {
            self.usual_gap = gap.max(self.usual_gap.saturating_sub(gap / GAP_DECAY));
        }
        self.heard_until = self.heard_until.max(period.last.min(now));
    }

    /// A silence of this length is a break.
    fn patience(self) -> Duration {
        (2 * self.usual_gap).clamp(MIN_PATIENCE, FEED_LAG_THRESHOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> WallTime {
        WallTime(1_800_000_000_000 + 1000 * second)
    }

    /// A site that accepts 100 metrics per second, and can buffer them for ten minutes.
    fn report(second: i64, waiting_metrics: u64, oldest_seconds: u64) -> DatedOutlook {
        let outlook = BacklogOutlook {
            full_seconds: Some(600),
            waiting_metrics,
            oldest_seconds,
            metrics_per_minute: 6000,
            ..BacklogOutlook::default()
        };
        DatedOutlook { reported_ms: at(second), outlook }
    }

    /// A report at second 0, followed by a batch in each of these `seconds`.
    fn contact_with_batches(seconds: impl IntoIterator<Item = i64>) -> AgentContact {
        let mut contact = AgentContact::default();
        for second in [0].into_iter().chain(seconds) {
            contact.record(TimeRange::from_instant(at(second)), at(second));
        }
        contact
    }

    fn figures(outlook: BacklogOutlook) -> (u64, u64, Option<u64>, bool) {
        (outlook.waiting_metrics, outlook.oldest_seconds, outlook.full_seconds, outlook.is_estimated)
    }

    #[test]
    fn the_backlog_grows_from_the_last_batch_until_it_is_full() {
        let contact = contact_with_batches(1..=30);
        let figures_at = |second| figures(report(0, 0, 0).at(at(second), contact));

        assert_eq!(figures_at(39), (0, 0, Some(600), false));
        assert_eq!(figures_at(40), (1000, 10, Some(590), true));
        assert_eq!(figures_at(9030), (60_000, 9000, Some(0), true));
    }

    #[test]
    fn the_age_stops_at_max_age() {
        let mut report = report(0, 5000, 50);
        report.outlook.limit = BacklogLimit::MaxAge;
        assert_eq!(report.at(at(9000), contact_with_batches([])).oldest_seconds, 650);
    }

    #[test]
    fn an_earlier_backlog_keeps_its_age() {
        let outlook = report(0, 5000, 50).at(at(20), contact_with_batches([]));
        assert_eq!(figures(outlook), (7000, 70, Some(580), true));
    }

    #[test]
    fn fresh_metrics_after_a_break_do_not_hide_the_backlog() {
        let outlook = report(0, 0, 0).at(at(42), contact_with_batches(40..=42));
        assert_eq!(outlook.waiting_metrics, 4200);
    }

    #[test]
    fn a_site_that_is_seldom_heard_gets_more_time() {
        let contact = contact_with_batches([20, 30]);

        assert!(!report(30, 0, 0).at(at(60), contact).is_estimated);
        assert!(report(30, 0, 0).at(at(75), contact).is_estimated);
    }

    #[test]
    fn a_restarted_agent_reports_its_backlog_but_keeps_its_rate() {
        let mut restarted = report(10, 77, 3);
        restarted.outlook.metrics_per_minute = 0;
        restarted.outlook.is_warming_up = true;

        assert_eq!(restarted.or_later(Some(report(0, 0, 0)), at(10)), report(10, 77, 3));

        let drained = DatedOutlook { reported_ms: at(0), outlook: BacklogOutlook::default() };
        restarted.outlook.metrics_per_minute = 60;
        assert_eq!(restarted.or_later(Some(drained), at(10)), restarted);
    }
}
