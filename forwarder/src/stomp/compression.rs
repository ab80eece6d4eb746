//! Encoded frames: a compressed form of STOMP frames that nodes may use between each other. No I/O.
//!
//! An encoded frame represents exactly one ordinary frame. The head is delta-encoded against earlier `heads`, and the
//! body uses [dictionary and delta encoding](crate::series_codec). The receiver decodes every frame before processing
//! it, so both dictionaries stay in sync whatever the session does with the frame.
//!
//! The first byte distinguishes encoded from ordinary frames, so the sender can choose per frame. When its CPU budget
//! for encoding is exhausted, it sends batches as stored.
//!
//! The receiver grants dictionary memory incrementally, in the frames that it sends back. `budget` limits the total
//! dictionary memory of the process.

mod budget;
mod heads;

use self::budget::{DECODER_BUDGET, DictionaryMemoryReservation, ENCODER_BUDGET};
use self::heads::FrameHeadDictionary;
use crate::batch::crc::crc32c;
use crate::batch::{MAX_BATCH_LINES, MAX_BATCH_RAW_BYTES};
use crate::series_codec::{
    SeriesDecodeError, SeriesDecoder, SeriesEncoder, read_length, read_length_prefixed, write_length,
    write_length_prefixed,
};

/// The first byte of an encoded frame.
const ENCODED_FRAME_MAGIC: u8 = 0xc5;
/// A frame is not encoded if its head is longer than this, or its body exceeds the maximum batch size.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// The maximum size of an encoded frame, allowing for worst-case expansion.
const MAX_ENCODED_FRAME_BYTES: usize = 10 * (MAX_HEAD_BYTES + MAX_BATCH_RAW_BYTES);
/// The maximum size of the length prefix.
const MAX_LENGTH_PREFIX_BYTES: usize = 3;
/// The maximum dictionary size per connection. It fits 200,000 node_exporter series, whose labels are about 110 bytes.
const MAX_DICTIONARY_BYTES: usize = 32 << 20;
/// A receiver grants half its current dictionary size, and at least this much.
const MIN_GRANT_BYTES: usize = 64 * 1024;
/// If a grant was too small, the receiver grants this much per series in the frame that did not fit, because many
/// similar frames are already in flight.
const GRANT_BYTES_PER_UNCACHED_SERIES: usize = 2048;
/// A speculative grant is limited to the free dictionary budget divided by this.
const SPECULATIVE_GRANT_DIVISOR: usize = 64;
/// The series of a full batch usually fit into this.
const DICTIONARY_BYTES_PER_BATCH: usize = 2 * MAX_BATCH_RAW_BYTES;

/// Whether `bytes` starts with an encoded frame.
pub fn is_encoded_frame(bytes: &[u8]) -> bool {
    bytes.first() == Some(&ENCODED_FRAME_MAGIC)
}

/// An ordinary frame restored from an encoded frame.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DecompressedStompFrame {
    /// The head, the body and the NUL.
    pub frame: Vec<u8>,
    /// The length of the head.
    pub head_bytes: usize,
    /// The length of the encoded frame.
    pub encoded_bytes: usize,
}

/// One end of a connection that may carry encoded frames.
#[derive(Debug)]
pub struct DictionaryFrameCodec {
    sent_heads: FrameHeadDictionary,
    encoder: SeriesEncoder,
    encoder_reservation: DictionaryMemoryReservation,
    /// Bytes granted by the peer but not yet passed to the encoder.
    unused_grant_bytes: usize,
    received_heads: FrameHeadDictionary,
    decoder: SeriesDecoder,
    decoder_reservation: DictionaryMemoryReservation,
    /// Bytes granted to the decoder but not yet announced to the peer.
    unannounced_grant_bytes: usize,
    has_received_encoded_frame: bool,
}

impl Default for DictionaryFrameCodec {
    fn default() -> Self {
        Self {
            sent_heads: FrameHeadDictionary::default(),
            encoder: SeriesEncoder::default(),
            encoder_reservation: ENCODER_BUDGET.new_reservation(),
            unused_grant_bytes: 0,
            received_heads: FrameHeadDictionary::default(),
            decoder: SeriesDecoder::default(),
            decoder_reservation: DECODER_BUDGET.new_reservation(),
            unannounced_grant_bytes: 0,
            has_received_encoded_frame: false,
        }
    }
}

impl DictionaryFrameCodec {
    /// Whether the peer has sent an encoded frame. Responses should then be encoded too, because they carry the grants.
    pub fn has_received_encoded_frame(&self) -> bool {
        self.has_received_encoded_frame
    }

    /// Appends the encoded form of `frame`, which may have newlines after its NUL. Frames must reach the peer in the
    /// order they were encoded.
    pub fn encode_frame(&mut self, frame: &[u8], out: &mut Vec<u8>) {
        let Some(frame) = CompressibleStompFrame::parse(frame) else {
            out.extend_from_slice(frame);
            return;
        };

        // The payload consists of the checksum, our grant to the peer, the head and the body.
        let mut payload = crc32c(frame.bytes).to_le_bytes().to_vec();
        let grant = std::mem::take(&mut self.unannounced_grant_bytes);
        write_length(grant, &mut payload);
        write_length_prefixed(&self.sent_heads.encode(frame.head), &mut payload);
        if !frame.body.is_empty() {
            self.grant_encoder_memory();
            self.encoder.encode(frame.body, &mut payload);
            self.encoder.flush(&mut payload);
        }

        out.push(ENCODED_FRAME_MAGIC);
        write_length_prefixed(&payload, out);
    }

