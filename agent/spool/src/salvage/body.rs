//! Reconstructs a batch's corrupt row from its body.

use forwarder::remote_write::Piece;
use forwarder::{Encoding, Epoch};
use line::Checked;

use crate::ids::BatchId;
use crate::tables::encoding;

/// The metadata that can be derived from a body.
pub(super) struct Content {
    pub(super) encoding: Encoding,
    pub(super) lines: u32,
    pub(super) raw_bytes: u32,
    pub(super) timestamps: (i64, i64),
}

impl Content {
    /// Returns `None` if the body is corrupt: the zstd frame checksum must match, and every line must be a valid
    /// metric.
    pub(super) fn of(body: &[u8]) -> Option<Self> {
        let encoding = Encoding::of(body);
        let content = encoding::decode(body, encoding)?;
        let raw_bytes = content.len().try_into().ok()?;

        if let Ok(chunk) = Piece::read(&content) {
            let timestamps = chunk.timestamps().unwrap_or_default();
            return Some(Self { encoding, lines: chunk.metrics(), raw_bytes, timestamps });
        }

        let mut validated_lines = Checked::default();
        line::check_accepted(&content, 0, &mut validated_lines);
        if validated_lines.lines != content {
            return None;
        }
        let timestamps = validated_lines.timestamps?;
        Some(Self { encoding, lines: validated_lines.count(), raw_bytes, timestamps })
    }
}

/// The lines of a body; `None` if it cannot be decoded.
pub(super) fn lines(body: &[u8]) -> Option<Vec<u8>> {
    let content = encoding::decode(body, Encoding::of(body))?;
    encoding::lines(content)
}

/// Assigns new sequence numbers to the batches in one slice that lost theirs. Each slice has its own epoch, so the
/// numbers have no gaps and are not reused after a crash (I10).
pub(super) struct NewNumbers {
    epoch: Epoch,
    last: u32,
}

impl NewNumbers {
    /// Creates the sequence for the slice that starts after id `after`, in the salvage with `epoch`.
    pub(super) fn new(epoch: Epoch, after: BatchId) -> Self {
        // The lower 64 bits are used to distinguish unreadable identities.
        let epoch_bits = u128::from_be_bytes(epoch.0) ^ (u128::from(after.0.unsigned_abs()) << 64);
        Self { epoch: Epoch(epoch_bits.to_be_bytes()), last: 0 }
    }

    pub(super) fn draw(&mut self) -> (Epoch, u32) {
        self.last += 1;
        (self.epoch, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An older version accepted the line and sent a receipt for it.
    #[test]
    fn a_malformed_line_is_not_corruption() {
        let body = zstd::bulk::compress(b"a 3 900000000\nb 1 1700000000\n", 1).unwrap();
        assert_eq!(Content::of(&body).map(|content| content.lines), Some(2));
    }
}
