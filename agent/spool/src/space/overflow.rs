//! Overflow: the only case in which the spool gives up a batch that no reader has acknowledged (I31).
//!
//! Shortly before the spool would block or drop, a link sends its backlog to the broker without waiting for
//! acknowledgements. At the limit, the spool evicts the oldest batches that the broker has confirmed, provided that this
//! frees the space. The newest slice always stays: evicting it would only postpone the limit by moments, and a healthy
//! link could no longer resend.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::pace::BacklogState;
use forwarder::{Lane, WallTime};
use tokio::time::Instant;
use topology::model::OverflowPolicy;

use crate::backlog::SpoolLink;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::sqlite::{self, PAGE_BYTES, RETAINED_FREE_PAGES};
use crate::store::Store;
use crate::tables::tally::{self, TallyAccount};
use crate::tables::{batches, deliveries, links, unacknowledged};
use crate::{BatchTotals, Spool, SpoolError, SpoolLinkReport, SpoolReport};

/// Overflow starts when the free space falls below this, or below an eighth of a small spool.
const MAX_OVERFLOW_HEADROOM_BYTES: u64 = 64 * 1024 * 1024;
/// A backlog is near a size limit once less than this fraction is free.
const NEAR_LIMIT_DIVISOR: u64 = 4;
/// The pace keeps the oldest batch this much younger than `max_age`.
const MAX_AGE_MARGIN: Duration = Duration::from_secs(15);
/// The minimum interval between two checks for overflow.
const OVERFLOW_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// One eviction chooses from this many of each link's oldest unacknowledged batches.
const CANDIDATES_PER_LINK: usize = 1024;
/// Maximum number of batches that one transaction evicts.
const MAX_EVICTIONS_PER_TRANSACTION: usize = 256;
/// A spool keeps one tombstone per this many bytes of `max_size`, so that they use about 5% of it.
const BYTES_PER_TOMBSTONE: u64 = 1024;
/// Each watermark update reads all tombstones, which takes about 20 ms for this many.
const MAX_TOMBSTONES: u64 = 128 * 1024;

impl Spool {
    /// Tells the links how close they are to a limit, through their pacers and [`crate::UnackedSummary::is_overflowing`].
    pub(crate) fn publish_overflow_state(&mut self, now: WallTime) -> Result<(), SpoolError> {
        if self
            .overflow_updated_at
            .is_some_and(|time| time.elapsed() < OVERFLOW_CHECK_INTERVAL)
        {
            return Ok(());
        }
        self.overflow_updated_at = Some(Instant::now());

        // Most of the time, no link has anything to send and no report is needed.
        let has_unsent = |link: &SpoolLink| Lane::ALL.into_iter().any(|lane| link.leases.has_unsent(lane));
        let report = if self.store.backlog.links.iter().any(has_unsent) {
            self.report()?
        } else {
            SpoolReport::default()
        };

        for (index, config) in LinkIndex::enumerate(&self.store.config.links) {
            let mut is_overflowing = false;
            let mut backlog = BacklogState::default();
            if has_unsent(&self.store.backlog.links[index])
                && let Some(link) = report.links.iter().find(|link| link.name == config.name)
            {
                is_overflowing =
                    config.awaits_acks && should_overflow(&self.store, index, link, &report, now);
                backlog = describe_backlog(&self.store, index, link, &report, now)?;
            }

            let leases = &self.store.backlog.links[index].leases;
            leases.unacked_summary.lock().is_overflowing = is_overflowing;
            leases.pacer.lock().observe_backlog(backlog);
        }
        Ok(())
    }
}

