//! Merges the fragments of [aggregation](super::aggregation) buckets: into one fragment when a bucket has grown, and into
//! results when it is due. Each step starts from the content of the spool, so it can fail or be cancelled at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use access::clients::ClientLimiter;
use forwarder::WallTime;
use spool::{Bucket, BucketFragment, BucketUpdate, ReadConsistency, Spool, SpoolReadError, StoredFragment};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::aggregation::record::MergedBucket;
use super::intake::Intake;
use crate::blocking::block_in_place_if;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed commit, because each attempt merges the whole bucket again.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(5);
/// The number of fragments per read, which blocks the spool thread.
const FRAGMENTS_PER_READ: usize = 64;

/// Merging more records than this takes long enough to delay producers' receipts.
const MAX_INLINE_BYTES: usize = 1024 * 1024;

/// A bucket is compacted once its later fragments outweigh the first by this factor, which bounds write amplification.
/// While space is low, the inverse ratio applies.
const COMPACTION_RATIO: usize = 8;
/// Buckets take a significant part of the spool once they exceed its limit divided by this.
const SPOOL_LIMIT_DIVISOR: u64 = 4;
/// The weight of a fragment besides its records. Every step lists all fragments, so small ones must not accumulate.
const FRAGMENT_OVERHEAD_BYTES: usize = 16 * 1024;
/// A lighter bucket is not worth a commit.
const MIN_COMPACTION_BYTES: usize = 1024 * 1024;

/// Writes the results of an agent's aggregates.
pub struct BucketWriter {
    intake: Intake,
    clients: ClientLimiter,
}

/// The content of the spool.
#[derive(Default)]
struct StoredBuckets {
    /// The fragments of each open bucket, in commit order.
    open: BTreeMap<Bucket, Vec<StoredFragment>>,
    tombstones: Vec<StoredFragment>,
}

impl BucketWriter {
    /// Tells the aggregator which buckets are closed, which series are active, and that the agent was down since
    /// `stopped_at`. Call this before the intake accepts metrics.
    pub async fn restore(
        intake: Intake,
        clients: ClientLimiter,
        stopped_at: Option<WallTime>,
    ) -> Result<Self, SpoolReadError> {
        let writer = Self { intake, clients };
        let buckets = writer.list_buckets(ReadConsistency::Recent).await?;

        let open_buckets = Vec::from_iter(buckets.open.keys().copied());
        for tombstone in buckets.tombstones {
            writer.intake.aggregator().lock().close(tombstone.bucket);
        }
        for (bucket, fragments) in buckets.open {
            let (merged, _corrupt_points) = writer.merge_fragments(&fragments).await?;
            writer.intake.aggregator().lock().restore_series(bucket, &merged);
        }

        let now = writer.intake.wall_time();
        writer
            .intake
            .aggregator()
            .lock()
            .restore_downtime(&open_buckets, stopped_at, now);
        Ok(writer)
    }

    /// Runs until the spool fails. Sleeps while the agent has neither aggregates nor open buckets.
    pub async fn run(self) -> Result<(), SpoolReadError> {
        let mut has_aggregates = self.intake.watch_has_aggregates();
        let mut ticker = interval(STEP_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticker.tick().await;
            self.step().await?;

            let is_configured = *has_aggregates.borrow_and_update();
            if !is_configured && self.list_buckets(ReadConsistency::Exact).await?.open.is_empty() {
                self.intake.aggregator().lock().on_idle();
                // The intake keeps the channel open.
                has_aggregates.changed().await.ok();
            }
        }
    }

    /// Closes the buckets that are due, and compacts the others if necessary.
    pub async fn step(&self) -> Result<(), SpoolReadError> {
        let aggregator = self.intake.aggregator();
        let buckets = self.list_buckets(ReadConsistency::Recent).await?;
        let is_space_low = self.is_space_low(&buckets).await?;
        let full_queues = self.find_full_input_queues().await?;
        let is_throttling = self.clients.is_throttling();

        let now = self.intake.wall_time();
        let open_buckets = Vec::from_iter(buckets.open.keys().copied());
        aggregator.lock().tick(&open_buckets, full_queues, is_throttling, now);

        let mut due_buckets = Vec::new();
        for (bucket, fragments) in buckets.open {
            if aggregator.lock().is_due(bucket, now) {
                due_buckets.push(bucket);
            } else if needs_compaction(&fragments, is_space_low) {
                self.compact(bucket, fragments).await?;
            }
        }

        if due_buckets.is_empty() {
            return Ok(());
        }

        // The pause keeps a bucket from closing in the middle of a poll, and flushes the points that were on time.
        let pause = self.intake.pause_and_flush().await;
        for bucket in due_buckets {
            aggregator.lock().close(bucket);
        }
        drop(pause);
        self.write_closed_buckets().await
    }

    /// The queues whose producers of inputs are waiting for space that does not depend on the open buckets.
    async fn find_full_input_queues(&self) -> Result<BTreeSet<usize>, SpoolReadError> {
        let spool = self.intake.spool();
        let full_queues = self
            .intake
            .aggregator()
            .lock()
            .full_input_queues(&spool.full_queues());
        if full_queues.is_empty() {
            return Ok(full_queues);
        }

        // If the buckets fill the spool, only their results can free it. Waiting for the producers would deadlock.
        let is_filled_by_buckets =
            |spool: &mut Spool| Ok(spool.open_bucket_bytes()? > spool.limit_bytes() / SPOOL_LIMIT_DIVISOR);
        if spool
            .read_with_consistency(ReadConsistency::Recent, is_filled_by_buckets)
            .await?
        {
            return Ok(BTreeSet::new());
        }
        Ok(full_queues)
    }

