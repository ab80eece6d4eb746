//! Carries out the steps with which the budget frees space. Each step is one short transaction, followed by a
//! measurement.

use forwarder::WallTime;

use super::SpaceGrant;
use super::budget::{CompactionReadiness, LinkSizeLimitKind, SpaceReclaimStep, SpoolWritePurpose};
use crate::compaction::{lift_compaction_limits, run_compaction_step};
use crate::ids::LinkIndex;
use crate::space::overflow::{evict_unacked_for_link, evict_unacked_if_full, max_unacknowledged_bytes};
use crate::store::Store;
use crate::tables::tally::{self, TallyAccount};
use crate::tables::{held, links};
use crate::{Spool, SpoolError};

/// Each commit is followed by up to this many steps, plus one per [`WEIGHT_PER_STEP`] of its batches.
const STEPS_PER_COMMIT: usize = 4;
/// A step compacts twelve times this much. The whole spool is therefore compacted before new metrics have filled the
/// space above the soft limit.
const WEIGHT_PER_STEP: usize = 64 * 1024;
/// In a full spool, a link over its own limit drops batches as if it received this many bytes per second.
const IDLE_INCOMING_BYTES: u64 = 4 * 1024 * 1024;

/// How many steps may run before the next commit, after a commit of this batch `weight`. The delay applies backpressure
/// to senders that are faster than compaction.
pub(crate) fn reclaim_steps_after_commit(weight: usize) -> usize {
    STEPS_PER_COMMIT + weight / WEIGHT_PER_STEP
}

impl Spool {
    /// Checks the limits that no commit checks. Call this about once per second.
    pub(crate) fn update_link_size_targets(&mut self) -> Result<(), SpoolError> {
        let mut is_starving_a_link = false;
        if self.store.full_queues().contains(&true) {
            lift_compaction_limits(&mut self.store);

            let report = self.report()?;
            let (_, idle_links) = report.partition_busy_and_idle_links();
            is_starving_a_link = !idle_links.is_empty();
        }

        for (link, config) in LinkIndex::enumerate(&self.store.config.links) {
            if let Some(max_bytes) = config.hold.and_then(|hold| hold.max_size_bytes) {
                self.store
                    .space
                    .budget
                    .link_targets
                    .insert(LinkSizeLimitKind::Held(link), max_bytes);
            }

            // A link's `max_size` is normally checked when its backlog grows, but nothing arrives at a full spool.
            // Check it here too, or the backlog of a dead link would keep the spool full and starve the healthy links.
            if is_starving_a_link && let Some(max_bytes) = config.max_size_bytes {
                self.store.space.budget.lower_backlog_target(
                    link,
                    max_bytes,
                    self.store.backlog_bytes(link)?,
                    IDLE_INCOMING_BYTES,
                );
            }
        }

        let has_shard_backlog = self
            .store
            .backlog
            .links
            .iter()
            .zip(&self.store.config.links)
            .any(|(link, config)| config.ring.is_some() && link.leases.has_backlog());
        if !has_shard_backlog {
            self.store.space.budget.is_headroom_lent = false;
        }
        Ok(())
    }
}

/// Like [`super::Space::try_reserve_space`], but first compacts and evicts to make space for the slice.
pub(crate) fn make_space(
    store: &mut Store,
    purpose: SpoolWritePurpose,
    now: WallTime,
) -> Result<SpaceGrant, SpoolError> {
    store.refresh_usage();
    let changes_before = store.db.total_changes();

    for _ in 0..reclaim_steps_after_commit(0) {
        let has_reclaimed = run_space_reclaim_step(store, store.space.budget.limits.max_slice_bytes(), now)?;
        if has_reclaimed {
            continue;
        }

        if !store.space.try_reserve_space(&store.db, purpose) {
            return Ok(SpaceGrant::AfterDelivery);
        }
        // The steps may have deleted batches that the caller has selected.
        if store.db.total_changes() != changes_before {
            return Ok(SpaceGrant::Soon);
        }
        return Ok(SpaceGrant::Now);
    }
    Ok(SpaceGrant::Soon)
}

