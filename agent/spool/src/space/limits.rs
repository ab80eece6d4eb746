//! The thresholds that follow from `max_size`, and how a usage compares with them. Pure: the caller passes the sizes.
//!
//! For example, with a `max_size` of 1024 MiB:
//!
//! | threshold | size | above it |
//! |---|---|---|
//! | an eighth below the soft limit | 756 MiB | the spool also compacts new held batches |
//! | soft limit | 884 MiB | the spool compacts everything and evicts held batches |
//! | `full_at_bytes` | 1012 MiB | it stops accepting metrics, or drops the oldest |
//!
//! The last 12 MiB are headroom for the WAL and for batches that are not committed yet.

use topology::model::{DEFAULT_SPOOL_BYTES, OverflowPolicy};

use crate::sqlite::PAGE_BYTES;

const MIB: u64 = 1024 * 1024;
/// Disk space in reserve, so that confirm, delete and checkpoint succeed on a full disk.
const MAX_RESERVE_BYTES: u64 = 64 * MIB;
/// Headroom for batches that are still in flight when the spool stops accepting metrics.
const MAX_HEADROOM_BYTES: u64 = 8 * MIB;
/// The most that one slice of a large operation adds to a spool of any size.
const MAX_SLICE_BYTES: u64 = 2 * MIB;
/// The bounds of the normal WAL size.
const MIN_WAL_BYTES: u64 = 32 * PAGE_BYTES;
const MAX_WAL_BYTES: u64 = 1000 * PAGE_BYTES;

/// The limits of one spool, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpoolLimits {
    /// Limit on pages in use plus write-ahead log.
    pub(crate) max_size_bytes: u64,
    /// When the pages in use exceed this, the spool stops accepting metrics or drops the oldest batches.
    pub(crate) full_at_bytes: u64,
    /// The size of the reserve file.
    pub(crate) reserve_bytes: u64,
    pub(crate) when_full: OverflowPolicy,
}

/// The disk usage of a spool, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpoolUsage {
    /// Pages in use.
    pub(crate) pages_bytes: u64,
    /// The write-ahead log.
    pub(crate) wal_bytes: u64,
    /// The part of `pages_bytes` used by set-aside batches. They have an allowance on top of the limit.
    pub(crate) set_aside_bytes: u64,
    /// The part of `pages_bytes` used by held batches, which are evicted when their space is needed.
    pub(crate) held_bytes: u64,
    /// The sum of all backlogs. A batch counts once per link.
    pub(crate) backlog_bytes: u64,
    /// The sum of all unacknowledged batches. A batch counts once per link.
    pub(crate) unacknowledged_bytes: u64,
    /// The part of `pages_bytes` used by sequence number records, which have a separate budget.
    pub(crate) records_bytes: u64,
    /// The part of `pages_bytes` that blocks still use for deleted batches. It counts as available for new batches.
    /// Otherwise a full spool would accept nothing until a whole block had been sent over a slow link.
    pub(crate) dead_bytes: u64,
    /// The largest share of `dead_bytes` in one block.
    pub(crate) max_dead_bytes_in_block: u64,
}

impl SpoolLimits {
    /// Computes the limits. The default is 4 GiB or half the free disk space, whichever is smaller. It is never below
    /// the `used_bytes` that the spool already uses, so a restart drops nothing if other programs have filled the
    /// disk.
    pub(crate) fn new(
        max_size_bytes: Option<u64>,
        when_full: OverflowPolicy,
        disk_free_bytes: u64,
        used_bytes: u64,
    ) -> Self {
        let max_size_bytes = max_size_bytes.unwrap_or_else(|| {
            let default_bytes = DEFAULT_SPOOL_BYTES.min(disk_free_bytes / 2);
            let headroom_bytes = MAX_HEADROOM_BYTES.min(used_bytes / 6) + 2 * normal_wal_bytes(used_bytes);
            default_bytes.max(used_bytes + headroom_bytes)
        });

        Self {
            max_size_bytes,
            full_at_bytes: full_at_bytes(max_size_bytes),
            reserve_bytes: MAX_RESERVE_BYTES.min(max_size_bytes / 4),
            when_full,
        }
    }

