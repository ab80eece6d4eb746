//! Notices the batches that may reach Graphite after later ones, and requests their correction.

use std::ops::RangeInclusive;

use forwarder::WallTime;

use super::newest_values_file;
use crate::ids::BatchDeliveryState::Held;
use crate::ids::{BatchRowId, LinkIndex};
use crate::store::Store;
use crate::tables::{batches, deliveries};
use crate::{LateDataPolicy, SpoolError};

/// Why batches are late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    Backlog,
    SlowReader,
}

/// Requests a correction for the backlog that the links are sending. Call this before their receipts are committed.
pub(crate) fn note_backlog_in_flight(store: &mut Store) -> Result<(), SpoolError> {
    for link in LinkIndex::all(store.backlog.links.len()) {
        let (leases, last_fresh_batch) = store.backlog.links[link].leases.backlog_in_flight();
        let Some(first) = leases.iter().map(|rows| *rows.start()).min() else {
            continue;
        };

        // A later batch that is already delivered is held.
        let later_batches = first..=BatchRowId::MAX;
        let keeps_order = store.config.links[link].late_data == LateDataPolicy::CorrectIfOvertaken
            && last_fresh_batch < first
            && deliveries::first_batch_in_state(
                &store.db,
                store.backlog.links[link].id,
                Held,
                &later_batches,
            )?
            .is_none();
        if !keeps_order {
            request_correction(store, link, leases, Delay::Backlog)?;
        }
    }
    Ok(())
}

/// Requests a correction for the `late_batches` of `link`, apart from the copies of its current pass.
pub(crate) fn request_correction(
    store: &mut Store,
    link: LinkIndex,
    mut late_batches: Vec<RangeInclusive<BatchRowId>>,
    delay: Delay,
) -> Result<(), SpoolError> {
    if !store.config.links[link].late_data.corrects_delays() {
        return Ok(());
    }

    let link = store.backlog.links[link].id;
    let copies = store.replays.sent_copies(link);
    late_batches.retain(|rows| {
        [rows.start(), rows.end()]
            .iter()
            .any(|row| copies.binary_search(row).is_err())
    });

    let first = late_batches.iter().map(|rows| *rows.start()).min();
    let last = late_batches.iter().map(|rows| *rows.end()).max();
    if let Some((first, last)) = first.zip(last)
        && let Some(accepted_at) = batches::read_first_accept_time(&store.db, Some(first))?
    {
        store
            .replays
            .push_correction(link, &(first..=last), accepted_at, delay);
    }
    Ok(())
}

/// Requests a correction for each link that has a [`newest_values_file`].
pub(crate) fn note_newest_values_files(store: &mut Store, now: WallTime) {
    let last = store.table_cache.next_id.previous();
    for link in &store.backlog.links {
        let lines = newest_values_file::read(&store.config.dir, link.id);
        if let Some(first) = lines.iter().map(|(batch, _)| *batch).min() {
            store
                .replays
                .push_correction(link.id, &(first.min(last)..=last), now, Delay::Backlog);
        }
    }
}
