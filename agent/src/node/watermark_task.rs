//! Runs the [`WatermarkUpdater`] periodically, queries the competing consumers, and saves the result. It is also the only
//! path between the watermarks and the node's monitor.

mod competitors;

use std::path::PathBuf;
use std::time::Duration;

use delivery::{SAVE_INTERVAL, WATERMARK_UPDATE_INTERVAL, WatermarkTracker, WatermarkUpdater};
use forwarder::Clock;
use spool::{ReadConsistency, SpoolHandle};
use status::monitor::NodeMonitor;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::competitor_query::CompetitorQueryConfig;
use super::context::NodeContext;
use super::watermark_file::WatermarkFile;

/// How often the updater checks whether a drain has finished or was cancelled.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the watermarks of one node up to date.
pub(crate) struct WatermarkTask {
    pub(crate) updater: WatermarkUpdater,
    watermark_tracker: WatermarkTracker,
    monitor: NodeMonitor,
    spool: SpoolHandle,
    clock: Clock,
    /// Whether the agent was drained at the last update.
    is_drained: bool,
}

impl WatermarkTask {
    pub(crate) fn new(context: &NodeContext, monitor: NodeMonitor) -> Self {
        let NodeContext { delivery, peers, spool, clock, .. } = context.clone();
        Self {
            updater: WatermarkUpdater::new(&delivery, peers, spool.clone(), clock.clone()),
            watermark_tracker: delivery.watermarks,
            monitor,
            spool,
            clock,
            is_drained: false,
        }
    }

    /// Advances the watermarks, and reports them to the monitor.
    pub(crate) async fn update(&mut self) {
        if let Some(record) = self.monitor.take_own_record() {
            self.watermark_tracker.set_own_record(record);
        }

        self.is_drained = self.check_if_drained().await;
        let arrivals = self
            .updater
            .update(self.is_drained, |outlet| self.monitor.outlooks(outlet))
            .await;
        self.monitor.on_watermarks_updated(&arrivals, self.is_drained);
    }

    /// Runs an update every [`WATERMARK_UPDATE_INTERVAL`] until `stop`. A file in `dir` preserves the watermarks across
    /// restarts, and `file` is its content.
    pub(super) async fn run(
        mut self,
        dir: PathBuf,
        mut file: WatermarkFile,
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
                    () = self.wait_for_drain_change() => true,
                    _ = ticker.tick() => false,
                    never = self.serve_departures(&query_config) => match never {},
                };

                // `packetboat drain` is waiting for this update.
                if !has_drain_changed {
                    self.sync_competitors_if_needed(&query_config).await;
                }
                self.update().await;
            };
            stop.run_until_cancelled(next_update).await;

            if stop.is_cancelled() {
                self.announce_departure(&query_config).await;
            }

            let is_save_due = saved_at.is_none_or(|time| time.elapsed() >= SAVE_INTERVAL);
            if stop.is_cancelled() || is_save_due {
                saved_at = Some(Instant::now());
                file.update(&dir, self.state_to_save()).await;
            }
        }
    }

    pub(crate) fn state_to_save(&self) -> WatermarkFile {
        WatermarkFile {
            watermarks: self.watermark_tracker.state_to_save(),
            sites: self.monitor.site_history(),
        }
    }

    async fn wait_for_drain_change(&self) {
        loop {
            sleep(DRAIN_CHECK_INTERVAL).await;
            if self.check_if_drained().await != self.is_drained {
                return;
            }
        }
    }

    /// Whether the agent accepts no metrics and has delivered all that it had.
    async fn check_if_drained(&self) -> bool {
        if !self.monitor.is_draining() {
            return false;
        }
        let report = self
            .spool
            .read_with_consistency(ReadConsistency::Recent, |spool| spool.report())
            .await;
        report.is_ok_and(|report| report.is_delivered())
    }
}
