//! The storage format for Prometheus remote write requests. No I/O.
//!
//! A request is split into batch-sized chunks. A chunk consists of a zero byte (no line starts with one), the
//! [`Sender`], and a remote write 1.0 message. Each field of that message is an entry that, like a line, contains at
//! most one sample, so chunks can be joined and split by copying bytes. Two extra series fields carry the metadata and
//! start timestamp of version 2.0.
//!
//! A chunk is converted to lines only for a receiver that supports nothing else. Those lines also fit in one batch.

mod cutter;
mod histogram;
pub(crate) mod lines;
mod message;
pub mod protobuf;
pub(crate) mod read;
mod schema;
mod series;
#[cfg(test)]
pub(crate) mod tests;
mod verbatim;
mod writer;

use std::ops::AddAssign;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hyper::header::HeaderValue;
use prost::Message as _;

pub use self::cutter::{Cutter, Piece};
pub use self::lines::labels_of;
pub use self::message::{Item, Message};
pub use self::protobuf::Malformed;
use self::protobuf::{Fields, Value};
pub use self::series::{Label, NAME, Point, Series};
pub use self::verbatim::Verbatim;
pub(crate) use self::writer::{Writer, compress};

/// The first byte of a chunk, and of its compressed form.
pub(crate) const MAGIC: u8 = 0;
/// The tenant headers of Mimir and Cortex, Thanos, and VictoriaMetrics.
pub const TENANT_HEADERS: [&str; 4] = ["x-scope-orgid", "thanos-tenant", "accountid", "projectid"];
/// The maximum length of a tenant header value. Mimir allows 150 bytes per tenant.
pub const TENANT_BYTES_MAX: usize = 512;
/// The series that carries OpenTelemetry resource attributes. Its value is always 1.
pub const TARGET_INFO: &str = "target_info";
/// The maximum total size of the entries from one message. Entries repeat their series labels and expand symbols, so a
/// small message could otherwise grow to many gigabytes.
const ENTRIES_BYTES_MAX: usize = 128 << 20;

/// The version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// 1.0
    One,
    /// 2.0
    Two,
}

/// Why a whole message is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Its structure is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// It contains fields of the other protocol version.
    #[error("the remote write version of the message does not match its Content-Type")]
    OtherVersion,
    /// It would take too much memory.
    #[error(
        "the request contains more than {} MiB of samples and labels, too many symbols, or too many samples per series; \
         lower `max_samples_per_send`",
        ENTRIES_BYTES_MAX >> 20
    )]
    TooLarge,
}

/// The request attributes outside the message. Only chunks with equal senders may be merged into one request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Sender {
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

impl Sender {
    /// The sender for all OpenTelemetry clients of a tenant. They are numerous and small, so they share database
    /// requests.
    pub fn of_otlp(tenant: Vec<Vec<u8>>) -> Self {
        Self { id: 0, is_version_2: true, tenant }
    }

    /// Whether `entry` is a `target_info` sample that an agent generated for this sender.
    pub(crate) fn has_target_info_in(&self, entry: &[u8]) -> bool {
        let is_otlp = self.id == 0 && self.is_version_2;
        if !is_otlp {
            return false;
        }

        // Searching for the name is cheaper than parsing the entry.
        if memchr::memmem::find(entry, TARGET_INFO.as_bytes()).is_none() {
            return false;
        }

        let Ok(Item::Series(series)) = Item::of_entry(entry) else { return false };
        series.labels.contains(&(NAME, TARGET_INFO.as_bytes()))
    }

    /// The prefix of each of its chunks.
    pub(crate) fn head(&self) -> Vec<u8> {
        [&[MAGIC][..], &self.encode_length_delimited_to_vec()].concat()
    }

    /// Splits a chunk into its sender and its message.
    pub fn of(chunk: &[u8]) -> Result<(Self, &[u8]), Malformed> {
        let mut rest = chunk.strip_prefix(&[MAGIC]).ok_or(Malformed)?;
        let sender = Self::decode_length_delimited(&mut rest).map_err(|_| Malformed)?;

        if sender.tenant.len() > TENANT_HEADERS.len() {
            return Err(Malformed);
        }
        for value in &sender.tenant {
            if value.len() > TENANT_BYTES_MAX || HeaderValue::from_bytes(value).is_err() {
                return Err(Malformed);
            }
        }

        Ok((sender, rest))
    }

    pub(crate) fn to_header(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    pub(crate) fn from_header(text: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        Self::decode(bytes.as_slice()).ok()
    }
}

/// Whether the decoded `content` of a batch is a request chunk rather than lines.
pub fn is_request(content: &[u8]) -> bool {
    content.first() == Some(&MAGIC)
}

/// Counts of the remote write data that lines cannot represent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Native histograms.
    pub histograms: u64,
    /// Exemplars.
    pub exemplars: u64,
    /// Types, help texts and units.
    pub metadata: u64,
    /// Samples whose labels are too long for a line.
    pub long_samples: u64,
}

impl AddAssign for LeftOut {
    fn add_assign(&mut self, other: Self) {
        self.histograms += other.histograms;
        self.exemplars += other.exemplars;
        self.metadata += other.metadata;
        self.long_samples += other.long_samples;
    }
}

