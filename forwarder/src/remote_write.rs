//! The storage format for Prometheus remote write requests. No I/O.
//!
//! A request is split into batch-sized chunks. A chunk consists of a zero byte (no line starts with one), the
//! [`RemoteWriteSenderInfo`], and a remote write 1.0 message. Each field of that message is an entry that, like a line,
//! contains at most one sample, so chunks can be joined and split by copying bytes. Two extra series fields carry the
//! metadata and start timestamp of version 2.0.
//!
//! A chunk is converted to lines only for a receiver that supports nothing else. Those lines also fit in one batch.

mod chunker;
mod encoder;
mod histogram;
mod labels;
pub(crate) mod lines;
mod message;
mod partition;
pub mod protobuf;
pub(crate) mod remote_read;
mod schema;
mod series;
#[cfg(test)]
pub(crate) mod tests;
mod verbatim;

use std::ops::AddAssign;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hyper::header::HeaderValue;
use memchr::memmem::Finder;
use prost::Message as _;

pub use self::chunker::{RemoteWriteChunk, RemoteWriteChunker};
pub(crate) use self::encoder::{RemoteWriteEncoder, snappy_compress};
pub use self::labels::{TextLabel, labels_from_series_name};
pub use self::message::{RemoteWriteItem, RemoteWriteParser};
pub(crate) use self::partition::partition_by_name;
pub use self::protobuf::MalformedProtobufError;
use self::protobuf::{ProtobufReader, ProtobufValue};
use self::series::MAX_EXEMPLARS_PER_ENTRY;
pub use self::series::{LabelPair, NAME_LABEL, RemoteWriteSample, RemoteWriteSeries};
pub use self::verbatim::SingleSampleRawSeries;

/// The first byte of a chunk, and of its compressed form.
pub(crate) const CHUNK_MAGIC: u8 = 0;
/// The tenant headers of Mimir and Cortex, Thanos, and VictoriaMetrics.
pub const TENANT_HEADERS: [&str; 4] = ["x-scope-orgid", "thanos-tenant", "accountid", "projectid"];
/// The maximum length of a tenant header value. Mimir allows 150 bytes per tenant.
pub const MAX_TENANT_BYTES: usize = 512;
/// The series that carries OpenTelemetry resource attributes. Its value is always 1.
pub const TARGET_INFO: &str = "target_info";
/// The maximum total size of the entries from one message. Entries repeat their series labels and expand symbols, so a
/// small message could otherwise grow to many gigabytes.
const MAX_EXPANDED_MESSAGE_BYTES: usize = 128 << 20;

/// The size of an entry with a few short labels.
const TYPICAL_ENTRY_BYTES: usize = 100;

/// The version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteWriteVersion {
    /// 1.0
    V1,
    /// 2.0
    V2,
}

/// Why a whole message is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RemoteWriteParseError {
    /// Its structure is invalid.
    #[error(transparent)]
    Malformed(#[from] MalformedProtobufError),
    /// It contains fields of the other protocol version.
    #[error("the remote write version of the message does not match its Content-Type")]
    VersionMismatch,
    /// It would take too much memory.
    #[error(
        "the request contains more than {} MiB of samples and labels, too many symbols, or too many samples per series; \
         lower `max_samples_per_send`",
        MAX_EXPANDED_MESSAGE_BYTES >> 20
    )]
    TooLarge,
}

/// The request attributes outside the message. Only chunks with equal senders may be merged into one request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RemoteWriteSenderInfo {
    /// Distinguishes clients, including the two replicas of an HA pair.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Whether it writes version 2.0.
    #[prost(bool, tag = "2")]
    pub is_version_2: bool,
    /// The values of the [`TENANT_HEADERS`], empty for an absent header. Trailing absent headers are omitted.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub tenant: Vec<Vec<u8>>,
}

impl RemoteWriteSenderInfo {
    /// The sender for all OpenTelemetry clients of a tenant. They are numerous and small, so they share database
    /// requests.
    pub fn for_otlp_tenant(tenant: Vec<Vec<u8>>) -> Self {
        Self { id: 0, is_version_2: true, tenant }
    }

    fn is_otlp(&self) -> bool {
        self.id == 0 && self.is_version_2
    }

    /// Whether `entry` is a `target_info` sample that an agent generated for this sender.
    pub(crate) fn is_generated_target_info(&self, entry: &[u8]) -> bool {
        static NAME_FINDER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(TARGET_INFO));

        if !self.is_otlp() {
            return false;
        }

        // Searching for the name is cheaper than parsing the entry.
        if NAME_FINDER.find(entry).is_none() {
            return false;
        }

