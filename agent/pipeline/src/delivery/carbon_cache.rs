//! Follows carbon's own reports through graphite-web, so that a catch-up is as fast as its cache allows (I36).
//!
//! ```text
//!  `render_api` --> `reports` --+--> `controller` --> the pacers of the links
//!                               +--> `losses` --> a replay
//!                               '--> the status, if `replay_window` is too short
//! ```

mod controller;
mod losses;
pub(crate) mod relays;
pub(crate) mod render_api;
mod reports;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use forwarder::pace::{CacheFeedback, CatchUpPacer};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use topology::catch_up::LinkToCarbon;
use topology::model::GraphiteWebSettings;

use self::controller::{CacheBudget, CacheTargets, LinkRate};
use self::losses::LossEvidence;
use self::relays::RELAY_DROP_COUNTERS;
use self::render_api::{RenderApi, RenderApiSeries};
use self::reports::{InstanceReports, LATE_REPORT_INTERVALS};
use super::replay::ReplayManager;
use super::replay::state::ContactBreakCause;

const QUERY_HOURS: u32 = 1;
/// The reports of a catch-up stay in the responses for this long. Reports that are older than this are unknown.
const QUERY_RANGE: Duration = Duration::from_secs(3600 * QUERY_HOURS as u64);
/// graphite-web may start after this node, so a link waits this long before it uses its default pace.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// A catch-up polls this often per report interval, within the bounds.
const POLLS_PER_REPORT: u32 = 6;
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Without a catch-up, the polls are this many times rarer.
const IDLE_POLL_FACTOR: u32 = 3;

/// A `replay_window` that is shorter than the time for which a point can wait in carbon's cache, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShortReplayWindow {
    /// The slowest carbon instance.
    pub instance: String,
    /// The link's `replay_window`.
    pub window_seconds: u64,
    /// The time for two passes over the cache.
    pub needed_seconds: u64,
}

/// The findings from carbon's reports that the status and the watermarks need. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct CarbonCacheTracker {
    /// By link name.
    short_windows: Arc<Mutex<BTreeMap<String, ShortReplayWindow>>>,
    /// The links whose cache is above its target size.
    full_links: Arc<Mutex<BTreeSet<String>>>,
}

impl CarbonCacheTracker {
    /// The links whose replays would not cover a crash of carbon.
    pub fn short_replay_windows(&self) -> BTreeMap<String, ShortReplayWindow> {
        self.short_windows.lock().clone()
    }

    /// Whether replays are waiting for space in a cache.
    pub fn is_any_cache_full(&self) -> bool {
        !self.full_links.lock().is_empty()
    }
}

/// Follows the instances behind one graphite-web. Dropping it returns its links to their default pace.
pub struct CarbonCacheFollower {
    web: GraphiteWebSettings,
    links: Vec<FollowingLink>,
    tracker: CarbonCacheTracker,
    replays: ReplayManager,
    targets: CacheTargets,
    /// The timestamp of the report that the rates are based on, and when it arrived.
    last_report: Option<(i64, Instant)>,
    report_interval: Duration,
    started_at: Instant,
    caught_up_at: Option<Instant>,
}

struct FollowingLink {
    settings: LinkToCarbon,
    pacer: CatchUpPacer,
    rate: LinkRate,
    /// The timestamp of the latest report that shows a loss. A later report may overwrite its count.
    last_loss_report: i64,
}

impl FollowingLink {
    /// Records the losses in `evidence`. Requests one replay for all of them, once they have ended and the cache has room.
    fn repair_losses(&mut self, evidence: &LossEvidence<'_>, budget: &CacheBudget, replays: &ReplayManager) {
        let link = &self.settings.name;
        for loss in evidence.find_losses(replays.last_replayed_report(link).unwrap_or(0)) {
            self.last_loss_report = self.last_loss_report.max(loss.last_report);
            replays.on_reported_loss(link, &loss, evidence.now);
            if loss.cause == ContactBreakCause::RelayDrops {
                self.rate.on_relay_drops(loss.last_report, Instant::now());
            }
        }

        let Some(loss) = replays.ongoing_loss(link) else {
            return;
        };
        let is_still_down =
            loss.cause == ContactBreakCause::ReportsStopped && evidence.has_silent_cache(&loss.server);
        let has_ended = !is_still_down
            && self.last_loss_report < budget.reported_at
            && evidence.have_relays_reported_since(self.last_loss_report, budget.reported_at);
        if has_ended && budget.has_room() {
            replays.end_reported_loss(link, self.last_loss_report, evidence.now);
        }
    }

    fn set_feedback(&self, feedback: Option<CacheFeedback>, tracker: &CarbonCacheTracker) {
        self.pacer.set_feedback(feedback);

        let mut full_links = tracker.full_links.lock();
        if feedback.is_some_and(|feedback| feedback.is_cache_full) {
            full_links.insert(self.settings.name.clone());
        } else {
            full_links.remove(&self.settings.name);
        }
    }
}

