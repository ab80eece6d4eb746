//! Encoded frames: a compressed form of STOMP frames that nodes may use between each other. No I/O.
//!
//! An encoded frame represents exactly one ordinary frame. The head is delta-encoded against earlier `heads`, and the
//! body uses [dictionary and delta encoding](crate::series_code). The receiver decodes every frame before processing
//! it, so both dictionaries stay in sync whatever the session does with the frame.
//!
//! The first byte distinguishes encoded from ordinary frames, so the sender can choose per frame. When its CPU budget
//! for encoding is exhausted, it sends batches as stored.
//!
//! The receiver grants dictionary memory incrementally, in the frames that it sends back. `budget` limits the total
//! dictionary memory of the process.

mod budget;
mod heads;

use self::budget::{RECEIVING, SENDING, Share};
use self::heads::Heads;
use crate::batch::crc::crc32c;
use crate::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use crate::series_code::{Decoder, Encoder, SeriesError, put_length, put_text, take_length, take_text};

/// The first byte of an encoded frame.
const MAGIC: u8 = 0xc5;
/// A frame is not encoded if its head is longer than this, or its body exceeds the maximum batch size.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// The maximum size of an encoded frame, allowing for worst-case expansion.
const CODE_BYTES_MAX: usize = 10 * (HEAD_BYTES_MAX + BATCH_RAW_BYTES_MAX);
/// The maximum size of the length prefix.
const LENGTH_BYTES_MAX: usize = 3;
/// The maximum dictionary size per connection. It fits 200,000 node_exporter series, whose labels are about 110 bytes.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// A receiver grants half its current dictionary size, and at least this much.
const GRANT_BYTES_MIN: usize = 64 * 1024;
/// If a grant was too small, the receiver grants this much per series in the frame that did not fit, because many
/// similar frames are already in flight.
const GRANT_BYTES_PER_UNKEPT: usize = 2048;
/// A speculative grant is limited to the free dictionary budget divided by this.
const GUESSES_OF_FREE_ROOM: usize = 64;
/// The series of a full batch usually fit into this.
const BATCH_TABLE_BYTES: usize = 2 * BATCH_RAW_BYTES_MAX;

/// Whether `bytes` starts with an encoded frame.
pub fn is_coded(bytes: &[u8]) -> bool {
    bytes.first() == Some(&MAGIC)
}

/// An ordinary frame restored from an encoded frame.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The head, the body and the NUL.
    pub frame: Vec<u8>,
    /// The length of the head.
    pub head_bytes: usize,
    /// The length of the encoded frame.
    pub code_bytes: usize,
}

/// One end of a connection that may carry encoded frames.
#[derive(Debug)]
pub struct FrameCode {
    sent_heads: Heads,
    encoder: Encoder,
    encoder_share: Share,
    /// Bytes granted by the peer but not yet passed to the encoder.
    granted: usize,
    received_heads: Heads,
    decoder: Decoder,
    decoder_share: Share,
    /// Bytes granted to the decoder but not yet announced to the peer.
    untold: usize,
    has_received: bool,
}

impl Default for FrameCode {
    fn default() -> Self {
        Self {
            sent_heads: Heads::default(),
            encoder: Encoder::default(),
            encoder_share: SENDING.share(),
            granted: 0,
            received_heads: Heads::default(),
            decoder: Decoder::default(),
            decoder_share: RECEIVING.share(),
            untold: 0,
            has_received: false,
        }
    }
}

impl FrameCode {
    /// Whether the peer has sent an encoded frame. Responses should then be encoded too, because they carry the grants.
    pub fn has_received(&self) -> bool {
        self.has_received
    }

    /// Appends the encoded form of `frame`, which may have newlines after its NUL. Frames must reach the peer in the
    /// order they were encoded.
    pub fn put(&mut self, frame: &[u8], out: &mut Vec<u8>) {
        let Some(frame) = EncodableFrame::parse(frame) else {
            out.extend_from_slice(frame);
            return;
        };

        // The payload consists of the checksum, our grant to the peer, the head and the body.
        let mut payload = crc32c(frame.bytes).to_le_bytes().to_vec();
        let grant = std::mem::take(&mut self.untold);
        put_length(grant, &mut payload);
        put_text(&self.sent_heads.encode(frame.head), &mut payload);
        if !frame.body.is_empty() {
            self.grant_encoder_memory();
            self.encoder.put(frame.body, &mut payload);
            self.encoder.flush(&mut payload);
        }

        out.push(MAGIC);
        put_text(&payload, out);
    }

