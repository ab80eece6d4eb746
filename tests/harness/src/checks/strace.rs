//! Parses `strace` output into system calls, preserving the order of their entries and exits.
//!
//! This order holds across threads, because strace stops a thread at each entry and exit until it has written the line.
//! If a thread reacts to the completion of another thread's call, its line therefore comes later in the trace.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wait::{ok_if, poll_until};

/// strace truncates longer strings. SQLite pages and the largest session write both fit.
const MAX_STRING_BYTES: &str = "70000";

/// One call of the traced process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedSyscall {
    /// Such as `fdatasync`.
    pub name: String,
    /// The target of its first file descriptor: a path, or `socket:[NUMBER]`.
    pub target: String,
    /// The bytes that it writes, over all its buffers.
    pub bytes: Vec<u8>,
    /// The line on which it began.
    pub entry_line: usize,
    /// The line on which it ended and its return value. `None` if it did not end.
    pub exit: Option<(usize, i64)>,
}

/// Returns a command prefix that traces a program's `calls` to `file`. The program keeps its process ID, and strace
/// exits with it.
pub fn command_prefix(file: &Path, calls: &str) -> Vec<String> {
    let filter = format!("trace={calls}");
    let file = file.display().to_string();

    // `-D` makes the tracer the child, `-y` shows the target of a descriptor, and `-xx` writes all strings in
    // hex.
    let words = ["strace", "-D", "-f", "-y", "-xx", "-s", MAX_STRING_BYTES, "-e", &filter, "-o", &file];
    words.map(str::to_owned).to_vec()
}

/// Waits for the end of a trace, and reads it.
pub fn wait_for_trace(file: &PathBuf, timeout: Duration) -> Vec<TracedSyscall> {
    let trace = poll_until(timeout, "the end of the trace", || {
        let trace = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
        let last_line = trace.lines().next_back().unwrap_or_default().to_owned();
        let has_exited = last_line.contains("+++");
        ok_if(has_exited, last_line).map(|()| trace)
    });
    parse_trace(&trace)
}

/// Parses a trace that was written with the options of [`command_prefix`]. The calls are in the order in which they
/// began. An interrupted call counts as one that did not end.
///
/// # Panics
/// If a line is not from strace.
pub fn parse_trace(trace: &str) -> Vec<TracedSyscall> {
    let mut calls: Vec<TracedSyscall> = Vec::new();
    // For each thread, the call that has begun and not ended.
    let mut unfinished_calls: HashMap<&str, usize> = HashMap::new();

    for (line_number, line) in trace.lines().enumerate() {
        let (thread, event) = line
            .split_once(' ')
            .unwrap_or_else(|| panic!("not of strace: {line}"));
        let event = event.trim_start();
        let is_exit_or_signal = event.starts_with("+++") || event.starts_with("---");
        if is_exit_or_signal {
            continue;
        }

        if let Some(result) = event.strip_prefix("<... ") {
            if let Some(index) = unfinished_calls.remove(thread) {
                calls[index].exit = parse_exit(line_number, result);
            }
            continue;
        }

        let (name, arguments) = event
            .split_once('(')
            .unwrap_or_else(|| panic!("not of strace: {line}"));
        let mut call = TracedSyscall {
            name: name.to_owned(),
            target: descriptor_target(arguments).unwrap_or_default(),
            bytes: quoted_bytes(arguments),
            entry_line: line_number,
            exit: None,
        };
        if event.ends_with("<unfinished ...>") {
            unfinished_calls.insert(thread, calls.len());
        } else {
            call.exit = parse_exit(line_number, arguments);
        }
        calls.push(call);
    }
    calls
}

/// Parses a call's result, such as ` = 24`, ` = -1 ENOSPC (No space left on device)` or ` = ?`. Hex-escaped strings
/// cannot match this pattern.
fn parse_exit(line_number: usize, text: &str) -> Option<(usize, i64)> {
    let (_, result) = text.rsplit_once(" = ")?;
    let return_value = result.split(' ').next()?.parse().ok()?;
    Some((line_number, return_value))
}

/// The target of the first descriptor in arguments like `12<\x2f\x74>, ...`.
fn descriptor_target(arguments: &str) -> Option<String> {
    let descriptor = arguments.split(',').next()?;
    let (_, rest) = descriptor.split_once('<')?;
    let (escaped_target, _) = rest.split_once('>')?;
    Some(String::from_utf8_lossy(&unescape_hex(escaped_target)).into_owned())
}

/// The bytes of all strings between quotation marks.
fn quoted_bytes(arguments: &str) -> Vec<u8> {
    arguments
        .split('"')
        .skip(1)
        .step_by(2)
        .flat_map(unescape_hex)
        .collect()
}

/// Decodes each `\xHH`. Any other byte stands for itself.
fn unescape_hex(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        if let Some((byte, after_escape)) = split_hex_escape(rest) {
            bytes.push(byte);
            rest = after_escape;
        } else {
            bytes.push(first);
            rest = tail;
        }
    }
    bytes
}

/// If `text` starts with `\xHH`, returns that byte and the remaining text.
fn split_hex_escape(text: &[u8]) -> Option<(u8, &[u8])> {
    let (digits, rest) = text.strip_prefix(b"\\x")?.split_at_checked(2)?;
    let byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    Some((byte, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(
        name: &str,
        target: &str,
        bytes: &[u8],
        entry_line: usize,
        exit: Option<(usize, i64)>,
    ) -> TracedSyscall {
        TracedSyscall {
            name: name.to_owned(),
            target: target.to_owned(),
            bytes: bytes.to_vec(),
            entry_line,
            exit,
        }
    }

    #[test]
    fn calls_are_read_with_their_bytes_and_their_order() {
        let trace = r#"101 pwrite64(12<\x2f\x61>, "\x00\xff\x0a", 3, 4096) = 3
102 fdatasync(12<\x2f\x61> <unfinished ...>
103 sendto(9<\x73\x6f\x63\x6b\x65\x74\x3a\x5b\x31\x5d>, "\x68\x69", 2, MSG_NOSIGNAL, NULL, 0) = 2
102 <... fdatasync resumed>)        = 0
103 writev(9<\x2f\x62>, [{iov_base="\x61\x62", iov_len=2}, {iov_base="\x63", iov_len=1}], 2) = -1 EAGAIN (Resource temporarily unavailable)
102 --- SIGTERM {si_signo=SIGTERM, si_code=SI_USER, si_pid=1, si_uid=0} ---
103 fsync(12<\x2f\x61> <unfinished ...>
103 <... fsync resumed>) = ?
103 +++ exited with 0 +++
"#;

        assert_eq!(
            parse_trace(trace),
            [
                call("pwrite64", "/a", b"\x00\xff\n", 0, Some((0, 3))),
                call("fdatasync", "/a", b"", 1, Some((3, 0))),
                call("sendto", "socket:[1]", b"hi", 2, Some((2, 2))),
                call("writev", "/b", b"abc", 4, Some((4, -1))),
                call("fsync", "/a", b"", 6, None),
            ]
        );
    }

    #[test]
    fn the_result_of_a_call_may_be_padded_with_blanks() {
        let calls = parse_trace("7 fdatasync(3<\\x61>)                      = 0\n");
        assert_eq!(calls, [call("fdatasync", "a", b"", 0, Some((0, 0)))]);
    }

    #[test]
    #[should_panic(expected = "not of strace")]
    fn text_that_is_no_trace_is_rejected() {
        parse_trace("bash: strace: command not found\n");
    }
}
