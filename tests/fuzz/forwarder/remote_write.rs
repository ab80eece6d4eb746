//! Remote write 1.0 and 2.0 requests, stored request chunks, and remote read responses, all without snappy.

use super::harness::{KIB, LINES, Seeds, assert_memory_within};
use crate::batch::MAX_BATCH_RAW_BYTES;
use crate::remote_write::RemoteWriteVersion::{V1, V2};
use crate::remote_write::protobuf::{ProtobufReader, put_bytes_field, put_message_field};
use crate::remote_write::remote_read::{RemoteReadQuery, RequiredAbsentLabels};
use crate::remote_write::{
    MalformedProtobufError, RemoteWriteChunk, RemoteWriteChunker, RemoteWriteEncoder, RemoteWriteItem,
    RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion, chunk_from_lines, chunk_to_lines,
    parse_entries,
};

const REQUEST_V1: u8 = 0;
const REQUEST_V2: u8 = 1;
const CHUNK: u8 = 2;
const READ_RESPONSE: u8 = 3;

/// A chunk with floats, a native histogram, an exemplar and metadata.
pub fn example_chunk() -> Vec<u8> {
    let mut chunk = chunk_from_lines(&sender(V2), LINES).unwrap();
    put_message_field(1, &mut chunk, |series| {
        put_bytes_field(1, b"\x0a\x08__name__\x12\x01h", series);
        put_bytes_field(4, b"\x08\x01\x5a\x02\x10\x01\x62\x01\x02\x78\x01", series);
        put_bytes_field(3, b"\x0a\x06\x0a\x01k\x12\x01v\x18\x01", series);
        put_bytes_field(5, b"\x08\x03\x22\x04help\x2a\x01s", series);
    });
    chunk
}

pub fn seeds() -> Seeds {
    let chunk = example_chunk();
    let (_, series) = RemoteWriteSenderInfo::split_from_chunk(&chunk).unwrap();
    let mut response = Vec::new();
    put_bytes_field(1, series, &mut response);

    // Two bytes are enough for another sample, which repeats all labels.
    let mut expanding_series = Vec::new();
    put_message_field(1, &mut expanding_series, |series| {
        put_message_field(1, series, |label| {
            put_bytes_field(1, b"__name__", label);
            put_bytes_field(2, &[b'x'; 1000], label);
        });
        series.extend(b"\x12\0".repeat(500));
    });

    vec![
        (REQUEST_V1, encode_request(&chunk, V1, false).unwrap()),
        (REQUEST_V1, encode_request(&chunk, V1, true).unwrap()),
        (REQUEST_V2, encode_request(&chunk, V2, false).unwrap()),
        (READ_RESPONSE, response),
        (CHUNK, chunk),
        (CHUNK, [&sender(V1).chunk_prefix()[..], &expanding_series].concat()),
        (REQUEST_V1, expanding_series),
    ]
}

pub fn run(mode: u8, input: &[u8]) {
    match mode % 4 {
        REQUEST_V1 => check_request(input, V1),
        REQUEST_V2 => check_request(input, V2),
        CHUNK => assert_memory_within(parser_memory(input), || read_chunk(input)),
        _ => assert_memory_within(parser_memory(input), || read_response(input)),
    }
}

/// Parsers borrow their input, so their memory must be linear in its size. The largest element is an exemplar.
fn parser_memory(input: &[u8]) -> usize {
    32 * KIB + 192 * input.len()
}

fn sender(version: RemoteWriteVersion) -> RemoteWriteSenderInfo {
    RemoteWriteSenderInfo {
        id: 1,
        is_version_2: version == V2,
        tenant: vec![b"t".to_vec()],
    }
}

