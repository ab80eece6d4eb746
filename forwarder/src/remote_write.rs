//! Requests of Prometheus remote write, as nodes keep them. Pure.
//!
//! A request is cut into pieces of the size of a batch. The content of such a batch is a zero byte, with which no line
//! begins, then the [`Sender`], then a message of version 1.0. Each field of that message is an entry with at most
//! one sample, as a line has. So pieces are joined and split by copying bytes. Two further fields of a series hold the
//! metadata and the start time of version 2.0.
//!
//! A piece becomes lines only for a reader that knows nothing else. Those lines fit into one batch, too.

mod cutter;
pub(crate) mod lines;
mod message;
pub mod protobuf;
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
pub(crate) use self::writer::Writer;

/// The first byte of a piece, and of its compressed form.
pub(crate) const MAGIC: u8 = 0;
/// The headers that name a tenant: for Mimir and Cortex, for Thanos, and for VictoriaMetrics.
pub const TENANT_HEADERS: [&str; 4] = ["x-scope-orgid", "thanos-tenant", "accountid", "projectid"];
/// The longest value of such a header. Mimir allows 150 bytes for one tenant.
pub const TENANT_BYTES_MAX: usize = 512;
/// The series that has the attributes of a resource of OpenTelemetry. Its value is always 1.
pub const TARGET_INFO: &str = "target_info";
/// The most bytes of all entries of a message. Samples repeat the labels of their series, and series repeat symbols. So a
/// small message could stand for many gigabytes.
const ENTRIES_BYTES_MAX: usize = 128 << 20;

/// The version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// 1.0
    One,
    /// 2.0
    Two,
}

/// Why no part of a message is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Its structure is wrong.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// It has the fields of the other version.
    #[error("the message is of another version of remote write than its Content-Type says")]
    OtherVersion,
    /// It would take too much memory.
    #[error(
        "the request has more than {} MiB of samples with their labels, or too many symbols or samples of one series; \
         lower `max_samples_per_send`",
        ENTRIES_BYTES_MAX >> 20
    )]
    TooLarge,
}

/// Everything of a request besides its message. Only pieces of equal senders may share a request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Sender {
    /// Tells programs apart, also the two replicas of a pair.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Whether it writes version 2.0.
    #[prost(bool, tag = "2")]
    pub is_version_2: bool,
    /// The values of the [`TENANT_HEADERS`], each empty if it is absent. The list ends with the last one that is there.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub tenant: Vec<Vec<u8>>,
}

impl Sender {
    /// All programs of OpenTelemetry with this tenant. They are many and small, so they share the requests to a database.
    pub fn of_otlp(tenant: Vec<Vec<u8>>) -> Self {
        Self { id: 0, is_version_2: true, tenant }
    }

    /// Whether an agent has made `entry` up for it.
    pub(crate) fn has_target_info_in(&self, entry: &[u8]) -> bool {
        let has_name =
            |item| matches!(item, Item::Series(it) if it.labels.contains(&(NAME, TARGET_INFO.as_bytes())));
        self.id == 0 && self.is_version_2 && Item::of_entry(entry).is_ok_and(has_name)
    }

    /// The beginning of each of its pieces.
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

/// Whether the decoded `content` of a batch is a piece of a request, and not lines.
pub fn is_request(content: &[u8]) -> bool {
    content.first() == Some(&MAGIC)
}

/// The parts of requests that no line can carry.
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
    /// In ms since the Unix epoch. 0 for a note.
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

/// The name of the first series of a piece, as a line has it. `None` if `content` is no piece.
pub fn first_name(content: &[u8]) -> Option<String> {
    match Item::of_entry(Sender::of(content).ok()?.1) {
        Ok(Item::Series(series)) => series.name(),
        _ => Some(String::new()),
    }
}

/// The lines of a piece, each ended by LF.
pub fn to_lines(piece: &[u8]) -> Result<(Vec<u8>, LeftOut), Malformed> {
    let (mut text, mut left_out) = (String::new(), LeftOut::default());
    for entry in entries(Sender::of(piece)?.1)? {
        left_out += lines::write(&Item::of_entry(entry.bytes)?, &mut text)?;
    }
    Ok((text.into_bytes(), left_out))
}

/// The piece that [`to_lines`] has made these `lines` of, without the parts that it has left out.
pub(crate) fn from_lines(sender: &Sender, lines: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut piece = sender.head();
    lines::read(lines, &[], &mut piece)?;
    Ok(piece)
}

/// The content of all `pieces` of one sender as one piece. Empty if there are none.
pub fn join(pieces: impl Iterator<Item = Piece>) -> Vec<u8> {
    let mut pieces = pieces.map(|piece| piece.content);
    let mut joined = pieces.next().unwrap_or_default();
    pieces.for_each(|piece| joined.extend(Sender::of(&piece).map_or(&[][..], |(_, message)| message)));
    joined
}

/// The entries of a piece that `is_kept` selects by their numbers, as a piece.
pub(crate) fn select(piece: &[u8], is_kept: impl Fn(usize) -> bool) -> Result<Vec<u8>, Malformed> {
    let (sender, message) = Sender::of(piece)?;
    let mut kept = sender.head();
    for (_, entry) in entries(message)?.iter().enumerate().filter(|(number, _)| is_kept(*number)) {
        kept.extend_from_slice(entry.bytes);
    }
    Ok(kept)
}

/// The entries of a piece whose names, as lines have them, `is_kept` selects. `None` if there are none.
pub fn select_by_name(piece: &[u8], is_kept: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let is_kept = |entry: &Entry<'_>| match Item::of_entry(entry.bytes) {
        Ok(Item::Series(series)) => series.name().is_some_and(|name| is_kept(name.as_bytes())),
        Ok(Item::Family { name, .. }) => is_kept(name),
        Err(Malformed) => false,
    };
    let kept: Vec<bool> = entries(Sender::of(piece).ok()?.1).ok()?.iter().map(is_kept).collect();
    select(piece, |number| kept[number]).ok().filter(|_| kept.contains(&true))
}