    /// Whether the open `buckets` are about to block producers, or to displace the backlog.
    async fn is_space_low(&self, buckets: &StoredBuckets) -> Result<bool, SpoolReadError> {
        let raw_bytes: usize = buckets
            .open
            .values()
            .flatten()
            .map(|fragment| fragment.raw_bytes)
            .sum();
        let spool = self.intake.spool();
        let limit_bytes = spool
            .read_with_consistency(ReadConsistency::Recent, |spool| Ok(spool.limit_bytes()))
            .await?;
        Ok(raw_bytes as u64 > limit_bytes / SPOOL_LIMIT_DIVISOR || spool.full_queues().are_all_full())
    }

    /// Writes the results of the closed buckets, oldest first. If the disk is full, the next step continues.
    async fn write_closed_buckets(&self) -> Result<(), SpoolReadError> {
        let StoredBuckets { open, mut tombstones } = self.list_buckets(ReadConsistency::Exact).await?;
        let is_closed = |bucket| self.intake.aggregator().lock().is_closed(bucket);

        for (bucket, mut replaced) in open {
            if !is_closed(bucket) {
                continue;
            }

            let (merged, corrupt_points) = self.merge_fragments(&replaced).await?;
            let results = block_in_place_if(is_large(&replaced), || merged.into_results(bucket));
            replaced.extend(tombstones.extract_if(.., |tombstone| !is_closed(tombstone.bucket)));
            let replacement = Some(BucketFragment::tombstone(bucket));
            let update = BucketUpdate {
                bucket,
                replaced,
                replacement,
                results: Vec::new(),
                corrupt_points,
            };

            let is_committed = self.intake.accept_results(results, update).await?;
            if !is_committed {
                sleep(DISK_FULL_BACKOFF).await;
                break;
            }
            tracing::debug!(
                first = bucket.start,
                seconds = bucket.interval.as_secs(),
                "aggregation results written"
            );
        }
        Ok(())
    }

    /// Replaces `fragments` with one record per series. If the disk is full, the next step tries again.
    async fn compact(&self, bucket: Bucket, fragments: Vec<StoredFragment>) -> Result<(), SpoolReadError> {
        let (merged, corrupt_points) = self.merge_fragments(&fragments).await?;
        let total_points: i64 = fragments.iter().map(|fragment| fragment.points).sum();

        let replacement = match total_points - corrupt_points {
            0 => None,
            points => block_in_place_if(is_large(&fragments), || {
                Some(BucketFragment::new(bucket, points, &merged.into_records()))
            }),
        };
        let update = BucketUpdate {
            bucket,
            replaced: fragments,
            replacement,
            results: Vec::new(),
            corrupt_points,
        };
        let is_committed = self
            .intake
            .spool()
            .update_bucket(update, self.intake.wall_time())
            .await?;
        if !is_committed {
            sleep(DISK_FULL_BACKOFF).await;
        }
        Ok(())
    }

    /// Also returns the number of points in corrupt fragments.
    async fn merge_fragments(
        &self,
        fragments: &[StoredFragment],
    ) -> Result<(MergedBucket, i64), SpoolReadError> {
        let mut merged = MergedBucket::default();
        let mut corrupt_points = 0;

        for slice in fragments.chunks(FRAGMENTS_PER_READ) {
            let contents = self.intake.spool().read_fragments(slice.to_vec()).await?;
            block_in_place_if(is_large(slice), || {
                for (fragment, content) in slice.iter().zip(contents) {
                    let is_intact = match content.and_then(BucketFragment::into_records) {
                        Some(records) => merged.merge_records(&records),
                        None => false,
                    };
                    if !is_intact {
                        corrupt_points += fragment.points;
                    }
                }
            });
        }
        Ok((merged, corrupt_points))
    }

    async fn list_buckets(&self, consistency: ReadConsistency) -> Result<StoredBuckets, SpoolReadError> {
        let mut buckets = StoredBuckets::default();
        for fragment in self
            .intake
            .spool()
            .list_fragments(consistency, self.intake.wall_time())
            .await?
        {
            if fragment.is_tombstone() {
                buckets.tombstones.push(fragment);
            } else {
                buckets.open.entry(fragment.bucket).or_default().push(fragment);
            }
        }
        Ok(buckets)
    }
}

fn is_large(fragments: &[StoredFragment]) -> bool {
    let raw_bytes: usize = fragments.iter().map(|fragment| fragment.raw_bytes).sum();
    raw_bytes > MAX_INLINE_BYTES
}

fn needs_compaction(fragments: &[StoredFragment], is_space_low: bool) -> bool {
    let [first, later @ ..] = fragments else { return false };
    let later_weight: usize = later
        .iter()
        .map(|fragment| fragment.raw_bytes + FRAGMENT_OVERHEAD_BYTES)
        .sum();

    if is_space_low {
        return later_weight > first.raw_bytes / COMPACTION_RATIO;
    }
    later_weight >= MIN_COMPACTION_BYTES.max(COMPACTION_RATIO * first.raw_bytes)
}

#[cfg(test)]
mod tests;
