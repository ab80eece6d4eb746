//! Tracks the broker messages that this node has received and not finished. They are not lost, however long a slow
//! database takes. Replies report them to their sender, and `/marks.json` reports them to competing consumers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forwarder::wire::SendSeq;
use parking_lot::Mutex;
use spool::NumberSet;

/// The number of copies of each message from one sender.
type Messages = Arc<Mutex<BTreeMap<SendSeq, usize>>>;

/// The messages in progress, by sender.
#[derive(Debug, Default)]
pub(super) struct InProgress(HashMap<String, Messages>);

/// Keeps one message in progress until it is dropped.
pub(crate) struct InProgressGuard(Messages, SendSeq);

impl InProgress {
    pub(super) fn begin(&mut self, sender: &str, send_seq: SendSeq) -> InProgressGuard {
        let messages = self.0.entry(sender.to_owned()).or_default();
        *messages.lock().entry(send_seq).or_default() += 1;
        InProgressGuard(Arc::clone(messages), send_seq)
    }

    pub(super) fn of(&self, sender: &str) -> NumberSet {
        self.0.get(sender).map(|messages| messages.lock().keys().copied().collect()).unwrap_or_default()
    }
}

impl Drop for InProgressGuard {
    fn drop(&mut self) {
        let mut messages = self.0.lock();
        if let Some(copies @ 2..) = messages.remove(&self.1) {
            messages.insert(self.1, copies - 1);
        }
    }
}
