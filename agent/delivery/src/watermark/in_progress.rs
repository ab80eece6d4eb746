//! Tracks the broker messages that this node has received and not finished. They are not lost, however long a slow
//! database takes. Replies report them to their sender, and `/marks.json` reports them to competing consumers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forwarder::wire::SendSeq;
use parking_lot::Mutex;
use spool::SeqRangeSet;

use super::WatermarkTracker;

/// The number of copies of each message from one sender.
type InProgressCountsBySeq = Arc<Mutex<BTreeMap<SendSeq, usize>>>;

/// The messages in progress, by sender.
#[derive(Debug, Default)]
pub(super) struct InProgressMessages(HashMap<String, InProgressCountsBySeq>);

/// Keeps one message in progress until it is dropped.
pub(crate) struct MessageInProgressGuard {
    messages: InProgressCountsBySeq,
    send_seq: SendSeq,
}

impl InProgressMessages {
    fn track(&mut self, sender: &str, send_seq: SendSeq) -> MessageInProgressGuard {
        let messages = self.0.entry(sender.to_owned()).or_default();
        *messages.lock().entry(send_seq).or_default() += 1;
        MessageInProgressGuard { messages: Arc::clone(messages), send_seq }
    }

    pub(super) fn send_seqs(&self, sender: &str) -> SeqRangeSet {
        match self.0.get(sender) {
            Some(messages) => messages.lock().keys().copied().collect(),
            None => SeqRangeSet::default(),
        }
    }
}

impl Drop for MessageInProgressGuard {
    fn drop(&mut self) {
        let mut messages = self.messages.lock();
        let copies = messages.remove(&self.send_seq).unwrap_or(0);
        if copies > 1 {
            messages.insert(self.send_seq, copies - 1);
        }
    }
}

impl WatermarkTracker {
    /// Records that this node is working on a message from `sender`.
    pub(crate) fn mark_in_progress(&self, sender: &str, send_seq: SendSeq) -> MessageInProgressGuard {
        self.0.lock().in_progress.track(sender, send_seq)
    }

    /// The messages from `sender` that this node is working on.
    pub(crate) fn in_progress_seqs(&self, sender: &str) -> SeqRangeSet {
        self.0.lock().in_progress.send_seqs(sender)
    }
}
