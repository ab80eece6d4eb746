//! Measures the progress of each site's watermark.
//!
//! A site is stalled if its watermark has not advanced for [`STALL_TIMEOUT`]. This needs no connection to the site, so
//! it detects a link outage, a dead agent, and a broker that the consumers are not reading.
//! Only the time in which this node could have observed progress counts.
//!
//! When a site reconnects to a broker, all watermarks queue behind its backlog until a slow database has ingested it.
//! While the consumers are writing backlog, any sign of life from a site therefore counts as progress. A site's
//! messages may still be further back in the queue, so its silence is then measured in queue time: the send time of the
//! watermarks that the broker is delivering.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use forwarder::{ClockOffset, WallTime};

use super::skew::MIN_CORRECTED_SKEW;
use super::stall_timer::{STALL_TIMEOUT, StallTimer};
use super::{InboundFeedKey, LATE_THRESHOLD, WatermarkMessage};

/// The ETA is based on the progress within this time.
const ETA_WINDOW: Duration = Duration::from_secs(120);
/// A lag varies by up to this much without any trend, because watermarks are sent and applied at intervals.
const LAG_JITTER: Duration = Duration::from_secs(20);
/// A backlog is shrinking if it falls by more than one in this many written lines.
const WRITTEN_LINES_PER_DRAINED_LINE: u64 = 10;

/// Identifies the metrics of one origin in one database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct OriginDatabaseKey {
    pub(super) origin: String,
    pub(super) database: String,
}

/// The state of one site at a watermark update.
#[derive(Debug, Clone, Copy)]
pub(super) struct SiteObservation {
    /// The sendable watermark (see `set_aside`), on the site's clock.
    pub(super) watermark: Option<WallTime>,
    /// How far that clock is behind this node's.
    pub(super) clock_lag: Duration,
    pub(super) is_hidden_by_local_outage: bool,
}

/// The progress of all sites whose metrics a node writes.
#[derive(Debug, Default)]
pub(super) struct SiteProgressTracker {
    sites: HashMap<OriginDatabaseKey, SiteWatermarkProgress>,
    /// By origin.
    traffic: HashMap<String, OriginArrivalStats>,
    /// The stall timers that the previous process has saved, by origin. The first update resumes them.
    pub(super) restored_stall_seconds: BTreeMap<String, u64>,
    /// The undelivered lines of the replays that each feed last reported.
    replay_lines: BTreeMap<InboundFeedKey, u64>,
    /// Whether replays are waiting for space in carbon's cache.
    pub(super) is_cache_full: bool,
    /// When this consumer or a competing one last wrote backlog.
    pub(super) backlog_written_at: Option<WallTime>,
    /// The latest send time of the watermarks that a broker has delivered.
    queue_time: WallTime,
    /// The longest ETA of all sites.
    max_eta: Option<Duration>,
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
    /// The watermark on this node's clock. It keeps its age when either clock is stepped.
    local_watermark: Option<WallTime>,
    stall_timer: StallTimer,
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
    remaining_lines: u64,
}

