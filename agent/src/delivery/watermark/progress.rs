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

/// Identifies the metrics of one origin in one database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct SiteKey {
    pub(super) origin: String,
    pub(super) database: String,
}

/// The progress of all sites whose metrics a node writes.
#[derive(Debug, Default)]
pub(super) struct Progress {
    sites: HashMap<SiteKey, SiteProgress>,
    /// By origin.
    traffic: HashMap<String, Traffic>,
    /// When this consumer or a competing one last wrote backlog.
    pub(super) backlog_written_at: Option<Wall>,
    /// The latest send time of the watermarks that a broker has delivered.
    queue_time: Wall,
    last_round: Option<Round>,
    /// The sum of the clock steps already applied to the timers.
    stepped: Offset,
}

/// The wall time and the queue time of an update.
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
    /// When the watermark last changed.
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
    /// Adjusts the stall timers for clock steps. `total_steps` is the sum of all steps so far.
    pub(super) fn follow_clock(&mut self, total_steps: Offset) {
        let step = total_steps - self.stepped;
        self.stepped = total_steps;

        let shift = |time: Wall| Wall(time.0.saturating_add(step.0));
        for site in self.sites.values_mut() {
            site.moved_at = shift(site.moved_at);
        }
        for traffic in self.traffic.values_mut() {
            traffic.arrived_at = traffic.arrived_at.map(shift);
        }
        if let Some(last_update) = &mut self.last_round {
            last_update.at = shift(last_update.at);
        }
    }

    /// Records the arrival of a batch from `origin`.
    pub(super) fn arrived(&mut self, origin: &str, now: Wall) {
        if let Some(traffic) = self.traffic.get_mut(origin) {
            traffic.arrived_at = Some(now);
            traffic.is_alive = true;
        }
    }

    /// Records that a broker has delivered a `watermark`, which may still have to wait for earlier messages.
    pub(super) fn watermark_arrived(&mut self, watermark: &Watermark, now: Wall) {
        self.queue_time = self.queue_time.max(watermark.told_ms).min(now);

        for (origin, time) in &watermark.claim.times {
            // A relay keeps repeating the last watermark of a site that is down.
            let was_current = watermark.told_ms.since(*time) < LATE_AFTER;
            if was_current && let Some(traffic) = self.traffic.get_mut(origin) {
                traffic.is_alive = true;
            }
        }
    }

    /// Records a written `message` from `origin`. `consumers` is the number of consumers reading its queue.
    pub(super) fn written(&mut self, origin: &str, message: WrittenMessage, consumers: u64, now: Wall) {
        let Some(traffic) = self.traffic.get_mut(origin) else { return };
        let is_backlog = now.since(message.accepted_at) >= LATE_AFTER;
        if !is_backlog {
            return;
        }

        self.backlog_written_at = Some(now);
        if traffic.backlog_position.is_none_or(|position| message.accepted_at < position) {
            traffic.backlog_position = Some(message.accepted_at);
        }

        // Assume that each consumer writes as much as this one.
        let lines = message.lines * consumers;
        let backlog_lines = message.sender_backlog.unwrap_or(traffic.remaining_lines);
        traffic.written_lines += lines;
        traffic.remaining_lines = backlog_lines.saturating_sub(lines);
    }

    /// Records when a competing consumer last wrote backlog.
    pub(super) fn merge_backlog_written_at(&mut self, written_at: Wall) {
        if self.backlog_written_at.is_none_or(|previous| previous < written_at) {
            self.backlog_written_at = Some(written_at);
        }
    }

    /// Restarts the stall timers of all sites.
    pub(super) fn replay_advanced(&mut self, now: Wall) {
        for site in self.sites.values_mut() {
            site.moved_at = now;
        }
    }

    /// Completes an update with the current `watermarks` of all sites.
    pub(super) fn finish_update(
        &mut self,
        watermarks: impl Iterator<Item = (SiteKey, Option<Wall>)>,
        now: Wall,
    ) {
        // The time may come from a clock that is ahead.
        self.backlog_written_at = self.backlog_written_at.map(|time| time.min(now));
        let is_writing_backlog = self.is_writing_backlog(now);

        let last_update = self.last_round.replace(Round { at: now, queue_time: self.queue_time });
        let mut previous_sites = std::mem::take(&mut self.sites);
        for (key, watermark) in watermarks {
            let mut site = previous_sites.remove(&key).unwrap_or_else(|| SiteProgress::new(watermark, now));
            let traffic = self.traffic.entry(key.origin.clone()).or_default();

            // Behind a backlog, any sign of life is progress, and silence grows only with queue time.
            if is_writing_backlog && let Some(last_update) = last_update {
                let queue_step = self.queue_time.since(last_update.queue_time).min(QUEUE_STEP_MAX);
                let silence = last_update.at.since(site.moved_at) + queue_step;
                site.moved_at = if traffic.is_alive { now } else { now - silence };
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
    pub(super) fn state(&self, key: &SiteKey, watermark: Option<Wall>, now: Wall) -> SiteState {
        let is_progressing = self.sites.get(key).is_none_or(|site| now.since(site.moved_at) < STALLED_AFTER);
        let last_arrival = self.traffic.get(&key.origin).and_then(|traffic| traffic.arrived_at);
        let has_traffic = last_arrival.is_some_and(|time| now.since(time) < STALLED_AFTER);

        match watermark {
            Some(watermark) if now.since(watermark) < BEHIND_AFTER => SiteState::Current,
            Some(_) if is_progressing => SiteState::Behind,
            Some(_) => SiteState::Stalled,
            None if is_progressing && self.is_queued(key, now) => SiteState::Behind,
            None if is_progressing => SiteState::Unknown,
            None if has_traffic => SiteState::Unverified,
            None => SiteState::Stalled,
        }
    }

    /// Whether the watermark is waiting behind a backlog at the broker.
    pub(super) fn is_queued(&self, key: &SiteKey, now: Wall) -> bool {
        let Some(site) = self.sites.get(key) else { return false };

        let is_watermark_stuck = now.since(site.advanced_at) >= LATE_AFTER;
        let is_progressing = now.since(site.moved_at) < LATE_AFTER;
        self.is_writing_backlog(now) && is_watermark_stuck && is_progressing
    }

    fn is_writing_backlog(&self, now: Wall) -> bool {
        self.backlog_written_at.is_some_and(|time| now.since(time) < LATE_AFTER)
    }

    /// The time until the site has caught up. A site that is queued behind other sites has their ETA.
    pub(super) fn eta(&self, key: &SiteKey, now: Wall) -> Option<Duration> {
        if self.is_queued(key, now) {
            return self.sites.values().filter_map(|site| site.eta).max();
        }
        self.sites.get(key)?.eta
    }
}

impl SiteProgress {
    /// A watermark restored after a restart is treated as not having advanced since its own timestamp.
    fn new(watermark: Option<Wall>, now: Wall) -> Self {
        let advanced_at = watermark.unwrap_or(now);
        Self { until: watermark, moved_at: advanced_at, advanced_at, samples: VecDeque::new(), eta: None }
    }

    fn update(&mut self, watermark: Option<Wall>, traffic: &Traffic, now: Wall) {
        let has_advanced = watermark.is_some() && watermark != self.until;
        if has_advanced {
            self.advanced_at = now;
        }
        self.until = watermark;

        // The clock may have been set back.
        self.moved_at = self.moved_at.min(now);
        self.samples.retain(|sample| now.since(sample.at) <= ETA_WINDOW);

        // Written backlog shows progress even while the watermark stands still.
        let new_position = match traffic.backlog_position {
            Some(position) => Some(position),
            None if has_advanced => watermark,
            None => None,
        };
        if let Some(position) = new_position {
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
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let window = last.at.since(first.at);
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
