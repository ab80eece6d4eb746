//! Graphite plaintext over TCP and UDP, and carbon's pickle protocol.

use std::hint::black_box;

use forwarder::fuzz::harness::{KIB, LINES, MIB, NOW_SECONDS, Seeds, assert_memory_within, read_size};
use line::datagrams::DatagramValidator;
use line::partial_line::PartialLine;
use line::{MAX_LINE_BYTES, ValidatedLines};
use pipeline::ingest::NodeMetricRules;

use crate::graphite::pickle::decode::pickle_to_lines;

const PLAINTEXT: u8 = 0;
const PICKLE: u8 = 1;

const MAX_DECODED_PICKLE_BYTES: usize = 4 * MIB;

pub fn seeds() -> Seeds {
    vec![
        (PLAINTEXT, LINES.to_vec()),
        (PLAINTEXT, "\u{feff}ü\t1\r\na nan -1\nb 1 1.7e9\nc:1|c\n{\"a\": 1}\npasscode:x\nd 1,5 17".into()),
        (PLAINTEXT, format!("{} 1\n", "a".repeat(MAX_LINE_BYTES - 13)).into()),
        (
            PICKLE,
            b"(lp0\n(S'a\\x41'\np1\n(I1700000000\nF1.5\ntp2\nta(Vb\\u00fc\ng2\nta(g1\n(L1L\nNtta.".to_vec(),
        ),
        (PICKLE, b"\x80\x02]q\0(X\x01\0\0\0aJ\0\xf1SeG?\xf8\0\0\0\0\0\0\x86\x86q\x01h\x01e.".to_vec()),
        (
            PICKLE,
            b"\x80\x04\x95\x15\0\0\0\0\0\0\0]\x94\x8c\x01a\x94\x8a\x05\0\xf1Se\0M\x01\x02\x86\x94\x86a."
                .to_vec(),
        ),
    ]
}

pub fn run(mode: u8, input: &[u8]) {
    if mode % 2 == PLAINTEXT {
        check_plaintext(input, read_size(mode));
    } else {
        check_pickle(input);
    }
}

fn check_plaintext(input: &[u8], read_size: usize) {
    let mut whole = ValidatedLines::default();
    assert_memory_within(16 * KIB + 16 * input.len(), || {
        line::validate_lines(input, NOW_SECONDS, &mut whole)
    });
    assert_canonical(&whole);
    for rejection in &whole.rejected {
        black_box(line::rejection_hint(rejection.reason.as_str(), &rejection.line));
    }

    let mut streamed = ValidatedLines::default();
    let mut partial_line = PartialLine::default();
    for piece in input.chunks(read_size).chain([&b"\n"[..]]) {
        let mut buffer = Vec::new();
        partial_line.move_into(&mut buffer);
        assert!(buffer.len() <= MAX_LINE_BYTES);
        buffer.extend_from_slice(piece);
        partial_line.validate_complete_lines(&buffer, NOW_SECONDS, &mut streamed);
    }
    assert_eq!(streamed.text, whole.text);
    assert_eq!(streamed.total_line_count(), whole.total_line_count());

    let mut received = ValidatedLines::default();
    let mut datagrams = DatagramValidator::default();
    for datagram in input.chunks(4 * read_size) {
        datagrams.validate(datagram, ([192, 0, 2, 1], 1).into(), NOW_SECONDS, &mut received);
    }
    datagrams.flush_oldest_tail(&mut received);
    assert_canonical(&received);
}

/// Asserts that the next hop accepts the valid `lines` unchanged.
fn assert_canonical(lines: &ValidatedLines) {
    let mut next_hop = ValidatedLines::default();
    line::validate_accepted_lines(&lines.text, 0, &mut next_hop);
    assert_eq!(next_hop.text, lines.text);
    assert!(next_hop.names().eq(lines.names()));
}

fn check_pickle(pickle: &[u8]) {
    let rules = NodeMetricRules::default();
    // The last line may exceed the limit before it is discarded.
    let mut lines = Vec::with_capacity(MAX_DECODED_PICKLE_BYTES + KIB + 8 * pickle.len());

    // One byte can create a tuple and a stack entry.
    let result =
        assert_memory_within(KIB + 96 * pickle.len(), || pickle_to_lines(pickle, &rules, &mut lines));

    assert!(lines.len() <= MAX_DECODED_PICKLE_BYTES);
    assert!(result.is_ok() || lines.is_empty());
}
