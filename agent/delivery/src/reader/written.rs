//! Caches the ids of the batches that a consumer has written recently, for deduplication.
//!
//! Lookups use memory only, because a slow disk must not slow down a consumer. The spool persists the same records
//! across restarts. Each origin has its own quota, so busy sites cannot evict the last batches of an unreachable site.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use foldhash::HashSet;
use forwarder::source::subscription::DedupKey;
use parking_lot::Mutex;

/// The size of one generation, summed over all origins.
const BATCHES_PER_GENERATION: usize = 224 * 1024;
/// The bounds of the per-origin quota. A session has at most 16,384 unacknowledged messages.
const MIN_BATCHES_PER_ORIGIN: usize = 224;
const MAX_BATCHES_PER_ORIGIN: usize = 28 * 1024;

/// The recently written batches. Clones share them.
#[derive(Clone, Default)]
pub struct WrittenBatchIdCache {
    origins: Arc<Mutex<HashMap<String, RecentBatchIdHashes>>>,
    hasher: RandomState,
}

/// The hashed batch ids of one origin. When the newer generation is full, it replaces the older one.
#[derive(Default)]
struct RecentBatchIdHashes {
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl WrittenBatchIdCache {
    pub(crate) fn contains(&self, origin: &str, batch: DedupKey) -> bool {
        let hash = self.hasher.hash_one(batch);
        let origins = self.origins.lock();
        let Some(generations) = origins.get(origin) else {
            return false;
        };
        generations.newer.contains(&hash) || generations.older.contains(&hash)
    }

    /// Forgets all batches.
    pub fn clear(&self) {
        self.origins.lock().clear();
    }

    /// Adds `batches`. The caller bounds the number of origins.
    pub fn insert(&self, origin: &str, batches: &[DedupKey]) {
        let mut origins = self.origins.lock();
        let quota = (BATCHES_PER_GENERATION / origins.len().max(1))
            .clamp(MIN_BATCHES_PER_ORIGIN, MAX_BATCHES_PER_ORIGIN);
        let RecentBatchIdHashes { newer, older } = origins.entry(origin.to_owned()).or_default();

        for batch in batches {
            if newer.len() >= quota {
                *older = std::mem::take(newer);
            }
            newer.insert(self.hasher.hash_one(batch));
        }
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Epoch;

    use super::*;

    #[test]
    fn a_busy_origin_displaces_only_its_own_batches() {
        let id = |seq: usize| DedupKey { epoch: Epoch([1; 16]), seq: seq as u64, checksum: 7 };
        let written = WrittenBatchIdCache::default();

        written.insert("quiet", &[id(0)]);
        written.insert("busy", &(0..=2 * MAX_BATCHES_PER_ORIGIN).map(id).collect::<Vec<_>>());

        assert!(written.contains("quiet", id(0)));
        assert!(written.contains("busy", id(MAX_BATCHES_PER_ORIGIN)));
        assert!(!written.contains("busy", id(0)));
        assert!(!written.contains("quiet", DedupKey { checksum: 8, ..id(0) }));
    }
}
