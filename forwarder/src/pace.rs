//! Keeps a catch-up from overflowing Graphite's cache, which grows with the rate at which metrics arrive (I36). No I/O.
//!
//! A link has one token bucket, and every line takes a token:
//!
//! ```text
//! usual = the lines accepted per second in the last ten minutes, or the rate at which the backlog was accepted if that is more
//! rate  = usual + max(usual, the link's share of the floor)
//! depth = the largest burst in the last ten minutes, and at least two seconds of the rate
//! ```
//!
//! Fresh lines never wait, and can overdraw the bucket by one depth. Backlogs wait for their tokens, and a replay feeds the backlog
//! at a fraction of that pace. A reader
//! uses the sum of its senders' buckets (`senders`, `reader`). The second term of the rate is replaced by [`CacheFeedback`], and
//! raised on a path that is mostly down (`intermittent`).

mod bandwidth;
mod intermittent;
pub(crate) mod limiter;
mod reader;
mod senders;
mod settings;
mod status;
#[cfg(test)]
mod tests;
mod usual;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::bandwidth::BandwidthBudget;
use self::intermittent::IntermittentLinkDetector;
use self::limiter::{RateLimit, RateLimiter};
pub(crate) use self::reader::PacedMessage;
use self::senders::SenderPaces;
pub use self::settings::{CatchUpPolicy, DATABASE_FLOOR, DefaultPaceCause, PaceSettings};
pub use self::status::{CatchUpLimit, CatchUpStatus};
use self::usual::UsualTraffic;
use crate::batch::{Lane, SenderPace};

/// The bucket holds at least this much of its rate, which covers a pause and a spool that runs once per second.
const MIN_DEPTH_SECONDS: f64 = 2.0;
/// A backlog waits at least this long, so that several batches go together. Larger messages compress better.
const MIN_BACKLOG_PAUSE: Duration = Duration::from_millis(500);
/// A paused source asks again after this long, because the pace can change in the meantime.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A replay adds only this much of the usual rate, because the cache may have been what caused the crash.
const REPLAY_SPEED: f64 = 0.5;
/// Without evidence of a restart, the cache is as full as ever, and a replay adds even less.
const PRECAUTION_SPEED: f64 = 0.2;
/// A replay adds this much of its rate to the backlog at once.
const REPLAY_STEP: Duration = Duration::from_secs(1);
/// A burst of fresh metrics spills into the backlog lane. `max_bandwidth` leaves it alone for this long.
const MAX_SPILL_DURATION: Duration = Duration::from_secs(60);

/// All sites share a broker's queue, so a backlog there would delay their fresh samples.
const REMOTE_WRITE_SPEED: f64 = 9.0;
const REMOTE_WRITE_FLOOR: f64 = 50_000.0;

/// Graphite's capacity, as far as the writer knows it. It replaces the default pace.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CacheFeedback {
    /// The lines per second beyond the usual rate. `None` if the consumers enforce the pace through their
    /// acknowledgements.
    pub extra_rate: Option<f64>,
    /// Whether the cache is above its target size, so that replays must wait.
    pub is_cache_full: bool,
}

/// The traffic of a link. For a consumer, it includes that of its competitors.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PaceUsage {
    /// The usual lines per second.
    pub usual_rate: f64,
    /// The lines that have been sent since the link was created.
    pub sent_lines: f64,
}

/// The state of a link's backlog in the spool.
#[derive(Debug, Clone, Copy, Default)]
pub struct BacklogState {
    /// The queued lines. 0 if they are all fresh.
    pub lines: u64,
    /// The time in which they were accepted, if it is known.
    pub accepted_within: Option<Duration>,
    /// Whether they are near a size limit.
    pub is_near_limit: bool,
    /// The acceptance time that must be sent at once to stay within `max_age`.
    pub expiring: Duration,
}

