//! Splits received bytes into complete lines, and buffers the trailing partial line. Does no I/O.

use memchr::{memchr, memrchr};

use crate::{Checked, LINE_BYTES_MAX, Reason};

/// A partial line whose LF has not arrived yet. Never exceeds the line length limit.
#[derive(Debug, Default)]
pub struct Unfinished {
    line: Vec<u8>,
    /// The line was rejected as too long, so all bytes up to its LF are being skipped.
    skipping: bool,
}

impl Unfinished {
    /// Moves the partial line into `read`, ahead of the bytes that are read next.
    pub fn continue_in(&mut self, read: &mut Vec<u8>) {
        read.extend_from_slice(&std::mem::take(&mut self.line));
    }

    /// Checks the complete lines in `read`, and buffers the rest. `read` must start with the bytes from
    /// [`Self::continue_in`].
    pub fn check(&mut self, read: &[u8], now_seconds: i64, into: &mut Checked) {
        let mut read = read;
        if self.skipping {
            let Some(lf) = memchr(b'\n', read) else { return };
            read = &read[lf + 1..];
            self.skipping = false;
        }
        let (lines, rest) = read.split_at(memrchr(b'\n', read).map_or(0, |lf| lf + 1));
        crate::check(lines, now_seconds, into);
        if rest.len() > LINE_BYTES_MAX {
            into.refuse_text(Reason::TooLong, rest);
            self.skipping = true;
        } else {
            // Allocate the exact size: there may be thousands of connections, and most have no partial line.
            self.line = rest.to_vec();
        }
    }

    /// Ends the stream, and returns its last line if that line has no LF.
    pub fn finish(&mut self) -> Vec<u8> {
        self.skipping = false;
        std::mem::take(&mut self.line)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_700_000_000;

    /// Reads `stream` in pieces of the sizes in `cuts`, then the rest, then the end.
    fn read_in_pieces(stream: &[u8], cuts: &[usize]) -> Checked {
        let (mut unfinished, mut checked, mut stream) = (Unfinished::default(), Checked::default(), stream);
        for cut in cuts.iter().copied().chain([usize::MAX]) {
            let (piece, rest) = stream.split_at(cut.min(stream.len()));
            let mut read = Vec::new();
            unfinished.continue_in(&mut read);
            read.extend_from_slice(piece);
            unfinished.check(&read, NOW, &mut checked);
            assert!(unfinished.line.len() <= LINE_BYTES_MAX);
            stream = rest;
        }
        crate::check(&unfinished.finish(), NOW, &mut checked);
        checked
    }

    fn assert_same(stream: &[u8], cuts: &[usize]) {
        let mut whole = Checked::default();
        crate::check(stream, NOW, &mut whole);
        let pieces = read_in_pieces(stream, cuts);
        assert_eq!(pieces.lines, whole.lines);
        assert_eq!((pieces.count(), pieces.timestamps), (whole.count(), whole.timestamps));
        assert_eq!(pieces.refused, whole.refused);
    }

    #[test]
    fn a_stream_may_be_split_at_every_byte() {
        let stream = b"a 1 1700000001\nb 2\r\n\nbad\n\xff 1 1700000001\nlast 3 1700000003";
        for at in 0..=stream.len() {
            assert_same(stream, &[at]);
        }
        assert_same(stream, &[1; 40]);
    }

    #[test]
    fn a_line_that_is_too_long_is_rejected_once_and_not_buffered() {
        for bytes in [LINE_BYTES_MAX, LINE_BYTES_MAX + 1, 3 * LINE_BYTES_MAX, 100_000] {
            for rest in ["", "\n", "\na 1 1700000001\n", "\na 1 1700000001"] {
                let stream = format!("a 1 1700000001\n{}{rest}", "x".repeat(bytes));
                assert_same(stream.as_bytes(), &[10_000; 12]);
                assert_same(stream.as_bytes(), &[6, LINE_BYTES_MAX, 1, 1]);
            }
        }
    }

    proptest! {
        #[test]
        fn any_split_of_a_stream_gives_the_same_lines(
            lines in vec(prop_oneof!["[ab]{1,3} [0-9]{1,3} 1[0-9]{8,9}", "\\PC{0,9}", "x{4000,9000}"], 0..8),
            ends in vec(prop_oneof![Just("\n"), Just("\r\n")], 8),
            last_lf in any::<bool>(),
            cuts in vec(0..6000usize, 0..20),
        ) {
            let mut stream: Vec<u8> = lines.iter().zip(ends).map(|(line, end)| format!("{line}{end}")).collect::<String>().into();
            if !last_lf {
                stream.pop();
            }
            assert_same(&stream, &cuts);
        }
    }
}
