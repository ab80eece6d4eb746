//! Counts and logs the metrics that a database rejects or cannot store.

use std::sync::atomic::{AtomicU64, Ordering};

use forwarder::LogThrottle;
use forwarder::sink::prometheus::{SampleRejectionObserver, SampleRejectionReason};
use line::{InputKind, LineSenderIdentity, RejectionReason, ValidatedLines};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ingest::intake::Intake;

/// After this many overlong names, dead letters are sampled at an exponentially decreasing rate, so that they do not
/// take spool space from the backlog.
const LONG_NAME_SAMPLING_THRESHOLD: u64 = 8;

/// Tracks rejections by one link's database.
pub(crate) struct DatabaseRejectionTracker {
    intake: Intake,
    link: LineSenderIdentity,
    log_throttle: Mutex<LogThrottle>,
    long_name_count: AtomicU64,
}

impl DatabaseRejectionTracker {
    /// Creates a tracker for the link or consumer `name`.
    pub(crate) fn new(name: &str, intake: Intake) -> Self {
        let link = LineSenderIdentity { input: InputKind::Link, peer: name.into() };
        Self {
            intake,
            link,
            log_throttle: Mutex::default(),
            long_name_count: AtomicU64::default(),
        }
    }

    /// Counts a line whose name is too long for a whisper file name. It is not necessarily lost, because other
    /// receivers can store it.
    pub(crate) fn record_long_name(&self, line: &[u8]) {
        let mut lines = ValidatedLines::default();
        lines.reject(RejectionReason::NameTooLong, line);
        let dead_letters = self.intake.count_and_take_dead_letters(&self.link, &mut lines);

        let previous_count = self.long_name_count.fetch_add(1, Ordering::Relaxed);
        if previous_count < LONG_NAME_SAMPLING_THRESHOLD || previous_count.is_power_of_two() {
            self.intake.store_dead_letters_in_background(dead_letters);
        }
    }
}

impl SampleRejectionObserver for DatabaseRejectionTracker {
    fn on_samples_rejected(&self, samples: u64, error: SampleRejectionReason, response: &str) {
        let reason = match error {
            SampleRejectionReason::OutOfOrder => Some(RejectionReason::OutOfOrder),
            SampleRejectionReason::TooOld => Some(RejectionReason::TooOld),
            SampleRejectionReason::Duplicate => Some(RejectionReason::Duplicate),
            SampleRejectionReason::InFuture => Some(RejectionReason::InFuture),
            SampleRejectionReason::Labels => Some(RejectionReason::Database),
            _ => None,
        };
        if let Some(reason) = reason {
            self.intake
                .metrics()
                .record_rejected_lines(InputKind::Link, reason, samples);
        }

        let should_log = self
            .log_throttle
            .lock()
            .record_failure(Instant::now(), error.name())
            .is_some();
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
pub struct NoopRejectionObserver;

impl SampleRejectionObserver for NoopRejectionObserver {
    fn on_samples_rejected(&self, _: u64, _: SampleRejectionReason, _: &str) {}
}
