//! A block stores the content of many batches with [dictionary and delta encoding](forwarder::series_codec). No I/O.
//!
//! A block is self-contained. It grows by segments, which share its series dictionary. This keeps the number of
//! uncompacted batches low, while each name is still stored only once across many reporting intervals. The segments of
//! a block must be decoded in order.
//!
//! A segment starts with its batch count. Each batch then has two fields: its id minus the block id, and its content
//! length. All of these are 4-byte little-endian integers. The encoder's output follows.

use forwarder::crc::crc32c;
use forwarder::series_codec::{SeriesDecoder, SeriesEncoder};

use crate::ids::BatchRowId;

/// Format limit on the number of segments per block.
pub(super) const MAX_SEGMENTS_PER_BLOCK: i64 = 1024;
/// Format limit on the size of a block's series dictionary.
const MAX_DICTIONARY_BYTES: usize = 32 * 1024 * 1024;
/// A writer stops growing its dictionary at this many series, which bounds its memory if names are short. The series of
/// a larger site repeat too rarely within a block to gain much from the dictionary.
const MAX_DICTIONARY_SERIES: usize = 220_000;
/// Format limit on the decoded content of one segment.
const MAX_SEGMENT_CONTENT_BYTES: usize = 4 * 1024 * 1024;

/// A part of a block, in stored form.
#[derive(Debug)]
pub(super) struct BlockSegment {
    /// Its last batch.
    pub(super) last: BatchRowId,
    pub(super) checksum: u32,
    pub(super) bytes: Vec<u8>,
}

/// The batches of one segment, in id order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentContents {
    /// The id and content length of each batch.
    batches: Vec<(BatchRowId, usize)>,
    bytes: Vec<u8>,
}

impl SegmentContents {
    /// Adds a batch whose content `append` writes. Returns the content length, or `None` if `append` fails.
    pub(super) fn push(
        &mut self,
        id: BatchRowId,
        append: impl FnOnce(&mut Vec<u8>) -> Option<()>,
    ) -> Option<usize> {
        let start = self.bytes.len();
        if append(&mut self.bytes).is_none() {
            self.bytes.truncate(start);
            return None;
        }

        let length = self.bytes.len() - start;
        self.batches.push((id, length));
        Some(length)
    }

    /// The id of the first batch.
    pub(super) fn first_batch_id(&self) -> BatchRowId {
        self.batches.first().map_or(BatchRowId::NONE, |&(id, _)| id)
    }

    /// The id and the content of each batch.
    pub(super) fn iter(&self) -> impl Iterator<Item = (BatchRowId, &[u8])> {
        let mut rest = &self.bytes[..];
        self.batches.iter().map_while(move |&(id, length)| {
            let content = rest.split_off(..length)?;
            Some((id, content))
        })
    }
}

/// Reads the segments of one block in order.
#[derive(Debug)]
pub(super) struct BlockReader {
    pub(super) block: BatchRowId,
    /// Number of segments read so far.
    pub(super) segment_count: i64,
    /// The last batch read so far.
    pub(super) last: BatchRowId,
    /// The chained checksum of the segments read so far.
    checksum: u32,
    decoder: SeriesDecoder,
}

impl BlockReader {
    pub(super) fn new(block: BatchRowId) -> Self {
        let mut decoder = SeriesDecoder::default();
        decoder.grant_memory(MAX_DICTIONARY_BYTES);
        Self {
            block,
            segment_count: 0,
            last: BatchRowId::NONE,
            checksum: crc32c(&block.0.to_le_bytes()),
            decoder,
        }
    }

    pub(super) fn dictionary_bytes(&self) -> usize {
        self.decoder.dictionary_bytes()
    }

    /// Reads the next segment. Returns `None` if it is corrupt, which leaves the reader unusable.
    pub(super) fn decode_segment(&mut self, segment: &BlockSegment) -> Option<SegmentContents> {
        if segment.checksum != self.chained_checksum(&segment.bytes) {
            return None;
        }

        let mut input = &segment.bytes[..];
        let mut contents = SegmentContents::default();

        let batch_count = read_u32(&mut input)?;
        for _ in 0..batch_count {
            let id_offset = read_u32(&mut input)?;
            let id = self.block.checked_add(id_offset.into())?;
            let length = usize::try_from(read_u32(&mut input)?).ok()?;
            contents.batches.push((id, length));
        }

        while !input.is_empty() {
            let max_bytes = MAX_SEGMENT_CONTENT_BYTES - contents.bytes.len();
            self.decoder
                .decode_chunk(&mut input, max_bytes, &mut contents.bytes)
                .ok()?;
        }

        let &(last, _) = contents.batches.last()?;
        self.last = last;
        self.segment_count += 1;
        self.checksum = segment.checksum;
        Some(contents)
    }

    /// The checksum of the next segment. It is chained to the earlier segments, because the same bytes would decode to
    /// different metrics at any other position.
    pub(super) fn chained_checksum(&self, bytes: &[u8]) -> u32 {
        self.checksum.rotate_left(1) ^ crc32c(bytes)
    }
}