/// The class of a batch, which determines how the pacer delays it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// It is never delayed.
    Fresh,
    /// Its sender has paced it in this lane, so it waits only if it has piled up with others beyond the overdraft.
    Relayed(Lane),
    /// It waits until the bucket has tokens.
    Backlog,
}

/// Why lines are sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayCause {
    /// The database lacks them, or an operator has requested them.
    Loss,
    /// The database probably has them.
    Precaution,
}

/// The pacer of one backlog or reader. Clones share state. It limits nothing until it has a policy or feedback.
#[derive(Debug, Clone)]
pub struct CatchUpPacer(Arc<Mutex<PacerState>>);

#[derive(Debug)]
struct PacerState {
    link: u16,
    settings: PaceSettings,
    feedback: Option<CacheFeedback>,
    bandwidth: Option<BandwidthBudget>,

    accepted: UsualTraffic,
    /// The lines per second at which the backlog was accepted.
    backlog_rate: f64,
    senders: SenderPaces,
    outages: IntermittentLinkDetector,

    limiter: RateLimiter,
    usage: PaceUsage,
    /// See [`SenderPace`].
    reported_tokens: [u32; Lane::ALL.len()],

    /// The lines that may be sent regardless of the pace.
    exempt_lines: u64,
    /// The size of the backlog when the pace began to hold it back near a limit.
    max_backlog_lines: Option<u64>,
    /// When the backlog lane was last empty. `None` if it has since got the lines of an outage or a replay.
    spilled_since: Option<Instant>,

    backlog_paused_until: Option<Instant>,
    next_replay_step_at: Option<Instant>,
    replay_cause: ReplayCause,
    /// When each kind of delay was last imposed, for the status.
    bandwidth_limited_at: Option<Instant>,
    fresh_paused_at: Option<Instant>,
}

impl Default for CatchUpPacer {
    fn default() -> Self {
        Self::new("")
    }
}

impl CatchUpPacer {
    /// Creates the pacer of the link `name`.
    pub fn new(name: &str) -> Self {
        let now = Instant::now();
        let [low, high, ..] = crc_fast::crc32_iscsi(name.as_bytes()).to_le_bytes();
        let mut state = PacerState {
            link: u16::from_le_bytes([low, high]),
            settings: PaceSettings::default(),
            feedback: None,
            bandwidth: None,
            accepted: UsualTraffic::new(now),
            backlog_rate: 0.0,
            senders: SenderPaces::default(),
            outages: IntermittentLinkDetector::new(now),
            limiter: RateLimiter::default(),
            usage: PaceUsage::default(),
            reported_tokens: Default::default(),
            exempt_lines: 0,
            max_backlog_lines: None,
            spilled_since: None,
            backlog_paused_until: None,
            next_replay_step_at: None,
            replay_cause: ReplayCause::Loss,
            bandwidth_limited_at: None,
            fresh_paused_at: None,
        };
        state.update_limit(now);
        Self(Arc::new(Mutex::new(state)))
    }

    /// Changes the state, and then the limit that follows from it.
    fn update<T>(&self, change: impl FnOnce(&mut PacerState, Instant) -> T) -> T {
        let mut state = self.0.lock();
        let now = Instant::now();
        let result = change(&mut state, now);
        state.update_limit(now);
        result
    }

    /// The pace that applies without feedback.
    pub fn policy(&self) -> CatchUpPolicy {
        self.0.lock().settings.policy
    }

    /// Applies a new topology.
    pub fn configure(&self, settings: PaceSettings) {
        self.update(|state, _| state.settings = settings);
    }

    /// Makes the backlog wait for `budget`, in addition to the pace. The caller charges it.
    pub fn set_bandwidth_budget(&self, budget: Option<BandwidthBudget>) {
        self.0.lock().bandwidth = budget;
    }

    /// The feedback that is in effect.
    pub fn feedback(&self) -> Option<CacheFeedback> {
        self.0.lock().feedback
    }

