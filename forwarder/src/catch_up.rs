//! Paces everything that a link sends beyond its normal traffic: backlogs and replays (I36). Does no I/O.
//!
//! Graphite confirms what it has read, and its cache grows with the rate at which metrics arrive. Without knowledge of
//! that cache, the pace is therefore a multiple of the speed at which the metrics were accepted. With [`CacheFeedback`],
//! it is the number of lines per second for which the cache has space.
//!
//! | traffic | what it is charged for |
//! |---|---|
//! | the backlog lane | everything, because it runs beside the fresh lane |
//! | old batches in the fresh lane, which have waited in a broker or on an ordered link | only what they gain on real time. A site with a slow clock is therefore never throttled |
//! | a replay | the acceptance time of the originals. Its copies count as accepted when they are made, so later hops keep its pace |
//!
//! A source charges each batch when it leases it, and then waits until [`CatchUpPacer::paused_until`]. The backlog lane also
//! waits for the link's [`BandwidthBudget`].

mod acceptance;
mod bandwidth;
mod intermittent;
mod pace;
mod rate;
mod schedule;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use topology::catch_up::CatchUpPolicy;

pub use self::acceptance::{AcceptanceMeter, AcceptanceStep, AcceptedBatch};
pub use self::bandwidth::BandwidthBudget;
use self::bandwidth::BandwidthGate;
use self::intermittent::{BURST_PER_OUTAGE, Burst};
pub(crate) use self::intermittent::{IntermittentLinkDetector, SAMPLE_INTERVAL};
use self::pace::{ExtraTraffic, Pace};
use self::rate::{CatchUpRate, NormalRate};
use self::schedule::SendSchedule;
pub use self::status::{CatchUpLimit, CatchUpStatus};
use crate::batch::Lane;
use crate::clock::Clock;

/// The default pace is at least this many lines per second, which any Graphite can store.
pub const MIN_LINES_PER_SECOND: f64 = 1000.0;
/// A paused source asks again after this long, because the pace can change in the meantime.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A replay runs at half the speed of a backlog, and after further breaks at a third, a quarter, and so on down to this.
const MIN_REPLAY_SPEED: f64 = 0.1;
/// A younger batch in the fresh lane has not waited anywhere.
const MAX_FRESH_AGE: Duration = Duration::from_secs(5);
/// The acceptance time of a short burst. A longer one needs a certain pattern, and must not override carbon's reports.
const SHORT_BURST_SECONDS: f64 = 90.0;
/// The pace counts as the limit of a link for this long after a pause.
const LIMIT_REPORT_DURATION: Duration = Duration::from_secs(10);

/// All sites share a broker's queue, so a backlog there would delay their fresh samples.
const REMOTE_WRITE_PACE: Pace = Pace::Acceptance { speed: 9.0, min_rate: 50_000.0 };
/// A replay to a remote write database is spread over this many seconds, unless it is small.
const REMOTE_WRITE_REPLAY_SECONDS: f64 = 60.0;
const REMOTE_WRITE_MIN_REPLAY_RATE: f64 = 2000.0;

/// Graphite's capacity, as far as the writer knows it. It replaces the link's [`CatchUpPolicy`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CacheFeedback {
    /// The lines per second beyond the normal traffic. `None` if the consumers enforce the pace through their
    /// acknowledgements.
    pub extra_rate: Option<f64>,
    /// Whether the cache is above its target size, so that replays must wait.
    pub is_cache_full: bool,
}

/// The lines that a link has sent since it was created.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PacedLineTotals {
    /// The lines that a healthy link would have sent in the same time.
    pub normal: f64,
    /// The lines beyond those.
    pub extra: f64,
}

/// How close the backlog of a link is to being dropped, or to blocking producers.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpoolPressure {
    /// The size of the backlog in lines, if it is near a size limit.
    pub lines_near_limit: Option<u64>,
    /// The acceptance time that must be sent at once to stay within `max_age`.
    pub expiring: Duration,
}

/// A part of a replay that has been added to the backlog.
#[derive(Debug, Clone, Copy)]
pub struct ReplayedLines {
    /// The number of lines.
    pub lines: u64,
    /// The time in which their originals were accepted.
    pub accepted_seconds: f64,
    /// The size of the whole replay.
    pub total_lines: u64,
    /// How often the contact with Graphite has broken again during the replay.
    pub further_breaks: u32,
    /// Whether the link preserves order. It then sends the copies as fresh batches, which no later pacer delays.
    pub is_ordered: bool,
}

