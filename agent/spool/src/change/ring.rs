//! Moves a backlog into a ring. Its lines become new per-shard batches, which may need more space than the originals.

use forwarder::Wall;
use rusqlite::Connection;
use topology::model::ShardLink;

use super::{ChangeError, FoundDelivery};
use crate::file::limits::Usage;
use crate::tables::schema;
use crate::transaction::ReplayNumbers;
use crate::{LinkConfig, Spool, SpoolError};

/// Space that the new batches of one slice may need.
const SLICE_BYTES: u64 = 2 * 1024 * 1024;

/// The progress of a move into a ring.
#[derive(Debug, Clone)]
pub(super) struct RingMove {
    /// The link number of each shard.
    shards: Vec<usize>,
    numbers: ReplayNumbers,
}

impl RingMove {
    /// Finds the shards of `ring` among the topology's `links`.
    pub(super) fn begin(db: &Connection, links: &[LinkConfig], ring: &str) -> Result<Self, ChangeError> {
        let is_shard = |link: &LinkConfig| {
            link.ring.is_some() && ShardLink::ring_of(&link.name).as_deref() == Some(ring)
        };
        let shards: Vec<usize> = (0..links.len()).filter(|&link| is_shard(&links[link])).collect();
        if shards.is_empty() {
            return Err(ChangeError::UnknownRing(ring.to_owned()));
        }
        Ok(Self { shards, numbers: ReplayNumbers::draw(db).map_err(SpoolError::from)? })
    }

    /// Whether the next slice must wait for the shards to drain, because it could exceed the spool limit or a shard
    /// limit. The move continues if the shards have no backlog, because the old backlog alone may be filling the spool.
    pub(super) fn lacks_room(&self, spool: &Spool) -> Result<bool, rusqlite::Error> {
        let usage = Usage { pages_bytes: spool.disk.usage.pages_bytes + SLICE_BYTES, ..spool.disk.usage };
        let fills_spool = spool.disk.limits.excess_bytes(usage) > 0;
        for &shard in &self.shards {
            let bytes = schema::backlog_bytes(&spool.db, spool.links[shard].row)?.unsigned_abs();
            // The other half of a shard's limit stays free for fresh metrics.
            let fills_shard = spool.config.links[shard].max_size_bytes.is_some_and(|max| bytes > max / 2);
            if fills_shard || fills_spool && spool.links[shard].leases.has_backlog() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Spool {
    /// Distributes the lines of `found` to the shards in one transaction.
    pub(super) fn move_into_ring(
        &mut self,
        ring: &mut RingMove,
        found: &[FoundDelivery],
        now: Wall,
    ) -> Result<(), SpoolError> {
        let Some(&FoundDelivery { link, state, .. }) = found.first() else { return Ok(()) };
        let batches: Vec<_> = found.iter().map(|found| (found.batch, found.accepted_at)).collect();
        self.evict_held(self.held_excess_bytes())?;
        let mut numbers = ring.numbers;
        self.transact(|tx| tx.move_into_ring((link, state), &batches, &ring.shards, &mut numbers, now))?;
        ring.numbers = numbers;
        // The next slice needs to know how much space is left.
        self.measure();
        self.maintenance.lent_bytes = self.disk.limits.margin_bytes();
        Ok(())
    }
}