/// Consumes a little-endian integer from the start of `input`.
fn read_u32(input: &mut &[u8]) -> Option<u32> {
    let (bytes, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(u32::from_le_bytes(*bytes))
}

/// Writes the segments of one block, and verifies each by decoding it.
#[derive(Debug)]
pub(super) struct BlockWriter {
    encoder: SeriesEncoder,
    /// Dictionary bytes that the format still allows for new series.
    ungranted_bytes: usize,
    /// A reader that has decoded every segment written so far.
    pub(super) reader: BlockReader,
}

impl BlockWriter {
    /// `block` is the id of the first batch.
    pub(super) fn new(block: BatchRowId) -> Self {
        Self {
            encoder: SeriesEncoder::default(),
            ungranted_bytes: MAX_DICTIONARY_BYTES,
            reader: BlockReader::new(block),
        }
    }

    /// Memory used by or granted to the dictionary, as a reader counts it.
    pub(super) fn reserved_dictionary_bytes(&self) -> usize {
        self.encoder.dictionary_bytes() + self.encoder.free_bytes()
    }

    /// Encodes the next segment. The dictionary grows by at most `max_growth`. Returns `None` if the segment does not
    /// decode back to `contents`, which leaves the writer unusable.
    pub(super) fn encode_segment(
        &mut self,
        contents: &SegmentContents,
        max_growth: usize,
    ) -> Option<BlockSegment> {
        let batch_count = u32::try_from(contents.batches.len()).ok()?;
        let mut bytes = batch_count.to_le_bytes().to_vec();
        for &(id, length) in &contents.batches {
            let id_offset = u32::try_from(id - self.reader.block).ok()?;
            let length = u32::try_from(length).ok()?;
            bytes.extend(id_offset.to_le_bytes());
            bytes.extend(length.to_le_bytes());
        }

        let mut spare_bytes = self.ungranted_bytes.min(max_growth);
        for (_, content) in contents.iter() {
            // Granted memory is unavailable to other blocks, so grant only as much as this batch may need.
            let needed_bytes = if self.encoder.series_count() < MAX_DICTIONARY_SERIES {
                2 * content.len()
            } else {
                0
            };
            let granted_bytes = needed_bytes
                .saturating_sub(self.encoder.free_bytes())
                .min(spare_bytes);
            spare_bytes -= granted_bytes;
            self.ungranted_bytes -= granted_bytes;

            self.encoder.grant_memory(granted_bytes);
            self.encoder.encode(content, &mut bytes);
        }
        self.encoder.flush(&mut bytes);

        let &(last, _) = contents.batches.last()?;
        let checksum = self.reader.chained_checksum(&bytes);
        let segment = BlockSegment { last, checksum, bytes };

        // The segment will replace the bodies, so verify it first (I9).
        let decoded_contents = self.reader.decode_segment(&segment)?;
        if decoded_contents != *contents {
            return None;
        }
        Some(segment)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn single_batch_contents(id: i64, lines: &str) -> SegmentContents {
        let mut contents = SegmentContents::default();
        contents.push(BatchRowId(id), |content| content.write_all(lines.as_bytes()).ok());
        contents
    }

    /// Its values are deltas against the missing segment.
    #[test]
    fn a_segment_is_not_read_without_an_earlier_one() {
        let mut writer = BlockWriter::new(BatchRowId(7));
        let [first, _, third] = [(7, "a 1 1\n"), (8, "a 5 2\n"), (9, "a 6 3\n")].map(|(id, lines)| {
            writer
                .encode_segment(&single_batch_contents(id, lines), 1000)
                .unwrap()
        });

        let mut reader = BlockReader::new(BatchRowId(7));
        assert_eq!(reader.decode_segment(&first), Some(single_batch_contents(7, "a 1 1\n")));
        assert_eq!(reader.decode_segment(&third), None);
        assert_eq!(BlockReader::new(BatchRowId(6)).decode_segment(&first), None);
    }

    #[test]
    fn series_beyond_the_limit_are_stored_without_growing_the_dictionary() {
        let mut writer = BlockWriter::new(BatchRowId(1));

        for (id, host) in (1..).zip(0..MAX_DICTIONARY_SERIES / 1000 + 10) {
            let lines: String = (0..1000)
                .map(|series| format!("servers.host{host}.disk{series}.used_bytes 1048576 1800000000\n"))
                .collect();
            writer
                .encode_segment(&single_batch_contents(id, &lines), MAX_DICTIONARY_BYTES)
                .expect("the segment is verified");
        }

        assert!(
            (MAX_DICTIONARY_SERIES..MAX_DICTIONARY_SERIES + 2000).contains(&writer.encoder.series_count())
        );
    }

    #[test]
    fn the_dictionary_stays_within_its_memory() {
        let lines: String = (0..1000).map(|host| format!("host{host}.load 1 1\n")).collect();
        let mut writer = BlockWriter::new(BatchRowId(1));

        writer
            .encode_segment(&single_batch_contents(1, &lines), 10_000)
            .unwrap();
        writer.encode_segment(&single_batch_contents(2, &lines), 0).unwrap();

        assert!((9000..=10_000).contains(&writer.reserved_dictionary_bytes()));
    }
}
