//! Tracks in-flight batches on a STOMP link from a proxy. A batch is in flight from its SEND until its RECEIPT, and the
//! sender resends it if the link fails.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The maximum time a sender needs to process a receipt. If it is killed sooner, it may also resend confirmed batches.
pub const WORD_LIMIT: Duration = Duration::from_secs(2);

/// Totals for a set of batches.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// SENDs.
    pub batches: u64,
    /// Lines in them.
    pub lines: u64,
    /// Bytes of their bodies.
    pub bytes: u64,
}

/// The batches that the sender of a session may send again.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct EndedSession {
    /// Batches without a receipt.
    pub open: Load,
    /// Batches whose receipt came so late that a killed sender may not have acted on it ([`WORD_LIMIT`]).
    pub late: Load,
}

/// The record of all sessions of one link.
#[derive(Debug, Default)]
pub struct Flight(Mutex<Totals>);

#[derive(Debug, Default)]
struct Totals {
    ended: Vec<EndedSession>,
    widest: Load,
}

impl Flight {
    /// The sessions that have ended, in this order.
    pub fn ended(&self) -> Vec<EndedSession> {
        self.totals().ended.clone()
    }

    /// The peak unacknowledged totals. Each field's maximum is tracked independently.
    pub fn widest(&self) -> Load {
        self.totals().widest
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().expect("no code panics while it holds the lock")
    }
}

/// One session of a link.
#[derive(Debug, Default)]
pub(crate) struct Session {
    sent: Frames,
    said: Frames,
    heard: Frames,
    /// The SENDs whose sender has not received a RECEIPT, by their `receipt` header.
    open: HashMap<String, Load>,
    /// The SENDs for which the upstream has not sent a RECEIPT.
    unanswered: HashMap<String, Load>,
    receipted: VecDeque<(Instant, Load)>,
    moved_at: Option<Instant>,
}

impl Session {
    /// Records bytes that have gone to the upstream.
    pub(crate) fn went_up(&mut self, bytes: &[u8], flight: &Flight) {
        for Frame { head, body_lines, body_bytes } in self.sent.take(bytes) {
            self.moved_at = Some(Instant::now());
            if let Some(receipt) = header(&head, "SEND", "receipt") {
                let load = Load { batches: 1, lines: body_lines, bytes: body_bytes };
                self.open.insert(receipt.to_owned(), load);
                self.unanswered.insert(receipt.to_owned(), load);
                let now = sum(self.unanswered.values());
                let widest = &mut flight.totals().widest;
                *widest = Load {
                    batches: widest.batches.max(now.batches),
                    lines: widest.lines.max(now.lines),
                    bytes: widest.bytes.max(now.bytes),
                };
            }
        }
    }

    /// Records bytes that have come from the upstream. The sender may react to them before
    /// [`Session::went_down`] has recorded them.
    pub(crate) fn came_down(&mut self, bytes: &[u8]) {
        for Frame { head, .. } in self.said.take(bytes) {
            header(&head, "RECEIPT", "receipt-id").and_then(|id| self.unanswered.remove(id));
        }
    }

    /// Records bytes forwarded to the sender.
    pub(crate) fn went_down(&mut self, bytes: &[u8]) {
        let now = Instant::now();
        for Frame { head, .. } in self.heard.take(bytes) {
            self.moved_at = Some(now);
            let receipted = header(&head, "RECEIPT", "receipt-id").and_then(|id| self.open.remove(id));
            self.receipted.extend(receipted.map(|load| (now, load)));
        }
        while self.receipted.front().is_some_and(|(at, _)| *at + WORD_LIMIT < now) {
            self.receipted.pop_front();
        }
    }

    /// Records the end of the session.
    pub(crate) fn end(&self, flight: &Flight) {
        let is_late = |at: Instant| self.moved_at.is_none_or(|moved| at + WORD_LIMIT >= moved);
        let late = self.receipted.iter().filter(|(at, _)| is_late(*at)).map(|(_, load)| load);
        flight.totals().ended.push(EndedSession { open: sum(self.open.values()), late: sum(late) });
    }
}

fn sum<'a>(loads: impl Iterator<Item = &'a Load>) -> Load {
    loads.fold(Load::default(), |sum, load| Load {
        batches: sum.batches + load.batches,
        lines: sum.lines + load.lines,
        bytes: sum.bytes + load.bytes,
    })
}

