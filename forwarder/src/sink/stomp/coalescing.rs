//! Combines consecutive batches into one SEND, because brokers have a per-message cost and larger columnar messages
//! compress better. Does no I/O, and never waits for more batches.

use topology::model::LinkEncoding;

use crate::batch::{Batch, Lease, MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES};

/// A SEND to which more batches may be added.
pub(super) struct CoalescingSend {
    /// Contains the parts of all `leases`.
    pub(super) batch: Batch,
    pub(super) leases: Vec<Lease>,
    pub(super) encoding: LinkEncoding,
    max_raw_bytes: usize,
}

impl CoalescingSend {
    /// Starts a SEND that has at most the size of a full batch.
    pub(super) fn new(lease: Lease, encoding: LinkEncoding) -> Self {
        Self {
            batch: lease.batch().clone(),
            leases: vec![lease],
            encoding,
            max_raw_bytes: MAX_BATCH_RAW_BYTES,
        }
    }

    /// Starts a columnar SEND of up to `max_raw_bytes`, within the limits of the format.
    pub(super) fn columnar(lease: Lease, max_raw_bytes: usize) -> Self {
        Self {
            max_raw_bytes: max_raw_bytes.clamp(MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES),
            ..Self::new(lease, LinkEncoding::Columnar)
        }
    }

    /// Adds the parts of `batch` if they fit. The caller then adds its lease.
    pub(super) fn try_merge(&mut self, batch: &Batch) -> bool {
        if self.encoding == LinkEncoding::Columnar {
            self.batch.try_merge_up_to(batch, self.max_raw_bytes)
        } else {
            self.batch.try_merge(batch)
        }
    }

    /// Splits a SEND of several leases into two. Each half keeps the time range of the whole.
    pub(super) fn split_in_half(mut self) -> [Self; 2] {
        let leases = self.leases.split_off(self.leases.len() / 2);
        let kept_parts = self.leases.iter().map(|lease| lease.batch().parts.len()).sum();
        let parts = self.batch.parts.split_off(kept_parts);

        let batch = Batch { parts, ..self.batch.clone() };
        let second_half = Self { batch, leases, ..self };
        [self, second_half]
    }

    /// Whether it is more than half full, and another full batch would not fit.
    pub(super) fn is_full(&self) -> bool {
        let raw_bytes = self.batch.raw_bytes();
        raw_bytes > self.max_raw_bytes / 2 && raw_bytes + MAX_BATCH_RAW_BYTES > self.max_raw_bytes
    }
}
