//! The wire format for batches between nodes: the `packetboat-*` headers and the body.
//!
//! This module is independent of the transport, and treats headers as name-value pairs. A body has one of three forms:
//! - plain: the lines of all parts, joined by LF, without a final LF. Consumers that write each body into
//!   Graphite's socket depend on this.
//! - zstd: the stored zstd frames of the parts, concatenated.
//! - series: the decoded content of all parts. It is sent in an [encoded frame](crate::stomp::code), which compresses
//!   it and carries the checksum. The receiver recompresses the parts.
//!
//! A remote write chunk is sent as stored, with wire version 2, if the receiver supports that. Other receivers get it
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
/// The wire version for a body that is a remote write chunk.
const REQUEST_VERSION: &str = "2";
/// The encoding name for a remote write chunk. Nodes advertise support under the same name.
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
    #[error("header {name} is {}", describe_bad_value(value.as_deref()))]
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

fn describe_bad_value(value: Option<&str>) -> String {
    match value {
        Some(value) => format!("invalid: `{}`", value.escape_debug()),
        None => "missing".to_owned(),
    }
}

/// Encodes `batch` as `node` of `mesh` sends it over a link with `link_encoding`. A batch without an origin
/// gets no `packetboat-*` headers. A batch that is stored plain is sent plain.
pub fn encode(
    batch: &Batch,
    mesh: &str,
    node: &str,
    link_encoding: model::Encoding,
) -> Result<Encoded, DecodeError> {
    let has_origin = batch.label.is_some();
    let is_request = batch.encoding == Encoding::Request;
    let can_send_request = link_encoding == model::Encoding::RemoteWrite && has_origin;
    if is_request && !can_send_request {
        return encode_as_lines(batch, mesh, node, link_encoding);
    }

    let is_compressed =
        link_encoding != model::Encoding::Plain && batch.encoding != Encoding::Plain && has_origin;
    let body = if is_compressed { stored_body(batch) } else { plain_body(batch)? };

    let mut headers = Vec::with_capacity(HEADERS_MAX);
    if let Some(origin) = &batch.label {
        push_identity_headers(batch, origin, mesh, node, &mut headers);
        headers.push((CRC, format!("{:08x}", crc32c(&body))));

        let body_declares_size =
            !is_compressed || decode::frame_size(batch.encoding, &body) == Some(batch.raw_bytes() as u64);
        if batch.parts.len() > 1 || !body_declares_size {
            headers.push((PARTS, parts::write(&batch.parts)));
        }
    }
    if is_compressed {
        let content_encoding = if is_request { REMOTE_WRITE } else { ZSTD };
        headers.push((CONTENT_ENCODING, content_encoding.to_owned()));
    }

    Ok(Encoded { headers, body, left_out: LeftOut::default(), is_for_code: false })
}

/// Encodes `batch` for a node that supports encoded frames. Falls back to the stored form if the CPU budget for
/// encoding is exhausted.
pub fn encode_for_code(batch: &Batch, mesh: &str, node: &str) -> Result<Encoded, DecodeError> {
    let Some(origin) = &batch.label else {
        return encode(batch, mesh, node, model::Encoding::RemoteWrite);
    };
    if !coding_time::has_time_for(batch) {
        return encode(batch, mesh, node, model::Encoding::RemoteWrite);
    }

    let mut content = Vec::new();
    batch.append_content(&mut content)?;

    let mut headers = Vec::with_capacity(HEADERS_MAX);
    push_identity_headers(batch, origin, mesh, node, &mut headers);
    if batch.parts.len() > 1 {
        headers.push((PARTS, parts::write(&batch.parts)));
    }
    headers.push((CONTENT_ENCODING, SERIES.to_owned()));

    Ok(Encoded { headers, body: content.into(), left_out: LeftOut::default(), is_for_code: true })
}

/// Encodes a remote write chunk as lines.
fn encode_as_lines(
    batch: &Batch,
    mesh: &str,
    node: &str,
    link_encoding: model::Encoding,
) -> Result<Encoded, DecodeError> {
    let mut chunk = Vec::new();
    batch.append_content(&mut chunk)?;
    let (lines, omissions) = remote_write::to_lines(&chunk)?;
    let has_sender = batch.label.is_some() && !lines.is_empty();
    let (sender, _) = Sender::of(&chunk)?;

    // Every receiver skips an empty line. Sending one still delivers the batch's sequence number to the next hop.
    let content = if lines.is_empty() { b"\n".into() } else { lines };
    let mut line_batch = batch.clone();
    line_batch.replace(content, link_encoding != model::Encoding::Plain);

    let Encoded { mut headers, body, .. } = encode(&line_batch, mesh, node, link_encoding)?;
    if has_sender {
        headers.push((SENDER, sender.to_header()));
    }
    Ok(Encoded { headers, body, left_out: omissions, is_for_code: false })
}

/// Appends the headers that identify `batch`, and the header that states its urgency.
fn push_identity_headers(
    batch: &Batch,
    origin: &Label,
    mesh: &str,
    node: &str,
    headers: &mut Vec<(&'static str, String)>,
) {
    let version = if batch.encoding == Encoding::Request { REQUEST_VERSION } else { WIRE_VERSION };
    let first_seq = batch.parts.first().map_or(0, |part| part.seq);
    let last_seq = batch.parts.last().map_or(0, |part| part.seq);

    headers.extend([
        (WIRE, version.to_owned()),
        (MESH, mesh.to_owned()),
        (ORIGIN, origin.origin.to_string()),
        (EPOCH, origin.epoch.to_string()),
        (SEQ, format!("{first_seq}-{last_seq}")),
        (COUNT, batch.lines().to_string()),
        (ACCEPTED, accepted(&batch.accepted_ms)),
        (HOPS, hops(origin, node)),
    ]);

    if origin.lane == Lane::Backlog {
        headers.push((LANE, BACKLOG.to_owned()));
    } else if origin.is_unawaited {
        headers.push((UNAWAITED, YES.to_owned()));
    }
}

/// Timestamps before 1970 are written as 0, because a minus sign would be confused with the range separator.
fn accepted(accepted_ms: &RangeInclusive<i64>) -> String {
    let first_ms = (*accepted_ms.start()).max(0);
    let last_ms = (*accepted_ms.end()).max(0);
    format!("{first_ms}-{last_ms}")
}

/// The names of the nodes that the batch has passed. `node` is the last of them.
fn hops(origin: &Label, node: &str) -> String {
    let mut names: Vec<&str> = origin.hops.iter().map(AsRef::as_ref).collect();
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
    // A single part that is already decoded needs no copy.
    if let [part] = batch.parts.as_slice()
        && let Some(lines) = part.plain_content(batch.encoding)
    {
        let len_without_lf = lines.strip_suffix(b"\n").unwrap_or(lines).len();
        return Ok(lines.slice(..len_without_lf));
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
