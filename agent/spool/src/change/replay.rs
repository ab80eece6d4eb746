//! Resends batches that the next hop has confirmed but the spool still has: held batches, which are kept for this
//! purpose, and batches that await an end-to-end acknowledgement.
//!
//! There are two actions. `Replay` is an operator's command, with a time range and an optional name pattern. `Restore`
//! resends what a database may have lost. Both work through one link at a time, in slices of one transaction each:
//!
//! 1. `filter_deliveries` selects the batches in the time range, and can skip those that an earlier run has sent.
//! 2. `make_space_for_replay` checks the space budget. If there is no space, the slice has to wait.
//! 3. `replay_deliveries` returns the batches to the backlog. They get new sequence numbers, because the next hop would
//!    discard the old ones as duplicates.
//!
//! A batch is requeued in place unless a pattern filters its lines or another link shares it. In those cases it is
//! copied, and a copy is about five times as large as a compacted original. Making space for copies could evict held
//! batches that have yet to be replayed. The replay therefore pins its selection against eviction and, when space is
//! low, copies only as fast as the link delivers.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use rusqlite::Connection;
use topology::model::{NamePattern, PatternError};

use super::SpoolChangeAction;
use crate::ids::BatchDeliveryState::{Held, Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex};
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::held::{self, LinesToReplay};
use crate::tables::links::{self, ReplayHorizon};
use crate::tables::names::QueueAndOriginTables;
use crate::tables::tally::{self, TallyAccount};
use crate::transaction::ReplaySeqAllocator;
use crate::{Spool, SpoolError, SpoolLink};

/// A confirmation may have happened up to this much later than its stored timestamp.
const CONFIRMATION_TIME_TOLERANCE: Duration = Duration::from_secs(1);
/// A timestamp this far in the future was written by a clock that was ahead.
const CLOCK_AHEAD_THRESHOLD: Duration = Duration::from_secs(60);

/// The progress of a replay.
#[derive(Debug, Clone)]
pub(super) struct SpoolReplay {
    pub(super) time_range: RangeInclusive<WallTime>,
    pattern: Option<NamePattern>,
    /// Whether to skip batches that an earlier run has sent, so that repeating an interrupted replay resumes it.
    only_once: bool,
    /// Whether `time_range` extends to the time of the request, rather than ending at a fixed time in the past.
    until_now: bool,
    /// When the database lost its metrics. Set only for [`SpoolChangeAction::Restore`].
    lost_at: Option<WallTime>,
    /// The sequence numbers for the current link, allocated when its first batch is replayed.
    sequence: Option<ReplaySeqAllocator>,
    /// The link's total of delivered lines, if the last slice must wait for deliveries to free space. The caller
    /// compares it between attempts, and gives up if it stays the same for too long.
    pub(super) delivered_lines_if_blocked: Option<i64>,
}

impl SpoolReplay {
    /// Creates the replay for `action`. Returns `None` for other actions.
    pub(super) fn from_action(action: &SpoolChangeAction) -> Result<Option<Self>, PatternError> {
        match action {
            SpoolChangeAction::Replay { confirmed_ms, pattern, only_once, until_now } => Ok(Some(Self {
                pattern: pattern.as_deref().map(NamePattern::parse).transpose()?,
                only_once: *only_once,
                until_now: *until_now,
                ..Self::from_time_range(confirmed_ms)
            })),
            SpoolChangeAction::Restore { delivered_ms, lost_ms } => Ok(Some(Self {
                lost_at: Some(*lost_ms),
                ..Self::from_time_range(delivered_ms)
            })),
            _ => Ok(None),
        }
    }

    fn from_time_range(range: &RangeInclusive<WallTime>) -> Self {
        Self {
            time_range: *range.start() - CONFIRMATION_TIME_TOLERANCE..=*range.end(),
            pattern: None,
            only_once: true,
            until_now: false,
            lost_at: None,
            sequence: None,
            delivered_lines_if_blocked: None,
        }
    }

