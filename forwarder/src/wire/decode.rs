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
    /// The content of all parts: LF-terminated lines, or a remote write piece. Always lines for a batch from another
    /// mesh.
    pub lines: Vec<u8>,
    /// The name of the batch's mesh, if it is another mesh. The batch then has no label, and its lines count
    /// as lines of an ordinary producer.
    pub other_mesh: Option<String>,
    /// The status headers of the sending node.
    pub news: News,
}

impl Decoded {
    /// Returns the batch with its decoded lines cached, to avoid decoding them again.
    pub fn into_batch(self) -> Batch {
        let Self { mut batch, lines, .. } = self;
        if batch.encoding != Encoding::Plain {
            let mut lines = Bytes::from(lines);
            for part in &mut batch.parts {
                part.plain = Some(lines.split_to(lines.len().min(part.raw_bytes as usize)));
            }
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
    let headers = RequiredHeaders(header);
    let other_mesh = headers.read(MESH, name)?;
    let other_mesh = (*other_mesh != *mesh).then(|| other_mesh.to_string());
    let (encoding, parts) = headers.parts(body)?;
    let mut batch = Batch {
        label: if other_mesh.is_none() { Some(headers.label()?) } else { None },
        encoding,
        parts,
        accepted_ms: headers.read(ACCEPTED, times)?,
    };
    let mut lines = Vec::new();
    batch.append_content_with(Trust::Unchecked, &mut lines)?;
    match (encoding, remote_write::is_request(&lines)) {
        (Encoding::Request, true) => check_request(&lines, &batch)?,
        (Encoding::Plain | Encoding::Zstd, false) => parts::check_lines(&lines, &batch.parts)?,
        _ => return Err(WireError::Disagree("its content does not match the announced encoding".to_owned())),
    }
    let has_sender = headers.0(SENDER).is_some() && encoding != Encoding::Request && batch.parts.len() == 1;
    match (&other_mesh, encoding) {
        (Some(_), Encoding::Request) => lines = remote_write::to_lines(&lines).map_err(DecodeError::from)?.0,
        (None, _) if has_sender => {
            let sender = headers.read(SENDER, Sender::from_header)?;
            lines = remote_write::from_lines(&sender, &lines).map_err(DecodeError::from)?;
            batch.replace(lines.clone(), true);
        }
        _ => {}
    }
    Ok(Some(Decoded { batch, lines, other_mesh, news: News::read(&headers.0) }))
}

fn check_request(piece: &[u8], batch: &Batch) -> Result<(), WireError> {
    let found = remote_write::Piece::read(piece).map_err(DecodeError::from)?.metrics();
    if batch.parts.len() == 1 && u64::from(found) == batch.lines() {
        return Ok(());
    }
    Err(WireError::Disagree(format!("the request contains {found} metrics, not {}", batch.lines())))
}

fn is_later(version: &str) -> bool {
    version.parse::<u32>().is_ok_and(|version| version.to_string() != WIRE_VERSION && version > 0)
}

/// Headers that must be present and valid.
struct RequiredHeaders<F>(F);

impl<'h, F: Fn(&'static str) -> Option<&'h str>> RequiredHeaders<F> {
    fn read<T>(&self, name: &'static str, parse: impl Fn(&'h str) -> Option<T>) -> Result<T, WireError> {
        let value = (self.0)(name);
        let wrong = || WireError::Header { name, value: value.map(str::to_owned) };
        value.and_then(parse).ok_or_else(wrong)
    }

    /// Splits `body` into its parts, and returns them with their encoding.
    fn parts(&self, body: &Bytes) -> Result<(Encoding, Vec<Part>), WireError> {
        if (self.0)(CONTENT_ENCODING) == Some(SERIES) {
            return parts::compress(body, &self.announced(Some(body.len() as u64))?);
        }
        self.check_crc(body)?;
        let encoding = self.encoding()?;
        let body_bytes = match encoding {
            Encoding::Plain => Some(body.len() as u64 + 1),
            Encoding::Zstd | Encoding::Request => frame_size(encoding, body),
        };
        Ok((encoding, parts::cut(body, encoding, &self.announced(body_bytes)?)?))
    }

    fn check_crc(&self, body: &[u8]) -> Result<(), WireError> {
        let announced = self.read(CRC, |text| u32::from_str_radix(text, 16).ok())?;
        let found = crc32c(body);
        if announced == found { Ok(()) } else { Err(WireError::Crc { announced, found }) }
    }

    fn encoding(&self) -> Result<Encoding, WireError> {
        match (self.0)(CONTENT_ENCODING) {
            None => Ok(Encoding::Plain),
            Some(ZSTD) => Ok(Encoding::Zstd),
            Some(REMOTE_WRITE) => Ok(Encoding::Request),
            Some(other) => Err(WireError::Header { name: CONTENT_ENCODING, value: Some(other.to_owned()) }),
        }
    }

    fn label(&self) -> Result<Label, WireError> {
        let hops = |text: &str| text.split(',').map(name).collect();
        Ok(Label {
            origin: self.read(ORIGIN, name)?,
            epoch: self.read(EPOCH, Epoch::parse)?,
            hops: self.read(HOPS, hops)?,
            lane: if (self.0)(LANE) == Some(BACKLOG) { Lane::Backlog } else { Lane::Fresh },
            is_unawaited: (self.0)(UNAWAITED) == Some(YES),
        })
    }

    /// Returns the parts that the headers announce, after checking that their sizes are within the limits and their
    /// sequence numbers are consecutive. `body_bytes` is the decoded size according to the body.
    fn announced(&self, body_bytes: Option<u64>) -> Result<Vec<Announced>, WireError> {
        let (first, last) = self.read(SEQ, range)?;
        let lines: u32 = self.read(COUNT, |text| text.parse().ok())?;
        let parts = match (self.0)(PARTS) {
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
        if parts.iter().map(|part| u64::from(part.lines)).sum::<u64>() != u64::from(lines) {
            return Err(WireError::Disagree(format!("its parts do not add up to {lines} lines")));
        }
        Ok(parts)
    }
}

/// The decoded size that the first frame of `body` states.
pub(super) fn frame_size(encoding: Encoding, body: &[u8]) -> Option<u64> {
    zstd::zstd_safe::get_frame_content_size(encoding.frame(body)?).ok().flatten()
}

/// The decoded size of a body without the header `packetboat-parts`. Such a body is a single part.
fn only_part_bytes(body_bytes: Option<u64>) -> Result<u32, WireError> {
    body_bytes
        .and_then(|bytes| u32::try_from(bytes).ok())
        .ok_or_else(|| WireError::Disagree("the body does not declare its decoded size".to_owned()))
}

fn name(text: &str) -> Option<Arc<str>> {
    let is_name = !text.is_empty() && text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control);
    is_name.then(|| text.into())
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
    Some(i64::try_from(first).ok()?..=i64::try_from(last).ok()?)
}
