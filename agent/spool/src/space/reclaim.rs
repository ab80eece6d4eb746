//! Carries out the steps with which the budget frees space. Each step is one short transaction, followed by a
//! measurement.

use forwarder::WallTime;

use super::budget::{CompactionReadiness, LinkSizeLimitKind, SpaceReclaimStep, SpoolWritePurpose};
use crate::ids::LinkIndex;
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
    /// Takes one step toward meeting all limits with `wanted_bytes` to spare. Returns false if there is nothing to do.
    pub(crate) fn run_space_reclaim_step(
        &mut self,
        wanted_bytes: u64,
        now: WallTime,
    ) -> Result<bool, SpoolError> {
        let step = self.plan_reclaim_step(wanted_bytes)?;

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
            let has_evicted = self.evict_unacked_if_full(now)?;
            if has_evicted {
                return Ok(true);
            }
        }

        let Some(step) = step else {
            self.budget.may_drop = false;
            return Ok(false);
        };
        tracing::debug!(?step, usage = ?self.budget.usage, "reclaiming space");

        let freed_amount = match step {
            SpaceReclaimStep::Compact => {
                self.run_compaction_step()?;
                return Ok(true);
            }
            SpaceReclaimStep::EvictHeld(bytes) => {
                self.transact(|transaction| transaction.evict_held(bytes))?
            }
            SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Held(link), bytes) => {
                self.transact(|transaction| transaction.evict_held_for_link(link, bytes))?
            }
            SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Backlog(link), bytes) => {
                self.transact(|transaction| transaction.drop_oldest_for_link(link, bytes, now))?
            }
            SpaceReclaimStep::ShrinkLink(LinkSizeLimitKind::Unacknowledged(link), bytes) => {
                self.evict_unacked_for_link(link, bytes, now)?
            }
            SpaceReclaimStep::DropSetAside(bytes) => {
                self.transact(|transaction| transaction.drop_set_aside(bytes, now))?
            }
            SpaceReclaimStep::DropOldest(bytes) => {
                self.transact(|transaction| transaction.drop_oldest(bytes, now))?
            }
        };
        self.refresh_usage();

        if freed_amount.batches > 0 {
            return Ok(true);
        }

        // Nothing was freed. A replay may have pinned the batches, or the tallies may be corrupt.
        if let SpaceReclaimStep::ShrinkLink(limit, _) = step {
            self.budget.link_targets.remove(&limit);
            return Ok(true);
        }
        Ok(false)
    }

    fn plan_reclaim_step(&mut self, wanted_bytes: u64) -> Result<Option<SpaceReclaimStep>, SpoolError> {
        let link_excess = self.find_exceeded_link_limit()?;

        // The topology sets the limits. A configuration from the spool file has only an estimate, so enforce none.
        if self.config.is_from_spool_file {
            return Ok(None);
        }
        if link_excess.is_none() && !self.budget.is_low(wanted_bytes) {
            return Ok(None);
        }

        // An oversized WAL is taken to mean that a reader prevents its reuse, but one large commit also leaves a long
        // WAL. Try to truncate it first, so that it stays oversized only if there is such a reader.
        if self.budget.is_wal_oversized() && self.budget.may_drop && !self.budget.is_disk_full {
            self.truncate_wal()?;
        }

        let has_compaction_work = self.lift_compaction_limits();
        let compaction = if !has_compaction_work {
            CompactionReadiness::Exhausted
        } else if self.try_reserve_space(SpoolWritePurpose::Rewrite) {
            CompactionReadiness::Ready
        } else if self.budget.is_disk_full {
            CompactionReadiness::Exhausted
        } else {
            CompactionReadiness::Blocked
        };

        let can_evict = self.budget.usage.held_bytes > 0
            && held::oldest_unpinned(&self.db, &links::all_ids(&self.db)?, &self.replay_pins())?.is_some();
        Ok(self
            .budget
            .next_reclaim_step(wanted_bytes, compaction, can_evict, link_excess))
    }

    /// The first link limit that is exceeded, and by how many bytes.
    fn find_exceeded_link_limit(&mut self) -> Result<Option<(LinkSizeLimitKind, u64)>, SpoolError> {
        // Set a target size for each link that has grown.
        while let Some((link, new_bytes)) = self.budget.unchecked_link_bytes.pop_first() {
            if let Some(max_bytes) = self.config.links[link].max_size_bytes {
                self.budget
                    .lower_backlog_target(link, max_bytes, self.backlog_bytes(link)?, new_bytes);
            }
            if let Some(max_bytes) = self.max_unacknowledged_bytes(link)? {
                self.budget
                    .link_targets
                    .insert(LinkSizeLimitKind::Unacknowledged(link), max_bytes);
            }
        }

        // Discard the targets that are met.
        while let Some((&limit, &target)) = self.budget.link_targets.first_key_value() {
            let bytes = match limit {
                LinkSizeLimitKind::Held(link) => {
                    tally::link_total(&self.db, self.links[link].id, TallyAccount::Held)?
                        .bytes
                        .unsigned_abs()
                }
                LinkSizeLimitKind::Unacknowledged(link) => {
                    tally::link_total(&self.db, self.links[link].id, TallyAccount::Unacknowledged)?
                        .estimated_file_bytes()
                }
                LinkSizeLimitKind::Backlog(link) => self.backlog_bytes(link)?,
            };

            if bytes > target {
                return Ok(Some((limit, bytes - target)));
            }
            self.budget.link_targets.pop_first();
        }
        Ok(None)
    }

    /// Checks the limits that no commit checks. Call this about once per second.
    pub(crate) fn update_link_size_targets(&mut self) -> Result<(), SpoolError> {
        let mut is_starving_a_link = false;
        if self.full_queues().contains(&true) {
            self.lift_compaction_limits();

            let report = self.report()?;
            let (_, idle_links) = report.partition_busy_and_idle_links();
            is_starving_a_link = !idle_links.is_empty();
        }

        for (link, config) in LinkIndex::enumerate(&self.config.links) {
            if let Some(max_bytes) = config.hold.and_then(|hold| hold.max_size_bytes) {
                self.budget
                    .link_targets
                    .insert(LinkSizeLimitKind::Held(link), max_bytes);
            }

            // A link's `max_size` is normally checked when its backlog grows, but nothing arrives at a full spool.
            // Check it here too, or the backlog of a dead link would keep the spool full and starve the healthy links.
            if is_starving_a_link && let Some(max_bytes) = config.max_size_bytes {
                self.budget.lower_backlog_target(
                    link,
                    max_bytes,
                    self.backlog_bytes(link)?,
                    IDLE_INCOMING_BYTES,
                );
            }
        }

        let has_shard_backlog = self
            .links
            .iter()
            .zip(&self.config.links)
            .any(|(link, config)| config.ring.is_some() && link.leases.has_backlog());
        if !has_shard_backlog {
            self.budget.is_headroom_lent = false;
        }
        Ok(())
    }
}
