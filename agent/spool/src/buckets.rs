//! Stores the points that aggregates have accepted, until their results replace them.
//!
//! A [`Bucket`] consists of **fragments**, each a row of records that the spool does not interpret. A commit appends
//! fragments together with the other lines of their senders. [`crate::BucketUpdate`] atomically replaces fragments with a merged
//! fragment, or with the batches that contain the results (I33).
//!
//! A fragment without points is a tombstone: it records that its bucket has been closed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use forwarder::batch::compress_to_frame;
use forwarder::{TimeRange, WallTime};

/// Records are compressed once a bucket has this many bytes of them.
const MAX_UNSEALED_BYTES: usize = 256 * 1024;

/// The period whose points are combined into one result. Buckets are ordered by their start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bucket {
    /// Its first second, since the Unix epoch.
    pub start: i64,
    /// Its length, in whole seconds.
    pub interval: Duration,
}

/// The records for the next commit.
#[derive(Debug, Default)]
pub struct BucketRecords {
    /// They precede the unsealed records of their bucket.
    sealed: Vec<BucketFragment>,
    unsealed: BTreeMap<Bucket, UnsealedRecords>,
    total_bytes: usize,
}

#[derive(Debug, Default)]
struct UnsealedRecords {
    points: i64,
    bytes: Vec<u8>,
}

/// Records of one bucket, in the form in which they are stored.
#[derive(Debug, Clone)]
pub struct BucketFragment {
    /// Its bucket.
    pub bucket: Bucket,
    pub(crate) points: i64,
    pub(crate) raw_bytes: usize,
    /// A zstd frame if it is shorter than `raw_bytes`, and otherwise the records themselves.
    pub(crate) body: Bytes,
}

/// Identifies a fragment in the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredFragment {
    pub(crate) id: i64,
    /// Its bucket.
    pub bucket: Bucket,
    /// The number of points that its records stand for.
    pub points: i64,
    /// The uncompressed size of its records.
    pub raw_bytes: usize,
    pub(crate) checksum: u32,
}

impl Bucket {
    /// The bucket that contains the `timestamp`, in seconds since the Unix epoch.
    pub fn containing(timestamp: i64, interval: Duration) -> Self {
        let offset = timestamp.rem_euclid(interval.as_secs().cast_signed());
        Self { start: timestamp - offset, interval }
    }

    /// The time of its first second.
    pub fn start_time(self) -> WallTime {
        WallTime(self.start.saturating_mul(1000))
    }

    /// The start of the next bucket.
    pub fn end_time(self) -> WallTime {
        self.start_time() + self.interval
    }

    pub(crate) fn period(self) -> TimeRange {
        TimeRange { first: self.start_time(), last: self.end_time() }
    }
}

impl BucketRecords {
    /// Adds the records for this many `points`. `write` appends them.
    pub fn append(&mut self, bucket: Bucket, points: i64, write: impl FnOnce(&mut Vec<u8>)) {
        let records = self.unsealed.entry(bucket).or_default();
        let previous_bytes = records.bytes.len();
        write(&mut records.bytes);
        records.points += points;
        self.total_bytes += records.bytes.len() - previous_bytes;

        if records.bytes.len() >= MAX_UNSEALED_BYTES {
            self.seal_all();
        }
    }

    /// Adds `later` records, and preserves their order.
    pub fn extend(&mut self, later: Self) {
        for fragment in later.sealed {
            self.seal_all();
            self.total_bytes += fragment.raw_bytes;
            self.sealed.push(fragment);
        }
        for (bucket, records) in later.unsealed {
            self.append(bucket, records.points, |bytes| bytes.extend_from_slice(&records.bytes));
        }
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.total_bytes == 0
    }

    /// Whether the records should be committed without waiting for more.
    pub fn is_full(&self) -> bool {
        self.total_bytes >= MAX_UNSEALED_BYTES
    }

    /// Compresses the remaining records.
    pub fn into_fragments(mut self) -> Vec<BucketFragment> {
        self.seal_all();
        self.sealed
    }

    fn seal_all(&mut self) {
        for (bucket, records) in std::mem::take(&mut self.unsealed) {
            self.sealed
                .push(BucketFragment::new(bucket, records.points, &records.bytes));
        }
    }
}

impl BucketFragment {
    /// Compresses the `records` for this many `points`.
    pub fn new(bucket: Bucket, points: i64, records: &[u8]) -> Self {
        let body = match compress_to_frame(records) {
            Ok(frame) if frame.len() < records.len() => frame,
            _ => Bytes::copy_from_slice(records),
        };
        Self { bucket, points, raw_bytes: records.len(), body }
    }

    /// The tombstone of a closed `bucket`.
    pub fn tombstone(bucket: Bucket) -> Self {
        Self::new(bucket, 0, &[])
    }

    /// Decompresses its records. Returns `None` if they are corrupt.
    pub fn into_records(self) -> Option<Bytes> {
        if self.body.len() == self.raw_bytes {
            return Some(self.body);
        }
        zstd::bulk::decompress(&self.body, self.raw_bytes)
            .ok()
            .map(Bytes::from)
    }
}

impl StoredFragment {
    /// Whether it only records that its bucket has been closed.
    pub fn is_tombstone(&self) -> bool {
        self.points == 0
    }
}
