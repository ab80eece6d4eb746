//! Resends held and unacknowledged batches.
//!
//! A replay copies the batches that it filters or that several links share, and a copy is about five times as large as
//! a compacted original. The replay therefore pins its selection against eviction and, when space is low, copies only
//! as fast as the link delivers.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{Period, Wall};
use rusqlite::Connection;
use topology::model::{Pattern, PatternError};

use super::ChangeAction;
use crate::ids::DeliveryState::{Held, Unacknowledged, Waiting};
use crate::ids::{BatchId, LinkIndex};
use crate::space::Grant;
use crate::space::budget::Purpose;
use crate::tables::bodies::BodyReader;
use crate::tables::deliveries::{self, FoundDelivery};
use crate::tables::held::{self, HeldLines};
use crate::tables::links::{self, ReplayHorizon};
use crate::tables::names::Names;
use crate::tables::tally::{self, Account};
use crate::transaction::ReplayNumbers;
use crate::{Spool, SpoolError, SpoolLink};

/// A confirmation may have happened up to this much later than its stored timestamp.
const CONFIRMED_LATER: Duration = Duration::from_secs(1);
/// A timestamp this far in the future was written by a clock that was ahead.
const AHEAD: Duration = Duration::from_secs(60);

/// The progress of a replay.
#[derive(Debug, Clone)]
pub(super) struct Replay {
    pub(super) confirmed: RangeInclusive<Wall>,
    pattern: Option<Pattern>,
    only_once: bool,
    until_now: bool,
    /// Set for [`ChangeAction::Restore`].
    lost_at: Option<Wall>,
    /// The sequence numbers for the current link, allocated when its first batch is replayed.
    numbers: Option<ReplayNumbers>,
    /// The number of lines that the link has delivered so far, if the replay is blocked waiting for space.
    pub(super) blocked_at_delivered: Option<i64>,
}

impl Replay {
    /// Creates the replay for `action`. Returns `None` for other actions.
    pub(super) fn of(action: &ChangeAction) -> Result<Option<Self>, PatternError> {
        match action {
            ChangeAction::Replay { confirmed_ms, pattern, only_once, until_now } => Ok(Some(Self {
                pattern: pattern.as_deref().map(Pattern::parse).transpose()?,
                only_once: *only_once,
                until_now: *until_now,
                ..Self::from_time_range(confirmed_ms)
            })),
            ChangeAction::Restore { delivered_ms, lost_ms } => {
                Ok(Some(Self { lost_at: Some(*lost_ms), ..Self::from_time_range(delivered_ms) }))
            }
            _ => Ok(None),
        }
    }

    fn from_time_range(range: &RangeInclusive<Wall>) -> Self {
        Self {
            confirmed: *range.start() - CONFIRMED_LATER..=*range.end(),
            pattern: None,
            only_once: true,
            until_now: false,
            lost_at: None,
            numbers: None,
            blocked_at_delivered: None,
        }
    }

    /// Filters the held batches in `candidates` down to the ones to replay.
    pub(super) fn select(
        &self,
        db: &Connection,
        candidates: Vec<FoundDelivery>,
    ) -> Result<Vec<FoundDelivery>, rusqlite::Error> {
        let mut selection = Vec::new();
        for delivery in candidates {
            if !self.covers(delivery.delivered_at) {
                continue;
            }
            if self.only_once && self.is_repeat(&delivery) {
                continue;
            }
            if !self.covers_original(db, &delivery)? {
                selection.push(delivery);
            }
        }
        Ok(selection)
    }

    /// Whether `period` overlaps the replay's time range.
    fn covers(&self, period: Period) -> bool {
        let end = *self.confirmed.end();
        let overlaps = period.first <= end && period.last >= *self.confirmed.start();
        overlaps || (self.until_now && period.first > end + AHEAD)
    }

    /// Whether an earlier run of this replay has already sent these lines.
    fn is_repeat(&self, delivery: &FoundDelivery) -> bool {
        if let Some(lost_at) = self.lost_at {
            return delivery.requeued_at.is_some_and(|time| time >= lost_at);
        }

        if let Some(pattern) = &self.pattern
            && delivery.matched_patterns.split(' ').any(|earlier_pattern| earlier_pattern == pattern.as_str())
        {
            return true;
        }

        // A replay within a closed range is one of the deliveries to repeat.
        let earlier_runs_since = if self.until_now { self.confirmed.start() } else { self.confirmed.end() };
        delivery.replayed_at.is_some_and(|time| time > *earlier_runs_since)
    }

    /// Whether `delivery` is a copy of lines whose original batch is also selected. Always false without a pattern,
    /// because such a replay removes the original from the held batches first.
    fn covers_original(&self, db: &Connection, delivery: &FoundDelivery) -> Result<bool, rusqlite::Error> {
        if !self.reads_lines() {
            return Ok(false);
        }
        let Some(id) = delivery.copy_of else { return Ok(false) };

        let original = deliveries::find(db, delivery.link, &[Unacknowledged, Held], &(id..=id), 1)?.pop();
        Ok(original.is_some_and(|original| self.covers(original.delivered_at)))
    }

