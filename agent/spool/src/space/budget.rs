//! Decides what may be written and what must be reclaimed. Pure: the caller passes in the measurements.

use std::collections::BTreeMap;

use topology::model::OverflowPolicy;

use super::limits::{SpoolLimits, SpoolUsage};
use crate::ids::LinkIndex;

/// The space budget of one spool.
#[derive(Debug)]
pub(crate) struct SpaceBudget {
    pub(crate) limits: SpoolLimits,
    /// The usage, as last measured.
    pub(crate) usage: SpoolUsage,
    /// Bytes by which the usage may have grown since that measurement.
    pub(crate) unmeasured_bytes: u64,
    /// Whether the disk is full, so that the reserve is released.
    pub(crate) is_disk_full: bool,
    /// Whether new metrics have arrived since the spool was last within its limit. Only they justify drops.
    pub(super) may_drop: bool,
    /// Whether a move into a ring may exceed the limit by two slices. That causes no drops until the shards have
    /// drained.
    pub(crate) is_headroom_lent: bool,
    /// New file bytes per link that have not been checked against the link's own limit yet.
    pub(super) unchecked_link_bytes: BTreeMap<LinkIndex, u64>,
    /// The size to which a link's held batches, unacknowledged batches or backlog must shrink.
    pub(super) link_targets: BTreeMap<LinkSizeLimitKind, u64>,
}

/// A limit of one link, in the order in which they are enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkSizeLimitKind {
    Held(LinkIndex),
    Unacknowledged(LinkIndex),
    Backlog(LinkIndex),
}

/// Why a background task or a command wants to write one slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpoolWritePurpose {
    /// Records that can be written later.
    Bookkeeping,
    /// Compaction, which writes a new form of some batches before it frees the old one.
    Rewrite,
    /// The copies of a replay. They must not make the spool block or drop new metrics.
    Replay,
    /// A move into a ring, or a salvage. Its source may be what fills the spool or the disk, so it can always proceed
    /// at the pace of delivery.
    Transfer { is_drained: bool },
}

/// How much space the disk has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FreeDiskSpaceLevel {
    Ample,
    /// There is space for one slice.
    Low,
    /// The rest is needed to confirm deliveries.
    Exhausted,
}

/// Whether compaction can free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CompactionReadiness {
    Ready,
    /// It has to wait for a process that is reading the file.
    Blocked,
    Exhausted,
}

/// One slice of work that frees space. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceReclaimStep {
    Compact,
    EvictHeld(u64),
    ShrinkLink(LinkSizeLimitKind, u64),
    DropSetAside(u64),
    DropOldest(u64),
}

impl SpaceBudget {
    pub(crate) fn new(limits: SpoolLimits, is_disk_full: bool) -> Self {
        Self {
            limits,
            usage: SpoolUsage::default(),
            unmeasured_bytes: 0,
            is_disk_full,
            may_drop: false,
            is_headroom_lent: false,
            unchecked_link_bytes: BTreeMap::new(),
            link_targets: BTreeMap::new(),
        }
    }

    /// Whether the spool has stopped accepting metrics.
    pub(crate) fn is_full(&self) -> bool {
        self.is_disk_full || self.limits.is_full(self.usage)
    }

    pub(crate) fn excess_bytes(&self) -> u64 {
        self.limits.excess_bytes(self.usage)
    }

    /// Whether the disk is full, or `wanted_bytes` more would exceed the soft limit.
    pub(crate) fn is_low(&self, wanted_bytes: u64) -> bool {
        self.is_disk_full
            || self
                .limits
                .soft_excess_bytes(self.usage_with_extra_bytes(wanted_bytes))
                > 0
    }

    /// Whether the next steps may drop batches.
    pub(crate) fn is_about_to_drop_batches(&self) -> bool {
        self.may_drop && (self.excess_bytes() > 0 || !self.link_targets.is_empty())
    }

    /// Whether a reader is preventing the WAL from being reused.
    pub(crate) fn is_wal_oversized(&self) -> bool {
        self.limits.is_wal_oversized(self.usage.wal_bytes)
    }

    /// Whether a decision could depend on a new measurement.
    pub(crate) fn needs_measurement(&self) -> bool {
        let is_stale = self.unmeasured_bytes > self.limits.headroom_bytes() / 4;
        is_stale || self.is_low(self.unmeasured_bytes) || self.is_full()
    }

