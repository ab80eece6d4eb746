//! Classifies each site by the progress of its watermark.
//!
//! A site is stalled if its watermark has not advanced for [`STALL_TIMEOUT`]. This needs no connection to the site, so
//! it detects a link outage, a dead agent, and a broker that the consumers are not reading.
//!
//! When a site reconnects to a broker, all watermarks queue behind its backlog until a slow database has ingested it.
//! While the consumers are writing backlog, any sign of life from a site therefore counts as progress. A site's
//! messages may still be further back in the queue, so its silence is then measured in queue time: the send time of the
//! watermarks that the broker is delivering.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use forwarder::{ClockOffset, WallTime};
use serde::{Deserialize, Serialize};

use super::{LATE_THRESHOLD, WatermarkMessage};

/// This leaves time for one scrape and one rule evaluation within five minutes of an outage.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// A watermark of this age triggers a warning.
pub(crate) const BEHIND_THRESHOLD: Duration = Duration::from_secs(120);
/// Maximum advance of queue time per update. The messages in a larger jump may have gone to a competing consumer.
const MAX_QUEUE_TIME_STEP: Duration = Duration::from_secs(30);
/// The ETA is based on the progress within this time.
const ETA_WINDOW: Duration = Duration::from_secs(120);

/// The state of a site's watermark, worst first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum SiteWatermarkStatus {
    Stalled,
    /// The watermark is old, but has not stalled.
    Behind,
    /// Metrics are arriving, but there is no watermark.
    Unverified,
    Current,
    /// The first watermark is not due yet, or the node's version does not classify sites.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Identifies the metrics of one origin in one database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct OriginDatabaseKey {
    pub(super) origin: String,
    pub(super) database: String,
}

/// The progress of all sites whose metrics a node writes.
#[derive(Debug, Default)]
pub(super) struct SiteProgressTracker {
    sites: HashMap<OriginDatabaseKey, SiteWatermarkProgress>,
    /// By origin.
    traffic: HashMap<String, OriginArrivalStats>,
    /// When this consumer or a competing one last wrote backlog.
    pub(super) backlog_written_at: Option<WallTime>,
    /// The latest send time of the watermarks that a broker has delivered.
    queue_time: WallTime,
    last_update: Option<WallAndQueueTime>,
    /// The sum of the clock steps already applied to the timers.
    applied_clock_steps: ClockOffset,
}

/// The wall time and the queue time of an update.
#[derive(Debug, Clone, Copy)]
struct WallAndQueueTime {
    wall_time: WallTime,
    queue_time: WallTime,
}

#[derive(Debug)]
struct SiteWatermarkProgress {
    watermark: Option<WallTime>,
    /// When the site last made progress, shifted forward by any time since then in which queue time did not advance.
    last_progress_at: WallTime,
    /// When the watermark last changed.
    advanced_at: WallTime,
    /// The updates that made progress within [`ETA_WINDOW`], oldest first.
    samples: VecDeque<CatchUpProgressSample>,
    eta: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct CatchUpProgressSample {
    sampled_at: WallTime,
    /// The accept time that the delivery had reached.
    position: WallTime,
    written_lines: u64,
}

/// The batches of one origin that have reached this node.
#[derive(Debug, Default)]
struct OriginArrivalStats {
    last_batch_at: Option<WallTime>,
    /// Whether a batch or a watermark has arrived since the last update.
    is_alive: bool,
    /// The earliest accept time of the backlog written since the last update.
    backlog_position: Option<WallTime>,
    /// An estimate for all competing consumers together.
    written_lines: u64,
    /// The backlog that the origin reported on a message, minus the lines written since.
    remaining_lines: u64,
}

/// A message from a broker that a consumer has written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConsumedMessageSummary {
    pub(crate) accepted_at: WallTime,
    pub(crate) lines: u64,
    /// The backlog of its sender at the time of sending, if the message reports it.
    pub(crate) sender_backlog: Option<u64>,
}

impl SiteProgressTracker {
    /// Adjusts the stall timers for clock steps. `total_steps` is the sum of all steps so far.
    pub(super) fn adjust_for_clock_steps(&mut self, total_steps: ClockOffset) {
        let step = total_steps - self.applied_clock_steps;
        self.applied_clock_steps = total_steps;

        let shift = |time: WallTime| WallTime(time.0.saturating_add(step.0));
        for site in self.sites.values_mut() {
            site.last_progress_at = shift(site.last_progress_at);
        }
        for traffic in self.traffic.values_mut() {
            traffic.last_batch_at = traffic.last_batch_at.map(shift);
        }
        if let Some(last_update) = &mut self.last_update {
            last_update.wall_time = shift(last_update.wall_time);
        }
    }

