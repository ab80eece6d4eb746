//! The wire format for batches between nodes: the `packetboat-*` headers and the body.
//!
//! This module is independent of the transport, and treats headers as name-value pairs. A body has one of four forms:
//! - plain: the lines of all parts, joined by LF, without a final LF. Consumers that write each body into
//!   Graphite's socket depend on this.
//! - zstd: the stored zstd frames of the parts, concatenated.
//! - series: the decoded content of all parts. It is sent in an [encoded frame](crate::stomp::compression), which compresses
//!   it and carries the checksum. The receiver recompresses the parts.
//! - columnar: several batches for a broker, encoded together. See the `columnar` module.
//!
//! A remote write chunk is sent as stored, with wire version 2, unless the link sends text. The receiver then gets it
//! as lines, with its sender in the `packetboat-sender` header.
//!
//! The `packetboat-parts` header is `SEQ:BYTES:COUNT,...`. BYTES is the decoded size including each line's LF, and
//! COUNT is the number of lines. The header is present if a batch has several parts, or if the zstd frame of its only
//! part omits the decoded size.

use std::ops::RangeInclusive;

use bytes::Bytes;
use topology::model;

use crate::batch::crc::crc32c;
use crate::batch::{
    Batch, BatchDecodeError, BatchEncoding, BatchOrigin, BatchPart, Lane, MAX_BATCH_RAW_BYTES,
};
use crate::remote_write::{self, LineConversionOmissions, RemoteWriteSenderInfo};
use crate::series_codec::SeriesDecodeError;

mod ack;
mod columnar;
mod cpu_budget;
mod decode;
mod other_meshes;
mod parts;
mod releases;
mod sender_status;
mod watermark;

pub(crate) use ack::ACK_REQUEST_HEADER;
pub use ack::{BrokerMessageEnvelope, EndToEndAckRequest};
pub(crate) use columnar::is_columnar;
pub use decode::{DecodedWireBatch, decode, decode_message};
pub use other_meshes::ForeignMeshLogger;
pub(crate) use releases::major_and_minor;
pub use releases::{CAPABILITIES, CAPABILITIES_HEADER, UPGRADE_REMEDY, is_unsupported_release};
pub use sender_status::{MAX_HEALTH_REPORT_BYTES, OwnStatusFeed, SenderBacklog, SenderStatus};
pub(crate) use watermark::SEND_SEQ_HEADER;
pub use watermark::{
    FILLER_HEADER, MAX_SEND_SEQ, MAX_WATERMARK_BYTES, OutgoingWatermarkFeed, SendSeq, SendSeqCounter,
    WATERMARK_CAPABILITY, WATERMARK_HEADER, WatermarkMessages, decode_watermark_header,
    encode_watermark_header,
};

/// The version of this wire format.
pub const WIRE_VERSION: &str = "1";
/// The wire version for a body that is a remote write chunk.
const REQUEST_WIRE_VERSION: &str = "2";
/// The wire version for a columnar body. Nodes that cannot read a version leave its messages in the queue.
const COLUMNAR_WIRE_VERSION: &str = "3";
const COLUMNAR_ENCODING: &str = "columnar";
/// The encoding name for a remote write chunk.
const REMOTE_WRITE_ENCODING: &str = "remote-write";
const SENDER_HEADER: &str = "packetboat-sender";

