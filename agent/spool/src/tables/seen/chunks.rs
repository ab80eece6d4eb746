//! Sets of sequence numbers, as stored in the `seen` table. No I/O.

use forwarder::crc::crc32c;
use serde::{Deserialize, Serialize};

/// Sequence numbers per chunk.
const SEQS_PER_CHUNK: u64 = 4096;
const BITMAP_WORDS: usize = 64;
const BITMAP_BYTES: usize = BITMAP_WORDS * 8;
/// This many range boundaries are as long as the bitmap.
const MAX_BOUNDARIES: usize = BITMAP_BYTES / size_of::<u16>();

/// Either a range of consecutive chunks whose numbers are all in the set, or a single chunk with a bitmap.
///
/// Chunk 1 starts at number 1, where a node starts counting. Chunk 0 contains only the number 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeqChunks {
    /// The first chunk.
    pub(crate) first: u64,
    /// The last chunk.
    pub(crate) last: u64,
    /// The bitmap of a single chunk. Empty if every number is in the set.
    bits: Vec<u64>,
}

impl SeqChunks {
    /// The chunk that a sequence number belongs to.
    pub(crate) fn chunk_index(seq: u64) -> u64 {
        seq.div_ceil(SEQS_PER_CHUNK)
    }

    /// An empty chunk.
    pub fn empty(chunk: u64) -> Self {
        Self { first: chunk, last: chunk, bits: vec![0; BITMAP_WORDS] }
    }

    /// A range of chunks that contain all their numbers.
    pub(crate) fn new_complete(first: u64, last: u64) -> Self {
        Self { first, last, bits: Vec::new() }
    }

    /// Converts ascending `ranges` to chunks.
    pub(crate) fn from_ranges(ranges: &[(u64, u64)]) -> Vec<Self> {
        let mut rows: Vec<Self> = Vec::new();
        for &(first, last) in ranges {
            let last_complete_chunk = last / SEQS_PER_CHUNK;
            let mut seq = first;
            while seq <= last {
                let chunk = Self::chunk_index(seq);
                let is_chunk_start = seq % SEQS_PER_CHUNK == 1;
                if is_chunk_start && chunk <= last_complete_chunk {
                    rows.push(Self::new_complete(chunk, last_complete_chunk));
                    seq = last_complete_chunk * SEQS_PER_CHUNK + 1;
                    continue;
                }

                let mut row = rows
                    .pop_if(|row| row.last == chunk)
                    .unwrap_or_else(|| Self::empty(chunk));
                row.insert(seq);
                rows.push(row);
                seq += 1;
            }
        }
        rows
    }

    /// Reads a row. Returns `None` if it is corrupt.
    pub(crate) fn from_row(first: u64, last: u64, bytes: &[u8], checksum: u32) -> Option<Self> {
        let bits = match bytes.len() {
            0 | BITMAP_BYTES => bytes
                .as_chunks()
                .0
                .iter()
                .map(|word| u64::from_le_bytes(*word))
                .collect(),
            _ => bitmap_from_boundaries(bytes),
        };

        let chunks = Self { first, last, bits };
        if chunks.checksum(bytes) != checksum {
            return None;
        }
        Some(chunks)
    }

    /// The `bits` and `checksum` columns. `bits` stores the range boundaries if they are shorter than the bitmap.
    pub(crate) fn to_row(&self) -> (Vec<u8>, u32) {
        let mut bytes: Vec<u8> = self
            .range_boundaries()
            .take(MAX_BOUNDARIES)
            .flat_map(u16::to_le_bytes)
            .collect();
        // The length identifies the encoding, and these two lengths mean a bitmap.
        if matches!(bytes.len(), 0 | BITMAP_BYTES) {
            bytes = self.bits.iter().flat_map(|word| word.to_le_bytes()).collect();
        }

        let checksum = self.checksum(&bytes);
        (bytes, checksum)
    }

    /// The positions where a bit differs from the previous bit. They alternate between the start and the end of a
    /// range.
    fn range_boundaries(&self) -> impl Iterator<Item = u16> {
        let mut previous_top_bit = 0;
        self.bits
            .iter()
            .take(BITMAP_WORDS)
            .zip(0_u16..)
            .flat_map(move |(&word, index)| {
                let previous_bits = (word << 1) | previous_top_bit;
                previous_top_bit = word >> 63;
                one_bit_positions(word ^ previous_bits).map(move |position| index * 64 + position)
            })
    }

    fn checksum(&self, bits: &[u8]) -> u32 {
        crc32c(&[&self.first.to_le_bytes()[..], &self.last.to_le_bytes(), bits].concat())
    }

    /// Whether every number in the chunks is in the set.
    pub(crate) fn is_complete(&self) -> bool {
        self.bits.iter().all(|word| *word == u64::MAX)
    }

    /// Whether the set contains `seq`, which must belong to one of the chunks.
    pub(crate) fn contains(&self, seq: u64) -> bool {
        let (index, mask) = word_index_and_mask(seq);
        self.bits.get(index).is_none_or(|word| word & mask != 0)
    }

    /// Adds `seq`, which must belong to one of the chunks. Returns whether it is new.
    pub fn insert(&mut self, seq: u64) -> bool {
        let is_new = !self.contains(seq);
        let (index, mask) = word_index_and_mask(seq);
        if let Some(word) = self.bits.get_mut(index) {
            *word |= mask;
        }
        is_new
    }

