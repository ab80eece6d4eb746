//! Decodes stored bodies and the `batch.encoding` column. No I/O.

use forwarder::BatchEncoding;
use forwarder::batch::{MAX_BATCH_RAW_BYTES, ZstdFrameTrust, append_decompressed};
use forwarder::remote_write::{LineConversionOmissions, chunk_to_lines, is_remote_write_chunk};

/// Maximum decoded size of a body. A remote write chunk that a consumer stores may have grown, for example through a
/// rule.
pub(crate) const MAX_CONTENT_BYTES: usize = 4 * MAX_BATCH_RAW_BYTES;

/// The content of `body`; `None` if it cannot be decoded.
pub(crate) fn decode_body(body: &[u8], encoding: BatchEncoding) -> Option<Vec<u8>> {
    let Some(frame) = encoding.zstd_frame(body) else {
        return Some(body.to_vec());
    };

    let capacity = match zstd::zstd_safe::get_frame_content_size(frame).ok()? {
        Some(size) => usize::try_from(size).unwrap_or(usize::MAX).min(MAX_CONTENT_BYTES),
        None => MAX_CONTENT_BYTES,
    };
    let mut content = Vec::with_capacity(capacity);
    append_decompressed(frame, ZstdFrameTrust::Unverified, &mut content).ok()?;
    Some(content)
}

/// Converts a batch's decoded `content` to lines. `None` if it is a corrupt chunk of a remote write request.
pub(crate) fn content_to_lines(content: Vec<u8>) -> Option<(Vec<u8>, LineConversionOmissions)> {
    if !is_remote_write_chunk(&content) {
        return Some((content, LineConversionOmissions::default()));
    }

    chunk_to_lines(&content).ok()
}

/// The value of `batch.encoding` for an encoding.
pub(crate) fn to_column_value(encoding: BatchEncoding) -> i64 {
    match encoding {
        BatchEncoding::Plain => 0,
        BatchEncoding::Zstd => 1,
        BatchEncoding::Request => 2,
    }
}

/// The encoding of `body`, or `None` if this release does not support the `batch.encoding` value in `column`. The
/// encoding is detected from the body, because the column has no checksum.
pub(crate) fn detect_encoding(column: i64, body: &[u8]) -> Option<BatchEncoding> {
    match column {
        0..=2 => Some(BatchEncoding::detect(body)),
        _ => None,
    }
}
