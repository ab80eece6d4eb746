//! A batch from another node that is about to be stored in the spool.

use std::sync::Arc;

use forwarder::{Lane, TimeRange, WallTime};

use crate::tables::seen::SeqSetName;
use crate::{GlobalBatchId, SealedBatch};

/// A batch from another node. Its sequence number is recorded in the transaction that stores it, so that resends are
/// deduplicated.
#[derive(Debug)]
pub struct PeerBatch {
    /// Its origin, epoch and sequence number.
    pub id: GlobalBatchId,
    /// The CRC32C of its uncompressed lines, as received.
    pub checksum: u32,
    /// When its first and its last line were accepted.
    pub accepted_at: TimeRange,
    /// The node that sent it.
    pub sent_by: Arc<str>,
    /// Whether the topology routes its origin's batches through that node.
    pub is_on_expected_route: bool,
    /// The lane in which it arrived.
    pub lane: Lane,
    /// The comma-separated nodes that it passed through.
    pub hops: String,
    /// The form in which the spool stores it.
    pub stored_as: PeerBatchStorage,
    /// Number of rejected lines that did not fit into the dead letters.
    pub lost_lines: u64,
    /// When it arrived.
    pub arrived_at: WallTime,
}

/// How the spool stores a batch from another node.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub enum PeerBatchStorage {
    /// Unchanged, with its original sequence number.
    Unchanged(SealedBatch),
    /// As batches of this node with new sequence numbers. Each stores the original number in `part_of`.
    Renumbered(Vec<SealedBatch>),
}

impl PeerBatch {
    /// The batches that the spool appends.
    pub(super) fn sealed_batches(&self) -> &[SealedBatch] {
        match &self.stored_as {
            PeerBatchStorage::Unchanged(batch) => std::slice::from_ref(batch),
            PeerBatchStorage::Renumbered(batches) => batches,
        }
    }

    /// The node name to use in self-metrics. It is always a node in the topology, whatever origin the batch claims.
    pub(super) fn origin_for_metrics(&self) -> &str {
        if self.is_on_expected_route {
            &self.id.origin
        } else {
            &self.sent_by
        }
    }

    /// The names of two records in the `seen` table. The batch's sequence number is added to the first. The second
    /// already contains it if the batch arrived earlier under a different topology. A batch that returns to `node` on a
    /// new route is not a duplicate, so it uses separate records.
    pub(super) fn dedup_record_names(&self, node: &str) -> (String, String) {
        let mut origin_record = SeqSetName::Origin(&self.id.origin).to_string();
        let mut sender_record = SeqSetName::Via(&self.sent_by).to_string();

        let has_returned = self.hops.split(',').any(|hop| hop == node);
        if has_returned {
            origin_record = SeqSetName::Returned(&origin_record).to_string();
            sender_record = SeqSetName::Returned(&sender_record).to_string();
        }

        if self.is_on_expected_route {
            (origin_record, sender_record)
        } else {
            (sender_record, origin_record)
        }
    }
}
