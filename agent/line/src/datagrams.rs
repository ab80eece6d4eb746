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
use tokio::time::Instant;

use super::{Checked, LINE_BYTES_MAX, Reason, check, is_whole};

/// How long a last line without LF is buffered.
const WAIT: Duration = Duration::from_millis(200);
/// The maximum number of sockets in each list.
const SOCKETS_MAX: usize = 256;
/// Programs that split their input send blocks that are a multiple of this size.
const BLOCK_BYTES: usize = 1024;

/// The unterminated last lines of recent datagrams.
#[derive(Debug, Default)]
pub struct Datagrams {
    /// Oldest first.
    waiting: VecDeque<Tail>,
    /// Sockets whose next datagram starts mid-line, no matter when it arrives.
    cut: VecDeque<SocketAddr>,
}

/// A last line without LF.
#[derive(Debug)]
struct Tail {
    from: SocketAddr,
    line: Vec<u8>,
    /// Whether an LF preceded the line in its datagram.
    follows_lf: bool,
    came_seconds: i64,
    due: Instant,
}

impl Datagrams {
    /// Checks the lines in a datagram, and any buffered line from the same socket.
    pub fn check(&mut self, datagram: &[u8], from: SocketAddr, now_seconds: i64, into: &mut Checked) {
        let (head, behind) = datagram.split_at(memchr(b'\n', datagram).unwrap_or(datagram.len()));
        let rest = if self.refuse_half(head, !behind.is_empty(), from, into) { behind } else { datagram };
        let (lines, last) = rest.split_at(memrchr(b'\n', rest).map_or(0, |lf| lf + 1));
        check(lines, now_seconds, into);
        if is_whole(last) || last.len() > LINE_BYTES_MAX {
            check(last, now_seconds, into);
        } else if datagram.len().is_multiple_of(BLOCK_BYTES) {
            into.refuse_text(Reason::Unfinished, last);
            self.note_cut(from);
        } else {
            let (line, due) = (last.to_vec(), Instant::now() + WAIT);
            self.waiting.push_back(Tail {
                from,
                line,
                follows_lf: !lines.is_empty(),
                came_seconds: now_seconds,
                due,
            });
        }
    }

    /// Rejects the `head` of a datagram if it is the second half of a line. Returns whether it did.
    fn refuse_half(&mut self, head: &[u8], has_lf: bool, from: SocketAddr, into: &mut Checked) -> bool {
        if let Some(place) = self.cut.iter().position(|cut| *cut == from) {
            self.cut.remove(place);
            if !head.trim_ascii().is_empty() {
                into.refuse_text(Reason::Unfinished, head);
            }
            return true;
        }
        let place = self.waiting.iter().position(|tail| tail.from == from);
        let Some(tail) = place.and_then(|place| self.waiting.remove(place)) else { return false };
        let (joined, mut tried) = ([&tail.line, head].concat(), Checked::default());
        check(&joined, tail.came_seconds, &mut tried);
        // A sender that never uses LF sends one line per datagram.
        let are_halves =
            (tail.follows_lf || has_lf) && !head.trim_ascii().is_empty() && tried.refused.is_empty();
        if are_halves {
            into.refuse_text(Reason::Unfinished, &joined);
        } else {
            check(&tail.line, tail.came_seconds, into);
        }
        are_halves
    }

    fn note_cut(&mut self, from: SocketAddr) {
        self.cut.truncate(SOCKETS_MAX - 1);
        self.cut.push_front(from);
    }

    /// Returns when the oldest buffered line times out.
    pub fn due(&self) -> Option<Instant> {
        self.waiting.front().map(|tail| tail.due)
    }

    /// Whether the oldest line must be processed before another can be buffered.
    pub fn is_full(&self) -> bool {
        self.waiting.len() >= SOCKETS_MAX
    }

