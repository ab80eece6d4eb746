//! Writes and parses the `packetboat-parts` header, and uses it to split a body into its parts.

use bytes::Bytes;

use super::{MAX_BATCH_RAW_BYTES, WireDecodeError};
use crate::batch::{BatchEncoding, BatchPart};
use crate::remote_write::is_remote_write_chunk;

/// The header entry for one part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchPartHeaderEntry {
    pub(super) seq: u64,
    pub(super) raw_bytes: u32,
    pub(super) lines: u32,
}

pub(super) fn format_parts_header(parts: &[BatchPart]) -> String {
    let entries: Vec<_> = parts
        .iter()
        .map(|part| format!("{}:{}:{}", part.seq, part.raw_bytes, part.lines))
        .collect();
    entries.join(",")
}

/// Parses the header without validating the announced values. Returns `None` if it is malformed. Each part is at least
/// one byte, so a list with more parts than a batch has bytes is rejected early.
pub(super) fn parse_parts_header(text: &str) -> Option<Vec<BatchPartHeaderEntry>> {
    let mut parts = Vec::new();
    for item in text.split(',') {
        let (seq, rest) = item.split_once(':')?;
        let (raw_bytes, lines) = rest.split_once(':')?;
        let seq = seq.parse().ok()?;
        let raw_bytes = raw_bytes.parse().ok()?;
        let lines = lines.parse().ok()?;

        parts.push(BatchPartHeaderEntry { seq, raw_bytes, lines });
        if parts.len() > MAX_BATCH_RAW_BYTES {
            return None;
        }
    }
    Some(parts)
}

/// Splits `body` into the announced parts.
pub(super) fn split_body(
    body: &Bytes,
    encoding: BatchEncoding,
    announced_parts: &[BatchPartHeaderEntry],
) -> Result<Vec<BatchPart>, WireDecodeError> {
    match encoding {
        BatchEncoding::Plain => split_plain_body(body, announced_parts),
        BatchEncoding::Zstd => split_zstd_body(body, announced_parts),
        BatchEncoding::Request if announced_parts.len() == 1 && BatchEncoding::detect(body) == encoding => {
            Ok(vec![announced_parts[0].into_part(body.clone())])
        }
        BatchEncoding::Request => {
            Err(WireDecodeError::Inconsistent("the body is not a single remote write batch".to_owned()))
        }
    }
}

/// Splits a plain body, after restoring its final LF.
fn split_plain_body(
    body: &Bytes,
    announced_parts: &[BatchPartHeaderEntry],
) -> Result<Vec<BatchPart>, WireDecodeError> {
    let content = [body.as_ref(), b"\n"].concat();
    split_content(content.into(), announced_parts)
}

fn split_content(
    mut rest: Bytes,
    announced_parts: &[BatchPartHeaderEntry],
) -> Result<Vec<BatchPart>, WireDecodeError> {
    let actual_bytes = rest.len();
    let raw_bytes = announced_parts
        .iter()
        .map(|part| part.raw_bytes as usize)
        .sum::<usize>();
    if raw_bytes != actual_bytes {
        return Err(WireDecodeError::Inconsistent(format!(
            "the body contains {actual_bytes} bytes, but {raw_bytes} were announced"
        )));
    }

    let mut parts = Vec::with_capacity(announced_parts.len());
    for part in announced_parts {
        let body = rest.split_to(part.raw_bytes as usize);
        parts.push(part.into_part(body));
    }
    Ok(parts)
}

/// Splits the decoded `content` of a batch. Lines stay uncompressed, because most receivers only pass them on.
pub(super) fn split_decoded_content(
    content: &Bytes,
    announced_parts: &[BatchPartHeaderEntry],
) -> Result<(BatchEncoding, Vec<BatchPart>), WireDecodeError> {
    let parts = split_content(content.clone(), announced_parts)?;
    if !is_remote_write_chunk(content) {
        return Ok((BatchEncoding::Plain, parts));
    }

    // A request has no uncompressed encoding. zstd fails only if memory runs out.
    match parts.iter().map(BatchPart::compress).collect() {
        Ok(parts) => Ok((BatchEncoding::Request, parts)),
        Err(error) => Err(WireDecodeError::Inconsistent(error.to_string())),
    }
}

/// Groups consecutive parts so that each group is within the limits of a batch.
pub(super) fn group_into_batches(encoding: BatchEncoding, parts: Vec<BatchPart>) -> Vec<Vec<BatchPart>> {
    let mut groups: Vec<Vec<BatchPart>> = Vec::new();
    let mut group_bytes = 0;

    for part in parts {
        let part_bytes = part.raw_bytes as usize;
        let fits = encoding != BatchEncoding::Request && group_bytes + part_bytes <= MAX_BATCH_RAW_BYTES;
        if fits && let Some(group) = groups.last_mut() {
            group.push(part);
            group_bytes += part_bytes;
        } else {
            groups.push(vec![part]);
            group_bytes = part_bytes;
        }
    }
    groups
}

/// Splits a zstd body. Each part is one self-delimiting zstd frame.
fn split_zstd_body(
    body: &Bytes,
    announced_parts: &[BatchPartHeaderEntry],
) -> Result<Vec<BatchPart>, WireDecodeError> {
    let mut rest = body.clone();
    let mut parts = Vec::with_capacity(announced_parts.len());
    for part in announced_parts {
        let frame_bytes = match zstd::zstd_safe::find_frame_compressed_size(&rest) {
            Ok(frame_bytes) if frame_bytes <= rest.len() => frame_bytes,
            _ => {
                return Err(WireDecodeError::Inconsistent(format!(
                    "part {} is not a complete zstd frame",
                    part.seq
                )));
            }
        };
        parts.push(part.into_part(rest.split_to(frame_bytes)));
    }

    if !rest.is_empty() {
        let extra_bytes = rest.len();
        return Err(WireDecodeError::Inconsistent(format!(
            "{extra_bytes} bytes follow the last announced part"
        )));
    }
    Ok(parts)
}

impl BatchPartHeaderEntry {
    fn into_part(self, body: Bytes) -> BatchPart {
        BatchPart {
            seq: self.seq,
            lines: self.lines,
            raw_bytes: self.raw_bytes,
            body,
            plain: None,
        }
    }
}

/// Checks that the decoded lines of all parts have the announced sizes and line counts.
pub(super) fn check_part_line_counts(lines: &[u8], parts: &[BatchPart]) -> Result<(), WireDecodeError> {
    let mut rest = lines;
    for part in parts {
        let (content, remainder) = rest.split_at_checked(part.raw_bytes as usize).unwrap_or((rest, &[]));

        let actual_lines = memchr::memchr_iter(b'\n', content).count();
        if content.last() != Some(&b'\n') || actual_lines != part.lines as usize {
            let seq = part.seq;
            let expected_lines = part.lines;
            return Err(WireDecodeError::Inconsistent(format!(
                "part {seq} should contain {expected_lines} complete lines, found {actual_lines}"
            )));
        }

        rest = remainder;
    }
    Ok(())
}
