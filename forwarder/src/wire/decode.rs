//! Decodes a body with `packetboat-*` headers into batches, validating every header.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::parts::{self, BatchPartHeaderEntry};
use super::*;
use crate::batch::SenderPace;
use crate::batch::{
    BatchPart, Epoch, MAX_BATCH_PARTS, MAX_COLUMNAR_RAW_BYTES, ZstdFrameTrust, count_metrics,
};

/// Maximum length of a name.
const MAX_NAME_BYTES: usize = 255;

/// A batch from a node, decoded and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedWireBatch {
    /// The batch as received.
    pub batch: Batch,
    /// The content of all parts: LF-terminated lines, or a remote write chunk. Always lines for a batch from another
    /// mesh.
    pub content: Vec<u8>,
    /// The name of the batch's mesh, if it is another mesh. The batch then has no origin, and its lines count
    /// as lines of an ordinary producer.
    pub other_mesh: Option<String>,
    /// The status headers of the sending node.
    pub sender_status: SenderStatus,
}

impl DecodedWireBatch {
    /// Returns the batch with its decoded lines cached, to avoid decoding them again.
    pub fn into_batch(self) -> Batch {
        let Self { mut batch, content, .. } = self;
        if batch.encoding == BatchEncoding::Plain {
            return batch;
        }

        let mut rest = Bytes::from(content);
        for part in &mut batch.parts {
            let part_bytes = rest.len().min(part.raw_bytes as usize);
            part.plain = Some(rest.split_to(part_bytes));
        }
        batch
    }

    /// Replaces the lines of each part with the result of `rewrite`. Parts keep their sequence numbers, unless they
    /// become empty and are removed.
    pub(crate) fn rewrite_parts(&mut self, mut rewrite: impl FnMut(&[u8]) -> Vec<u8>) {
        let old_content = std::mem::take(&mut self.content);
        let mut rest = &old_content[..];

        self.batch.encoding = BatchEncoding::Plain;
        let mut old_parts = std::mem::take(&mut self.batch.parts).into_iter().peekable();
        while let Some(old_part) = old_parts.next() {
            // A chunk from another mesh has been converted to lines, so its only part has another size.
            let is_last = old_parts.peek().is_none();
            let part_bytes = if is_last {
                rest.len()
            } else {
                rest.len().min(old_part.raw_bytes as usize)
            };
            let (old_lines, later_lines) = rest.split_at(part_bytes);
            rest = later_lines;

            let lines = rewrite(old_lines);
            if lines.is_empty() {
                continue;
            }
            self.content.extend_from_slice(&lines);
            self.batch.parts.push(BatchPart {
                seq: old_part.seq,
                lines: count_metrics(&lines),
                raw_bytes: u32::try_from(lines.len()).unwrap_or(u32::MAX),
                body: lines.into(),
                plain: None,
            });
        }
    }

    /// Replaces its remote write chunk. An empty `chunk` leaves the batch without parts.
    pub(crate) fn replace_chunk(&mut self, chunk: Vec<u8>) {
        if chunk.is_empty() {
            self.batch.parts.clear();
        } else {
            self.batch.replace_content(chunk.clone(), true);
        }
        self.content = chunk;
    }
}

/// Decodes a body that a node sent to a node of `mesh`. Returns `Ok(None)` if there is no header
/// `packetboat-wire`, because the body then comes from another producer.
///
/// Every size is checked against its limit before it is used. Every part is decoded once to verify it. Line syntax is
/// not validated. The caller must check whether `packetboat-hops` names this node.
pub fn decode<'h>(
    header: impl Fn(&'static str) -> Option<&'h str>,
    body: &Bytes,
    mesh: &str,
) -> Result<Option<DecodedWireBatch>, WireDecodeError> {
    match header(WIRE_VERSION_HEADER) {
        None => return Ok(None),
        Some(WIRE_VERSION | REQUEST_WIRE_VERSION) => {}
        Some(other) if is_newer_wire_version(other) => {
            return Err(WireDecodeError::UnsupportedVersion(other.to_owned()));
        }
        Some(other) => {
            return Err(WireDecodeError::InvalidHeader {
                name: WIRE_VERSION_HEADER,
                value: Some(other.to_owned()),
            });
        }
    }

    let headers = BatchHeaderParser { lookup: header };
    let sender_mesh = headers.parse_required(MESH_HEADER, parse_name)?;
    let (encoding, parts) = headers.split_parts(body)?;
    decode_parts(&headers, encoding, parts, &sender_mesh, mesh).map(Some)
}