/// A complete frame.
#[derive(Debug, PartialEq, Eq)]
struct Frame {
    /// Its command and headers, each ended by LF.
    head: String,
    body_lines: u64,
    body_bytes: u64,
}

/// The value of a header, if the frame has this `command`.
fn header<'a>(head: &'a str, command: &str, name: &str) -> Option<&'a str> {
    let headers = head.strip_prefix(command)?.strip_prefix('\n')?;
    headers.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Splits the bytes of one direction into frames.
#[derive(Debug, Default)]
struct Frames(Vec<u8>);

impl Frames {
    /// Adds `bytes` and returns the frames that are complete now.
    fn take(&mut self, bytes: &[u8]) -> Vec<Frame> {
        self.0.extend_from_slice(bytes);
        let mut frames = Vec::new();
        let mut used = 0;
        while let Some((frame, end)) = first(&self.0[used..]) {
            frames.push(frame);
            used += end;
        }
        self.0.drain(..used);
        frames
    }
}

/// The first frame, and where it ends.
fn first(bytes: &[u8]) -> Option<(Frame, usize)> {
    // Heartbeats may precede the frame.
    let begin = bytes.iter().position(|byte| !b"\r\n".contains(byte))?;
    let head_end = begin + bytes[begin..].windows(2).position(|pair| pair == b"\n\n")? + 1;
    let head = String::from_utf8_lossy(&bytes[begin..head_end]).into_owned();
    let body = head_end + 1;
    let command = head.lines().next()?;
    let number = |name| header(&head, command, name).and_then(|value| value.parse::<usize>().ok());
    let body_end = match number("content-length") {
        Some(length) => body + length,
        None => body + bytes[body..].iter().position(|byte| *byte == 0)?,
    };
    // The frame is complete once its NUL has arrived.
    let found = bytes.get(body..=body_end)?;
    let content = &found[..found.len() - 1];
    // The lines of a compressed body cannot be counted, but its header has their number.
    let lines = || content.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count();
    let body_lines = number("packetboat-count").unwrap_or_else(lines) as u64;
    let body_bytes = content.len() as u64;
    Some((Frame { head, body_lines, body_bytes }, body_end + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(receipt: u32, body: &str) -> String {
        format!("SEND\nreceipt:{receipt}\ncontent-length:{}\n\n{body}\0", body.len())
    }

    fn load(batches: u64, lines: u64, bytes: u64) -> Load {
        Load { batches, lines, bytes }
    }

    #[test]
    fn a_frame_counts_once_it_has_passed_completely() {
        let (flight, mut session) = (Flight::default(), Session::default());
        let wire = format!("CONNECT\nhost:/\n\n\0\n\n{}{}", send(1, "a 1 1\nb 2 2"), send(2, "c 3 3\0\n"));
        for byte in wire.as_bytes() {
            session.went_up(&[*byte], &flight);
        }
        session.went_up(&send(3, "half of it").as_bytes()[..40], &flight);
        assert_eq!(flight.widest(), load(2, 3, 18));
        session.went_down(b"CONNECTED\nversion:1.2\n\n\0\n");
        session.end(&flight);
        assert_eq!(flight.ended(), [EndedSession { open: load(2, 3, 18), late: Load::default() }]);
    }

    #[test]
    fn a_receipt_shrinks_the_window_when_sent_and_the_load_when_received() {
        let (flight, mut session) = (Flight::default(), Session::default());
        let receipt = b"RECEIPT\nreceipt-id:1\n\n\0";
        session.went_up(send(1, "a 1 1").as_bytes(), &flight);
        session.came_down(receipt);
        session.went_up(send(2, "b 2 2").as_bytes(), &flight);
        assert_eq!(flight.widest(), load(1, 1, 5));
        session.end(&flight);
        session.went_down(receipt);
        session.end(&flight);
        session.moved_at = Some(Instant::now() + WORD_LIMIT * 2);
        session.end(&flight);
        let late = Load::default();
        let expected = [
            EndedSession { open: load(2, 2, 10), late },
            EndedSession { open: load(1, 1, 5), late: load(1, 1, 5) },
            EndedSession { open: load(1, 1, 5), late },
        ];
        assert_eq!(flight.ended(), expected);
    }
}
