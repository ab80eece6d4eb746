//! Decodes a body with `packetboat-*` headers into a batch, validating every header.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::parts::{self, Announced};
use super::*;
use crate::batch::{Epoch, Part, Trust};

/// Maximum length of a name.
const NAME_BYTES_MAX: usize = 255;

/// A batch from a node, decoded and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded {
    /// The batch as received.
    pub batch: Batch,
    /// The content of all parts: LF-terminated lines, or a remote write chunk. Always lines for a batch from another
    /// mesh.
    pub lines: Vec<u8>,
    /// The name of the batch's mesh, if it is another mesh. The batch then has no origin, and its lines count
    /// as lines of an ordinary producer.
    pub other_mesh: Option<String>,
    /// The status headers of the sending node.
    pub news: News,
}

impl Decoded {
    /// Returns the batch with its decoded lines cached, to avoid decoding them again.
    pub fn into_batch(self) -> Batch {
        let Self { mut batch, lines, .. } = self;
        if batch.encoding == Encoding::Plain {
            return batch;
        }

        let mut rest = Bytes::from(lines);
        for part in &mut batch.parts {
            let part_bytes = rest.len().min(part.raw_bytes as usize);
            part.plain = Some(rest.split_to(part_bytes));
        }
        batch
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
) -> Result<Option<Decoded>, WireError> {
    match header(WIRE) {
        None => return Ok(None),
        Some(WIRE_VERSION | REQUEST_VERSION) => {}
        Some(other) if is_later(other) => return Err(WireError::Version(other.to_owned())),
        Some(other) => return Err(WireError::Header { name: WIRE, value: Some(other.to_owned()) }),
    }

    let headers = RequiredHeaders { lookup: header };
    let sender_mesh = headers.read(MESH, name)?;
    let is_own_mesh = *sender_mesh == *mesh;
    let (encoding, parts) = headers.parts(body)?;
    let origin = if is_own_mesh { Some(headers.label()?) } else { None };
    let accepted_ms = headers.read(ACCEPTED, times)?;
    let mut batch = Batch { label: origin, encoding, parts, accepted_ms };

    let mut content = Vec::new();
    batch.append_content_with(Trust::Unchecked, &mut content)?;
    check_content(&content, &batch)?;

    let is_request = encoding == Encoding::Request;
    let was_converted_to_lines = headers.get(SENDER).is_some() && !is_request && batch.parts.len() == 1;
    if is_request && !is_own_mesh {
        // Another mesh counts as an ordinary producer of lines.
        let (lines, _) = remote_write::to_lines(&content).map_err(DecodeError::from)?;
        content = lines;
    } else if was_converted_to_lines && is_own_mesh {
        // Restore the request chunk that the previous hop had to send as lines.
        let sender = headers.read(SENDER, Sender::from_header)?;
        content = remote_write::from_lines(&sender, &content).map_err(DecodeError::from)?;
        batch.replace(content.clone(), true);
    }

    let other_mesh = if is_own_mesh { None } else { Some(sender_mesh.to_string()) };
    Ok(Some(Decoded { batch, lines: content, other_mesh, news: News::read(&headers.lookup) }))
}

/// Checks that the decoded `content` has the encoding and the metric counts that `batch` announces.
fn check_content(content: &[u8], batch: &Batch) -> Result<(), WireError> {
    let is_request = remote_write::is_request(content);
    match batch.encoding {
        Encoding::Request if is_request => check_request(content, batch),
        Encoding::Plain | Encoding::Zstd if !is_request => parts::check_lines(content, &batch.parts),
        _ => Err(WireError::Disagree("its content does not match the announced encoding".to_owned())),
    }
}

fn check_request(chunk: &[u8], batch: &Batch) -> Result<(), WireError> {
    let metrics = remote_write::Piece::read(chunk).map_err(DecodeError::from)?.metrics();
    if batch.parts.len() == 1 && u64::from(metrics) == batch.lines() {
        return Ok(());
    }
    Err(WireError::Disagree(format!("the request contains {metrics} metrics, not {}", batch.lines())))
}

fn is_later(version: &str) -> bool {
    version.parse::<u32>().is_ok_and(|version| version.to_string() != WIRE_VERSION && version > 0)
}

/// Parses and validates the headers of one frame.
struct RequiredHeaders<F> {
    lookup: F,
}

impl<'h, F: Fn(&'static str) -> Option<&'h str>> RequiredHeaders<F> {
    fn get(&self, name: &'static str) -> Option<&'h str> {
        (self.lookup)(name)
    }

    /// Parses a header that must be present and valid.
    fn read<T>(&self, name: &'static str, parse: impl Fn(&'h str) -> Option<T>) -> Result<T, WireError> {
        let Some(value) = self.get(name) else {
            return Err(WireError::Header { name, value: None });
        };
        parse(value).ok_or_else(|| WireError::Header { name, value: Some(value.to_owned()) })
    }

    /// Splits `body` into its parts, and returns them with their encoding.
    fn parts(&self, body: &Bytes) -> Result<(Encoding, Vec<Part>), WireError> {
        // An encoded frame has its own checksum, and its body is already decoded.
        if self.get(CONTENT_ENCODING) == Some(SERIES) {
            let announced_parts = self.announced(Some(body.len() as u64))?;
            return parts::compress(body, &announced_parts);
        }

        self.check_crc(body)?;
        let encoding = self.encoding()?;
        let body_bytes = match encoding {
            // A plain body lacks its final LF.
            Encoding::Plain => Some(body.len() as u64 + 1),
            Encoding::Zstd | Encoding::Request => frame_size(encoding, body),
        };

        let announced_parts = self.announced(body_bytes)?;
        let parts = parts::cut(body, encoding, &announced_parts)?;
        Ok((encoding, parts))
    }

    fn check_crc(&self, body: &[u8]) -> Result<(), WireError> {
        let announced = self.read(CRC, |text| u32::from_str_radix(text, 16).ok())?;
        let actual = crc32c(body);
        if announced != actual {
            return Err(WireError::Crc { announced, found: actual });
        }
        Ok(())
    }

    fn encoding(&self) -> Result<Encoding, WireError> {
        match self.get(CONTENT_ENCODING) {
            None => Ok(Encoding::Plain),
            Some(ZSTD) => Ok(Encoding::Zstd),
            Some(REMOTE_WRITE) => Ok(Encoding::Request),
            Some(other) => Err(WireError::Header { name: CONTENT_ENCODING, value: Some(other.to_owned()) }),
        }
    }

    fn label(&self) -> Result<Label, WireError> {
        let parse_hops = |text: &str| text.split(',').map(name).collect();
        Ok(Label {
            origin: self.read(ORIGIN, name)?,
            epoch: self.read(EPOCH, Epoch::parse)?,
            hops: self.read(HOPS, parse_hops)?,
            lane: if self.get(LANE) == Some(BACKLOG) { Lane::Backlog } else { Lane::Fresh },
            is_unawaited: self.get(UNAWAITED) == Some(YES),
        })
    }

    /// Returns the parts that the headers announce, after checking that their sizes are within the limits and their
    /// sequence numbers are consecutive. `body_bytes` is the decoded size according to the body.
    fn announced(&self, body_bytes: Option<u64>) -> Result<Vec<Announced>, WireError> {
        let (first, last) = self.read(SEQ, range)?;
        let lines: u32 = self.read(COUNT, |text| text.parse().ok())?;
        let parts = match self.get(PARTS) {
            Some(_) => self.read(PARTS, parts::read)?,
            None => vec![Announced { seq: first, raw_bytes: only_part_bytes(body_bytes)?, lines }],
        };

        let raw_bytes: u64 = parts.iter().map(|part| u64::from(part.raw_bytes)).sum();
        if raw_bytes > BATCH_RAW_BYTES_MAX as u64 || parts.iter().any(|part| part.raw_bytes == 0) {
            return Err(WireError::Disagree(format!(
                "a batch must contain 1 to {BATCH_RAW_BYTES_MAX} bytes, not {raw_bytes}"
            )));
        }

        if !parts.iter().map(|part| part.seq).eq(first..=last) {
            return Err(WireError::Disagree(format!(
                "its parts do not match sequence numbers {first} to {last}"
            )));
        }

        let total_lines: u64 = parts.iter().map(|part| u64::from(part.lines)).sum();
        if total_lines != u64::from(lines) {
            return Err(WireError::Disagree(format!("its parts do not add up to {lines} lines")));
        }

        Ok(parts)
    }
}

