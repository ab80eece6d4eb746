//! Describes each link's backlog to its pacer, and decides which part of it goes first.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::pace::BacklogState;
use forwarder::{Lane, WallTime};

use super::LinkLeases;
use crate::ids::{BatchRowId, LinkIndex};
use crate::tables::backlog_sample::{self, BacklogEnd, SampledBatch};
use crate::{Spool, SpoolError, SpoolLink};

/// whisper writes an older point straight into a coarser archive, if its finest archive has the usual length of a day.
/// The margin is for the time that the point waits in carbon's cache.
const MAX_AGE_FOR_FINEST_ARCHIVE: Duration = Duration::from_secs(24 * 3600 - 5 * 60);
/// A backlog skips ahead to this age. The difference keeps a slight delay from causing another skip.
const AGE_AFTER_SKIP: Duration = Duration::from_secs(24 * 3600 - 15 * 60);

impl Spool {
    /// Measures the backlog lane of `link`, which has `lines` queued.
    pub(crate) fn measure_backlog(&self, link: LinkIndex, lines: u64) -> Result<BacklogState, SpoolError> {
        let SpoolLink { id, leases, .. } = &self.links[link];
        if !leases.has_unsent(Lane::Backlog) {
            return Ok(BacklogState::default());
        }

        let rows = BatchRowId::MIN..=leases.table.lock().border;
        let oldest = backlog_sample::read(&self.db, *id, &rows, BacklogEnd::Oldest)?;
        let mut newest = backlog_sample::read(&self.db, *id, &rows, BacklogEnd::Newest)?;

        // Batches that were sent as fresh stay queued until their receipts arrive.
        newest.retain(|batch| !leases.is_in_flight(batch.id));

        if self.config.links[link].restores_newest_values {
            leases.overtaking_values.lock().extend_backlog(&newest);
        }
        Ok(BacklogState {
            lines,
            accepted_within: longest_acceptance_period(&oldest, &newest),
            ..BacklogState::default()
        })
    }

    /// Lets a backlog that is older than a day continue with what whisper's finest archive can still take. In its own
    /// order, every batch would arrive as old as the outage was long.
    pub(crate) fn postpone_batches_older_than_a_day(&mut self, now: WallTime) -> Result<(), SpoolError> {
        for (link, config) in self.links.iter().zip(&self.config.links) {
            link.leases
                .table
                .lock()
                .return_to_postponed_rows(link.leases.last_committed());
            if !config.fresh_first || !link.leases.has_unsent(Lane::Backlog) {
                continue;
            }

            let Some(row) = self.find_row_to_skip_to(link, config.max_age, now)? else {
                continue;
            };
            if config.restores_newest_values {
                let postponed_rows = BatchRowId::MIN..=row.previous();
                let newest = backlog_sample::read(&self.db, link.id, &postponed_rows, BacklogEnd::Newest)?;
                link.leases.overtaking_values.lock().extend_postponed_part(&newest);
            }
            link.leases.postpone_backlog_before(row);
        }
        Ok(())
    }

    fn find_row_to_skip_to(
        &self,
        link: &SpoolLink,
        max_age: Option<Duration>,
        now: WallTime,
    ) -> Result<Option<BatchRowId>, SpoolError> {
        let rows = link.leases.unsent_backlog_rows();
        let Some((_, accepted_at)) = backlog_sample::first_accept_time(&self.db, link.id, &rows)? else {
            return Ok(None);
        };

        // The rest of the backlog takes about a day, in which the older part must not expire.
        let age = now.since(accepted_at);
        if age <= MAX_AGE_FOR_FINEST_ARCHIVE
            || max_age.is_some_and(|max_age| max_age < age + 2 * AGE_AFTER_SKIP)
        {
            return Ok(None);
        }

        // Batches that were sent as fresh stay queued until their receipts arrive.
        let row = backlog_sample::first_accepted_since(&self.db, link.id, rows, now - AGE_AFTER_SKIP)?;
        Ok(row.filter(|&row| !link.leases.is_in_flight(row)))
    }
}

/// Each site has its own clock, so only the times of one site are compared.
fn longest_acceptance_period(oldest: &[SampledBatch], newest: &[SampledBatch]) -> Option<Duration> {
    let mut periods = Vec::new();
    for last in newest {
        if let Some(first) = oldest.iter().find(|first| first.hops == last.hops)
            && first.accepted_at.first <= last.accepted_at.last
        {
            periods.push(last.accepted_at.last.since(first.accepted_at.first));
        }
    }
    periods.into_iter().max()
}

impl LinkLeases {
    /// From the row that the backlog lane sends next to the border.
    fn unsent_backlog_rows(&self) -> RangeInclusive<BatchRowId> {
        let table = self.table.lock();
        let first_ready = table.ready.backlog.keys().next();
        let first_released = table.released.backlog.keys().next();
        let first = first_ready
            .into_iter()
            .chain(first_released)
            .fold(table.cursors.backlog.next(), |first, &row| first.min(row));
        first..=table.border
    }

    /// Continues the backlog at `row`. The cursor returns to the earlier rows when the others have been sent.
    fn postpone_backlog_before(&self, row: BatchRowId) {
        let mut table = self.table.lock();
        table.recall_read_ahead(Lane::Backlog, |_, ready| ready.rows.last < row);
        table.released.backlog.retain(|_, rows| rows.last >= row);

        table.cursors.backlog = table.cursors.backlog.max(row.previous());
        table.has_postponed_rows = true;
    }
}
