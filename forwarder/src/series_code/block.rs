//! A block stands alone: [`BLOCK_MARK`], the chunks of a new encoder, and the CRC32C of all that in little-endian order.

use super::{Decoder, Encoder, SeriesError};
use crate::batch::crc::crc32c;

/// The first byte of a block. No line, zstd frame or piece of a request begins with it.
pub const BLOCK_MARK: u8 = 1;
/// The table of a packer. It holds the series of 16 MiB of text if each comes twice.
const WRITTEN_TABLE_BYTES: usize = 12 << 20;
/// The largest table that the format allows.
const TABLE_BYTES_MAX: usize = 32 << 20;

/// Makes a block of `lines`. Any bytes come back exactly.
pub fn pack(lines: &[u8]) -> Vec<u8> {
    let mut packer = Packer::default();
    packer.push(lines);
    packer.finish()
}

/// Returns the text of a block, unless that has more than `bytes_max`. Even a hostile block takes no more than 32 times
/// `bytes_max` besides, and no more than 64 MiB.
pub fn unpack(block: &[u8], bytes_max: usize) -> Result<Vec<u8>, SeriesError> {
    let (mut unpacker, mut text) = (Unpacker::new(block)?, Vec::new());
    while !unpacker.is_at_end() {
        unpacker.take_chunk(bytes_max - text.len())?;
        let needed = text.len() + unpacker.text.len();
        if needed > text.capacity() {
            text.reserve_exact(bytes_max.min(needed + text.len()) - text.len());
        }
        unpacker.read(unpacker.text.len(), &mut text)?;
    }
    Ok(text)
}

/// Makes a block batch by batch. It keeps no text.
#[derive(Debug)]
pub struct Packer {
    encoder: Encoder,
    block: Vec<u8>,
}

impl Default for Packer {
    fn default() -> Self {
        let mut encoder = Encoder::default();
        encoder.grant(WRITTEN_TABLE_BYTES);
        Self { encoder, block: vec![BLOCK_MARK] }
    }
}

impl Packer {
    /// Appends the content of a batch: whole lines, or a piece of a request. The block does not note where it ends.
    pub fn push(&mut self, content: &[u8]) {
        self.encoder.put(content, &mut self.block);
    }

    /// The size of the block so far. The last 1 MiB of text is not in it yet.
    pub fn bytes(&self) -> usize {
        self.block.len()
    }

    /// Returns the block.
    pub fn finish(mut self) -> Vec<u8> {
        self.encoder.flush(&mut self.block);
        self.block.extend(crc32c(&self.block).to_le_bytes());
        self.block
    }
}

/// Reads a block batch by batch. It keeps at most 1 MiB of text.
#[derive(Debug)]
pub struct Unpacker<B> {
    block: B,
    /// The bytes of the block that are decoded, and the end of its chunks.
    decoded: usize,
    end: usize,
    decoder: Decoder,
    /// The text of the last chunk, and the bytes of it that were read.
    text: Vec<u8>,
    read: usize,
}

impl<B: AsRef<[u8]>> Unpacker<B> {
    /// Checks the checksum of `block`, and begins to read it.
    pub fn new(block: B) -> Result<Self, SeriesError> {
        let end = match block.as_ref().split_last_chunk() {
            Some((bytes @ [BLOCK_MARK, ..], crc)) if crc32c(bytes).to_le_bytes() == *crc => bytes.len(),
            _ => return Err(SeriesError::Damaged),
        };
        let mut decoder = Decoder::default();
        decoder.grant(TABLE_BYTES_MAX);
        Ok(Self { block, decoded: 1, end, decoder, text: Vec::new(), read: 0 })
    }

    /// Appends the next `bytes` of the text to `out`. Fails if the block has fewer.
    pub fn read(&mut self, mut bytes: usize, out: &mut Vec<u8>) -> Result<(), SeriesError> {
        loop {
            let ready = bytes.min(self.text.len() - self.read);
            out.extend_from_slice(&self.text[self.read..][..ready]);
            self.read += ready;
            bytes -= ready;
            if bytes == 0 {
                return Ok(());
            }
            self.take_chunk(usize::MAX)?;
        }
    }

    /// Whether all text was read.
    pub fn is_at_end(&self) -> bool {
        self.decoded == self.end && self.read == self.text.len()
    }

    fn take_chunk(&mut self, bytes_max: usize) -> Result<(), SeriesError> {
        self.text.clear();
        self.read = 0;
        let mut code = &self.block.as_ref()[self.decoded..self.end];
        self.decoder.take(&mut code, bytes_max, &mut self.text)?;
        self.decoded = self.end - code.len();
        Ok(())
    }
}
