//! The zstd compression of batch bodies. All nodes use the same parameters, so a body is stored as it arrives.

use std::cell::RefCell;
use std::io::{self, Cursor};

use bytes::Bytes;
use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, DParameter, compress_bound};

use super::BatchEncoding;

/// Level 1: higher ones cost more and gain nothing on metric lines.
const ZSTD_LEVEL: i32 = 1;
/// The size of the match table, a quarter of this level's default. Metric lines repeat text from a few lines earlier. A
/// smaller table favours those nearby matches, which saves 3% of the bytes. It also fits in the L1 cache.
const ZSTD_HASH_LOG: u32 = 11;

/// The compressors that are not in use. A pool needs less memory than one compressor per thread.
static IDLE_COMPRESSORS: Mutex<Vec<BatchCompressor>> = Mutex::new(Vec::new());

/// A compressor and its output buffer. It compresses one batch at a time.
struct BatchCompressor {
    compressor: Compressor<'static>,
    compressed: Vec<u8>,
}

impl BatchCompressor {
    fn new() -> io::Result<Self> {
        let mut compressor = Compressor::new(ZSTD_LEVEL)?;
        compressor.include_checksum(true)?;
        compressor.set_parameter(CParameter::HashLog(ZSTD_HASH_LOG))?;
        Ok(Self { compressor, compressed: Vec::new() })
    }
}

/// Compresses lines or a request chunk into the body of a part. Fails only if memory runs out.
///
/// The body has no spare capacity, because it may stay in memory until its commit.
pub fn compress_content(content: &[u8]) -> io::Result<(BatchEncoding, Bytes)> {
    with_compressed(content, |frame| BatchEncoding::wrap_zstd_frame(content, frame))
}

/// Compresses any `data` into one zstd frame.
pub fn compress_to_frame(data: &[u8]) -> io::Result<Bytes> {
    with_compressed(data, Bytes::copy_from_slice)
}

/// Compresses `data`, and returns what `copy_frame` makes of the zstd frame.
fn with_compressed<T>(data: &[u8], copy_frame: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
    let idle_compressor = IDLE_COMPRESSORS.lock().pop();
    let mut compressor = match idle_compressor {
        Some(compressor) => compressor,
        None => BatchCompressor::new()?,
    };

    compressor.compressed.clear();
    compressor.compressed.reserve(compress_bound(data.len()));
    compressor
        .compressor
        .compress_to_buffer(data, &mut compressor.compressed)?;
    let body = copy_frame(&compressor.compressed);

    IDLE_COMPRESSORS.lock().push(compressor);
    Ok(body)
}

/// Whether the checksum in a zstd frame must be verified. Verification costs a tenth of the decoding time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZstdFrameTrust {
    /// The frame comes from another node or from a corrupt file.
    Unverified,
    /// This node created or verified the frame, and a CRC32C protected it on disk.
    Verified,
}

/// Decodes `body`, appends the result to `out`, and returns its size. Fails if `out` has too little capacity.
pub fn append_decompressed(body: &[u8], trust: ZstdFrameTrust, out: &mut Vec<u8>) -> io::Result<usize> {
    thread_local! {
        /// Reused, because allocating a decompressor costs a fifth of the decoding time.
        static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    }

    DECOMPRESSOR.with_borrow_mut(|cache| {
        let decompressor = match cache {
            Some(decompressor) => decompressor,
            None => cache.insert(Decompressor::new()?),
        };
        decompressor.set_parameter(DParameter::ForceIgnoreChecksum(trust == ZstdFrameTrust::Verified))?;

        let mut cursor = Cursor::new(&mut *out);
        cursor.set_position(cursor.get_ref().len() as u64);
        decompressor.decompress_to_buffer(body, &mut cursor)
    })
}
