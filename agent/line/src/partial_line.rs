//! Splits received bytes into complete lines, and buffers the trailing partial line. Does no I/O.

use memchr::{memchr, memrchr};
use serde::{Deserialize, Serialize};

use crate::{MAX_LINE_BYTES, RejectionReason, ValidatedLines};

/// A partial line whose LF has not arrived yet. Never exceeds the line length limit.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PartialLine {
    line: Vec<u8>,
    /// The line was rejected as too long, so all bytes up to its LF are being skipped.
    is_skipping: bool,
}

impl PartialLine {
    /// Moves the partial line into `buffer`, ahead of the bytes that are read next.
    pub fn move_into(&mut self, buffer: &mut Vec<u8>) {
        buffer.extend_from_slice(&std::mem::take(&mut self.line));
    }

    /// Validates the complete lines in `input`, and buffers the rest. `input` must start with the bytes from
    /// [`Self::move_into`].
    pub fn validate_complete_lines(
        &mut self,
        mut input: &[u8],
        now_seconds: i64,
        output: &mut ValidatedLines,
    ) {
        if self.is_skipping {
            let Some(lf) = memchr(b'\n', input) else { return };
            input = &input[lf + 1..];
            self.is_skipping = false;
        }

        let lines_end = memrchr(b'\n', input).map_or(0, |lf| lf + 1);
        let (lines, rest) = input.split_at(lines_end);
        crate::validate_lines(lines, now_seconds, output);

        if rest.len() > MAX_LINE_BYTES {
            output.reject_and_redact(RejectionReason::TooLong, rest);
            self.is_skipping = true;
        } else {
            // Allocate the exact size: there may be thousands of connections, and most have no partial line.
            self.line = rest.to_vec();
        }
    }

    /// Ends the stream, and returns its last line if that line has no LF.
    pub fn take_unterminated_line(&mut self) -> Vec<u8> {
        self.is_skipping = false;
        std::mem::take(&mut self.line)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_700_000_000;

    /// Reads `stream` in chunks of the given sizes, then the rest, then the end.
    fn validate_in_chunks(mut stream: &[u8], chunk_sizes: &[usize]) -> ValidatedLines {
        let mut partial_line = PartialLine::default();
        let mut output = ValidatedLines::default();

        for size in chunk_sizes.iter().copied().chain([usize::MAX]) {
            let (chunk, rest) = stream.split_at(size.min(stream.len()));
            stream = rest;

            let mut buffer = Vec::new();
            partial_line.move_into(&mut buffer);
            buffer.extend_from_slice(chunk);
            partial_line.validate_complete_lines(&buffer, NOW, &mut output);
            assert!(partial_line.line.len() <= MAX_LINE_BYTES);
        }

        crate::validate_lines(&partial_line.take_unterminated_line(), NOW, &mut output);
        output
    }

    fn assert_chunking_has_no_effect(stream: &[u8], chunk_sizes: &[usize]) {
        let mut expected = ValidatedLines::default();
        crate::validate_lines(stream, NOW, &mut expected);

        let actual = validate_in_chunks(stream, chunk_sizes);

        assert_eq!(actual.text, expected.text);
        assert_eq!(actual.valid_count(), expected.valid_count());
        assert_eq!(actual.timestamps, expected.timestamps);
        assert_eq!(actual.rejected, expected.rejected);
    }

    #[test]
    fn a_stream_may_be_split_at_every_byte() {
        let stream = b"a 1 1700000001\nb 2\r\n\nbad\n\xff 1 1700000001\nlast 3 1700000003";
        for offset in 0..=stream.len() {
            assert_chunking_has_no_effect(stream, &[offset]);
        }
        assert_chunking_has_no_effect(stream, &[1; 40]);
    }

    #[test]
    fn a_line_that_is_too_long_is_rejected_once_and_not_buffered() {
        for bytes in [MAX_LINE_BYTES, MAX_LINE_BYTES + 1, 3 * MAX_LINE_BYTES, 100_000] {
            for rest in ["", "\n", "\na 1 1700000001\n", "\na 1 1700000001"] {
                let stream = format!("a 1 1700000001\n{}{rest}", "x".repeat(bytes));
                assert_chunking_has_no_effect(stream.as_bytes(), &[10_000; 12]);
                assert_chunking_has_no_effect(stream.as_bytes(), &[6, MAX_LINE_BYTES, 1, 1]);
            }
        }
    }

    proptest! {
        #[test]
        fn any_split_of_a_stream_gives_the_same_lines(
            lines in vec(prop_oneof!["[ab]{1,3} [0-9]{1,3} 1[0-9]{8,9}", "\\PC{0,9}", "x{4000,9000}"], 0..8),
            ends in vec(prop_oneof![Just("\n"), Just("\r\n")], 8),
            last_lf in any::<bool>(),
            chunk_sizes in vec(0..6000usize, 0..20),
        ) {
            let text: String = lines.iter().zip(ends).map(|(line, end)| format!("{line}{end}")).collect();
            let mut stream = text.into_bytes();
            if !last_lf {
                stream.pop();
            }

            assert_chunking_has_no_effect(&stream, &chunk_sizes);
        }
    }
}
