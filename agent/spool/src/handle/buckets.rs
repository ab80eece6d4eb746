//! Reads and updates [aggregation buckets](crate::buckets) on the spool thread.

use forwarder::WallTime;

use super::{ReadConsistency, SpoolHandle};
use crate::buckets::{BucketFragment, StoredFragment};
use crate::store::Store;
use crate::tables::fragments::{self, FragmentListing};
use crate::{BucketUpdate, Spool, SpoolClosedError, SpoolError, SpoolReadError};

impl SpoolHandle {
    /// Lists the fragments of all buckets in commit order. Records the points that corruption has removed as lost.
    pub async fn list_fragments(
        &self,
        consistency: ReadConsistency,
        now: WallTime,
    ) -> Result<Vec<StoredFragment>, SpoolReadError> {
        self.read_with_consistency(consistency, move |spool| list_and_audit_fragments(&mut spool.store, now))
            .await
    }

    /// Reads the `stored` fragments. A corrupt fragment is `None`.
    pub async fn read_fragments(
        &self,
        stored: Vec<StoredFragment>,
    ) -> Result<Vec<Option<BucketFragment>>, SpoolReadError> {
        let read_all = move |spool: &mut Spool| {
            stored
                .iter()
                .map(|fragment| Ok(fragments::read(&spool.store.db, fragment)?))
                .collect()
        };
        self.read_with_consistency(ReadConsistency::Recent, read_all).await
    }

    /// Applies `update` in one transaction. Returns false and changes nothing if the disk is full or the file was
    /// corrupt. The caller must then list the fragments again.
    ///
    /// The spool's limit does not apply, because the open buckets may be what fills the spool.
    pub async fn update_bucket(&self, update: BucketUpdate, now: WallTime) -> Result<bool, SpoolClosedError> {
        let apply_update = move |spool: &mut Spool| update_bucket(&mut spool.store, &update, now);
        let is_applied = self
            .try_run_with_consistency(ReadConsistency::Recent, apply_update)
            .await?;
        Ok(is_applied.unwrap_or(false))
    }
}

impl Spool {
    /// The stored size of the open buckets.
    pub fn open_bucket_bytes(&self) -> Result<u64, SpoolError> {
        Ok(fragments::count_stored_bytes(&self.store.db)?)
    }
}

fn list_and_audit_fragments(store: &mut Store, now: WallTime) -> Result<Vec<StoredFragment>, SpoolError> {
    let FragmentListing { fragments, corrupt_ids } = fragments::list(&store.db)?;
    let stored_points: i64 = fragments.iter().map(|fragment| fragment.points).sum();
    let expected_points = fragments::count_open_points(&store.db)?;

    let missing_points = expected_points.saturating_sub(stored_points);
    if (missing_points != 0 || !corrupt_ids.is_empty()) && !store.space.is_disk_full() {
        match store.transact(|transaction| transaction.write_off_fragments(&corrupt_ids, missing_points, now))
        {
            // A later listing tries again.
            Err(SpoolError::Full(_)) => store.space.enter_disk_full_mode(&store.db),
            result => result?,
        }
    }
    Ok(fragments)
}

fn update_bucket(store: &mut Store, update: &BucketUpdate, now: WallTime) -> Result<bool, SpoolError> {
    // A salvage may have replaced the file since the caller read it.
    for fragment in &update.replaced {
        if !fragments::exists(&store.db, fragment)? {
            return Ok(false);
        }
    }
    if !store.space.try_preallocate_bytes(&store.db, update.written_bytes()) {
        return Ok(false);
    }

    store.transact(|transaction| transaction.update_bucket(update, now))?;
    for batch in &update.results {
        store.accepted_lines += i64::from(batch.original_lines);
    }

    // A large update grows the WAL, which would look as if a reader were blocking the spool.
    if store
        .space
        .budget
        .limits
        .is_wal_oversized(store.space.file.wal_bytes())
        && !store.space.is_disk_full()
    {
        store.truncate_wal()?;
    }
    Ok(true)
}