/// Like [`decode()`], for a message from a queue. A columnar message yields several batches, each within the usual limits.
pub fn decode_message<'h>(
    header: impl Fn(&'static str) -> Option<&'h str>,
    body: &Bytes,
    mesh: &str,
) -> Result<Option<Vec<DecodedWireBatch>>, WireDecodeError> {
    if !is_columnar(&header) {
        let decoded = decode(header, body, mesh)?;
        return Ok(decoded.map(|decoded| vec![decoded]));
    }

    let headers = BatchHeaderParser { lookup: header };
    let sender_mesh = headers.parse_required(MESH_HEADER, parse_name)?;
    let (encoding, parts) = headers.split_columnar_parts(body)?;

    let mut batches = Vec::new();
    for batch_parts in parts::group_into_batches(encoding, parts) {
        batches.push(decode_parts(&headers, encoding, batch_parts, &sender_mesh, mesh)?);
    }
    Ok(Some(batches))
}

/// Builds a batch from `parts`, and checks its content.
fn decode_parts<'h>(
    headers: &BatchHeaderParser<impl Fn(&'static str) -> Option<&'h str>>,
    encoding: BatchEncoding,
    parts: Vec<BatchPart>,
    sender_mesh: &str,
    mesh: &str,
) -> Result<DecodedWireBatch, WireDecodeError> {
    let is_own_mesh = sender_mesh == mesh;
    let origin = if is_own_mesh { Some(headers.origin()?) } else { None };
    let accepted_ms = headers.parse_required(ACCEPTED_HEADER, parse_time_range)?;
    let mut batch = Batch { origin, encoding, parts, accepted_ms };

    let mut content = Vec::new();
    batch.append_content_with(ZstdFrameTrust::Unverified, &mut content)?;
    check_content(&content, &batch)?;

    let is_request = encoding == BatchEncoding::Request;
    let was_converted_to_lines =
        headers.get(SENDER_HEADER).is_some() && !is_request && batch.parts.len() == 1;
    if is_request && !is_own_mesh {
        // Another mesh counts as an ordinary producer of lines.
        let (lines, _) = remote_write::chunk_to_lines(&content).map_err(BatchDecodeError::from)?;
        content = lines;
    } else if was_converted_to_lines && is_own_mesh {
        // Restore the request chunk that the previous hop had to send as lines.
        let sender = headers.parse_required(SENDER_HEADER, RemoteWriteSenderInfo::from_header)?;
        content = remote_write::chunk_from_lines(&sender, &content).map_err(BatchDecodeError::from)?;
        batch.replace_content(content.clone(), true);
    }

    let other_mesh = if is_own_mesh {
        None
    } else {
        Some(sender_mesh.to_owned())
    };
    Ok(DecodedWireBatch {
        batch,
        content,
        other_mesh,
        sender_status: SenderStatus::from_headers(&headers.lookup),
    })
}

/// Checks that the decoded `content` has the encoding and the metric counts that `batch` announces.
fn check_content(content: &[u8], batch: &Batch) -> Result<(), WireDecodeError> {
    let is_request = remote_write::is_remote_write_chunk(content);
    match batch.encoding {
        BatchEncoding::Request if is_request => check_remote_write_chunk(content, batch),
        BatchEncoding::Plain | BatchEncoding::Zstd if !is_request => {
            parts::check_part_line_counts(content, &batch.parts)
        }
        _ => {
            Err(WireDecodeError::Inconsistent("its content does not match the announced encoding".to_owned()))
        }
    }
}

fn check_remote_write_chunk(chunk: &[u8], batch: &Batch) -> Result<(), WireDecodeError> {
    let metrics = remote_write::RemoteWriteChunk::parse_summary(chunk)
        .map_err(BatchDecodeError::from)?
        .metric_count();
    if batch.parts.len() == 1 && u64::from(metrics) == batch.line_count() {
        return Ok(());
    }
    Err(WireDecodeError::Inconsistent(format!(
        "the request contains {metrics} metrics, not {}",
        batch.line_count()
    )))
}

