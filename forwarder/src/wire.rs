//! Encodes a batch for another node, and decodes it there: the `packetboat-*` headers and the body.
//!
//! This module knows no protocol. Headers are just names and values. A body has one of three forms:
//! - plain: the lines of all parts, joined by LF, without a final LF. Consumers that write each body into
//!   Graphite's socket depend on this.
//! - zstd: the zstd frames of the parts as they are stored, one after the other.
//! - series: the decoded content of all parts. It travels in a [coded frame](crate::stomp::code), which makes it small and has
//!   the checksum. The receiver compresses the parts again.
//!
//! A piece of a request goes as it is stored, with the wire version 2, to a reader that knows it. All others get its lines, and
//! its sender in the header `packetboat-sender`.
//!
//! The header `packetboat-parts` is `SEQ:BYTES:COUNT,...`. BYTES is the decoded size with the final LF of
//! each line, and COUNT is the number of lines. The header is there if a batch has several parts, or if the
//! frame of its only part does not state the decoded size.

use std::ops::RangeInclusive;

use bytes::Bytes;
use topology::model;

use crate::batch::crc::crc32c;
use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, DecodeError, Encoding, Label, Lane};
use crate::remote_write::{self, LeftOut, Sender};

mod coding_time;
mod decode;
mod knows;
mod news;
mod other_meshes;
mod parts;
mod watermark;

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
/// The version of a body that is a piece of a request.
const REQUEST_VERSION: &str = "2";
/// The name of the encoding of such a body. A node that knows it says so with the same name.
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
/// The lane of a batch: [`FRESH`], which is the default, or [`BACKLOG`]. A subscriber asks for one of them.
pub const LANE: &str = "packetboat-lane";
/// The value of [`LANE`] for fresh batches.
pub const FRESH: &str = "fresh";
/// The value of [`LANE`] for batches of a backlog.
pub const BACKLOG: &str = "backlog";
/// A node subscribes with this header to limit its unacknowledged messages by their [`Batch::weight`], not by their number.
pub const PREFETCH_BYTES: &str = "packetboat-prefetch-bytes";
const UNAWAITED: &str = "packetboat-unawaited";
const YES: &str = "1";
const CRC: &str = "packetboat-crc";
const PARTS: &str = "packetboat-parts";
const CONTENT_ENCODING: &str = "content-encoding";
/// The name of the zstd encoding in headers.
pub const ZSTD: &str = "zstd";
/// The name of the encoding of a body in a coded frame. A node that knows such frames says so with the same name.
pub const SERIES: &str = "series";

/// The eight headers of a batch's identity, and [`LANE`] or [`UNAWAITED`], [`CRC`], [`PARTS`], [`CONTENT_ENCODING`], that of
/// [`NewsFeed`], and a ticket.
const HEADERS_MAX: usize = 8 + 6;

/// A batch in the form in which it is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Encoded {
    /// The headers to send with the body.
    pub headers: Vec<(&'static str, String)>,
    /// The lines, plain or as zstd frames.
    pub body: Bytes,
    /// The parts of a request that the body lacks.
    pub left_out: LeftOut,
    /// Whether it must be sent as a coded frame.
    pub is_for_code: bool,
}

/// Why a body with the header `packetboat-wire` is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// A node of a later version sent the body. This node can read it after an update.
    /// All other errors are permanent.
    #[error("wire version `{}` is unknown here: update this node", .0.escape_debug())]
    Version(String),
    /// A header is missing or wrong.
    #[error("header {name} is {}", value.as_ref().map_or("missing".to_owned(), |it| format!("wrong: `{}`", it.escape_debug())))]
    Header {
        /// The name of the header.
        name: &'static str,
        /// The value of the header. `None` if it is missing.
        value: Option<String>,
    },
    /// The checksum of the body is wrong.
    #[error("the body's CRC32C is {found:08x}, and {announced:08x} was announced")]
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

/// Encodes `batch` for a node that takes coded frames. It goes as it is stored if the process has no time to code it.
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

/// Encodes the lines of a piece of a request.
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
    // Every reader skips an empty line. With it, the next hop still learns the number of the batch.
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

/// Times before 1970 are written as 0, because a minus sign would look like the dash between the two times.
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
