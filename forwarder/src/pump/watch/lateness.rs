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
pub(super) struct Lateness(Option<Row>);

#[derive(Debug, Clone, Copy)]
struct Row {
    began: Instant,
    last: Instant,
    age: Duration,
}

impl Lateness {
    /// Records that the next hop confirmed a batch of this `age`.
    pub(super) fn confirmed(&mut self, age: Duration, now: Instant) {
        let began = self.row(now).map_or(now, |row| row.began);
        self.0 = (age >= LATE).then_some(Row { began, last: now, age });
    }

    /// The age of the last batch, if the link is late.
    pub(super) fn late_by(&self, now: Instant) -> Option<Duration> {
        self.row(now).filter(|row| row.last - row.began >= LASTING).map(|row| row.age)
    }

    fn row(&self, now: Instant) -> Option<Row> {
        self.0.filter(|row| now - row.last < LATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_late_while_it_confirms_only_old_batches() {
        let (mut lateness, start, old) = (Lateness::default(), Instant::now(), Duration::from_secs(600));
        let at = |seconds| start + Duration::from_secs(seconds);
        for seconds in [0, 40, 80, 120] {
            assert_eq!(lateness.late_by(at(seconds)), None);
            lateness.confirmed(old, at(seconds));
        }
        assert_eq!([at(121), at(180)].map(|now| lateness.late_by(now)), [Some(old), None]);
        lateness.confirmed(Duration::ZERO, at(122));
        assert_eq!(lateness.late_by(at(122)), None);
    }
}
