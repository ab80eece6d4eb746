//! Counts and logs the metrics that a database rejects or cannot store.

use std::sync::atomic::{AtomicU64, Ordering};

use forwarder::LogThrottle;
use forwarder::sink::prometheus::{Refusals, SampleFault};
use line::{Checked, Reason};
use line::{Input, Sender};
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
        let mut checked = Checked::default();
        checked.refuse(Reason::NameTooLong, line);
        let dead_letters = self.intake.dead_letters(&self.link, &mut checked);
        let seen = self.long_names.fetch_add(1, Ordering::Relaxed);
        if seen < LONG_NAMES_KEPT || seen.is_power_of_two() {
            self.intake.keep_soon(dead_letters);
        }
    }
}

impl Refusals for RefusedSamples {
    fn refused(&self, samples: u64, fault: SampleFault, answer: &str) {
        let reason = match fault {
            SampleFault::OutOfOrder => Some(Reason::OutOfOrder),
            SampleFault::TooOld => Some(Reason::TooOld),
            SampleFault::Duplicate => Some(Reason::Duplicate),
            SampleFault::InFuture => Some(Reason::InFuture),
            SampleFault::Labels => Some(Reason::Database),
            _ => None,
        };
        reason.into_iter().for_each(|reason| self.intake.metrics().rejected(Input::Link, reason, samples));
        if self.log.lock().failed(Instant::now(), fault.name()).is_some() {
            let (link, reason) = (&*self.link.peer, fault.name());
            tracing::warn!(
                link,
                reason,
                samples,
                answer,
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
