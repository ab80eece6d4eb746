//! Detects lines that are split across two UDP datagrams. Does no I/O.
//!
//! Many senders omit the last LF in a datagram. Others, such as `cat FILE | nc -u`, split their input at arbitrary
//! offsets. A last line that may be truncated is therefore buffered briefly, until the next datagram from the same
//! socket. Both halves of a split line are rejected instead of being joined, because a datagram between them may have
//! been lost.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use memchr::{memchr, memrchr};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{MAX_LINE_BYTES, RejectionReason, ValidatedLines, is_complete_line, validate_lines};

/// How long a last line without LF is buffered.
const CONTINUATION_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum number of sockets in each list.
const MAX_SOCKETS: usize = 256;
/// Programs that split their input send blocks that are a multiple of this size.
const BLOCK_BYTES: usize = 1024;

/// The unterminated last lines of recent datagrams.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DatagramValidator {
    /// Oldest first.
    tails: VecDeque<DatagramTail>,
    /// Sockets whose next datagram starts mid-line, no matter when it arrives.
    mid_line_senders: VecDeque<SocketAddr>,
}

/// A last line without LF.
#[derive(Debug, Serialize, Deserialize)]
struct DatagramTail {
    sender: SocketAddr,
    line: Vec<u8>,
    /// Whether an LF preceded the line in its datagram.
    follows_lf: bool,
    received_at_seconds: i64,
    #[serde(skip, default = "continuation_deadline")]
    deadline: Instant,
}

fn continuation_deadline() -> Instant {
    Instant::now() + CONTINUATION_TIMEOUT
}

impl DatagramValidator {
    /// Validates the lines in a datagram, and any buffered line from the same socket.
    pub fn validate(
        &mut self,
        datagram: &[u8],
        sender: SocketAddr,
        now_seconds: i64,
        output: &mut ValidatedLines,
    ) {
        // The first line may continue the last line of the previous datagram.
        let head_end = memchr(b'\n', datagram).unwrap_or(datagram.len());
        let (head, after_head) = datagram.split_at(head_end);
        let has_lf = !after_head.is_empty();
        let is_head_rejected = self.reject_continuation_or_flush_tail(head, has_lf, sender, output);
        let rest = if is_head_rejected { after_head } else { datagram };

        let lines_end = memrchr(b'\n', rest).map_or(0, |lf| lf + 1);
        let (lines, last_line) = rest.split_at(lines_end);
        validate_lines(lines, now_seconds, output);

        // The last line may be continued in the next datagram.
        if is_complete_line(last_line) || last_line.len() > MAX_LINE_BYTES {
            validate_lines(last_line, now_seconds, output);
        } else if datagram.len().is_multiple_of(BLOCK_BYTES) {
            output.reject_and_redact(RejectionReason::Unfinished, last_line);
            self.expect_continuation(sender);
        } else {
            self.tails.push_back(DatagramTail {
                sender,
                line: last_line.to_vec(),
                follows_lf: !lines.is_empty(),
                received_at_seconds: now_seconds,
                deadline: continuation_deadline(),
            });
        }
    }

    /// Rejects the `head` of a datagram if it is the second half of a line. Returns whether it did.
    ///
    /// This also settles the buffered tail of `sender`: it is rejected together with a `head` that continues it, and is
    /// otherwise validated as a line of its own.
    fn reject_continuation_or_flush_tail(
        &mut self,
        head: &[u8],
        has_lf: bool,
        sender: SocketAddr,
        output: &mut ValidatedLines,
    ) -> bool {
        if let Some(index) = self.mid_line_senders.iter().position(|socket| *socket == sender) {
            self.mid_line_senders.remove(index);
            if !head.trim_ascii().is_empty() {
                output.reject_and_redact(RejectionReason::Unfinished, head);
            }
            return true;
        }

        let Some(tail) = self.remove_tail(sender) else {
            return false;
        };

        // Two halves form a valid line when they are joined, whereas two separate lines rarely do.
        let joined_line = [&tail.line, head].concat();
        let mut trial_output = ValidatedLines::default();
        validate_lines(&joined_line, tail.received_at_seconds, &mut trial_output);

        // A sender that never uses LF sends one line per datagram.
        let uses_lf = tail.follows_lf || has_lf;
        let is_split = uses_lf && !head.trim_ascii().is_empty() && trial_output.rejected.is_empty();
        if is_split {
            output.reject_and_redact(RejectionReason::Unfinished, &joined_line);
        } else {
            validate_lines(&tail.line, tail.received_at_seconds, output);
        }
        is_split
    }

    fn remove_tail(&mut self, sender: SocketAddr) -> Option<DatagramTail> {
        let index = self.tails.iter().position(|tail| tail.sender == sender)?;
        self.tails.remove(index)
    }

    fn expect_continuation(&mut self, sender: SocketAddr) {
        self.mid_line_senders.truncate(MAX_SOCKETS - 1);
        self.mid_line_senders.push_front(sender);
    }

