//! Keeps the metrics that a database refuses, or cannot store, as dead letters.

use std::sync::atomic::{AtomicU64, Ordering};

use forwarder::LogThrottle;
use forwarder::sink::prometheus::{Refusals, SampleFault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ingest::intake::Intake;
use crate::line::{Checked, Reason};
use crate::line::{Input, Sender};

/// After this many long names, fewer and fewer become dead letters. These would take the room of waiting metrics.
const LONG_NAMES_KEPT: u64 = 8;

/// The refusals of the database at the end of one link.
pub(crate) struct RefusedSamples {
    intake: Intake,
    link: Sender,
    log: Mutex<LogThrottle>,
    long_names: AtomicU64,
}

impl RefusedSamples {
    /// The refusals of the database behind the link or consumer `name`.
    pub(crate) fn new(name: &str, intake: Intake) -> Self {
        let link = Sender { input: Input::Link, peer: name.into() };
        Self { intake, link, log: Mutex::default(), long_names: AtomicU64::default() }
    }

    /// Counts a line whose name is too long for Graphite's files. It is no certain loss, because other receivers store it.
    pub(crate) fn has_long_name(&self, line: &[u8]) {
        let dead_letters = self.intake.dead_letters(&self.link, &mut refused(line, Reason::NameTooLong));
        let seen = self.long_names.fetch_add(1, Ordering::Relaxed);
        if seen < LONG_NAMES_KEPT || seen.is_power_of_two() {
            self.intake.keep_soon(dead_letters);
        }
    }
}

fn refused(line: &[u8], reason: Reason) -> Checked {
    let mut checked = Checked::default();
    checked.refuse(reason, line);
    checked
}

impl Refusals for RefusedSamples {
    fn refused(&self, line: &str, fault: SampleFault, text: &str) {
        let reason = match fault {
            SampleFault::OutOfOrder => Reason::OutOfOrder,
            SampleFault::TooOld => Reason::TooOld,
            SampleFault::Duplicate => Reason::Duplicate,
            SampleFault::InFuture => Reason::InFuture,
            SampleFault::Other => Reason::Database,
        };
        self.intake.refuse_accepted(&self.link, &mut refused(line.as_bytes(), reason));
        if self.log.lock().failed(Instant::now(), reason.as_str()).is_some() {
            tracing::warn!(
                link = &*self.link.peer,
                reason = reason.as_str(),
                line,
                answer = text,
                "the database refuses metrics, such as this one; `packetboat spool dead-letters` shows more"
            );
        }
    }
}