impl CarbonCacheFollower {
    /// Takes control of the pacers of `links`, which go slowly until the first report.
    pub fn new(
        web: GraphiteWebSettings,
        links: Vec<(LinkToCarbon, CatchUpPacer)>,
        tracker: CarbonCacheTracker,
        replays: ReplayManager,
    ) -> Self {
        let mut following_links = Vec::new();
        for (settings, pacer) in links {
            let rate = LinkRate::new(settings.writers);
            pacer.set_feedback(Some(rate.feedback()));
            following_links.push(FollowingLink { settings, pacer, rate, last_loss_report: 0 });
        }

        Self {
            web,
            links: following_links,
            tracker,
            replays,
            targets: CacheTargets::default(),
            last_report: None,
            report_interval: MAX_POLL_INTERVAL * POLLS_PER_REPORT,
            started_at: Instant::now(),
            caught_up_at: None,
        }
    }

    /// Polls graphite-web. Never returns. The status reports a server that does not respond.
    pub async fn run(mut self, api: Arc<dyn RenderApi>, clock: Clock) {
        let mut targets = reports::targets(&self.web.prefix);
        targets.extend(
            RELAY_DROP_COUNTERS
                .iter()
                .map(|counter| counter.target(&self.web.prefix)),
        );
        loop {
            let response = api.fetch(&self.web, &targets, QUERY_HOURS).await.unwrap_or_default();
            self.on_response(&response, &clock);

            let interval =
                (self.report_interval / POLLS_PER_REPORT).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            for _ in 0..IDLE_POLL_FACTOR {
                sleep(interval).await;
                if self.links.iter().any(|link| link.pacer.status().is_holding_back) {
                    break;
                }
            }
        }
    }

    fn on_response(&mut self, response: &[RenderApiSeries], clock: &Clock) {
        let instances = &reports::parse(response, &self.web.prefix);
        let now = Instant::now();
        let has_caught_up_recently = self.caught_up_at.is_some_and(|time| now - time < QUERY_RANGE);
        let Some(budget) = self.targets.budget(instances, has_caught_up_recently) else {
            self.on_no_reports(now);
            return;
        };

        let is_new = self
            .last_report
            .is_none_or(|(timestamp, _)| timestamp != budget.reported_at);
        if is_new {
            self.last_report = Some((budget.reported_at, now));
            self.report_interval = budget.interval;
        }

        for link in &mut self.links {
            if is_new {
                link.rate.on_report(&budget, link.pacer.usage(), now);
            }
            if !budget.has_room() {
                link.rate.on_cache_full();
            }
            if budget.is_late {
                link.rate.on_missing_report();
            }
            if link.rate.is_catching_up() {
                self.caught_up_at = Some(now);
            }
        }

        let evidence = LossEvidence {
            response,
            web: &self.web,
            caches: instances,
            contact_times: self
                .replays
                .contact_times(self.links.iter().map(|link| link.settings.name.as_str())),
            now: clock.now(),
        };
        for link in &mut self.links {
            link.repair_losses(&evidence, &budget, &self.replays);
            link.set_feedback(Some(link.rate.feedback()), &self.tracker);
        }

        for link in &self.links {
            self.check_replay_window(&link.settings, instances);
        }
    }

    /// A link returns to its default pace only if nothing is known about carbon any more.
    fn on_no_reports(&mut self, now: Instant) {
        let (silence, timeout) = match self.last_report {
            Some((_, arrived_at)) => (now - arrived_at, QUERY_RANGE),
            None => (now - self.started_at, FIRST_REPORT_TIMEOUT),
        };
        for link in &mut self.links {
            if silence >= timeout {
                link.set_feedback(None, &self.tracker);
            } else if silence > self.report_interval.mul_f64(LATE_REPORT_INTERVALS) {
                link.rate.on_missing_report();
                link.set_feedback(Some(link.rate.feedback()), &self.tracker);
            }
        }
    }

    /// carbon fixes its list of series at the start of a pass, so a point can wait for two passes.
    fn check_replay_window(&self, link: &LinkToCarbon, instances: &[InstanceReports]) {
        let mut short_windows = self.tracker.short_windows.lock();
        short_windows.remove(&link.name);

        let Some(window) = link.replay_window else { return };
        let Some(slowest) = instances.iter().max_by_key(|instance| instance.pass_time()) else {
            return;
        };
        let needed = slowest.pass_time().unwrap_or_default().saturating_mul(2);
        if needed > window {
            let short_window = ShortReplayWindow {
                instance: slowest.name.clone(),
                window_seconds: window.as_secs(),
                needed_seconds: needed.as_secs(),
            };
            short_windows.insert(link.name.clone(), short_window);
        }
    }
}

impl Drop for CarbonCacheFollower {
    fn drop(&mut self) {
        for link in &self.links {
            link.set_feedback(None, &self.tracker);
            self.tracker.short_windows.lock().remove(&link.settings.name);
        }
    }
}
