//! Queues and cancels replays. The change itself only counts the selected lines, and [`crate::replay`] sends them.

use forwarder::WallTime;
use rusqlite::Connection;

use super::{SpoolChangeAction, SpoolChangeProgress};
use crate::SpoolError;
use crate::ids::BatchDeliveryState::{Queued, Unacknowledged};
use crate::ids::BatchRowId;
use crate::replay::queue::ReplayQueue;
use crate::replay::request::{QueuedReplay, ReplaySelection};
use crate::store::Store;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::names::QueueAndOriginTables;
use crate::tables::{held, links};

impl SpoolChangeProgress {
    /// Sets the number of lines that match the replay's pattern for each of the `deliveries`.
    pub(super) fn count_matching_lines(
        &self,
        db: &Connection,
        names: &mut QueueAndOriginTables,
        bodies: &mut BatchBodyReader,
        deliveries: &mut [DeliveryToChange],
    ) -> Result<(), SpoolError> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        for delivery in deliveries {
            let batch = held::read_content(db, names, bodies, delivery)?;
            delivery.lines = batch.map_or(0, |batch| held::count_matching_metrics(&batch.content, pattern));
        }
        Ok(())
    }

    /// If the change discards whole backlogs, counts their replays as affected.
    pub(super) fn include_discarded_replays(
        &mut self,
        db: &Connection,
        replays: &ReplayQueue,
    ) -> Result<(), SpoolError> {
        if self.action != SpoolChangeAction::Discard || self.accepted_before != WallTime::MAX {
            return Ok(());
        }

        for link in links::read_all(db)? {
            let is_selected = self
                .lists
                .iter()
                .any(|list| list.link == link.name && list.states.contains(&Queued));
            if is_selected && let Some(backlog) = replays.backlog(link.id) {
                let summary = self.summary_for_link(&link.name);
                summary.lines = backlog.lines;
                summary.accepted_first_ms = backlog.requested_at;
                summary.accepted_last_ms = backlog.requested_at;
                if !self.is_dry_run {
                    self.links_with_discarded_replays.push(link.id);
                }
            }
        }
        Ok(())
    }
}

/// Queues the replay of a link whose selected lines `progress` has counted.
pub(crate) fn queue_replay(
    store: &mut Store,
    progress: &mut SpoolChangeProgress,
    link_name: &str,
    selection: ReplaySelection,
    now: WallTime,
) -> Result<(), SpoolError> {
    let Some(link) = links::find_id_by_name(&store.db, link_name)? else {
        return Ok(());
    };
    let summary = progress.affected.iter().find(|summary| summary.link == link_name);
    let lines = summary.map_or(0, |summary| summary.lines);

    // A loss can also affect batches whose receipts have yet to arrive.
    if lines == 0 && selection.lost_ms.is_none() {
        return Ok(());
    }

    let mut first_batch = held::first_held_confirmed_since(&store.db, link, selection.start())?
        .unwrap_or(store.table_cache.next_id);
    for state in [Queued, Unacknowledged] {
        if let Some(batch) =
            deliveries::first_batch_in_state(&store.db, link, state, &(BatchRowId::MIN..=first_batch))?
        {
            first_batch = batch;
        }
    }

    let request = QueuedReplay {
        selection,
        number: 0,
        requested_ms: now,
        first_batch,
        last_batch: progress.last_batch,
        last_timestamp: held::latest_timestamp(&store.db, first_batch)?,
        lines,
    };
    if let Err(error) = store.replays.push(link, request) {
        progress.replay_error = Some(error.to_string());
    }
    Ok(())
}