        let Ok(RemoteWriteItem::Series(series)) = RemoteWriteItem::from_entry(entry) else {
            return false;
        };
        series.labels.contains(&(NAME_LABEL, TARGET_INFO.as_bytes()))
    }

    /// The prefix of each of its chunks.
    pub(crate) fn chunk_prefix(&self) -> Vec<u8> {
        [&[CHUNK_MAGIC][..], &self.encode_length_delimited_to_vec()].concat()
    }

    /// Splits a chunk into its sender and its message.
    pub fn split_from_chunk(chunk: &[u8]) -> Result<(Self, &[u8]), MalformedProtobufError> {
        let mut rest = chunk.strip_prefix(&[CHUNK_MAGIC]).ok_or(MalformedProtobufError)?;
        let sender = Self::decode_length_delimited(&mut rest).map_err(|_| MalformedProtobufError)?;

        if !sender.has_valid_tenant() {
            return Err(MalformedProtobufError);
        }
        Ok((sender, rest))
    }

    fn has_valid_tenant(&self) -> bool {
        let is_valid =
            |value: &Vec<u8>| value.len() <= MAX_TENANT_BYTES && HeaderValue::from_bytes(value).is_ok();
        self.tenant.len() <= TENANT_HEADERS.len() && self.tenant.iter().all(is_valid)
    }

    pub(crate) fn to_header(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    pub(crate) fn from_header(text: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        Self::decode(bytes.as_slice()).ok().filter(Self::has_valid_tenant)
    }
}

/// Whether the decoded `content` of a batch is a request chunk rather than lines.
pub fn is_remote_write_chunk(content: &[u8]) -> bool {
    content.first() == Some(&CHUNK_MAGIC)
}

/// Counts of the remote write data that lines cannot represent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LineConversionOmissions {
    /// Native histograms. Only their sums and counts remain.
    pub histograms: u64,
    /// Exemplars.
    pub exemplars: u64,
    /// Types, help texts and units.
    pub metadata: u64,
    /// Samples whose labels are too long for a line.
    pub long_samples: u64,
}

impl AddAssign for LineConversionOmissions {
    fn add_assign(&mut self, other: Self) {
        self.histograms += other.histograms;
        self.exemplars += other.exemplars;
        self.metadata += other.metadata;
        self.long_samples += other.long_samples;
    }
}

/// The kind of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemoteWriteEntryKind {
    Float,
    Histogram,
    /// A native histogram whose counts are floats.
    FloatHistogram,
    /// Only exemplars or metadata.
    NoSample,
}

/// One field of the message of a chunk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemoteWriteEntry<'a> {
    /// The whole field.
    pub(crate) bytes: &'a [u8],
    /// These bytes are the same in all entries of a series.
    pub(crate) labels: &'a [u8],
    pub(crate) kind: RemoteWriteEntryKind,
    /// In ms since the Unix epoch. 0 for [`RemoteWriteEntryKind::NoSample`].
    pub(crate) time_ms: i64,
}

impl<'a> RemoteWriteEntry<'a> {
    /// Sets the labels, kind and timestamp from an encoded `series`, whose labels precede its sample.
    fn fill_from_series(&mut self, series: &'a [u8]) -> Result<(), MalformedProtobufError> {
        let mut fields = ProtobufReader(series);
        let mut exemplar_count = 0;
        while let Some((number, value)) = fields.next()? {
            let ProtobufValue::Bytes(content) = value else { continue };
            match number {
                // Each further sample would repeat the labels, so a chunk could expand a thousandfold.
                schema::SERIES_SAMPLES | schema::V1_SERIES_HISTOGRAMS
                    if self.kind != RemoteWriteEntryKind::NoSample =>
                {
                    return Err(MalformedProtobufError);
                }
                schema::LABELS => {
                    let labels_end = series.len() - fields.0.len();
                    self.labels = &series[..labels_end];
                }
                schema::SERIES_SAMPLES => {
                    self.kind = RemoteWriteEntryKind::Float;
                    self.time_ms = RemoteWriteSample::parse_float(content)?.time_ms;
                }
                schema::V1_SERIES_HISTOGRAMS => {
                    self.kind = match ProtobufReader(content).next()? {
                        Some((schema::HISTOGRAM_FLOAT_COUNT, _)) => RemoteWriteEntryKind::FloatHistogram,
                        _ => RemoteWriteEntryKind::Histogram,
                    };
                    self.time_ms = RemoteWriteSample::parse_histogram(content)?.time_ms;
                }
                schema::V1_SERIES_EXEMPLARS => exemplar_count += 1,
                _ => {}
            }
        }

        if exemplar_count > MAX_EXEMPLARS_PER_ENTRY {
            return Err(MalformedProtobufError);
        }
        Ok(())
    }
}

/// The entries of the `message` of a chunk.
pub(crate) fn parse_entries(message: &[u8]) -> Result<Vec<RemoteWriteEntry<'_>>, MalformedProtobufError> {
    let mut fields = ProtobufReader(message);
    let mut entries = Vec::with_capacity(message.len() / TYPICAL_ENTRY_BYTES);
    loop {
        let input = fields.0;
        let Some((number, value)) = fields.next()? else {
            return Ok(entries);
        };
        let field_length = input.len() - fields.0.len();
        let content = value.bytes()?;

        let mut entry = RemoteWriteEntry {
            bytes: &input[..field_length],
            labels: content,
            kind: RemoteWriteEntryKind::NoSample,
            time_ms: 0,
        };
        if number == schema::V1_REQUEST_SERIES {
            entry.fill_from_series(content)?;
        }
        entries.push(entry);
    }
}

