//! Describes each link's backlog to its pacer, and decides which part of it goes first.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::pace::BacklogState;
use forwarder::{Lane, WallTime};
use rusqlite::Connection;

use super::LinkLeases;
use crate::backlog::{Backlog, SpoolLink};
use crate::ids::{BatchRowId, LinkIndex};
use crate::tables::backlog_sample::{self, SampledBatch};
use crate::{SpoolConfig, SpoolError};

/// whisper writes an older point straight into a coarser archive, if its finest archive has the usual length of a day.
const FINEST_ARCHIVE: Duration = Duration::from_secs(24 * 3600);
/// The time that a point needs for the rest of its way, including carbon's cache.
const DELIVERY_MARGIN: Duration = Duration::from_secs(15 * 60);
/// The batches within that margin are still worth sending if the link can send them and its fresh lines in this time.
const MAX_TIME_FOR_MARGIN: Duration = Duration::from_secs(150);
/// The number of batches from which the time span of a backlog is estimated.
const SAMPLED_BATCHES: i64 = 64;

impl Backlog {
    /// Measures the backlog lane of `link`, which has `lines` queued.
    pub(crate) fn measure_backlog(
        &self,
        db: &Connection,
        link: LinkIndex,
        lines: u64,
    ) -> Result<BacklogState, SpoolError> {
        let SpoolLink { id, leases, .. } = &self.links[link];
        if !leases.has_unsent(Lane::Backlog) {
            return Ok(BacklogState::default());
        }

        // Batches that were sent as fresh stay queued until their receipts arrive.
        let border = leases.table.lock().border;
        let newest = backlog_sample::newest_batches(db, *id, border)?;
        let last = newest.into_iter().find(|&batch| !leases.is_in_flight(batch));

        let rows = BatchRowId::MIN..=last.unwrap_or(BatchRowId::NONE);
        let samples = backlog_sample::read_evenly_spaced(db, *id, rows, SAMPLED_BATCHES)?;
        Ok(BacklogState {
            lines,
            accepted_within: estimate_time_span(&samples),
            ..BacklogState::default()
        })
    }

    /// Lets a backlog that is older than a day continue with what whisper's finest archive can still take. In its own
    /// order, every batch would arrive as old as the outage was long.
    pub(crate) fn postpone_batches_older_than_a_day(
        &mut self,
        db: &Connection,
        config: &SpoolConfig,
        now: WallTime,
    ) -> Result<(), SpoolError> {
        for (link, config) in self.links.iter().zip(&config.links) {
            link.leases
                .table
                .lock()
                .return_to_postponed_rows(link.leases.last_committed());
            if config.fresh_first
                && link.leases.has_unsent(Lane::Backlog)
                && let Some(row) = self.find_row_to_skip_to(db, link, config.max_age, now)?
            {
                link.leases.postpone_backlog_before(row);
            }
        }
        Ok(())
    }

    fn find_row_to_skip_to(
        &self,
        db: &Connection,
        link: &SpoolLink,
        max_age: Option<Duration>,
        now: WallTime,
    ) -> Result<Option<BatchRowId>, SpoolError> {
        let rows = link.leases.unsent_backlog_rows();
        let Some(next) = backlog_sample::first_batch(db, link.id, &rows)? else {
            return Ok(None);
        };

        // The rest of the backlog takes about a day, in which the older part must not expire.
        let age = now.since(next.accepted_at);
        let safe_age = FINEST_ARCHIVE - DELIVERY_MARGIN;
        if age <= safe_age || max_age.is_some_and(|max_age| max_age < age + 2 * FINEST_ARCHIVE) {
            return Ok(None);
        }

        let first_within = |age| backlog_sample::first_accepted_since(db, link.id, rows.clone(), now - age);
        let Some(first_of_day) = first_within(FINEST_ARCHIVE)? else {
            return Ok(None);
        };
        let mut row = first_of_day;
        if let Some(first_safe) = first_within(safe_age)? {
            let margin_lines = backlog_sample::count_lines(db, link.id, first_of_day..first_safe)?;
            if margin_lines > link.leases.pacer.lock().max_lines_within(MAX_TIME_FOR_MARGIN) {
                row = first_safe;
            }
        }

        // Batches that were sent as fresh stay queued until their receipts arrive.
        Ok(Some(row).filter(|&row| row > next.id && !link.leases.is_in_flight(row)))
    }
}

/// The time from the first to the last of the `samples`. Each site has its own clock, so only the times of one site are
/// compared. A clock that steps back makes the result longer, never much shorter.
fn estimate_time_span(samples: &[SampledBatch]) -> Option<Duration> {
    let mut seconds = 0.0;
    let mut rows = 0;
    for (index, sample) in samples.iter().enumerate() {
        if let Some(earlier) = samples[..index].iter().rfind(|earlier| earlier.hops == sample.hops) {
            seconds += sample.accepted_at.0.abs_diff(earlier.accepted_at.0) as f64 / 1000.0;
            rows += sample.id.abs_diff(earlier.id);
        }
    }

    let all_rows = samples.last()?.id.abs_diff(samples.first()?.id);
    Duration::try_from_secs_f64(seconds * all_rows as f64 / rows as f64).ok()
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