    /// Returns when the oldest buffered line times out.
    pub fn partial_line_deadline(&self) -> Option<Instant> {
        self.tails.front().map(|tail| tail.deadline)
    }

    /// Whether the oldest line must be processed before another can be buffered.
    pub fn is_at_partial_line_limit(&self) -> bool {
        self.tails.len() >= MAX_SOCKETS
    }

    /// Validates the oldest line as if it were complete, and returns its sender.
    pub fn flush_oldest_tail(&mut self, output: &mut ValidatedLines) -> Option<SocketAddr> {
        let tail = self.tails.pop_front()?;

        // The remainder of a split name would otherwise be accepted as a valid name.
        let is_split_name = tail.follows_lf && !tail.line.iter().any(u8::is_ascii_whitespace);
        if is_split_name {
            self.expect_continuation(tail.sender);
        }

        validate_lines(&tail.line, tail.received_at_seconds, output);
        Some(tail.sender)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns the stored and the rejected lines when one socket sends these datagrams.
    fn validate_datagrams<'a>(datagrams: impl IntoIterator<Item = &'a [u8]>) -> (String, Vec<String>) {
        let mut validator = DatagramValidator::default();
        let mut output = ValidatedLines::default();

        for datagram in datagrams {
            validator.validate(datagram, ([192, 0, 2, 1], 4000).into(), 1_700_000_009, &mut output);
        }
        while validator.flush_oldest_tail(&mut output).is_some() {}

        let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let rejected_lines = output
            .rejected
            .iter()
            .map(|rejection| to_text(&rejection.line))
            .collect();
        (to_text(&output.text), rejected_lines)
    }

    #[test]
    fn no_split_creates_a_corrupt_metric() {
        let text = "a 1 1700000000\nweb.requests 12345 1700000000\nz 9 1700000000\n";
        for offset in 0..=text.len() {
            let (first, second) = text.as_bytes().split_at(offset);
            let (stored_text, rejected_lines) = validate_datagrams([first, second]);

            let mut all_lines: Vec<&str> = stored_text
                .lines()
                .chain(rejected_lines.iter().map(String::as_str))
                .collect();
            all_lines.sort_unstable();
            assert_eq!(all_lines, text.lines().collect::<Vec<_>>(), "cut at {offset}");
        }
    }

    #[test]
    fn senders_may_leave_out_the_last_lf() {
        let (stored_text, rejected_lines) =
            validate_datagrams(["a 1", "bad", "b 2", "c 3\nd 4", "e 5\n", "f 6", "\n"].map(str::as_bytes));

        let expected = ["a 1", "b 2", "c 3", "d 4", "e 5", "f 6"].map(|line| format!("{line} 1700000009\n"));
        assert_eq!((stored_text, rejected_lines), (expected.concat(), vec!["bad".to_owned()]));
    }

    #[test]
    fn the_rest_of_a_name_is_rejected_however_late_it_comes() {
        let mut validator = DatagramValidator::default();
        let mut output = ValidatedLines::default();

        for datagram in ["a 1\nservers.we", "b1.load 34\n"] {
            validator.validate(
                datagram.as_bytes(),
                ([192, 0, 2, 1], 4000).into(),
                1_700_000_000,
                &mut output,
            );
            validator.flush_oldest_tail(&mut output);
        }

        assert_eq!(output.valid_count(), 1);
        assert_eq!(output.rejected_count(), 2);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

        /// `nc` sends blocks, and the kernel may drop some after a split line.
        #[test]
        fn blocks_of_a_file_create_no_corrupt_metric(
            lines in vec("[a-z]{1,9}\\.[a-z]{1,20} [0-9]{1,9} 17000000[0-9]{2}", 0..300),
            lost_index in 1..9usize,
        ) {
            let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
            let mut blocks: Vec<&[u8]> = text.as_bytes().chunks(BLOCK_BYTES).collect();
            let ends_mid_line = |block: &[u8]| !is_complete_line(block.rsplit(|byte| *byte == b'\n').next().unwrap());
            if lost_index < blocks.len() && ends_mid_line(blocks[lost_index - 1]) {
                blocks.remove(lost_index);
            }

            let (stored_text, _) = validate_datagrams(blocks);

            prop_assert!(stored_text.lines().all(|line| lines.iter().any(|sent_line| sent_line == line)), "{}", stored_text);
            prop_assert!(stored_text.lines().count() + 70 >= lines.len());
        }

        #[test]
        fn any_datagrams_give_lines_that_pass_again(sent in vec("[a1 .\n\r\u{feff}]{0,12}|\\PC{0,9}", 0..9)) {
            let (stored, _) = validate_datagrams(sent.iter().map(String::as_bytes));
            prop_assert_eq!(validate_datagrams([stored.as_bytes()]), (stored.clone(), Vec::new()));
        }
    }
}
