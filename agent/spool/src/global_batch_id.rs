//! The number that identifies a batch across nodes.

use std::fmt;
use std::sync::Arc;

use forwarder::Epoch;
use sha2::{Digest, Sha256};

/// The unique number that the origin assigned to a batch. A number is reused only if a machine is restored from a
/// memory snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GlobalBatchId {
    /// The node that ingested the lines.
    pub origin: Arc<str>,
    /// Identifies one run of that node.
    pub epoch: Epoch,
    /// The sequence number. There are no gaps within an epoch.
    pub seq: u64,
}

impl fmt::Display for GlobalBatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.origin, self.epoch, self.seq)
    }
}

impl GlobalBatchId {
    /// Formats the number as `packetboat audit` does.
    pub fn to_public_string(&self) -> String {
        format!("{}:{}:{}", self.origin, public_epoch_name(self.epoch), self.seq)
    }
}

/// The public name of an epoch. It is a hash, because anyone who knows the epoch could forge the node's sequence
/// numbers and get its real batches treated as duplicates.
pub(crate) fn public_epoch_name(epoch: Epoch) -> String {
    let digest: [u8; 32] = Sha256::digest(epoch.0).into();
    let mut digest_prefix = [0; 16];
    digest_prefix.copy_from_slice(&digest[..16]);
    Epoch(digest_prefix).to_string()
}
