//! The storage format for Prometheus remote write requests. No I/O.
//!
//! A request is split into batch-sized pieces. A piece consists of a zero byte (no line starts with one), the
//! [`Sender`], and a remote write 1.0 message. Each field of that message is an entry that, like a line, contains at
//! most one sample, so pieces can be joined and split by copying bytes. Two extra series fields carry the metadata and
//! start timestamp of version 2.0.
//!
//! A piece is converted to lines only for a receiver that supports nothing else. Those lines also fit in one batch.

mod cutter;
mod histogram;
pub(crate) mod lines;
mod message;
pub mod protobuf;
pub(crate) mod read;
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

/// The first byte of a piece, and of its compressed form.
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

/// The request attributes outside the message. Only pieces with equal senders may be merged into one request.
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
        let has_name =
            |item| matches!(item, Item::Series(it) if it.labels.contains(&(NAME, TARGET_INFO.as_bytes())));
        self.id == 0
            && self.is_version_2
            && memchr::memmem::find(entry, TARGET_INFO.as_bytes()).is_some()
            && Item::of_entry(entry).is_ok_and(has_name)
    }

    /// The prefix of each of its pieces.
    pub(crate) fn head(&self) -> Vec<u8> {
        [&[MAGIC][..], &self.encode_length_delimited_to_vec()].concat()
    }

    /// Splits a piece into its sender and its message.
    pub fn of(piece: &[u8]) -> Result<(Self, &[u8]), Malformed> {
        let mut rest = piece.strip_prefix(&[MAGIC]).ok_or(Malformed)?;
        let sender = Self::decode_length_delimited(&mut rest).map_err(|_| Malformed)?;
        let fits_header =
            |text: &Vec<u8>| text.len() <= TENANT_BYTES_MAX && HeaderValue::from_bytes(text).is_ok();
        let is_valid = sender.tenant.len() <= TENANT_HEADERS.len() && sender.tenant.iter().all(fits_header);
        if is_valid { Ok((sender, rest)) } else { Err(Malformed) }
    }

    pub(crate) fn to_header(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    pub(crate) fn from_header(text: &str) -> Option<Self> {
        Self::decode(&*BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}

/// Whether the decoded `content` of a batch is a request piece rather than lines.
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
    fn add_assign(&mut self, more: Self) {
        self.histograms += more.histograms;
        self.exemplars += more.exemplars;
        self.metadata += more.metadata;
        self.long_samples += more.long_samples;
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

/// One field of the message of a piece.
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

/// The entries of the `message` of a piece.
pub(crate) fn entries(message: &[u8]) -> Result<Vec<Entry<'_>>, Malformed> {
    let (mut fields, mut entries) = (Fields(message), Vec::new());
    loop {
        let before = fields.0;
        let Some((number, value)) = fields.next()? else { return Ok(entries) };
        let (bytes, inside) = (&before[..before.len() - fields.0.len()], value.bytes()?);
        let mut entry = Entry { bytes, labels: inside, kind: Kind::Note, time_ms: 0 };
        let mut series = Fields(if number == 1 { inside } else { &[] });
        while let Some((number, Value::Bytes(bytes))) = series.next()? {
            match number {
                1 => entry.labels = &inside[..inside.len() - series.0.len()],
                2 | 4 => {
                    entry.kind = match (number, Fields(bytes).next()?) {
                        (2, _) => Kind::Float,
                        (_, Some((2, _))) => Kind::FloatHistogram,
                        _ => Kind::Histogram,
                    };
                    entry.time_ms = Point::read(number == 4, bytes)?.time_ms;
                }
                _ => break,
            }
        }
        entries.push(entry);
    }
}

/// The name of the first series in a piece, in line format. `None` if `content` is not a piece.
pub fn first_name(content: &[u8]) -> Option<String> {
    match Item::of_entry(Sender::of(content).ok()?.1) {
        Ok(Item::Series(series)) => series.name(),
        _ => Some(String::new()),
    }
}

/// Converts a piece to LF-terminated lines.
pub fn to_lines(piece: &[u8]) -> Result<(Vec<u8>, LeftOut), Malformed> {
    let (mut text, mut left_out) = (String::new(), LeftOut::default());
    for entry in entries(Sender::of(piece)?.1)? {
        left_out += lines::write(&Item::of_entry(entry.bytes)?, &mut text)?;
    }
    Ok((text.into_bytes(), left_out))
}

/// Reverses [`to_lines`], except for the data that it omitted.
pub(crate) fn from_lines(sender: &Sender, lines: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut piece = sender.head();
    lines::read(lines, &[], &mut piece)?;
    Ok(piece)
}

/// Concatenates the `pieces` of one sender into one piece. Empty if there are none.
pub fn join(pieces: impl Iterator<Item = Piece>) -> Vec<u8> {
    let mut pieces = pieces.map(|piece| piece.content);
    let mut joined = pieces.next().unwrap_or_default();
    pieces.for_each(|piece| joined.extend(Sender::of(&piece).map_or(&[][..], |(_, message)| message)));
    joined
}

/// Returns a piece with the entries that `is_kept` selects by index.
pub(crate) fn select(piece: &[u8], is_kept: impl Fn(usize) -> bool) -> Result<Vec<u8>, Malformed> {
    let (sender, message) = Sender::of(piece)?;
    let mut kept = sender.head();
    for (_, entry) in entries(message)?.iter().enumerate().filter(|(number, _)| is_kept(*number)) {
        kept.extend_from_slice(entry.bytes);
    }
    Ok(kept)
}

/// Returns a piece with the entries that `is_kept` selects by their name in line format. `None` if none match.
pub fn select_by_name(piece: &[u8], is_kept: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let is_kept = |entry: &Entry<'_>| match Item::of_entry(entry.bytes) {
        Ok(Item::Series(series)) => series.name().is_some_and(|name| is_kept(name.as_bytes())),
        Ok(Item::Family { name, .. }) => is_kept(name),
        Err(Malformed) => false,
    };
    let kept: Vec<bool> = entries(Sender::of(piece).ok()?.1).ok()?.iter().map(is_kept).collect();
    select(piece, |number| kept[number]).ok().filter(|_| kept.contains(&true))
}
