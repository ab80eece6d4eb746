use fastrand::Rng;

use super::*;
use crate::batch::crc::crc32c;
use crate::remote_write::protobuf::{put_bytes_field, put_fixed64_field, put_message_field, put_varint};

/// Values and timestamps that a number parser might not round-trip.
const EDGE_CASE_NUMBERS: &str = "0 -0 +1 007 00 1e3 1E-07 -2.50e+15 e 1e nan NaN -inf 0.0 -0.0 -0.001 .5 5. 1.2.3 - 1.50 0x10 1_0 1\r \
    999999999999999999 1000000000000000000 -9223372036854775808 18446744073709551616 12345678901234567890 \
    0.00000000000000000000000000000001 0.000000000000000000000000000000001 0.12345678901234567890 ";
const EDGE_CASE_FLOATS: [f64; 9] = [0.0, -0.0, 0.1, -1.5, 1e15, 1e-13, f64::MAX, f64::NAN, f64::NEG_INFINITY];

/// Runs `check` with consecutive seeds from 0. `PROPTEST_CASES` sets the count, as for other property tests.
pub(crate) fn for_each_seed(check: impl Fn(&mut Rng)) {
    let cases = std::env::var("PROPTEST_CASES").map_or(300, |cases| cases.parse().unwrap());
    for seed in 0..cases {
        check(&mut Rng::with_seed(seed));
    }
}

fn random_number(rng: &mut Rng) -> String {
    match rng.u8(..4) {
        0 => rng
            .choice(EDGE_CASE_NUMBERS.split(' ').collect::<Vec<_>>())
            .unwrap()
            .to_owned(),
        1 => (rng.i64(..) >> rng.u32(..64)).to_string(),
        2 => format!("{:.*}", rng.usize(..20), (rng.f64() - 0.5) * 1e4),
        _ => rng.u8(..3).to_string(),
    }
}

fn write_entry(name: &str, bits: Option<u64>, time_ms: u64, tail: &[u8], out: &mut Vec<u8>) {
    put_message_field(1, out, |out| {
        put_bytes_field(1, name.as_bytes(), out);
        put_message_field(2, out, |out| {
            if let Some(bits) = bits {
                put_fixed64_field(1, bits, out);
            }
            out.push(2 << 3);
            put_varint(time_ms, out);
        });
        out.extend(tail);
    });
}

/// A mix of lines, entries and other bytes, sometimes corrupted.
pub(crate) fn random_input(rng: &mut Rng) -> Vec<u8> {
    let mut text = Vec::new();
    for _ in 0..rng.usize(..80) {
        let name =
            format!("{}{}", rng.choice(["", "a.b", "cpu;host=ü;n=", "a b ", "\t"]).unwrap(), rng.u8(..4));

        match rng.u8(..10) {
            0 => text.extend((0..rng.usize(..9)).map(|_| rng.choice(*b"\n\n  \0\x1a\x12\x01\xff1").unwrap())),
            1..=3 => {
                let floats =
                    [rng.choice(EDGE_CASE_FLOATS).unwrap(), rng.f64(), f64::from(rng.i32(..)) / 100.0];
                let value = rng.choice(floats).unwrap();
                let has_value = rng.u8(..5) > 0;
                let bits = if has_value { Some(value.to_bits()) } else { None };

                let like_a_sample = b"\x12\x07\x10\x81\x81\x81\x81\x81\x01";
                let tail = rng
                    .choice([&b""[..], b"", b"\x30\x07", b"\x1a\x00", like_a_sample])
                    .unwrap();
                write_entry(&name, bits, rng.u64(..) >> rng.choice([0, 23, 62]).unwrap(), tail, &mut text);
            }
            _ => text.extend(format!("{name} {} {}\n", random_number(rng), random_number(rng)).bytes()),
        }
    }

    if rng.bool() {
        mutate(&mut text, rng);
    }
    text
}

/// Truncates `bytes`, turns a run of them into a long varint, or edits them.
pub(crate) fn corrupt(bytes: &mut Vec<u8>, rng: &mut Rng) {
    let offset = rng.usize(..=bytes.len());
    match rng.u8(..4) {
        0 => bytes.truncate(offset),
        1 => {
            for byte in bytes[offset..].iter_mut().take(rng.choice([1, 1, 2, 9, 10]).unwrap()) {
                *byte |= 0x80;
            }
        }
        _ => mutate(bytes, rng),
    }
}

pub(crate) fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..rng.usize(1..4) {
        let offset = rng.usize(..=bytes.len());
        let end = bytes.len().min(offset + rng.usize(..2));
        let byte = if rng.bool() { rng.u8(..) } else { rng.u8(..8) };
        bytes.splice(offset..end, std::iter::repeat_n(byte, rng.choice([0, 1, 1, 1, 9]).unwrap()));
    }
}