    /// Filters the held batches in `candidates` down to the ones to replay.
    pub(super) fn filter_deliveries(
        &self,
        db: &Connection,
        candidates: Vec<DeliveryToChange>,
    ) -> Result<Vec<DeliveryToChange>, rusqlite::Error> {
        let mut selection = Vec::new();
        for delivery in candidates {
            if !self.overlaps_time_range(delivery.delivered_at) {
                continue;
            }
            if self.only_once && self.is_already_replayed(&delivery) {
                continue;
            }
            if !self.is_copy_of_selected_batch(db, &delivery)? {
                selection.push(delivery);
            }
        }
        Ok(selection)
    }

    /// Whether `period` overlaps the replay's time range.
    fn overlaps_time_range(&self, period: TimeRange) -> bool {
        let end = *self.time_range.end();
        let overlaps = period.first <= end && period.last >= *self.time_range.start();
        // A batch that was confirmed while the clock was ahead has a timestamp in the future. The confirmation really
        // happened in the past, so a range that extends to now includes it.
        overlaps || (self.until_now && period.first > end + CLOCK_AHEAD_THRESHOLD)
    }

    /// Whether an earlier run of this replay has already sent these lines.
    fn is_already_replayed(&self, delivery: &DeliveryToChange) -> bool {
        if let Some(lost_at) = self.lost_at {
            return delivery.requeued_at.is_some_and(|time| time >= lost_at);
        }

        if let Some(pattern) = &self.pattern
            && delivery
                .matched_patterns
                .split(' ')
                .any(|earlier_pattern| earlier_pattern == pattern.as_str())
        {
            return true;
        }

        // A batch records when it was last replayed, but not by which command. If the range has a fixed end, earlier
        // runs of this command came after that end, and a replay inside the range is just another delivery to repeat.
        // If the range extends to now, it contains the earlier runs, so any replay since its start counts as one.
        let earlier_runs_since = if self.until_now {
            self.time_range.start()
        } else {
            self.time_range.end()
        };
        delivery.replayed_at.is_some_and(|time| time > *earlier_runs_since)
    }

    /// Whether `delivery` is a copy of lines whose original batch is also selected. Always false without a pattern,
    /// because such a replay removes the original from the held batches first.
    fn is_copy_of_selected_batch(
        &self,
        db: &Connection,
        delivery: &DeliveryToChange,
    ) -> Result<bool, rusqlite::Error> {
        if !self.has_pattern() {
            return Ok(false);
        }
        let Some(id) = delivery.copy_of else { return Ok(false) };

        let original =
            deliveries::find_in_states(db, delivery.link, &[Unacknowledged, Held], &(id..=id), 1)?.pop();
        Ok(original.is_some_and(|original| self.overlaps_time_range(original.delivered_at)))
    }

    /// Sets the number of lines that each batch in `deliveries` would send.
    pub(super) fn set_matching_line_counts(
        &self,
        db: &Connection,
        names: &mut QueueAndOriginTables,
        bodies: &mut BatchBodyReader,
        deliveries: &mut [DeliveryToChange],
    ) -> Result<(), rusqlite::Error> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        for delivery in deliveries {
            delivery.lines = match LinesToReplay::read(db, names, bodies, delivery, Some(pattern))? {
                Some(matching_lines) => matching_lines.batch.lines.into(),
                None => 0,
            };
        }
        Ok(())
    }

    /// Whether the replay filters the lines of each batch.
    pub(super) fn has_pattern(&self) -> bool {
        self.pattern.is_some()
    }

    /// Resets the state for the next link.
    pub(super) fn reset_for_next_link(&mut self) {
        self.sequence = None;
    }
}

impl Spool {
    /// How far back each link can replay.
    pub fn replay_horizons(&self) -> Result<Vec<ReplayHorizon>, SpoolError> {
        Ok(links::replay_horizons(&self.db)?)
    }

    /// The newest batch so far.
    pub fn last_batch(&self) -> BatchRowId {
        self.table_cache.next_id.previous()
    }

    /// Whether `link` has no queued or unacknowledged batch up to `last`. Returns false for an unknown link, and while
    /// a corrupt file is being salvaged, because that file may contain more batches for the link.
    pub fn has_drained_through(&self, link: &str, last: BatchRowId) -> Result<bool, SpoolError> {
        let Some(link_id) = links::find_id_by_name(&self.db, link)? else {
            return Ok(false);
        };
        let remaining = deliveries::find_in_states(
            &self.db,
            link_id,
            &[Queued, Unacknowledged],
            &(BatchRowId::MIN..=last),
            1,
        )?;
        Ok(remaining.is_empty() && self.table_cache.salvages.is_empty())
    }

