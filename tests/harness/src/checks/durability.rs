//! Verifies that every RECEIPT was sent only after its lines were durable. It analyses the system call trace of a
//! receiver that stores zstd bodies in SQLite's write-ahead log (WAL), and does no I/O itself.
//!
//! A SEND's lines are located by decompressing the bodies in each written WAL page. Their transaction completes at the
//! next commit frame (see SQLite's "WAL File Format"). A WAL sync must start after that frame, and finish before the
//! RECEIPT write starts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::Read as _;
use std::ops::Range;

use crate::checks::strace::TracedSyscall;

/// The system calls to trace.
pub const TRACED_SYSCALLS: &str = "pwrite64,write,writev,sendto,sendmsg,fsync,fdatasync";

const WAL_FILE: &str = "spool.db-wal";
const WAL_FILE_HEADER_BYTES: usize = 32;
const WAL_FRAME_HEADER_BYTES: usize = 24;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// A body is decompressed up to this size.
const MAX_BODY_BYTES: u64 = 1024 * 1024;

/// A violation, with the ID of the affected RECEIPT.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurabilityViolation {
    /// The receipt was never sent.
    NoReceipt(String),
    /// The receipt was sent before its lines were committed to the WAL.
    NotWritten(String),
    /// The receipt was sent before the WAL was synced. Only a sync that starts after the commit counts.
    NotSynced(String),
}

/// Checks each of `sends`, which maps a `receipt` to one of its lines, with the LF.
pub fn find_violations(
    calls: &[TracedSyscall],
    sends: &BTreeMap<String, String>,
) -> Vec<DurabilityViolation> {
    let commits = commit_positions(calls);
    let syncs = wal_sync_spans(calls);
    let receipts = receipt_positions(calls);

    let mut violations = Vec::new();
    for (id, line) in sends {
        let Some(&receipt_sent_at) = receipts.get(id) else {
            violations.push(DurabilityViolation::NoReceipt(id.clone()));
            continue;
        };

        let committed_at = match commits.get(line) {
            Some(&position) if position < receipt_sent_at => position,
            _ => {
                violations.push(DurabilityViolation::NotWritten(id.clone()));
                continue;
            }
        };

        let is_synced = syncs
            .iter()
            .any(|sync| sync.start > committed_at && sync.end < receipt_sent_at);
        if !is_synced {
            violations.push(DurabilityViolation::NotSynced(id.clone()));
        }
    }
    violations
}

/// For each line, the end of the write that completed its transaction.
fn commit_positions(calls: &[TracedSyscall]) -> HashMap<String, usize> {
    let mut commits = HashMap::new();
    let mut uncommitted_lines = HashSet::new();
    let mut is_commit = None;
    let mut has_page = false;

    for call in calls
        .iter()
        .filter(|call| call.name == "pwrite64" && call.target.ends_with(WAL_FILE))
    {
        // Skip writes that failed or never returned.
        let Some((end, 1..)) = call.exit else { continue };

        match call.bytes.len() {
            WAL_FILE_HEADER_BYTES => continue,
            // These bytes hold the size of the database after a commit. They are zero in other frames.
            WAL_FRAME_HEADER_BYTES => is_commit = Some(call.bytes[4..8] != [0; 4]),
            _ => {
                uncommitted_lines.extend(lines_in_page(&call.bytes));
                has_page = true;
            }
        }

        // SQLite writes a frame's header and its page in either order.
        if !has_page || is_commit.is_none() {
            continue;
        }
        has_page = false;
        if is_commit.take() == Some(true) {
            for line in uncommitted_lines.drain() {
                commits.entry(line).or_insert(end);
            }
        }
    }
    commits
}

/// The lines of every compressed body that lies completely in the page.
fn lines_in_page(page: &[u8]) -> Vec<String> {
    let mut lines = Vec::new();
    for start in memchr::memmem::find_iter(page, &ZSTD_MAGIC) {
        if let Some(body) = decompress(&page[start..]) {
            lines.extend(body.split_inclusive('\n').map(str::to_owned));
        }
    }
    lines
}

