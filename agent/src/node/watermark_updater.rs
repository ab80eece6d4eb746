//! Periodically advances the watermarks in [`WatermarkTracker`]: queries competing consumers, reads the spool, and
//! saves the result.
//!
//! Correctness depends on the order of the steps. Each update first notes what has arrived, then reads the unsent
//! batches, and finally reads the send sequence numbers of the sent batches.

mod competitors;
mod reconcile;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::{Clock, WallTime};
use pipeline::delivery::DeliveryTrackers;
use pipeline::delivery::acks::AckTracker;
use pipeline::delivery::carbon_cache::CarbonCacheTracker;
use pipeline::delivery::replay::ReplayManager;
use pipeline::delivery::watermark::{
    NodeEgressRoute, OutletNextHop, SAVED_STATE_FILE, SavedWatermarkState, WatermarkTracker,
};
use pipeline::state_file;
use spool::{BacklogScan, ReadConsistency, Spool, SpoolError, SpoolHandle, SpoolReadError};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

pub(super) use self::competitors::CompetitorQueryConfig;

/// The update interval. Each node on the path adds up to this much watermark lag.
pub(crate) const WATERMARK_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// The save interval. A crash sets the watermarks back by up to this much, until new watermarks arrive.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The average number of backlog slices read per update. This uses less than 1% of a core.
const SLICES_PER_UPDATE: u32 = 16;
/// A backlog is long if scanning it takes more slices than this.
const MAX_SHORT_BACKLOG_SLICES: u32 = 2;
/// The maximum number of updates that skip a long backlog, so that its watermark does not look stalled.
const MAX_SKIPPED_UPDATES: u32 = 8;

/// Updates the watermarks of one node.
pub(crate) struct WatermarkUpdater {
    watermark_tracker: WatermarkTracker,
    acks: AckTracker,
    replays: ReplayManager,
    carbon_caches: CarbonCacheTracker,
    spool: SpoolHandle,
    clock: Clock,
    /// The backlogs that took several slices to read, by name.
    long_backlogs: HashMap<String, CachedBacklogScan>,
}

struct CachedBacklogScan {
    /// The number of updates to skip before the next scan.
    updates_to_skip: u32,
    /// The result of the last scan.
    last_scan: BacklogScan,
}

impl WatermarkUpdater {
    pub(crate) fn new(delivery: &DeliveryTrackers, spool: SpoolHandle, clock: Clock) -> Self {
        Self {
            watermark_tracker: delivery.watermarks.clone(),
            acks: delivery.acks.clone(),
            replays: delivery.replays.clone(),
            carbon_caches: delivery.carbon_caches.clone(),
            spool,
            clock,
            long_backlogs: HashMap::new(),
        }
    }

