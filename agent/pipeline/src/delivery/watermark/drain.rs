//! Announces a finished drain to the next hops, so that they do not suspect a loss if the agent's spool is then replaced.

use std::sync::Arc;

use tokio::sync::Notify;

use super::WatermarkTracker;

/// A broker hands each message to one consumer, and the agent is about to stop. It therefore repeats the announcement.
pub(super) const ANNOUNCEMENT_COPIES: usize = 8;

/// The progress of the announcement.
#[derive(Debug, Default)]
pub(super) struct DrainAnnouncement {
    /// Whether the agent accepts no metrics and has delivered all that it had.
    pub(super) is_drained: bool,
    is_published: bool,
    update_needed: Arc<Notify>,
}

impl WatermarkTracker {
    /// Sets whether the agent is drained. A change asks for an immediate update.
    pub fn set_drained(&self, is_drained: bool) {
        let drain = &mut self.0.lock().drain;
        if drain.is_drained != is_drained {
            drain.is_drained = is_drained;
            drain.is_published = false;
            drain.update_needed.notify_one();
        }
    }

    /// Waits until [`Self::set_drained`] has made a change.
    pub async fn wait_for_drain_change(&self) {
        let update_needed = Arc::clone(&self.0.lock().drain.update_needed);
        update_needed.notified().await;
    }

    /// Records that an update has published the change.
    pub fn mark_drain_change_published(&self) {
        self.0.lock().drain.is_published = true;
    }

    /// Whether the next hops have been told that the agent is drained.
    pub fn is_drain_announced(&self) -> bool {
        let drain = &self.0.lock().drain;
        drain.is_drained && drain.is_published
    }
}