/// The kind of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Float,
    Histogram,
    /// A native histogram whose counts are floats.
    FloatHistogram,
    /// Only exemplars or metadata.
    Note,
}

/// One field of the message of a chunk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry<'a> {
    /// The whole field.
    pub(crate) bytes: &'a [u8],
    /// These bytes are the same in all entries of a series.
    pub(crate) labels: &'a [u8],
    pub(crate) kind: Kind,
    /// In ms since the Unix epoch. 0 for [`Kind::Note`].
    pub(crate) time_ms: i64,
}

impl<'a> Entry<'a> {
    /// Sets the labels, kind and timestamp from an encoded `series`, whose labels precede its sample.
    fn scan_series(&mut self, series: &'a [u8]) -> Result<(), Malformed> {
        let mut fields = Fields(series);
        while let Some((number, Value::Bytes(content))) = fields.next()? {
            match number {
                schema::LABELS => {
                    let labels_end = series.len() - fields.0.len();
                    self.labels = &series[..labels_end];
                }
                schema::SERIES_SAMPLES => {
                    self.kind = Kind::Float;
                    self.time_ms = Point::parse_float(content)?.time_ms;
                }
                schema::V1_SERIES_HISTOGRAMS => {
                    self.kind = match Fields(content).next()? {
                        Some((schema::HISTOGRAM_FLOAT_COUNT, _)) => Kind::FloatHistogram,
                        _ => Kind::Histogram,
                    };
                    self.time_ms = Point::parse_histogram(content)?.time_ms;
                }
                _ => break,
            }
        }
        Ok(())
    }
}

/// The entries of the `message` of a chunk.
pub(crate) fn entries(message: &[u8]) -> Result<Vec<Entry<'_>>, Malformed> {
    let mut fields = Fields(message);
    let mut entries = Vec::new();
    loop {
        let input = fields.0;
        let Some((number, value)) = fields.next()? else { return Ok(entries) };
        let field_length = input.len() - fields.0.len();
        let content = value.bytes()?;

        let mut entry =
            Entry { bytes: &input[..field_length], labels: content, kind: Kind::Note, time_ms: 0 };
        if number == schema::V1_REQUEST_SERIES {
            entry.scan_series(content)?;
        }
        entries.push(entry);
    }
}

/// The name of the first series in a chunk, in line format. `None` if `content` is not a chunk.
pub fn first_name(content: &[u8]) -> Option<String> {
    let (_, message) = Sender::of(content).ok()?;
    match Item::of_entry(message) {
        Ok(Item::Series(series)) => series.name(),
        _ => Some(String::new()),
    }
}

/// Converts a chunk to LF-terminated lines.
pub fn to_lines(chunk: &[u8]) -> Result<(Vec<u8>, LeftOut), Malformed> {
    let (_, message) = Sender::of(chunk)?;

    let mut text = String::new();
    let mut omitted = LeftOut::default();
    for entry in entries(message)? {
        let item = Item::of_entry(entry.bytes)?;
        omitted += lines::write(&item, &mut text)?;
    }
    Ok((text.into_bytes(), omitted))
}

/// Reverses [`to_lines`], except for the data that it omitted.
pub(crate) fn from_lines(sender: &Sender, lines: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut chunk = sender.head();
    lines::read(lines, &[], &mut chunk)?;
    Ok(chunk)
}

/// Concatenates the `chunks` of one sender into one chunk. Empty if there are none.
pub fn join(mut chunks: impl Iterator<Item = Piece>) -> Vec<u8> {
    let Some(first_chunk) = chunks.next() else { return Vec::new() };

    // Only the first chunk keeps its sender prefix.
    let mut content = first_chunk.content;
    for chunk in chunks {
        if let Ok((_, message)) = Sender::of(&chunk.content) {
            content.extend_from_slice(message);
        }
    }
    content
}

/// Returns a chunk with the entries whose index `is_selected`.
pub(crate) fn select(chunk: &[u8], is_selected: impl Fn(usize) -> bool) -> Result<Vec<u8>, Malformed> {
    let (sender, message) = Sender::of(chunk)?;

    let mut selection = sender.head();
    for (index, entry) in entries(message)?.iter().enumerate() {
        if is_selected(index) {
            selection.extend_from_slice(entry.bytes);
        }
    }
    Ok(selection)
}

/// Returns a chunk with the entries whose name in line format `is_selected`. `None` if none match.
pub fn select_by_name(chunk: &[u8], is_selected: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let (sender, message) = Sender::of(chunk).ok()?;

    let mut selection = sender.head();
    let mut has_match = false;
    for entry in entries(message).ok()? {
        let is_match = match Item::of_entry(entry.bytes) {
            Ok(Item::Series(series)) => series.name().is_some_and(|name| is_selected(name.as_bytes())),
            Ok(Item::Family { name, .. }) => is_selected(name),
            Err(Malformed) => false,
        };
        if is_match {
            selection.extend_from_slice(entry.bytes);
            has_match = true;
        }
    }

    if has_match { Some(selection) } else { None }
}
