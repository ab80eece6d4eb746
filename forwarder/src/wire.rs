//! The wire format for batches between nodes: the `packetboat-*` headers and the body.
//!
//! This module is independent of the transport, and treats headers as name-value pairs. A body has one of three forms:
//! - plain: the lines of all parts, joined by LF, without a final LF. Consumers that write each body into
//!   Graphite's socket depend on this.
//! - zstd: the stored zstd frames of the parts, concatenated.
//! - series: the decoded content of all parts. It is sent in an [encoded frame](crate::stomp::code), which compresses
//!   it and carries the checksum. The receiver recompresses the parts.
//!
//! A remote write piece is sent as stored, with wire version 2, if the receiver supports that. Other receivers get it
//! as lines, with its sender in the `packetboat-sender` header.
//!
//! The `packetboat-parts` header is `SEQ:BYTES:COUNT,...`. BYTES is the decoded size including each line's LF, and
//! COUNT is the number of lines. The header is present if a batch has several parts, or if the zstd frame of its only
//! part omits the decoded size.

use std::ops::RangeInclusive;

use bytes::Bytes;
use topology::model;

use crate::batch::crc::crc32c;
use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, DecodeError, Encoding, Label, Lane};
use crate::remote_write::{self, LeftOut, Sender};

mod ack;
mod coding_time;
mod decode;
mod knows;
mod news;
mod other_meshes;
mod parts;
mod watermark;

pub(crate) use ack::ACK;
pub use ack::{AckRequest, Envelope};
pub use decode::{Decoded, decode};
pub use knows::{KNOWN_HERE, KNOWS, Knows};
pub use news::{HEALTH_BYTES_MAX, News, NewsFeed, Waiting};
pub use other_meshes::OtherMeshes;
pub(crate) use watermark::SEND_SEQ;
pub use watermark::{
    SEND_SEQ_MAX, SendSeq, SendSequence, WATERMARK, WATERMARK_BYTES_MAX, WATERMARKS, WatermarkFeed,
    Watermarks, read_watermark, watermark_header,
};

/// The version of this wire format.
pub const WIRE_VERSION: &str = "1";
/// The wire version for a body that is a remote write piece.
const REQUEST_VERSION: &str = "2";
/// The encoding name for a remote write piece. Nodes advertise support under the same name.
pub const REMOTE_WRITE: &str = "remote-write";
const SENDER: &str = "packetboat-sender";

const WIRE: &str = "packetboat-wire";
const MESH: &str = "packetboat-mesh";
const ORIGIN: &str = "packetboat-origin";
const EPOCH: &str = "packetboat-epoch";
const SEQ: &str = "packetboat-seq";
const COUNT: &str = "packetboat-count";
const ACCEPTED: &str = "packetboat-accepted";
const HOPS: &str = "packetboat-hops";
/// The lane of a batch: [`FRESH`] (the default) or [`BACKLOG`]. A subscriber uses it to select a lane.
pub const LANE: &str = "packetboat-lane";
/// The value of [`LANE`] for fresh batches.
pub const FRESH: &str = "fresh";
/// The value of [`LANE`] for batches of a backlog.
pub const BACKLOG: &str = "backlog";
/// A SUBSCRIBE header that limits a node's unacknowledged messages by [`Batch::weight`] instead of by count.
pub const PREFETCH_BYTES: &str = "packetboat-prefetch-bytes";
const UNAWAITED: &str = "packetboat-unawaited";
const YES: &str = "1";
const CRC: &str = "packetboat-crc";
const PARTS: &str = "packetboat-parts";
const CONTENT_ENCODING: &str = "content-encoding";
/// The name of the zstd encoding in headers.
pub const ZSTD: &str = "zstd";
/// The encoding name for a body in an encoded frame. Nodes advertise support under the same name.
pub const SERIES: &str = "series";

/// The eight identity headers, plus [`LANE`] or [`UNAWAITED`], [`CRC`], [`PARTS`], [`CONTENT_ENCODING`], a [`NewsFeed`]
/// header, the send sequence number and the acknowledgement request.
const HEADERS_MAX: usize = 8 + 7;

/// A batch in wire format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Encoded {
    /// The headers to send with the body.
    pub headers: Vec<(&'static str, String)>,
    /// The lines, plain or as zstd frames.
    pub body: Bytes,
    /// The remote write data that was omitted from the body.
    pub left_out: LeftOut,
    /// Whether it must be sent as an encoded frame.
    pub is_for_code: bool,
}

/// Why a body with the `packetboat-wire` header is rejected.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The sender uses a newer wire version, which this node can read after an upgrade. All other errors are permanent.
    #[error("wire version `{}` is not supported: upgrade this node", .0.escape_debug())]
    Version(String),
    /// A header is missing or invalid.
    #[error("header {name} is {}", value.as_ref().map_or("missing".to_owned(), |it| format!("invalid: `{}`", it.escape_debug())))]
    Header {
        /// The name of the header.
        name: &'static str,
        /// The value of the header. `None` if it is missing.
        value: Option<String>,
    },
    /// The body checksum does not match.
    #[error("the body's CRC32C is {found:08x}, but {announced:08x} was announced")]
    Crc {
        /// The checksum that the sender announced.
        announced: u32,
        /// The checksum of the received body.
        found: u32,
    },
    /// The headers and the body do not agree.
    #[error("{0}")]
    Disagree(String),
    /// A part could not be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// Encodes `batch` as `node` of `mesh` sends it over a link with the encoding `form`. A batch without a label
