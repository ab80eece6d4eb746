//! Addresses a replay to one database.
//!
//! Each replay has its own epoch, which every copy keeps through spools, resends and brokers. The epoch of a replay for
//! one database names that database, so any reader of the queue can route the copies without knowing of the request.

use serde::{Deserialize, Serialize};

use crate::Epoch;
use crate::crc::crc32c;

/// The start of an epoch that has a tag. The tag follows, and the last six bytes are random.
const EPOCH_PREFIX: &[u8; 6] = b"replay";

/// Identifies a database among those of a reader: the lowest bit is set for Graphite, and the others are a hash of the
/// link name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseTag(u32);

impl DatabaseTag {
    /// Stands for every Graphite behind the reader.
    pub const ANY_GRAPHITE: Self = Self(1);

    /// The tag of the database behind the link `name`.
    pub fn new(name: &str, is_graphite: bool) -> Self {
        Self((crc32c(name.as_bytes()) & !1) | u32::from(is_graphite))
    }

    /// Whether the database is Graphite.
    pub fn is_graphite(self) -> bool {
        self.0 & 1 == 1
    }

    /// The tag of `epoch`, if its batches are for one database.
    pub fn from_epoch(epoch: Epoch) -> Option<Self> {
        let tag = epoch.0.strip_prefix(EPOCH_PREFIX)?.first_chunk()?;
        Some(Self(u32::from_be_bytes(*tag)))
    }

    /// Writes the tag into a `random` epoch.
    pub fn to_epoch(self, mut random: Epoch) -> Epoch {
        random.0[..6].copy_from_slice(EPOCH_PREFIX);
        random.0[6..10].copy_from_slice(&self.0.to_be_bytes());
        random
    }
}
