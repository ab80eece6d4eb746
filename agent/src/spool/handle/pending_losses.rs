//! Counts metrics that came while there was no room, from senders that do not wait, as over UDP. The spool
//! thread writes the counts into the list of losses later. They have no transaction of their own, and a full
//! disk may have no room for one.

use std::collections::BTreeMap;

use forwarder::Period;
use parking_lot::Mutex;

use crate::spool::DropReason;

/// Metrics that the spool did not take for one reason, and that nobody sends again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::spool) struct InputLoss {
    pub(in crate::spool) reason: DropReason,
    pub(in crate::spool) lines: u64,
    /// When the first and the last of them came.
    pub(in crate::spool) came_at: Period,
}

/// Losses that are not written yet, one for each reason.
#[derive(Debug, Default)]
pub(super) struct PendingLosses(Mutex<BTreeMap<DropReason, InputLoss>>);

impl PendingLosses {
    pub(super) fn add(&self, loss: InputLoss) {
        if loss.lines == 0 {
            return;
        }
        let mut losses = self.0.lock();
        let all = losses.entry(loss.reason).or_insert(InputLoss { lines: 0, ..loss });
        all.lines += loss.lines;
        all.came_at = all.came_at.join(loss.came_at);
    }

    pub(super) fn take(&self) -> Vec<InputLoss> {
        std::mem::take(&mut *self.0.lock()).into_values().collect()
    }
}
