//! Retry schedule for set-aside batches.
//!
//! The next hop explicitly rejected each of these batches with a reason. The rejection may have been a mistake, or the
//! cause may have been fixed since, so the spool periodically resends one batch per reason as a probe. Once the next
//! hop accepts it, the other batches with that reason return to the backlog.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::sink::prometheus::SampleFault;
use forwarder::{BackoffPolicy, Lane};
use rusqlite::Connection;
use tokio::time::Instant;

use crate::ids::DeliveryState::Aside;
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::tables::{leased_batch, set_aside};
use crate::transaction::AsideChange;
use crate::{LeasedBatch, Spool, SpoolError, SpoolLink};

/// The exponential backoff between retries of set-aside batches.
const WAITS: BackoffPolicy = BackoffPolicy {
    first: Duration::from_secs(10 * 60),
    longest: Duration::from_secs(24 * 3600),
    ..BackoffPolicy::LINK
};

/// The backoff for batches that a database rejected. It is short because an operator who changes a database setting
/// expects the samples to arrive soon.
const DATABASE_WAITS: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(5), longest: Duration::from_secs(30), ..BackoffPolicy::LINK };
/// Set-aside batches returned to the backlog per transaction.
const RETRIED_AT_ONCE: i64 = 1000;

/// The retry schedule of one link's set-aside batches, per reason. Pure: the caller passes the time.
#[derive(Debug, Default)]
pub(crate) struct AsideRetries(HashMap<String, ReasonRetry>);

#[derive(Debug)]
struct ReasonRetry {
    /// Number of retries that the next hop rejected.
    refusals: u32,
    due: Instant,
    /// Whether a retry is waiting for the next hop's response.
    is_tried: bool,
    /// Number of retries.
    tries: u32,
}

fn waits(reason: &str) -> BackoffPolicy {
    if SampleFault::of_reason(reason).is_some() { DATABASE_WAITS } else { WAITS }
}

impl AsideRetries {
    /// Records that the next hop rejected a batch for this reason, on the first attempt or on a retry.
    pub(crate) fn set_aside(&mut self, reason: &str, now: Instant) {
        let backoff = waits(reason);
        let first_retry = ReasonRetry { refusals: 0, due: now + backoff.first, is_tried: false, tries: 0 };
        let retry = self.0.entry(reason.to_owned()).or_insert(first_retry);

        // Only a rejected retry lengthens the backoff.
        if retry.is_tried {
            retry.is_tried = false;
            retry.refusals += 1;
            retry.due = now + backoff.length(retry.refusals);
        }
    }

    /// Keeps the due times from before a reload if they are earlier. Otherwise frequent reloads would prevent every
    /// retry.
    pub(crate) fn keep_earlier(&mut self, old_schedule: &Self) {
        for (reason, retry) in &mut self.0 {
            if let Some(old_retry) = old_schedule.0.get(reason) {
                retry.due = retry.due.min(old_retry.due);
                retry.tries = old_retry.tries;
            }
        }
    }

    /// A reason whose next retry is due.
    pub(crate) fn due(&self, now: Instant) -> Option<&str> {
        self.0.iter().find(|(_, retry)| retry.due <= now).map(|(reason, _)| reason.as_str())
    }

    /// Records a retry. If the session is lost before the next hop responds, another batch is sent after the same
    /// delay.
    pub(crate) fn tried(&mut self, reason: &str, now: Instant) {
        if let Some(retry) = self.0.get_mut(reason) {
            retry.due = now + waits(reason).length(retry.refusals);
            retry.is_tried = true;
            retry.tries = retry.tries.saturating_add(1);
        }
    }

    /// The relative position of the next batch to retry, from 0 (oldest) to 1 (newest). A golden-ratio sequence spreads
    /// the positions, so that a few permanently rejected batches do not block the healthy ones.
    fn next_place(&self, reason: &str) -> f64 {
        const GOLDEN_RATIO: f64 = 0.618_033_988_75;
        self.0.get(reason).map_or(0.0, |retry| (f64::from(retry.tries) * GOLDEN_RATIO).fract())
    }

    /// Removes this reason, because its batches are gone or are returning to the backlog.
    pub(crate) fn forget(&mut self, reason: &str) {
        self.0.remove(reason);
    }
}

/// Set-aside batches that are returning to the backlog, because the next hop accepted one with the same reason.
#[derive(Debug)]
pub(crate) struct ReturningBatches {
    link: LinkIndex,
    reason: String,
    /// Batches up to this row have returned already.
    after: BatchId,
}

impl Spool {
    /// Whether a lane of `link` has a queued batch, or a set-aside batch that is due for a retry.
    pub(crate) fn can_lease(&self, link: LinkIndex, lane: Lane) -> bool {
        let SpoolLink { leases, retries, .. } = &self.links[link];
        leases.has_waiting(lane) || (lane == leases.newest_lane() && retries.due(Instant::now()).is_some())
    }