    /// Records that new metrics added `bytes` to the backlog of `link`.
    pub(crate) fn record_ingested(&mut self, link: LinkIndex, bytes: u64) {
        self.may_drop = true;
        *self.unchecked_link_bytes.entry(link).or_default() += bytes;
    }

    /// Applies the `limit` of a link whose backlog has just grown by `new_bytes`. The link drops at most twice that
    /// much, so that it keeps the batches that an operator retries or moves to it.
    ///
    /// For example, a move leaves 100 MB on a link with a limit of 10 MB. When 1 MB of new metrics arrives, the target
    /// becomes 99 MB, so the link drops 2 MB instead of 91 MB.
    pub(super) fn lower_backlog_target(
        &mut self,
        link: LinkIndex,
        limit: u64,
        backlog_bytes: u64,
        new_bytes: u64,
    ) {
        let previous_bytes = backlog_bytes.saturating_sub(new_bytes);
        let target = self
            .link_targets
            .entry(LinkSizeLimitKind::Backlog(link))
            .or_insert(previous_bytes);
        *target = target.saturating_sub(new_bytes).max(limit);
    }

    /// Forgets the state of the links, because they were renumbered or an operator has added to their backlogs.
    pub(crate) fn reset_link_state(&mut self) {
        self.unchecked_link_bytes.clear();
        self.link_targets.clear();
    }

    /// Whether one slice may be written for `purpose`.
    pub(super) fn allows_write(&self, purpose: SpoolWritePurpose, disk: FreeDiskSpaceLevel) -> bool {
        let slice_bytes = self.limits.max_slice_bytes();
        let slice_fits = self.limits.fits_with_held(self.usage_with_extra_bytes(slice_bytes));
        let is_disk_ample = disk == FreeDiskSpaceLevel::Ample;
        let can_write = disk != FreeDiskSpaceLevel::Exhausted && !self.limits.is_filled_by_wal(self.usage);

        match purpose {
            SpoolWritePurpose::Bookkeeping => !self.is_disk_full,
            SpoolWritePurpose::Rewrite => can_write && !self.is_wal_oversized(),
            SpoolWritePurpose::Replay => {
                can_write && !self.is_disk_full && self.limits.free_bytes(self.usage) >= slice_bytes
            }
            SpoolWritePurpose::Transfer { is_drained } => {
                can_write && (is_drained || (is_disk_ample && slice_fits))
            }
        }
    }

    /// The next step when space is low or a link is over its limit: compact, evict held batches, then drop.
    pub(super) fn next_reclaim_step(
        &self,
        wanted_bytes: u64,
        compaction: CompactionReadiness,
        can_evict: bool,
        link_excess: Option<(LinkSizeLimitKind, u64)>,
    ) -> Option<SpaceReclaimStep> {
        let Self { limits, usage, .. } = *self;

        match compaction {
            CompactionReadiness::Ready => return Some(SpaceReclaimStep::Compact),
            CompactionReadiness::Blocked => return None,
            CompactionReadiness::Exhausted => {}
        }

        if can_evict && self.is_disk_full {
            return Some(SpaceReclaimStep::EvictHeld(limits.max_slice_bytes()));
        }
        if can_evict && self.is_low(wanted_bytes) {
            let soft_excess = limits.soft_excess_bytes(self.usage_with_extra_bytes(wanted_bytes));
            return Some(SpaceReclaimStep::EvictHeld(limits.reclaim_step_bytes(soft_excess)));
        }

        if let Some((limit, bytes)) = link_excess {
            return Some(SpaceReclaimStep::ShrinkLink(limit, bytes.min(limits.max_slice_bytes())));
        }

        let set_aside_excess = limits.set_aside_excess_bytes(usage);
        if set_aside_excess > 0 {
            return Some(SpaceReclaimStep::DropSetAside(limits.reclaim_step_bytes(set_aside_excess)));
        }

        let lent_bytes = if self.is_headroom_lent {
            2 * limits.max_slice_bytes()
        } else {
            0
        };
        let excess = self.excess_bytes().saturating_sub(lent_bytes);
        if limits.when_full == OverflowPolicy::DropOldest && self.may_drop && excess > 0 {
            return Some(SpaceReclaimStep::DropOldest(limits.reclaim_step_bytes(excess)));
        }
        None
    }

    fn usage_with_extra_bytes(&self, more_bytes: u64) -> SpoolUsage {
        SpoolUsage {
            pages_bytes: self.usage.pages_bytes + more_bytes,
            ..self.usage
        }
    }
}
