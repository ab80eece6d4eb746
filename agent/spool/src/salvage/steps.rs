//! Copies a corrupt file into the spool, one slice at a time and as far as the space allows.

use forwarder::WallTime;
use rusqlite::TransactionBehavior;
use tokio::time::Instant;

use crate::salvage::MAX_SLICE_BYTES;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::space::reclaim::make_space;
use crate::sqlite::{self, PAGE_BYTES};
use crate::store::Store;
use crate::tables::losses;
use crate::tables::salvage::progress::SalvageTotals;
use crate::transaction::OutcomeAwaitingSalvage;
use crate::{BatchRowId, SpoolError};

/// Copies the next slice of a corrupt file. Returns whether more can be copied immediately. If space is short, the
/// next slice waits until the links have drained the copied batches.
pub(crate) fn run_salvage_step(store: &mut Store, now: WallTime) -> Result<bool, SpoolError> {
    let Some(salvage) = store.table_cache.salvages.first_mut() else {
        return Ok(false);
    };
    if salvage.open_file().is_err() {
        return Ok(false);
    }

    // Drained batches leave free pages. A small file may also grow, so that the copying gets started.
    let (pages, free_pages) = sqlite::page_counts(&store.db)?;
    let is_small = pages * PAGE_BYTES <= store.space.budget.limits.reserve_bytes / 4;
    let has_free_pages = free_pages * PAGE_BYTES >= 2 * MAX_SLICE_BYTES;
    let is_drained = store.space.budget.excess_bytes() == 0 && (is_small || has_free_pages);

    match make_space(store, SpoolWritePurpose::Transfer { is_drained }, now)? {
        SpaceGrant::Now => {}
        SpaceGrant::Soon => return Ok(true),
        SpaceGrant::AfterDelivery if store.space.budget.usage.held_bytes == 0 => return Ok(false),
        SpaceGrant::AfterDelivery => {
            // The drained batches are held, but the undelivered ones in the corrupt file matter more.
            let bytes = store.space.budget.limits.max_slice_bytes();
            let evicted = store.transact(|transaction| {
                transaction.replay_pins.is_enforced = false;
                transaction.evict_held(bytes)
            })?;
            return Ok(evicted.batches > 0);
        }
    }

    match copy_salvage_slice(store, now) {
        Ok(()) => Ok(true),
        Err(SpoolError::Full(_)) => {
            store.space.enter_disk_full_mode(&store.db);
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

fn copy_salvage_slice(store: &mut Store, now: WallTime) -> Result<(), SpoolError> {
    let Some(salvage) = store.table_cache.salvages.first_mut() else {
        return Ok(());
    };
    let links: Vec<_> = store
        .backlog
        .links
        .iter()
        .map(|link| link.id)
        .zip(&store.config.links)
        .collect();

    let tx = store.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let slice = salvage.copy_slice(&tx, &links, now)?;
    tx.commit()?;
    salvage.on_slice_committed(&slice);

    if !slice.queued_ranges.is_empty() {
        // The links rewind to the salvaged rows, and some of the later cached rows are already delivered.
        store.backlog.clear_batch_cache();
    }

    for (link_id, batches) in &slice.queued_ranges {
        for link in store.backlog.links.iter().filter(|link| link.id == *link_id) {
            link.leases.rewind_for_requeued_rows(*batches.start(), *batches.end());
        }
    }
    for (link_id, reason) in &slice.set_aside {
        for link in store.backlog.links.iter_mut().filter(|link| link.id == *link_id) {
            link.retries.on_rejection(reason, Instant::now());
        }
    }

    if let Some(totals) = slice.final_totals {
        end_salvage(store, totals);
    }
    store.refresh_usage();
    apply_postponed_outcomes(store)
}

/// Applies the outcomes that arrived while their batches were still in the corrupt file. On error they are kept
/// for the next call.
fn apply_postponed_outcomes(store: &mut Store) -> Result<(), SpoolError> {
    let outcomes = std::mem::take(&mut store.postponed_outcomes);
    if outcomes.is_empty() {
        return Ok(());
    }

    let result = store.transact(|transaction| {
        for OutcomeAwaitingSalvage { link, rows, outcome } in &outcomes {
            transaction.apply_outcome(*link, rows.clone(), outcome)?;
        }
        Ok(())
    });
    if result.is_err() {
        store.postponed_outcomes = outcomes;
    }
    result
}

fn end_salvage(store: &mut Store, totals: SalvageTotals) {
    let salvage = store.table_cache.salvages.remove(0);
    store.table_cache.compactor.schedule_rescan_from(BatchRowId::FIRST);

    let are_losses_counted = losses::read_since(&store.db, WallTime::EPOCH)
        .is_ok_and(|losses| losses.iter().all(|loss| loss.lines > 0));
    let is_complete = are_losses_counted && totals.unreadable_batches == 0 && totals.lost_lines == 0;
    let advice = if store.space.budget.is_disk_full {
        "the disk is full, so the old file is deleted"
    } else if is_complete {
        "delete the old file"
    } else {
        "keep the old file if you want to recover the rest"
    };

    tracing::error!(
        aside = %salvage.path().display(),
        batches = totals.batches, lines = totals.lines, unreadable = totals.unreadable_batches,
        lost_lines = totals.lost_lines,
        "the spool file was corrupt: every readable batch was copied; {advice}"
    );

    if store.space.budget.is_disk_full {
        salvage.delete_file();
    }
}
