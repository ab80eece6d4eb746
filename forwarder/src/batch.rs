//! The data that moves over a link: a [`Batch`] and its [`BatchPart`]s. A batch contains metric lines, or a chunk of a
//! remote write request.

mod compression;
pub mod crc;
mod lease;
mod sender_pace;

use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use crate::clock::TimeRange;
use crate::remote_write::{self, LineConversionOmissions, MalformedProtobufError, RemoteWriteChunk};

pub use crate::sizes::{
    MAX_BATCH_LINES, MAX_BATCH_PARTS, MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES, MAX_LINE_BYTES,
};
pub use compression::{ZstdFrameTrust, append_decompressed, compress_content, compress_to_frame};
pub use lease::{Lease, LeaseKey, LeaseOwner, Receipt, SendSeq};
pub use sender_pace::SenderPace;

/// The fixed overhead in a batch's weight. It approximates the batch's bookkeeping memory or frame headers.
pub const BATCH_OVERHEAD_BYTES: usize = 512;
/// While fresh batches are waiting, one backlog batch is sent per this many fresh batches.
pub(crate) const FRESH_BATCHES_PER_BACKLOG_BATCH: u32 = 9;
/// The first bytes of every zstd frame.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Identifies one sequence number space of an origin. It is chosen at random on each start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Epoch(pub [u8; 16]);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl Epoch {
    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        // `from_str_radix` alone would also accept a sign, or fewer digits.
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex {
            return None;
        }

        let bits = u128::from_str_radix(text, 16).ok()?;
        Some(Self(bits.to_be_bytes()))
    }

    /// Derives the epoch of `sequence`. `self` is the epoch of sequence 0.
    #[must_use]
    pub fn for_sequence(mut self, sequence: u8) -> Self {
        self.0[15] ^= sequence;
        self
    }
}

/// How the bytes of a part are stored and sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchEncoding {
    /// LF-terminated lines.
    Plain,
    /// LF-terminated lines in one zstd frame with a content checksum.
    Zstd,
    /// A zero byte, then a zstd frame containing a [request chunk](crate::remote_write). The batch has exactly one
    /// part.
    Request,
}

impl BatchEncoding {
    /// Detects the encoding of `body`. No valid line starts with the magic bytes of the other encodings.
    pub fn detect(body: &[u8]) -> Self {
        if body.starts_with(&ZSTD_MAGIC) {
            Self::Zstd
        } else if body.first() == Some(&remote_write::CHUNK_MAGIC) {
            Self::Request
        } else {
            Self::Plain
        }
    }

    /// The encoding and the body of `content`, which zstd has compressed to `frame`.
    pub fn wrap_zstd_frame(content: &[u8], frame: &[u8]) -> (Self, Bytes) {
        if remote_write::is_remote_write_chunk(content) {
            (Self::Request, [&[remote_write::CHUNK_MAGIC], frame].concat().into())
        } else {
            (Self::Zstd, Bytes::copy_from_slice(frame))
        }
    }

    /// The zstd frame in `body`. `None` if it is plain.
    pub fn zstd_frame(self, body: &[u8]) -> Option<&[u8]> {
        match self {
            Self::Plain => None,
            Self::Zstd => Some(body),
            Self::Request => body.get(1..),
        }
    }
}

/// Counts the metrics in the decoded `content` of a batch.
pub fn count_metrics(content: &[u8]) -> u32 {
    if let Ok(chunk) = RemoteWriteChunk::parse_summary(content) {
        return chunk.metric_count();
    }

    let lines = memchr::memchr_iter(b'\n', content).count();
    u32::try_from(lines).unwrap_or(u32::MAX)
}

/// The name and the timestamp of a stored line, `name value timestamp`.
pub fn name_and_timestamp(line: &[u8]) -> (&[u8], &[u8]) {
    let line = line.trim_ascii_end();
    let name_end = memchr::memchr(b' ', line).unwrap_or(line.len());
    let timestamp_start = memchr::memrchr(b' ', line).map_or(line.len(), |space| space + 1);
    (&line[..name_end], &line[timestamp_start..])
}

/// The offset just after the line that contains the byte at `offset`, and after the lines of the same series that follow
/// it, up to the size of a batch. These must share a connection, because Graphite keeps the value that it reads last.
pub(crate) fn end_of_series(text: &[u8], offset: usize) -> Option<usize> {
    let start = memchr::memrchr(b'\n', text.get(..offset)?).map_or(0, |newline| newline + 1);
    let mut end = offset + memchr::memchr(b'\n', &text[offset..])? + 1;

    let (name, _) = name_and_timestamp(&text[start..end]);
    for line in text[end..].split_inclusive(|&byte| byte == b'\n') {
        if name_and_timestamp(line).0 != name || end - start >= MAX_BATCH_RAW_BYTES {
            break;
        }
        end += line.len();
    }
    Some(end)
}