const WIRE_VERSION_HEADER: &str = "packetboat-wire";
const MESH_HEADER: &str = "packetboat-mesh";
const ORIGIN_HEADER: &str = "packetboat-origin";
const EPOCH_HEADER: &str = "packetboat-epoch";
const SEQ_HEADER: &str = "packetboat-seq";
const COUNT_HEADER: &str = "packetboat-count";
const ACCEPTED_HEADER: &str = "packetboat-accepted";
const HOPS_HEADER: &str = "packetboat-hops";
/// The lane of a batch: [`FRESH_LANE`] (the default) or [`BACKLOG_LANE`]. A subscriber uses it to select a lane.
pub const LANE_HEADER: &str = "packetboat-lane";
/// The value of [`LANE_HEADER`] for fresh batches.
pub const FRESH_LANE: &str = "fresh";
/// The value of [`LANE_HEADER`] for batches of a backlog.
pub const BACKLOG_LANE: &str = "backlog";
/// A SUBSCRIBE header that limits a node's unacknowledged messages by [`Batch::weight`] instead of by count.
pub const PREFETCH_BYTES_HEADER: &str = "packetboat-prefetch-bytes";
const UNAWAITED_HEADER: &str = "packetboat-unawaited";
const PACE_HEADER: &str = "packetboat-pace";
const HEADER_VALUE_TRUE: &str = "1";
const CRC_HEADER: &str = "packetboat-crc";
const PARTS_HEADER: &str = "packetboat-parts";
const CONTENT_ENCODING_HEADER: &str = "content-encoding";
/// The name of the zstd encoding in headers.
pub const ZSTD_ENCODING: &str = "zstd";
/// The encoding name for a body in an encoded frame. Nodes advertise support under the same name.
pub const SERIES_ENCODING: &str = "series";

/// The eight identity headers, plus [`LANE_HEADER`] or [`UNAWAITED_HEADER`], [`PACE_HEADER`], [`CRC_HEADER`],
/// [`PARTS_HEADER`], [`CONTENT_ENCODING_HEADER`], a [`OwnStatusFeed`] header, the send sequence number and the
/// acknowledgement request.
const MAX_BATCH_HEADERS: usize = 8 + 8;

/// A batch in wire format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireEncodedBatch {
    /// The headers to send with the body.
    pub headers: Vec<(&'static str, String)>,
    /// The encoded content of all parts.
    pub body: Bytes,
    /// The remote write data that was omitted from the body.
    pub omitted: LineConversionOmissions,
    /// Whether it must be sent as an encoded frame.
    pub needs_encoded_frame: bool,
}

