//! Counts rejected lines, and stores them as dead letters.

use std::sync::Arc;

use access::clients::client_errors::UpstreamQueue;
use line::{LineSenderIdentity, RejectionReason, ValidatedLines};
use spool::{CommitError, DropReason, NewDeadLetter, RawBatch, SealedBatch, SharedCommitResult};
use tokio::time::Instant;

use super::{CommitWaiter, Intake, UNROUTED_LINK_SET};

impl Intake {
    /// Counts the rejected lines, and returns the dead letters to store.
    pub(crate) fn count_and_take_dead_letters(
        &self,
        from: &LineSenderIdentity,
        lines: &mut ValidatedLines,
    ) -> Vec<NewDeadLetter> {
        self.0.client_errors.on_lines_rejected(from, lines);
        self.take_dead_letters(from, lines)
    }

    /// Like [`Self::count_and_take_dead_letters`], for a `message` from `queue`. The dead letters name the message, and
    /// the status names the queue.
    pub(crate) fn count_and_take_queue_dead_letters(
        &self,
        queue: &UpstreamQueue,
        message: &LineSenderIdentity,
        lines: &mut ValidatedLines,
        can_store: bool,
    ) -> Vec<NewDeadLetter> {
        if let Some(last) = lines.rejected.last() {
            let reason = last.reason.as_str();
            let hint = line::rejection_hint(reason, &last.line);
            self.0
                .client_errors
                .on_queue_rejection(queue, lines.rejected_count(), reason, hint);
        }

        if !can_store {
            lines.truncate_rejected(0);
        }
        self.take_dead_letters(message, lines)
    }

    fn take_dead_letters(&self, from: &LineSenderIdentity, lines: &mut ValidatedLines) -> Vec<NewDeadLetter> {
        self.count_rejections(from, lines);

        let now = self.0.clock.now();
        self.0
            .dead_letter_limit
            .lock()
            .trim_to_limit(from, now.seconds(), lines);

        lines
            .rejected
            .drain(..)
            .map(|rejection| NewDeadLetter {
                rejected_at: now,
                sender: from.clone(),
                reason: rejection.reason.as_str().into(),
                line: rejection.line,
            })
            .collect()
    }

    /// Reports the rejected lines in the self-metrics.
    fn count_rejections(&self, from: &LineSenderIdentity, lines: &ValidatedLines) {
        for rejection in &lines.rejected {
            self.0.metrics.record_rejected_lines(from.input, rejection.reason, 1);
        }
        for (&reason, &count) in RejectionReason::ALL.iter().zip(&lines.unlisted_rejection_counts) {
            if count > 0 {
                self.0
                    .metrics
                    .record_rejected_lines(from.input, reason, u64::from(count));
            }
        }
    }

    /// Counts the rejected `lines`, of which `invalidated_count` were made invalid by a rule. Returns their dead
    /// letters as a batch.
    pub(super) fn count_and_seal_dead_letters(
        &self,
        from: &LineSenderIdentity,
        invalidated_count: u64,
        lines: &mut ValidatedLines,
    ) -> Option<SealedBatch> {
        let dead_letters = self.count_and_take_dead_letters(from, lines);
        self.record_invalidated_lines_as_lost(invalidated_count, lines);
        if dead_letters.is_empty() {
            return None;
        }

        let batch = RawBatch { dead_letters, ..RawBatch::default() };
        Some(batch.seal(UNROUTED_LINK_SET))
    }

    /// Stores dead letters, even if some queues are at their limit. Waits for free space if the disk is full.
    pub(crate) async fn store_dead_letters(
        &self,
        dead_letters: Vec<NewDeadLetter>,
    ) -> Result<(), CommitError> {
        loop {
            self.0.spool.wait_for_any_capacity().await;

            let commit = self.add_dead_letters_to_batch(dead_letters.clone());
            match CommitWaiter::new(vec![commit]).expedite_and_wait().await {
                Err(CommitError::Full) => {
                    tracing::debug!(lines = dead_letters.len(), "no space for dead letters, retrying");
                }
                result => return result,
            }
        }
    }

    /// Counts up to `invalidated_count` lines as lost: they were valid as sent, but a rule made them invalid and they
    /// exceeded the dead letter limit. Call this after [`Intake::count_and_take_dead_letters`], which leaves their
    /// count in `lines`.
    pub(crate) fn record_invalidated_lines_as_lost(&self, invalidated_count: u64, lines: &ValidatedLines) {
        let lost_lines = invalidated_count.min(lines.rejected_count());
        if lost_lines > 0 {
            self.record_loss(DropReason::Refused, u32::try_from(lost_lines).unwrap_or(u32::MAX));
        }
    }

    /// Stores dead letters without waiting for free space or for their commit.
    pub(crate) fn store_dead_letters_in_background(&self, dead_letters: Vec<NewDeadLetter>) {
        if !dead_letters.is_empty() {
            self.add_dead_letters_to_batch(dead_letters);
        }
    }

    /// Adds dead letters to an open batch. They belong to no link, so they need not wait for a reload.
    fn add_dead_letters_to_batch(&self, dead_letters: Vec<NewDeadLetter>) -> Arc<SharedCommitResult> {
        self.0.routes.borrow().shared_batches[UNROUTED_LINK_SET]
            .add_dead_letters(dead_letters, Instant::now())
    }
}