/// The two lanes of a link, which keep fresh batches from queuing behind a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Lane {
    /// For recently committed batches.
    #[default]
    Fresh,
    /// For batches that have waited longer.
    Backlog,
}

impl Lane {
    /// Both lanes, in index order.
    pub const ALL: [Self; 2] = [Self::Fresh, Self::Backlog];
}

/// Identifies the origin of a batch. The sequence numbers are in the parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchOrigin {
    /// The node that accepted the lines and numbered the batch.
    pub node: Arc<str>,
    /// The epoch in which that node numbered the batch.
    pub epoch: Epoch,
    /// Names of the nodes that the batch has passed, in order.
    pub hops: Vec<Arc<str>>,
    /// The lane in which the batch travels.
    pub lane: Lane,
    /// Whether no producer waited for a receipt. If so, the next hop may defer the batch to a group commit, as the
    /// origin did, and a link to a broker may wait for more batches. Set only on batches that are sent from memory.
    pub is_unawaited: bool,
    /// The pace of the link that has sent the batch. It is not stored.
    pub pace: Option<SenderPace>,
}

impl BatchOrigin {
    /// The origin of a fresh batch that has passed no node.
    pub fn new(origin: impl Into<Arc<str>>, epoch: Epoch) -> Self {
        Self {
            node: origin.into(),
            epoch,
            hops: Vec::new(),
            lane: Lane::Fresh,
            is_unawaited: false,
            pace: None,
        }
    }

    /// The lane in which the next agent continues with the batch.
    pub fn onward_lane(&self) -> Lane {
        if self.pace.is_some_and(|pace| pace.is_delayed) {
            Lane::Backlog
        } else {
            self.lane
        }
    }

    fn is_same_apart_from_pace(&self, other: &Self) -> bool {
        let Self { node, epoch, hops, lane, is_unawaited, pace: _ } = self;
        (node, epoch, hops, lane, is_unawaited)
            == (&other.node, &other.epoch, &other.hops, &other.lane, &other.is_unawaited)
    }

    /// The first agent that the batch passed through. Unlike the origin, it is unchanged if a later agent renumbers the
    /// batch.
    pub fn site(&self) -> &str {
        self.hops.first().unwrap_or(&self.node)
    }

    /// Whether the batch is in a routing loop, meaning that it has already passed through `node` twice. One earlier
    /// pass can be legitimate, because the route may be reversed while the batch is queued.
    pub fn is_in_routing_loop(&self, node: &str) -> bool {
        let passes = self.hops.iter().filter(|hop| hop.as_ref() == node).count();
        passes > 1
    }
}

/// One batch as its origin created it. Every hop preserves its sequence number and lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchPart {
    /// Its sequence number within `(origin, epoch)`.
    pub seq: u64,
    /// Number of lines.
    pub lines: u32,
    /// Size of the decoded lines in bytes.
    pub raw_bytes: u32,
    /// The lines, encoded according to [`Batch::encoding`].
    pub body: Bytes,
    /// The decoded, LF-terminated lines, if they are still in memory. This avoids decoding `body`.
    pub plain: Option<Bytes>,
}

/// One or more consecutive parts that are sent together and confirmed together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// `None` if the lines come from a producer that is not a node. Such a batch has no identity.
    pub origin: Option<BatchOrigin>,
    /// How every part is encoded.
    pub encoding: BatchEncoding,
    /// Never empty. All parts have the same origin and consecutive `seq`. There are at most
    /// [`MAX_BATCH_PARTS`] parts, with at most [`MAX_BATCH_RAW_BYTES`] raw bytes together.
    pub parts: Vec<BatchPart>,
    /// When the first and the last line were accepted, in ms since the Unix epoch.
    pub accepted_ms: RangeInclusive<i64>,
}

/// Why the body of a part could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum BatchDecodeError {
    /// zstd could not decode the body: it is truncated, corrupt, or larger than announced.
    #[error("the zstd body of part {seq} does not decode to {raw_bytes} bytes: {cause}")]
    Zstd {
        /// The sequence number of the part.
        seq: u64,
        /// The decoded size that the sender announced.
        raw_bytes: u32,
        /// The error from zstd.
        cause: io::Error,
    },
    /// The decoded size differs from the announced size.
    #[error("part {seq} contains {found} bytes, but {raw_bytes} were announced")]
    SizeMismatch {
        /// The sequence number of the part.
        seq: u64,
        /// The decoded size that the sender announced.
        raw_bytes: u32,
        /// The size of the decoded body.
        found: usize,
    },
    /// A request chunk is malformed.
    #[error(transparent)]
    Request(#[from] MalformedProtobufError),
}

