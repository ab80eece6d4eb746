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

use forwarder::{Clock, Wall};
use spool::{ReadConsistency, Spool, SpoolError, SpoolHandle, Unsent};
use tokio::fs;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

pub(super) use self::competitors::Asking;
use crate::delivery::DeliveryState;
use crate::delivery::acks::Acks;
use crate::delivery::replay::Replays;
use crate::delivery::watermark::{FILE, FarEnd, Outlet, Saved, WatermarkTracker};
use crate::state_file;

/// The update interval. Each node on the path adds up to this much watermark lag.
pub(crate) const ROUND: Duration = Duration::from_secs(10);
/// The save interval. A crash sets the watermarks back by up to this much, until new watermarks arrive.
const SAVED_EVERY: Duration = Duration::from_secs(60);
/// The average number of backlog slices read per update. This uses less than 1% of a core.
const SLICES_A_ROUND: u32 = 16;
/// A backlog is long if scanning it takes more slices than this.
const MAX_SHORT_BACKLOG_SLICES: u32 = 2;
/// The maximum number of updates that skip a long backlog, so that its watermark does not look stalled.
const RESTS_MAX: u32 = 8;

/// Updates the watermarks of one node.
pub(crate) struct WatermarkUpdater {
    watermark_tracker: WatermarkTracker,
    acks: Acks,
    replays: Replays,
    spool: SpoolHandle,
    clock: Clock,
    /// The backlogs that took several slices to read, by name.
    long: HashMap<String, LongBacklog>,
}

struct LongBacklog {
    /// The number of updates to skip before the next scan.
    rests: u32,
    /// The result of the last scan.
    unsent: Unsent,
}

impl WatermarkUpdater {
    pub(crate) fn new(delivery: &DeliveryState, spool: SpoolHandle, clock: Clock) -> Self {
        Self {
            watermark_tracker: delivery.watermarks.clone(),
            acks: delivery.acks.clone(),
            replays: delivery.replays.clone(),
            spool,
            clock,
            long: HashMap::new(),
        }
    }

    /// Runs an update every [`ROUND`] until `stop`. A file in `dir` preserves the watermarks across restarts, and
    /// `saved_snapshot` is its content.
    pub(super) async fn run(
        mut self,
        dir: PathBuf,
        mut saved_snapshot: Saved,
        query_config: watch::Receiver<Asking>,
        stop: CancellationToken,
    ) {
        let mut ticker = interval(ROUND);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut saved_at: Option<Instant> = None;

        while !stop.is_cancelled() {
            let next_update = async {
                tokio::select! {
                    biased;
                    _ = ticker.tick() => {}
                    never = self.serve_departures(&query_config) => match never {},
                }
                self.poll_competitors(&query_config).await;
                self.round().await;
            };
            stop.run_until_cancelled(next_update).await;

            if stop.is_cancelled() {
                self.hand_over_records(&query_config).await;
            }

            let is_save_due = saved_at.is_none_or(|time| time.elapsed() >= SAVED_EVERY);
            if stop.is_cancelled() || is_save_due {
                saved_at = Some(Instant::now());
                save(&dir, self.watermark_tracker.for_file(), &mut saved_snapshot).await;
            }
        }
    }

    /// Advances all watermarks as far as the spool allows.
    pub(crate) async fn round(&mut self) {
        for lookup in self.watermark_tracker.missing() {
            self.reconcile_feed(lookup).await;
        }

        let plan = self.watermark_tracker.plan();
        self.long.retain(|backlog, _| plan.has_outlet(backlog));
        for outlet in &plan.outlets {
            self.pass(outlet).await;
        }

        self.load_unverified().await;
        if !plan.spools_all_metrics
            && let Some(report) = self.read(|spool| spool.report()).await
        {
            self.watermark_tracker.set_has_backlog(report.unsent_lines() > 0);
        }

        let now = self.clock.read();
        self.watermark_tracker.follow_clock(now);
        if self.replays.is_advancing() {
            self.watermark_tracker.replay_advanced(now.wall);
        }
        self.watermark_tracker.finish_update(now.wall);
    }

    /// Reports to the tracker what the spool has evicted without an acknowledgement. Returns `None` on a spool error.
    async fn load_unverified(&self) -> Option<()> {
        let (abandoned_metrics, awaited_metrics) =
            self.read(|spool| Ok((spool.unverified()?, spool.evicted()?))).await?;
        self.watermark_tracker.set_unacknowledged(abandoned_metrics, awaited_metrics);
        Some(())
    }