/// The pacer of one backlog or consumer. Clones share state. It limits nothing until it has a policy or feedback.
#[derive(Debug, Clone)]
pub struct CatchUpPacer {
    state: Arc<Mutex<PacerState>>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct PacerState {
    policy: CatchUpPolicy,
    feedback: Option<CacheFeedback>,
    lanes: [LanePace; Lane::ALL.len()],
    replay: SendSchedule,
    totals: PacedLineTotals,
    normal_rate: NormalRate,
    extra_rate: CatchUpRate,
    /// The age of the latest batch in the fresh lane.
    fresh_lane_age: Duration,

    bandwidth: BandwidthGate,

    burst: Burst,
    /// The lines per second that an intermittent site had accepted, while the backlog lane carries its batches.
    intermittent_site_rate: Option<f64>,
    /// The acceptance time, and the lines, that may be sent regardless of the pace.
    expiring_seconds: f64,
    overflow_lines: u64,
    /// The size of the backlog when the pace began to hold it back near a limit.
    max_backlog_lines: Option<u64>,
    is_near_limit: bool,
}

#[derive(Debug, Default)]
struct LanePace {
    meter: AcceptanceMeter,
    schedule: SendSchedule,
}

impl Default for CatchUpPacer {
    fn default() -> Self {
        Self::new(Clock::system())
    }
}

impl CatchUpPacer {
    /// Creates a pacer that measures the age of batches with `clock`.
    pub fn new(clock: Clock) -> Self {
        Self { state: Arc::default(), clock }
    }

    /// The pace that applies without feedback.
    pub fn policy(&self) -> CatchUpPolicy {
        self.state.lock().policy
    }

    /// Applies the policy of a new topology.
    pub fn set_policy(&self, policy: CatchUpPolicy) {
        self.state.lock().policy = policy;
    }

    /// Makes the backlog lane wait for `budget`, in addition to the pace. The caller charges it.
    pub fn set_bandwidth_budget(&self, budget: Option<BandwidthBudget>) {
        self.state.lock().bandwidth.budget = budget;
    }

    /// Records that the link has connected. Whatever was accepted before that is part of a catch-up.
    pub(crate) fn on_connected(&self) {
        self.state.lock().bandwidth.connected_at = self.clock.now();
    }

    /// The feedback that is in effect.
    pub fn feedback(&self) -> Option<CacheFeedback> {
        self.state.lock().feedback
    }

    /// Follows `feedback`, or returns to the policy.
    pub fn set_feedback(&self, feedback: Option<CacheFeedback>) {
        let mut state = self.state.lock();
        if state.feedback.is_some() != feedback.is_some() {
            for lane in &mut state.lanes {
                lane.schedule.forgive_debt();
            }
        }
        state.feedback = feedback;
    }

    /// Raises the pace of an intermittent link for its next contact.
    pub(crate) fn allow_burst(&self, mut burst: Burst) {
        let mut state = self.state.lock();
        if burst.is_tentative && state.policy == CatchUpPolicy::Graphite {
            // Nothing buffers a burst on this link.
            burst = Burst::default();
        }
        if burst.is_tentative || (state.cache_rate().is_some() && !state.is_near_limit) {
            burst.seconds = burst.seconds.min(SHORT_BURST_SECONDS);
        }
        state.burst = burst;
    }

    /// Whether the link must send more than its next hop may be able to write at once.
    pub fn is_bursting(&self) -> bool {
        let state = self.state.lock();
        state.burst.seconds > 0.0 || state.expiring_seconds > 0.0
    }

    /// Whether the link is mostly down, and is making up for that.
    pub fn is_intermittent(&self) -> bool {
        self.state.lock().burst.speed > 0.0
    }

    /// Keeps the pace from causing a loss. Near a size limit, the backlog may shrink slowly, but whatever it grows by is
    /// sent at once. Growth during an outage is not due to the pace, and does not count.
    pub fn on_spool_pressure(&self, pressure: SpoolPressure) {
        let mut state = self.state.lock();
        state.is_near_limit = pressure.lines_near_limit.is_some();

        let now = Instant::now();
        let is_limiting =
            state.has_paused_a_lane(now) || state.bandwidth.is_limiting(now) || state.overflow_lines > 0;
        if let Some(lines) = pressure.lines_near_limit
            && is_limiting
        {
            let max_lines = *state.max_backlog_lines.get_or_insert(lines);
            state.overflow_lines = lines.saturating_sub(max_lines);
        } else {
            state.max_backlog_lines = None;
            state.overflow_lines = 0;
        }

        state.expiring_seconds = pressure.expiring.as_secs_f64();
    }

    /// When the source of `lane` should ask again, or `None` if it may send now.
    pub fn paused_until(&self, lane: Lane) -> Option<Instant> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.is_exempt() {
            return None;
        }

