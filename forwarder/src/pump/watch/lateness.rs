//! Detects a link that is delivering only old batches. For a link that drains a broker, this is the only sign of a
//! backlog. Does no I/O.

use std::time::Duration;

use tokio::time::Instant;

/// A batch of this age is late. The link has caught up once no late batch has been confirmed for this long.
const LATE: Duration = Duration::from_secs(60);
/// A link is late once it has delivered only late batches for this long. An agent sends a new batch every minute.
const LASTING: Duration = Duration::from_secs(120);

/// The current streak of late batches.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    streak: Option<Row>,
}

#[derive(Debug, Clone, Copy)]
struct Row {
    began: Instant,
    last: Instant,
    /// The age of the last batch.
    age: Duration,
}

impl Lateness {
    /// Records that the next hop confirmed a batch of this `age`.
    pub(super) fn confirmed(&mut self, age: Duration, now: Instant) {
        if age < LATE {
            self.streak = None;
            return;
        }

        let started_at = self.row(now).map_or(now, |streak| streak.began);
        self.streak = Some(Row { began: started_at, last: now, age });
    }

    /// The age of the last batch, if the link is late.
    pub(super) fn late_by(&self, now: Instant) -> Option<Duration> {
        let streak = self.row(now)?;
        if streak.last - streak.began < LASTING {
            return None;
        }
        Some(streak.age)
    }

    fn row(&self, now: Instant) -> Option<Row> {
        self.streak.filter(|streak| now - streak.last < LATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_late_while_it_confirms_only_old_batches() {
        let mut lateness = Lateness::default();
        let start = Instant::now();
        let batch_age = Duration::from_secs(600);
        let at = |seconds| start + Duration::from_secs(seconds);

        for seconds in [0, 40, 80, 120] {
            assert_eq!(lateness.late_by(at(seconds)), None);
            lateness.confirmed(batch_age, at(seconds));
        }
        assert_eq!([at(121), at(180)].map(|now| lateness.late_by(now)), [Some(batch_age), None]);

        lateness.confirmed(Duration::ZERO, at(122));
        assert_eq!(lateness.late_by(at(122)), None);
    }
}
