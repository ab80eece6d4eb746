//! Retry schedule for set-aside batches.
//!
//! The next hop explicitly rejected each of these batches with a reason. The rejection may have been a mistake, or the
//! cause may have been fixed since, so the spool periodically resends one batch per reason as a probe. Once the next
//! hop accepts it, the other batches with that reason return to the backlog.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::sink::prometheus::SampleRejectionReason;
use forwarder::{BackoffPolicy, Lane};
use rusqlite::Connection;
use tokio::time::Instant;

use crate::backlog::{Backlog, SpoolLink};
use crate::ids::BatchDeliveryState::SetAside;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::store::{CachedTableState, Store};
use crate::tables::{leased_batch, set_aside};
use crate::transaction::SetAsideBatchEvent;
use crate::{LeasedBatch, SpoolConfig, SpoolError};

/// The exponential backoff between retries of set-aside batches.
const SET_ASIDE_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial_delay: Duration::from_secs(10 * 60),
    max_delay: Duration::from_secs(24 * 3600),
    ..BackoffPolicy::LINK
};

/// The backoff for batches that a database rejected. It is short because an operator who changes a database setting
/// expects the samples to arrive soon.
const DATABASE_REJECTION_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial_delay: Duration::from_secs(5),
    max_delay: Duration::from_secs(30),
    ..BackoffPolicy::LINK
};
/// Set-aside batches returned to the backlog per transaction.
const MAX_REQUEUES_PER_TRANSACTION: i64 = 1000;

/// The retry schedule of one link's set-aside batches, per reason. Pure: the caller passes the time.
#[derive(Debug, Default)]
pub(crate) struct SetAsideRetrySchedule(HashMap<String, SetAsideRetryBackoff>);

#[derive(Debug)]
struct SetAsideRetryBackoff {
    /// Number of retries that the next hop rejected.
    rejections: u32,
    due_at: Instant,
    /// Whether a retry is waiting for the next hop's response.
    is_in_flight: bool,
    /// Number of retries.
    attempts: u32,
}

fn backoff_for_reason(reason: &str) -> BackoffPolicy {
    if SampleRejectionReason::from_reason(reason).is_some() {
        DATABASE_REJECTION_BACKOFF
    } else {
        SET_ASIDE_BACKOFF
    }
}

impl SetAsideRetrySchedule {
    /// Records that the next hop rejected a batch for this reason, on the first attempt or on a retry.
    pub(crate) fn on_rejection(&mut self, reason: &str, now: Instant) {
        let backoff = backoff_for_reason(reason);
        let first_retry = SetAsideRetryBackoff {
            rejections: 0,
            due_at: now + backoff.initial_delay,
            is_in_flight: false,
            attempts: 0,
        };
        let retry = self.0.entry(reason.to_owned()).or_insert(first_retry);

        // Only a rejected retry lengthens the backoff.
        if retry.is_in_flight {
            retry.is_in_flight = false;
            retry.rejections += 1;
            retry.due_at = now + backoff.delay_after(retry.rejections);
        }
    }

    /// Keeps the due times from before a reload if they are earlier. Otherwise frequent reloads would prevent every
    /// retry.
    pub(crate) fn keep_earlier_due_times(&mut self, old_schedule: &Self) {
        for (reason, retry) in &mut self.0 {
            if let Some(old_retry) = old_schedule.0.get(reason) {
                retry.due_at = retry.due_at.min(old_retry.due_at);
                retry.attempts = old_retry.attempts;
            }
        }
    }

    /// A reason whose next retry is due.
    pub(crate) fn rejection_due_for_retry(&self, now: Instant) -> Option<&str> {
        self.0
            .iter()
            .find(|(_, retry)| retry.due_at <= now)
            .map(|(reason, _)| reason.as_str())
    }

    /// Records a retry. If the session is lost before the next hop responds, another batch is sent after the same
    /// delay.
    pub(crate) fn on_retry(&mut self, reason: &str, now: Instant) {
        if let Some(retry) = self.0.get_mut(reason) {
            retry.due_at = now + backoff_for_reason(reason).delay_after(retry.rejections);
            retry.is_in_flight = true;
            retry.attempts = retry.attempts.saturating_add(1);
        }
    }

