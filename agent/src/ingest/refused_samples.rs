//! Keeps the metrics that a database refuses, or cannot store, as dead letters.

use forwarder::LogThrottle;
use forwarder::sink::prometheus::{Refusals, SampleFault};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ingest::intake::Intake;
use crate::line::{Checked, Reason};
use crate::line::{Input, Sender};

/// The refusals of the database at the end of one link.
pub(crate) struct RefusedSamples {
    intake: Intake,
    link: Sender,
    log: Mutex<LogThrottle>,
}

impl RefusedSamples {
    /// The refusals of the database behind the link or consumer `name`.
    pub(crate) fn new(name: &str, intake: Intake) -> Self {
        let link = Sender { input: Input::Link, peer: name.into() };
        Self { intake, link, log: Mutex::default() }
    }

    /// Keeps a line whose name is too long for Graphite's files. Graphite itself says nothing.
    pub(crate) fn has_long_name(&self, line: &[u8]) {
        self.keep(line, Reason::NameTooLong, None);
    }

    fn keep(&self, line: &[u8], reason: Reason, answer: Option<&str>) {
        let mut checked = Checked::default();
        checked.refuse(reason, line);
        self.intake.refuse_accepted(&self.link, &mut checked);
        if self.log.lock().failed(Instant::now(), reason.as_str()).is_some() {
            tracing::warn!(
                link = &*self.link.peer,
                reason = reason.as_str(),
                line = &*String::from_utf8_lossy(line),
                answer,
                "the database refuses metrics, such as this one; `packetboat spool dead-letters` shows more"
            );
        }
    }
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
        self.keep(line.as_bytes(), reason, Some(text));
    }
}
