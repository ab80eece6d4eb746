//! Finds the corrupt batches that an earlier release set aside. This release drops such batches, and lists them as a loss.

use crate::ids::BatchRowId;
use crate::tables::{links, set_aside};
use crate::{Spool, SpoolError};

/// The reason under which those batches were set aside.
const REASON: &str = "checksum";

impl Spool {
    /// Marks them for [`Spool::drop_corrupt_batches`], including those of links that are no longer configured.
    pub(crate) fn mark_corrupt_set_aside_batches(&mut self) -> Result<(), SpoolError> {
        for link in links::all_ids(&self.db)? {
            for id in set_aside::find_set_aside(&self.db, link, Some(REASON), BatchRowId::NONE, i64::MAX)? {
                let batch = self.table_cache.body_readers.general.read_by_id(&self.db, id)?;
                if batch.is_none() {
                    self.in_memory.corrupt_batches.insert(id);
                }
            }
        }
        Ok(())
    }
}
