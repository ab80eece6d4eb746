//! Detects corruption in the write-ahead log (WAL) left by a killed agent. SQLite silently treats the first corrupt
//! frame as the end of the WAL. See "WAL File Format" in SQLite's file format.
//!
//! A corrupt frame alone does not prove a loss: a power failure may tear the last transaction, for which no receipt was
//! sent. But a transaction is fsynced before the next one starts. This module therefore looks past the corruption for a
//! valid commit frame that is directly followed by another valid frame.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use crate::sqlite::{PAGE_LEN, with_suffix};

const WAL_HEADER_BYTES: usize = 32;
const HEADER_SALT_OFFSET: usize = 16;
const HEADER_CHECKSUM_OFFSET: usize = 24;

const FRAME_HEADER_BYTES: usize = 24;
const FRAME_SALT_OFFSET: usize = 8;
const FRAME_CHECKSUM_OFFSET: usize = 16;
const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_LEN;

/// Whether SQLite will ignore fsynced commits in the WAL of `database`. Call this before SQLite writes to the file.
pub(crate) fn has_commits_after_corruption(database: &Path) -> bool {
    let Ok(mut wal) = File::open(with_suffix(database, "-wal")) else {
        return false;
    };
    let mut header = [0; WAL_HEADER_BYTES];
    if wal.read_exact(&mut header).is_err() {
        return false;
    }
    let salt = verified_salt(&header);

    let mut previous_checksum = read_u32_pair(&header[HEADER_CHECKSUM_OFFSET..]);
    let mut is_past_corruption = salt.is_none();
    let mut follows_hidden_commit = false;
    let mut frame = [0; FRAME_BYTES];
    while wal.read_exact(&mut frame).is_ok() {
        if is_valid_frame(&frame, salt, previous_checksum) {
            if follows_hidden_commit {
                return true;
            }
            let [_page_number, pages_after_commit] = read_u32_pair(&frame);
            let is_commit = pages_after_commit != 0;
            follows_hidden_commit = is_past_corruption && is_commit;
        } else {
            is_past_corruption = true;
            follows_hidden_commit = false;
        }

        previous_checksum = read_u32_pair(&frame[FRAME_CHECKSUM_OFFSET..]);
    }
    false
}

/// The salt in a WAL header. `None` if the header is corrupt or zeroed.
fn verified_salt(header: &[u8; WAL_HEADER_BYTES]) -> Option<[u32; 2]> {
    let stored_checksum = read_u32_pair(&header[HEADER_CHECKSUM_OFFSET..]);
    if stored_checksum == [0, 0]
        || stored_checksum != update_checksum([0, 0], &header[..HEADER_CHECKSUM_OFFSET])
    {
        return None;
    }
    Some(read_u32_pair(&header[HEADER_SALT_OFFSET..]))
}

fn is_valid_frame(frame: &[u8; FRAME_BYTES], salt: Option<[u32; 2]>, previous_checksum: [u32; 2]) -> bool {
    let [page_number, _pages_after_commit] = read_u32_pair(frame);
    // Frames with another salt are left over from an earlier pass over the file.
    let is_stale = salt.is_some_and(|salt| salt != read_u32_pair(&frame[FRAME_SALT_OFFSET..]));
    if page_number == 0 || is_stale {
        return false;
    }

    let header_checksum = update_checksum(previous_checksum, &frame[..FRAME_SALT_OFFSET]);
    update_checksum(header_checksum, &frame[FRAME_HEADER_BYTES..])
        == read_u32_pair(&frame[FRAME_CHECKSUM_OFFSET..])
}

/// The first two big-endian words of `bytes`.
fn read_u32_pair(bytes: &[u8]) -> [u32; 2] {
    let (words, _) = bytes.as_chunks();
    [words[0], words[1]].map(u32::from_be_bytes)
}

/// Continues a checksum. SQLite adds the words in native byte order.
fn update_checksum(start: [u32; 2], bytes: &[u8]) -> [u32; 2] {
    let (words, _) = bytes.as_chunks::<4>();
    let (word_pairs, _) = words.as_chunks::<2>();

    let [mut first_sum, mut second_sum] = start;
    for &[first_word, second_word] in word_pairs {
        first_sum = first_sum
            .wrapping_add(u32::from_ne_bytes(first_word))
            .wrapping_add(second_sum);
        second_sum = second_sum
            .wrapping_add(u32::from_ne_bytes(second_word))
            .wrapping_add(first_sum);
    }
    [first_sum, second_sum]
}
