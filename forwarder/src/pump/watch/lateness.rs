//! Detects a link that is delivering only old batches. For a link that drains a broker, this is the only sign of a
//! backlog. Does no I/O.

use std::time::Duration;

use tokio::time::Instant;

/// A metric is late if it was accepted this long ago and has not arrived. The other thresholds for delays derive from it.
pub const LATE_AGE: Duration = Duration::from_secs(60);
/// A link is late once it has delivered only late batches for this long. An agent sends a new batch every minute.
const MIN_LATE_STREAK_DURATION: Duration = LATE_AGE.saturating_mul(2);

/// The current streak of late batches.
#[derive(Debug, Default)]
pub(super) struct LinkLagDetector {
    streak: Option<LateBatchStreak>,
}

#[derive(Debug, Clone, Copy)]
struct LateBatchStreak {
    started_at: Instant,
    last_confirmed_at: Instant,
    /// The age of the last batch.
    age: Duration,
}

impl LinkLagDetector {
    /// Records that the next hop confirmed a batch of this `age`.
    pub(super) fn on_confirmed(&mut self, age: Duration, now: Instant) {
        if age < LATE_AGE {
            self.streak = None;
            return;
        }

        let started_at = self.current_streak(now).map_or(now, |streak| streak.started_at);
        self.streak = Some(LateBatchStreak { started_at, last_confirmed_at: now, age });
    }

    /// The age of the last batch, if the link is late. A link that `is_paced` knows that at once.
    pub(super) fn late_by(&self, is_paced: bool, now: Instant) -> Option<Duration> {
        let streak = self.current_streak(now)?;
        if !is_paced && streak.last_confirmed_at - streak.started_at < MIN_LATE_STREAK_DURATION {
            return None;
        }
        Some(streak.age)
    }

    /// The link has caught up once it has confirmed no late batch for a while.
    fn current_streak(&self, now: Instant) -> Option<LateBatchStreak> {
        self.streak.filter(|streak| now - streak.last_confirmed_at < LATE_AGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_late_while_it_confirms_only_old_batches() {
        let mut lateness = LinkLagDetector::default();
        let start = Instant::now();
        let batch_age = Duration::from_secs(600);
        let at = |seconds| start + Duration::from_secs(seconds);

        for seconds in [0, 40, 80, 120] {
            assert_eq!(lateness.late_by(false, at(seconds)), None);
            lateness.on_confirmed(batch_age, at(seconds));
        }
        assert_eq!([at(121), at(180)].map(|now| lateness.late_by(false, now)), [Some(batch_age), None]);

        lateness.on_confirmed(Duration::ZERO, at(122));
        assert_eq!(lateness.late_by(false, at(122)), None);
    }
}