/// The decoded size that the first frame of `body` states.
pub(super) fn frame_size(encoding: Encoding, body: &[u8]) -> Option<u64> {
    let frame = encoding.frame(body)?;
    zstd::zstd_safe::get_frame_content_size(frame).ok().flatten()
}

/// The decoded size of a body without the header `packetboat-parts`. Such a body is a single part.
fn only_part_bytes(body_bytes: Option<u64>) -> Result<u32, WireError> {
    body_bytes
        .and_then(|bytes| u32::try_from(bytes).ok())
        .ok_or_else(|| WireError::Disagree("the body does not declare its decoded size".to_owned()))
}

fn name(text: &str) -> Option<Arc<str>> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
        return None;
    }
    Some(text.into())
}

fn range(text: &str) -> Option<(u64, u64)> {
    let (first, last) = text.split_once('-')?;
    Some((number(first)?, number(last)?))
}

/// Parses a number. Both it and its successor must fit in the signed 64-bit integers that a spool stores.
fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|&number| number < i64::MAX.unsigned_abs())
}

fn times(text: &str) -> Option<RangeInclusive<i64>> {
    let (first, last) = range(text)?;
    let first_ms = i64::try_from(first).ok()?;
    let last_ms = i64::try_from(last).ok()?;
    Some(first_ms..=last_ms)
}