/// Takes one step toward meeting all limits with `wanted_bytes` to spare. Returns false if there is nothing to do.
pub(crate) fn run_space_reclaim_step(
    store: &mut Store,
    wanted_bytes: u64,
    now: WallTime,
) -> Result<bool, SpoolError> {
    let step = plan_reclaim_step(store, wanted_bytes)?;

    // Unacknowledged batches are evicted after the lossless steps, and before any drop (I19).
    let is_lossless = matches!(
        step,
        Some(
            SpaceReclaimStep::Compact
                | SpaceReclaimStep::EvictHeld(_)
                | SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Held(_), _)
        )
    );
    if !is_lossless {
        let has_evicted = evict_unacked_if_full(store, now)?;
        if has_evicted {
            return Ok(true);
        }
    }

    let Some(step) = step else {
        store.space.budget.may_drop = false;
        return Ok(false);
    };
    tracing::debug!(?step, usage = ?store.space.budget.usage, "reclaiming space");

    let freed_amount = match step {
        SpaceReclaimStep::Compact => {
            run_compaction_step(store)?;
            return Ok(true);
        }
        SpaceReclaimStep::EvictHeld(bytes) => store.transact(|transaction| transaction.evict_held(bytes))?,
        SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Held(link), bytes) => {
            store.transact(|transaction| transaction.evict_held_for_link(link, bytes))?
        }
        SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Backlog(link), bytes) => {
            store.transact(|transaction| transaction.drop_oldest_for_link(link, bytes, now))?
        }
        SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Unacknowledged(link), bytes) => {
            evict_unacked_for_link(store, link, bytes, now)?
        }
        SpaceReclaimStep::DropSetAside(bytes) => {
            store.transact(|transaction| transaction.drop_set_aside(bytes, now))?
        }
        SpaceReclaimStep::DropOldest(bytes) => {
            store.transact(|transaction| transaction.drop_oldest(bytes, now))?
        }
    };
    store.refresh_usage();

    if freed_amount.batches > 0 {
        return Ok(true);
    }

    // Nothing was freed. A replay may have pinned the batches, or the tallies may be corrupt.
    if let SpaceReclaimStep::ShrinkLink(limit, _) = step {
        store.space.budget.link_targets.remove(&limit);
        return Ok(true);
    }
    Ok(false)
}

fn plan_reclaim_step(store: &mut Store, wanted_bytes: u64) -> Result<Option<SpaceReclaimStep>, SpoolError> {
    let link_excess = find_exceeded_link_limit(store)?;

    // The topology sets the limits. A configuration from the spool file has only an estimate, so enforce none.
    if store.config.is_from_spool_file {
        return Ok(None);
    }
    if link_excess.is_none() && !store.space.budget.is_low(wanted_bytes) {
        return Ok(None);
    }

    // An oversized WAL is taken to mean that a reader prevents its reuse, but one large commit also leaves a long
    // WAL. Try to truncate it first, so that it stays oversized only if there is such a reader.
    if store.space.budget.is_wal_oversized()
        && store.space.budget.may_drop
        && !store.space.budget.is_disk_full
    {
        store.truncate_wal()?;
    }

    let has_compaction_work = lift_compaction_limits(store);
    let compaction = if !has_compaction_work {
        CompactionReadiness::Exhausted
    } else if store.space.try_reserve_space(&store.db, SpoolWritePurpose::Rewrite) {
        CompactionReadiness::Ready
    } else if store.space.budget.is_disk_full {
        CompactionReadiness::Exhausted
    } else {
        CompactionReadiness::Blocked
    };

    let can_evict = store.space.budget.usage.held_bytes > 0
        && held::oldest_unpinned(&store.db, &links::all_ids(&store.db)?, &store.replay_pins())?.is_some();
    Ok(store
        .space
        .budget
        .next_reclaim_step(wanted_bytes, compaction, can_evict, link_excess))
}

/// The first link limit that is exceeded, and by how many bytes.
fn find_exceeded_link_limit(store: &mut Store) -> Result<Option<(LinkSizeLimitKind, u64)>, SpoolError> {
    // Set a target size for each link that has grown.
    while let Some((link, new_bytes)) = store.space.budget.unchecked_link_bytes.pop_first() {
        if let Some(max_bytes) = store.config.links[link].max_size_bytes {
            store
                .space
                .budget
                .lower_backlog_target(link, max_bytes, store.backlog_bytes(link)?, new_bytes);
        }
        if let Some(max_bytes) = max_unacknowledged_bytes(store, link)? {
            store
                .space
                .budget
                .link_targets
                .insert(LinkSizeLimitKind::Unacknowledged(link), max_bytes);
        }
    }

    // Discard the targets that are met.
    while let Some((&limit, &target)) = store.space.budget.link_targets.first_key_value() {
        let bytes = match limit {
            LinkSizeLimitKind::Held(link) => {
                tally::link_total(&store.db, store.backlog.links[link].id, TallyAccount::Held)?
                    .bytes
                    .unsigned_abs()
            }
            LinkSizeLimitKind::Unacknowledged(link) => {
                tally::link_total(&store.db, store.backlog.links[link].id, TallyAccount::Unacknowledged)?
                    .estimated_file_bytes()
            }
            LinkSizeLimitKind::Backlog(link) => store.backlog_bytes(link)?,
        };

        if bytes > target {
            return Ok(Some((limit, bytes - target)));
        }
        store.space.budget.link_targets.pop_first();
    }
    Ok(None)
}