    /// The relative position of the next batch to retry, from 0 (oldest) to 1 (newest). A golden-ratio sequence spreads
    /// the positions, so that a few permanently rejected batches do not block the healthy ones.
    fn next_probe_position(&self, reason: &str) -> f64 {
        const GOLDEN_RATIO: f64 = 0.618_033_988_75;
        self.0
            .get(reason)
            .map_or(0.0, |retry| (f64::from(retry.attempts) * GOLDEN_RATIO).fract())
    }

    /// Removes this reason, because its batches are gone or are returning to the backlog.
    pub(crate) fn remove_reason(&mut self, reason: &str) {
        self.0.remove(reason);
    }
}

/// Set-aside batches that are returning to the backlog, because the next hop accepted one with the same reason.
#[derive(Debug)]
pub(crate) struct SetAsideRequeue {
    link: LinkIndex,
    reason: String,
    /// Batches up to this row have returned already.
    after: BatchRowId,
}

impl Backlog {
    /// Whether a lane of `link` has a queued batch, or a set-aside batch that is due for a retry.
    pub(crate) fn can_lease(&self, link: LinkIndex, lane: Lane) -> bool {
        let SpoolLink { leases, retries, .. } = &self.links[link];
        leases.has_leasable_batch(lane)
            || (lane == leases.lane_for_new_batches()
                && retries.rejection_due_for_retry(Instant::now()).is_some())
    }

    /// Leases a set-aside batch that is due. It counts as set aside until the next hop responds.
    pub(crate) fn lease_set_aside(
        &mut self,
        db: &Connection,
        config: &SpoolConfig,
        table_cache: &mut CachedTableState,
        link: LinkIndex,
    ) -> Result<Option<LeasedBatch>, SpoolError> {
        let now = Instant::now();
        let SpoolLink { id: link_id, leases, retries } = &mut self.links[link];
        let Some(reason) = retries.rejection_due_for_retry(now).map(str::to_owned) else {
            return Ok(None);
        };

        let Some(id) = select_probe_batch(db, *link_id, &reason, retries.next_probe_position(&reason))?
        else {
            retries.remove_reason(&reason);
            return Ok(None);
        };
        retries.on_retry(&reason, now);

        let is_in_flight = !leases.try_recall(id);
        if is_in_flight {
            return Ok(None);
        }

        let names = &mut table_cache.names;
        let bodies = &mut table_cache.body_readers.general;
        let Some(batch) = leased_batch::read_single_batch(db, names, bodies, *link_id, SetAside, id)? else {
            self.corrupt_batches.insert(id);
            return Ok(None);
        };

        leases.lease_for_retry(id);
        tracing::debug!(batch = %id, link = config.links[link].name, "retrying a set-aside batch");
        Ok(Some(LeasedBatch { first: id, last: id, batch }))
    }

    /// Updates the retry schedules after a commit.
    pub(crate) fn apply_set_aside_changes(&mut self, changes: Vec<(LinkIndex, SetAsideBatchEvent)>) {
        for (link, change) in changes {
            let retries = &mut self.links[link].retries;
            match change {
                SetAsideBatchEvent::SetAside(reason) => retries.on_rejection(&reason, Instant::now()),
                SetAsideBatchEvent::Delivered(reason) => {
                    retries.remove_reason(&reason);
                    self.pending_requeues
                        .push(SetAsideRequeue { link, reason, after: BatchRowId::NONE });
                }
            }
        }
    }
}

/// Returns set-aside batches of `link` to its backlog. Each is leased separately, so that another rejection affects
/// only that batch.
pub(crate) fn requeue_set_aside(
    store: &mut Store,
    link_id: LinkRowId,
    ids: &[BatchRowId],
) -> Result<(), SpoolError> {
    store.transact(|transaction| {
        for &id in ids {
            transaction.move_delivery(link_id, link_id, SetAside, id)?;
        }
        Ok(())
    })?;

    on_batches_requeued(store, ids.first().copied());
    if let Some(link) = store.backlog.links.iter().find(|link| link.id == link_id) {
        link.leases.requeue_set_aside_rows(ids);
    }
    Ok(())
}

