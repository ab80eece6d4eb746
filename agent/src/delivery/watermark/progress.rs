//! Classifies each site by the progress of its watermark.
//!
//! A site is stalled if its watermark has not advanced for [`STALLED_AFTER`]. This needs no connection to the site, so
//! it detects a link outage, a dead agent, and a broker that the consumers are not reading.
//!
//! When a site reconnects to a broker, all watermarks queue behind its backlog until a slow database has ingested it.
//! While the consumers are writing backlog, any sign of life from a site therefore counts as progress. A site's
//! messages may still be further back in the queue, so its silence is then measured in queue time: the send time of the
//! watermarks that the broker is delivering.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use forwarder::{Offset, Wall};
use serde::{Deserialize, Serialize};

use super::{LATE_AFTER, Watermark};

/// This leaves time for one scrape and one rule evaluation within five minutes of an outage.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(150);
/// A watermark of this age triggers a warning.
pub(crate) const BEHIND_AFTER: Duration = Duration::from_secs(120);
/// Maximum advance of queue time per update. The messages in a larger jump may have gone to a competing consumer.
const QUEUE_STEP_MAX: Duration = Duration::from_secs(30);
/// The ETA is based on the progress within this time.
const ETA_WINDOW: Duration = Duration::from_secs(120);

/// The state of a site's watermark, worst first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum SiteState {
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

/// The progress of all sites whose metrics a node writes.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// By origin and database.
    sites: HashMap<(String, String), SiteProgress>,
    /// By origin.
    traffic: HashMap<String, Traffic>,
    /// When this consumer or a competing one last wrote backlog.
    pub(super) backlog_written_at: Option<Wall>,
    queue_time: Wall,
    last_round: Option<Round>,
    /// The sum of the clock steps already applied to the timers.
    stepped: Offset,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    at: Wall,
    queue_time: Wall,
}

#[derive(Debug)]
struct SiteProgress {
    until: Option<Wall>,
    /// When the site last made progress, shifted forward by any time since then in which queue time did not advance.
    moved_at: Wall,
    /// When `until` last changed.
    advanced_at: Wall,
    /// The updates that made progress within [`ETA_WINDOW`], oldest first.
    samples: VecDeque<Sample>,
    eta: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Wall,
    /// The accept time that the delivery had reached.
    position: Wall,
    written_lines: u64,
}

/// The batches of one origin that have reached this node.
#[derive(Debug, Default)]
struct Traffic {
    arrived_at: Option<Wall>,
    /// Whether a batch or a watermark has arrived since the last update.
    is_alive: bool,
    /// The earliest accept time of the backlog written since the last update.
    backlog_position: Option<Wall>,
    /// An estimate for all competing consumers together.
    written_lines: u64,
    /// The backlog that the origin reported on a message, minus the lines written since.
    remaining_lines: u64,
}

/// A message from a broker that a consumer has written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WrittenMessage {
    pub(crate) accepted_at: Wall,
    pub(crate) lines: u64,
    /// The backlog of its sender at the time of sending, if the message reports it.
    pub(crate) sender_backlog: Option<u64>,
}

impl Progress {
    /// Adjusts the stall timers for clock steps. `stepped` is the sum of all steps so far.
    pub(super) fn follow_clock(&mut self, stepped: Offset) {
        let step = stepped - std::mem::replace(&mut self.stepped, stepped);
        let timers = self.sites.values_mut().map(|it| &mut it.moved_at);
        let arrivals = self.traffic.values_mut().filter_map(|it| it.arrived_at.as_mut());
        for time in timers.chain(arrivals).chain(self.last_round.as_mut().map(|round| &mut round.at)) {
            *time = Wall(time.0.saturating_add(step.0));
        }
    }

    /// Records the arrival of a batch from `origin`.
    pub(super) fn arrived(&mut self, origin: &str, now: Wall) {
        if let Some(traffic) = self.traffic.get_mut(origin) {
            (traffic.arrived_at, traffic.is_alive) = (Some(now), true);
        }
    }

    /// Records that a broker has delivered a `watermark`, which may still have to wait for earlier messages.
    pub(super) fn watermark_arrived(&mut self, watermark: &Watermark, now: Wall) {
        self.queue_time = self.queue_time.max(watermark.told_ms).min(now);
        for (origin, time) in &watermark.claim.times {
            if let Some(traffic) = self.traffic.get_mut(origin) {
                traffic.is_alive |= watermark.told_ms.since(*time) < LATE_AFTER;
            }
        }
    }

    /// Records a written `message` from `origin`. `consumers` is the number of consumers reading its queue.
    pub(super) fn written(&mut self, origin: &str, message: WrittenMessage, consumers: u64, now: Wall) {
        let Some(traffic) = self.traffic.get_mut(origin) else { return };
        if now.since(message.accepted_at) >= LATE_AFTER {
            let lines = message.lines * consumers;
            self.backlog_written_at = Some(now);
            traffic.backlog_position =
                Some(message.accepted_at.min(traffic.backlog_position.unwrap_or(Wall::MAX)));
            traffic.written_lines += lines;
            traffic.remaining_lines =
                message.sender_backlog.unwrap_or(traffic.remaining_lines).saturating_sub(lines);
        }
    }

