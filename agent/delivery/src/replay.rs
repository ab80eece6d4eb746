//! Replays the metrics that Graphite has confirmed and then lost, because they were only in its memory.
//!
//! **A delivery is safe only after `replay_window` of unbroken contact with the server.** Any break causes a replay,
//! without proof of a restart (I32). A replay takes space in carbon's cache too, so it is paced like a backlog (I36).
//!
//! ```text
//!  writer (consumer, or agent with a Graphite link)                source (the agent that holds the batches)
//!  sink --> `contact` --> `coordinator` --- request, in a reply --> `jobs` --> spool
//!     `packetboat replay` ---^    ^-------- progress, in a watermark ---'
//! ```
//!
//! VictoriaMetrics confirms early too. It would store a replayed sample twice, so it gets a replay only after its uptime has
//! shown a restart (`coordinator::uptime`).
//! A relay hides carbon's restarts from the connection, so a loss that `carbon_cache` finds in their reports is a break too.
//!
//! An agent with a database link is its own source, and so is a consumer for the metrics that no agent can replay
//! (`coordinator::holders`). The writer stores each request (`state`) and repeats it until the
//! source reports that it is done. Requests are idempotent, so lost replies, restarts and outages only delay a replay.
//! The source's spool orders and paces it.

mod clock_steps;
pub(crate) mod contact;
mod coordinator;
mod evidence;
mod handover;
pub(crate) mod hold_expiry;
mod jobs;
pub(crate) mod message;
pub(crate) mod plan;
mod reported_loss;
pub(crate) mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::sink::graphite::GraphiteSocketConnector;
use forwarder::{Clock, DatabaseTag, TimeRange, WallTime};
use parking_lot::Mutex;
use spool::SpoolHandle;
use tokio::sync::Notify;
use tokio::time::sleep;

use self::contact::ContactWatches;
pub use self::contact::LinkContactObserver;
use self::coordinator::ReplayCoordinator;
use self::jobs::ReplayJobs;
use self::message::{ReplayRequest, ReportedReplayProgress};
use self::plan::NodeReplaySettings;
pub(crate) use self::reported_loss::{ReportCoverage, ReportedLoss};
use self::state::{ContactBreakCause, DatabaseRecoveryHistory};
use crate::timeouts::TICK_INTERVAL;
use crate::watermark::WatermarkMessage;

/// The replays that one node requests and serves. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ReplayManager {
    coordinator: Arc<Mutex<ReplayCoordinator>>,
    watches: Arc<ContactWatches>,
    jobs: ReplayJobs,
    break_recorded: Arc<Notify>,
    /// Notified when a replay may be waiting for evidence of a restart.
    evidence_needed: Arc<Notify>,
    /// Notified when the state should be saved at once.
    save_requested: Arc<Notify>,
}

