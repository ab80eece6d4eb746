//! Tracks in-flight batches on a STOMP link from a proxy. A batch is in flight from its SEND until its RECEIPT, and the
//! sender resends it if the link fails.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The maximum time a sender needs to process a receipt. If it is killed sooner, it may also resend confirmed batches.
pub const MAX_RECEIPT_PROCESSING_TIME: Duration = Duration::from_secs(2);

/// Totals for a set of batches.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct InFlightTotals {
    /// SENDs.
    pub batches: u64,
    /// Lines in them.
    pub lines: u64,
    /// Bytes of their bodies.
    pub bytes: u64,
}

impl InFlightTotals {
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
pub struct EndedSessionTotals {
    /// Batches without a receipt.
    pub unconfirmed: InFlightTotals,
    /// Batches whose receipt came so late that a killed sender may not have acted on it
    /// ([`MAX_RECEIPT_PROCESSING_TIME`]).
    pub recently_confirmed: InFlightTotals,
}

/// The record of all sessions of one link.
#[derive(Debug, Default)]
pub struct InFlightMonitor(Mutex<InFlightHistory>);

#[derive(Debug, Default)]
struct InFlightHistory {
    ended_sessions: Vec<EndedSessionTotals>,
    peak: InFlightTotals,
}

impl InFlightMonitor {
    /// The sessions that have ended, in this order.
    pub fn ended_sessions(&self) -> Vec<EndedSessionTotals> {
        self.lock_history().ended_sessions.clone()
    }

    /// The peak unacknowledged totals. Each field's maximum is tracked independently.
    pub fn peak(&self) -> InFlightTotals {
        self.lock_history().peak
    }

    fn lock_history(&self) -> MutexGuard<'_, InFlightHistory> {
        self.0.lock().expect("no code panics while it holds the lock")
    }
}

/// One session of a link.
#[derive(Debug, Default)]
pub(crate) struct TrackedStompSession {
    /// Frames forwarded to the upstream.
    to_upstream: StompFrameSplitter,
    /// Frames read from the upstream.
    from_upstream: StompFrameSplitter,
    /// Frames forwarded to the sender.
    to_sender: StompFrameSplitter,
    /// The SENDs whose sender has not received a RECEIPT, by their `receipt` header.
    unconfirmed_at_sender: HashMap<String, InFlightTotals>,
    /// The SENDs for which the upstream has not sent a RECEIPT.
    unconfirmed_at_upstream: HashMap<String, InFlightTotals>,
    /// The SENDs whose RECEIPT was recently forwarded, oldest first.
    recent_receipts: VecDeque<(Instant, InFlightTotals)>,
    /// When a frame was last forwarded, in either direction.
    last_frame_at: Option<Instant>,
}

impl TrackedStompSession {
    /// Records bytes forwarded to the upstream.
    pub(crate) fn on_forwarded_to_upstream(&mut self, bytes: &[u8], monitor: &InFlightMonitor) {
        for StompFrameSummary { head, body_lines, body_bytes } in self.to_upstream.feed(bytes) {
            self.last_frame_at = Some(Instant::now());
            let Some(receipt) = header(&head, "SEND", "receipt") else {
                continue;
            };

            let batch = InFlightTotals { batches: 1, lines: body_lines, bytes: body_bytes };
            self.unconfirmed_at_sender.insert(receipt.to_owned(), batch);
            self.unconfirmed_at_upstream.insert(receipt.to_owned(), batch);

            let in_flight = sum(self.unconfirmed_at_upstream.values());
            let mut totals = monitor.lock_history();
            totals.peak = totals.peak.max_per_field(in_flight);
        }
    }

    /// Records bytes that have come from the upstream. The sender may react to them before
    /// [`TrackedStompSession::on_forwarded_to_sender`] has recorded them.
    pub(crate) fn on_read_from_upstream(&mut self, bytes: &[u8]) {
        for StompFrameSummary { head, .. } in self.from_upstream.feed(bytes) {
            if let Some(id) = header(&head, "RECEIPT", "receipt-id") {
                self.unconfirmed_at_upstream.remove(id);
            }
        }
    }

    /// Records bytes forwarded to the sender.
    pub(crate) fn on_forwarded_to_sender(&mut self, bytes: &[u8]) {
        let now = Instant::now();
        for StompFrameSummary { head, .. } in self.to_sender.feed(bytes) {
            self.last_frame_at = Some(now);
            let Some(id) = header(&head, "RECEIPT", "receipt-id") else {
                continue;
            };
            if let Some(batch) = self.unconfirmed_at_sender.remove(id) {
                self.recent_receipts.push_back((now, batch));
            }
        }

        while self
            .recent_receipts
            .front()
            .is_some_and(|(receipt_at, _)| *receipt_at + MAX_RECEIPT_PROCESSING_TIME < now)
        {
            self.recent_receipts.pop_front();
        }
    }

    /// Records the end of the session.
    pub(crate) fn on_close(&self, monitor: &InFlightMonitor) {
        let late_batches = self
            .recent_receipts
            .iter()
            .filter(|(receipt_at, _)| self.is_late_receipt(*receipt_at))
            .map(|(_, batch)| batch);
        monitor.lock_history().ended_sessions.push(EndedSessionTotals {
            unconfirmed: sum(self.unconfirmed_at_sender.values()),
            recently_confirmed: sum(late_batches),
        });
    }