/// Why a body with the `packetboat-wire` header is rejected.
#[derive(Debug, thiserror::Error)]
pub enum WireDecodeError {
    /// The sender uses a newer wire version, which this node can read after an upgrade. All other errors are permanent.
    #[error("wire version `{}` is not supported: upgrade this node", .0.escape_debug())]
    UnsupportedVersion(String),
    /// A header is missing or invalid.
    #[error("header {name} is {}", describe_bad_value(value.as_deref()))]
    InvalidHeader {
        /// The name of the header.
        name: &'static str,
        /// The value of the header. `None` if it is missing.
        value: Option<String>,
    },
    /// The body checksum does not match.
    #[error("the body's CRC32C is {found:08x}, but {announced:08x} was announced")]
    CrcMismatch {
        /// The checksum that the sender announced.
        announced: u32,
        /// The checksum of the received body.
        found: u32,
    },
    /// The headers and the body do not agree.
    #[error("{0}")]
    Inconsistent(String),
    /// A columnar body could not be decoded.
    #[error("the columnar body is invalid: {0}")]
    Columnar(#[from] SeriesDecodeError),
    /// A part could not be decoded.
    #[error(transparent)]
    Decode(#[from] BatchDecodeError),
}

fn describe_bad_value(value: Option<&str>) -> String {
    match value {
        Some(value) => format!("invalid: `{}`", value.escape_debug()),
        None => "missing".to_owned(),
    }
}

/// The agent of `mesh` that a message claims to be from.
pub(crate) fn claimed_sender<'h>(
    header: impl Fn(&'static str) -> Option<&'h str>,
    mesh: &str,
) -> Option<&'h str> {
    if header(MESH_HEADER) != Some(mesh) {
        return None;
    }
    header(HOPS_HEADER)?.rsplit(',').next()
}

/// Encodes `batch` as `node` of `mesh` sends it over a link with `link_encoding`. A batch without an origin
/// gets no `packetboat-*` headers. On a zstd link, a batch that is stored plain is sent plain.
pub fn encode(
    batch: &Batch,
    mesh: &str,
    node: &str,
    link_encoding: model::LinkEncoding,
) -> Result<WireEncodedBatch, BatchDecodeError> {
    if link_encoding == model::LinkEncoding::Columnar
        && let Some(origin) = &batch.origin
    {
        return encode_columnar(batch, origin, mesh, node);
    }

    let has_origin = batch.origin.is_some();
    let is_request = batch.encoding == BatchEncoding::Request;
    let can_send_request = link_encoding == model::LinkEncoding::RemoteWrite && has_origin;
    if is_request && !can_send_request {
        return encode_as_lines(batch, mesh, node, link_encoding);
    }

    let is_compressed =
        link_encoding != model::LinkEncoding::Plain && batch.encoding != BatchEncoding::Plain && has_origin;
    let body = if is_compressed {
        concat_part_bodies(batch)
    } else {
        plain_body(batch)?
    };

    let mut headers = Vec::with_capacity(MAX_BATCH_HEADERS);
    if let Some(origin) = &batch.origin {
        headers.push((WIRE_VERSION_HEADER, wire_version(batch).to_owned()));
        push_identity_headers(batch, origin, mesh, node, &mut headers);
        headers.push((CRC_HEADER, format!("{:08x}", crc32c(&body))));

        let body_declares_size = !is_compressed
            || decode::frame_content_size(batch.encoding, &body) == Some(batch.raw_bytes() as u64);
        if batch.parts.len() > 1 || !body_declares_size {
            headers.push((PARTS_HEADER, parts::format_parts_header(&batch.parts)));
        }
    }
    if is_compressed {
        let content_encoding = if is_request {
            REMOTE_WRITE_ENCODING
        } else {
            ZSTD_ENCODING
        };
        headers.push((CONTENT_ENCODING_HEADER, content_encoding.to_owned()));
    }

    Ok(WireEncodedBatch {
        headers,
        body,
        omitted: LineConversionOmissions::default(),
        needs_encoded_frame: false,
    })
}

/// Encodes `batch` for a node that supports encoded frames. Falls back to the stored form if the CPU budget for
/// encoding is exhausted.
pub fn encode_for_series_codec(
    batch: &Batch,
    mesh: &str,
    node: &str,
) -> Result<WireEncodedBatch, BatchDecodeError> {
    let Some(origin) = &batch.origin else {
        return encode(batch, mesh, node, model::LinkEncoding::RemoteWrite);
    };
    if !cpu_budget::try_charge_encoding(batch) {
        return encode(batch, mesh, node, model::LinkEncoding::RemoteWrite);
    }

    let mut content = Vec::new();
    batch.append_content(&mut content)?;

    let mut headers = Vec::with_capacity(MAX_BATCH_HEADERS);
    headers.push((WIRE_VERSION_HEADER, wire_version(batch).to_owned()));
    push_identity_headers(batch, origin, mesh, node, &mut headers);
    if batch.parts.len() > 1 {
        headers.push((PARTS_HEADER, parts::format_parts_header(&batch.parts)));
    }
    headers.push((CONTENT_ENCODING_HEADER, SERIES_ENCODING.to_owned()));

    Ok(WireEncodedBatch {
        headers,
        body: content.into(),
        omitted: LineConversionOmissions::default(),
        needs_encoded_frame: true,
    })
}

fn encode_columnar(
    batch: &Batch,
    origin: &BatchOrigin,
    mesh: &str,
    node: &str,
) -> Result<WireEncodedBatch, BatchDecodeError> {
    let body = columnar::encode_body(batch)?;

    let mut headers = Vec::with_capacity(MAX_BATCH_HEADERS);
    headers.push((WIRE_VERSION_HEADER, COLUMNAR_WIRE_VERSION.to_owned()));
    push_identity_headers(batch, origin, mesh, node, &mut headers);
    headers.push((CRC_HEADER, format!("{:08x}", crc32c(&body))));
    if batch.parts.len() > 1 {
        headers.push((PARTS_HEADER, parts::format_parts_header(&batch.parts)));
    }
    headers.push((CONTENT_ENCODING_HEADER, COLUMNAR_ENCODING.to_owned()));

    Ok(WireEncodedBatch { headers, body, ..WireEncodedBatch::default() })
}

/// Encodes a remote write chunk as lines.
fn encode_as_lines(
    batch: &Batch,
    mesh: &str,
    node: &str,
    link_encoding: model::LinkEncoding,
) -> Result<WireEncodedBatch, BatchDecodeError> {
    let mut chunk = Vec::new();
    batch.append_content(&mut chunk)?;
    let (lines, omissions) = remote_write::chunk_to_line_batch(&chunk)?;
    let has_sender = batch.origin.is_some() && !lines.is_empty();
    let (sender, _) = RemoteWriteSenderInfo::split_from_chunk(&chunk)?;

    // Every receiver skips an empty line. Sending one still delivers the batch's sequence number to the next hop.
    let content = if lines.is_empty() { b"\n".into() } else { lines };
    let mut line_batch = batch.clone();
    line_batch.replace_content(content, link_encoding != model::LinkEncoding::Plain);

    let WireEncodedBatch { mut headers, body, .. } = encode(&line_batch, mesh, node, link_encoding)?;
    if has_sender {
        headers.push((SENDER_HEADER, sender.to_header()));
    }
    Ok(WireEncodedBatch {
        headers,
        body,
        omitted: omissions,
        needs_encoded_frame: false,
    })
}

/// The oldest wire version that can carry `batch` in its stored form.
fn wire_version(batch: &Batch) -> &'static str {
    match batch.encoding {
        BatchEncoding::Plain | BatchEncoding::Zstd => WIRE_VERSION,
        BatchEncoding::Request => REQUEST_WIRE_VERSION,
    }
}