/// Both ends of a connection.
struct SeriesCodecPair {
    encoder: SeriesEncoder,
    decoder: SeriesDecoder,
}

impl SeriesCodecPair {
    fn new(table_bytes: usize) -> Self {
        let mut pair = Self {
            encoder: SeriesEncoder::default(),
            decoder: SeriesDecoder::default(),
        };
        pair.encoder.grant_memory(table_bytes);
        pair.decoder.grant_memory(table_bytes);
        pair
    }

    fn encode(&mut self, text: &[u8]) -> Vec<u8> {
        let mut chunks = Vec::new();
        self.encoder.encode(text, &mut chunks);
        self.encoder.flush(&mut chunks);
        chunks
    }

    fn decode(&mut self, mut chunks: &[u8], max_bytes: usize) -> Result<Vec<u8>, SeriesDecodeError> {
        let mut output = Vec::new();
        while !chunks.is_empty() {
            self.decoder
                .decode_chunk(&mut chunks, max_bytes - output.len(), &mut output)?;
        }
        Ok(output)
    }

    /// Checks that `text` round-trips, and returns its encoded size.
    fn assert_round_trip(&mut self, text: &[u8]) -> usize {
        let chunks = self.encode(text);
        let output = self.decode(&chunks, text.len()).unwrap();

        assert!(output == text, "{}", text.escape_ascii());
        assert_eq!(self.encoder.dictionary_bytes(), self.decoder.dictionary_bytes());
        chunks.len()
    }
}

/// One report of each of these hosts, with 100 series each.
pub(crate) fn host_reports(hosts: std::ops::Range<u32>, cycle: u32) -> Vec<u8> {
    let line = |host, series: u32| {
        let name = crc32c(&series.to_le_bytes());
        let value = series * 1000 + cycle * (series % 7);
        format!("servers.web{host}.plugin{name:x}.value {value} {}\n", 1_800_000_000 + cycle * 10)
    };
    hosts
        .flat_map(|host| (0..100).map(move |series| line(host, series)))
        .collect::<String>()
        .into()
}

#[test]
fn edge_case_numbers_round_trip() {
    let odd = || EDGE_CASE_NUMBERS.split(' ');
    let lines: String = odd()
        .flat_map(|value| odd().map(move |time| format!("a {value} {time}\n")))
        .collect();
    SeriesCodecPair::new(1 << 20).assert_round_trip(lines.as_bytes());
}

#[test]
fn any_bytes_round_trip_with_any_dictionary_size() {
    for_each_seed(|rng| {
        let table_bytes = rng.choice([0, 300, 1 << 20]).unwrap();
        let mut pair = SeriesCodecPair::new(table_bytes);
        for _ in 0..4 {
            pair.assert_round_trip(&random_input(rng));
            assert!(pair.decoder.dictionary_bytes() <= table_bytes);
        }
    });
}

#[test]
fn a_text_of_several_chunks_round_trips_only_within_its_limit() {
    let long_line = [&[b'x'; 200_000][..], b" 1 2\n"].concat();
    let text = [(0..25).flat_map(|cycle| host_reports(0..10, cycle)).collect(), long_line].concat();

    let bytes = SeriesCodecPair::new(1 << 20).assert_round_trip(&text);
    assert!(text.len() > MAX_CHUNK_BYTES && bytes < 25_000, "{bytes}");

    let mut pair = SeriesCodecPair::new(1 << 20);
    let chunks = pair.encode(&text);
    assert_eq!(pair.decode(&chunks, text.len() - 1), Err(SeriesDecodeError::TooLong));
}

#[test]
fn entries_of_remote_write_are_series_too() {
    for (has_value, tail) in [(true, &b""[..]), (false, b""), (true, b"\x30\x07")] {
        let mut pair = SeriesCodecPair::new(1 << 20);
        let sizes = [0u32, 1, 2].map(|cycle| {
            let mut request = b"\0\x02id".to_vec();
            for series in 0..500 {
                let bits = (f64::from(series * 1000 + cycle) / 100.0).to_bits();
                let time_ms = 1 << 40 | u64::from(cycle);
                write_entry(
                    &format!("node_{series}"),
                    has_value.then_some(bits),
                    time_ms,
                    tail,
                    &mut request,
                );
            }
            pair.assert_round_trip(&request)
        });

        assert!(sizes[2] < 500, "{sizes:?} with {tail:?}");
    }
}

