//! A [`Lease`] is a batch that a source has handed to a link. A [`Receipt`] is the next hop's
//! confirmation that it has the batch.
//!
//! Neither can be cloned, and [`crate::Source::confirm`] consumes both, so code that deletes an unsent
//! batch does not compile. A lease lives in memory only. Dropping it releases the batch. After a crash
//! the batch is still in the source.

use std::fmt;
use std::sync::Arc;

use super::Epoch;
use crate::batch::{Batch, BatchEncoding};
use crate::remote_write::LineConversionOmissions;

/// A send sequence number, which identifies one SEND to a broker. A resent batch gets a new number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendSeq {
    /// Chosen at random whenever a link starts.
    pub run: Epoch,
    /// The position in the run, starting at 1.
    pub number: u64,
}

/// Identifies a lease to its source, and the leased batch to a link. See [`crate::Source`] for how long a batch keeps
/// its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseKey(pub u64);

/// Receives dropped leases. It must not block, because `drop` calls it.
pub trait LeaseOwner: Send + Sync {
    /// The lease with `key` was dropped without a response from the next hop.
    fn release(&self, key: LeaseKey);
}

/// A batch that is leased to a link. Dropping the lease releases the batch.
pub struct Lease {
    key: LeaseKey,
    batch: Batch,
    /// The remote write data that was omitted because the next hop accepts only lines.
    pub omitted: LineConversionOmissions,
    /// Whether the batch was set aside before, so that the next hop is likely to reject it again.
    pub is_retry: bool,
    /// Whether more of a backlog is waiting in the source, so that a sink can expect further batches.
    pub has_backlog_behind: bool,
    owner: Option<Arc<dyn LeaseOwner>>,
}

impl Lease {
    /// Leases `batch`. `owner` is notified if the lease is dropped.
    pub fn new(key: LeaseKey, batch: Batch, owner: Arc<dyn LeaseOwner>) -> Self {
        Self {
            key,
            batch,
            omitted: LineConversionOmissions::default(),
            is_retry: false,
            has_backlog_behind: false,
            owner: Some(owner),
        }
    }

    /// The leased batch.
    pub fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Frees the cached decoded lines once the batch is sent. They are not needed while the receipt is outstanding.
    pub(crate) fn drop_plain_content(&mut self) {
        self.batch.drop_plain_content();
    }

    /// Reduces the leased batch to `content`, because the next hop has accepted the rest.
    pub(crate) fn reduce_to(&mut self, content: Vec<u8>) {
        self.batch.replace_content(content, false);
    }

    /// Turns the lease into a probe without metrics.
    pub(crate) fn replace_with_empty_line(&mut self) {
        self.batch.replace_content(b"\n".to_vec(), false);
        self.batch.parts[0].lines = 0;
    }

    /// Converts a request chunk to lines, preserving its metric count. A request chunk that cannot be decoded is left
    /// unchanged.
    pub(crate) fn convert_to_lines(&mut self) {
        if self.batch.encoding != BatchEncoding::Request {
            return;
        }

        let mut lines = Vec::new();
        let Ok(omissions) = self.batch.append_lines(&mut lines) else {
            return;
        };

        let metric_count = self.batch.parts[0].lines;
        self.batch.replace_content(lines, false);
        self.batch.parts[0].lines = metric_count;
        self.omitted = omissions;
    }

    /// The key that identifies the lease to its source.
    pub fn key(&self) -> LeaseKey {
        self.key
    }

    /// Ends the lease without releasing the batch. Only sources call this, when they confirm a batch, set it aside or
    /// put it in retry backoff.
    pub fn end_without_release(mut self) -> LeaseKey {
        self.owner = None;
        self.key
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            owner.release(self.key);
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.key)
            .field("lines", &self.batch.line_count())
            .finish()
    }
}

/// The next hop's confirmation that it has the batch of one lease. Only the sinks
/// of this crate create receipts.
#[derive(Debug)]
pub struct Receipt {
    key: LeaseKey,
    /// The send sequence number under which a broker confirmed the batch.
    pub send_seq: Option<SendSeq>,
}

impl Receipt {
    /// Call this only where the next hop's confirmation of exactly this lease was read.
    pub(crate) fn for_lease(lease: &Lease) -> Self {
        Self { key: lease.key(), send_seq: None }
    }

    /// The lease that this receipt confirms.
    pub fn key(&self) -> LeaseKey {
        self.key
    }
}