    /// Whether a receipt came so shortly before the last frame that the sender may not have processed it.
    fn is_late_receipt(&self, receipt_at: Instant) -> bool {
        self.last_frame_at
            .is_none_or(|last_frame_at| receipt_at + MAX_RECEIPT_PROCESSING_TIME >= last_frame_at)
    }
}

fn sum<'a>(batches: impl Iterator<Item = &'a InFlightTotals>) -> InFlightTotals {
    let mut total = InFlightTotals::default();
    for batch in batches {
        total.batches += batch.batches;
        total.lines += batch.lines;
        total.bytes += batch.bytes;
    }
    total
}

/// A complete frame.
#[derive(Debug, PartialEq, Eq)]
struct StompFrameSummary {
    /// Its command and headers, each ended by LF.
    head: String,
    body_lines: u64,
    body_bytes: u64,
}

/// The value of a header, if the frame has this `command`.
fn header<'a>(head: &'a str, command: &str, name: &str) -> Option<&'a str> {
    let headers = head.strip_prefix(command)?.strip_prefix('\n')?;
    headers
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

fn numeric_header(head: &str, command: &str, name: &str) -> Option<usize> {
    header(head, command, name)?.parse().ok()
}

/// Splits the bytes of one direction into frames.
#[derive(Debug, Default)]
struct StompFrameSplitter(Vec<u8>);

impl StompFrameSplitter {
    /// Adds `bytes` and returns the frames that are complete now.
    fn feed(&mut self, bytes: &[u8]) -> Vec<StompFrameSummary> {
        self.0.extend_from_slice(bytes);

        let mut frames = Vec::new();
        let mut offset = 0;
        while let Some((frame, length)) = parse_first_frame(&self.0[offset..]) {
            frames.push(frame);
            offset += length;
        }

        self.0.drain(..offset);
        frames
    }
}

/// The first frame, and where it ends.
fn parse_first_frame(bytes: &[u8]) -> Option<(StompFrameSummary, usize)> {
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
        None => body
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
            .count(),
    };

    let frame = StompFrameSummary {
        head,
        body_lines: body_lines as u64,
        body_bytes: body.len() as u64,
    };
    Some((frame, body_end + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send_frame(receipt: u32, body: &str) -> String {
        format!("SEND\nreceipt:{receipt}\ncontent-length:{}\n\n{body}\0", body.len())
    }

    fn totals(batches: u64, lines: u64, bytes: u64) -> InFlightTotals {
        InFlightTotals { batches, lines, bytes }
    }

    #[test]
    fn a_frame_counts_once_it_has_passed_completely() {
        let monitor = InFlightMonitor::default();
        let mut session = TrackedStompSession::default();
        let wire = format!(
            "CONNECT\nhost:/\n\n\0\n\n{}{}",
            send_frame(1, "a 1 1\nb 2 2"),
            send_frame(2, "c 3 3\0\n")
        );

        for byte in wire.as_bytes() {
            session.on_forwarded_to_upstream(&[*byte], &monitor);
        }
        session.on_forwarded_to_upstream(&send_frame(3, "half of it").as_bytes()[..40], &monitor);
        assert_eq!(monitor.peak(), totals(2, 3, 18));

        session.on_forwarded_to_sender(b"CONNECTED\nversion:1.2\n\n\0\n");
        session.on_close(&monitor);
        assert_eq!(
            monitor.ended_sessions(),
            [EndedSessionTotals {
                unconfirmed: totals(2, 3, 18),
                recently_confirmed: InFlightTotals::default()
            }]
        );
    }

    #[test]
    fn a_receipt_shrinks_the_window_when_sent_and_the_load_when_received() {
        let monitor = InFlightMonitor::default();
        let mut session = TrackedStompSession::default();
        let receipt = b"RECEIPT\nreceipt-id:1\n\n\0";

        session.on_forwarded_to_upstream(send_frame(1, "a 1 1").as_bytes(), &monitor);
        session.on_read_from_upstream(receipt);
        session.on_forwarded_to_upstream(send_frame(2, "b 2 2").as_bytes(), &monitor);
        assert_eq!(monitor.peak(), totals(1, 1, 5));

        // End the session before the receipt is forwarded, just after it, and long after it.
        session.on_close(&monitor);
        session.on_forwarded_to_sender(receipt);
        session.on_close(&monitor);
        session.last_frame_at = Some(Instant::now() + MAX_RECEIPT_PROCESSING_TIME * 2);
        session.on_close(&monitor);

        let late = InFlightTotals::default();
        let expected = [
            EndedSessionTotals { unconfirmed: totals(2, 2, 10), recently_confirmed: late },
            EndedSessionTotals {
                unconfirmed: totals(1, 1, 5),
                recently_confirmed: totals(1, 1, 5),
            },
            EndedSessionTotals { unconfirmed: totals(1, 1, 5), recently_confirmed: late },
        ];
        assert_eq!(monitor.ended_sessions(), expected);
    }
}
