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

use delivery::{Arrivals, LATE_THRESHOLD, MIN_CORRECTED_SKEW, OriginArrivals};
use forwarder::{ClockReading, SteadyTime, WallTime};

use crate::silence::SilenceTimer;

/// This leaves time for one scrape and one rule evaluation within five minutes of an outage.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(150);
/// The ETA is based on the progress within this time.
const ETA_WINDOW: Duration = Duration::from_secs(120);
/// A lag varies by up to this much without any trend, because watermarks are sent and applied at intervals.
const LAG_JITTER: Duration = Duration::from_secs(20);

/// Identifies the metrics of one origin in one database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct OriginDatabaseKey {
    pub(super) origin: String,
    pub(super) database: String,
}

/// The state of one site in a snapshot.
#[derive(Debug)]
pub(super) struct SiteObservation {
    pub(super) key: OriginDatabaseKey,
    /// The watermark without set-aside batches, on the site's clock.
    pub(super) watermark: Option<WallTime>,
    /// How far that clock is behind this node's.
    pub(super) clock_lag: Duration,
    pub(super) is_hidden_by_local_outage: bool,
    /// Whether the site's watermarks have stopped arriving.
    pub(super) is_feed_late: bool,
    /// Whether they have stopped at an agent, whose own backlog cannot delay them.
    pub(super) has_seen_site_fail: bool,
}

/// The state of this node's replays. They hold back the watermarks, but are not a stall.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplayActivity {
    /// Whether this node's spool is delivering a replay.
    pub(crate) is_advancing: bool,
    /// Whether replays are waiting for space in carbon's cache.
    pub(crate) is_cache_full: bool,
}

/// The progress of all sites whose metrics a node writes.
#[derive(Debug, Default)]
pub(super) struct SiteProgressTracker {
    sites: HashMap<OriginDatabaseKey, SiteProgress>,
    /// The stall timers that the previous process has saved, by origin. The first update resumes them.
    restored_stall_seconds: BTreeMap<String, u64>,
    /// The longest ETA of all sites.
    max_eta: Option<Duration>,

    updated_at: SteadyTime,
    /// See [`Arrivals`].
    queue_time: WallTime,
    is_writing_backlog: bool,
}