fn describe_backlog(
    store: &Store,
    index: LinkIndex,
    link: &SpoolLinkReport,
    spool: &SpoolReport,
    now: WallTime,
) -> Result<BacklogState, SpoolError> {
    let mut backlog = store.backlog.measure_backlog(&store.db, index, link.queued_lines())?;

    let is_near_spool_limit = spool.backlog_headroom_bytes() < spool.limit_bytes / NEAR_LIMIT_DIVISOR;
    let is_near_link_limit = store
        .max_link_bytes(index)
        .is_some_and(|limit| link.backlog.estimated_file_bytes() > limit - limit / NEAR_LIMIT_DIVISOR);
    backlog.is_near_limit = is_near_spool_limit || is_near_link_limit;

    if let Some(max_age) = store.config.links[index].max_age
        && let Some(oldest) = link.oldest_ms
    {
        backlog.expiring = (now.since(oldest) + MAX_AGE_MARGIN)
            .saturating_sub(max_age)
            .min(MAX_AGE_MARGIN);
    }
    Ok(backlog)
}

fn should_overflow(
    store: &Store,
    index: LinkIndex,
    link: &SpoolLinkReport,
    spool: &SpoolReport,
    now: WallTime,
) -> bool {
    // The link's own limits would soon drop its backlog.
    if let Some(max_age) = store.config.links[index].max_age
        && link.oldest_ms.is_some_and(|oldest| now.since(oldest) > max_age / 2)
    {
        return true;
    }
    if store
        .max_link_bytes(index)
        .is_some_and(|limit| link.backlog.estimated_file_bytes() > limit / 2)
    {
        return true;
    }

    if !should_keep_ingest_headroom(store) {
        return false;
    }

    // The broker gets only as much as the spool may soon have to evict. The factor allows for the error of the
    // estimate.
    let headroom = MAX_OVERFLOW_HEADROOM_BYTES.min(spool.limit_bytes / 8);
    let shortfall = headroom.saturating_sub(spool.backlog_headroom_bytes().min(replay_headroom_bytes(store)));
    spool.is_full || link.unacknowledged.estimated_file_bytes() < 2 * shortfall
}

/// Bytes by which the spool can grow before it evicts batches that a replay needs. These may be the only copy, so
/// the batches that the broker has go first.
fn replay_headroom_bytes(store: &Store) -> u64 {
    if store.replays.unfinished_links().is_empty() {
        return u64::MAX;
    }
    store
        .space
        .budget
        .limits
        .free_bytes_with_held(store.space.budget.usage)
}

/// A draining agent has no producers to block, but its self-metrics could still cause drops.
fn should_keep_ingest_headroom(store: &Store) -> bool {
    !store.acks.shared.lock().is_draining || store.config.when_full == OverflowPolicy::DropOldest
}

/// The space that the backlog of `link` leaves for its unacknowledged batches, if the link has a limit.
pub(crate) fn max_unacknowledged_bytes(store: &Store, link: LinkIndex) -> Result<Option<u64>, SpoolError> {
    if !store.config.links[link].awaits_acks {
        return Ok(None);
    }
    let Some(limit) = store.max_link_bytes(link) else {
        return Ok(None);
    };

    let remaining_bytes = limit.saturating_sub(store.backlog_bytes(link)?);
    Ok(Some(remaining_bytes.max(store.space.budget.limits.max_slice_bytes())))
}

/// Evicts about `bytes` of unacknowledged batches, because `link` is at its own limit.
pub(crate) fn evict_unacked_for_link(
    store: &mut Store,
    link: LinkIndex,
    bytes: u64,
    now: WallTime,
) -> Result<BatchTotals, SpoolError> {
    let links = [store.backlog.links[link].id];
    let candidates = unacked_eviction_candidates(store, &links)?;
    evict_unacknowledged(store, &links, candidates, bytes, now)
}

