//! Decodes stored bodies and the `batch.encoding` column. No I/O.

use forwarder::Encoding;
use forwarder::batch::{BATCH_RAW_BYTES_MAX, Trust, decompress};
use forwarder::remote_write::{is_request, to_lines};

/// Maximum decoded size of a body. A remote write chunk that a consumer stores may have grown, for example through a
/// rule.
pub(crate) const CONTENT_BYTES_MAX: usize = 4 * BATCH_RAW_BYTES_MAX;

/// The content of `body`; `None` if it cannot be decoded.
pub(crate) fn decode(body: &[u8], encoding: Encoding) -> Option<Vec<u8>> {
    let Some(frame) = encoding.frame(body) else { return Some(body.to_vec()) };

    let capacity = match zstd::zstd_safe::get_frame_content_size(frame).ok()? {
        Some(size) => usize::try_from(size).unwrap_or(usize::MAX).min(CONTENT_BYTES_MAX),
        None => CONTENT_BYTES_MAX,
    };
    let mut content = Vec::with_capacity(capacity);
    decompress(frame, Trust::Unchecked, &mut content).ok()?;
    Some(content)
}

/// Converts a batch's decoded `content` to lines. `None` if it is a corrupt chunk of a remote write request.
pub(crate) fn lines(content: Vec<u8>) -> Option<Vec<u8>> {
    if !is_request(&content) {
        return Some(content);
    }

    let (lines, _) = to_lines(&content).ok()?;
    Some(lines)
}

/// The value of `batch.encoding` for an encoding.
pub(crate) fn to_row(encoding: Encoding) -> i64 {
    match encoding {
        Encoding::Plain => 0,
        Encoding::Zstd => 1,
        Encoding::Request => 2,
    }
}

/// The encoding of `body`, or `None` if this release does not support the `batch.encoding` value in `column`. The
/// encoding is detected from the body, because the column has no checksum.
pub(crate) fn of_row(column: i64, body: &[u8]) -> Option<Encoding> {
    match column {
        0..=2 => Some(Encoding::of(body)),
        _ => None,
    }
}
