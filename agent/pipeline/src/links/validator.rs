//! Validates the lines in the messages of a subscription, and stores what cannot be forwarded.

use std::sync::Arc;

use access::clients::client_errors::{ForbiddenSender, SenderRejectionReason, UpstreamQueue};
use bytes::Bytes;
use forwarder::source::subscription::BodySource;
use forwarder::source::subscription::{DeadLetterWrite, DeadLetterWriteError, LineValidator, ValidatedBody};
use forwarder::{Batch, Clock, remote_write};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use line::{InputKind, LineSenderIdentity, RejectionReason, ValidatedLines};
use spool::{DropReason, NewDeadLetter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::ingest::intake::Intake;

/// The maximum number of messages with invalid lines that may wait for free disk space. The upstream limits
/// unacknowledged messages, so more would block the valid lines. Beyond this limit, invalid lines are only counted.
const MAX_PENDING_DEAD_LETTER_WRITES: usize = 256;
/// The reason that the status shows for a message that is rejected as a whole. Its dead letter has the details.
const WHOLE_MESSAGE_REASON: &str = "unusable_message";
/// The reason in the dead letter of a message that has the wrong login, and that its agent keeps until it is accepted.
const RESENT_MESSAGE_REASON: &str = "wrong_login";

/// Validates lines, and stores rejected lines as dead letters. In a collecting agent it skips batches from nodes,
/// because [`Intake::accept_peer_batch`] validates them.
pub(crate) struct IntakeLineValidator {
    intake: Intake,
    input: InputKind,
    clock: Clock,
    /// One permit for each message whose dead letters are being written.
    write_permits: Arc<Semaphore>,
    queue: UpstreamQueue,
}

impl IntakeLineValidator {
    /// Creates a validator for messages from `queue` at `upstream_name`. It stores dead letters through `intake`, and
    /// attributes them to `input`.
    pub(crate) fn new(
        upstream_name: &str,
        queue: &str,
        intake: Intake,
        input: InputKind,
        clock: Clock,
    ) -> Self {
        let write_permits = Arc::new(Semaphore::new(MAX_PENDING_DEAD_LETTER_WRITES));
        Self {
            intake,
            input,
            clock,
            write_permits,
            queue: UpstreamQueue { name: queue.to_owned(), node: upstream_name.to_owned() },
        }
    }

    fn dead_letter_sender(&self, sender: &str) -> LineSenderIdentity {
        LineSenderIdentity { input: self.input, peer: sender.into() }
    }

    /// Counts the rejected lines, and stores as many as the limits allow.
    fn store_rejected_lines(&self, sender: &str, lines: &mut ValidatedLines) -> Option<DeadLetterWrite> {
        let are_all_valid = lines.total_line_count() == u64::from(lines.valid_count());
        if are_all_valid {
            return None;
        }

        let permit = Arc::clone(&self.write_permits).try_acquire_owned().ok();
        // If too many messages already wait for disk space, the lines are only counted.
        let can_store = permit.is_some() || !self.intake.full_queues().are_all_full();

        let dead_letters = self.intake.count_and_take_queue_dead_letters(
            &self.queue,
            &self.dead_letter_sender(sender),
            lines,
            can_store,
        );
        if dead_letters.is_empty() {
            return None;
        }
        Some(self.prepare_dead_letter_write(dead_letters, permit))
    }

    /// Reports that `login` was not allowed to send `lines`, and stores them as one dead letter. They are not
    /// rate-limited, because they may be valid metrics that a mistake in the topology has rejected.
    pub(super) fn store_forbidden_lines(
        &self,
        login: &str,
        reason: SenderRejectionReason,
        description: &str,
        mut lines: Vec<u8>,
        will_be_resent: bool,
    ) -> Option<DeadLetterWrite> {
        let line_count = count_lines(&lines);
        self.intake
            .client_errors()
            .on_sender_rejection(&self.queue, login, line_count, reason, description);
        self.intake
            .metrics()
            .record_rejected_lines(self.input, RejectionReason::NotAllowed, line_count);

        let is_disk_full = self.intake.full_queues().are_all_full();
        if line_count == 0 || (will_be_resent && is_disk_full) {
            return None;
        }

        let sender = ForbiddenSender { login, queue: &self.queue.name, broker: &self.queue.node }.to_string();
        let reason = if will_be_resent {
            RESENT_MESSAGE_REASON
        } else {
            RejectionReason::NotAllowed.as_str()
        };
        lines.pop_if(|byte| *byte == b'\n');
        Some(self.store_body(lines, reason, &sender))
    }

    /// Stores `body` as one dead letter, or counts it as lost if too many messages already wait for disk space.
    fn store_body(&self, body: Vec<u8>, reason: &str, sender: &str) -> DeadLetterWrite {
        let permit = Arc::clone(&self.write_permits).try_acquire_owned().ok();
        if permit.is_none() && self.intake.full_queues().are_all_full() {
            self.intake
                .record_loss(DropReason::Refused, u32::try_from(count_lines(&body)).unwrap_or(u32::MAX));
            return DeadLetterWrite { bytes: 0, write: async { Ok(()) }.boxed() };
        }

        let dead_letter = NewDeadLetter {
            rejected_at: self.clock.now(),
            sender: self.dead_letter_sender(sender),
            reason: reason.to_owned().into(),
            line: body,
        };
        self.prepare_dead_letter_write(vec![dead_letter], permit)
    }

    /// Prepares the write of `dead_letters`, which holds `permit` until it completes.
    fn prepare_dead_letter_write(
        &self,
        dead_letters: Vec<NewDeadLetter>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> DeadLetterWrite {
        let intake = self.intake.clone();
        let bytes = dead_letters.iter().map(|dead_letter| dead_letter.line.len()).sum();

        let write = async move {
            let _permit = permit;
            intake
                .store_dead_letters(dead_letters)
                .await
                .map_err(|error| DeadLetterWriteError(error.to_string()))
        };
        DeadLetterWrite { bytes, write: write.boxed() }
    }

    /// Validates a remote write request. Returns `None` if `body` cannot be parsed as one.
    fn validate_and_filter_chunk(&self, body: &[u8], sender: &str) -> Option<ValidatedBody> {
        let (chunks, mut stats) = self.intake.apply_rules_to_chunk(body).ok()?;

        let dead_letters = self.store_rejected_lines(sender, &mut stats.rejections);
        self.intake
            .record_invalidated_lines_as_lost(stats.invalidated_count, &stats.rejections);

        let request = remote_write::join_chunks(chunks.into_iter().map(|routed_chunk| routed_chunk.chunk));
        Some(ValidatedBody { lines: request.into(), dead_letters })
    }

    fn validate_plaintext(&self, body: &[u8], sender: &str, source: BodySource) -> ValidatedBody {
        // Most bodies pass unchanged except for a trailing LF. The exact capacity matters, because a consumer buffers
        // thousands of bodies.
        let mut output = ValidatedLines::with_capacity(body.len() + 1);
        let now_seconds = self.clock.now_seconds();
        match source {
            BodySource::Node => line::validate_accepted_lines(body, now_seconds, &mut output),
            BodySource::Producer { published_at: Some(time) } => {
                line::validate_lines(body, now_seconds.min(time.seconds()), &mut output)
            }
            BodySource::Producer { published_at: None } => {
                line::validate_lines(body, now_seconds, &mut output);
                self.intake.report_repeated_timestamps(&self.queue.name, &output);
            }
        }

        // A consumer's lines bypass the intake, so the rules are applied here. It has only one queue.
        let broken_lines = if self.sink_validates_batches() {
            0
        } else {
            self.intake.rules().apply_and_count_invalidated(0, &mut output)
        };
        let mut valid_lines = std::mem::take(&mut output.text);
        valid_lines.shrink_to_fit();

        let dead_letters = self.store_rejected_lines(sender, &mut output);
        self.intake.record_invalidated_lines_as_lost(broken_lines, &output);
        ValidatedBody { lines: Bytes::from(valid_lines), dead_letters }
    }
}

impl LineValidator for IntakeLineValidator {
    fn validate(&self, body: &[u8], sender: &str, source: BodySource) -> ValidatedBody {
        if source == BodySource::Node
            && let Some(request) = self.validate_and_filter_chunk(body, sender)
        {
            return request;
        }
        self.validate_plaintext(body, sender, source)
    }

    fn sink_validates_batches(&self) -> bool {
        self.input == InputKind::Collect
    }

    fn store_for_retry(&self, batch: &Batch) -> Option<BoxFuture<'static, Result<(), DeadLetterWriteError>>> {
        let intake = self.intake.clone();
        let batch = batch.clone();
        let upstream_name = self.queue.node.clone();

        let write = async move {
            intake
                .spool_for_retry(&batch, &upstream_name)
                .await
                .map_err(|error| DeadLetterWriteError(error.to_string()))
        };
        Some(write.boxed())
    }

    fn store_dead_letter(&self, body: &[u8], reason: &str, sender: &str) -> DeadLetterWrite {
        self.intake
            .client_errors()
            .on_queue_rejection(&self.queue, 1, WHOLE_MESSAGE_REASON, None);
        self.store_body(body.to_vec(), reason, sender)
    }
}

fn count_lines(body: &[u8]) -> u64 {
    body.split(|&byte| byte == b'\n')
        .filter(|line| !line.is_empty())
        .count() as u64
}
