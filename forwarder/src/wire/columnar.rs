//! The body of a columnar message: the content of several batches as one chunk of [series code](crate::series_codec).
//!
//! A broker may deliver each message to any consumer, so the chunk is self-contained. It has no dictionary, because a
//! series rarely repeats within one message. The savings come from compressing names, values and timestamps separately,
//! and from the size of the message: the names of similar hosts differ only in a few bytes.

use bytes::Bytes;

use super::{COLUMNAR_WIRE_VERSION, WIRE_VERSION_HEADER};
use crate::batch::{Batch, BatchDecodeError, MAX_COLUMNAR_RAW_BYTES};
use crate::series_codec::{SeriesDecodeError, SeriesDecoder, SeriesEncoder};

pub(super) fn encode_body(batch: &Batch) -> Result<Bytes, BatchDecodeError> {
    debug_assert!(batch.raw_bytes() <= MAX_COLUMNAR_RAW_BYTES);

    let mut encoder = SeriesEncoder::default();
    let mut body = Vec::new();
    for part in &batch.parts {
        let content = part.decode_content(batch.encoding)?;
        encoder.encode(&content, &mut body);
    }

    encoder.flush(&mut body);
    Ok(body.into())
}

/// Returns the content of all parts, which is at most [`MAX_COLUMNAR_RAW_BYTES`] long.
pub(super) fn decode_body(mut body: &[u8]) -> Result<Bytes, SeriesDecodeError> {
    let mut content = Vec::new();
    SeriesDecoder::default().decode_chunk(&mut body, MAX_COLUMNAR_RAW_BYTES, &mut content)?;

    if !body.is_empty() {
        return Err(SeriesDecodeError::Corrupt);
    }
    Ok(content.into())
}

/// Whether the message with these headers is columnar.
pub(crate) fn is_columnar<'h>(header: impl Fn(&'static str) -> Option<&'h str>) -> bool {
    header(WIRE_VERSION_HEADER) == Some(COLUMNAR_WIRE_VERSION)
}
