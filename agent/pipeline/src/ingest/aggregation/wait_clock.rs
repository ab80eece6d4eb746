//! Measures how long a bucket has waited. Only the time in which the agent was accepting metrics counts, so that its own
//! delay never makes a point late.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forwarder::{TimeRange, WallTime};

/// The clock ticks every second. After a longer gap, the process was suspended or overloaded.
const MAX_TICK_GAP: Duration = Duration::from_secs(3);
/// After a pause of at least this length, senders are in retry backoff. They wait about as long again, up to the limit.
const MIN_BACKOFF_PAUSE: Duration = Duration::from_secs(10);
/// vmagent retries every minute, plus jitter.
const MAX_SENDER_BACKOFF: Duration = Duration::from_secs(70);
/// The longest `wait` that a topology allows.
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);

/// How far the agent has held back its producers since the last tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Backpressure {
    None,
    /// It has accepted metrics, but not as fast as they were sent.
    Slowed,
    Blocked,
}

/// The recent pauses of the agent, and its senders' progress with the points that they buffered meanwhile.
#[derive(Debug, Default)]
pub(super) struct WaitClock {
    ticked_at: Option<WallTime>,
    /// The time of the latest tick or point.
    running_at: Option<WallTime>,
    /// The periods in which no metrics were accepted, oldest first.
    pauses: VecDeque<TimeRange>,
    /// The end of the catch-up period, which lasts as long as the senders were held back.
    catch_up_until: WallTime,
    /// When a buffered point with each timestamp last arrived. Later timestamps have later arrivals.
    buffered_arrivals: BTreeMap<WallTime, WallTime>,
}

impl WaitClock {
    /// Accounts for the time since the last tick. Call this about once per second.
    pub(super) fn tick(&mut self, now: WallTime, backpressure: Backpressure) {
        let has_stepped_back = self.running_at.is_some_and(|time| now + MAX_TICK_GAP < time);
        if has_stepped_back {
            self.pauses.retain(|pause| pause.last <= now);
            *self = Self { pauses: std::mem::take(&mut self.pauses), ..Self::default() };
        }
        self.detect_suspension(now);

        let mut first = self.ticked_at.replace(now).unwrap_or(now);
        if let Some(pause) = self.pauses.back() {
            first = first.max(pause.last);
        }
        let period = TimeRange { first: first.min(now), last: now };
        match backpressure {
            Backpressure::None => {}
            Backpressure::Slowed => self.extend_catch_up(period),
            Backpressure::Blocked => self.add_pause(period),
        }

        self.remove_expired_entries(now);
    }

    /// Records a long gap since the last call as a pause. After a suspension, points may arrive before the next tick.
    pub(super) fn detect_suspension(&mut self, now: WallTime) {
        let previous = self.running_at.unwrap_or(now);
        if now.since(previous) > MAX_TICK_GAP {
            self.add_pause(TimeRange { first: previous, last: now });
        }
        self.running_at = Some(now.max(previous));
    }

    /// Records a `period` without accepted metrics. It must not start before an earlier pause.
    pub(super) fn add_pause(&mut self, period: TimeRange) {
        match self.pauses.back_mut() {
            Some(latest) if latest.last >= period.first => latest.last = latest.last.max(period.last),
            _ => self.pauses.push_back(period),
        }
        self.extend_catch_up(period);
    }

    fn extend_catch_up(&mut self, period: TimeRange) {
        let catch_up_time = self.catch_up_until.since(period.first) + period.last.since(period.first);
        self.catch_up_until = period.last + catch_up_time.min(MAX_WAIT);
    }

    /// Records an admitted point that is older than half of its wait. During the catch-up period, its sender is still
    /// sending its buffer, so the wait of its bucket and of all later buckets starts again.
    pub(super) fn on_old_point(&mut self, timestamp: WallTime, now: WallTime) {
        if now >= self.catch_up_until + MAX_TICK_GAP {
            return;
        }

        while self
            .buffered_arrivals
            .last_key_value()
            .is_some_and(|(&later, _)| later > timestamp)
        {
            self.buffered_arrivals.pop_last();
        }
        self.buffered_arrivals.insert(timestamp, now);
    }

    /// Whether a bucket with this `end` has completed its `wait`.
    pub(super) fn has_waited(&self, end: WallTime, wait: Duration, now: WallTime) -> bool {
        if now < end + wait {
            return false;
        }

        let wait_start = match self.buffered_arrivals.range(..end).next_back() {
            Some((_, &arrived_at)) => arrived_at.max(end),
            None => end,
        };
        let is_in_pause = self
            .pauses
            .back()
            .is_some_and(|pause| senders_return_at(pause) >= now);
        let accepting_time = self.accepting_time_since(wait_start, now);
        accepting_time > wait || (accepting_time == wait && !is_in_pause)
    }

    fn accepting_time_since(&self, start: WallTime, now: WallTime) -> Duration {
        let mut accepting_time = Duration::ZERO;
        let mut counted_from = now;
        for pause in self.pauses.iter().rev() {
            if counted_from <= start {
                break;
            }
            accepting_time += counted_from.since(senders_return_at(pause).max(start));
            counted_from = counted_from.min(pause.first);
        }
        accepting_time + counted_from.since(start)
    }

    fn remove_expired_entries(&mut self, now: WallTime) {
        while let Some(pause) = self.pauses.front()
            && self.accepting_time_since(pause.last, now) > MAX_WAIT
        {
            self.pauses.pop_front();
        }
        while let Some((_, &arrived_at)) = self.buffered_arrivals.first_key_value()
            && self.accepting_time_since(arrived_at, now) > MAX_WAIT
        {
            self.buffered_arrivals.pop_first();
        }
    }
}

/// The time by which senders have retried after `pause`.
fn senders_return_at(pause: &TimeRange) -> WallTime {
    let length = pause.last.since(pause.first);
    if length < MIN_BACKOFF_PAUSE {
        return pause.last;
    }
    pause.last + length.min(MAX_SENDER_BACKOFF)
}
