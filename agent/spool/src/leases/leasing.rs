//! Leases the batches of a link, from memory or from the file.

use std::sync::Arc;

use forwarder::batch::BATCH_OVERHEAD_BYTES;
use forwarder::{Lane, LeaseOwner, Reading};

use crate::ids::{BatchId, LinkIndex};
use crate::leases::recent::RecentBatches;
use crate::leases::span::Span;
use crate::leases::table::key_of;
use crate::tables::deliveries;
use crate::tables::leased_batch::{self, LeaseReply};
use crate::{LeasedBatch, Spool, SpoolError, SpoolLink};

/// Total [weight](forwarder::Batch::weight) of the rows to read ahead at a time. Full batches use about a sixth of that
/// in memory.
const READ_AHEAD_BYTES: usize = 2 * 1024 * 1024;

impl Spool {
    /// Reads batches ahead for one lane of `link`. Drops batches that have expired at `now`, so that a fast link cannot
    /// send them before the `max_age` sweep finds them.
    pub(crate) fn read_ahead(&mut self, link: LinkIndex, lane: Lane, now: Reading) -> Result<(), SpoolError> {
        let leases = Arc::clone(&self.links[link].leases);
        let before = leases.needed_before(lane);
        let is_needed = |spool: &Self| match before {
            BatchId::MAX => spool.can_lease(link, lane),
            row => leases.has_given_back_before(lane, row),
        };
        let mut bytes = 0;
        // Each released lease needs a separate read, and there may be thousands.
        while bytes < READ_AHEAD_BYTES / 2 && is_needed(self) && self.approach(link, lane)? {
            let leased = self.lease(link, lane, READ_AHEAD_BYTES - bytes)?;
            let weight =
                |it: &LeasedBatch| it.batch.raw_bytes() + it.batch.parts.len() * BATCH_OVERHEAD_BYTES;
            bytes += leased.iter().map(weight).sum::<usize>().max(BATCH_OVERHEAD_BYTES);
            match self.drop_expired_of(link, &leased, now) {
                Ok(false) => leases.keep_ready(lane, leased),
                dropped => {
                    // The next read finds the remaining batches.
                    self.take_back(link, &leased);
                    dropped?;
                }
            }
        }
        // This thread has spare time for decompression only while it is not decoding blocks.
        if self.config.links[link].is_plain && self.records.readers.table_bytes() == 0 {
            leases.decode_ahead(lane);
        }
        self.drop_damaged(now.wall)
    }

    /// Decodes a slice of the block that contains the lane's next batch. Returns false if it has not reached that batch
    /// yet, for example after a restart. The source then repeats its request, so that commits never wait for a whole
    /// block.
    fn approach(&mut self, link: LinkIndex, lane: Lane) -> Result<bool, SpoolError> {
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        let span = leases.next_span(lane);
        let rows = &span.rows;
        let is_cached = self.in_memory.recent.covers(&span);
        if is_cached || lane == Lane::Fresh && !self.records.compactor.has_reached(*rows.start()) {
            return Ok(true);
        }
        let next = deliveries::first_waiting_with_block(&self.db, *link_id, rows)?;
        let Some((id, Some(block))) = next else { return Ok(true) };
        Ok(self
            .records
            .readers
            .of_lane(*link_id, lane, span.is_given_back().then_some(id))
            .approach(&self.db, block, id)?)
    }

    /// Leases the oldest queued batches in a lane of `link`: first a set-aside batch that is due, then released
    /// batches, then batches that were never leased. Their total weight is at most `bytes_max`, except that the first
    /// batch is always included. Corrupt batches are skipped and recorded for `drop_damaged`.
    pub fn lease(
        &mut self,
        link: LinkIndex,
        lane: Lane,
        bytes_max: usize,
    ) -> Result<Vec<LeasedBatch>, SpoolError> {
        let newest_lane = self.links[link].leases.newest_lane();
        if lane == newest_lane
            && let Some(due) = self.lease_set_aside(link)?
        {
            return Ok(vec![due]);
        }
        let span = self.links[link].leases.next_span(lane);
        // A released lease is removed from the table as a whole, so all its rows must be leased now.
        let mut reply = LeaseReply::new(if span.is_given_back() { usize::MAX } else { bytes_max });
        if !self.in_memory.recent.lease(link, &self.config.link_sets, &span, &mut reply) {
            self.read_waiting(link, &span, &mut reply)?;
        }
        let mut leased = reply.into_leased();
        let sent_in = if newest_lane == Lane::Fresh { lane } else { Lane::Fresh };
        let labels = leased.iter_mut().filter_map(|leased| leased.batch.label.as_mut());
        labels.for_each(|label| label.lane = sent_in);
        // Mark the batches as leased only after the read. Otherwise a failed read would leave them leased until the
        // next restart.
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        leases.leased(&span, &leased);
        self.in_memory.recent.forget_leased(&self.links);
        if span.is_given_back() {
            // A limit may have dropped some of these batches. A late receipt can no longer arrive for them.
            BatchId::each(&span.rows)
                .for_each(|id| drop(self.in_memory.dropped_while_leased.remove(&(*link_id, id))));
        }
        Ok(leased)
    }

    /// Moves batches that are no longer fresh to the backlog lane, and wakes the links that have a backlog. Call this
    /// about once per second.
    pub(crate) fn move_borders(&mut self) {
        let (freshness, now) = (&mut self.maintenance.freshness, tokio::time::Instant::now());
        freshness.note(self.records.next_id.previous(), now);
        for SpoolLink { leases, .. } in &self.links {
            leases.grow_old(freshness.border(leases.last_committed(), now));
            if leases.has_backlog() {
                leases.wake();
            }
        }
    }

    /// Clears the cache of recent batches, as an idle second does. The next leases are read from the file.
    pub fn forget_recent(&mut self) {
        self.in_memory.recent = RecentBatches::default();
    }

    fn read_waiting(
        &mut self,
        link: LinkIndex,
        span: &Span,
        reply: &mut LeaseReply,
    ) -> Result<(), SpoolError> {
        let (link, names) = (self.links[link].id, &mut self.records.names);
        let given_back = span.is_given_back().then_some(*span.rows.start());
        let bodies = self.records.readers.of_lane(link, span.lane, given_back);
        let add = |id, batch| match batch {
            Some(batch) => reply.add(id, batch),
            None => {
                self.in_memory.damaged.insert(id);
                true
            }
        };
        Ok(leased_batch::read_waiting(&self.db, names, bodies, link, &span.rows, |id| span.is_free(id), add)?)
    }

    /// Releases batches that were just leased.
    pub(crate) fn take_back(&self, link: LinkIndex, unwanted: &[LeasedBatch]) {
        for leased in unwanted {
            self.links[link].leases.release(key_of(leased.first));
        }
    }
}