/// Appends the headers that identify `batch`, and the header that states its urgency.
fn push_identity_headers(
    batch: &Batch,
    origin: &BatchOrigin,
    mesh: &str,
    node: &str,
    headers: &mut Vec<(&'static str, String)>,
) {
    let first_seq = batch.parts.first().map_or(0, |part| part.seq);
    let last_seq = batch.parts.last().map_or(0, |part| part.seq);

    headers.extend([
        (MESH_HEADER, mesh.to_owned()),
        (ORIGIN_HEADER, origin.node.to_string()),
        (EPOCH_HEADER, origin.epoch.to_string()),
        (SEQ_HEADER, format!("{first_seq}-{last_seq}")),
        (COUNT_HEADER, batch.line_count().to_string()),
        (ACCEPTED_HEADER, format_time_range(&batch.accepted_ms)),
        (HOPS_HEADER, format_hops(origin, node)),
    ]);

    // A stream of full batches needs prompt receipts, because they open the sender's window.
    let is_streaming = batch.parts.last().is_some_and(BatchPart::is_full);
    if origin.lane == Lane::Backlog {
        headers.push((LANE_HEADER, BACKLOG_LANE.to_owned()));
    } else if origin.is_unawaited && !is_streaming {
        headers.push((UNAWAITED_HEADER, HEADER_VALUE_TRUE.to_owned()));
    }
    if let Some(pace) = origin.pace {
        headers.push((PACE_HEADER, pace.to_string()));
    }
}

/// Timestamps before 1970 are written as 0, because a minus sign would be confused with the range separator.
fn format_time_range(accepted_ms: &RangeInclusive<i64>) -> String {
    let first_ms = (*accepted_ms.start()).max(0);
    let last_ms = (*accepted_ms.end()).max(0);
    format!("{first_ms}-{last_ms}")
}

/// The names of the nodes that the batch has passed. `node` is the last of them.
fn format_hops(origin: &BatchOrigin, node: &str) -> String {
    let mut names: Vec<&str> = origin.hops.iter().map(AsRef::as_ref).collect();
    if names.last() != Some(&node) {
        names.push(node);
    }
    names.join(",")
}

fn concat_part_bodies(batch: &Batch) -> Bytes {
    match batch.parts.as_slice() {
        [part] => part.body.clone(),
        parts => parts.iter().flat_map(|part| part.body.iter().copied()).collect(),
    }
}

fn plain_body(batch: &Batch) -> Result<Bytes, BatchDecodeError> {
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