    /// Advances the watermarks of `outlet`. Returns `None` if they are left unchanged.
    async fn pass(&mut self, outlet: &Outlet) -> Option<()> {
        // I30: read the input watermarks first. Every batch that they cover is then in the backlog or has been sent.
        let mut watermarks = self.watermark_tracker.arrived(&outlet.queue, self.clock.now());
        if !outlet.backlog.is_empty() {
            let scan = self.unsent(&outlet.backlog).await?;
            self.watermark_tracker.hold_back(&mut watermarks, &scan.waiting, self.clock.now());
        }

        // A watermark that passes evicted batches must also report them.
        if matches!(outlet.leads_to, FarEnd::Broker { .. }) {
            self.load_unverified().await?;
        }

        // By now the readers have a watermark that lists the messages from before the acknowledgements began.
        if self.acks.is_established(&outlet.backlog) {
            self.watermark_tracker.forget_queues(outlet);
        }

        // Read the sent messages last, so that they include every batch that left the backlog before the scan.
        let queues = self.watermark_tracker.queues_to_verify(outlet);
        let sent_messages = if queues.is_empty() {
            None
        } else {
            let backlog = outlet.backlog.clone();
            Some(self.read(move |spool| spool.issued(&backlog, &queues)).await?)
        };

        if matches!(outlet.leads_to, FarEnd::Broker { awaits_acks: true, .. }) {
            self.watermark_tracker.report_replays(&outlet.backlog, self.replays.progress(&outlet.backlog));
        }
        self.watermark_tracker.pass(outlet, watermarks, sent_messages, self.clock.now());
        Some(())
    }

    /// Scans the unsent batches of `backlog`, unless it is long and was scanned recently.
    async fn unsent(&mut self, backlog: &str) -> Option<Unsent> {
        if let Some(long_backlog) = self.long.get_mut(backlog)
            && long_backlog.rests > 0
        {
            long_backlog.rests -= 1;
            return None;
        }

        let name = backlog.to_owned();
        let mut scan = self.read(move |spool| spool.unsent(&name)).await??;

        // If the backlog is unchanged, reuse the last scan. If it has only grown, the watermarks cannot advance.
        if let Some(LongBacklog { unsent: last_scan, .. }) = self.long.get(backlog)
            && scan.ended == last_scan.ended
        {
            if scan.accepted == last_scan.accepted {
                return Some(last_scan.clone());
            }
            if scan.accepted > last_scan.accepted {
                return None;
            }
        }
        self.long.remove(backlog);

        let mut slices = 0;
        while !scan.is_read() {
            scan = self.read(move |spool| spool.read_unsent(scan.clone())).await??;
            slices += 1;
        }

        if slices > MAX_SHORT_BACKLOG_SLICES {
            let updates_to_skip = RESTS_MAX.min(slices / SLICES_A_ROUND);
            let long_backlog = LongBacklog { rests: updates_to_skip, unsent: scan.clone() };
            self.long.insert(backlog.to_owned(), long_backlog);
        }
        Some(scan)
    }

    /// Returns `None` on a spool error, which the status already reports.
    async fn read<T: Send + 'static>(
        &self,
        query: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Option<T> {
        self.spool.read_at(ReadConsistency::Recent, query).await.ok()
    }
}

/// Records that the spool in `dir` was created at `now`. Watermark messages include this timestamp, so the next hops
/// can detect a replaced spool.
pub(super) async fn note_new_spool(dir: &Path, now: Wall) {
    let mut saved_snapshot = read(dir).await;
    let mut snapshot = saved_snapshot.clone();
    snapshot.spool_created_ms = Some(now);
    save(dir, snapshot, &mut saved_snapshot).await;
}

/// Loads the state from `dir`. Without a readable file, the watermarks are unknown until new ones arrive.
pub(super) async fn read(dir: &Path) -> Saved {
    match fs::read(dir.join(FILE)).await {
        Ok(json) => serde_json::from_slice(&json).unwrap_or_default(),
        Err(_) => Saved::default(),
    }
}

/// Writes `snapshot` to `dir` if it has changed. Failure is harmless, because older watermarks remain valid. The file is
/// replaced atomically, because an empty file would lose the spool creation time.
async fn save(dir: &Path, snapshot: Saved, saved_snapshot: &mut Saved) {
    let is_unchanged = snapshot.feeds == saved_snapshot.feeds
        && snapshot.gaps == saved_snapshot.gaps
        && snapshot.routes == saved_snapshot.routes
        && snapshot.competitors == saved_snapshot.competitors
        && snapshot.spool_created_ms == saved_snapshot.spool_created_ms
        && snapshot.reader_spools == saved_snapshot.reader_spools;
    if is_unchanged {
        return;
    }

    let file = dir.join(FILE);
    let write = async { state_file::replace(&file, serde_json::to_vec(&snapshot)?).await };
    match write.await {
        Ok(()) => *saved_snapshot = snapshot,
        Err(error) => {
            tracing::debug!(file = %file.display(), %error, "cannot save the watermarks");
        }
    }
}