    /// Gives the encoder enough dictionary memory for one batch, as far as the peer's grants and the budget allow.
    fn grant_encoder_memory(&mut self) {
        let free_bytes = self.encoder.room();
        let reserved_bytes = self.encoder.table_bytes() + free_bytes;
        let missing_bytes = BATCH_TABLE_BYTES.saturating_sub(free_bytes);

        let grant = self.encoder_share.hold(reserved_bytes, missing_bytes.min(self.granted));
        self.granted -= grant;
        self.encoder.grant(grant);
    }

    /// Decodes the encoded frame at the start of `bytes`. Returns `None` if it is incomplete. Each frame must be
    /// decoded exactly once, and none after an error.
    pub fn take(&mut self, bytes: &[u8]) -> Result<Option<Restored>, SeriesError> {
        let mut rest = bytes.get(1..).unwrap_or_default();
        let payload_length = match take_length(&mut rest) {
            Ok(length) if length <= CODE_BYTES_MAX => length,
            // The length prefix itself is incomplete.
            Err(_) if bytes.len() <= LENGTH_BYTES_MAX => return Ok(None),
            _ => return Err(SeriesError::Damaged),
        };
        let Some(mut payload) = rest.split_off(..payload_length) else { return Ok(None) };

        let checksum = payload.split_off(..size_of::<u32>()).ok_or(SeriesError::Damaged)?;
        let grant = take_length(&mut payload)?;
        self.granted = self.granted.saturating_add(grant);

        let encoded_head = take_text(&mut payload)?;
        let mut frame = self.received_heads.decode(encoded_head, HEAD_BYTES_MAX)?;
        let head_bytes = frame.len();

        let has_body = !payload.is_empty();
        if has_body {
            self.decoder.take(&mut payload, BATCH_RAW_BYTES_MAX, &mut frame)?;
            self.grant();
        }
        frame.reserve_exact(1);
        frame.push(0);

        let has_trailing_bytes = !payload.is_empty();
        if has_trailing_bytes || crc32c(&frame).to_le_bytes() != checksum {
            return Err(SeriesError::Damaged);
        }

        self.has_received = true;
        Ok(Some(Restored { frame, head_bytes, code_bytes: bytes.len() - rest.len() }))
    }

    /// Grants more memory once the peer has used half of its grant.
    fn grant(&mut self) {
        let dictionary_bytes = self.decoder.table_bytes();
        let free_bytes = self.decoder.room();

        // The first frames are sent before any grant.
        let shortfall = if dictionary_bytes == 0 {
            0
        } else {
            self.decoder.unkept().min(BATCH_LINES_MAX as usize) * GRANT_BYTES_PER_UNKEPT
        };
        // This is an estimate and grants cannot be revoked, so use only a small part of the shared budget.
        let speculative_grant = shortfall.min(self.decoder_share.free() / GUESSES_OF_FREE_ROOM);
        let regular_grant = (dictionary_bytes / 2).max(GRANT_BYTES_MIN);
        let max_grant = TABLE_BYTES_MAX.saturating_sub(dictionary_bytes);
        let target_free_bytes = regular_grant.max(speculative_grant).min(max_grant);

        let is_half_used = free_bytes <= target_free_bytes / 2;
        let missing_bytes = if is_half_used { target_free_bytes - free_bytes } else { 0 };

        let grant = self.decoder_share.hold(dictionary_bytes + free_bytes, missing_bytes);
        self.decoder.grant(grant);
        self.untold += grant;
    }
}

/// An ordinary frame that is within the size limits for encoding.
struct EncodableFrame<'a> {
    /// The head, the body and the NUL.
    bytes: &'a [u8],
    head: &'a [u8],
    body: &'a [u8],
}

impl<'a> EncodableFrame<'a> {
    /// Returns `None` if the frame cannot be encoded.
    fn parse(frame: &'a [u8]) -> Option<Self> {
        const HEAD_TERMINATOR: &[u8] = b"\n\n";

        let bytes = frame.trim_ascii_end();
        let head_length = memchr::memmem::find(bytes, HEAD_TERMINATOR)? + HEAD_TERMINATOR.len();
        let (head, rest) = bytes.split_at(head_length);
        let body = rest.strip_suffix(b"\0")?;

        if head.len() > HEAD_BYTES_MAX || body.len() > BATCH_RAW_BYTES_MAX {
            return None;
        }
        Some(Self { bytes, head, body })
    }
}

#[cfg(test)]
mod tests;
