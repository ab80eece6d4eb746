//! The search for samples that cause refusals without a name. Pure.
//!
//! The sink splits a request that failed, and guesses that a sample is at fault if it fails alone. But a request also fails
//! by chance: a connection breaks, or a balancer has a broken backend. A wrong guess loses the sample at Prometheus, because
//! later ones overtake it. So a guess counts only after a check, in which the samples fail each time and the probe never does.

use super::WriteError;

/// A step of the check.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// Send the last sample that the database has taken.
    Probe,
    /// Send the samples again that were put off.
    Again,
}

use Step::{Again, Probe};

/// The probes come at uneven distances. So a broken backend that answers in turn cannot make a sample look bad.
const CHECK: [Step; 8] = [Probe, Again, Again, Probe, Again, Again, Again, Probe];
/// The check for series that the long one has found bad before.
const SHORT_CHECK: [Step; 1] = [Probe];

/// A search in one group.
pub(super) struct Search {
    /// The last refusal. It ends the session if the database refuses the probe as well.
    pub(super) refusal: WriteError,
    /// Whether the database took the probe at the beginning. If there is no probe yet, the search goes on without one.
    pub(super) is_proven: bool,
    steps_done: usize,
}

impl Search {
    pub(super) fn new(refusal: WriteError, is_proven: bool) -> Self {
        Self { refusal, is_proven, steps_done: 0 }
    }

    /// Begins the check anew, because the database has taken samples. The next failure may be that of another sample.
    pub(super) fn taken(&mut self) {
        self.steps_done = 0;
    }

    /// The next step of the check. `None` once the guess counts.
    pub(super) fn next_step(&mut self, has_unchecked: bool) -> Option<Step> {
        let check: &[Step] = if has_unchecked { &CHECK } else { &SHORT_CHECK };
        self.steps_done += 1;
        check.get(self.steps_done - 1).copied()
    }
}
