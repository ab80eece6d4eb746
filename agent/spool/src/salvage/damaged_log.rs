//! Detects corruption in the write-ahead log (WAL) left by a killed agent. SQLite silently treats the first corrupt
//! frame as the end of the WAL. See "WAL File Format" in SQLite's file format.
//!
//! A power failure may tear the last transaction, for which no receipt was sent. Any transaction that is followed by
//! another one was fsynced.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use crate::sqlite::with_suffix;

const HEAD_BYTES: usize = 32;
const FRAME_HEAD_BYTES: usize = 24;
const FRAME_BYTES: usize = FRAME_HEAD_BYTES + 4096;

/// Whether SQLite will ignore fsynced commits in the WAL of `database`. Call this before SQLite writes to the file.
pub(crate) fn hides_commits(database: &Path) -> bool {
    let (mut head, mut frame) = ([0; HEAD_BYTES], [0; FRAME_BYTES]);
    let Ok(mut log) = File::open(with_suffix(database, "-wal")) else { return false };
    if log.read_exact(&mut head).is_err() {
        return false;
    }
    let mut before = pair(&head[24..]);
    // Frames with another salt are left over from an earlier pass over the file.
    let salt = (checksum([0, 0], &head[..24]) == before && before != [0, 0]).then(|| pair(&head[16..]));
    let (mut is_cut, mut follows_hidden_commit) = (salt.is_none(), false);
    while log.read_exact(&mut frame).is_ok() {
        let ([page, pages_after_commit], stored) = (pair(&frame), pair(&frame[16..]));
        let is_sound = page != 0
            && salt.is_none_or(|salt| salt == pair(&frame[8..]))
            && checksum(checksum(before, &frame[..8]), &frame[FRAME_HEAD_BYTES..]) == stored;
        if is_sound && follows_hidden_commit {
            return true;
        }
        is_cut |= !is_sound;
        follows_hidden_commit = is_cut && is_sound && pages_after_commit != 0;
        before = stored;
    }
    false
}

/// The first two big-endian words of `bytes`.
fn pair(bytes: &[u8]) -> [u32; 2] {
    let words = bytes.as_chunks().0;
    [words[0], words[1]].map(u32::from_be_bytes)
}

/// Continues a checksum. SQLite adds the words in native byte order.
fn checksum(start: [u32; 2], bytes: &[u8]) -> [u32; 2] {
    bytes.as_chunks::<4>().0.as_chunks::<2>().0.iter().fold(start, |[first, second], words| {
        let [one, other] = words.map(u32::from_ne_bytes);
        let first = first.wrapping_add(one).wrapping_add(second);
        [first, second.wrapping_add(other).wrapping_add(first)]
    })
}