impl ReplayManager {
    /// Applies the settings of a new topology.
    pub fn reconfigure(&self, plan: NodeReplaySettings, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.reconfigure(plan, now));
    }

    /// The recent breaks in contact and their replays.
    pub fn state(&self) -> DatabaseRecoveryHistory {
        self.coordinator.lock().state.clone()
    }

    /// Whether a break is yet to be repaired. A batch that was written before it must not be skipped as a duplicate.
    pub fn has_break_awaiting_replay(&self) -> bool {
        self.coordinator
            .lock()
            .state
            .restarts
            .iter()
            .any(|restart| restart.state.is_pending())
    }

    /// Waits for a break that causes a replay. Only one task may wait.
    pub async fn wait_for_break(&self) {
        self.break_recorded.notified().await;
    }

    /// The timestamp of the latest report of a loss for which `link` has requested a replay.
    pub(crate) fn last_replayed_report(&self, link: &str) -> Option<i64> {
        self.coordinator.lock().state.last_replayed_reports.get(link).copied()
    }

    /// Since when the contact has been unbroken, for each distinct server of `links`.
    pub(crate) fn contact_times<'a>(&self, links: impl Iterator<Item = &'a str>) -> Vec<Option<WallTime>> {
        self.coordinator.lock().contact_times(links)
    }

    /// Records a `loss` of what `link` has delivered. Its replay waits for [`Self::end_reported_loss`].
    pub(crate) fn on_reported_loss(&self, link: &str, loss: &ReportedLoss, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.record_reported_loss(link, loss, now));
    }

    /// The cause of the reported loss of `link` that has not ended yet.
    pub(crate) fn ongoing_loss(&self, link: &str) -> Option<state::GraphiteRestartRecord> {
        let coordinator = self.coordinator.lock();
        let index = coordinator.find_ongoing_loss(link)?;
        Some(coordinator.state.restarts[index].clone())
    }

    /// Requests the replay for the ongoing loss of `link`, which covers the reports up to `last_report`.
    pub(crate) fn end_reported_loss(&self, link: &str, last_report: i64, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.end_reported_loss(link, last_report, now));
        self.break_recorded.notify_one();
    }

    /// Whether a carbon behind `link` has stopped reporting, even if that does not count as a loss yet.
    pub fn is_carbon_silent(&self, link: &str) -> bool {
        let coordinator = self.coordinator.lock();
        coordinator
            .report_coverage
            .get(link)
            .is_some_and(|coverage| coverage.silent_since.is_some())
    }

    /// Records how far the reports concerning `link` go. `None` once nobody reads them.
    pub(crate) fn set_report_coverage(&self, link: &str, coverage: Option<ReportCoverage>) {
        let coverage_by_link = &mut self.coordinator.lock().report_coverage;
        match coverage {
            Some(coverage) => coverage_by_link.insert(link.to_owned(), coverage),
            None => coverage_by_link.remove(link),
        };
    }

    /// Lists drops that no automatic replay would repair. `cause` says whether a manual one can.
    pub(crate) fn list_carbon_drops(
        &self,
        instances: &str,
        cause: ContactBreakCause,
        reason: &str,
        range: TimeRange,
        now: WallTime,
    ) {
        self.update_coordinator(|coordinator| {
            coordinator.list_carbon_drops(instances, cause, reason, range, now)
        });
    }

    /// Keeps the `watermarks` of `link`, by origin, from passing deliveries whose replay has not finished.
    pub fn cap_watermarks(&self, link: &str, watermarks: &mut BTreeMap<String, WallTime>) {
        self.coordinator.lock().cap_watermarks(link, watermarks);
    }

    /// Starts a replay for an operator, from one `site` or from all, to the database of one `link` or to all. Returns its ID.
    pub fn start_manual(
        &self,
        range: TimeRange,
        site: Option<&str>,
        link: Option<&str>,
        now: WallTime,
    ) -> Result<u32, String> {
        self.update_coordinator(|coordinator| coordinator.start_manual(range, site, link, now))
    }

    /// How far back an operator's replay can reach.
    pub fn manual_reach(&self) -> Duration {
        self.coordinator.lock().plan.manual_reach()
    }

    /// Whether an operator has successfully replayed the deliveries from `first` to `last`, from all sites to Graphite.
    pub fn was_replayed_manually(&self, first: WallTime, last: WallTime) -> bool {
        self.coordinator
            .lock()
            .find_complete_manual_replay(TimeRange { first, last }, None)
            .is_some()
    }

    /// The requests to include in a reply to `agent`.
    pub(crate) fn requests_for(&self, agent: &str, now: WallTime) -> Vec<ReplayRequest> {
        self.coordinator.lock().requests_for(agent, now)
    }

    /// Reads the clock and the progress of a source from its `watermark`.
    pub(crate) fn on_watermark(&self, watermark: &WatermarkMessage, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.on_source_report(watermark, now));
    }

    /// Records that requests cannot reach `agent`.
    pub(crate) fn on_source_unreachable(&self, agent: &str) {
        self.update_coordinator(|coordinator| coordinator.give_up_on_source(agent));
    }

    /// Decides who holds a batch that the consumer's `link` is about to write. `site` is the agent that has sent it, if
    /// requests can reach that agent.
    pub(crate) fn needs_own_copy(&self, link: &str, site: Option<&str>, now: WallTime) -> bool {
        self.update_coordinator(|coordinator| coordinator.assign_holder(link, site, now))
    }

    /// Records that the spool has a batch that no site can replay.
    pub(crate) fn on_batch_without_site_copy(&self, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.record_sole_copy_in_spool(now));
    }

    /// Whether this node writes to a database of the same kind as `database`.
    pub(crate) fn has_database_like(&self, database: DatabaseTag) -> bool {
        let coordinator = self.coordinator.lock();
        coordinator
            .plan
            .database_links
            .values()
            .any(|link| link.database.is_graphite() == database.is_graphite())
    }

    /// Records that a consumer has written a batch without the copy that it needed.
    pub(crate) fn on_copy_failed(&self, now: WallTime) {
        self.update_coordinator(|coordinator| coordinator.record_unheld_delivery(now));
    }

    /// Accepts a `request` from a writer.
    pub(crate) fn on_request(&self, request: &ReplayRequest, now: WallTime) {
        self.jobs.accept_request(request, now);
    }

    /// Records that a reader has rejected `lines` of `backlog`.
    pub(crate) fn on_lines_rejected(&self, backlog: &str, lines: u64) {
        self.jobs.add_rejected_lines(backlog, lines);
    }

    /// The progress to include in the watermarks of `backlog`.
    pub fn progress(&self, backlog: &str) -> Vec<ReportedReplayProgress> {
        self.jobs.progress(backlog)
    }

    /// Whether this node's spool is currently delivering a replay.
    pub fn is_advancing(&self) -> bool {
        self.jobs.is_advancing()
    }

    /// Watches the Graphite servers, follows the replays, and serves requests from `spool`. Never returns.
    pub async fn run(self, spool: SpoolHandle, network: Arc<dyn GraphiteSocketConnector>, clock: Clock) {
        let coordinate = async {
            loop {
                sleep(TICK_INTERVAL).await;
                self.update_coordinator(|coordinator| self.tick(coordinator, clock.now()));
            }
        };
        tokio::join!(biased; self.watch_servers(&*network, &clock), self.gather_evidence(&*network, &clock), coordinate, self.jobs.run(&spool, &clock));
    }

    fn tick(&self, coordinator: &mut ReplayCoordinator, now: WallTime) {
        coordinator.tick(now);

        // A writer that is its own source needs no replies or watermarks.
        let node = coordinator.plan.node.clone();
        for request in coordinator.requests_for(&node, now) {
            self.jobs.accept_request(&request, now);
            let progress = self.jobs.progress(&request.backlog);
            coordinator.on_progress(&node, &request.backlog, &progress, now);
        }
    }

    /// Applies a `change` to the coordinator, and has its state saved if necessary.
    fn update_coordinator<T>(&self, change: impl FnOnce(&mut ReplayCoordinator) -> T) -> T {
        let mut coordinator = self.coordinator.lock();
        let result = change(&mut coordinator);

        if coordinator.needs_saving {
            coordinator.needs_saving = false;
            self.save_requested.notify_one();
        }
        result
    }
}
