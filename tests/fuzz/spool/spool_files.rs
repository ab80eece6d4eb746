//! The parts of a spool that SQLite does not parse for us: blocks, bodies, sequence number rows, and the pages and
//! write-ahead log of a corrupt file.

use std::path::PathBuf;

use forwarder::BatchEncoding;
use forwarder::crc::crc32c;
use forwarder::fuzz::harness::{KIB, LINES, MIB, Seeds, assert_memory_within};
use forwarder::fuzz::remote_write::example_chunk;

use crate::block::{BlockReader, BlockSegment, BlockWriter, SegmentContents};
use crate::file::interior_pages::rebuild_interior_pages;
use crate::salvage::corrupt_wal::has_commits_after_corruption;
use crate::sqlite::{PAGE_LEN, with_suffix};
use crate::tables::encoding::{MAX_CONTENT_BYTES, decode_body};
use crate::{BatchRowId, SeqChunks};

const SEGMENT: u8 = 0;
const CONTENT: u8 = 1;
const BODY: u8 = 2;
const SEQ_ROW: u8 = 3;
const PAGES: u8 = 4;
const WAL: u8 = 5;

const BLOCK: BatchRowId = BatchRowId(1);
/// A segment has 4 MiB of content, which may all be names, and 8 MiB of columns per chunk.
const SEGMENT_MEMORY_BYTES: usize = (4 + 4 + 8) * MIB;
/// An input has only the start of each page, so that most mutations hit a header or a cell.
const PAGE_START_BYTES: usize = 32;

pub fn seeds() -> Seeds {
    let mut seeds = Seeds::new();
    for content in [LINES.to_vec(), LINES.repeat(20), example_chunk()] {
        let frame = zstd::bulk::compress(&content, 1).unwrap();
        seeds.push((BODY, BatchEncoding::wrap_zstd_frame(&content, &frame).1.to_vec()));
        seeds.push((SEGMENT, encode_segment(&content)));
        seeds.push((CONTENT, content));
    }
    seeds.push((SEQ_ROW, SeqChunks::from_ranges(&[(1, 9), (70, 300)])[0].to_row().0));
    seeds.push((SEQ_ROW, SeqChunks::empty(1).to_row().0));

    // The schema, the pointer map, a zeroed root, a leaf and an interior page.
    let pages: [&[u8]; 5] = [
        b"",
        b"\x01\0\0\0\0\x05\0\0\0\x03\x05\0\0\0\x03",
        b"",
        b"\x0d\0\0\0\x01\0\0\0\0\x0a\x01\x07",
        b"\x05\0\0\0\x01\0\0\0\0\0\0\x04\0\x0e\0\0\0\x04\x81\x01",
    ];
    seeds.push((PAGES, pad_pages(pages.into_iter(), PAGE_START_BYTES)));
    seeds.push((WAL, example_wal()));
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    match mode % 6 {
        SEGMENT => decode_segment(input),
        CONTENT => drop(encode_segment(input)),
        BODY => drop(assert_memory_within(MAX_CONTENT_BYTES + KIB, || {
            decode_body(input, BatchEncoding::detect(input))
        })),
        SEQ_ROW => round_trip_seq_row(input),
        PAGES => repair_pages(input),
        _ => {
            let path = with_suffix(&database_path(), "-wal");
            std::fs::write(&path, input).unwrap();
            assert_memory_within(KIB, || has_commits_after_corruption(&database_path()));
            std::fs::remove_file(path).unwrap();
        }
    }
}

/// Decodes `bytes` as two consecutive segments, with correct checksums.
fn decode_segment(bytes: &[u8]) {
    let mut reader = BlockReader::new(BLOCK);
    for _ in 0..2 {
        let segment = BlockSegment {
            last: BLOCK,
            checksum: reader.chained_checksum(bytes),
            bytes: bytes.to_vec(),
        };
        let Some(contents) = assert_memory_within(SEGMENT_MEMORY_BYTES, || reader.decode_segment(&segment))
        else {
            return;
        };
        assert!(contents.iter().map(|(_, content)| content.len()).sum::<usize>() <= 4 * MIB);
    }
}

/// Encodes `content` as two batches. The writer fails unless the segment decodes to the same batches.
fn encode_segment(content: &[u8]) -> Vec<u8> {
    let mut contents = SegmentContents::default();
    for id in [BLOCK, BatchRowId(3)] {
        contents.push(id, |bytes| {
            bytes.extend_from_slice(content);
            Some(())
        });
    }
    BlockWriter::new(BLOCK).encode_segment(&contents, KIB).unwrap().bytes
}

fn round_trip_seq_row(bits: &[u8]) {
    let checksum = crc32c(&[&1_u64.to_le_bytes().repeat(2), bits].concat());
    let row = assert_memory_within(bits.len() + KIB, || SeqChunks::from_row(1, 1, bits, checksum)).unwrap();
    for (first, last) in row.ranges() {
        assert!(first <= last && row.contains(first) && row.contains(last));
    }

    let (bits, checksum) = row.to_row();
    assert_eq!(SeqChunks::from_row(1, 1, &bits, checksum), Some(row));
}

fn repair_pages(input: &[u8]) {
    let path = database_path();
    let file = pad_pages(input.chunks(PAGE_START_BYTES).take(16), PAGE_LEN);
    std::fs::write(&path, &file).unwrap();

    assert_memory_within(32 * PAGE_LEN, || rebuild_interior_pages(&path)).unwrap();

    assert_eq!(path.metadata().unwrap().len(), file.len() as u64);
    std::fs::remove_file(path).unwrap();
}

fn pad_pages<'a>(pages: impl Iterator<Item = &'a [u8]>, page_bytes: usize) -> Vec<u8> {
    let mut file = Vec::new();
    for page in pages {
        file.extend_from_slice(page);
        file.extend(vec![0; page_bytes - page.len()]);
    }
    file
}

fn example_wal() -> Vec<u8> {
    let path = database_path();
    let db = rusqlite::Connection::open(&path).unwrap();
    db.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
        .unwrap();
    let wal = std::fs::read(with_suffix(&path, "-wal")).unwrap();

    drop(db);
    std::fs::remove_file(path).unwrap();
    wal
}

/// A path in memory, because a repair ends with an fsync.
fn database_path() -> PathBuf {
    format!("/dev/shm/packetboat-fuzz-{}", std::process::id()).into()
}
