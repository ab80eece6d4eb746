use proptest::prelude::*;

use super::*;

const TIME_MS: i64 = 1_700_000_000_001;

fn number(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
    bytes
}

fn field(key: u8, content: &[u8]) -> Vec<u8> {
    [&[key << 3 | 2][..], &number(content.len() as u64), content].concat()
}

fn sample_field(value: f64, time_ms: i64) -> Vec<u8> {
    field(2, &[&[9][..], &value.to_le_bytes(), &[16], &number(time_ms.cast_unsigned())].concat())
}

/// A message of version 1 with one series, which has these further fields.
fn series(labels: &[(&[u8], &[u8])], rest: &[u8]) -> Vec<u8> {
    let labels =
        labels.iter().flat_map(|(name, value)| field(1, &[field(1, name), field(2, value)].concat()));
    field(1, &labels.chain(rest.iter().copied()).collect::<Vec<_>>())
}

fn checked(bytes: &[u8], version: Version) -> Result<(Checked, LeftOut), MessageError> {
    let (mut message, mut checked) = (Message::read(bytes, version)?, Checked::default());
    while !message.lines(1, &mut checked).expect("`read` has found every fault") {}
    Ok((checked, message.left_out))
}

#[test]
fn both_versions_give_the_same_lines() {
    let samples = [sample_field(1.5, TIME_MS), sample_field(1e300, TIME_MS + 999)].concat();
    let labels: [(&[u8], &[u8]); 4] = [(b"b", b"2"), (b"empty", b""), (NAME, b"up"), (b"A", b"2")];
    let rest = [samples.clone(), field(3, b""), field(4, b""), field(4, b"")].concat();
    let one = [series(&labels, &rest), field(3, b"")].concat();
    let rest = [samples, field(4, b""), field(3, b""), field(3, b""), field(5, &[8, 1])].concat();
    let symbols = ["", "__name__", "up", "A", "b", "2", "empty"].map(|symbol| field(4, symbol.as_bytes()));
    let two = [field(5, &[field(1, &[4, 5, 6, 0, 1, 2, 3, 5]), rest].concat()), symbols.concat()].concat();
    for (bytes, version, other) in [(one, Version::One, Version::Two), (two, Version::Two, Version::One)] {
        let (lines, left_out) = checked(&bytes, version).unwrap();
        let expected = "up;A=2;b=2 1.5 1700000000.001\nup;A=2;b=2 1e300 1700000001.000\n";
        assert_eq!(String::from_utf8(lines.lines).unwrap(), expected);
        assert_eq!(left_out, LeftOut { histograms: 2, exemplars: 1, metadata: 1 });
        assert_eq!(checked(&bytes, other).err(), Some(MessageError::OtherVersion));
    }
}

#[test]
fn a_sample_that_no_line_can_carry_is_refused() {
    let reason = |labels: &[(&[u8], &[u8])], time_ms| {
        let (lines, _) = checked(&series(labels, &sample_field(1.0, time_ms)), Version::One).unwrap();
        assert_eq!((lines.count(), lines.refused.len()), (0, 1));
        lines.refused[0].reason
    };
    assert_eq!(reason(&[(b"a", b"b")], TIME_MS), Reason::Name);
    assert_eq!(reason(&[(NAME, b"a"), (NAME, b"b")], TIME_MS), Reason::Name);
    assert_eq!(reason(&[(NAME, b"a"), (b"b", b"1"), (b"b", b"2")], TIME_MS), Reason::Name);
    assert_eq!(reason(&[(NAME, b"a"), (b"", b"1")], TIME_MS), Reason::Name);
    assert_eq!(reason(&[(NAME, b"a"), (b"b", b"\xff")], TIME_MS), Reason::Name);
    assert_eq!(reason(&[(NAME, b"a"), (b"b", &[b'x'; 5000])], TIME_MS), Reason::TooLong);
    assert_eq!(reason(&[(NAME, b"a"), (b"b", &[b' '; 2000])], TIME_MS), Reason::TooLong);
    for time_ms in [i64::MIN, -1000, 0, 1_700_000_000, i64::MAX] {
        assert_eq!(reason(&[(NAME, b"a")], time_ms), Reason::Timestamp);
    }
}

#[test]
fn a_small_message_may_not_stand_for_too_many_lines() {
    let too_large =
        |bytes: &[u8], version| assert_eq!(checked(bytes, version).err(), Some(MessageError::TooLarge));
    too_large(&series(&[(NAME, &[b'x'; 4000])], &field(2, b"").repeat(40_000)), Version::One);
    too_large(&[field(4, &[b'x'; 4000]), field(5, &field(1, &[0, 0])).repeat(40_000)].concat(), Version::Two);
    too_large(&field(4, b"").repeat(SYMBOLS_MAX + 1), Version::Two);
}

#[test]
fn labels_must_be_pairs_of_known_symbols() {
    for labels in [&[0][..], &[0, 1]] {
        let bytes = [field(4, b""), field(5, &field(1, labels))].concat();
        assert_eq!(checked(&bytes, Version::Two).err(), Some(MessageError::Malformed));
    }
}

proptest! {
    #[test]
    fn every_sample_passes_the_line_rule(
        name in "(?s).{1,9}|[#;/\"'“ï»¿\u{feff}\u{3164}1]{1,3}",
        label in "(?s).{1,5}",
        value in "(?s).{1,9}",
        bits in prop_oneof![any::<u64>(), any::<u64>().prop_map(|it| it | 0x7ff << 52)],
    ) {
        let labels = [(NAME, name.as_bytes()), (label.as_bytes(), value.as_bytes())];
        let (lines, _) = checked(&series(&labels, &sample_field(f64::from_bits(bits), TIME_MS)), Version::One).unwrap();
        prop_assert_eq!((lines.count(), lines.line_count()), (1, 1), "{:?}", lines.refused);
    }

    /// So a message with a fault leaves no part of itself in the spool.
    #[test]
    fn a_fault_is_found_before_the_first_line(changes in prop::collection::vec((any::<usize>(), 0..50_u8), 1..4)) {
        let sample = sample_field(1.0, TIME_MS);
        let two = [field(4, NAME), field(5, &[field(1, &[0, 0]), sample.clone()].concat())].concat();
        for (mut bytes, version) in [(series(&[(NAME, b"a")], &sample), Version::One), (two, Version::Two)] {
            for (place, byte) in &changes {
                let place = place % bytes.len();
                bytes[place] = *byte;
            }
            drop(checked(&bytes, version));
        }
    }
}