    /// Requests space from the budget to replay `deliveries` over `link`.
    fn make_space_for_replay(
        &mut self,
        replay: &SpoolReplay,
        link: LinkIndex,
        deliveries: &[DeliveryToChange],
        now: WallTime,
    ) -> Result<SpaceGrant, SpoolError> {
        if self.is_full() || !self.link_has_space_for_command(link)? {
            return Ok(SpaceGrant::AfterDelivery);
        }

        let makes_copies = replay.has_pattern() || self.has_shared_batch(deliveries)?;
        // When space is low, the budget allows more copies only once the link has nearly emptied its backlog. If the
        // configuration came from the spool file, no agent is running to deliver the copies, so this does not apply.
        let is_drained = !self.config.is_from_spool_file
            && self.backlog_bytes(link)? < self.budget.limits.max_slice_bytes();

        let purpose = if makes_copies {
            SpoolWritePurpose::Replay { is_drained }
        } else {
            SpoolWritePurpose::Requeue
        };
        self.make_space(purpose, now)
    }

    /// Whether another link shares the batch of one of `deliveries`.
    fn has_shared_batch(&self, deliveries: &[DeliveryToChange]) -> Result<bool, rusqlite::Error> {
        for delivery in deliveries {
            if held::is_used_by_other_link(&self.db, delivery.link, delivery.batch)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Resends the held batches in `deliveries` and sets their line counts, unless this is a dry run. If there is no
    /// space, it only sets [`SpoolReplay::delivered_lines_if_blocked`].
    pub(super) fn replay_deliveries(
        &mut self,
        replay: &mut SpoolReplay,
        deliveries: &mut Vec<DeliveryToChange>,
        is_dry_run: bool,
        now: WallTime,
    ) -> Result<SpaceGrant, SpoolError> {
        self.renew_replay_pin();
        replay.delivered_lines_if_blocked = None;

        let Some(link) = deliveries
            .first()
            .and_then(|first| SpoolLink::index_of(&self.links, first.link))
        else {
            // The slice is empty, or the link is no longer in the topology.
            deliveries.clear();
            return Ok(SpaceGrant::Now);
        };

        if is_dry_run {
            replay.set_matching_line_counts(
                &self.db,
                &mut self.table_cache.names,
                &mut self.table_cache.body_readers.general,
                deliveries,
            )?;
            return Ok(SpaceGrant::Now);
        }

        let grant = self.make_space_for_replay(replay, link, deliveries, now)?;
        if grant != SpaceGrant::Now {
            let delivered = tally::link_total(&self.db, self.links[link].id, TallyAccount::Delivered)?;
            if grant == SpaceGrant::AfterDelivery {
                replay.delivered_lines_if_blocked = Some(delivered.lines);
            }
            return Ok(grant);
        }

        // Work on a copy, so that a failed transaction leaves no gap in the sequence numbers.
        let mut sequence = match replay.sequence {
            Some(sequence) => sequence,
            None => ReplaySeqAllocator::with_random_epoch(&self.db)?,
        };
        let pattern = replay.pattern.as_ref();
        // Only `Restore` sets `lost_at`. It leaves a batch's `replayed_at` unchanged, so that an operator's replay does
        // not mistake the restore for an earlier run of its own.
        let is_by_spool_command = replay.lost_at.is_none();

        let mut requeued_ids = Vec::new();
        self.transact(|transaction| {
            for delivery in deliveries.iter_mut() {
                let outcome = transaction.replay_delivery(
                    link,
                    delivery,
                    pattern,
                    is_by_spool_command,
                    &mut sequence,
                    now,
                )?;
                delivery.lines = outcome.lines;
                if outcome.is_in_place {
                    requeued_ids.push(delivery.batch);
                }
            }
            Ok(())
        })?;

        replay.sequence = Some(sequence);
        self.links[link].leases.on_rows_replayed(&requeued_ids);
        Ok(SpaceGrant::Now)
    }
}