    /// Runs an update every [`WATERMARK_UPDATE_INTERVAL`] until `stop`. A file in `dir` preserves the watermarks across
    /// restarts, and `saved_state` is its content.
    pub(super) async fn run(
        mut self,
        dir: PathBuf,
        mut saved_state: SavedWatermarkState,
        query_config: watch::Receiver<CompetitorQueryConfig>,
        stop: CancellationToken,
    ) {
        let mut ticker = interval(WATERMARK_UPDATE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut saved_at: Option<Instant> = None;

        while !stop.is_cancelled() {
            let next_update = async {
                let has_drain_changed = tokio::select! {
                    biased;
                    () = self.watermark_tracker.wait_for_drain_change() => true,
                    _ = ticker.tick() => false,
                    never = self.serve_next_handover_requests(&query_config) => match never {},
                };

                if has_drain_changed {
                    self.publish_drain_change().await;
                } else {
                    self.sync_competitors_if_needed(&query_config).await;
                    self.update().await;
                }
            };
            stop.run_until_cancelled(next_update).await;

            if stop.is_cancelled() {
                self.hand_over_records(&query_config).await;
            }

            let is_save_due = saved_at.is_none_or(|time| time.elapsed() >= SAVE_INTERVAL);
            if stop.is_cancelled() || is_save_due {
                saved_at = Some(Instant::now());
                save_state_if_changed(&dir, self.watermark_tracker.state_to_save(), &mut saved_state).await;
            }
        }
    }

    /// Publishes the watermarks of all backlogs at once, because `packetboat drain` is waiting for that.
    async fn publish_drain_change(&mut self) {
        self.long_backlogs.clear();
        self.update().await;
        self.watermark_tracker.mark_drain_change_published();
    }

    /// Advances all watermarks as far as the spool allows.
    pub(crate) async fn update(&mut self) {
        for lookup in self.watermark_tracker.missing_messages() {
            self.settle_missing_messages(lookup).await;
        }

        let plan = self.watermark_tracker.plan();
        self.long_backlogs.retain(|backlog, _| plan.has_outlet(backlog));

        // The status already reports spool errors, and the next update tries again.
        for outlet in &plan.outlets {
            self.advance_outlet_watermarks(outlet).await.ok();
        }

        self.load_evicted_metrics().await.ok();
        if !plan.spools_all_metrics
            && let Ok(report) = self.read_spool(|spool| spool.report()).await
        {
            self.watermark_tracker.set_has_backlog(report.unsent_lines() > 0);
        }

        let now = self.clock.read();
        self.watermark_tracker.adjust_for_clock_steps(now);
        self.watermark_tracker
            .set_cache_full(self.carbon_caches.is_any_cache_full());
        if self.replays.is_advancing() {
            self.watermark_tracker.on_replay_progress();
        }
        self.watermark_tracker.update_gaps_and_progress(now.wall);
    }

    /// Reports to the tracker what the spool has evicted without an acknowledgement.
    async fn load_evicted_metrics(&self) -> Result<(), SpoolReadError> {
        let (abandoned_metrics, awaited_metrics) = self
            .read_spool(|spool| Ok((spool.unverified_metrics()?, spool.evicted_metrics()?)))
            .await?;
        self.watermark_tracker
            .set_evicted_metrics(abandoned_metrics, awaited_metrics);
        Ok(())
    }

    /// Advances the watermarks of `outlet` and publishes them. Does nothing if its backlog is not scanned in this
    /// update.
    async fn advance_outlet_watermarks(&mut self, outlet: &NodeEgressRoute) -> Result<(), SpoolReadError> {
        // I30: read the input watermarks first. Every batch that they cover is then in the backlog or has been sent.
        let mut watermarks = self
            .watermark_tracker
            .input_watermarks(&outlet.queue, self.clock.now());

        // A consumer's link has its name, and no backlog.
        let plan = self.watermark_tracker.plan();
        let link = if outlet.backlog.is_empty() {
            &plan.node
        } else {
            &outlet.backlog
        };
        self.replays.cap_watermarks(link, &mut watermarks);

        let mut scan = BacklogScan::default();
        if !outlet.backlog.is_empty() {
            scan = match self.scan_backlog(&outlet.backlog).await? {
                Some(scan) => scan,
                None => return Ok(()),
            };
            self.watermark_tracker
                .cap_at_backlog(&mut watermarks, &scan.accept_times, self.clock.now());
        }
        self.watermark_tracker.advance_sendable_watermarks(
            outlet,
            &scan.accept_times,
            &scan.sendable_accept_times,
            self.clock.now(),
        );

        // A watermark that passes evicted batches must also report them.
        if matches!(outlet.destination, OutletNextHop::Broker { .. }) {
            self.load_evicted_metrics().await?;
        }

        // By now the readers have a watermark that lists the messages from before the acknowledgements began.
        if self.acks.are_watermarks_established(&outlet.backlog) {
            self.watermark_tracker.stop_verifying_queues(outlet);
        }

        // Read the sent messages last, so that they include every batch that left the backlog before the scan.
        let queues = self.watermark_tracker.queues_listed_in_watermarks(outlet);
        let sent_messages = if queues.is_empty() {
            None
        } else {
            let backlog = outlet.backlog.clone();
            Some(
                self.read_spool(move |spool| spool.send_seqs_and_delivered_lines(&backlog, &queues))
                    .await?,
            )
        };

        if matches!(outlet.destination, OutletNextHop::Broker { awaits_acks: true, .. }) {
            self.watermark_tracker
                .set_replay_progress(&outlet.backlog, self.replays.progress(&outlet.backlog));
        }
        self.watermark_tracker
            .advance_and_publish(outlet, watermarks, sent_messages, self.clock.now());
        Ok(())
    }

    /// Scans the unsent batches of `backlog`.
    ///
    /// Returns `None` if the spool cannot complete the scan, or if the backlog is long and not worth scanning: it was
    /// scanned recently, or it has only grown since the last scan.
    async fn scan_backlog(&mut self, backlog: &str) -> Result<Option<BacklogScan>, SpoolReadError> {
        if let Some(long_backlog) = self.long_backlogs.get_mut(backlog)
            && long_backlog.updates_to_skip > 0
        {
            long_backlog.updates_to_skip -= 1;
            return Ok(None);
        }

        let name = backlog.to_owned();
        let Some(mut scan) = self.read_spool(move |spool| spool.begin_backlog_scan(&name)).await? else {
            return Ok(None);
        };

        // If the backlog is unchanged, reuse the last scan. If it has only grown, the watermarks cannot advance.
        if let Some(CachedBacklogScan { last_scan, .. }) = self.long_backlogs.get(backlog)
            && scan.finished_lines == last_scan.finished_lines
        {
            if scan.accepted_lines == last_scan.accepted_lines {
                return Ok(Some(last_scan.clone()));
            }
            if scan.accepted_lines > last_scan.accepted_lines {
                return Ok(None);
            }
        }
        self.long_backlogs.remove(backlog);

        let mut slices = 0;
        while !scan.is_complete() {
            let next_slice = self.read_spool(move |spool| spool.continue_backlog_scan(scan.clone()));
            scan = match next_slice.await? {
                Some(scan) => scan,
                None => return Ok(None),
            };
            slices += 1;
        }

        if slices > MAX_SHORT_BACKLOG_SLICES {
            let updates_to_skip = MAX_SKIPPED_UPDATES.min(slices / SLICES_PER_UPDATE);
            let long_backlog = CachedBacklogScan { updates_to_skip, last_scan: scan.clone() };
            self.long_backlogs.insert(backlog.to_owned(), long_backlog);
        }
        Ok(Some(scan))
    }

    async fn read_spool<T: Send + 'static>(
        &self,
        query: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        self.spool.read_with_consistency(ReadConsistency::Recent, query).await
    }
}

