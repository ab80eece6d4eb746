//! Follows the reports of carbon and the relays through graphite-web, so that a catch-up is as fast as carbon's cache allows
//! (I36), and so that their drops are replayed or listed.
//!
//! ```text
//!  `render_api` --+--> `reports` ---+--> `controller` --> the pacers of the links
//!                 |                 +--> the status, if `replay_window` is too short
//!                 |                 '--> `losses` --> a replay
//!                 '--> `counters` --+-------^
//!                                   '--> `drops` --> the status, and the list of losses
//! ```

mod controller;
mod counters;
pub(crate) mod drops;
pub(crate) mod long_names;
mod losses;
pub(crate) mod render_api;
mod reports;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use forwarder::pace::{CacheFeedback, CatchUpPacer};
use forwarder::{Clock, WallTime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use topology::humanize::format_count;
use topology::model::GraphiteWebSettings;

use self::controller::{CacheBudget, CacheTargets, LinkRate};
use self::drops::{CarbonDropStatus, DropHistory};
use self::long_names::{LongNameHistory, LongNameReport};
use self::losses::LossEvidence;
use self::render_api::{QUERY_RANGE, RenderApi, RenderApiSeries};
use self::reports::{InstanceReports, LATE_REPORT_INTERVALS};
use super::replay::ReplayManager;
use super::replay::state::ContactBreakCause;
use crate::pace::LinkToCarbon;
use crate::timeouts::CARBON_REPORT_INTERVAL;

/// graphite-web may start after this node, so a link waits this long before it uses its default pace.
const FIRST_REPORT_TIMEOUT: Duration = CARBON_REPORT_INTERVAL;
/// A catch-up polls this often per report interval, within the bounds.
const POLLS_PER_REPORT: u32 = 6;
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Without a catch-up, the polls are this many times rarer.
const IDLE_POLL_FACTOR: u32 = 3;
const MAX_IDLE_POLL_INTERVAL: Duration = MAX_POLL_INTERVAL.saturating_mul(IDLE_POLL_FACTOR);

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
    /// By the first link to each graphite-web.
    drops: Arc<Mutex<BTreeMap<String, CarbonDropStatus>>>,
}

impl CarbonCacheTracker {
    /// The links whose replays would not cover a crash of carbon.
    pub fn short_replay_windows(&self) -> BTreeMap<String, ShortReplayWindow> {
        self.short_windows.lock().clone()
    }

    /// The recent drops behind each graphite-web.
    pub fn recent_drops(&self) -> Vec<CarbonDropStatus> {
        self.drops.lock().values().cloned().collect()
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
    drops: DropHistory,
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
    fn repair_losses(
        &mut self,
        evidence: &LossEvidence<'_>,
        budget: Option<&CacheBudget>,
        replays: &ReplayManager,
    ) {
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
        let Some(reported_at) = budget
            .map(|budget| budget.reported_at)
            .or(evidence.newest_timestamp())
        else {
            return;
        };
        let has_ended = !is_still_down
            && self.last_loss_report < reported_at
            && evidence.have_counters_reported_since(self.last_loss_report, reported_at);
        if has_ended && budget.is_none_or(CacheBudget::has_room) {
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
            drops: DropHistory::new(&web),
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

    /// Polls graphite-web. Never returns. `find_long_names` asks the writers which overlong names they have delivered.
    pub async fn run<F: Future<Output = Vec<LongNameReport>>>(
        mut self,
        api: Arc<dyn RenderApi>,
        clock: Clock,
        find_long_names: impl Fn() -> F,
    ) {
        let mut long_names = LongNameHistory::default();
        loop {
            let mut response = fetch_reports(&*api, &self.web).await;
            self.on_response(response.as_deref().unwrap_or_default(), &clock);

            if let Ok(series) = &mut response
                && long_names::has_errors(series)
            {
                long_names.update(find_long_names().await, clock.now());
                long_names.clear_explained_errors(series, clock.now());
            }
            self.report_drops(response, clock.now());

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
        let budget = self.targets.budget(instances, has_caught_up_recently);
        match &budget {
            Some(budget) => self.update_rates(budget, now),
            None => self.on_no_reports(now),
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
            link.repair_losses(&evidence, budget.as_ref(), &self.replays);
            self.replays
                .set_report_coverage(&link.settings.name, Some(evidence.coverage()));
        }

        if budget.is_some() {
            for link in &self.links {
                link.set_feedback(Some(link.rate.feedback()), &self.tracker);
                self.check_replay_window(&link.settings, instances);
            }
        }
    }

    fn update_rates(&mut self, budget: &CacheBudget, now: Instant) {
        let is_new = self
            .last_report
            .is_none_or(|(timestamp, _)| timestamp != budget.reported_at);
        if is_new {
            self.last_report = Some((budget.reported_at, now));
            self.report_interval = budget.interval;
        }

        for link in &mut self.links {
            if is_new {
                link.rate.on_report(budget, link.pacer.usage(), now);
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
    }

    /// Shows the recent drops in the status, and lists those that get no replay.
    fn report_drops(&mut self, response: Result<Vec<RenderApiSeries>>, now: WallTime) {
        self.drops.on_poll_response(&self.web, response, now);

        for drops in &self.drops.counters.drops {
            if let Some(cause) = drops.unreplayed_cause() {
                let count = format_count(drops.count, "point", "points");
                let reason = match cause {
                    ContactBreakCause::LatePointsDiscarded => {
                        format!("{} counted {count}: {}", drops.counter, drops.remedy)
                    }
                    _ => format!("{}: {}", drops.counter, drops.remedy),
                };
                self.replays.list_carbon_drops(
                    &drops.instances.join(", "),
                    cause,
                    &reason,
                    drops.range(),
                    now,
                );
            }
        }

        if let Some(link) = self.links.first() {
            self.tracker
                .drops
                .lock()
                .insert(link.settings.name.clone(), self.drops.counters.clone());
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
            self.tracker.drops.lock().remove(&link.settings.name);
            self.replays.set_report_coverage(&link.settings.name, None);
        }
    }
}

/// The last hour of all reports. The drop counters have their counts per report.
async fn fetch_reports(api: &dyn RenderApi, web: &GraphiteWebSettings) -> Result<Vec<RenderApiSeries>> {
    let targets = [reports::targets(&web.prefix), counters::targets(&web.prefix)].concat();
    let mut response = api.fetch(web, &targets).await?;
    counters::convert_to_drop_counts(&mut response, &web.prefix);
    Ok(response)
}