    /// Follows `feedback`, or returns to the policy.
    pub fn set_feedback(&self, feedback: Option<CacheFeedback>) {
        self.update(|state, _| state.feedback = feedback);
    }

    /// The traffic so far.
    pub fn usage(&self) -> PaceUsage {
        self.0.lock().usage
    }

    /// Records that the link has connected. Whatever was accepted before that is part of a catch-up.
    pub(crate) fn on_connected(&self) {
        self.0.lock().spilled_since = None;
    }

    /// Records for how long the path has left batches without an acknowledgement, or `None` without a session. Call this
    /// once per second.
    pub(crate) fn observe_path(&self, silence: Option<Duration>) {
        self.update(|state, now| state.outages.observe(silence, now));
    }

    /// Records `lines` that the spool has accepted for `lane`. The backlog lane gets only old metrics.
    pub fn on_accepted(&self, lane: Lane, lines: u64) {
        self.update(|state, now| match lane {
            Lane::Fresh => state.accepted.record(lines as f64, now),
            Lane::Backlog => state.spilled_since = None,
        });
    }

    /// Follows the `backlog`. Call this at least once per second.
    pub fn observe_backlog(&self, backlog: BacklogState) {
        self.update(|state, now| {
            state.backlog_rate = match backlog.accepted_within {
                Some(period) => state.accepted.rate_of(backlog.lines as f64, period),
                None => 0.0,
            };
            if backlog.lines == 0 {
                state.spilled_since = Some(now);
            }
            state.exempt_lines = state.count_lines_at_risk(backlog, now);
        });
    }

    /// When to ask again, or `None` if a batch of `traffic` may be sent now.
    pub fn paused_until(&self, traffic: Traffic) -> Option<Instant> {
        let mut state = self.0.lock();
        let now = Instant::now();
        let delay = match traffic {
            Traffic::Fresh => Duration::ZERO,
            Traffic::Relayed(lane) => state.poll_relayed_delay(lane, now),
            Traffic::Backlog => state.poll_backlog_delay(now),
        };

        if delay.is_zero() {
            None
        } else {
            Some(now + delay.min(RECHECK_INTERVAL))
        }
    }

    /// Charges `lines` from the spool that are being sent in `lane`. Returns the pace for their reader.
    pub fn charge_batch(&self, traffic: Traffic, lane: Lane, lines: u64) -> SenderPace {
        let mut state = self.0.lock();
        let cost = state.with_competitors(lines as f64);
        let tokens = state.charge(traffic, cost, Instant::now());
        if traffic == Traffic::Backlog {
            state.exempt_lines = state.exempt_lines.saturating_sub(lines);
        }

        let counter = &mut state.reported_tokens[lane as usize];
        *counter = counter.wrapping_add(round_to_u32(tokens));
        state.describe_to_reader(traffic, lane)
    }

    /// The lines that a backlog should send together. The large batches of many small sites would add up to a flood.
    pub fn max_backlog_batch_lines(&self) -> u64 {
        self.max_lines_within(Duration::from_secs_f64(MIN_DEPTH_SECONDS))
    }

    /// The fresh and older lines that the link may send in a `period`.
    pub fn max_lines_within(&self, period: Duration) -> u64 {
        let state = self.0.lock();
        if state.limits_replays() {
            round_to_u32(period.as_secs_f64() * state.limiter.limit().rate).into()
        } else {
            u64::MAX
        }
    }

    /// The lines that a replay should add to the backlog at once.
    pub fn replay_lines_per_step(&self, cause: ReplayCause) -> u64 {
        let state = self.0.lock();
        if state.limits_replays() {
            round_to_u32(REPLAY_STEP.as_secs_f64() * state.replay_rate(cause))
                .max(1)
                .into()
        } else {
            u64::MAX
        }
    }

