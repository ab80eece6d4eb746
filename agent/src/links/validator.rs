//! Validates the lines in the messages of a subscription, and stores what cannot be forwarded.

use std::sync::Arc;

use bytes::Bytes;
use forwarder::source::subscription::{BadLines, InspectError, Inspected, LineValidator};
use forwarder::{Batch, Clock, remote_write};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use line::{Checked, Input, Sender};
use spool::{DropReason, NewDeadLetter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::ingest::intake::Intake;

/// The maximum number of messages with invalid lines that may wait for free disk space. The upstream limits
/// unacknowledged messages, so more would block the valid lines. Beyond this limit, invalid lines are only counted.
const WAITING_MAX: usize = 256;

/// Validates lines, and stores rejected lines as dead letters. In a collecting agent it skips batches from nodes,
/// because [`Intake::accept_peer_batch`] validates them.
pub(crate) struct IntakeLineValidator {
    intake: Intake,
    input: Input,
    clock: Clock,
    /// One permit for each message whose dead letters are being written.
    waiting: Arc<Semaphore>,
    /// The agent or the broker that sends the messages.
    upstream: String,
}

impl IntakeLineValidator {
    /// Creates a validator for messages from the node `upstream_name`. It stores dead letters through `intake`, and
    /// attributes them to `input`.
    pub(crate) fn new(upstream_name: &str, intake: Intake, input: Input, clock: Clock) -> Self {
        let write_permits = Arc::new(Semaphore::new(WAITING_MAX));
        Self { intake, input, clock, waiting: write_permits, upstream: upstream_name.to_owned() }
    }

    fn from(&self, sender: &str) -> Sender {
        Sender { input: self.input, peer: sender.into() }
    }

    /// Counts the rejected lines, and stores as many as the limits allow.
    fn keep_refused(&self, sender: &str, lines: &mut Checked) -> Option<BadLines> {
        let are_all_valid = lines.line_count() == u64::from(lines.count());
        if are_all_valid {
            return None;
        }

        let permit = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if permit.is_none() && self.intake.full().all() {
            // Too many messages already wait for disk space, so these lines are only counted.
            lines.keep_refused(0);
        }

        let dead_letters = self.intake.dead_letters(&self.from(sender), lines);
        if dead_letters.is_empty() {
            return None;
        }
        Some(self.keep(dead_letters, permit))
    }

    /// Prepares the write of `dead_letters`, which holds `permit` until it completes.
    fn keep(&self, dead_letters: Vec<NewDeadLetter>, permit: Option<OwnedSemaphorePermit>) -> BadLines {
        let intake = self.intake.clone();
        let bytes = dead_letters.iter().map(|dead_letter| dead_letter.line.len()).sum();

        let write = async move {
            let _permit = permit;
            intake.keep(dead_letters).await.map_err(|error| InspectError(error.to_string()))
        };
        BadLines { bytes, saved: write.boxed() }
    }

    /// Validates a remote write request. Returns `None` if `body` cannot be parsed as one.
    fn validate_remote_write(&self, body: &[u8], sender: &str) -> Option<Inspected> {
        let (chunks, mut stats) = self.intake.sort(body).ok()?;

        let dead_letters = self.keep_refused(sender, &mut stats.refused);
        self.intake.lose_broken(stats.broken, &stats.refused);

        let request = remote_write::join(chunks.into_iter().map(|chunk| chunk.piece));
        Some(Inspected { lines: request.into(), bad_lines: dead_letters })
    }

    fn validate_plaintext(&self, body: &[u8], sender: &str, is_from_node: bool) -> Inspected {
        // Most bodies pass unchanged except for a trailing LF. The exact capacity matters, because a consumer buffers
        // thousands of bodies.
        let mut output = Checked::with_capacity(body.len() + 1);
        if is_from_node {
            line::check_accepted(body, self.clock.now_seconds(), &mut output);
        } else {
            line::check(body, self.clock.now_seconds(), &mut output);
        }

        // A consumer's lines bypass the intake, so the rules are applied here.
        let broken_lines =
            if self.sink_validates_batches() { 0 } else { self.intake.rules().apply(&mut output) };
        let mut valid_lines = std::mem::take(&mut output.lines);
        valid_lines.shrink_to_fit();

        let dead_letters = self.keep_refused(sender, &mut output);
        self.intake.lose_broken(broken_lines, &output);
        Inspected { lines: Bytes::from(valid_lines), bad_lines: dead_letters }
    }
}

impl LineValidator for IntakeLineValidator {
    fn validate(&self, body: &[u8], sender: &str, is_from_node: bool) -> Inspected {
        if is_from_node && let Some(request) = self.validate_remote_write(body, sender) {
            return request;
        }
        self.validate_plaintext(body, sender, is_from_node)
    }

    fn sink_validates_batches(&self) -> bool {
        self.input == Input::Collect
    }

    fn store_for_retry(&self, batch: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
        let intake = self.intake.clone();
        let batch = batch.clone();
        let upstream_name = self.upstream.clone();

        let write = async move {
            intake
                .keep_for_later(&batch, &upstream_name)
                .await
                .map_err(|error| InspectError(error.to_string()))
        };
        Some(write.boxed())
    }

    fn store_dead_letter(&self, body: &[u8], reason: &str, sender: &str) -> BadLines {
        let permit = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if permit.is_none() && self.intake.full().all() {
            let lines = body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).count();
            self.intake.lose(DropReason::Refused, u32::try_from(lines).unwrap_or(u32::MAX));
            return BadLines { bytes: 0, saved: async { Ok(()) }.boxed() };
        }

        let dead_letter = NewDeadLetter {
            at: self.clock.now(),
            from: self.from(sender),
            reason: reason.to_owned().into(),
            line: body.to_vec(),
        };
        self.keep(vec![dead_letter], permit)
    }
}