/// Evicts some unacknowledged batches if the spool or the disk is full, and if they can free enough space. Returns
/// whether it evicted any.
pub(crate) fn evict_unacked_if_full(store: &mut Store, now: WallTime) -> Result<bool, SpoolError> {
    // The topology sets the limits. A configuration from the spool file has only an estimate, so evict nothing.
    if store.config.is_from_spool_file || store.space.budget.usage.unacknowledged_bytes == 0 {
        return Ok(false);
    }

    let slice_bytes = store.space.budget.limits.max_slice_bytes();
    let missing_for_ingest = bytes_to_free(store)?;
    let missing_for_replay = slice_bytes.saturating_sub(replay_headroom_bytes(store));
    let missing_bytes = missing_for_ingest.max(missing_for_replay);
    let can_free_enough = store
        .space
        .budget
        .limits
        .unacknowledged_file_bytes(store.space.budget.usage)
        >= missing_bytes + slice_bytes;
    if missing_bytes == 0 || !can_free_enough || !should_keep_ingest_headroom(store) {
        return Ok(false);
    }

    // A replay that lacks the later values of its points would leave older ones behind, so it gives way instead.
    let is_for_replay = missing_for_ingest == 0;
    let pins = store.replay_pins();

    // Links share one stored copy of a batch, so evicting a batch that another link has yet to send frees no space.
    let links = links::all_ids(&store.db)?;
    let mut candidates = Vec::new();
    for id in unacked_eviction_candidates(store, &links)? {
        if candidates.len() < MAX_EVICTIONS_PER_TRANSACTION
            && !deliveries::is_unsent_on_any_link(&store.db, id)?
            && !(is_for_replay && pins.may_update_selection(&store.db, id)?)
        {
            candidates.push(id);
        }
    }

    let bytes = store.space.budget.limits.reclaim_step_bytes(missing_bytes);
    let evicted_amount = evict_unacknowledged(store, &links, candidates, bytes, now)?;
    store.refresh_usage();
    Ok(evicted_amount.batches > 0)
}

/// The bytes that must be freed before the spool stops blocking or dropping.
fn bytes_to_free(store: &Store) -> Result<u64, SpoolError> {
    let mut missing_on_disk = store.space.disk_bytes_needed_to_resume().unwrap_or(0);
    if missing_on_disk > 0 {
        // Earlier evictions may not have shrunk the file yet.
        let (_, free_pages) = sqlite::page_counts(&store.db)?;
        let returnable_bytes = free_pages.saturating_sub(RETAINED_FREE_PAGES) * PAGE_BYTES;
        missing_on_disk = missing_on_disk.saturating_sub(returnable_bytes);
    }
    Ok(store.space.budget.excess_bytes().max(missing_on_disk))
}

fn unacked_eviction_candidates(store: &Store, links: &[LinkRowId]) -> Result<Vec<BatchRowId>, SpoolError> {
    let mut ids = BTreeSet::new();
    for &link in links {
        let batches =
            unacknowledged::find(&store.db, link, &(BatchRowId::MIN..=BatchRowId::MAX), CANDIDATES_PER_LINK)?;
        ids.extend(batches.iter().map(|batch| batch.id));
    }
    Ok(ids.into_iter().collect())
}

/// Evicts the first `bytes` of `candidates`. Evicts nothing if there are too few candidates.
fn evict_unacknowledged(
    store: &mut Store,
    links: &[LinkRowId],
    candidates: Vec<BatchRowId>,
    bytes: u64,
    now: WallTime,
) -> Result<BatchTotals, SpoolError> {
    let tombstones = tally::account_total(&store.db, TallyAccount::Evicted)?
        .batches
        .unsigned_abs();
    let max_tombstones = MAX_TOMBSTONES.min(store.space.budget.limits.max_size_bytes / BYTES_PER_TOMBSTONE);
    let keeps_tombstones = tombstones < max_tombstones;

    let mut selected_ids = Vec::new();
    let mut selected_bytes = 0;
    for id in candidates {
        selected_ids.push(id);
        selected_bytes += batches::read_batch_totals(&store.db, id)?.estimated_file_bytes();
        if selected_bytes >= bytes || selected_ids.len() == MAX_EVICTIONS_PER_TRANSACTION {
            return store.transact(|transaction| {
                transaction.evict_unacknowledged(links, &selected_ids, keeps_tombstones, now)
            });
        }
    }
    Ok(BatchTotals::default())
}
