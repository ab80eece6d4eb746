//! Measures one link: how fast it delivers, and whether its backlog grows or shrinks.

use std::time::Duration;

use forwarder::connect::PathTraffic;
use forwarder::{ClockReading, LATE_AGE, LinkState, LinkWatch, SteadyTime, WallTime};
use spool::SpoolLinkReport;

use super::recent_values::RecentValues;
use crate::MAX_IN_FLIGHT_AGE;

/// A backlog gets this long to show its trend.
const NEW_BACKLOG_TIME: Duration = Duration::from_secs(45);

/// What a running link reports about itself.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkProgress<'a> {
    pub(crate) name: &'a str,
    /// The lines that the next hop has confirmed since the link started.
    pub(crate) confirmed_lines: u64,
    pub(crate) is_delivering: bool,
    pub(crate) traffic: PathTraffic,
    /// The lines per second at which a backlog is being sent, if the pace is holding it back.
    pub(crate) paced_rate: Option<u64>,
}

/// The recent past of one link.
#[derive(Debug, Clone, Default)]
pub(super) struct LinkRates {
    accepted_lines: RecentValues,
    /// Since the link came up.
    confirmed_lines: RecentValues,
    /// The undelivered lines without replays.
    waiting_lines: RecentValues,
    /// The undelivered lines with replays, since the catch-up began.
    catch_up_lines: RecentValues,
    paced_rate: Option<u64>,
    pub(super) sent_bytes: RecentValues,
    pub(super) received_bytes: RecentValues,

    has_backlog: bool,
    /// When the backlog was first seen to have old lines.
    late_since: Option<SteadyTime>,
    is_backlog_new: bool,
    replay_lines: u64,
    /// The lines that need no further acknowledgement, and when their number last changed.
    completed: Option<(i64, SteadyTime)>,
    /// Whether lines are waiting, and the next hop has confirmed none for a while.
    is_next_hop_silent: bool,
    /// Like `is_next_hop_silent`, but a broker's receipt does not count if an acknowledgement has to follow.
    is_stuck: bool,
}

impl<'a> LinkProgress<'a> {
    pub(crate) fn from_watch(watch: &'a LinkWatch) -> Self {
        let status = watch.status();
        Self {
            name: watch.name(),
            confirmed_lines: status.confirmed_lines,
            is_delivering: status.state == LinkState::Up || status.is_trickling,
            traffic: status.traffic,
            paced_rate: watch.catch_up_pacer().status().extra_rate,
        }
    }
}

impl LinkRates {
    pub(super) fn record_progress(&mut self, progress: &LinkProgress<'_>, now: SteadyTime) {
        if !progress.is_delivering {
            self.catch_up_lines.clear();
        }

        // A reload resets the counter.
        let lines = progress.confirmed_lines.cast_signed();
        if !progress.is_delivering || self.confirmed_lines.latest().is_some_and(|previous| lines < previous) {
            self.confirmed_lines.clear();
        }
        self.confirmed_lines.record(lines, now);
        self.paced_rate = progress.paced_rate;

        let sent_bytes = progress.traffic.sent_bytes.cast_signed();
        if self.sent_bytes.latest().is_some_and(|previous| sent_bytes < previous) {
            self.sent_bytes.clear();
            self.received_bytes.clear();
        }
        self.sent_bytes.record(sent_bytes, now);
        self.received_bytes
            .record(progress.traffic.received_bytes.cast_signed(), now);
    }

    pub(super) fn record_backlog(&mut self, link: &SpoolLinkReport, now: ClockReading) {
        let is_old =
            |time: Option<WallTime>| time.is_some_and(|time| now.wall.since(time) >= MAX_IN_FLIGHT_AGE);
        let is_silent_for = |duration: Duration| {
            is_old(link.oldest_ms) && link.confirmed_ms.is_none_or(|time| now.wall.since(time) >= duration)
        };
        self.is_next_hop_silent = is_silent_for(MAX_IN_FLIGHT_AGE);
        self.is_stuck = self.time_without_completion(link, now.steady()) >= MAX_IN_FLIGHT_AGE
            && is_old(link.waiting_since_ms);

        self.accepted_lines.record(link.accepted_lines, now.steady());
        if is_silent_for(LATE_AGE) {
            self.waiting_lines.clear();
            self.catch_up_lines.clear();
        }
        let waiting_lines =
            link.queued_lines().cast_signed() + link.unacknowledged.lines + link.set_aside.lines;
        self.waiting_lines.record(waiting_lines, now.steady());

        let replay_lines = link.replay_lines.unwrap_or(0);
        let has_new_replay = replay_lines > std::mem::replace(&mut self.replay_lines, replay_lines);
        if has_new_replay || !is_old(link.oldest_ms) {
            self.catch_up_lines.clear();
        }
        self.catch_up_lines
            .record(link.backlog.lines + link.unacknowledged_lines(), now.steady());
        self.has_backlog = link.backlog.lines > 0;

        self.late_since = is_old(link.oldest_ms).then(|| self.late_since.unwrap_or(now.steady()));
        self.is_backlog_new = self
            .late_since
            .is_none_or(|time| now.steady().since(time) < NEW_BACKLOG_TIME);
    }

    fn time_without_completion(&mut self, link: &SpoolLinkReport, now: SteadyTime) -> Duration {
        let lines = link.delivered.lines - link.unacknowledged_lines();
        self.completed.take_if(|(previous_lines, _)| *previous_lines != lines);

        let (_, changed_at) = *self.completed.get_or_insert((lines, now));
        now.since(changed_at)
    }

    /// Whether the backlog has been here only briefly. Its lines can be old if they have waited at another node.
    pub(super) fn is_backlog_new(&self) -> bool {
        self.is_backlog_new
    }

    /// Whether all new metrics pile up.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck
    }

    /// The lines per second that the link has been getting throughout the last minute.
    pub(super) fn ingest_rate(&self) -> f64 {
        self.accepted_lines.sustained_rate()
    }

    pub(super) fn confirmed_per_second(&self) -> f64 {
        if self.is_next_hop_silent {
            0.0
        } else {
            self.confirmed_lines.rate()
        }
    }

    /// The lines per second by which the link falls behind although it is delivering.
    pub(super) fn growth_per_second(&self) -> f64 {
        self.waiting_lines.growth_per_second()
    }

    /// Seconds until the backlog is drained; infinite unless it is seen to shrink.
    pub(super) fn drain_seconds(&self) -> f64 {
        if !self.has_backlog {
            return 0.0;
        }

        let shrinkage = self.catch_up_lines.shrinkage_per_second();
        if shrinkage == 0.0 || self.is_stuck || self.growth_per_second() > 0.0 {
            return f64::INFINITY;
        }

        let lines = self.catch_up_lines.latest().unwrap_or(0) as f64;
        lines / self.paced_rate.map_or(shrinkage, |rate| rate as f64)
    }
}
