//! Notices the batches that may reach Graphite after later ones, and requests their correction.

use std::ops::RangeInclusive;

use forwarder::WallTime;

use super::newest_values_file;
use crate::ids::BatchDeliveryState::Held;
use crate::ids::{BatchRowId, LinkIndex};
use crate::tables::{batches, deliveries};
use crate::{LateDataPolicy, Spool, SpoolError};

/// Why batches are late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    Backlog,
    SlowReader,
}

impl Spool {
    /// Requests a correction for the backlog that the links are sending. Call this before their receipts are committed.
    pub(crate) fn note_backlog_in_flight(&mut self) -> Result<(), SpoolError> {
        for link in LinkIndex::all(self.links.len()) {
            let (leases, last_fresh_batch) = self.links[link].leases.backlog_in_flight();
            let Some(first) = leases.iter().map(|rows| *rows.start()).min() else {
                continue;
            };

            // A later batch that is already delivered is held.
            let later_batches = first..=BatchRowId::MAX;
            let keeps_order = self.config.links[link].late_data == LateDataPolicy::CorrectIfOvertaken
                && last_fresh_batch < first
                && deliveries::first_batch_in_state(&self.db, self.links[link].id, Held, &later_batches)?
                    .is_none();
            if !keeps_order {
                self.request_correction(link, leases, Delay::Backlog)?;
            }
        }
        Ok(())
    }

    /// Requests a correction for the `late_batches` of `link`, apart from the copies of its current pass.
    pub(crate) fn request_correction(
        &mut self,
        link: LinkIndex,
        mut late_batches: Vec<RangeInclusive<BatchRowId>>,
        delay: Delay,
    ) -> Result<(), SpoolError> {
        if !self.config.links[link].late_data.corrects_delays() {
            return Ok(());
        }

        let link = self.links[link].id;
        let copies = self.in_memory.replays.sent_copies(link);
        late_batches.retain(|rows| {
            [rows.start(), rows.end()]
                .iter()
                .any(|row| copies.binary_search(row).is_err())
        });

        let first = late_batches.iter().map(|rows| *rows.start()).min();
        let last = late_batches.iter().map(|rows| *rows.end()).max();
        if let Some((first, last)) = first.zip(last)
            && let Some(accepted_at) = batches::read_first_accept_time(&self.db, Some(first))?
        {
            self.in_memory
                .replays
                .push_correction(link, &(first..=last), accepted_at, delay);
        }
        Ok(())
    }

    /// Requests a correction for each link that has a [`newest_values_file`].
    pub(crate) fn note_newest_values_files(&mut self, now: WallTime) {
        let last = self.table_cache.next_id.previous();
        for link in &self.links {
            let lines = newest_values_file::read(&self.config.dir, link.id);
            if let Some(first) = lines.iter().map(|(batch, _)| *batch).min() {
                self.in_memory.replays.push_correction(
                    link.id,
                    &(first.min(last)..=last),
                    now,
                    Delay::Backlog,
                );
            }
        }
    }
}