fn is_newer_wire_version(version: &str) -> bool {
    version
        .parse::<u32>()
        .is_ok_and(|version| version.to_string() != WIRE_VERSION && version > 0)
}

/// Parses and validates the headers of one frame.
struct BatchHeaderParser<F> {
    lookup: F,
}

impl<'h, F: Fn(&'static str) -> Option<&'h str>> BatchHeaderParser<F> {
    fn get(&self, name: &'static str) -> Option<&'h str> {
        (self.lookup)(name)
    }

    /// Parses a header that must be present and valid.
    fn parse_required<T>(
        &self,
        name: &'static str,
        parse: impl Fn(&'h str) -> Option<T>,
    ) -> Result<T, WireDecodeError> {
        let Some(value) = self.get(name) else {
            return Err(WireDecodeError::InvalidHeader { name, value: None });
        };
        parse(value).ok_or_else(|| WireDecodeError::InvalidHeader { name, value: Some(value.to_owned()) })
    }

    /// Splits `body` into its parts, and returns them with their encoding.
    fn split_parts(&self, body: &Bytes) -> Result<(BatchEncoding, Vec<BatchPart>), WireDecodeError> {
        // An encoded frame has its own checksum, and its body is already decoded.
        if self.get(CONTENT_ENCODING_HEADER) == Some(SERIES_ENCODING) {
            let announced_parts = self.announced_parts(Some(body.len() as u64), MAX_BATCH_RAW_BYTES)?;
            return parts::split_decoded_content(body, &announced_parts);
        }

        self.check_crc(body)?;
        let encoding = self.encoding()?;
        let body_bytes = match encoding {
            // A plain body lacks its final LF.
            BatchEncoding::Plain => Some(body.len() as u64 + 1),
            BatchEncoding::Zstd | BatchEncoding::Request => frame_content_size(encoding, body),
        };

        let announced_parts = self.announced_parts(body_bytes, MAX_BATCH_RAW_BYTES)?;
        let parts = parts::split_body(body, encoding, &announced_parts)?;
        Ok((encoding, parts))
    }

    /// Like [`Self::split_parts`], for a columnar body.
    fn split_columnar_parts(&self, body: &[u8]) -> Result<(BatchEncoding, Vec<BatchPart>), WireDecodeError> {
        self.check_crc(body)?;
        let content = columnar::decode_body(body)?;
        let announced_parts = self.announced_parts(Some(content.len() as u64), MAX_COLUMNAR_RAW_BYTES)?;

        let has_oversized_part = announced_parts
            .iter()
            .any(|part| part.raw_bytes as usize > MAX_BATCH_RAW_BYTES);
        if has_oversized_part || announced_parts.len() > MAX_BATCH_PARTS {
            return Err(WireDecodeError::Inconsistent(format!(
                "a message must have at most {MAX_BATCH_PARTS} parts of at most {MAX_BATCH_RAW_BYTES} bytes"
            )));
        }

        parts::split_decoded_content(&content, &announced_parts)
    }

    fn check_crc(&self, body: &[u8]) -> Result<(), WireDecodeError> {
        let announced = self.parse_required(CRC_HEADER, |text| u32::from_str_radix(text, 16).ok())?;
        let actual = crc32c(body);
        if announced != actual {
            return Err(WireDecodeError::CrcMismatch { announced, found: actual });
        }
        Ok(())
    }

    fn encoding(&self) -> Result<BatchEncoding, WireDecodeError> {
        match self.get(CONTENT_ENCODING_HEADER) {
            None => Ok(BatchEncoding::Plain),
            Some(ZSTD_ENCODING) => Ok(BatchEncoding::Zstd),
            Some(REMOTE_WRITE_ENCODING) => Ok(BatchEncoding::Request),
            Some(other) => Err(WireDecodeError::InvalidHeader {
                name: CONTENT_ENCODING_HEADER,
                value: Some(other.to_owned()),
            }),
        }
    }

    fn origin(&self) -> Result<BatchOrigin, WireDecodeError> {
        let parse_hops = |text: &str| text.split(',').map(parse_name).collect();
        Ok(BatchOrigin {
            node: self.parse_required(ORIGIN_HEADER, parse_name)?,
            epoch: self.parse_required(EPOCH_HEADER, Epoch::parse)?,
            hops: self.parse_required(HOPS_HEADER, parse_hops)?,
            lane: if self.get(LANE_HEADER) == Some(BACKLOG_LANE) {
                Lane::Backlog
            } else {
                Lane::Fresh
            },
            is_unawaited: self.get(UNAWAITED_HEADER) == Some(HEADER_VALUE_TRUE),
            pace: self.get(PACE_HEADER).and_then(SenderPace::parse),
        })
    }

    /// Returns the parts that the headers announce, after checking that their sizes are within the limits and their
    /// sequence numbers are consecutive. `body_bytes` is the decoded size according to the body.
    fn announced_parts(
        &self,
        body_bytes: Option<u64>,
        max_raw_bytes: usize,
    ) -> Result<Vec<BatchPartHeaderEntry>, WireDecodeError> {
        let (first, last) = self.parse_required(SEQ_HEADER, parse_range)?;
        let lines: u32 = self.parse_required(COUNT_HEADER, |text| text.parse().ok())?;
        let parts = match self.get(PARTS_HEADER) {
            Some(_) => self.parse_required(PARTS_HEADER, parts::parse_parts_header)?,
            None => {
                vec![BatchPartHeaderEntry {
                    seq: first,
                    raw_bytes: require_decoded_size(body_bytes)?,
                    lines,
                }]
            }
        };

        let raw_bytes: u64 = parts.iter().map(|part| u64::from(part.raw_bytes)).sum();
        if raw_bytes > max_raw_bytes as u64 || parts.iter().any(|part| part.raw_bytes == 0) {
            return Err(WireDecodeError::Inconsistent(format!(
                "a batch must contain 1 to {max_raw_bytes} bytes, not {raw_bytes}"
            )));
        }

        if !parts.iter().map(|part| part.seq).eq(first..=last) {
            return Err(WireDecodeError::Inconsistent(format!(
                "its parts do not match sequence numbers {first} to {last}"
            )));
        }

        let total_lines: u64 = parts.iter().map(|part| u64::from(part.lines)).sum();
        if total_lines != u64::from(lines) {
            return Err(WireDecodeError::Inconsistent(format!("its parts do not add up to {lines} lines")));
        }

        Ok(parts)
    }
}

/// The decoded size that the first frame of `body` states.
pub(super) fn frame_content_size(encoding: BatchEncoding, body: &[u8]) -> Option<u64> {
    let frame = encoding.zstd_frame(body)?;
    zstd::zstd_safe::get_frame_content_size(frame).ok().flatten()
}

/// The decoded size of a body without the header `packetboat-parts`. Such a body is a single part.
fn require_decoded_size(body_bytes: Option<u64>) -> Result<u32, WireDecodeError> {
    body_bytes
        .and_then(|bytes| u32::try_from(bytes).ok())
        .ok_or_else(|| WireDecodeError::Inconsistent("the body does not declare its decoded size".to_owned()))
}

fn parse_name(text: &str) -> Option<Arc<str>> {
    if text.is_empty() || text.len() > MAX_NAME_BYTES || text.contains(char::is_control) {
        return None;
    }
    Some(text.into())
}

fn parse_range(text: &str) -> Option<(u64, u64)> {
    let (first, last) = text.split_once('-')?;
    Some((parse_storable_number(first)?, parse_storable_number(last)?))
}

/// Parses a number. Both it and its successor must fit in the signed 64-bit integers that a spool stores.
fn parse_storable_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|&number| number < i64::MAX.unsigned_abs())
}

fn parse_time_range(text: &str) -> Option<RangeInclusive<i64>> {
    let (first, last) = parse_range(text)?;
    let first_ms = i64::try_from(first).ok()?;
    let last_ms = i64::try_from(last).ok()?;
    Some(first_ms..=last_ms)
}