    /// Sets the number of lines that each batch in `deliveries` would send.
    pub(super) fn count_lines(
        &self,
        db: &Connection,
        names: &mut Names,
        bodies: &mut BodyReader,
        deliveries: &mut [FoundDelivery],
    ) -> Result<(), rusqlite::Error> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        for delivery in deliveries {
            delivery.lines = match HeldLines::read(db, names, bodies, delivery, Some(pattern))? {
                Some(matching_lines) => matching_lines.batch.lines.into(),
                None => 0,
            };
        }
        Ok(())
    }

    /// Whether the replay filters the lines of each batch.
    pub(super) fn reads_lines(&self) -> bool {
        self.pattern.is_some()
    }

    /// Resets the state for the next link.
    pub(super) fn begin_list(&mut self) {
        self.numbers = None;
    }
}

impl Spool {
    /// How far back each link can replay.
    pub fn replay_horizons(&self) -> Result<Vec<ReplayHorizon>, SpoolError> {
        Ok(links::replay_horizons(&self.db)?)
    }

    /// The newest batch so far.
    pub fn last_batch(&self) -> BatchId {
        self.records.next_id.previous()
    }

    /// Whether `link` has no queued or unacknowledged batch up to `last`.
    pub fn has_sent_through(&self, link: &str, last: BatchId) -> Result<bool, SpoolError> {
        let Some(link_id) = links::id_of(&self.db, link)? else { return Ok(false) };
        let remaining =
            deliveries::find(&self.db, link_id, &[Waiting, Unacknowledged], &(BatchId::MIN..=last), 1)?;
        Ok(remaining.is_empty() && self.records.salvages.is_empty())
    }

    /// Requests space from the budget to replay `deliveries` over `link`.
    fn make_space_for(
        &mut self,
        replay: &Replay,
        link: LinkIndex,
        deliveries: &[FoundDelivery],
        now: Wall,
    ) -> Result<Grant, SpoolError> {
        if self.is_full() || !self.link_has_space(link)? {
            return Ok(Grant::AfterDelivery);
        }

        let makes_copies = replay.reads_lines() || self.has_shared_batch(deliveries)?;
        // Only the links of a running agent drain.
        let is_drained =
            !self.config.is_from_file && self.backlog_bytes(link)? < self.budget.limits.slice_bytes();

        let purpose = if makes_copies { Purpose::Replay { is_drained } } else { Purpose::Requeue };
        self.make_space(purpose, now)
    }

    /// Whether another link shares the batch of one of `deliveries`.
    fn has_shared_batch(&self, deliveries: &[FoundDelivery]) -> Result<bool, rusqlite::Error> {
        for delivery in deliveries {
            if held::is_shared(&self.db, delivery.link, delivery.batch)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Resends the held batches in `deliveries` and sets their line counts, unless this is a dry run. If there is no
    /// space, it only sets [`Replay::blocked_at_delivered`].
    pub(super) fn replay(
        &mut self,
        replay: &mut Replay,
        deliveries: &mut Vec<FoundDelivery>,
        is_dry_run: bool,
        now: Wall,
    ) -> Result<Grant, SpoolError> {
        self.renew_pin();
        replay.blocked_at_delivered = None;

        let Some(link) = deliveries.first().and_then(|first| SpoolLink::index_of(&self.links, first.link))
        else {
            // The slice is empty, or the link is no longer in the topology.
            deliveries.clear();
            return Ok(Grant::Now);
        };

        if is_dry_run {
            replay.count_lines(
                &self.db,
                &mut self.records.names,
                &mut self.records.readers.other,
                deliveries,
            )?;
            return Ok(Grant::Now);
        }

        let grant = self.make_space_for(replay, link, deliveries, now)?;
        if grant != Grant::Now {
            let delivered = tally::amount(&self.db, self.links[link].id, Account::Delivered)?;
            if grant == Grant::AfterDelivery {
                replay.blocked_at_delivered = Some(delivered.lines);
            }
            return Ok(grant);
        }

        // Work on a copy, so that a failed transaction leaves no gap in the sequence numbers.
        let mut numbers = match replay.numbers {
            Some(numbers) => numbers,
            None => ReplayNumbers::draw(&self.db)?,
        };
        let pattern = replay.pattern.as_ref();
        let is_by_spool_command = replay.lost_at.is_none();

        let mut requeued_ids = Vec::new();
        self.transact(|transaction| {
            for delivery in deliveries.iter_mut() {
                let outcome =
                    transaction.replay(link, delivery, pattern, is_by_spool_command, &mut numbers, now)?;
                delivery.lines = outcome.lines;
                if outcome.is_in_place {
                    requeued_ids.push(delivery.batch);
                }
            }
            Ok(())
        })?;

        replay.numbers = Some(numbers);
        self.links[link].leases.replayed(&requeued_ids);
        Ok(Grant::Now)
    }
}
