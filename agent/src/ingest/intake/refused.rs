//! Counts rejected lines, and stores them as dead letters.

use std::sync::Arc;

use line::{Checked, Reason, Refused, Sender};
use spool::{Commit, CommitError, DropReason, NewDeadLetter, RawBatch, Sealed};
use tokio::time::Instant;

use super::{Intake, PendingCommit};

impl Intake {
    /// Counts the rejected lines, and returns the dead letters to store.
    pub fn dead_letters(&self, from: &Sender, checked: &mut Checked) -> Vec<NewDeadLetter> {
        if let Some(last) = checked.refused.last() {
            self.0.troubled_clients.lines_refused(from, checked.refused_count(), last);
        }
        for refused in &checked.refused {
            self.0.metrics.rejected(from.input, refused.reason, 1);
        }
        let counted = Reason::ALL.iter().copied().zip(&checked.refused_only_counted);
        for (reason, &lines) in counted.filter(|(_, lines)| **lines > 0) {
            self.0.metrics.rejected(from.input, reason, u64::from(lines));
        }
        let at = self.0.clock.now();
        self.0.dead_letter_limit.lock().limit(from, at.seconds(), checked);
        let dead_letter = |refused: Refused| NewDeadLetter {
            at,
            from: from.clone(),
            reason: refused.reason.as_str().into(),
            line: refused.line,
        };
        checked.refused.drain(..).map(dead_letter).collect()
    }

    /// Counts the rejected lines in `checked`, of which `broken` were made invalid by a rule. Returns their dead
    /// letters as a batch.
    pub(super) fn seal_refused(&self, from: &Sender, broken: u64, checked: &mut Checked) -> Option<Sealed> {
        let dead_letters = self.dead_letters(from, checked);
        self.lose_broken(broken, checked);
        (!dead_letters.is_empty()).then(|| RawBatch { dead_letters, ..RawBatch::default() }.seal(0))
    }

    /// Stores dead letters, even if some queues are at their limit. Waits for free space if the disk is full.
    pub async fn keep(&self, dead_letters: Vec<NewDeadLetter>) -> Result<(), CommitError> {
        loop {
            self.0.spool.any_room().await;
            match PendingCommit::of(vec![self.refuse(dead_letters.clone())]).committed().await {
                Err(CommitError::Full) => {}
                settled => return settled,
            }
        }
    }

    /// Counts up to `broken` lines as lost: they were valid as sent, but a rule made them invalid and they exceeded the
    /// dead letter limit. Call this after [`Intake::dead_letters`], which leaves their count in `checked`.
    pub(crate) fn lose_broken(&self, broken: u64, checked: &Checked) {
        if let lost @ 1.. = broken.min(checked.refused_count()) {
            self.lose(DropReason::Refused, u32::try_from(lost).unwrap_or(u32::MAX));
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