    /// The limits for a configured `max_size`.
    pub fn with_max_size(max_size_bytes: u64, when_full: OverflowPolicy) -> Self {
        Self::new(Some(max_size_bytes), when_full, 0, 0)
    }

    /// The headroom between `full_at_bytes` and the limit, for the WAL and in-flight batches.
    pub(crate) fn headroom_bytes(&self) -> u64 {
        self.max_size_bytes - self.full_at_bytes
    }

    /// The normal WAL size. Reaching it triggers a checkpoint.
    pub(crate) fn normal_wal_bytes(&self) -> u64 {
        normal_wal_bytes(self.max_size_bytes)
    }

    /// Maximum combined size of the growing blocks of all links.
    pub(crate) fn max_open_blocks_bytes(&self) -> u64 {
        self.max_size_bytes / 128
    }

    /// The most that one slice of a large operation may add to the file.
    pub(crate) fn max_slice_bytes(&self) -> u64 {
        (self.max_size_bytes / 32).min(MAX_SLICE_BYTES)
    }

    /// How much one step frees if the spool is `excess_bytes` over a limit.
    pub(super) fn reclaim_step_bytes(&self, excess_bytes: u64) -> u64 {
        // Free a little more than necessary, so that not every commit is followed by another one.
        let extra_bytes = self.max_slice_bytes() / 32;
        (excess_bytes + extra_bytes).min(self.max_slice_bytes())
    }

    /// Bytes that count against the limit and cannot be freed without losing metrics. The WAL does not count, because
    /// dropping batches makes it grow.
    pub fn unevictable_bytes(&self, usage: SpoolUsage) -> u64 {
        let counted_bytes = self.bytes_against_limit(usage);
        if usage.held_bytes == 0 {
            return counted_bytes;
        }

        // Evicting a held batch frees nothing if another link still needs it, so sum up what would remain.
        let undelivered_bytes = usage
            .backlog_bytes
            .saturating_add(usage.unacknowledged_bytes)
            .saturating_add(usage.set_aside_bytes - self.exempt_set_aside_bytes(usage));
        counted_bytes.min(undelivered_bytes)
    }