    /// Records the arrival of a batch from `origin`.
    pub(super) fn on_batch_received(&mut self, origin: &str, now: WallTime) {
        if let Some(traffic) = self.traffic.get_mut(origin) {
            traffic.last_batch_at = Some(now);
            traffic.is_alive = true;
        }
    }

    /// Records that a broker has delivered a `watermark`, which may still have to wait for earlier messages.
    pub(super) fn on_watermark_received(&mut self, watermark: &WatermarkMessage, now: WallTime) {
        self.queue_time = self.queue_time.max(watermark.sent_at).min(now);

        for (origin, time) in &watermark.claim.times {
            // A relay keeps repeating the last watermark of a site that is down.
            let was_current = watermark.sent_at.since(*time) < LATE_THRESHOLD;
            if was_current && let Some(traffic) = self.traffic.get_mut(origin) {
                traffic.is_alive = true;
            }
        }
    }

    /// Records a written `message` from `origin`. `consumers` is the number of consumers reading its queue.
    pub(super) fn record_backlog_progress(
        &mut self,
        origin: &str,
        message: ConsumedMessageSummary,
        consumers: u64,
        now: WallTime,
    ) {
        let Some(traffic) = self.traffic.get_mut(origin) else {
            return;
        };
        let is_backlog = now.since(message.accepted_at) >= LATE_THRESHOLD;
        if !is_backlog {
            return;
        }

        self.backlog_written_at = Some(now);
        if traffic
            .backlog_position
            .is_none_or(|position| message.accepted_at < position)
        {
            traffic.backlog_position = Some(message.accepted_at);
        }

        // Assume that each consumer writes as much as this one.
        let lines = message.lines * consumers;
        let backlog_lines = message.sender_backlog.unwrap_or(traffic.remaining_lines);
        traffic.written_lines += lines;
        traffic.remaining_lines = backlog_lines.saturating_sub(lines);
    }

    /// Records when a competing consumer last wrote backlog.
    pub(super) fn merge_backlog_written_at(&mut self, written_at: WallTime) {
        if self.backlog_written_at.is_none_or(|previous| previous < written_at) {
            self.backlog_written_at = Some(written_at);
        }
    }

    /// Restarts the stall timers of all sites.
    pub(super) fn restart_stall_timers(&mut self, now: WallTime) {
        for site in self.sites.values_mut() {
            site.last_progress_at = now;
        }
    }

    /// Completes an update with the current `watermarks` of all sites.
    pub(super) fn update_sites(
        &mut self,
        watermarks: impl Iterator<Item = (OriginDatabaseKey, Option<WallTime>)>,
        now: WallTime,
    ) {
        // The time may come from a clock that is ahead.
        self.backlog_written_at = self.backlog_written_at.map(|time| time.min(now));
        let is_writing_backlog = self.is_writing_backlog(now);

        let last_update = self
            .last_update
            .replace(WallAndQueueTime { wall_time: now, queue_time: self.queue_time });
        let mut previous_sites = std::mem::take(&mut self.sites);
        for (key, watermark) in watermarks {
            let mut site = previous_sites
                .remove(&key)
                .unwrap_or_else(|| SiteWatermarkProgress::new(watermark, now));
            let traffic = self.traffic.entry(key.origin.clone()).or_default();

            // Behind a backlog, any sign of life is progress, and silence grows only with queue time.
            if is_writing_backlog && let Some(last_update) = last_update {
                let queue_step = self.queue_time.since(last_update.queue_time).min(MAX_QUEUE_TIME_STEP);
                let silence = last_update.wall_time.since(site.last_progress_at) + queue_step;
                site.last_progress_at = if traffic.is_alive { now } else { now - silence };
            }

            site.update(watermark, traffic, now);
            self.sites.insert(key, site);
        }

        for traffic in self.traffic.values_mut() {
            traffic.backlog_position = None;
            traffic.is_alive = false;
        }
    }