/// The name of the first series in a chunk, in line format. `None` if `content` is not a chunk.
pub fn first_series_name(content: &[u8]) -> Option<String> {
    let (_, message) = RemoteWriteSenderInfo::split_from_chunk(content).ok()?;
    match RemoteWriteItem::from_entry(message) {
        Ok(RemoteWriteItem::Series(series)) => series.tagged_name(),
        _ => Some(String::new()),
    }
}

/// The name in line format for [encoded `labels`](RemoteWriteSeries::append_encoded_labels).
pub fn series_name_from_labels(labels: &[u8]) -> Option<String> {
    RemoteWriteSeries::parse(labels, None).ok()?.tagged_name()
}

/// Converts a chunk to LF-terminated lines.
pub fn chunk_to_lines(chunk: &[u8]) -> Result<(Vec<u8>, LineConversionOmissions), MalformedProtobufError> {
    convert_chunk(chunk, true)
}

/// Like [`chunk_to_lines`], but the lines fit into one batch. A chunk in an older spool leaves no space for the sums and
/// counts of its histograms.
pub(crate) fn chunk_to_line_batch(
    chunk: &[u8],
) -> Result<(Vec<u8>, LineConversionOmissions), MalformedProtobufError> {
    let (lines, omissions) = chunk_to_lines(chunk)?;
    if lines.len() > crate::sizes::MAX_BATCH_RAW_BYTES {
        return convert_chunk(chunk, false);
    }
    Ok((lines, omissions))
}

fn convert_chunk(
    chunk: &[u8],
    summarizes_histograms: bool,
) -> Result<(Vec<u8>, LineConversionOmissions), MalformedProtobufError> {
    let (_, message) = RemoteWriteSenderInfo::split_from_chunk(chunk)?;

    let mut text = String::with_capacity(message.len());
    let mut name = String::new();
    let mut omitted = LineConversionOmissions::default();
    for entry in parse_entries(message)? {
        let item = RemoteWriteItem::from_entry(entry.bytes)?;
        omitted += lines::write_item_as_lines(&item, summarizes_histograms, &mut name, &mut text)?;
    }
    Ok((text.into_bytes(), omitted))
}

/// Reverses [`chunk_to_lines`], except for the data that it omitted.
pub(crate) fn chunk_from_lines(
    sender: &RemoteWriteSenderInfo,
    lines: &[u8],
) -> Result<Vec<u8>, MalformedProtobufError> {
    let mut chunk = sender.chunk_prefix();
    lines::encode_lines_as_entries(lines, &[], &mut chunk, |_| ())?;
    Ok(chunk)
}

/// Concatenates the `chunks` of one sender into one chunk. Empty if there are none.
pub fn join_chunks(mut chunks: impl Iterator<Item = RemoteWriteChunk>) -> Vec<u8> {
    let Some(first_chunk) = chunks.next() else {
        return Vec::new();
    };

    // Only the first chunk keeps its sender prefix.
    let mut content = first_chunk.content;
    for chunk in chunks {
        if let Ok((_, message)) = RemoteWriteSenderInfo::split_from_chunk(&chunk.content) {
            content.extend_from_slice(message);
        }
    }
    content
}

/// Returns a chunk with the entries whose index `is_selected`.
pub(crate) fn select_entries(
    chunk: &[u8],
    is_selected: impl Fn(usize) -> bool,
) -> Result<Vec<u8>, MalformedProtobufError> {
    let (sender, message) = RemoteWriteSenderInfo::split_from_chunk(chunk)?;

    let mut selection = sender.chunk_prefix();
    for (index, entry) in parse_entries(message)?.iter().enumerate() {
        if is_selected(index) {
            selection.extend_from_slice(entry.bytes);
        }
    }
    Ok(selection)
}

/// Returns a chunk with the entries whose name in line format `is_selected`. `None` if none match.
pub fn select_entries_by_name(chunk: &[u8], is_selected: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let (sender, message) = RemoteWriteSenderInfo::split_from_chunk(chunk).ok()?;

    let mut selection = sender.chunk_prefix();
    let mut has_match = false;
    for entry in parse_entries(message).ok()? {
        let is_match = match RemoteWriteItem::from_entry(entry.bytes) {
            Ok(RemoteWriteItem::Series(series)) => {
                series.tagged_name().is_some_and(|name| is_selected(name.as_bytes()))
            }
            Ok(RemoteWriteItem::FamilyMetadata { name, .. }) => is_selected(name),
            Err(MalformedProtobufError) => false,
        };
        if is_match {
            selection.extend_from_slice(entry.bytes);
            has_match = true;
        }
    }

    if has_match { Some(selection) } else { None }
}
