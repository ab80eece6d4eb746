//! Counts rejected lines, and stores them as dead letters.

use std::sync::Arc;

use line::{Checked, Reason, Sender};
use spool::{Commit, CommitError, DropReason, NewDeadLetter, RawBatch, Sealed};
use tokio::time::Instant;

use super::{Intake, PendingCommit};

impl Intake {
    /// Counts the rejected lines, and returns the dead letters to store.
    pub fn dead_letters(&self, from: &Sender, lines: &mut Checked) -> Vec<NewDeadLetter> {
        self.count_rejections(from, lines);

        let now = self.0.clock.now();
        self.0.dead_letter_limit.lock().limit(from, now.seconds(), lines);

        lines
            .refused
            .drain(..)
            .map(|rejection| NewDeadLetter {
                at: now,
                from: from.clone(),
                reason: rejection.reason.as_str().into(),
                line: rejection.line,
            })
            .collect()
    }

    /// Reports the rejected lines in the status and in the self-metrics.
    fn count_rejections(&self, from: &Sender, lines: &Checked) {
        if let Some(last) = lines.refused.last() {
            self.0.troubled_clients.lines_refused(from, lines.refused_count(), last);
        }

        for rejection in &lines.refused {
            self.0.metrics.rejected(from.input, rejection.reason, 1);
        }
        for (&reason, &count) in Reason::ALL.iter().zip(&lines.refused_only_counted) {
            if count > 0 {
                self.0.metrics.rejected(from.input, reason, u64::from(count));
            }
        }
    }

    /// Counts the rejected `lines`, of which `invalidated_count` were made invalid by a rule. Returns their dead
    /// letters as a batch.
    pub(super) fn seal_refused(
        &self,
        from: &Sender,
        invalidated_count: u64,
        lines: &mut Checked,
    ) -> Option<Sealed> {
        let dead_letters = self.dead_letters(from, lines);
        self.lose_broken(invalidated_count, lines);
        if dead_letters.is_empty() {
            return None;
        }

        let batch = RawBatch { dead_letters, ..RawBatch::default() };
        Some(batch.seal(0))
    }

    /// Stores dead letters, even if some queues are at their limit. Waits for free space if the disk is full.
    pub async fn keep(&self, dead_letters: Vec<NewDeadLetter>) -> Result<(), CommitError> {
        loop {
            self.0.spool.any_room().await;

            let commit = self.refuse(dead_letters.clone());
            match PendingCommit::of(vec![commit]).committed().await {
                Err(CommitError::Full) => {
                    tracing::debug!(lines = dead_letters.len(), "no space for dead letters, retrying");
                }
                result => return result,
            }
        }
    }

    /// Counts up to `invalidated_count` lines as lost: they were valid as sent, but a rule made them invalid and they
    /// exceeded the dead letter limit. Call this after [`Intake::dead_letters`], which leaves their count in `lines`.
    pub(crate) fn lose_broken(&self, invalidated_count: u64, lines: &Checked) {
        let lost_lines = invalidated_count.min(lines.refused_count());
        if lost_lines > 0 {
            self.lose(DropReason::Refused, u32::try_from(lost_lines).unwrap_or(u32::MAX));
        }
    }

    /// Stores dead letters without waiting for free space or for their commit.
    pub(crate) fn keep_soon(&self, dead_letters: Vec<NewDeadLetter>) {
        if !dead_letters.is_empty() {
            self.refuse(dead_letters);
        }
    }

    /// Adds dead letters to an open batch. They belong to no link, so they need not wait for a reload.
    fn refuse(&self, dead_letters: Vec<NewDeadLetter>) -> Arc<Commit> {
        self.0.routes.borrow().shared_batches[0].refuse(dead_letters, Instant::now())
    }
}
