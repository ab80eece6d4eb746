//! Coded frames, which nodes may send to each other in place of ordinary ones. No I/O.
//!
//! A coded frame stands for exactly one ordinary frame. It has the head as differences to earlier `heads`, and the body in
//! [series code](crate::series_code). The receiver restores each frame before it looks at it. So the tables of both ends stay
//! in step, whatever a session does with the frame.
//!
//! No ordinary frame begins as a coded one does, so the sender chooses for each frame. It sends stored batches as they are if
//! it has no time to code them.
//!
//! A receiver grants memory for its table step by step, in the frames that it sends back. `budget` bounds the tables of all
//! connections of the process.

mod budget;
mod heads;

use self::budget::{RECEIVING, SENDING, Share};
use self::heads::Heads;
use crate::batch::crc::crc32c;
use crate::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use crate::series_code::{Decoder, Encoder, SeriesError, put_length, put_text, take_length, take_text};

/// The first byte of a coded frame.
const MAGIC: u8 = 0xc5;
/// A frame with a longer head, or with a longer body than a batch has, is not coded.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// No coded frame is longer, even if the code enlarges each byte.
const CODE_BYTES_MAX: usize = 10 * (HEAD_BYTES_MAX + BATCH_RAW_BYTES_MAX);
/// The most bytes of its length.
const LENGTH_BYTES_MAX: usize = 3;
/// The largest table of one connection. It holds 200,000 series with the labels of node_exporter, which take about 110 bytes.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// A receiver grants half as much as its table has, and at least this.
const GRANT_BYTES_MIN: usize = 64 * 1024;
/// If that was too little, it grants this for each series of a frame that found no room. Many such frames are on their way.
const GRANT_BYTES_PER_UNKEPT: usize = 2048;
/// So many such grants fit into the free memory for tables.
const GUESSES_OF_FREE_ROOM: usize = 64;
/// The series of a full batch usually fit into this.
const BATCH_TABLE_BYTES: usize = 2 * BATCH_RAW_BYTES_MAX;

/// Whether `bytes` begin with a coded frame.
pub fn is_coded(bytes: &[u8]) -> bool {
    bytes.first() == Some(&MAGIC)
}

/// An ordinary frame that came as a coded one.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The head, the body and the NUL.
    pub frame: Vec<u8>,
    /// The length of the head.
    pub head_bytes: usize,
    /// The length of the coded frame.
    pub code_bytes: usize,
}

/// One end of a connection that may carry coded frames.
#[derive(Debug)]
pub struct FrameCode {
    sent_heads: Heads,
    encoder: Encoder,
    encoder_share: Share,
    /// Bytes that the peer has granted, and that the encoder does not have yet.
    granted: usize,
    received_heads: Heads,
    decoder: Decoder,
    decoder_share: Share,
    /// Bytes that the decoder was granted, and of which the peer does not know yet.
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
    /// Whether the peer has sent a coded frame. Its answers should then be coded too, because they carry the grants.
    pub fn has_received(&self) -> bool {
        self.has_received
    }

    /// Appends the coded form of one `frame`, which may have line ends behind its NUL. The peer must get it before
    /// any later one.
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

    /// Restores the coded frame with which `bytes` begin. Returns `None` if it is not whole yet. Each frame must be
    /// restored once, and none after an error.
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

    /// Grants more once the peer has used half of its room.
    fn grant(&mut self) {
        let (table, room) = (self.decoder.table_bytes(), self.decoder.room());
        // The first frames leave before any grant.
        let lacking = if table == 0 {
            0
        } else {
            self.decoder.unkept().min(BATCH_LINES_MAX as usize) * GRANT_BYTES_PER_UNKEPT
        };
        // That is a guess, and unused room stays granted. So it takes only a small part of what others may need.
        let lacking = lacking.min(self.decoder_share.free() / GUESSES_OF_FREE_ROOM);
        let enough = (table / 2).max(GRANT_BYTES_MIN).max(lacking).min(TABLE_BYTES_MAX.saturating_sub(table));
        let more = self.decoder_share.hold(table + room, if room <= enough / 2 { enough - room } else { 0 });
        self.decoder.grant(more);
        self.untold += more;
    }
}

/// A frame up to its NUL, its head and its body. `None` if it cannot be coded.
fn split(frame: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let whole = frame.trim_ascii_end();
    let (head, rest) = whole.split_at(memchr::memmem::find(whole, b"\n\n")? + 2);
    let body = rest.strip_suffix(b"\0")?;
    (head.len() <= HEAD_BYTES_MAX && body.len() <= BATCH_RAW_BYTES_MAX).then_some((whole, head, body))
}

#[cfg(test)]
mod tests;