/// Records that old batches have joined a backlog. Those from `first_set_aside` onward were set aside, so they are
/// not compacted yet.
pub(crate) fn on_batches_requeued(store: &mut Store, first_set_aside: Option<BatchRowId>) {
    if let Some(first) = first_set_aside {
        store.table_cache.compactor.schedule_rescan_from(first);
    }
    store.space.budget.reset_link_state();
    store.refresh_usage();
}

/// Returns set-aside batches to the backlog if the next hop accepted one with the same reason.
pub(crate) fn continue_set_aside_requeue(store: &mut Store) -> Result<(), SpoolError> {
    let Some(requeue) = store.backlog.pending_requeues.pop() else {
        return Ok(());
    };

    // Each batch is requeued once. If it is rejected again, it stays set aside.
    match requeue_next_set_aside_slice(store, &requeue) {
        Ok(Some(after)) => store
            .backlog
            .pending_requeues
            .push(SetAsideRequeue { after, ..requeue }),
        Ok(None) => {}
        Err(error) => {
            // Schedule another probe. Retrying on every tick would block the maintenance that frees space.
            store.backlog.links[requeue.link]
                .retries
                .on_rejection(&requeue.reason, Instant::now());
            return Err(error);
        }
    }
    Ok(())
}

/// Moves the next batches of `requeue` to the backlog. Returns the last id, or `None` if none were left.
fn requeue_next_set_aside_slice(
    store: &mut Store,
    requeue: &SetAsideRequeue,
) -> Result<Option<BatchRowId>, SpoolError> {
    let link = store.backlog.links[requeue.link].id;
    let ids = set_aside::find_set_aside(
        &store.db,
        link,
        Some(&requeue.reason),
        requeue.after,
        MAX_REQUEUES_PER_TRANSACTION,
    )?;
    requeue_set_aside(store, link, &ids)?;
    Ok(ids.last().copied())
}

/// Selects one of the batches that `link` has set aside for `reason`, near the relative `position` from 0 to 1.
fn select_probe_batch(
    db: &Connection,
    link: LinkRowId,
    reason: &str,
    position: f64,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let (first, last) = set_aside::id_bounds_for_reason(db, link, reason)?;
    #[expect(clippy::cast_possible_truncation, reason = "the position is between two row ids")]
    let offset = (position * (last - first + 1) as f64) as i64;
    let candidate = set_aside::next_set_aside(db, link, Some(reason), (first + offset).previous())?;

    // Future samples become valid in timestamp order, and sending a later one first would put the rest out of order.
    if SampleRejectionReason::from_reason(reason) == Some(SampleRejectionReason::InFuture) {
        return set_aside::batch_with_earliest_sample(db, link, reason);
    }

    match candidate {
        Some(id) => Ok(Some(id)),
        // Wrap around to the oldest batch.
        None => set_aside::next_set_aside(db, link, Some(reason), BatchRowId::NONE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_wait_before_a_retry_doubles_from_ten_minutes_to_a_day() {
        let mut retries = SetAsideRetrySchedule::default();
        let mut now = Instant::now();
        retries.on_rejection("loop", now);

        for minutes in [10, 20, 40, 80, 160, 320, 640, 1280, 1440, 1440] {
            // More batches with the same reason change nothing.
            retries.on_rejection("loop", now + MINUTE);
            let due = now + MINUTE * minutes;
            assert_eq!(retries.rejection_due_for_retry(due - MINUTE), None);
            assert_eq!(retries.rejection_due_for_retry(due), Some("loop"));

            retries.on_retry("loop", due);
            assert_eq!(retries.rejection_due_for_retry(due), None, "only one batch is sent at first");

            retries.on_rejection("loop", due);
            now = due;
        }

        retries.remove_reason("loop");
        assert_eq!(retries.rejection_due_for_retry(now + MINUTE * 10_000), None);
    }

    #[test]
    fn without_a_response_the_backoff_does_not_grow() {
        let mut retries = SetAsideRetrySchedule::default();
        let now = Instant::now();

        retries.on_rejection("loop", now);
        retries.on_retry("loop", now + MINUTE * 10);

        assert_eq!(retries.rejection_due_for_retry(now + MINUTE * 20), Some("loop"));
    }
}
