//! Writes and parses the `packetboat-parts` header, and uses it to split a body into its parts.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use super::{BATCH_RAW_BYTES_MAX, WireError};
use crate::batch::{Encoding, Part};

/// The header entry for one part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Announced {
    pub(super) seq: u64,
    pub(super) raw_bytes: u32,
    pub(super) lines: u32,
}

pub(super) fn write(parts: &[Part]) -> String {
    let each = parts.iter().map(|part| format!("{}:{}:{}", part.seq, part.raw_bytes, part.lines));
    each.collect::<Vec<_>>().join(",")
}

/// Parses the header without validating the announced values. Returns `None` if it is malformed. Each part is at least
/// one byte, so a list with more parts than a batch has bytes is rejected early.
pub(super) fn read(text: &str) -> Option<Vec<Announced>> {
    let mut parts = Vec::new();
    for item in text.split(',') {
        let (seq, rest) = item.split_once(':')?;
        let (raw_bytes, lines) = rest.split_once(':')?;
        let seq = seq.parse().ok()?;
        let raw_bytes = raw_bytes.parse().ok()?;
        let lines = lines.parse().ok()?;
        parts.push(Announced { seq, raw_bytes, lines });
        if parts.len() > BATCH_RAW_BYTES_MAX {
            return None;
        }
    }
    Some(parts)
}

/// Splits `body` into the announced parts.
pub(super) fn cut(body: &Bytes, encoding: Encoding, announced: &[Announced]) -> Result<Vec<Part>, WireError> {
    match encoding {
        Encoding::Plain => cut_plain(body, announced),
        Encoding::Zstd => cut_zstd(body, announced),
        Encoding::Request if announced.len() == 1 && Encoding::of(body) == encoding => {
            Ok(vec![announced[0].with(body.clone())])
        }
        Encoding::Request => {
            Err(WireError::Disagree("the body is not a single remote write batch".to_owned()))
        }
    }
}

/// Splits a plain body, after restoring its final LF.
fn cut_plain(body: &Bytes, announced: &[Announced]) -> Result<Vec<Part>, WireError> {
    cut_content([body.as_ref(), b"\n"].concat().into(), announced)
}

fn cut_content(mut rest: Bytes, announced: &[Announced]) -> Result<Vec<Part>, WireError> {
    let (found, raw_bytes) =
        (rest.len(), announced.iter().map(|part| part.raw_bytes as usize).sum::<usize>());
    if raw_bytes != found {
        return Err(WireError::Disagree(format!(
            "the body contains {found} bytes, but {raw_bytes} were announced"
        )));
    }
    Ok(announced.iter().map(|part| part.with(rest.split_to(part.raw_bytes as usize))).collect())
}

/// Splits the decoded `content` of a batch, and compresses each part as its origin did.
pub(super) fn compress(content: &Bytes, announced: &[Announced]) -> Result<(Encoding, Vec<Part>), WireError> {
    let (mut encoding, mut parts) = (Encoding::Zstd, cut_content(content.clone(), announced)?);
    for part in &mut parts {
        let plain = part.plain.insert(std::mem::take(&mut part.body));
        // zstd fails only if memory runs out.
        let frame = zstd_frame(plain).map_err(|error| WireError::Disagree(error.to_string()))?;
        (encoding, part.body) = Encoding::pack(content, &frame);
    }
    Ok((encoding, parts))
}

fn zstd_frame(content: &[u8]) -> io::Result<Vec<u8>> {
    thread_local! {
        static KEPT: RefCell<Compressor<'static>> = RefCell::default();
    }
    KEPT.with_borrow_mut(|compressor| {
        // Use the same parameters as the spool.
        compressor.set_parameter(CParameter::CompressionLevel(1))?;
        compressor.set_parameter(CParameter::HashLog(11))?;
        compressor.include_checksum(true)?;
        compressor.compress(content)
    })
}

/// Splits a zstd body. Each part is one self-delimiting zstd frame.
fn cut_zstd(body: &Bytes, announced: &[Announced]) -> Result<Vec<Part>, WireError> {
    let mut rest = body.clone();
    let mut parts = Vec::with_capacity(announced.len());
    for part in announced {
        let frame_bytes = zstd::zstd_safe::find_frame_compressed_size(&rest)
            .ok()
            .filter(|&bytes| bytes <= rest.len())
            .ok_or_else(|| WireError::Disagree(format!("part {} is not a complete zstd frame", part.seq)))?;
        parts.push(part.with(rest.split_to(frame_bytes)));
    }
    if !rest.is_empty() {
        let left = rest.len();
        return Err(WireError::Disagree(format!("{left} bytes follow the last announced part")));
    }
    Ok(parts)
}

impl Announced {
    fn with(self, body: Bytes) -> Part {
        Part { seq: self.seq, lines: self.lines, raw_bytes: self.raw_bytes, body, plain: None }
    }
}

/// Checks that the decoded lines of all parts have the announced sizes and line counts.
pub(super) fn check_lines(lines: &[u8], parts: &[Part]) -> Result<(), WireError> {
    let mut rest = lines;
    for part in parts {
        let (own, after) = rest.split_at_checked(part.raw_bytes as usize).unwrap_or((rest, &[]));
        let found = memchr::memchr_iter(b'\n', own).count();
        if own.last() != Some(&b'\n') || found != part.lines as usize {
            let seq = part.seq;
            let lines = part.lines;
            return Err(WireError::Disagree(format!(
                "part {seq} should contain {lines} complete lines, found {found}"
            )));
        }
        rest = after;
    }
    Ok(())
}