/// gets no `packetboat-*` headers. A batch that is stored plain is sent plain.
pub fn encode(batch: &Batch, mesh: &str, node: &str, form: model::Encoding) -> Result<Encoded, DecodeError> {
    let is_request = batch.encoding == Encoding::Request;
    if is_request && (form != model::Encoding::RemoteWrite || batch.label.is_none()) {
        return encode_as_lines(batch, mesh, node, form);
    }
    let is_stored =
        form != model::Encoding::Plain && batch.encoding != Encoding::Plain && batch.label.is_some();
    let body = if is_stored { stored_body(batch) } else { plain_body(batch)? };
    let mut headers = Vec::with_capacity(HEADERS_MAX);
    if let Some(label) = &batch.label {
        headers.extend(identity(batch, label, mesh, node));
        headers.push((CRC, format!("{:08x}", crc32c(&body))));
        let is_told =
            !is_stored || decode::frame_size(batch.encoding, &body) == Some(batch.raw_bytes() as u64);
        if batch.parts.len() > 1 || !is_told {
            headers.push((PARTS, parts::write(&batch.parts)));
        }
    }
    if is_stored {
        headers.push((CONTENT_ENCODING, if is_request { REMOTE_WRITE } else { ZSTD }.to_owned()));
    }
    Ok(Encoded { headers, body, left_out: LeftOut::default(), is_for_code: false })
}

/// Encodes `batch` for a node that supports encoded frames. Falls back to the stored form if the CPU budget for
/// encoding is exhausted.
pub fn encode_for_code(batch: &Batch, mesh: &str, node: &str) -> Result<Encoded, DecodeError> {
    let Some(label) = batch.label.as_ref().filter(|_| coding_time::has_time_for(batch)) else {
        return encode(batch, mesh, node, model::Encoding::RemoteWrite);
    };
    let mut content = Vec::new();
    batch.append_content(&mut content)?;
    let mut headers = Vec::with_capacity(HEADERS_MAX);
    headers.extend(identity(batch, label, mesh, node));
    headers.extend((batch.parts.len() > 1).then(|| (PARTS, parts::write(&batch.parts))));
    headers.push((CONTENT_ENCODING, SERIES.to_owned()));
    Ok(Encoded { headers, body: content.into(), left_out: LeftOut::default(), is_for_code: true })
}

/// Encodes a remote write piece as lines.
fn encode_as_lines(
    batch: &Batch,
    mesh: &str,
    node: &str,
    form: model::Encoding,
) -> Result<Encoded, DecodeError> {
    let mut piece = Vec::new();
    batch.append_content(&mut piece)?;
    let (lines, left_out) = remote_write::to_lines(&piece)?;
    let has_sender = batch.label.is_some() && !lines.is_empty();
    let sender = Some((SENDER, Sender::of(&piece)?.0.to_header())).filter(|_| has_sender);
    let mut batch = batch.clone();
    // Every receiver skips an empty line. Sending one still delivers the batch's sequence number to the next hop.
    batch.replace(if lines.is_empty() { b"\n".into() } else { lines }, form != model::Encoding::Plain);
    let Encoded { mut headers, body, .. } = encode(&batch, mesh, node, form)?;
    headers.extend(sender);
    Ok(Encoded { headers, body, left_out, is_for_code: false })
}

fn identity(
    batch: &Batch,
    label: &Label,
    mesh: &str,
    node: &str,
) -> impl Iterator<Item = (&'static str, String)> {
    let first = batch.parts.first().map_or(0, |part| part.seq);
    let last = batch.parts.last().map_or(0, |part| part.seq);
    let always = [
        (WIRE, if batch.encoding == Encoding::Request { REQUEST_VERSION } else { WIRE_VERSION }.to_owned()),
        (MESH, mesh.to_owned()),
        (ORIGIN, label.origin.to_string()),
        (EPOCH, label.epoch.to_string()),
        (SEQ, format!("{first}-{last}")),
        (COUNT, batch.lines().to_string()),
        (ACCEPTED, accepted(&batch.accepted_ms)),
        (HOPS, hops(label, node)),
    ];
    let urgency = match label.lane {
        Lane::Backlog => Some((LANE, BACKLOG)),
        Lane::Fresh => label.is_unawaited.then_some((UNAWAITED, YES)),
    };
    always.into_iter().chain(urgency.map(|(name, value)| (name, value.to_owned())))
}

/// Timestamps before 1970 are written as 0, because a minus sign would be confused with the range separator.
fn accepted(accepted_ms: &RangeInclusive<i64>) -> String {
    format!("{}-{}", (*accepted_ms.start()).max(0), (*accepted_ms.end()).max(0))
}

/// The names of the nodes that the batch has passed. `node` is the last of them.
fn hops(label: &Label, node: &str) -> String {
    let mut names: Vec<&str> = label.hops.iter().map(AsRef::as_ref).collect();
    if names.last() != Some(&node) {
        names.push(node);
    }
    names.join(",")
}

fn stored_body(batch: &Batch) -> Bytes {
    match batch.parts.as_slice() {
        [part] => part.body.clone(),
        parts => parts.iter().flat_map(|part| part.body.iter().copied()).collect(),
    }
}

fn plain_body(batch: &Batch) -> Result<Bytes, DecodeError> {
    if let [part] = batch.parts.as_slice()
        && let Some(lines) = part.plain_content(batch.encoding)
    {
        let without_lf = lines.strip_suffix(b"\n").unwrap_or(lines).len();
        return Ok(lines.slice(..without_lf));
    }
    let mut lines = Vec::new();
    batch.append_lines(&mut lines)?;
    if lines.last() == Some(&b'\n') {
        lines.pop();
    }
    Ok(lines.into())
}

#[cfg(test)]
mod tests;
