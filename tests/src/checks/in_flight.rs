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

impl Load {
    /// The larger value of each field.
    fn max_per_field(self, other: Self) -> Self {
        Self {
            batches: self.batches.max(other.batches),
            lines: self.lines.max(other.lines),
            bytes: self.bytes.max(other.bytes),
        }
    }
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
    /// Frames forwarded to the upstream.
    sent: Frames,
    /// Frames read from the upstream.
    said: Frames,
    /// Frames forwarded to the sender.
    heard: Frames,
    /// The SENDs whose sender has not received a RECEIPT, by their `receipt` header.
    open: HashMap<String, Load>,
    /// The SENDs for which the upstream has not sent a RECEIPT.
    unanswered: HashMap<String, Load>,
    /// The SENDs whose RECEIPT was recently forwarded, oldest first.
    receipted: VecDeque<(Instant, Load)>,
    /// When a frame was last forwarded, in either direction.
    moved_at: Option<Instant>,
}

impl Session {
    /// Records bytes forwarded to the upstream.
    pub(crate) fn went_up(&mut self, bytes: &[u8], monitor: &Flight) {
        for Frame { head, body_lines, body_bytes } in self.sent.take(bytes) {
            self.moved_at = Some(Instant::now());
            let Some(receipt) = header(&head, "SEND", "receipt") else { continue };

            let batch = Load { batches: 1, lines: body_lines, bytes: body_bytes };
            self.open.insert(receipt.to_owned(), batch);
            self.unanswered.insert(receipt.to_owned(), batch);

            let in_flight = sum(self.unanswered.values());
            let mut totals = monitor.totals();
            totals.widest = totals.widest.max_per_field(in_flight);
        }
    }

    /// Records bytes that have come from the upstream. The sender may react to them before
    /// [`Session::went_down`] has recorded them.
    pub(crate) fn came_down(&mut self, bytes: &[u8]) {
        for Frame { head, .. } in self.said.take(bytes) {
            if let Some(id) = header(&head, "RECEIPT", "receipt-id") {
                self.unanswered.remove(id);
            }
        }
    }

    /// Records bytes forwarded to the sender.
    pub(crate) fn went_down(&mut self, bytes: &[u8]) {
        let now = Instant::now();
        for Frame { head, .. } in self.heard.take(bytes) {
            self.moved_at = Some(now);
            let Some(id) = header(&head, "RECEIPT", "receipt-id") else { continue };
            if let Some(batch) = self.open.remove(id) {
                self.receipted.push_back((now, batch));
            }
        }

        while self.receipted.front().is_some_and(|(receipt_at, _)| *receipt_at + WORD_LIMIT < now) {
            self.receipted.pop_front();
        }
    }

    /// Records the end of the session.
    pub(crate) fn end(&self, monitor: &Flight) {
        let late_batches = self
            .receipted
            .iter()
            .filter(|(receipt_at, _)| self.is_late_receipt(*receipt_at))
            .map(|(_, batch)| batch);
        monitor.totals().ended.push(EndedSession { open: sum(self.open.values()), late: sum(late_batches) });
    }

    /// Whether a receipt came so shortly before the last frame that the sender may not have processed it.
    fn is_late_receipt(&self, receipt_at: Instant) -> bool {
        self.moved_at.is_none_or(|last_frame_at| receipt_at + WORD_LIMIT >= last_frame_at)
    }
}

fn sum<'a>(batches: impl Iterator<Item = &'a Load>) -> Load {
    let mut total = Load::default();
    for batch in batches {
        total.batches += batch.batches;
        total.lines += batch.lines;
        total.bytes += batch.bytes;
    }
    total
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

fn numeric_header(head: &str, command: &str, name: &str) -> Option<usize> {
    header(head, command, name)?.parse().ok()
}

/// Splits the bytes of one direction into frames.
#[derive(Debug, Default)]
struct Frames(Vec<u8>);

impl Frames {
    /// Adds `bytes` and returns the frames that are complete now.
    fn take(&mut self, bytes: &[u8]) -> Vec<Frame> {
        self.0.extend_from_slice(bytes);

        let mut frames = Vec::new();
        let mut offset = 0;
        while let Some((frame, length)) = first(&self.0[offset..]) {
            frames.push(frame);
            offset += length;
        }

        self.0.drain(..offset);
        frames
    }
}

/// The first frame, and where it ends.
fn first(bytes: &[u8]) -> Option<(Frame, usize)> {
    // Heartbeats may precede the frame.
    let head_start = bytes.iter().position(|byte| !b"\r\n".contains(byte))?;
    let head_end = head_start + bytes[head_start..].windows(2).position(|pair| pair == b"\n\n")? + 1;
    let head = String::from_utf8_lossy(&bytes[head_start..head_end]).into_owned();
    let command = head.lines().next()?;

    let body_start = head_end + 1;
    let body_end = match numeric_header(&head, command, "content-length") {
        Some(length) => body_start + length,
        None => body_start + bytes[body_start..].iter().position(|byte| *byte == 0)?,
    };

    // The frame is complete once its NUL has arrived.
    if body_end >= bytes.len() {
        return None;
    }
    let body = &bytes[body_start..body_end];

    // The lines of a compressed body cannot be counted, but its header has their number.
    let body_lines = match numeric_header(&head, command, "packetboat-count") {
        Some(count) => count,
        None => body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count(),
    };

    let frame = Frame { head, body_lines: body_lines as u64, body_bytes: body.len() as u64 };
    Some((frame, body_end + 1))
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
        let monitor = Flight::default();
        let mut session = Session::default();
        let wire = format!("CONNECT\nhost:/\n\n\0\n\n{}{}", send(1, "a 1 1\nb 2 2"), send(2, "c 3 3\0\n"));

        for byte in wire.as_bytes() {
            session.went_up(&[*byte], &monitor);
        }
        session.went_up(&send(3, "half of it").as_bytes()[..40], &monitor);
        assert_eq!(monitor.widest(), load(2, 3, 18));

        session.went_down(b"CONNECTED\nversion:1.2\n\n\0\n");
        session.end(&monitor);
        assert_eq!(monitor.ended(), [EndedSession { open: load(2, 3, 18), late: Load::default() }]);
    }

    #[test]
    fn a_receipt_shrinks_the_window_when_sent_and_the_load_when_received() {
        let monitor = Flight::default();
        let mut session = Session::default();
        let receipt = b"RECEIPT\nreceipt-id:1\n\n\0";

        session.went_up(send(1, "a 1 1").as_bytes(), &monitor);
        session.came_down(receipt);
        session.went_up(send(2, "b 2 2").as_bytes(), &monitor);
        assert_eq!(monitor.widest(), load(1, 1, 5));

        // End the session before the receipt is forwarded, just after it, and long after it.
        session.end(&monitor);
        session.went_down(receipt);
        session.end(&monitor);
        session.moved_at = Some(Instant::now() + WORD_LIMIT * 2);
        session.end(&monitor);

        let late = Load::default();
        let expected = [
            EndedSession { open: load(2, 2, 10), late },
            EndedSession { open: load(1, 1, 5), late: load(1, 1, 5) },
            EndedSession { open: load(1, 1, 5), late },
        ];
        assert_eq!(monitor.ended(), expected);
    }
}