/// Records that the spool in `dir` was created at `now`. Watermark messages include this timestamp, so the next hops
/// can detect a replaced spool.
pub(super) async fn record_spool_creation(dir: &Path, now: WallTime) {
    let mut saved_state = load_watermark_state(dir).await;
    let mut state = saved_state.clone();
    state.spool_created_ms = Some(now);
    save_state_if_changed(dir, state, &mut saved_state).await;
}

/// Loads the state from `dir`. Without a readable file, the watermarks are unknown until new ones arrive.
pub(super) async fn load_watermark_state(dir: &Path) -> SavedWatermarkState {
    match state_file::read(&dir.join(SAVED_STATE_FILE)).await {
        Ok(json) => serde_json::from_slice(&json).unwrap_or_default(),
        Err(_) => SavedWatermarkState::default(),
    }
}

/// Writes `state` to `dir` if it has changed. Failure is harmless, because older watermarks remain valid. The file is
/// replaced atomically, because an empty file would lose the spool creation time.
pub(crate) async fn save_state_if_changed(
    dir: &Path,
    mut state: SavedWatermarkState,
    saved_state: &mut SavedWatermarkState,
) {
    for gap in &mut state.gaps {
        gap.prepare_for_file();
    }
    if state == *saved_state {
        return;
    }

    let file = dir.join(SAVED_STATE_FILE);
    let write = async { state_file::replace_atomically(&file, serde_json::to_vec(&state)?).await };
    match write.await {
        Ok(()) => *saved_state = state,
        Err(error) => {
            tracing::debug!(file = %file.display(), %error, "cannot save the watermarks");
        }
    }
}
