//! Holds batches back so that they share a request. Does no I/O.
//!
//! Each request costs an HTTP exchange and an fsync for its acknowledgement, however few samples it has. A link therefore
//! passes its batches on at most once per [`FLUSH_INTERVAL`], unless many have piled up. A batch after a pause does not wait.

use std::time::Duration;

use tokio::time::Instant;

use crate::batch::Lease;

/// The same as vmagent's default.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Only batches that this node has accepted itself linger. Others may come from a queue with several readers, and another
/// reader's later samples of a series would overtake them.
pub(super) fn may_linger(lease: &Lease) -> bool {
    lease
        .batch()
        .origin
        .as_ref()
        .is_some_and(|origin| origin.hops.is_empty())
}

/// The batches that are waiting for the next flush.
#[derive(Default)]
pub(super) struct LingeringBatches {
    leases: Vec<Lease>,
    weight: usize,
    /// The earliest time for the next flush. `None` before the first one.
    next_flush_at: Option<Instant>,
}

impl LingeringBatches {
    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn add(&mut self, lease: Lease) {
        self.weight += lease.batch().weight();
        self.leases.push(lease);
    }

    /// When the batches are due. `None` if there are none.
    pub(super) fn flush_at(&self, now: Instant) -> Option<Instant> {
        if self.leases.is_empty() {
            return None;
        }
        Some(self.next_flush_at.unwrap_or(now))
    }

    /// Removes all batches, oldest first.
    pub(super) fn flush(&mut self, now: Instant) -> Vec<Lease> {
        if !self.leases.is_empty() {
            self.next_flush_at = Some(now + FLUSH_INTERVAL);
        }
        self.weight = 0;
        std::mem::take(&mut self.leases)
    }
}