    /// Classifies a site that has this `watermark`.
    pub(super) fn classify_site(
        &self,
        key: &OriginDatabaseKey,
        watermark: Option<WallTime>,
        now: WallTime,
    ) -> SiteWatermarkStatus {
        let is_progressing = self
            .sites
            .get(key)
            .is_none_or(|site| now.since(site.last_progress_at) < STALL_TIMEOUT);
        let last_arrival = self
            .traffic
            .get(&key.origin)
            .and_then(|traffic| traffic.last_batch_at);
        let has_traffic = last_arrival.is_some_and(|time| now.since(time) < STALL_TIMEOUT);

        match watermark {
            Some(watermark) if now.since(watermark) < BEHIND_THRESHOLD => SiteWatermarkStatus::Current,
            Some(_) if is_progressing => SiteWatermarkStatus::Behind,
            Some(_) => SiteWatermarkStatus::Stalled,
            None if is_progressing && self.is_queued_behind_backlog(key, now) => SiteWatermarkStatus::Behind,
            None if is_progressing => SiteWatermarkStatus::Unknown,
            None if has_traffic => SiteWatermarkStatus::Unverified,
            None => SiteWatermarkStatus::Stalled,
        }
    }

    /// Whether the watermark is waiting behind a backlog at the broker.
    pub(super) fn is_queued_behind_backlog(&self, key: &OriginDatabaseKey, now: WallTime) -> bool {
        let Some(site) = self.sites.get(key) else { return false };

        let is_watermark_stuck = now.since(site.advanced_at) >= LATE_THRESHOLD;
        let is_progressing = now.since(site.last_progress_at) < LATE_THRESHOLD;
        self.is_writing_backlog(now) && is_watermark_stuck && is_progressing
    }

    fn is_writing_backlog(&self, now: WallTime) -> bool {
        self.backlog_written_at
            .is_some_and(|time| now.since(time) < LATE_THRESHOLD)
    }

    /// The time until the site has caught up. A site that is queued behind other sites has their ETA.
    pub(super) fn eta(&self, key: &OriginDatabaseKey, now: WallTime) -> Option<Duration> {
        if self.is_queued_behind_backlog(key, now) {
            return self.sites.values().filter_map(|site| site.eta).max();
        }
        self.sites.get(key)?.eta
    }
}

impl SiteWatermarkProgress {
    /// A watermark restored after a restart is treated as not having advanced since its own timestamp.
    fn new(watermark: Option<WallTime>, now: WallTime) -> Self {
        let advanced_at = watermark.unwrap_or(now);
        Self {
            watermark,
            last_progress_at: advanced_at,
            advanced_at,
            samples: VecDeque::new(),
            eta: None,
        }
    }

    fn update(&mut self, watermark: Option<WallTime>, traffic: &OriginArrivalStats, now: WallTime) {
        let has_advanced = watermark.is_some() && watermark != self.watermark;
        if has_advanced {
            self.advanced_at = now;
        }
        self.watermark = watermark;

        // The clock may have been set back.
        self.last_progress_at = self.last_progress_at.min(now);
        self.samples
            .retain(|sample| now.since(sample.sampled_at) <= ETA_WINDOW);

        // Written backlog shows progress even while the watermark stands still.
        let new_position = match traffic.backlog_position {
            Some(position) => Some(position),
            None if has_advanced => watermark,
            None => None,
        };
        if let Some(position) = new_position {
            self.last_progress_at = now;
            if now.since(position) < LATE_THRESHOLD {
                self.samples.clear();
            } else {
                self.samples.push_back(CatchUpProgressSample {
                    sampled_at: now,
                    position,
                    written_lines: traffic.written_lines,
                });
            }
        }

        self.eta = self.estimate_catch_up_time(traffic.remaining_lines, now);
    }

    /// Extrapolates from the remaining lines if they are known, because a backlog may have been accepted in bursts.
    /// Otherwise extrapolates the rate at which the lag shrinks.
    fn estimate_catch_up_time(&self, remaining_lines: u64, now: WallTime) -> Option<Duration> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let window = last.sampled_at.since(first.sampled_at);
        let written_lines = last.written_lines - first.written_lines;

        let remaining_windows = if remaining_lines > 0 && written_lines > 0 {
            remaining_lines as f64 / written_lines as f64
        } else {
            let lag = now.since(last.position);
            let lag_reduction = last.position.since(first.position).saturating_sub(window);
            lag.div_duration_f64(lag_reduction)
        };

        // If the lag is not shrinking, the result is not finite and there is no ETA.
        Duration::try_from_secs_f64(remaining_windows * window.as_secs_f64()).ok()
    }
}