    /// Whether a replay may add more lines to the backlog.
    pub fn may_replay(&self) -> bool {
        let state = self.0.lock();
        let is_step_due = state.next_replay_step_at.is_none_or(|time| time <= Instant::now());
        is_step_due && !state.is_cache_full()
    }

    /// Delays the next step of a replay that has added `lines` to the backlog. They take their tokens when they are sent.
    pub fn charge_replay(&self, lines: u64, cause: ReplayCause) {
        let mut state = self.0.lock();
        if !state.limits_replays() {
            return;
        }

        // The spool asks only about once per step, so a step that is slightly late does not delay the next.
        let now = Instant::now();
        let due_at = state
            .next_replay_step_at
            .filter(|&time| now - time <= REPLAY_STEP)
            .unwrap_or(now);
        state.next_replay_step_at =
            Some(due_at + Duration::from_secs_f64(lines as f64 / state.replay_rate(cause)));
        state.replay_cause = cause;
    }

    /// Whether the link is making up for its outages, and must not wait for its readers.
    pub fn is_bursting(&self) -> bool {
        let state = self.0.lock();
        let now = Instant::now();
        state.exempt_lines > 0 || (state.burst_speed(now) > 0.0 && state.limiter.backlog_delay(now).is_zero())
    }
}

impl PacerState {
    fn update_limit(&mut self, now: Instant) {
        self.accepted.expire(now);
        self.usage.usual_rate = self.accepted.rate(now).max(self.backlog_rate) + self.senders.usual_rate;

        let extra_rate = self.cache_rate().unwrap_or(self.default_extra_rate());
        let rate = self.usage.usual_rate + extra_rate.max(self.burst_speed(now) * self.usage.usual_rate);
        let depth = self.depth_at(rate);
        self.limiter
            .set_limit(RateLimit { rate, depth, overdraft: depth }, now);
    }

    fn default_extra_rate(&self) -> f64 {
        let usual_rate = self.usage.usual_rate;
        if matches!(self.settings.policy, CatchUpPolicy::RemoteWrite { .. }) {
            return REMOTE_WRITE_FLOOR.max(REMOTE_WRITE_SPEED * usual_rate);
        }

        // Small senders add their shares of the floor.
        let own_rate = usual_rate - self.senders.usual_rate;
        usual_rate
            .max(self.settings.floor)
            .max(own_rate + self.senders.extra_rate)
    }

    fn depth_at(&self, rate: f64) -> f64 {
        (self.accepted.largest_burst() + self.senders.depth).max(MIN_DEPTH_SECONDS * rate)
    }

    /// The multiple of the usual rate that an intermittent path adds.
    fn burst_speed(&self, now: Instant) -> f64 {
        if self.is_cache_full() {
            0.0
        } else {
            self.outages.speed(now)
        }
    }

    /// The lines per second that a replay may add. With feedback, only the bucket limits it.
    fn replay_rate(&self, cause: ReplayCause) -> f64 {
        let rate_after_loss = (REPLAY_SPEED * self.default_extra_rate()).max(self.settings.floor);
        let rate = match (self.feedback, cause) {
            (Some(_), _) => self.limiter.limit().rate,
            (None, ReplayCause::Loss) => rate_after_loss,
            (None, ReplayCause::Precaution) => rate_after_loss * PRECAUTION_SPEED / REPLAY_SPEED,
        };
        (rate / self.with_competitors(1.0)).max(1.0)
    }

    /// A consumer assumes that each competitor has as many `lines` as it has itself.
    fn with_competitors(&self, lines: f64) -> f64 {
        lines * f64::from(self.settings.readers)
    }

    fn cache_rate(&self) -> Option<f64> {
        self.feedback?.extra_rate
    }

    fn is_cache_full(&self) -> bool {
        self.feedback.is_some_and(|feedback| feedback.is_cache_full)
    }

    fn limits_backlog(&self) -> bool {
        match (self.settings.policy, self.feedback) {
            (CatchUpPolicy::RemoteWrite { protects_broker }, _) => protects_broker,
            (_, Some(feedback)) => feedback.extra_rate.is_some(),
            (policy, None) => policy == CatchUpPolicy::Default,
        }
    }