fn decompress(bytes: &[u8]) -> Option<String> {
    let mut body = String::new();
    let decoder = zstd::stream::read::Decoder::with_buffer(bytes).ok()?;
    decoder
        .single_frame()
        .take(MAX_BODY_BYTES)
        .read_to_string(&mut body)
        .ok()?;
    Some(body)
}

/// The trace positions at which each successful WAL sync started and ended.
fn wal_sync_spans(calls: &[TracedSyscall]) -> Vec<Range<usize>> {
    let mut syncs = Vec::new();
    for call in calls {
        let is_wal_sync =
            matches!(call.name.as_str(), "fsync" | "fdatasync") && call.target.ends_with(WAL_FILE);
        if is_wal_sync && let Some((end, 0)) = call.exit {
            syncs.push(call.entry_line..end);
        }
    }
    syncs
}

/// The trace position at which each RECEIPT write started.
fn receipt_positions(calls: &[TracedSyscall]) -> HashMap<String, usize> {
    let mut receipts = HashMap::new();
    for call in calls.iter().filter(|call| call.target.starts_with("socket:")) {
        let text = String::from_utf8_lossy(&call.bytes);
        for frame in text.split("RECEIPT\n").skip(1) {
            if let Some(id) = frame.lines().find_map(|line| line.strip_prefix("receipt-id:")) {
                receipts.entry(id.to_owned()).or_insert(call.entry_line);
            }
        }
    }
    receipts
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAL_PATH: &str = "/var/lib/spool.db-wal";

    /// The name, target and bytes of a system call.
    type TraceStep = (&'static str, &'static str, Vec<u8>);

    /// Builds a trace of sequential, non-overlapping calls.
    fn sequential_trace(steps: &[TraceStep]) -> Vec<TracedSyscall> {
        let mut calls = Vec::new();
        for (line, (name, target, bytes)) in steps.iter().enumerate() {
            let return_value = if name.contains("sync") { 0 } else { bytes.len() as i64 };
            calls.push(TracedSyscall {
                name: (*name).to_owned(),
                target: (*target).to_owned(),
                bytes: bytes.clone(),
                entry_line: line,
                exit: Some((line, return_value)),
            });
        }
        calls
    }

    fn header_write(is_commit: bool) -> TraceStep {
        let mut head = vec![7; WAL_FRAME_HEADER_BYTES];
        head[4..8].copy_from_slice(&u32::from(is_commit).to_be_bytes());
        ("pwrite64", WAL_PATH, head)
    }

    fn page_write(lines: &[&str]) -> TraceStep {
        let mut page = b"a page, and in it ".to_vec();
        for line in lines {
            page.extend(zstd::encode_all(line.as_bytes(), 1).unwrap());
            page.extend([0, 1, 2]);
        }
        ("pwrite64", WAL_PATH, page)
    }

    fn wal_sync() -> TraceStep {
        ("fdatasync", WAL_PATH, Vec::new())
    }

    fn receipt_write(ids: &[&str]) -> TraceStep {
        let frames: String = ids
            .iter()
            .map(|id| format!("RECEIPT\nreceipt-id:{id}\n\n\0\n"))
            .collect();
        ("sendto", "socket:[77]", frames.into_bytes())
    }

    #[track_caller]
    fn assert_violations(steps: &[TraceStep], expected: &[DurabilityViolation]) {
        let sends = [("1", "a 1 1\n"), ("2", "b 2 2\n")].map(|(id, line)| (id.to_owned(), line.to_owned()));
        assert_eq!(find_violations(&sequential_trace(steps), &sends.into()), expected);
    }

    #[test]
    fn a_group_that_is_synced_before_its_receipts_is_no_violation() {
        let two_bodies = page_write(&["a 1 1\n", "b 2 2\n"]);
        assert_violations(
            &[
                header_write(true),
                two_bodies.clone(),
                wal_sync(),
                receipt_write(&["1"]),
                receipt_write(&["2"]),
            ],
            &[],
        );

        let one_body = page_write(&["x 0 0\na 1 1\nb 2 2\n"]);
        assert_violations(
            &[
                header_write(false),
                one_body,
                header_write(true),
                page_write(&[]),
                wal_sync(),
                receipt_write(&["2", "1"]),
            ],
            &[],
        );
    }

    #[test]
    fn a_receipt_before_the_sync_is_found() {
        let two_bodies = page_write(&["a 1 1\n", "b 2 2\n"]);
        let expected = [DurabilityViolation::NotSynced("1".to_owned())];
        assert_violations(
            &[
                header_write(true),
                two_bodies.clone(),
                receipt_write(&["1"]),
                wal_sync(),
                receipt_write(&["2"]),
            ],
            &expected,
        );

        let both_unsynced = ["1", "2"].map(|id| DurabilityViolation::NotSynced(id.to_owned()));
        assert_violations(
            &[wal_sync(), header_write(true), two_bodies, receipt_write(&["1", "2"])],
            &both_unsynced,
        );
    }

    #[test]
    fn the_sync_of_an_earlier_group_does_not_count() {
        let steps = [
            header_write(true),
            page_write(&["a 1 1\n"]),
            wal_sync(),
            header_write(true),
            page_write(&["a 1 1\n", "b 2 2\n"]),
        ];
        let expected = [DurabilityViolation::NotSynced("2".to_owned())];

        assert_violations(&[&steps[..], &[receipt_write(&["1", "2"])]].concat(), &expected);
        assert_violations(
            &[&steps[..], &[receipt_write(&["1"]), wal_sync(), receipt_write(&["2"])]].concat(),
            &[],
        );
    }

    #[test]
    fn a_sync_within_a_transaction_does_not_count() {
        let steps = [
            header_write(false),
            page_write(&["a 1 1\n", "b 2 2\n"]),
            wal_sync(),
            header_write(true),
            page_write(&[]),
        ];
        let expected = ["1", "2"].map(|id| DurabilityViolation::NotSynced(id.to_owned()));
        assert_violations(&[&steps[..], &[receipt_write(&["1", "2"])]].concat(), &expected);
    }

    #[test]
    fn a_sync_of_another_file_or_a_failed_sync_does_not_count() {
        let commit = [header_write(true), page_write(&["a 1 1\n", "b 2 2\n"])];
        let database_sync = ("fdatasync", "/var/lib/spool.db", Vec::new());
        let expected = ["1", "2"].map(|id| DurabilityViolation::NotSynced(id.to_owned()));
        assert_violations(&[&commit[..], &[database_sync, receipt_write(&["1", "2"])]].concat(), &expected);

        let mut calls = sequential_trace(&[&commit[..], &[wal_sync(), receipt_write(&["1"])]].concat());
        calls[2].exit = Some((2, -1));
        let sends = [("1".to_owned(), "a 1 1\n".to_owned())].into();
        assert_eq!(find_violations(&calls, &sends), [DurabilityViolation::NotSynced("1".to_owned())]);

        calls[2].exit = None;
        assert_eq!(find_violations(&calls, &sends), [DurabilityViolation::NotSynced("1".to_owned())]);
    }

    #[test]
    fn a_sync_that_has_not_ended_when_the_receipt_leaves_does_not_count() {
        let mut calls = sequential_trace(&[
            header_write(true),
            page_write(&["a 1 1\n"]),
            wal_sync(),
            receipt_write(&["1"]),
        ]);
        calls[2].exit = Some((9, 0));

        let sends = [("1".to_owned(), "a 1 1\n".to_owned())].into();
        assert_eq!(find_violations(&calls, &sends), [DurabilityViolation::NotSynced("1".to_owned())]);
    }

    #[test]
    fn missing_writes_and_missing_receipts_are_found() {
        let expected =
            [DurabilityViolation::NotWritten("1".to_owned()), DurabilityViolation::NoReceipt("2".to_owned())];
        assert_violations(
            &[receipt_write(&["1"]), header_write(true), page_write(&["a 1 1\n"]), wal_sync()],
            &expected,
        );

        let expected = [
            DurabilityViolation::NotWritten("1".to_owned()),
            DurabilityViolation::NotWritten("2".to_owned()),
        ];
        assert_violations(
            &[header_write(true), page_write(&["c 3 3\n"]), wal_sync(), receipt_write(&["1", "2"])],
            &expected,
        );
    }
}