        let mut resume_at = now;
        if state.backlog_pace(now) != Pace::Unlimited {
            resume_at = state.lanes[lane as usize].schedule.paused_until(now).unwrap_or(now);
        }
        if lane == Lane::Backlog {
            resume_at = state.bandwidth.poll_resume_time(resume_at, now);
        }

        if resume_at > now {
            Some(resume_at.min(now + RECHECK_INTERVAL))
        } else {
            None
        }
    }

    /// Charges a `batch` that is being sent in `lane`.
    pub fn charge(&self, lane: Lane, batch: &AcceptedBatch) {
        let mut state = self.state.lock();
        let age = self.clock.now().since(batch.accepted_at.last);

        match lane {
            Lane::Fresh => state.fresh_lane_age = age,
            Lane::Backlog => state.bandwidth.on_backlog_batch(batch, self.clock.now()),
        }

        let is_fresh = lane == Lane::Fresh && age < MAX_FRESH_AGE;
        let is_unpaced_encoding =
            matches!(state.policy, CatchUpPolicy::RemoteWrite { .. }) && !batch.is_request;
        if is_fresh || is_unpaced_encoding {
            state.totals.normal += batch.lines as f64;
            state.normal_rate.record(batch.lines, Instant::now());
            state.lanes[lane as usize].schedule.forgive_debt();
            state.charge_to_intermittent_backlog(batch.lines, Instant::now());
            return;
        }
        state.charge_delayed_batch(lane, batch, age, Instant::now());
    }

    /// Whether a replay may add more lines to the backlog.
    pub fn may_replay(&self) -> bool {
        let state = self.state.lock();
        !state.is_cache_full() && state.replay.paused_until(Instant::now()).is_none()
    }

    /// Charges lines that a replay has added to the backlog.
    pub fn charge_replay(&self, replayed: ReplayedLines) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.bandwidth.replayed_at = Some(self.clock.now());
        if state.replay.is_idle(now) {
            state.replay = SendSchedule::default();
        }

        let extra = ExtraTraffic {
            seconds: replayed.accepted_seconds,
            lines: replayed.lines as f64,
        };
        if replayed.is_ordered {
            // The copies will be charged as normal traffic.
            state.totals.normal -= extra.lines;
            state.totals.extra += extra.lines;
            state.extra_rate.record(extra.lines, now);
        }
        if let Some(cost) = state.replay_pace(replayed).cost(replayed.lines, extra) {
            state.replay.charge(cost, now);
        }
    }

    /// The lines that have been charged so far.
    pub fn totals(&self) -> PacedLineTotals {
        self.state.lock().totals
    }
}

impl PacerState {
    fn backlog_pace(&self, now: Instant) -> Pace {
        let pace = match (self.policy, self.feedback) {
            (CatchUpPolicy::RemoteWrite { protects_broker: true }, _) => return REMOTE_WRITE_PACE,
            (CatchUpPolicy::RemoteWrite { protects_broker: false }, _) => Pace::Unlimited,
            (_, Some(feedback)) => feedback.extra_rate.map_or(Pace::Unlimited, Pace::Rate),
            (CatchUpPolicy::Unpaced | CatchUpPolicy::ReplaysOnly, None) => Pace::Unlimited,
            // The normal rate keeps a backlog moving during the gaps of one site, or if its batches are out of order.
            (CatchUpPolicy::Graphite | CatchUpPolicy::Buffered { .. }, None) => Pace::Acceptance {
                speed: 1.0,
                min_rate: self.min_rate().max(self.normal_rate.lines_per_second(now)),
            },
        };

        let is_bursting = self.burst.seconds > 0.0 && !self.is_cache_full();
        match pace {
            Pace::Acceptance { min_rate, .. } | Pace::Rate(min_rate) if is_bursting => {
                Pace::Acceptance { speed: self.burst.speed, min_rate }
            }
            _ => pace,
        }
    }

    fn replay_pace(&self, replayed: ReplayedLines) -> Pace {
        if matches!(self.policy, CatchUpPolicy::RemoteWrite { .. }) {
            let spread_rate = replayed.total_lines as f64 / REMOTE_WRITE_REPLAY_SECONDS;
            return Pace::Rate(spread_rate.max(REMOTE_WRITE_MIN_REPLAY_RATE));
        }

        // The replay itself may have caused a further break, so that slows it down whatever else is known.
        if replayed.further_breaks > 0 {
            let speed = MIN_REPLAY_SPEED.max(1.0 / (2.0 + f64::from(replayed.further_breaks)));
            return Pace::Acceptance { speed, min_rate: 2.0 * speed * MIN_LINES_PER_SECOND };
        }

        // Feedback applies to the copies in the backlog lane, here or at the consumers.
        if self.policy == CatchUpPolicy::Unpaced || (self.feedback.is_some() && !replayed.is_ordered) {
            return Pace::Unlimited;
        }
        if let Some(rate) = self.cache_rate() {
            return Pace::Rate(rate);
        }
        Pace::Acceptance { speed: 0.5, min_rate: self.min_rate() }
    }

