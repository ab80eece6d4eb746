//! Series code chunks, and the encoded frames that carry them.

use super::harness::{KIB, LINES, Seeds, assert_memory_within};
use super::remote_write::example_chunk;
use crate::batch::MAX_BATCH_RAW_BYTES;
use crate::series_codec::{SeriesDecoder, SeriesEncoder};
use crate::stomp::compression::{DictionaryFrameCodec, is_encoded_frame};

const CHUNKS: u8 = 0;
const CONTENT: u8 = 1;
const ENCODED_FRAMES: u8 = 2;
const PLAIN_FRAME: u8 = 3;

/// A small grant, so that the dictionary fills up.
const GRANT_BYTES: usize = KIB;
/// Columns take up to eight times the decoded size. The output and the current name take the rest.
const CHUNK_MEMORY_BYTES: usize = (8 + 4) * MAX_BATCH_RAW_BYTES;

pub fn seeds() -> Seeds {
    let mut seeds = Seeds::new();
    for content in [LINES.to_vec(), LINES.repeat(20), example_chunk()] {
        let frame = [b"SEND\nreceipt:41\nparts:1:20,2:007\n\n", &content[..], b"\0"].concat();
        seeds.push((ENCODED_FRAMES, round_trip_frame(&frame)));
        seeds.push((PLAIN_FRAME, frame));
        seeds.push((CHUNKS, round_trip_content(&content)));
        seeds.push((CONTENT, content));
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    match mode % 4 {
        CHUNKS => assert_memory_within(CHUNK_MEMORY_BYTES, || decode_chunks(input)),
        CONTENT => drop(round_trip_content(input)),
        ENCODED_FRAMES => decode_frames(input),
        _ => drop(round_trip_frame(input)),
    }
}

fn decode_chunks(mut input: &[u8]) {
    let mut decoder = SeriesDecoder::default();
    decoder.grant_memory(GRANT_BYTES);

    let mut content = Vec::new();
    while decoder
        .decode_chunk(&mut input, MAX_BATCH_RAW_BYTES, &mut content)
        .is_ok()
    {
        assert!(content.len() <= MAX_BATCH_RAW_BYTES);
        assert!(decoder.dictionary_bytes() <= GRANT_BYTES);
        content.clear();
    }
}

/// Encodes `content` twice, so that the second chunk uses the dictionary. Returns the chunks.
fn round_trip_content(content: &[u8]) -> Vec<u8> {
    let mut encoder = SeriesEncoder::default();
    encoder.grant_memory(GRANT_BYTES);
    let mut chunks = Vec::new();
    for _ in 0..2 {
        encoder.encode(content, &mut chunks);
        encoder.flush(&mut chunks);
    }

    let mut decoder = SeriesDecoder::default();
    decoder.grant_memory(GRANT_BYTES);
    let mut rest = &chunks[..];
    let mut decoded = Vec::new();
    while !rest.is_empty() {
        decoder.decode_chunk(&mut rest, content.len(), &mut decoded).unwrap();
    }

    assert_eq!(decoded, content.repeat(2));
    assert_eq!(decoder.dictionary_bytes(), encoder.dictionary_bytes());
    chunks
}

/// A frame's checksum covers its decoded form, so a corrupt frame still reaches the whole decoder.
fn decode_frames(mut input: &[u8]) {
    let mut codec = DictionaryFrameCodec::default();
    while let Ok(Some(restored)) = assert_memory_within(CHUNK_MEMORY_BYTES, || codec.decode_frame(input)) {
        assert!(restored.head_bytes <= 16 * KIB);
        assert!(restored.frame.len() <= restored.head_bytes + MAX_BATCH_RAW_BYTES + 1);
        input = &input[restored.encoded_bytes..];
    }
}

/// Sends `frame` before the first grant, with new series, and with known series. Returns the encoded frames.
fn round_trip_frame(frame: &[u8]) -> Vec<u8> {
    let mut sender = DictionaryFrameCodec::default();
    let mut receiver = DictionaryFrameCodec::default();
    let mut stream = Vec::new();
    for _ in 0..3 {
        stream.extend(transfer(frame, &mut sender, &mut receiver));
        transfer(b"RECEIPT\n\n\0", &mut receiver, &mut sender);
    }
    stream
}

fn transfer(frame: &[u8], from: &mut DictionaryFrameCodec, to: &mut DictionaryFrameCodec) -> Vec<u8> {
    let mut encoded = Vec::new();
    from.encode_frame(frame, &mut encoded);
    if encoded != frame {
        assert!(is_encoded_frame(&encoded));
        assert_eq!(to.decode_frame(&encoded).unwrap().unwrap().frame, frame.trim_ascii_end());
    }
    encoded
}