    /// Leases a set-aside batch that is due. It counts as set aside until the next hop responds.
    pub(crate) fn lease_set_aside(&mut self, link: LinkIndex) -> Result<Option<LeasedBatch>, SpoolError> {
        let now = Instant::now();
        let SpoolLink { id: link_id, leases, retries } = &mut self.links[link];
        let Some(reason) = retries.due(now).map(str::to_owned) else { return Ok(None) };

        let Some(id) = select_probe_batch(&self.db, *link_id, &reason, retries.next_place(&reason))? else {
            retries.forget(&reason);
            return Ok(None);
        };
        retries.tried(&reason, now);

        let is_in_flight = !leases.recall(id);
        if is_in_flight {
            return Ok(None);
        }

        let names = &mut self.records.names;
        let bodies = &mut self.records.readers.other;
        let Some(batch) = leased_batch::read_one(&self.db, names, bodies, *link_id, Aside, id)? else {
            self.in_memory.damaged.insert(id);
            return Ok(None);
        };

        leases.lease_again(id);
        tracing::debug!(batch = %id, link = self.config.links[link].name, "retrying a set-aside batch");
        Ok(Some(LeasedBatch { first: id, last: id, batch }))
    }

    /// Updates the retry schedules after a commit.
    pub(crate) fn note_asides(&mut self, changes: Vec<(LinkIndex, AsideChange)>) {
        for (link, change) in changes {
            let retries = &mut self.links[link].retries;
            match change {
                AsideChange::SetAside(reason) => retries.set_aside(&reason, Instant::now()),
                AsideChange::Delivered(reason) => {
                    retries.forget(&reason);
                    self.maintenance.returning.push(ReturningBatches { link, reason, after: BatchId::NONE });
                }
            }
        }
    }

    /// Returns set-aside batches of `link` to its backlog. Each is leased separately, so that another rejection affects
    /// only that batch.
    pub(crate) fn wait_again(&mut self, link_id: LinkId, ids: &[BatchId]) -> Result<(), SpoolError> {
        self.transact(|transaction| {
            for &id in ids {
                transaction.move_delivery(link_id, link_id, Aside, id)?;
            }
            Ok(())
        })?;

        self.note_requeued(ids.first().copied());
        if let Some(link) = self.links.iter().find(|link| link.id == link_id) {
            link.leases.wait_again(ids);
        }
        Ok(())
    }

    /// Records that old batches have joined a backlog. Those from `first_set_aside` onward were set aside, so they are
    /// not compacted yet.
    pub(crate) fn note_requeued(&mut self, first_set_aside: Option<BatchId>) {
        if let Some(first) = first_set_aside {
            self.records.compactor.rescan_from(first);
        }
        self.budget.forget_links();
        self.measure();
    }

    /// Moves the next batches of `requeue` to the backlog. Returns the last id, or `None` if none were left.
    fn return_to_backlog(&mut self, requeue: &ReturningBatches) -> Result<Option<BatchId>, SpoolError> {
        let link = self.links[requeue.link].id;
        let ids = set_aside::find(&self.db, link, Some(&requeue.reason), requeue.after, RETRIED_AT_ONCE)?;
        self.wait_again(link, &ids)?;
        Ok(ids.last().copied())
    }

    /// Returns set-aside batches to the backlog if the next hop accepted one with the same reason.
    pub(crate) fn tick_set_aside(&mut self) -> Result<(), SpoolError> {
        let Some(requeue) = self.maintenance.returning.pop() else { return Ok(()) };

        // Each batch is requeued once. If it is rejected again, it stays set aside.
        if let Some(after) = self.return_to_backlog(&requeue)? {
            self.maintenance.returning.push(ReturningBatches { after, ..requeue });
        }
        Ok(())
    }
}

/// Selects one of the batches that `link` has set aside for `reason`, near the relative `position` from 0 to 1.
fn select_probe_batch(
    db: &Connection,
    link: LinkId,
    reason: &str,
    position: f64,
) -> Result<Option<BatchId>, rusqlite::Error> {
    let (first, last) = set_aside::bounds(db, link, reason)?;
    #[expect(clippy::cast_possible_truncation, reason = "the position is between two row ids")]
    let offset = (position * (last - first + 1) as f64) as i64;
    let candidate = set_aside::next(db, link, Some(reason), (first + offset).previous())?;

    // Future samples become valid in timestamp order, and sending a later one first would put the rest out of order.
    if SampleFault::of_reason(reason) == Some(SampleFault::InFuture) {
        return set_aside::earliest(db, link, reason);
    }

    match candidate {
        Some(id) => Ok(Some(id)),
        // Wrap around to the oldest batch.
        None => set_aside::next(db, link, Some(reason), BatchId::NONE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_wait_before_a_retry_doubles_from_ten_minutes_to_a_day() {
        let mut retries = AsideRetries::default();
        let mut now = Instant::now();
        retries.set_aside("loop", now);

        for minutes in [10, 20, 40, 80, 160, 320, 640, 1280, 1440, 1440] {
            // More batches with the same reason change nothing.
            retries.set_aside("loop", now + MINUTE);
            let due = now + MINUTE * minutes;
            assert_eq!(retries.due(due - MINUTE), None);
            assert_eq!(retries.due(due), Some("loop"));

            retries.tried("loop", due);
            assert_eq!(retries.due(due), None, "only one batch is sent at first");

            retries.set_aside("loop", due);
            now = due;
        }

        retries.forget("loop");
        assert_eq!(retries.due(now + MINUTE * 10_000), None);
    }

    #[test]
    fn without_a_response_the_backoff_does_not_grow() {
        let mut retries = AsideRetries::default();
        let now = Instant::now();

        retries.set_aside("loop", now);
        retries.tried("loop", now + MINUTE * 10);

        assert_eq!(retries.due(now + MINUTE * 20), Some("loop"));
    }
}