    fn min_rate(&self) -> f64 {
        match self.policy {
            CatchUpPolicy::Buffered { granted_rate } => MIN_LINES_PER_SECOND.max(granted_rate.into()),
            _ => MIN_LINES_PER_SECOND,
        }
    }

    fn cache_rate(&self) -> Option<f64> {
        self.feedback?.extra_rate
    }

    fn is_cache_full(&self) -> bool {
        self.feedback.is_some_and(|feedback| feedback.is_cache_full)
    }

    fn is_exempt(&self) -> bool {
        self.expiring_seconds > 0.0 || self.overflow_lines > 0
    }

    fn has_paused_a_lane(&self, now: Instant) -> bool {
        self.lanes
            .iter()
            .any(|lane| lane.schedule.has_paused_within(LIMIT_REPORT_DURATION, now))
    }

    /// Lets the backlog of an intermittent site yield to fresh `lines`, whose share it otherwise uses.
    fn charge_to_intermittent_backlog(&mut self, lines: u64, now: Instant) {
        let backlog = &mut self.lanes[Lane::Backlog as usize].schedule;
        if let Some(site_rate) = self.intermittent_site_rate
            && backlog.has_paused_within(LIMIT_REPORT_DURATION, now)
        {
            backlog.add_debt(lines as f64 / site_rate.max(1.0) / BURST_PER_OUTAGE, now);
        }
    }

    fn charge_delayed_batch(&mut self, lane: Lane, batch: &AcceptedBatch, age: Duration, now: Instant) {
        let extra = self.measure(lane, batch, age, now);
        self.extra_rate.record(extra.lines, now);
        self.totals.extra += extra.lines;
        self.totals.normal += batch.lines as f64 - extra.lines;

        let pace = if self.is_exempt() {
            Pace::Unlimited
        } else {
            self.backlog_pace(now)
        };
        for allowance in [&mut self.burst.seconds, &mut self.expiring_seconds] {
            *allowance = (*allowance - extra.seconds.max(0.0)).max(0.0);
        }
        self.overflow_lines = self.overflow_lines.saturating_sub(batch.lines);

        let Some(mut cost) = pace.cost(batch.lines, extra) else {
            // The schedule must know that the lane is active, even if the batch is free.
            self.lanes[lane as usize].schedule.add_debt(0.0, now);
            return;
        };

        if lane == Lane::Fresh {
            // Fresh metrics are queued behind these batches, so the backlog lane yields to them.
            let backlog = &mut self.lanes[Lane::Backlog as usize].schedule;
            if !backlog.is_idle(now) {
                backlog.add_debt(cost.seconds, now);
            }

            // The lane must keep up with the normal traffic, which a low `extra_rate` does not include.
            let seconds_at_floor = batch.lines as f64 / MIN_LINES_PER_SECOND;
            cost.seconds_at_min_rate = cost.seconds_at_min_rate.min(seconds_at_floor);

            // After an outage, this lane skips the time that the backlog lane carries. It cannot gain more than its lag.
            cost.max_debt_seconds = cost.max_debt_seconds.min(age.as_secs_f64());
        }
        self.lanes[lane as usize].schedule.charge(cost, now);
    }

    /// The part of `batch` that goes beyond the normal traffic.
    fn measure(&mut self, lane: Lane, batch: &AcceptedBatch, age: Duration, now: Instant) -> ExtraTraffic {
        let pace = &mut self.lanes[lane as usize];
        if lane == Lane::Backlog {
            // The distance from the previous backlog was covered by the fresh lane.
            if pace.schedule.is_idle(now) {
                *pace = LanePace::default();
            }

            let step = pace.meter.record(batch, now);
            let mut seconds = step.weighted_seconds();
            self.intermittent_site_rate = None;
            if batch.is_from_intermittent_link {
                // Few fresh metrics get through, so the consumers can keep up with the site's bursts.
                self.intermittent_site_rate = Some(step.lines_per_second);
                seconds /= BURST_PER_OUTAGE;
            }
            return ExtraTraffic { seconds, lines: batch.lines as f64 };
        }

        // A gain beyond the batch's own age has skipped metrics, which the site sends as backlog.
        let step = pace.meter.record(batch, now);
        let gained_seconds = (step.accepted_seconds - step.elapsed_seconds).min(age.as_secs_f64());
        ExtraTraffic {
            seconds: gained_seconds * step.share,
            lines: gained_seconds * step.lines_per_second,
        }
    }
}
