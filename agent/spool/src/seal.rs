//! Compresses each batch. All later hops store and send it in this form, unless they compact it.

use bytes::Bytes;
use forwarder::batch::compress_content;
use forwarder::crc::crc32c;
use forwarder::{BatchEncoding, BatchPart, TimeRange};
use line::InputKind;

use crate::timestamp_bounds::BatchTimestampBounds;
use crate::{BatchTotals, BucketFragment, NewDeadLetter, RawBatch};

/// A batch in the form in which it is stored and sent.
#[derive(Debug)]
pub struct SealedBatch {
    pub(super) link_set: usize,
    pub(super) lines: u32,
    /// Number of lines that are not copies.
    pub(super) original_lines: u32,
    pub(super) raw_bytes: u32,
    pub(super) encoding: BatchEncoding,
    pub(super) body: Bytes,
    /// The uncompressed lines, if still in memory. They save decompression when a link sends the batch immediately.
    pub(super) plain: Option<Bytes>,
    pub(super) checksum: u32,
    pub(super) accepted_at: TimeRange,
    pub(super) timestamps: BatchTimestampBounds,
    pub(super) lines_by_input: [u32; InputKind::ALL.len()],
    pub(super) dead_letters: Vec<NewDeadLetter>,
    pub(super) fragments: Vec<BucketFragment>,
    /// See [`forwarder::BatchOrigin::is_unawaited`].
    pub is_unawaited: bool,
    pub(super) is_to_be_joined: bool,
}

impl SealedBatch {
    /// Wraps a batch that another node sealed, without recompressing it. The tuple contains its acceptance period and
    /// timestamp bounds, as in [`RawBatch`].
    pub fn from_peer_part(
        part: &BatchPart,
        encoding: BatchEncoding,
        link_set: usize,
        (accepted_at, timestamps): (TimeRange, (i64, i64)),
        inputs: [u32; InputKind::ALL.len()],
    ) -> Self {
        // Copy the bytes. A slice would keep the whole read buffer in memory.
        let body = Bytes::copy_from_slice(&part.body);
        let checksum = crc32c(&body);

        Self {
            link_set,
            lines: part.lines,
            original_lines: part.lines,
            raw_bytes: part.raw_bytes,
            encoding,
            body,
            plain: part.plain.clone(),
            checksum,
            accepted_at,
            timestamps: timestamps.into(),
            lines_by_input: inputs,
            dead_letters: Vec::new(),
            fragments: Vec::new(),
            is_unawaited: false,
            is_to_be_joined: false,
        }
    }

    /// Compresses the body if it arrived as plain lines.
    #[must_use]
    pub fn compress_if_plain(mut self) -> Self {
        if self.encoding == BatchEncoding::Plain
            && let Ok((encoding, body)) = compress_content(&self.body)
        {
            self.encoding = encoding;
            self.checksum = crc32c(&body);
            self.plain = Some(std::mem::replace(&mut self.body, body));
        }
        self
    }

    /// Wraps another node's lines for a shard. They stay uncompressed, because the commit joins them with other lines.
    pub fn from_shard_lines(mut batch: RawBatch, link_set: usize) -> Self {
        let raw = Bytes::from(std::mem::take(&mut batch.raw));
        Self {
            is_to_be_joined: true,
            ..Self::new(batch, link_set, raw.clone(), BatchEncoding::Plain, raw)
        }
    }

    fn new(batch: RawBatch, link_set: usize, raw: Bytes, encoding: BatchEncoding, body: Bytes) -> Self {
        Self {
            link_set,
            lines: batch.lines,
            original_lines: batch.lines - batch.copied_lines,
            raw_bytes: u32::try_from(raw.len()).unwrap_or(u32::MAX),
            encoding,
            checksum: crc32c(&body),
            body,
            plain: Some(raw),
            accepted_at: batch.accepted_at,
            timestamps: batch.timestamps.into(),
            lines_by_input: batch.lines_by_input,
            dead_letters: batch.dead_letters,
            fragments: batch.bucket_records.into_fragments(),
            is_unawaited: false,
            is_to_be_joined: false,
        }
    }

    /// The batch as the tallies count it.
    pub(super) fn totals(&self) -> BatchTotals {
        let bytes = i64::try_from(self.body.len()).unwrap_or(i64::MAX);
        BatchTotals { batches: 1, lines: i64::from(self.lines), bytes }
    }

    /// The minimum and maximum timestamp, unless the batch contains only metadata.
    pub fn timestamps(&self) -> Option<(i64, i64)> {
        let BatchTimestampBounds { earliest, latest } = self.timestamps;
        let has_samples = 0 < earliest && earliest <= latest;
        if has_samples { Some((earliest, latest)) } else { None }
    }

    /// Memory used by the body.
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }

    /// Keeps the uncompressed content only if it fits in `budget_bytes`, and subtracts its size from that budget.
    pub fn keep_uncompressed_if_fits(&mut self, budget_bytes: &mut usize) {
        let Some(plain) = &self.plain else { return };
        if plain.len() <= *budget_bytes {
            *budget_bytes -= plain.len();
        } else {
            self.plain = None;
        }
    }

    /// Approximate disk space used by the batch.
    pub fn stored_bytes(&self) -> u64 {
        let fragment_bytes: usize = self.fragments.iter().map(|fragment| fragment.body.len()).sum();
        (self.body.len() + fragment_bytes) as u64
    }

    /// The number of its lines and of its points for aggregates.
    pub(super) fn metric_count(&self) -> u32 {
        let points: i64 = self.fragments.iter().map(|fragment| fragment.points).sum();
        self.lines.saturating_add(points.try_into().unwrap_or(u32::MAX))
    }
}

impl RawBatch {
    /// Compresses the batch for the links in [`crate::SpoolConfig::link_sets`] at index `link_set`.
    pub fn seal(mut self, link_set: usize) -> SealedBatch {
        let raw = Bytes::from(std::mem::take(&mut self.raw));

        // Here zstd fails only if memory runs out. Then the lines are stored uncompressed.
        let (encoding, body) = compress_content(&raw).unwrap_or_else(|_| (BatchEncoding::Plain, raw.clone()));
        SealedBatch::new(self, link_set, raw, encoding, body)
    }
}
