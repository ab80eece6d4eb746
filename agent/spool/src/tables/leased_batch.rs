//! Combines adjacent rows into one batch for sending.

use forwarder::Batch;

/// A leased batch, made up of adjacent rows.
#[derive(Debug)]
pub struct LeasedBatch {
    /// The first row. It identifies the lease.
    pub first: i64,
    /// The last row.
    pub last: i64,
    /// The batch to send.
    pub batch: Batch,
}

/// The response to one lease request. Its total [`Batch::weight`] is limited, but the first batch always fits.
pub(crate) struct LeaseReply {
    bytes_max: usize,
    bytes: usize,
    leased: Vec<LeasedBatch>,
}

impl LeaseReply {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, leased: Vec::new() }
    }

    /// Adds the batch of row `id` if it still fits. Returns whether it did.
    pub(crate) fn add(&mut self, id: i64, batch: Batch) -> bool {
        self.bytes += batch.weight();
        if self.bytes > self.bytes_max && !self.leased.is_empty() {
            return false;
        }
        // A receipt deletes a lease's whole row range, so the range must have no gap that `spool move` could fill in
        // the meantime.
        if let Some(leased) = self.leased.last_mut()
            && leased.last + 1 == id
            && leased.batch.join(&batch)
        {
            leased.last = id;
        } else {
            self.leased.push(LeasedBatch { first: id, last: id, batch });
        }
        true
    }

    pub(crate) fn into_leased(self) -> Vec<LeasedBatch> {
        self.leased
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forwarder::batch::BATCH_PARTS_MAX;
    use forwarder::{Encoding, Epoch, Label, Part};

    use super::*;

    /// The batch of row `seq`.
    fn batch(seq: u64, raw_bytes: u32) -> Batch {
        let label = Label::new("us", Epoch([7; 16]));
        let parts = vec![Part { seq, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        Batch { label: Some(label), encoding: Encoding::Zstd, parts, accepted_ms: 1..=1 }
    }

    /// How many batches of `raw_bytes` each are joined into one.
    fn joined(raw_bytes: u32) -> usize {
        let mut reply = LeaseReply::new(usize::MAX);
        assert!((1..1000).all(|id| reply.add(id, batch(id.unsigned_abs(), raw_bytes))));
        reply.into_leased()[0].batch.parts.len()
    }

    /// A slow stream produces many small batches. Joining them must not exceed the brokers' header size limits.
    #[test]
    fn the_parts_of_one_send_are_bounded_in_bytes_and_in_number() {
        assert_eq!(joined(1024), 64);
        assert_eq!(joined(42), BATCH_PARTS_MAX);
    }
}