    fn limits_replays(&self) -> bool {
        self.limits_backlog()
            || (self.settings.policy == CatchUpPolicy::ReplaysOnly && self.feedback.is_none())
    }

    fn poll_backlog_delay(&mut self, now: Instant) -> Duration {
        if self.exempt_lines > 0 {
            return Duration::ZERO;
        }

        let is_spill = self.spilled_since.is_some_and(|time| now - time < MAX_SPILL_DURATION);
        if !is_spill && let Some(budget) = &self.bandwidth {
            let delay = budget.backlog_delay(now);
            if !delay.is_zero() {
                self.bandwidth_limited_at = Some(now);
                return delay;
            }
        }

        if self.limits_backlog() {
            self.poll_pace_delay(now)
        } else {
            Duration::ZERO
        }
    }

    fn poll_pace_delay(&mut self, now: Instant) -> Duration {
        let is_paused = self.backlog_paused_until.is_some_and(|time| time > now);
        if !is_paused && !self.limiter.backlog_delay(now).is_zero() {
            self.backlog_paused_until = Some(now + MIN_BACKLOG_PAUSE);
        }
        self.backlog_paused_until.map_or(Duration::ZERO, |time| time - now)
    }

    /// Returns the tokens that the reader has to count. A backlog that does not wait here must wait there.
    fn charge(&mut self, traffic: Traffic, cost: f64, now: Instant) -> f64 {
        self.usage.sent_lines += cost;

        match traffic {
            Traffic::Fresh => self.limiter.charge_fresh(cost, now),
            Traffic::Backlog if self.exempt_lines > 0 => cost,
            Traffic::Backlog if !self.limits_backlog() => {
                // The tokens then only limit what bypasses the readers' window.
                if self.burst_speed(now) > 0.0 {
                    self.limiter.charge_backlog(cost, now);
                }
                cost
            }
            Traffic::Relayed(Lane::Fresh) => {
                self.limiter.charge_limited_fresh(cost, self.senders_share(), now);
                cost
            }
            Traffic::Backlog | Traffic::Relayed(Lane::Backlog) => self.limiter.charge_backlog(cost, now),
        }
    }

    /// This is always the default pace, so that the reader spreads out whatever the link sends beyond it.
    fn describe_to_reader(&self, traffic: Traffic, lane: Lane) -> SenderPace {
        let extra_rate = self.default_extra_rate();
        SenderPace {
            link: self.link,
            usual_rate: round_to_u32(self.usage.usual_rate),
            extra_rate: if self.limits_backlog() {
                round_to_u32(extra_rate).max(1)
            } else {
                0
            },
            depth: round_to_u32(self.depth_at(self.usage.usual_rate + extra_rate)),
            tokens: self.reported_tokens[lane as usize],
            is_delayed: traffic == Traffic::Backlog,
        }
    }

    /// Keeps the pace from causing a loss. Near a size limit, the backlog may shrink slowly, but whatever it grows by is
    /// sent at once. Growth during an outage is not due to the pace, and does not count.
    fn count_lines_at_risk(&mut self, backlog: BacklogState, now: Instant) -> u64 {
        let is_limiting = self.has_paused(now) || self.is_limited_by_bandwidth(now);
        let mut growth = 0;
        if backlog.is_near_limit && (is_limiting || self.exempt_lines > 0) {
            growth = backlog
                .lines
                .saturating_sub(*self.max_backlog_lines.get_or_insert(backlog.lines));
        } else {
            self.max_backlog_lines = None;
        }

        let expiring_lines = backlog.expiring.as_secs_f64() * self.limiter.limit().rate;
        growth.max(round_to_u32(expiring_lines).into())
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn round_to_u32(number: f64) -> u32 {
    number.round() as u32
}