/// Checks that a request becomes valid chunks, and that these survive another hop.
pub fn check_request(message: &[u8], version: RemoteWriteVersion) {
    let symbol_memory = RemoteWriteParser::max_memory_for(message.len()) + KIB;
    let Ok(mut parser) = assert_memory_within(symbol_memory, || RemoteWriteParser::new(message, version))
    else {
        return;
    };
    assert_memory_within(parser_memory(message), || while let Ok(Some(_)) = parser.next_item() {});

    let chunks = split_into_chunks(message, version, false);
    assert_eq!(to_lines(&split_into_chunks(message, version, true)), to_lines(&chunks));

    for chunk in chunks {
        assert!(chunk.content.len() <= MAX_BATCH_RAW_BYTES);
        let summary = RemoteWriteChunk::parse_summary(&chunk.content).unwrap();
        assert_eq!(summary.metric_count(), chunk.metric_count());
        assert_eq!(summary.time_range_seconds(), chunk.time_range_seconds());

        let request = encode_request(&chunk.content, version, false).unwrap();
        assert_eq!(split_into_chunks(&request, version, false), [chunk]);
    }
}

/// Splits `message` up to its first error, with or without the fast path.
fn split_into_chunks(message: &[u8], version: RemoteWriteVersion, copies: bool) -> Vec<RemoteWriteChunk> {
    let mut parser = RemoteWriteParser::new(message, version).unwrap();
    let mut chunker = RemoteWriteChunker::new(&sender(version));
    loop {
        if copies {
            parser.copy_verbatim_while(|series, unread_bytes| {
                chunker.add_verbatim(series, unread_bytes);
                true
            });
        }

        match parser.next_item() {
            Ok(Some(RemoteWriteItem::Series(mut series))) => {
                series.points.retain(|point| point.is_storable());
                if let Some(name) = series.tagged_name() {
                    chunker.add_series_returning_oversized(&series, name.len());
                }
            }
            Ok(Some(RemoteWriteItem::FamilyMetadata { bytes, .. })) => chunker.add_family_metadata(bytes),
            Ok(None) | Err(_) => break,
        }
    }

    chunker.complete_chunk();
    chunker.take_completed_chunks()
}

fn to_lines(chunks: &[RemoteWriteChunk]) -> String {
    let mut text = Vec::new();
    for chunk in chunks {
        let (lines, _) = chunk_to_lines(&chunk.content).unwrap();
        assert!(lines.len() <= MAX_BATCH_RAW_BYTES);
        text.extend(lines);
    }
    String::from_utf8(text).unwrap()
}

fn encode_request(
    chunk: &[u8],
    version: RemoteWriteVersion,
    has_plain_names: bool,
) -> Result<Vec<u8>, MalformedProtobufError> {
    let (sender, message) = RemoteWriteSenderInfo::split_from_chunk(chunk)?;
    let mut encoder = RemoteWriteEncoder::new(&sender, version, has_plain_names);
    for entry in parse_entries(message)? {
        encoder.add_entry(entry.bytes)?;
    }
    Ok(snap::raw::Decoder::new().decompress_vec(&encoder.finish()).unwrap())
}

/// Reads a chunk from another node as the sinks do.
fn read_chunk(chunk: &[u8]) {
    drop(encode_request(chunk, V1, true));
    drop(encode_request(chunk, V2, false));

    let Ok((lines, omitted)) = chunk_to_lines(chunk) else {
        return;
    };
    let summary = RemoteWriteChunk::parse_summary(chunk).unwrap();
    // A native histogram becomes two lines, its sum and its count.
    let max_lines = u64::from(summary.metric_count()) + omitted.histograms;
    assert!(memchr::memchr_iter(b'\n', &lines).count() as u64 <= max_lines);

    if let Ok(restored) = chunk_from_lines(&sender(V1), &lines) {
        assert_eq!(str::from_utf8(&chunk_to_lines(&restored).unwrap().0), str::from_utf8(&lines));
    }
}

fn read_response(response: &[u8]) {
    let chunk = example_chunk();
    let (_, entry) = RemoteWriteSenderInfo::split_from_chunk(&chunk).unwrap();
    let query = RemoteReadQuery::new(entry, false, 0..=i64::MAX).unwrap();

    let mut results = ProtobufReader(response);
    let mut ambiguous_labels = RequiredAbsentLabels::new();
    while let Ok(samples) =
        query.parse_result(&mut results, &RequiredAbsentLabels::new(), &mut ambiguous_labels)
    {
        if samples.contains_entry(entry) {
            assert!(samples.latest_timestamp_ms() >= Some(1_700_000_000_000));
        }
    }
    assert!(ambiguous_labels.len() <= 64);
}
