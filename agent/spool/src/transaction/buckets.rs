//! Appends and replaces the fragments of [aggregation buckets](crate::buckets).

use std::sync::Arc;

use forwarder::{TimeRange, WallTime};

use super::SpoolTransaction;
use crate::buckets::{Bucket, BucketFragment, StoredFragment};
use crate::ids::LinkRowId;
use crate::sqlite::PAGE_BYTES;
use crate::tables::fragments;
use crate::tables::losses::InputLoss;
use crate::tables::tally::TallyAccount;
use crate::{BatchTotals, DropReason, SealedBatch};

/// Compacts or closes one bucket.
#[derive(Debug)]
pub struct BucketUpdate {
    /// The bucket.
    pub bucket: Bucket,
    /// The fragments to delete.
    pub replaced: Vec<StoredFragment>,
    /// The merged fragment or the tombstone, which takes the position of the first deleted fragment.
    pub replacement: Option<BucketFragment>,
    /// The results of a closed bucket.
    pub results: Vec<SealedBatch>,
    /// The points in the deleted fragments that were unreadable.
    pub corrupt_points: i64,
}

impl BucketUpdate {
    pub(crate) fn written_bytes(&self) -> u64 {
        let result_bytes: u64 = self.results.iter().map(SealedBatch::stored_bytes).sum();
        let fragment_bytes = self.replacement.as_ref().map_or(0, |fragment| fragment.body.len());
        result_bytes + fragment_bytes as u64
    }
}

impl SpoolTransaction<'_> {
    /// Stores `fragment` under `id`, or else after all others.
    pub(super) fn insert_fragment(
        &mut self,
        id: Option<i64>,
        fragment: &BucketFragment,
    ) -> Result<(), rusqlite::Error> {
        self.effects.appended_bytes += (fragment.body.len() as u64).next_multiple_of(PAGE_BYTES);
        self.count_open_points(fragment.points);
        fragments::insert(self.tx, id, fragment)
    }

    pub(crate) fn update_bucket(
        &mut self,
        update: &BucketUpdate,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        for fragment in &update.replaced {
            fragments::delete(self.tx, fragment.id)?;
            self.count_open_points(-fragment.points);
        }

        if let Some(fragment) = &update.replacement {
            self.insert_fragment(update.replaced.first().map(|first| first.id), fragment)?;
        }
        for batch in &update.results {
            self.append(batch)?;
        }

        self.record_corrupt_points(update.corrupt_points, update.bucket.period(), now)
    }

    /// Deletes the fragments with `corrupt_ids`, and removes the `missing_points` from the tally. That number is negative
    /// if the tally itself was lost.
    pub(crate) fn write_off_fragments(
        &mut self,
        corrupt_ids: &[i64],
        missing_points: i64,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        for &id in corrupt_ids {
            fragments::delete(self.tx, id)?;
        }
        self.count_open_points(-missing_points);

        let unknown_period = TimeRange::default();
        self.record_corrupt_points(missing_points, unknown_period, now)
    }

    fn count_open_points(&mut self, points: i64) {
        let amount = BatchTotals { lines: points, ..BatchTotals::default() };
        self.tallies
            .add(LinkRowId::NODE, &Arc::default(), TallyAccount::OpenBuckets, amount);
    }

    fn record_corrupt_points(
        &mut self,
        points: i64,
        period: TimeRange,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        if points <= 0 {
            return Ok(());
        }

        tracing::error!(
            lines = points,
            "points in open aggregation buckets are corrupt, so their results are incomplete; check the spool's disk"
        );
        let loss = InputLoss {
            reason: DropReason::Corrupt,
            lines: points.unsigned_abs(),
            arrived_at: period,
        };
        self.record_loss_for_origin(&loss, self.config.node.as_str().into(), now)
    }
}