    /// Restarts the stall timers of all sites.
    pub(super) fn replay_advanced(&mut self, now: Wall) {
        for site in self.sites.values_mut() {
            site.moved_at = now;
        }
    }

    /// Completes an update. `sites` contains the current watermarks by origin and database.
    pub(super) fn finish_update(
        &mut self,
        sites: impl Iterator<Item = ((String, String), Option<Wall>)>,
        now: Wall,
    ) {
        self.backlog_written_at = self.backlog_written_at.min(Some(now));
        let last_round = self.last_round.replace(Round { at: now, queue_time: self.queue_time });
        let mut earlier = std::mem::take(&mut self.sites);
        let is_writing_backlog = self.is_writing_backlog(now);
        for (key, until) in sites {
            let mut site = earlier.remove(&key).unwrap_or_else(|| SiteProgress::new(until, now));
            let traffic = self.traffic.entry(key.0.clone()).or_default();
            if is_writing_backlog && let Some(last) = last_round {
                let silence =
                    last.at.since(site.moved_at) + self.queue_time.since(last.queue_time).min(QUEUE_STEP_MAX);
                site.moved_at = if traffic.is_alive { now } else { now - silence };
            }
            site.update(until, traffic, now);
            self.sites.insert(key, site);
        }
        for traffic in self.traffic.values_mut() {
            (traffic.backlog_position, traffic.is_alive) = (None, false);
        }
    }

    pub(super) fn state(&self, key: &(String, String), until: Option<Wall>, now: Wall) -> SiteState {
        let is_recent = |time: Wall| now.since(time) < STALLED_AFTER;
        let is_moving = self.sites.get(key).is_none_or(|it| is_recent(it.moved_at));
        let has_traffic = self.traffic.get(&key.0).and_then(|it| it.arrived_at).is_some_and(is_recent);
        match until {
            Some(until) if now.since(until) < BEHIND_AFTER => SiteState::Current,
            None if is_moving && !self.is_queued(key, now) => SiteState::Unknown,
            _ if is_moving => SiteState::Behind,
            None if has_traffic => SiteState::Unverified,
            _ => SiteState::Stalled,
        }
    }

    /// Whether the watermark is waiting behind a backlog at the broker.
    pub(super) fn is_queued(&self, key: &(String, String), now: Wall) -> bool {
        let waits = |it: &SiteProgress| {
            now.since(it.advanced_at) >= LATE_AFTER && now.since(it.moved_at) < LATE_AFTER
        };
        self.is_writing_backlog(now) && self.sites.get(key).is_some_and(waits)
    }

    fn is_writing_backlog(&self, now: Wall) -> bool {
        self.backlog_written_at.is_some_and(|at| now.since(at) < LATE_AFTER)
    }

    /// The time until the site has caught up. A site that is queued behind other sites has their ETA.
    pub(super) fn eta(&self, key: &(String, String), now: Wall) -> Option<Duration> {
        let of_queue = || self.sites.values().filter_map(|it| it.eta).max();
        if self.is_queued(key, now) { of_queue() } else { self.sites.get(key)?.eta }
    }
}

impl SiteProgress {
    /// A watermark restored after a restart is treated as not having advanced since its own timestamp.
    fn new(until: Option<Wall>, now: Wall) -> Self {
        let advanced_at = until.unwrap_or(now);
        Self { until, moved_at: advanced_at, advanced_at, samples: VecDeque::new(), eta: None }
    }

    fn update(&mut self, until: Option<Wall>, traffic: &Traffic, now: Wall) {
        let advanced = until.filter(|_| until != self.until);
        if advanced.is_some() {
            self.advanced_at = now;
        }
        // The clock may have been set back.
        (self.until, self.moved_at) = (until, self.moved_at.min(now));
        self.samples.retain(|sample| now.since(sample.at) <= ETA_WINDOW);
        if let Some(position) = traffic.backlog_position.or(advanced) {
            self.moved_at = now;
            if now.since(position) < LATE_AFTER {
                self.samples.clear();
            } else {
                self.samples.push_back(Sample { at: now, position, written_lines: traffic.written_lines });
            }
        }
        self.eta = self.estimate(traffic.remaining_lines, now);
    }

    /// Extrapolates from the remaining lines if they are known, because a backlog may have been accepted in bursts.
    /// Otherwise extrapolates the rate at which the lag shrinks.
    fn estimate(&self, remaining_lines: u64, now: Wall) -> Option<Duration> {
        let (first, last) = self.samples.front().zip(self.samples.back())?;
        let elapsed = last.at.since(first.at);
        let gained = last.position.since(first.position).saturating_sub(elapsed);
        let windows = match (remaining_lines, last.written_lines - first.written_lines) {
            (1.., written @ 1..) => remaining_lines as f64 / written as f64,
            _ => now.since(last.position).div_duration_f64(gained),
        };
        Duration::try_from_secs_f64(windows * elapsed.as_secs_f64()).ok()
    }
}
