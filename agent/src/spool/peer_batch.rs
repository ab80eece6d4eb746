//! A batch from another node, on its way into the spool.

use std::fmt;
use std::sync::Arc;

use forwarder::{Epoch, Lane, Period, Wall};

use crate::spool::Sealed;
use crate::spool::tables::seen::Record;

/// The number that a batch got from its origin. Only a machine that returns to a snapshot with its memory gives
/// a number twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Number {
    /// The node that took the lines in.
    pub origin: Arc<str>,
    /// The start of that node.
    pub epoch: Epoch,
    /// The sequence number. There are no gaps within an epoch.
    pub seq: u64,
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.origin, self.epoch, self.seq)
    }
}

/// A batch from another node. The transaction that stores it also records its number, so that it is stored
/// once however often it comes.
#[derive(Debug)]
pub struct PeerBatch {
    /// Its number.
    pub number: Number,
    /// The CRC32C of its lines as they came, without compression.
    pub content: u32,
    /// When its first and its last line were accepted.
    pub accepted_at: Period,
    /// The node that sent it.
    pub sent_by: Arc<str>,
    /// Whether batches of its origin come through that node according to the topology.
    pub is_expected: bool,
    /// The lane in which it came.
    pub lane: Lane,
    /// The names of the nodes that it passed, joined by commas.
    pub hops: String,
    /// The form in which the spool stores it.
    pub kept: StoredAs,
    /// Refused lines that were too many for the dead letters.
    pub lost_lines: u64,
    /// When it came.
    pub came_at: Wall,
}

/// How the spool stores a batch from another node.
#[derive(Debug)]
pub enum StoredAs {
    /// Unchanged, under its own number.
    Whole(Sealed),
    /// As batches of this node, each under a new number. The old number is stored with
    /// each of them as `part_of`.
    Renumbered(Vec<Sealed>),
}

impl PeerBatch {
    /// The batches that the spool appends.
    pub(super) fn sealed(&self) -> &[Sealed] {
        match &self.kept {
            StoredAs::Whole(sealed) => std::slice::from_ref(sealed),
            StoredAs::Renumbered(sealed) => sealed,
        }
    }

    /// The name of a node of the topology that the metrics show for it, whatever its origin is called.
    pub(super) fn known_as(&self) -> &str {
        if self.is_expected { &self.number.origin } else { &self.sent_by }
    }

    /// The names of two records of the table `seen`. The first gets the number of the batch. The second
    /// has it already if the batch came before under another topology. A batch that comes back to `node` on a
    /// new route is not a duplicate, so it has records of its own.
    pub(super) fn records(&self, node: &str) -> (String, String) {
        let comes_back = self.hops.split(',').any(|hop| hop == node);
        let [of_origin, of_bringer] =
            [Record::Origin(&self.number.origin), Record::Via(&self.sent_by)].map(|record| {
                let name = record.to_string();
                if comes_back { Record::Again(&name).to_string() } else { name }
            });
        if self.is_expected { (of_origin, of_bringer) } else { (of_bringer, of_origin) }
    }
}