#[derive(Debug)]
struct SiteProgress {
    watermark: Option<WallTime>,
    /// The watermark on this node's clock. It keeps its age when either clock is stepped.
    local_watermark: Option<SteadyTime>,
    stall_timer: SilenceTimer,
    /// When the watermark last changed.
    advanced_at: SteadyTime,
    last_batch_at: Option<SteadyTime>,
    /// Whether the site's latest watermark reported a replay that holds it back.
    has_pending_replay: bool,
    /// The updates that made progress within [`ETA_WINDOW`], oldest first.
    samples: VecDeque<CatchUpSample>,
    eta: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct CatchUpSample {
    sampled_at: SteadyTime,
    /// The age of the metrics that were being delivered.
    lag: Duration,
}

impl SiteProgressTracker {
    pub(super) fn from_saved(stall_seconds: BTreeMap<String, u64>) -> Self {
        Self { restored_stall_seconds: stall_seconds, ..Self::default() }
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
    pub(super) fn update(
        &mut self,
        observations: Vec<SiteObservation>,
        arrivals: &Arrivals,
        replays: ReplayActivity,
        now: ClockReading,
    ) {
        self.is_writing_backlog = arrivals
            .backlog_written_at
            .is_some_and(|time| now.wall.since(time) < LATE_THRESHOLD);
        let queue_advance = arrivals.queue_time.since(self.queue_time);

        let mut sites = HashMap::new();
        for observation in observations {
            let stall_timer = self.advance_stall_timer(&observation, queue_advance, now);
            let mut site = match self.sites.remove(&observation.key) {
                Some(site) => SiteProgress { stall_timer, ..site },
                None => SiteProgress::new(observation.watermark, stall_timer, now),
            };

            let arrived = arrivals
                .origins
                .get(&observation.key.origin)
                .copied()
                .unwrap_or_default();
            site.update(&observation, arrived, now);

            // Behind a backlog, or a replay that has to wait, any sign of life is progress.
            let is_held_up = self.is_writing_backlog || (replays.is_cache_full && site.has_pending_replay);
            let is_alive = arrived.has_batch || arrived.has_watermark;
            let has_failed = observation.has_seen_site_fail
                || (observation.is_feed_late && site.stall_timer.has_expired());
            let waits_for_own_replay = replays.is_advancing && !has_failed;
            if (is_held_up && is_alive) || arrived.has_replay_advanced || waits_for_own_replay {
                site.stall_timer.restart();
            }
            sites.insert(observation.key, site);
        }

        self.max_eta = sites.values().filter_map(|site| site.eta).max();
        self.sites = sites;
        self.restored_stall_seconds.clear();
        self.updated_at = now.steady();
        self.queue_time = arrivals.queue_time;
    }

    /// The site's stall timer, advanced from the last update to `now`.
    pub(super) fn stall_timer(&self, observation: &SiteObservation, now: ClockReading) -> SilenceTimer {
        self.advance_stall_timer(observation, Duration::ZERO, now)
    }

    /// `queue_advance` is the queue time that has passed since the last update.
    fn advance_stall_timer(
        &self,
        observation: &SiteObservation,
        queue_advance: Duration,
        now: ClockReading,
    ) -> SilenceTimer {
        let Some(site) = self.sites.get(&observation.key) else {
            let seconds = self.restored_stall_seconds.get(&observation.key.origin).copied();
            return SilenceTimer::new(STALL_TIMEOUT, Duration::from_secs(seconds.unwrap_or(0)));
        };

        let mut timer = site.stall_timer;
        let interval = now.steady().since(self.updated_at);
        let could_hear = !observation.is_hidden_by_local_outage;
        if could_hear && self.is_writing_backlog {
            timer.count_silence(interval, queue_advance);
        } else {
            timer.tick(interval, could_hear);
        }
        timer
    }

    /// The site's watermark on this node's clock.
    pub(super) fn local_watermark(
        &self,
        observation: &SiteObservation,
        now: ClockReading,
    ) -> Option<SteadyTime> {
        let previous = self.sites.get(&observation.key).and_then(|site| site.local_watermark);
        observation.local_watermark(previous, now)
    }

    /// Whether a batch of the site has arrived within [`STALL_TIMEOUT`].
    pub(super) fn has_recent_batches(&self, key: &OriginDatabaseKey, now: ClockReading) -> bool {
        let last_batch_at = self.sites.get(key).and_then(|site| site.last_batch_at);
        last_batch_at.is_some_and(|time| now.steady().since(time) < STALL_TIMEOUT)
    }

    /// Whether a batch has arrived, or the watermark has advanced, in one of the last two updates.
    pub(super) fn is_advancing(&self, key: &OriginDatabaseKey, now: ClockReading) -> bool {
        let Some(site) = self.sites.get(key) else { return false };

        let active_at = site.advanced_at.max(site.last_batch_at.unwrap_or(site.advanced_at));
        now.steady().since(active_at) < LAG_JITTER
    }

    /// Whether the watermark is waiting behind a backlog at the broker.
    pub(super) fn is_queued_behind_backlog(&self, key: &OriginDatabaseKey, now: ClockReading) -> bool {
        let Some(site) = self.sites.get(key) else { return false };

        let is_watermark_stuck = now.steady().since(site.advanced_at) >= LATE_THRESHOLD;
        let is_progressing = site.stall_timer.elapsed() < LATE_THRESHOLD;
        self.is_writing_backlog && is_watermark_stuck && is_progressing
    }

    /// The time until the site has caught up. A site that is queued behind other sites has their ETA.
    pub(super) fn eta(&self, key: &OriginDatabaseKey, now: ClockReading) -> Option<Duration> {
        if self.is_queued_behind_backlog(key, now) {
            return self.max_eta;
        }
        self.sites.get(key)?.eta
    }
}

impl SiteObservation {
    /// Converts the watermark to this node's clock. The result is never before the `previous` one.
    fn local_watermark(&self, previous: Option<SteadyTime>, now: ClockReading) -> Option<SteadyTime> {
        let mut watermark = self.watermark?;

        // A result in the future means that the watermark and the lag are from different sides of a clock step.
        if watermark + self.clock_lag <= now.wall + MIN_CORRECTED_SKEW {
            watermark = watermark + self.clock_lag;
        }

        let local_watermark = now.to_steady(watermark);
        Some(local_watermark.max(previous.unwrap_or(local_watermark)))
    }
}

impl SiteProgress {
    /// A watermark restored after a restart is treated as not having advanced since its own timestamp.
    fn new(watermark: Option<WallTime>, stall_timer: SilenceTimer, now: ClockReading) -> Self {
        Self {
            watermark,
            local_watermark: None,
            stall_timer,
            advanced_at: now.to_steady(watermark.unwrap_or(now.wall)),
            last_batch_at: None,
            has_pending_replay: false,
            samples: VecDeque::new(),
            eta: None,
        }
    }

    fn update(&mut self, observation: &SiteObservation, arrived: OriginArrivals, now: ClockReading) {
        if arrived.has_batch {
            self.last_batch_at = Some(now.steady());
        }
        if arrived.has_watermark {
            self.has_pending_replay = arrived.has_pending_replay;
        }

        // A new estimate of the clock skew changes only one of the two, and is not progress.
        let local_watermark = observation.local_watermark(self.local_watermark, now);
        let has_advanced = local_watermark.is_some()
            && observation.watermark != self.watermark
            && local_watermark != self.local_watermark;
        if has_advanced {
            self.advanced_at = now.steady();
        }
        self.watermark = observation.watermark;
        self.local_watermark = local_watermark;

        // Written backlog shows progress even while the watermark stands still.
        let new_position = match arrived.backlog_position {
            Some(position) => Some(now.to_steady(position)),
            None if has_advanced => local_watermark,
            None => None,
        };
        if let Some(position) = new_position {
            self.stall_timer.restart();
            self.record_lag(now.steady().since(position), now.steady());
        }

        self.samples
            .retain(|sample| now.steady().since(sample.sampled_at) <= ETA_WINDOW);
        self.eta = self.extrapolate_lag(now.steady());
    }

    fn record_lag(&mut self, lag: Duration, now: SteadyTime) {
        if lag < LATE_THRESHOLD {
            self.samples.clear();
        } else {
            self.samples.push_back(CatchUpSample { sampled_at: now, lag });
        }
    }

    /// The time until the lag is gone at its current trend. `None` if it is not shrinking, or a replay has to follow.
    fn extrapolate_lag(&self, now: SteadyTime) -> Option<Duration> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let lag_reduction = first.lag.saturating_sub(last.lag);
        if lag_reduction <= LAG_JITTER || self.has_pending_replay {
            return None;
        }

        let window = last.sampled_at.since(first.sampled_at);
        let lag = last.lag.saturating_add(now.since(last.sampled_at));
        Duration::try_from_secs_f64(lag.div_duration_f64(lag_reduction) * window.as_secs_f64()).ok()
    }
}