impl Batch {
    /// The lane in which the batch travels. A batch without an origin is fresh.
    pub fn lane(&self) -> Lane {
        self.origin.as_ref().map_or(Lane::Fresh, |origin| origin.lane)
    }

    /// When the first and the last line were accepted.
    pub fn accepted_time_range(&self) -> TimeRange {
        TimeRange::from_ms(*self.accepted_ms.start(), *self.accepted_ms.end())
    }

    /// Lines in all parts.
    pub fn line_count(&self) -> u64 {
        self.parts.iter().map(|part| u64::from(part.lines)).sum()
    }

    /// Decoded bytes of all parts.
    pub fn raw_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.raw_bytes as usize).sum()
    }

    /// The approximate memory that its parts use. A body is small compared with its cached content.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts
            .iter()
            .map(|part| part.plain.as_ref().unwrap_or(&part.body).len())
            .sum()
    }

    /// Its size in bytes for flow control. Windows never count batches, because most contain only a few lines.
    pub fn weight(&self) -> usize {
        self.raw_bytes() + BATCH_OVERHEAD_BYTES
    }

    /// Appends the parts of `next` if the sequence numbers are consecutive and both batches fit in one SEND. Returns
    /// whether it did.
    pub fn try_merge(&mut self, next: &Self) -> bool {
        // A request chunk is always the only part of its batch.
        self.encoding != BatchEncoding::Request && self.try_merge_up_to(next, MAX_BATCH_RAW_BYTES)
    }

    /// Like [`Self::try_merge`], but up to `max_raw_bytes`, and also for request chunks. The result may exceed the
    /// limits of a batch, and must then only be encoded as a columnar message.
    pub(crate) fn try_merge_up_to(&mut self, next: &Self, max_raw_bytes: usize) -> bool {
        let is_consecutive = match (self.parts.last(), next.parts.first()) {
            (Some(last), Some(first)) => last.seq.checked_add(1) == Some(first.seq),
            _ => false,
        };
        let (Some(origin), Some(next_origin)) = (&self.origin, &next.origin) else {
            return false;
        };
        if !is_consecutive || !origin.is_same_apart_from_pace(next_origin) || self.encoding != next.encoding {
            return false;
        }

        let total_parts = self.parts.len() + next.parts.len();
        let total_bytes = self.raw_bytes() + next.raw_bytes();
        if total_parts > MAX_BATCH_PARTS || total_bytes > max_raw_bytes {
            return false;
        }

        let first_ms = *self.accepted_ms.start().min(next.accepted_ms.start());
        let last_ms = *self.accepted_ms.end().max(next.accepted_ms.end());
        self.accepted_ms = first_ms..=last_ms;
        self.parts.extend_from_slice(&next.parts);
        if let Some(origin) = &mut self.origin {
            origin.pace = next_origin.pace;
        }
        true
    }

    /// Appends the decoded content of all parts to `out`: LF-terminated lines, or a request chunk. Fails if a part does
    /// not decode to its announced size. Never decodes beyond the capacity of `out`.
    pub fn append_content(&self, out: &mut Vec<u8>) -> Result<(), BatchDecodeError> {
        self.append_content_with(ZstdFrameTrust::Verified, out)
    }

    /// The decoded content of all parts. A single part that is already decoded is not copied.
    pub(crate) fn content(&self) -> Result<Bytes, BatchDecodeError> {
        if let [part] = self.parts.as_slice() {
            return part.decode_content(self.encoding);
        }

        let mut content = Vec::new();
        self.append_content(&mut content)?;
        Ok(content.into())
    }

    /// Like [`Self::append_content`], but `trust` decides whether zstd checksums are verified.
    pub(crate) fn append_content_with(
        &self,
        trust: ZstdFrameTrust,
        out: &mut Vec<u8>,
    ) -> Result<(), BatchDecodeError> {
        out.reserve(self.raw_bytes());
        for part in &self.parts {
            match part.plain_content(self.encoding) {
                Some(content) => out.extend_from_slice(content),
                None => decode_zstd(part, self.encoding, trust, out)?,
            }
        }
        Ok(())
    }

    /// Like [`Self::append_content`], but converts a request chunk to lines. Returns counts of the data that lines
    /// cannot represent.
    pub fn append_lines(&self, out: &mut Vec<u8>) -> Result<LineConversionOmissions, BatchDecodeError> {
        if self.encoding != BatchEncoding::Request {
            self.append_content(out)?;
            return Ok(LineConversionOmissions::default());
        }

        let (lines, omissions) = remote_write::chunk_to_lines(&self.content()?)?;
        out.extend_from_slice(&lines);
        Ok(omissions)
    }

    /// Whether it has samples or exemplars that lines cannot represent.
    pub fn loses_data_as_lines(&self) -> bool {
        self.encoding == BatchEncoding::Request
            && self
                .append_lines(&mut Vec::new())
                .is_ok_and(|omitted| omitted.histograms + omitted.exemplars + omitted.long_samples > 0)
    }

    /// Replaces all parts with a single part containing `content`, under the first sequence number. Lines are
    /// compressed only if `compress_lines` is set.
    pub(crate) fn replace_content(&mut self, content: Vec<u8>, compress_lines: bool) {
        let content = Bytes::from(content);
        let should_compress = compress_lines || remote_write::is_remote_write_chunk(&content);

        let (encoding, body) = if should_compress && let Ok(compressed) = compress_content(&content) {
            compressed
        } else {
            (BatchEncoding::Plain, content.clone())
        };

        let seq = self.parts.first().map_or(0, |part| part.seq);
        let lines = count_metrics(&content);
        let raw_bytes = u32::try_from(content.len()).unwrap_or(u32::MAX);
        self.encoding = encoding;
        self.parts = vec![BatchPart { seq, lines, raw_bytes, body, plain: Some(content) }];
    }

    /// Decodes and caches the parts, so the sink does not have to. Decoding errors are left for the sink to report.
    pub fn cache_plain_content(&mut self) {
        for part in &mut self.parts {
            if part.plain_content(self.encoding).is_none() {
                part.plain = part.decode_content(self.encoding).ok();
            }
        }
    }

    /// Frees the decoded content of a batch that has to wait. Plain lines are compressed first.
    pub(crate) fn keep_only_compressed(&mut self) {
        if self.encoding == BatchEncoding::Plain
            && let Ok(parts) = self.parts.iter().map(BatchPart::compress).collect()
        {
            self.encoding = BatchEncoding::Zstd;
            self.parts = parts;
        }
        self.drop_plain_content();
    }

    /// Frees the cached decoded lines.
    pub(crate) fn drop_plain_content(&mut self) {
        for part in &mut self.parts {
            part.plain = None;
        }
    }
}

