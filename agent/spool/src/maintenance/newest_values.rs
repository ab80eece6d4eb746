//! Sends the values that a catch-up has overwritten again. [`crate::leases::newest_values`] finds them.

use std::sync::Arc;

use forwarder::{Lane, WallTime};

use crate::ids::{BatchRowId, LinkIndex};
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::transaction::ReplaySeqAllocator;
use crate::{Spool, SpoolError};

impl Spool {
    /// Sends the overwritten values of each link that has caught up. Call this about once per second.
    pub(crate) fn restore_newest_values(&mut self, now: WallTime) -> Result<(), SpoolError> {
        // Only a running agent sends batches.
        if self.config.is_from_spool_file {
            return Ok(());
        }

        for link in (0..self.links.len()).map(LinkIndex) {
            self.restore_if_caught_up(link, now)?;
        }
        self.save_overtaking_values();
        Ok(())
    }

    fn restore_if_caught_up(&mut self, link: LinkIndex, now: WallTime) -> Result<(), SpoolError> {
        let leases = Arc::clone(&self.links[link].leases);

        // A batch that has yet to be sent may have an even newer value.
        let mut values = leases.overtaking_values.lock();
        if values.backlog_until.is_none() || leases.has_backlog() || leases.has_unsent(Lane::Fresh) {
            return Ok(());
        }

        // Competing consumers could otherwise write the older value last.
        let last_backlog_row = values.last_backlog_row;
        if !self.has_delivered(self.links[link].id, BatchRowId::MIN, last_backlog_row)? {
            return Ok(());
        }

        values.compare_recent_batches(0);
        let copies = values.batches_to_restore();
        if copies.is_empty() {
            values.forget_points();
            return Ok(());
        }

        // The sources must not wait for the disk.
        drop(values);
        if !matches!(self.make_space(SpoolWritePurpose::Replay, now)?, SpaceGrant::Now) {
            return Ok(());
        }

        // The copies are a backlog themselves, so the points stay until those are sent too.
        let mut sequence = ReplaySeqAllocator::with_random_epoch(&self.db)?;
        self.transact(|transaction| {
            for copy in &copies {
                transaction.append_replay_copy(link, copy, last_backlog_row, &mut sequence, now)?;
            }
            Ok(())
        })?;
        leases.overtaking_values.lock().mark_as_restored();
        Ok(())
    }
}