    /// The numbers of the set, as ranges in ascending order.
    pub fn ranges(&self) -> Vec<(u64, u64)> {
        if self.bits.is_empty() {
            return vec![(self.seq_at_position(0), self.last * SEQS_PER_CHUNK)];
        }

        // The extra boundary ends a range that reaches the end of the chunk. Otherwise it is left unpaired.
        let boundaries: Vec<u64> = self
            .range_boundaries()
            .map(u64::from)
            .chain([SEQS_PER_CHUNK])
            .collect();
        let (pairs, _) = boundaries.as_chunks();
        pairs
            .iter()
            .map(|&[start, end]| (self.seq_at_position(start), self.seq_at_position(end - 1)))
            .collect()
    }

    /// The sequence number that a bit of the first chunk stands for.
    fn seq_at_position(&self, position: u64) -> u64 {
        (self.first * SEQS_PER_CHUNK + position + 1).saturating_sub(SEQS_PER_CHUNK)
    }
}

/// The positions of the bits that are set in `word`, lowest first.
fn one_bit_positions(mut word: u64) -> impl Iterator<Item = u16> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }

        let position = word.trailing_zeros();
        // Clear the lowest set bit.
        word &= word - 1;
        u16::try_from(position).ok()
    })
}

/// The inverse of [`SeqChunks::range_boundaries`].
fn bitmap_from_boundaries(bytes: &[u8]) -> Vec<u64> {
    let (fields, _) = bytes.as_chunks();
    let mut boundaries = fields
        .iter()
        .map(|field| usize::from(u16::from_le_bytes(*field)))
        .peekable();

    let mut bitmap = Vec::with_capacity(BITMAP_WORDS);
    let mut is_in_range = false;
    for index in 0..BITMAP_WORDS {
        let mut word = if is_in_range { u64::MAX } else { 0 };
        // Each boundary inverts all bits from its position on.
        while let Some(boundary) = boundaries.next_if(|boundary| boundary / 64 == index) {
            word ^= u64::MAX << (boundary % 64);
            is_in_range = !is_in_range;
        }
        bitmap.push(word);
    }
    bitmap
}

/// The word index and bit mask of a sequence number.
fn word_index_and_mask(seq: u64) -> (usize, u64) {
    let position = seq.wrapping_sub(1) % SEQS_PER_CHUNK;
    let index = usize::try_from(position / 64).unwrap_or(0);
    (index, 1 << (position % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_ranges_round_trip(seqs: &[u64], expected: &[(u64, u64)]) {
        let mut chunks = SeqChunks::empty(SeqChunks::chunk_index(seqs[0]));
        for &seq in seqs {
            assert_eq!(SeqChunks::chunk_index(seq), chunks.first, "{seq}");
            assert!(!chunks.contains(seq), "{seq}");
            assert!(chunks.insert(seq), "{seq}");
            assert!(!chunks.insert(seq), "{seq}");
        }
        assert_eq!(chunks.ranges(), expected);

        let (bits, checksum) = chunks.to_row();
        assert_eq!(SeqChunks::from_row(chunks.first, chunks.last, &bits, checksum), Some(chunks));
    }

    #[test]
    fn a_chunk_lists_its_seqs_as_ranges() {
        assert_ranges_round_trip(&[0], &[(0, 0)]);
        assert_ranges_round_trip(&[1, 2, 4096, 64, 65], &[(1, 2), (64, 65), (4096, 4096)]);
        assert_ranges_round_trip(&[4097, 8192], &[(4097, 4097), (8192, 8192)]);
        let max_seq = i64::MAX.unsigned_abs() - 1;
        assert_ranges_round_trip(&[max_seq], &[(max_seq, max_seq)]);

        assert_eq!(SeqChunks::new_complete(1, 3).ranges(), [(1, 3 * 4096)]);
        assert_eq!(SeqChunks::new_complete(0, 1).ranges(), [(0, 4096)]);
    }

    #[test]
    fn a_row_uses_the_shorter_encoding() {
        for (count, bytes) in [(1, 4), (127, 508), (128, 512), (1000, 512)] {
            let ranges: Vec<_> = (1..=count).map(|range| (3 * range, 3 * range + 1)).collect();
            let seqs: Vec<_> = ranges.iter().flat_map(|&(first, last)| first..=last).collect();

            assert_ranges_round_trip(&seqs, &ranges);
            assert_eq!(SeqChunks::from_ranges(&ranges)[0].to_row().0.len(), bytes);
        }
    }

    #[test]
    fn a_long_range_has_three_rows() {
        let rows = SeqChunks::from_ranges(&[(2, 2), (7, (1 << 40) + 5)]);
        let rows: Vec<_> = rows.iter().map(SeqChunks::ranges).collect();
        assert_eq!(
            rows,
            [vec![(2, 2), (7, 4096)], vec![(4097, 1 << 40)], vec![((1 << 40) + 1, (1 << 40) + 5)]]
        );
    }

    #[test]
    fn a_row_with_a_flipped_bit_is_corrupt() {
        let (mut bits, checksum) = SeqChunks::empty(7).to_row();
        assert_eq!(SeqChunks::from_row(7, 8, &bits, checksum), None);

        bits[9] ^= 4;
        assert_eq!(SeqChunks::from_row(7, 7, &bits, checksum), None);

        let (bits, checksum) = SeqChunks::new_complete(1, 7).to_row();
        assert_eq!(SeqChunks::from_row(1, 7 + 128, &bits, checksum), None);
    }
}
