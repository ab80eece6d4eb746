//! Counts and logs the metrics that a database rejects or cannot store.

use std::sync::atomic::{AtomicU64, Ordering};

use forwarder::LogThrottle;
use forwarder::sink::prometheus::{Refusals, SampleFault};
use line::{Checked, Input, Reason, Sender};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ingest::intake::Intake;

/// After this many overlong names, dead letters are sampled at an exponentially decreasing rate, so that they do not
/// take spool space from the backlog.
const LONG_NAMES_KEPT: u64 = 8;

/// Tracks rejections by one link's database.
pub(crate) struct RefusedSamples {
    intake: Intake,
    link: Sender,
    log: Mutex<LogThrottle>,
    long_names: AtomicU64,
}

impl RefusedSamples {
    /// Creates a tracker for the link or consumer `name`.
    pub(crate) fn new(name: &str, intake: Intake) -> Self {
        let link = Sender { input: Input::Link, peer: name.into() };
        Self { intake, link, log: Mutex::default(), long_names: AtomicU64::default() }
    }

    /// Counts a line whose name is too long for a whisper file name. It is not necessarily lost, because other
    /// receivers can store it.
    pub(crate) fn has_long_name(&self, line: &[u8]) {
        let mut lines = Checked::default();
        lines.refuse(Reason::NameTooLong, line);
        let dead_letters = self.intake.dead_letters(&self.link, &mut lines);

        let previous_count = self.long_names.fetch_add(1, Ordering::Relaxed);
        if previous_count < LONG_NAMES_KEPT || previous_count.is_power_of_two() {
            self.intake.keep_soon(dead_letters);
        }
    }
}

impl Refusals for RefusedSamples {
    fn refused(&self, samples: u64, error: SampleFault, response: &str) {
        let reason = match error {
            SampleFault::OutOfOrder => Some(Reason::OutOfOrder),
            SampleFault::TooOld => Some(Reason::TooOld),
            SampleFault::Duplicate => Some(Reason::Duplicate),
            SampleFault::InFuture => Some(Reason::InFuture),
            SampleFault::Labels => Some(Reason::Database),
            _ => None,
        };
        if let Some(reason) = reason {
            self.intake.metrics().rejected(Input::Link, reason, samples);
        }

        let should_log = self.log.lock().failed(Instant::now(), error.name()).is_some();
        if should_log {
            let link = &*self.link.peer;
            let reason = error.name();
            tracing::warn!(
                link,
                reason,
                samples,
                answer = response,
                "the database rejected metrics; they are set aside"
            );
        }
    }
}

/// Ignores rejections that have already been counted.
pub(crate) struct RefusedBefore;

impl Refusals for RefusedBefore {
    fn refused(&self, _: u64, _: SampleFault, _: &str) {}
}