    /// Checks the oldest line as if it were complete, and returns its sender.
    pub fn check_oldest(&mut self, into: &mut Checked) -> Option<SocketAddr> {
        let tail = self.waiting.pop_front()?;
        // The remainder of a split name would otherwise be accepted as a valid name.
        if tail.follows_lf && !tail.line.iter().any(u8::is_ascii_whitespace) {
            self.note_cut(tail.from);
        }
        check(&tail.line, tail.came_seconds, into);
        Some(tail.from)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns the stored and the rejected lines when one socket sends these datagrams.
    fn read<'a>(sent: impl IntoIterator<Item = &'a [u8]>) -> (String, Vec<String>) {
        let (mut datagrams, mut checked) = (Datagrams::default(), Checked::default());
        for datagram in sent {
            datagrams.check(datagram, ([192, 0, 2, 1], 4000).into(), 1_700_000_009, &mut checked);
        }
        while datagrams.check_oldest(&mut checked).is_some() {}
        let refused = checked.refused.iter().map(|it| String::from_utf8_lossy(&it.line).into_owned());
        (String::from_utf8_lossy(&checked.lines).into_owned(), refused.collect())
    }

    #[test]
    fn no_split_creates_a_corrupt_metric() {
        let text = "a 1 1700000000\nweb.requests 12345 1700000000\nz 9 1700000000\n";
        for at in 0..=text.len() {
            let (first, second) = text.as_bytes().split_at(at);
            let (stored, refused) = read([first, second]);
            let mut all: Vec<&str> = stored.lines().chain(refused.iter().map(String::as_str)).collect();
            all.sort_unstable();
            assert_eq!(all, text.lines().collect::<Vec<_>>(), "cut at {at}");
        }
    }

    #[test]
    fn senders_may_leave_out_the_last_lf() {
        let (stored, refused) =
            read(["a 1", "bad", "b 2", "c 3\nd 4", "e 5\n", "f 6", "\n"].map(str::as_bytes));
        let expected = ["a 1", "b 2", "c 3", "d 4", "e 5", "f 6"].map(|line| format!("{line} 1700000009\n"));
        assert_eq!((stored, refused), (expected.concat(), vec!["bad".to_owned()]));
    }

    #[test]
    fn the_rest_of_a_name_is_rejected_however_late_it_comes() {
        let (mut datagrams, mut checked) = (Datagrams::default(), Checked::default());
        for datagram in ["a 1\nservers.we", "b1.load 34\n"] {
            datagrams.check(datagram.as_bytes(), ([192, 0, 2, 1], 4000).into(), 1_700_000_000, &mut checked);
            datagrams.check_oldest(&mut checked);
        }
        assert_eq!((checked.count(), checked.refused_count()), (1, 2));
    }

    proptest! {
        /// `nc` sends blocks, and the kernel may drop some after a split line.
        #[test]
        fn blocks_of_a_file_create_no_corrupt_metric(
            lines in vec("[a-z]{1,9}\\.[a-z]{1,20} [0-9]{1,9} 17000000[0-9]{2}", 0..300),
            lost in 1..9usize,
        ) {
            let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
            let mut blocks: Vec<&[u8]> = text.as_bytes().chunks(BLOCK_BYTES).collect();
            let is_cut = |block: &[u8]| !is_whole(block.rsplit(|byte| *byte == b'\n').next().unwrap());
            if lost < blocks.len() && is_cut(blocks[lost - 1]) {
                blocks.remove(lost);
            }
            let (stored, _) = read(blocks);
            prop_assert!(stored.lines().all(|line| lines.iter().any(|sent| sent == line)), "{}", stored);
            prop_assert!(stored.lines().count() + 70 >= lines.len());
        }

        #[test]
        fn any_datagrams_give_lines_that_pass_again(sent in vec("[a1 .\n\r\u{feff}]{0,12}|\\PC{0,9}", 0..9)) {
            let (stored, _) = read(sent.iter().map(String::as_bytes));
            prop_assert_eq!(read([stored.as_bytes()]), (stored.clone(), Vec::new()));
        }
    }
}
