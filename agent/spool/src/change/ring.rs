//! Moves a backlog into a ring. Its lines become new per-shard batches, which may need more space than the originals.

use forwarder::WallTime;
use rusqlite::Connection;
use topology::model::ShardLinkName;

use super::SpoolChangeError;
use crate::ids::LinkIndex;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::space::reclaim::make_space;
use crate::store::Store;
use crate::tables::deliveries::DeliveryToChange;
use crate::transaction::ReplaySeqAllocator;
use crate::{SpoolError, SpoolLinkConfig};

/// The progress of a move into a ring.
#[derive(Debug, Clone)]
pub(super) struct BacklogToRingMove {
    /// The link of each shard.
    shards: Vec<LinkIndex>,
    /// The number of shards that get each line.
    pub(super) replicas: u64,
    sequence: ReplaySeqAllocator,
}

impl BacklogToRingMove {
    /// Finds the shards of `ring` among the topology's `links`.
    pub(super) fn begin(
        db: &Connection,
        links: &[SpoolLinkConfig],
        ring: &str,
    ) -> Result<Self, SpoolChangeError> {
        let is_shard = |link: &SpoolLinkConfig| {
            link.ring.is_some() && ShardLinkName::ring_backlog_name(&link.name).as_deref() == Some(ring)
        };
        let shards: Vec<LinkIndex> = LinkIndex::all(links.len())
            .filter(|&link| is_shard(&links[link]))
            .collect();
        let Some(place) = shards.first().and_then(|&shard| links[shard].ring.as_ref()) else {
            return Err(SpoolChangeError::UnknownRing(ring.to_owned()));
        };

        // Count the replicas of an arbitrary name.
        let replicas = place.ring.shards_for_name(b"any").count_ones().max(1).into();
        let sequence = ReplaySeqAllocator::for_database(db, None).map_err(SpoolError::from)?;
        Ok(Self { shards, replicas, sequence })
    }
}

/// Distributes the lines of `deliveries` to the shards in one transaction, if the budget grants the space.
pub(crate) fn move_into_ring(
    store: &mut Store,
    ring: &mut BacklogToRingMove,
    deliveries: &[DeliveryToChange],
    now: WallTime,
) -> Result<SpaceGrant, SpoolError> {
    let Some(&DeliveryToChange { link, state, .. }) = deliveries.first() else {
        return Ok(SpaceGrant::Now);
    };

    for &shard in &ring.shards {
        if !store.link_has_space_for_command(shard)? {
            return Ok(SpaceGrant::AfterDelivery);
        }
    }

    let is_drained = !ring
        .shards
        .iter()
        .any(|&shard| store.backlog.links[shard].leases.has_backlog());
    let grant = make_space(store, SpoolWritePurpose::Transfer { is_drained }, now)?;
    if grant != SpaceGrant::Now {
        return Ok(grant);
    }

    let batches: Vec<_> = deliveries
        .iter()
        .map(|delivery| (delivery.batch, delivery.accepted_at))
        .collect();
    // Work on a copy, so that a failed transaction leaves no gap in the sequence numbers.
    let mut sequence = ring.sequence;
    store.transact(|transaction| {
        transaction.move_into_ring(link, state, &batches, &ring.shards, &mut sequence, now)
    })?;

    ring.sequence = sequence;
    store.space.budget.is_headroom_lent = true;
    Ok(SpaceGrant::Now)
}