/// The batches of one origin that have reached this node.
#[derive(Debug, Default)]
struct OriginArrivalStats {
    last_batch_at: Option<WallTime>,
    /// Whether a batch or a watermark has arrived since the last update.
    is_alive: bool,
    /// Whether a replay that holds back the watermark has advanced since the last update.
    has_replay_advanced: bool,
    /// Whether the latest watermark reported such a replay.
    has_pending_replay: bool,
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
    /// Adjusts the recorded times for clock steps. `total_steps` is the sum of all steps so far.
    pub(super) fn adjust_for_clock_steps(&mut self, total_steps: ClockOffset) {
        let step = total_steps - self.applied_clock_steps;
        self.applied_clock_steps = total_steps;
        if step == ClockOffset::default() {
            return;
        }

        let shift = |time: WallTime| WallTime(time.0.saturating_add(step.0));
        for site in self.sites.values_mut() {
            site.local_watermark = site.local_watermark.map(shift);
            site.advanced_at = shift(site.advanced_at);
            site.samples.clear();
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
    /// `sent_at` is its send time on this node's clock.
    pub(super) fn on_watermark_received(
        &mut self,
        watermark: &WatermarkMessage,
        sent_at: WallTime,
        now: WallTime,
    ) {
        self.queue_time = self.queue_time.max(sent_at).min(now);

        let replays = watermark.replays.iter().flatten();
        let replay_lines = replays.map(|replay| replay.remaining).fold(0, u64::saturating_add);
        let feed = InboundFeedKey::new(&watermark.sender, &watermark.backlog);
        let previous_replay_lines = self.replay_lines.insert(feed, replay_lines).unwrap_or(0);

        // A relay keeps repeating the last watermark of a site that is down, which then falls behind the relay's own.
        let times = &watermark.claim.times;
        let sender_watermark = times.get(&watermark.sender).unwrap_or(&watermark.sent_at);
        for (origin, time) in times {
            if sender_watermark.since(*time) < LATE_THRESHOLD
                && let Some(traffic) = self.traffic.get_mut(origin)
            {
                traffic.is_alive = true;
                traffic.has_replay_advanced |= replay_lines < previous_replay_lines;
                traffic.has_pending_replay = replay_lines > 0;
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
    pub(super) fn restart_stall_timers(&mut self) {
        for site in self.sites.values_mut() {
            site.stall_timer.restart();
        }
    }

    /// The running stall timers to save, by origin. An origin with several databases has its lowest timer.
    pub(super) fn stall_seconds(&self) -> BTreeMap<String, u64> {
        let mut timers = self.restored_stall_seconds.clone();
        for (key, site) in &self.sites {
            let seconds = site.stall_timer.elapsed().as_secs();
            let lowest = timers.entry(key.origin.clone()).or_insert(seconds);
            *lowest = seconds.min(*lowest);
        }

        timers.retain(|_, seconds| *seconds > 0);
        timers
    }

    /// Completes an update with the current `observations` of all sites.
    pub(super) fn update_sites(
        &mut self,
        observations: Vec<(OriginDatabaseKey, SiteObservation)>,
        now: WallTime,
    ) {
        // The time may come from a clock that is ahead.
        self.backlog_written_at = self.backlog_written_at.map(|time| time.min(now));
        let is_writing_backlog = self.is_writing_backlog(now);

        let mut sites = HashMap::new();
        for (key, observation) in observations {
            let stall_timer = self.stall_timer(&key, observation, now);
            let mut site = self
                .sites
                .remove(&key)
                .unwrap_or_else(|| SiteWatermarkProgress::new(observation.watermark, stall_timer, now));
            site.stall_timer = stall_timer;

            // Behind a backlog, or a replay that has to wait, any sign of life is progress.
            let traffic = self.traffic.entry(key.origin.clone()).or_default();
            let is_held_up = is_writing_backlog || (self.is_cache_full && traffic.has_pending_replay);
            if (is_held_up && traffic.is_alive) || traffic.has_replay_advanced {
                site.stall_timer.restart();
            }

            site.update(observation, traffic, now);
            sites.insert(key, site);
        }
        self.max_eta = sites.values().filter_map(|site| site.eta).max();
        self.sites = sites;
        self.restored_stall_seconds.clear();
        self.last_update = Some(WallAndQueueTime { wall_time: now, queue_time: self.queue_time });

        for traffic in self.traffic.values_mut() {
            traffic.backlog_position = None;
            traffic.is_alive = false;
            traffic.has_replay_advanced = false;
        }
    }

    /// The site's stall timer, advanced from the last update to `now`.
    pub(super) fn stall_timer(
        &self,
        key: &OriginDatabaseKey,
        observation: SiteObservation,
        now: WallTime,
    ) -> StallTimer {
        let (Some(site), Some(last_update)) = (self.sites.get(key), self.last_update) else {
            let seconds = self.restored_stall_seconds.get(&key.origin).copied().unwrap_or(0);
            return StallTimer::resume(Duration::from_secs(seconds));
        };

        let mut timer = site.stall_timer;
        let interval = now.since(last_update.wall_time);
        if observation.is_hidden_by_local_outage {
            timer.count_outage(interval);
        } else if self.is_writing_backlog(now) {
            timer.count_observed(interval, self.queue_time.since(last_update.queue_time));
        } else {
            timer.count_observed(interval, interval);
        }
        timer
    }

    /// The site's watermark on this node's clock.
    pub(super) fn local_watermark(
        &self,
        key: &OriginDatabaseKey,
        observation: SiteObservation,
        now: WallTime,
    ) -> Option<WallTime> {
        let previous = self.sites.get(key).and_then(|site| site.local_watermark);
        observation.local_watermark(previous, now)
    }

    /// Whether a batch from `origin` has arrived within [`STALL_TIMEOUT`].
    pub(super) fn has_recent_batches(&self, origin: &str, now: WallTime) -> bool {
        let last_batch_at = self.traffic.get(origin).and_then(|traffic| traffic.last_batch_at);
        last_batch_at.is_some_and(|time| now.since(time) < STALL_TIMEOUT)
    }

    /// Whether the watermark is waiting behind a backlog at the broker.
    pub(super) fn is_queued_behind_backlog(&self, key: &OriginDatabaseKey, now: WallTime) -> bool {
        let Some(site) = self.sites.get(key) else { return false };

        let is_watermark_stuck = now.since(site.advanced_at) >= LATE_THRESHOLD;
        let is_progressing = site.stall_timer.elapsed() < LATE_THRESHOLD;
        self.is_writing_backlog(now) && is_watermark_stuck && is_progressing
    }

    fn is_writing_backlog(&self, now: WallTime) -> bool {
        self.backlog_written_at
            .is_some_and(|time| now.since(time) < LATE_THRESHOLD)
    }

    /// The time until the site has caught up. A site that is queued behind other sites has their ETA.
    pub(super) fn eta(&self, key: &OriginDatabaseKey, now: WallTime) -> Option<Duration> {
        if self.is_queued_behind_backlog(key, now) {
            return self.max_eta;
        }
        self.sites.get(key)?.eta
    }
}

impl SiteObservation {
    /// Converts the watermark to this node's clock. The result is never before the `previous` one.
    fn local_watermark(self, previous: Option<WallTime>, now: WallTime) -> Option<WallTime> {
        let mut watermark = self.watermark?;

        // A result in the future means that the watermark and the lag are from different sides of a clock step.
        if watermark + self.clock_lag <= now + MIN_CORRECTED_SKEW {
            watermark = watermark + self.clock_lag;
        }
        if let Some(previous) = previous {
            watermark = watermark.max(previous);
        }
        Some(watermark.min(now))
    }
}

impl SiteWatermarkProgress {
    /// A watermark restored after a restart is treated as not having advanced since its own timestamp.
    fn new(watermark: Option<WallTime>, stall_timer: StallTimer, now: WallTime) -> Self {
        let advanced_at = watermark.unwrap_or(now);
        Self {
            watermark,
            local_watermark: None,
            stall_timer,
            advanced_at,
            samples: VecDeque::new(),
            eta: None,
        }
    }

    fn update(&mut self, observation: SiteObservation, traffic: &OriginArrivalStats, now: WallTime) {
        // A new estimate of the clock skew changes only one of the two, and is not progress.
        let local_watermark = observation.local_watermark(self.local_watermark, now);
        let has_advanced = local_watermark.is_some()
            && observation.watermark != self.watermark
            && local_watermark != self.local_watermark;
        if has_advanced {
            self.advanced_at = now;
        }
        self.watermark = observation.watermark;
        self.local_watermark = local_watermark;

        self.samples
            .retain(|sample| now.since(sample.sampled_at) <= ETA_WINDOW);

        // Written backlog shows progress even while the watermark stands still.
        let new_position = match traffic.backlog_position {
            Some(position) => Some(position),
            None if has_advanced => local_watermark,
            None => None,
        };
        if let Some(position) = new_position {
            self.stall_timer.restart();
            if now.since(position) < LATE_THRESHOLD {
                self.samples.clear();
            } else {
                self.samples.push_back(CatchUpProgressSample {
                    sampled_at: now,
                    position,
                    written_lines: traffic.written_lines,
                    remaining_lines: traffic.remaining_lines,
                });
            }
        }

        self.eta = self.estimate_catch_up_time(traffic.has_pending_replay, now);
    }

    /// Extrapolates from the remaining lines if they are known, because a backlog may have been accepted in bursts.
    /// Otherwise extrapolates the rate at which the lag shrinks, unless a replay has to follow. `None` if neither applies.
    fn estimate_catch_up_time(&self, has_pending_replay: bool, now: WallTime) -> Option<Duration> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let window = last.sampled_at.since(first.sampled_at);
        let written_lines = last.written_lines - first.written_lines;
        let drained_lines = first.remaining_lines.saturating_sub(last.remaining_lines);
        let is_draining =
            last.remaining_lines > 0 && drained_lines > written_lines / WRITTEN_LINES_PER_DRAINED_LINE;
        let lag_reduction = last.position.since(first.position).saturating_sub(window);

        let remaining_windows = if is_draining {
            last.remaining_lines as f64 / drained_lines as f64
        } else if lag_reduction > LAG_JITTER && !has_pending_replay {
            now.since(last.position).div_duration_f64(lag_reduction)
        } else {
            return None;
        };
        Duration::try_from_secs_f64(remaining_windows * window.as_secs_f64()).ok()
    }
}
