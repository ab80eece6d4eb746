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
        let Some((whole, head, body)) = split(frame) else { return out.extend_from_slice(frame) };
        let mut code = crc32c(whole).to_le_bytes().to_vec();
        put_length(std::mem::take(&mut self.untold), &mut code);
        put_text(&self.sent_heads.encode(head), &mut code);
        if !body.is_empty() {
            let held = self.encoder.table_bytes() + self.encoder.room();
            let wanted = self.granted.min(BATCH_TABLE_BYTES.saturating_sub(self.encoder.room()));
            let more = self.encoder_share.hold(held, wanted);
            self.granted -= more;
            self.encoder.grant(more);
            self.encoder.put(body, &mut code);
            self.encoder.flush(&mut code);
        }
        out.push(MAGIC);
        put_text(&code, out);
    }

    /// Decodes the encoded frame at the start of `bytes`. Returns `None` if it is incomplete. Each frame must be
    /// decoded exactly once, and none after an error.
    pub fn take(&mut self, bytes: &[u8]) -> Result<Option<Restored>, SeriesError> {
        let mut rest = bytes.get(1..).unwrap_or_default();
        let mut code = match take_length(&mut rest) {
            Ok(length @ ..=CODE_BYTES_MAX) => match rest.split_off(..length) {
                Some(code) => code,
                None => return Ok(None),
            },
            Err(_) if bytes.len() <= LENGTH_BYTES_MAX => return Ok(None),
            _ => return Err(SeriesError::Damaged),
        };
        let crc = code.split_off(..size_of::<u32>()).ok_or(SeriesError::Damaged)?;
        self.granted = self.granted.saturating_add(take_length(&mut code)?);
        let mut frame = self.received_heads.decode(take_text(&mut code)?, HEAD_BYTES_MAX)?;
        let head_bytes = frame.len();
        if !code.is_empty() {
            self.decoder.take(&mut code, BATCH_RAW_BYTES_MAX, &mut frame)?;
            self.grant();
        }
        frame.reserve_exact(1);
        frame.push(0);
        if !code.is_empty() || crc32c(&frame).to_le_bytes() != crc {
            return Err(SeriesError::Damaged);
        }
        self.has_received = true;
        Ok(Some(Restored { frame, head_bytes, code_bytes: bytes.len() - rest.len() }))
    }

    /// Grants more memory once the peer has used half of its grant.
    fn grant(&mut self) {
        let (table, room) = (self.decoder.table_bytes(), self.decoder.room());
        // The first frames are sent before any grant.
        let lacking = if table == 0 {
            0
        } else {
            self.decoder.unkept().min(BATCH_LINES_MAX as usize) * GRANT_BYTES_PER_UNKEPT
        };
        // This is an estimate and grants cannot be revoked, so use only a small part of the shared budget.
        let lacking = lacking.min(self.decoder_share.free() / GUESSES_OF_FREE_ROOM);
        let enough = (table / 2).max(GRANT_BYTES_MIN).max(lacking).min(TABLE_BYTES_MAX.saturating_sub(table));
        let more = self.decoder_share.hold(table + room, if room <= enough / 2 { enough - room } else { 0 });
        self.decoder.grant(more);
        self.untold += more;
    }
}

/// Returns the frame up to its NUL, the head and the body. `None` if the frame cannot be encoded.
fn split(frame: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let whole = frame.trim_ascii_end();
    let (head, rest) = whole.split_at(memchr::memmem::find(whole, b"\n\n")? + 2);
    let body = rest.strip_suffix(b"\0")?;
    (head.len() <= HEAD_BYTES_MAX && body.len() <= BATCH_RAW_BYTES_MAX).then_some((whole, head, body))
}

#[cfg(test)]
mod tests;