    /// Gives the encoder enough dictionary memory for one batch, as far as the peer's grants and the budget allow.
    fn grant_encoder_memory(&mut self) {
        let free_bytes = self.encoder.free_bytes();
        let reserved_bytes = self.encoder.dictionary_bytes() + free_bytes;
        let missing_bytes = DICTIONARY_BYTES_PER_BATCH.saturating_sub(free_bytes);

        let grant = self
            .encoder_reservation
            .reserve_up_to(reserved_bytes, missing_bytes.min(self.unused_grant_bytes));
        self.unused_grant_bytes -= grant;
        self.encoder.grant_memory(grant);
    }

    /// Decodes the encoded frame at the start of `bytes`. Returns `None` if it is incomplete. Each frame must be
    /// decoded exactly once, and none after an error.
    pub fn decode_frame(
        &mut self,
        bytes: &[u8],
    ) -> Result<Option<DecompressedStompFrame>, SeriesDecodeError> {
        let mut rest = bytes.get(1..).unwrap_or_default();
        let payload_length = match read_length(&mut rest) {
            Ok(length) if length <= MAX_ENCODED_FRAME_BYTES => length,
            // The length prefix itself is incomplete.
            Err(_) if bytes.len() <= MAX_LENGTH_PREFIX_BYTES => return Ok(None),
            _ => return Err(SeriesDecodeError::Corrupt),
        };
        let Some(mut payload) = rest.split_off(..payload_length) else {
            return Ok(None);
        };

        let checksum = payload
            .split_off(..size_of::<u32>())
            .ok_or(SeriesDecodeError::Corrupt)?;
        let grant = read_length(&mut payload)?;
        self.unused_grant_bytes = self.unused_grant_bytes.saturating_add(grant);

        let encoded_head = read_length_prefixed(&mut payload)?;
        let mut frame = self.received_heads.decode(encoded_head, MAX_HEAD_BYTES)?;
        let head_bytes = frame.len();

        let has_body = !payload.is_empty();
        if has_body {
            self.decoder
                .decode_chunk(&mut payload, MAX_BATCH_RAW_BYTES, &mut frame)?;
            self.grant_memory_to_peer();
        }
        frame.reserve_exact(1);
        frame.push(0);

        let has_trailing_bytes = !payload.is_empty();
        if has_trailing_bytes || crc32c(&frame).to_le_bytes() != checksum {
            return Err(SeriesDecodeError::Corrupt);
        }

        self.has_received_encoded_frame = true;
        Ok(Some(DecompressedStompFrame { frame, head_bytes, encoded_bytes: bytes.len() - rest.len() }))
    }

    /// Grants more memory once the peer has used half of its grant.
    fn grant_memory_to_peer(&mut self) {
        let dictionary_bytes = self.decoder.dictionary_bytes();
        let free_bytes = self.decoder.free_bytes();

        // The first frames are sent before any grant.
        let shortfall = if dictionary_bytes == 0 {
            0
        } else {
            self.decoder.uncached_metrics().min(MAX_BATCH_LINES as usize) * GRANT_BYTES_PER_UNCACHED_SERIES
        };
        // This is an estimate and grants cannot be revoked, so use only a small part of the shared budget.
        let speculative_grant =
            shortfall.min(self.decoder_reservation.free_budget_bytes() / SPECULATIVE_GRANT_DIVISOR);
        let regular_grant = (dictionary_bytes / 2).max(MIN_GRANT_BYTES);
        let max_grant = MAX_DICTIONARY_BYTES.saturating_sub(dictionary_bytes);
        let target_free_bytes = regular_grant.max(speculative_grant).min(max_grant);

        let is_half_used = free_bytes <= target_free_bytes / 2;
        let missing_bytes = if is_half_used {
            target_free_bytes - free_bytes
        } else {
            0
        };

        let grant = self
            .decoder_reservation
            .reserve_up_to(dictionary_bytes + free_bytes, missing_bytes);
        self.decoder.grant_memory(grant);
        self.unannounced_grant_bytes += grant;
    }
}

/// An ordinary frame that is within the size limits for encoding.
struct CompressibleStompFrame<'a> {
    /// The head, the body and the NUL.
    bytes: &'a [u8],
    head: &'a [u8],
    body: &'a [u8],
}

impl<'a> CompressibleStompFrame<'a> {
    /// Returns `None` if the frame cannot be encoded.
    fn parse(frame: &'a [u8]) -> Option<Self> {
        const HEAD_TERMINATOR: &[u8] = b"\n\n";

        let bytes = frame.trim_ascii_end();
        let head_length = memchr::memmem::find(bytes, HEAD_TERMINATOR)? + HEAD_TERMINATOR.len();
        let (head, rest) = bytes.split_at(head_length);
        let body = rest.strip_suffix(b"\0")?;

        if head.len() > MAX_HEAD_BYTES || body.len() > MAX_BATCH_RAW_BYTES {
            return None;
        }
        Some(Self { bytes, head, body })
    }
}

#[cfg(test)]
mod tests;