    /// The part of [`Self::unevictable_bytes`] that belongs to unacknowledged batches.
    pub(crate) fn unacknowledged_file_bytes(&self, usage: SpoolUsage) -> u64 {
        let unacknowledged = u128::from(usage.unacknowledged_bytes);
        let undelivered =
            unacknowledged + u128::from(usage.backlog_bytes) + u128::from(usage.set_aside_bytes);
        let share = u128::from(self.unevictable_bytes(usage)) * unacknowledged / undelivered.max(1);
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    /// Bytes by which the undelivered batches can grow before the spool overflows.
    pub(crate) fn free_bytes(&self, usage: SpoolUsage) -> u64 {
        self.full_at_bytes.saturating_sub(self.unevictable_bytes(usage))
    }

    /// The part of [`Self::unevictable_bytes`] that does not fit.
    pub fn excess_bytes(&self, usage: SpoolUsage) -> u64 {
        self.unevictable_bytes(usage).saturating_sub(self.full_at_bytes)
    }

    /// Bytes of set-aside batches to drop. They may use their allowance plus any space that the backlog leaves free.
    /// Always 0 with `when_full: refuse`.
    pub(crate) fn set_aside_excess_bytes(&self, usage: SpoolUsage) -> u64 {
        let allowed_bytes = self.set_aside_allowance_bytes() + self.free_bytes(usage);
        self.exempt_set_aside_bytes(usage).saturating_sub(allowed_bytes)
    }

    /// Bytes above the soft limit, where the spool starts to compact everything and to evict held batches. It is an
    /// eighth of `max_size` below `full_at_bytes`, so that the space is free before new metrics need it.
    pub fn soft_excess_bytes(&self, usage: SpoolUsage) -> u64 {
        let soft_limit = self.full_at_bytes.saturating_sub(self.max_size_bytes / 8);
        self.live_bytes(usage).saturating_sub(soft_limit)
    }

    /// Bytes that evicting all held batches would free.
    pub fn evictable_bytes(&self, usage: SpoolUsage) -> u64 {
        self.bytes_against_limit(usage) - self.unevictable_bytes(usage)
    }

    /// Whether the pages in use are within the limit even if the held batches count.
    pub(crate) fn fits_with_held(&self, usage: SpoolUsage) -> bool {
        self.bytes_against_limit(usage) <= self.full_at_bytes
    }

    /// Bytes by which the spool can grow without evicting a held batch.
    pub(crate) fn free_bytes_with_held(&self, usage: SpoolUsage) -> u64 {
        self.full_at_bytes.saturating_sub(self.bytes_against_limit(usage))
    }

    /// Bytes of pages that count against the limit, including held batches.
    fn bytes_against_limit(&self, usage: SpoolUsage) -> u64 {
        self.live_bytes(usage)
            .saturating_sub(self.exempt_set_aside_bytes(usage))
    }

    /// Bytes of pages without the records and the deleted parts of blocks.
    fn live_bytes(&self, usage: SpoolUsage) -> u64 {
        // A block that was written under a higher limit may be larger than all blocks together are now.
        let max_dead_bytes = self
            .max_open_blocks_bytes()
            .max(self.headroom_bytes() / 3)
            .max(usage.max_dead_bytes_in_block);
        let dead_bytes = usage.dead_bytes.min(max_dead_bytes);
        usage.pages_bytes.saturating_sub(usage.records_bytes + dead_bytes)
    }

    /// Bytes of set-aside batches that do not displace the backlog.
    fn exempt_set_aside_bytes(&self, usage: SpoolUsage) -> u64 {
        match self.when_full {
            OverflowPolicy::Refuse => usage.set_aside_bytes.min(self.set_aside_allowance_bytes()),
            // The spool drops the set-aside batches that do not fit.
            OverflowPolicy::DropOldest => usage.set_aside_bytes,
        }
    }

    /// The allowance for set-aside batches on top of the limit.
    fn set_aside_allowance_bytes(&self) -> u64 {
        self.max_size_bytes / 8
    }

    /// Whether a reader is preventing the WAL from being reused.
    pub(crate) fn is_wal_oversized(&self, wal_bytes: u64) -> bool {
        wal_bytes > 2 * self.normal_wal_bytes()
    }

    /// Whether an oversized WAL fills the remaining space. This happens only while another process is reading the file.
    pub(crate) fn is_filled_by_wal(&self, usage: SpoolUsage) -> bool {
        if usage.wal_bytes <= self.normal_wal_bytes() {
            return false;
        }

        let pages_bytes = self.bytes_against_limit(usage).min(self.full_at_bytes);
        pages_bytes + usage.wal_bytes >= self.max_size_bytes
    }

    /// Whether the spool has stopped accepting metrics.
    pub(crate) fn is_full(&self, usage: SpoolUsage) -> bool {
        let is_over_limit = self.when_full == OverflowPolicy::Refuse && self.excess_bytes(usage) > 0;
        is_over_limit || self.is_filled_by_wal(usage)
    }
}

/// The part of `max_size_bytes` that remains after the WAL and the headroom for in-flight batches.
fn full_at_bytes(max_size_bytes: u64) -> u64 {
    let in_flight_bytes = MAX_HEADROOM_BYTES.min(max_size_bytes / 8);
    max_size_bytes.saturating_sub(in_flight_bytes + normal_wal_bytes(max_size_bytes))
}

/// The normal WAL size: 4 MiB, or less for a small spool.
fn normal_wal_bytes(max_size_bytes: u64) -> u64 {
    (max_size_bytes / 16).clamp(MIN_WAL_BYTES, MAX_WAL_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_is_4_gib_or_half_of_the_free_space() {
        let large_disk = SpoolLimits::new(None, OverflowPolicy::Refuse, 100 * 1024 * MIB, 0);
        assert_eq!(large_disk.max_size_bytes, 4 * 1024 * MIB);

        let small_disk = SpoolLimits::new(None, OverflowPolicy::Refuse, 1024 * MIB, 0);
        assert_eq!(small_disk.max_size_bytes, 512 * MIB);

        let explicit_limit = SpoolLimits::new(Some(900 * MIB), OverflowPolicy::Refuse, 1024 * MIB, 0);
        assert_eq!(explicit_limit.max_size_bytes, 900 * MIB);
    }

    #[test]
    fn a_limit_that_follows_the_disk_has_space_for_the_existing_backlog() {
        for used_bytes in [MIB, 100 * MIB, 3000 * MIB] {
            let limits = SpoolLimits::new(None, OverflowPolicy::DropOldest, used_bytes, used_bytes);
            let usage = SpoolUsage { pages_bytes: used_bytes, ..SpoolUsage::default() };
            assert_eq!(limits.excess_bytes(usage), 0, "{used_bytes} bytes");
        }
    }

    #[test]
    fn the_spool_rejects_early_enough_for_in_flight_batches() {
        for size_mib in [16, 64, 1024, 20 * 1024] {
            let limits = SpoolLimits::new(Some(size_mib * MIB), OverflowPolicy::Refuse, 0, 0);
            assert!(limits.full_at_bytes + limits.normal_wal_bytes() < limits.max_size_bytes);
            assert!(limits.full_at_bytes >= limits.max_size_bytes / 16 * 13);
        }
    }

    #[test]
    fn metrics_that_have_left_the_blocks_of_all_links_free_space() {
        for size_mib in [16, 512, 4096, 100 * 1024] {
            let limits = SpoolLimits::new(Some(size_mib * MIB), OverflowPolicy::Refuse, 0, 0);
            let dead_bytes = limits.max_open_blocks_bytes();
            let usage = SpoolUsage {
                pages_bytes: limits.full_at_bytes + dead_bytes,
                dead_bytes,
                ..SpoolUsage::default()
            };
            assert!(!limits.is_full(usage), "{size_mib} MiB");
        }
    }

    #[test]
    fn an_oversized_wal_makes_a_spool_reject_and_never_drop() {
        for when_full in [OverflowPolicy::Refuse, OverflowPolicy::DropOldest] {
            let limits = SpoolLimits::new(Some(64 * MIB), when_full, 0, 0);
            let usage =
                |pages_bytes, wal_bytes| SpoolUsage { pages_bytes, wal_bytes, ..SpoolUsage::default() };
            let pages_bytes = limits.full_at_bytes;

            let normal_wal = usage(pages_bytes, limits.normal_wal_bytes());
            assert_eq!(limits.excess_bytes(normal_wal), 0);
            assert!(!limits.is_full(normal_wal));

            let oversized_wal = usage(pages_bytes, limits.max_size_bytes - pages_bytes);
            assert_eq!(limits.excess_bytes(oversized_wal), 0);
            assert!(limits.is_full(oversized_wal));
            assert!(
                limits.is_full(SpoolUsage { held_bytes: pages_bytes, ..oversized_wal }),
                "eviction frees no disk space"
            );

            let lowered_limit = usage(2 * limits.max_size_bytes, limits.normal_wal_bytes() + PAGE_BYTES);
            assert!(!limits.is_filled_by_wal(lowered_limit), "an ordinary WAL after the limit was lowered");

            let over_limit = usage(pages_bytes + 10, 0);
            assert_eq!(limits.excess_bytes(over_limit), 10);
            assert_eq!(limits.is_full(over_limit), when_full == OverflowPolicy::Refuse);
        }
    }
}