impl BatchPart {
    /// Whether it was sealed because of its size.
    pub(crate) fn is_full(&self) -> bool {
        self.lines >= MAX_BATCH_LINES || self.raw_bytes as usize + MAX_LINE_BYTES > MAX_BATCH_RAW_BYTES
    }

    /// Compresses a plain part, and keeps its content cached.
    pub(crate) fn compress(&self) -> io::Result<Self> {
        let (_, body) = compress_content(&self.body)?;
        Ok(Self { body, plain: Some(self.body.clone()), ..*self })
    }

    /// Returns its content, which is decoded unless it is cached.
    pub(crate) fn decode_content(&self, encoding: BatchEncoding) -> Result<Bytes, BatchDecodeError> {
        if let Some(content) = self.plain_content(encoding) {
            return Ok(content.clone());
        }

        let mut content = Vec::with_capacity(self.raw_bytes as usize);
        decode_zstd(self, encoding, ZstdFrameTrust::Verified, &mut content)?;
        Ok(content.into())
    }

    /// Its content; `None` if that must be decoded first.
    pub(crate) fn plain_content(&self, encoding: BatchEncoding) -> Option<&Bytes> {
        match encoding {
            BatchEncoding::Plain => Some(&self.body),
            BatchEncoding::Zstd | BatchEncoding::Request => self.plain.as_ref(),
        }
    }
}

/// Decodes `part` and appends its lines to `out`, which must have enough capacity. Leaves `out` unchanged on failure.
fn decode_zstd(
    part: &BatchPart,
    encoding: BatchEncoding,
    trust: ZstdFrameTrust,
    out: &mut Vec<u8>,
) -> Result<(), BatchDecodeError> {
    let seq = part.seq;
    let raw_bytes = part.raw_bytes;
    let original_len = out.len();
    let frame = encoding.zstd_frame(&part.body).unwrap_or_default();

    match append_decompressed(frame, trust, out) {
        Ok(decoded_bytes) if decoded_bytes == raw_bytes as usize => Ok(()),
        Ok(decoded_bytes) => {
            out.truncate(original_len);
            Err(BatchDecodeError::SizeMismatch { seq, raw_bytes, found: decoded_bytes })
        }
        Err(cause) => Err(BatchDecodeError::Zstd { seq, raw_bytes, cause }),
    }
}