#[test]
fn a_full_dictionary_keeps_its_series() {
    let mut whole = SeriesCodecPair::new(1 << 20);
    whole.assert_round_trip(&host_reports(0..20, 0));

    let last_round = |table_bytes| {
        let mut pair = SeriesCodecPair::new(table_bytes);
        let mut cycle_bytes = 0;
        for cycle in 0..5 {
            cycle_bytes = 0;
            for host in 0..20 {
                cycle_bytes += pair.assert_round_trip(&host_reports(host..host + 1, cycle));
            }
        }
        cycle_bytes
    };

    let [all, half, none] = [2, 1, 0].map(|halves| last_round(whole.encoder.dictionary_bytes() * halves / 2));
    assert!(all < none / 4 && half < (all + none) * 6 / 10, "{all} {half} {none}");
}

#[test]
fn series_that_are_no_longer_sent_are_evicted() {
    let mut pair = SeriesCodecPair::new(1 << 20);
    pair.assert_round_trip(&host_reports(0..10, 0));
    let live_series_bytes = pair.decoder.dictionary_bytes();

    let mut pair = SeriesCodecPair::new(1 << 20);
    pair.assert_round_trip(&host_reports(0..30, 0));
    let sizes: Vec<_> = (1..140)
        .map(|cycle| pair.assert_round_trip(&host_reports(0..10, cycle)))
        .collect();

    assert_eq!(pair.decoder.dictionary_bytes(), live_series_bytes);
    assert!(sizes[138] <= sizes[1], "{sizes:?}");
}

#[test]
fn a_decoder_rejects_a_dictionary_that_exceeds_its_grant() {
    let mut pair = SeriesCodecPair::new(1000);
    pair.encoder.grant_memory(1 << 20);
    let chunks = pair.encode(&host_reports(0..1, 0));

    assert_eq!(
        pair.decoder
            .decode_chunk(&mut &chunks[..], usize::MAX, &mut Vec::new()),
        Err(SeriesDecodeError::DictionaryFull)
    );
}

#[test]
fn corrupt_input_stays_within_the_granted_memory() {
    for_each_seed(|rng| {
        let mut pair = SeriesCodecPair::new(1000);
        let mut output = Vec::new();
        pair.encoder.grant_memory(rng.choice([0, 5000]).unwrap());

        for _ in 0..8 {
            let mut chunks = pair.encode(&random_input(rng));
            corrupt(&mut chunks, rng);

            output.clear();
            let result = pair.decoder.decode_chunk(&mut &chunks[..], 3000, &mut output);
            assert!(result.is_err() || output.len() <= 3000);
            assert!(pair.decoder.dictionary_bytes() <= 1000 && output.len() < 100_000);
        }
    });
}

#[test]
fn an_oversized_record_is_not_copied_to_the_output() {
    let mut texts = Vec::new();
    write_length_prefixed(&vec![b'a'; 70_000], &mut texts);
    let mut chunk = Vec::new();
    write_length(10_000, &mut chunk);
    for column in [&[op::RAW_RECORD][..], &[], &[], &[], &[], &[], &texts] {
        columns::write_column(column, &mut chunk);
    }

    let mut output = Vec::new();
    let result = SeriesDecoder::default().decode_chunk(&mut &chunk[..], 10_000, &mut output);

    assert_eq!(result, Err(SeriesDecodeError::Corrupt));
    assert!(output.is_empty());
}

/// Spools store this format, so this chunk must stay readable. It covers most opcodes and a compressed column.
#[test]
fn a_stored_chunk_stays_readable() {
    let mut text =
        b"a.x 1.5 100\na.y 2e+15 100\nb nan 100.5\na.x 1.75 110\na.y 0e+15 110\nb 7 110\nno metric\n"
            .to_vec();
    text.extend(b"b 7 120\na.x 1.76 120\nb 8 130\na.x 1.76 140\na.y 3e+15 140\n".repeat(12));
    write_entry("up", Some(0.25f64.to_bits()), 1000, b"\x30\x07", &mut text);
    write_entry("up", Some(f64::INFINITY.to_bits()), 2000, b"\x30\x07", &mut text);
    write_entry("up", None, 3000, b"\x30\x07", &mut text);

    let hex = "ac068d011f2046d50000a0930be3d2180805820a4a800988008a80019352500100475496200501050202020202\
        02020202020202013e00000003612e780800010579652b31350000070162050001060a02757030070e0101020002\
        ff00521e04320e020206010201020102010201020102010201020102010201023280808080808080f0ff010052c8\
        010a141414271414271414271414271414271414271414271414271414271414271414271414b80d1e036e616e0a\
        6e6f206d65747269630a";
    let chunks: Vec<_> = (0..hex.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap())
        .collect();

    assert_eq!(SeriesCodecPair::new(1 << 20).decode(&chunks, text.len()).unwrap(), text);
}
