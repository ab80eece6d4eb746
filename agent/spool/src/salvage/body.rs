//! Reconstructs a batch's corrupt row from its body.

use forwarder::remote_write::RemoteWriteChunk;
use forwarder::{BatchEncoding, Epoch};
use line::ValidatedLines;

use crate::ids::BatchRowId;
use crate::tables::encoding;
use crate::timestamp_bounds::BatchTimestampBounds;

/// The metadata that can be derived from a body.
pub(super) struct BatchBodyMetadata {
    pub(super) encoding: BatchEncoding,
    pub(super) lines: u32,
    pub(super) raw_bytes: u32,
    pub(super) timestamps: BatchTimestampBounds,
}

impl BatchBodyMetadata {
    /// Returns `None` if the body is corrupt: the zstd frame checksum must match, and every line must be a valid
    /// metric.
    pub(super) fn from_body(body: &[u8]) -> Option<Self> {
        let encoding = BatchEncoding::detect(body);
        let content = encoding::decode_body(body, encoding)?;
        let raw_bytes = content.len().try_into().ok()?;

        if let Ok(chunk) = RemoteWriteChunk::parse_summary(&content) {
            let timestamps = chunk.time_range_seconds().unwrap_or_default().into();
            return Some(Self { encoding, lines: chunk.metric_count(), raw_bytes, timestamps });
        }

        let mut validated_lines = ValidatedLines::default();
        line::validate_accepted_lines(&content, 0, &mut validated_lines);
        if validated_lines.text != content {
            return None;
        }
        let timestamps = validated_lines.timestamps?.into();
        Some(Self {
            encoding,
            lines: validated_lines.valid_count(),
            raw_bytes,
            timestamps,
        })
    }
}

/// The lines of a body; `None` if it cannot be decoded.
pub(super) fn decode_lines(body: &[u8]) -> Option<Vec<u8>> {
    let content = encoding::decode_body(body, BatchEncoding::detect(body))?;
    let (lines, _) = encoding::content_to_lines(content)?;
    Some(lines)
}

/// Assigns new sequence numbers to the batches in one slice that lost theirs. Each slice has its own epoch, so the
/// numbers have no gaps and are not reused after a crash (I10).
pub(super) struct SalvageSeqAllocator {
    epoch: Epoch,
    last_seq: u32,
}

impl SalvageSeqAllocator {
    /// Creates the sequence for the slice that starts after id `after`, in the salvage with `epoch`.
    pub(super) fn new(epoch: Epoch, after: BatchRowId) -> Self {
        // `resolve_identity` derives other epochs from the same `epoch` by changing its lower 64 bits. Change the upper
        // 64 bits here, so that the two kinds do not collide.
        let epoch_bits = u128::from_be_bytes(epoch.0) ^ (u128::from(after.0.unsigned_abs()) << 64);
        Self { epoch: Epoch(epoch_bits.to_be_bytes()), last_seq: 0 }
    }

    pub(super) fn allocate(&mut self) -> (Epoch, u32) {
        self.last_seq += 1;
        (self.epoch, self.last_seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An older version accepted the line and sent a receipt for it.
    #[test]
    fn a_malformed_line_is_not_corruption() {
        let body = zstd::bulk::compress(b"a 3 900000000\nb 1 1700000000\n", 1).unwrap();
        assert_eq!(BatchBodyMetadata::from_body(&body).map(|content| content.lines), Some(2));
    }
}
