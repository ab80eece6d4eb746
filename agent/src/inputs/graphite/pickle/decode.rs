//! Decodes a pickle of `[(name, (timestamp, value)), ...]` into lines. Does no I/O.
//!
//! A pickle is a program for a stack machine. This decoder supports the opcodes of protocols 0 to 5 that build lists,
//! tuples, strings and numbers, as documented in Python's `pickletools`. A message with any other opcode is rejected,
//! so nothing is ever imported or called. The decoder does not recurse.

use std::io::{self, Write};

use crate::ingest::rules::Rules;

use foldhash::HashMap;
use topology::exporter_label::sample::Shortest;

use super::MESSAGE_BYTES_MAX;

/// The maximum decoded size of a message. A pickle needs only two bytes to repeat a long name.
const LINES_BYTES_MAX: usize = 4 << 20;
/// The maximum number of lists and tuples per message. A metric uses two and occupies at least eight bytes.
const SEQUENCES_MAX: usize = MESSAGE_BYTES_MAX / 4;
/// The maximum number of memo entries per message. A memoized metric uses three and occupies at least twelve bytes.
const MEMO_MAX: usize = MESSAGE_BYTES_MAX / 3;

/// Why a client's message was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the data is not a pickle: send plaintext lines to the listen.graphite port, and do not use TLS")]
    OtherProtocol,
    #[error("the pickle exceeds 1 MiB, or 4 MiB when decoded: send fewer metrics per message")]
    TooLong,
    #[error("the client stopped in the middle of a pickle, so that pickle's metrics were not stored")]
    CutOff,
    #[error(
        "unsupported pickle opcode {0:#04x}: send only lists, tuples, strings and numbers, not objects \
         such as Decimal or numpy.float64"
    )]
    Instruction(u8),
    #[error("the pickle is corrupt: prefix each pickle with its length as a 4-byte big-endian integer")]
    Damaged,
    #[error("the pickle does not have the form [(name, (timestamp, value)), ...]")]
    Form,
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(io::ErrorKind::InvalidData, refusal)
    }
}

/// Appends one line per metric in `pickle`, or nothing on error. The fields are validated later, like any other line. A
/// name that contains whitespace would fail validation before it reaches the `rules`, so whitespace is replaced here if
/// a `clean` rule matches.
pub(super) fn to_lines(pickle: &[u8], rules: &Rules, lines: &mut Vec<u8>) -> Result<(), Refusal> {
    let (mut machine, before) = (Machine { rest: pickle, ..Machine::default() }, lines.len());
    let metrics = machine.run()?;
    let written = machine.items(metrics)?.iter().try_for_each(|metric| {
        match machine.fields(*metric) {
            Ok([name, value, time]) if memchr::memchr2(b' ', b'\t', name).is_some() && rules.cleans(name) => {
                let name = Vec::from_iter(
                    name.iter().map(|&byte| if matches!(byte, b' ' | b'\t') { b'_' } else { byte }),
                );
                write_line([&name, value, time], lines);
            }
            Ok(fields) => write_line(fields, lines),
            // This line fails validation and becomes the item's dead letter.
            Err(why) => writeln!(lines, "({why})").unwrap_or_default(),
        }
        if lines.len() - before > LINES_BYTES_MAX { Err(Refusal::TooLong) } else { Ok(()) }
    });
    written.inspect_err(|_| lines.truncate(before))
}

/// Writes one line. If a field is empty or contains whitespace or a newline, the line gets too many fields and becomes
/// a dead letter, so one field can never be mistaken for another. Only numbers may have surrounding whitespace. Fields
/// are written in full, so the output size limit also bounds the work.
fn write_line(fields @ [name, ..]: [&[u8]; 3], line: &mut Vec<u8>) {
    if name.trim_ascii() != name {
        line.extend_from_slice(b"(space in name) ");
    }
    for (field, end) in fields.into_iter().zip(*b"  \n") {
        if field.trim_ascii().is_empty() {
            line.extend_from_slice(b"(empty string)");
        }
        line.extend(field.iter().map(|&byte| if byte == b'\n' { b' ' } else { byte }));
        line.push(end);
    }
}

/// A stack machine value. Kept small, because every byte of a pickle can create one.
#[derive(Debug, Clone, Copy)]
enum Value {
    /// A range of [`Machine::texts`].
    Text(u32, u32),
    /// The range of a number's digits, or of the word `None`.
    Number(u32, u32),
    /// An index into [`Machine::sequences`]: a list or a tuple.
    Sequence(u32),
}

#[derive(Default)]
struct Machine<'p> {
    /// The remaining opcodes.
    rest: &'p [u8],
    stack: Vec<Value>,
    /// The stack depths at which open sequences begin.
    marks: Vec<usize>,
    /// The memoized values. The sender controls the keys.
    memo: HashMap<u32, Value>,
    texts: Vec<u8>,
    sequences: Vec<Vec<Value>>,
}

impl<'p> Machine<'p> {
    /// Runs the pickle, and returns the value that it builds.
    fn run(&mut self) -> Result<Value, Refusal> {
        loop {
            match self.bytes(1)?[0] {
                b'.' => return self.top(),
                // PROTO and FRAME
                0x80 => drop(self.bytes(1)?),
                0x95 => drop(self.bytes(8)?),
                b'(' => self.marks.push(self.stack.len()),
                b']' | b')' => self.collect(0)?,
                tuple @ 0x85..=0x87 => self.collect(usize::from(tuple - 0x84))?,
                b'l' | b't' => self.since_mark().and_then(|count| self.collect(count))?,
                b'a' => self.append(1)?,
                b'e' => self.since_mark().and_then(|count| self.append(count))?,
                0x94 => self.remember(self.memo.len())?,
                put @ (b'p' | b'q' | b'r') => self.memo_key(put).and_then(|key| self.remember(key))?,
                get @ (b'g' | b'h' | b'j') => {
                    let key = self.memo_key(get)?;
                    self.stack.push(*self.memo.get(&small(key)?).ok_or(Refusal::Damaged)?);
                }
                scalar => {
                    let start = small(self.texts.len())?;
                    self.write_scalar(scalar)?;
                    let kind = if b"UC\x8cTBXSV".contains(&scalar) { Value::Text } else { Value::Number };
                    self.stack.push(kind(start, small(self.texts.len())?));
                }
            }
        }
    }

    /// Reads the string or number argument of `instruction`, and appends it to `texts`.
    fn write_scalar(&mut self, instruction: u8) -> Result<(), Refusal> {
        let text = match instruction {
            b'U' | b'C' | 0x8c => self.counted(1)?,
            b'T' | b'B' | b'X' => self.counted(4)?,
            b'I' => self.line()?,
            b'F' => self.line().map(|digits| digits.strip_suffix(b".0").unwrap_or(digits))?,
            b'L' => self.line().map(|digits| digits.strip_suffix(b"L").unwrap_or(digits))?,
            b'N' => b"None",
            0x88 => b"1",
            0x89 => b"0",
            b'S' => match self.line()? {
                [b'\'', text @ .., b'\''] | [b'"', text @ .., b'"'] => {
                    return unescape(text, &mut self.texts);
                }
                _ => return Err(Refusal::Damaged),
            },
            b'V' => return self.line().and_then(|text| unescape_unicode(text, &mut self.texts)),
            b'K' => return self.unsigned(1).map(|number| self.write(number)),
            b'M' => return self.unsigned(2).map(|number| self.write(number)),
            b'J' => return self.bytes(4).map(|bytes| self.write_whole(bytes)),
            0x8a => return self.counted(1).map(|bytes| self.write_whole(bytes)),
            b'G' => return self.float(),
            other => return Err(Refusal::Instruction(other)),
        };
        self.texts.extend_from_slice(text);
        Ok(())
    }

    /// Reads a float and appends it in decimal.
    fn float(&mut self) -> Result<(), Refusal> {
        let number = f64::from_be_bytes(self.bytes(8)?.try_into().map_err(|_| Refusal::Damaged)?);
        self.write(Shortest(number));
        Ok(())
    }

    /// Converts a little-endian two's complement integer to decimal and appends it.
    fn write_whole(&mut self, bytes: &[u8]) {
        let (low, high) = bytes.split_at(bytes.len().saturating_sub(size_of::<i128>()));
        let sign = if high.last().is_some_and(|highest| *highest >= 0x80) { -1 } else { 0 };
        let number = high.iter().rfold(sign, |number, &byte| number << 8 | i128::from(byte));
        match low {
            [] => self.write(number),
            // The low bytes are beyond the precision of a float.
            _ => self.write(low.iter().fold(number as f64, |number, _| number * 256.0)),
        }
    }

    fn write(&mut self, number: impl std::fmt::Display) {
        // Writing to a `Vec` cannot fail.
        write!(self.texts, "{number}").unwrap_or_default();
    }

    fn bytes(&mut self, count: usize) -> Result<&'p [u8], Refusal> {
        self.rest.split_off(..count).ok_or(Refusal::Damaged)
    }

    fn line(&mut self) -> Result<&'p [u8], Refusal> {
        let end = memchr::memchr(b'\n', self.rest).ok_or(Refusal::Damaged)?;
        Ok(&self.bytes(end + 1)?[..end])
    }

    fn unsigned(&mut self, width: usize) -> Result<usize, Refusal> {
        Ok(self.bytes(width)?.iter().rfold(0, |number, &byte| number << 8 | usize::from(byte)))
    }

    /// Reads a byte string with a length prefix of `width` bytes.
    fn counted(&mut self, width: usize) -> Result<&'p [u8], Refusal> {
        self.unsigned(width).and_then(|count| self.bytes(count))
    }

    fn memo_key(&mut self, instruction: u8) -> Result<usize, Refusal> {
        match instruction {
            b'q' | b'h' => self.unsigned(1),
            b'r' | b'j' => self.unsigned(4),
            _ => str::from_utf8(self.line()?).ok().and_then(|it| it.parse().ok()).ok_or(Refusal::Damaged),
        }
    }

    /// Puts the top value into the memo.
    fn remember(&mut self, key: usize) -> Result<(), Refusal> {
        if key > MESSAGE_BYTES_MAX {
            return Err(Refusal::Damaged);
        } else if self.memo.len() == MEMO_MAX {
            return Err(Refusal::Form);
        }
        self.memo.insert(small(key)?, self.top()?);
        Ok(())
    }

    fn top(&self) -> Result<Value, Refusal> {
        self.stack.last().copied().ok_or(Refusal::Damaged)
    }

    /// Removes the last mark, and counts the values above it.
    fn since_mark(&mut self) -> Result<usize, Refusal> {
        self.marks.pop().and_then(|mark| self.stack.len().checked_sub(mark)).ok_or(Refusal::Damaged)
    }

    fn pop(&mut self, count: usize) -> Result<Vec<Value>, Refusal> {
        let start = self.stack.len().checked_sub(count).ok_or(Refusal::Damaged)?;
        Ok(self.stack.drain(start..).collect())
    }

    /// Replaces the top `count` values with a sequence that contains them.
    fn collect(&mut self, count: usize) -> Result<(), Refusal> {
        if self.sequences.len() == SEQUENCES_MAX {
            return Err(Refusal::Form);
        }
        let items = self.pop(count)?;
        self.stack.push(Value::Sequence(small(self.sequences.len())?));
        self.sequences.push(items);
        Ok(())
    }

    /// Moves the top `count` values to the sequence below them.
    fn append(&mut self, count: usize) -> Result<(), Refusal> {
        let items = self.pop(count)?;
        let Value::Sequence(index) = self.top()? else { return Err(Refusal::Damaged) };
        self.sequences[index as usize].extend(items);
        Ok(())
    }

    /// The name, value and timestamp of a metric.
    fn fields(&self, metric: Value) -> Result<[&[u8]; 3], Refusal> {
        let [name @ Value::Text(..), point] = self.pair(metric)? else { return Err(Refusal::Form) };
        let [timestamp, value] = self.pair(point)?;
        Ok([self.text(name)?, self.text(value)?, self.text(timestamp)?])
    }

    fn items(&self, value: Value) -> Result<&[Value], Refusal> {
        let Value::Sequence(index) = value else { return Err(Refusal::Form) };
        Ok(&self.sequences[index as usize])
    }

    fn pair(&self, value: Value) -> Result<[Value; 2], Refusal> {
        self.items(value)?.try_into().map_err(|_| Refusal::Form)
    }

    fn text(&self, value: Value) -> Result<&[u8], Refusal> {
        let (Value::Text(start, end) | Value::Number(start, end)) = value else { return Err(Refusal::Form) };
        Ok(&self.texts[start as usize..end as usize])
    }
}

fn small(index: usize) -> Result<u32, Refusal> {
    index.try_into().map_err(|_| Refusal::TooLong)
}

/// Consumes `count` hexadecimal digits from `text`.
fn hex(text: &mut &[u8], count: usize) -> Result<u32, Refusal> {
    let digits = text.split_off(..count).and_then(|digits| str::from_utf8(digits).ok());
    digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()).ok_or(Refusal::Damaged)
}

/// Decodes a Python 2 `str` in `repr` form.
fn unescape(mut text: &[u8], into: &mut Vec<u8>) -> Result<(), Refusal> {
    while let Some(&byte) = text.split_off_first() {
        match (byte, text.split_first()) {
            (b'\\', Some((&escape @ (b'x' | b'n' | b'r' | b't' | b'\\' | b'\'' | b'"'), rest))) => {
                text = rest;
                into.push(match escape {
                    b'x' => hex(&mut text, 2)?.to_le_bytes()[0],
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    itself => itself,
                });
            }
            _ => into.push(byte),
        }
    }
    Ok(())
}

/// Reads Python's `raw-unicode-escape`: Latin-1 with `\uXXXX` and `\UXXXXXXXX`.
fn unescape_unicode(mut text: &[u8], into: &mut Vec<u8>) -> Result<(), Refusal> {
    while let Some(&byte) = text.split_off_first() {
        let letter = match (byte, text.split_first()) {
            (b'\\', Some((&escape @ (b'u' | b'U'), rest))) => {
                text = rest;
                // A lone surrogate becomes a control character, which is invalid in a name.
                char::from_u32(hex(&mut text, if escape == b'u' { 4 } else { 8 })?).unwrap_or('\x1a')
            }
            _ => char::from(byte),
        };
        into.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn lines(pickle: &[u8]) -> Result<String, Refusal> {
        let mut lines = Vec::new();
        let result = to_lines(pickle, &Rules::default(), &mut lines);
        assert!(result.is_ok() || lines.is_empty());
        result.map(|()| String::from_utf8_lossy(&lines).into_owned())
    }

    /// Python 3 pickles are tested in `tests/suites/interop/pickle.rs`.
    #[test]
    fn the_pickles_of_other_senders_become_lines() {
        for (sender, pickle, line) in [
            (
                "Python 2",
                &b"(lp0\n(S'caf\\xc3\\xa9.it\\'s'\np1\n(I1700000000\nF0.5\ntp2\ntp3\na."[..],
                "café.it's 0.5 1700000000\n",
            ),
            ("Dropwizard", b"(l(S'a\\b'\n(L1700000000L\nS'2.50'\ntta.", "a\\b 2.50 1700000000\n"),
            ("Go", b"\x80\x02((U\x01a(J\x00\xf1SeG@\x04\0\0\0\0\0\0ttl.", "a 2.5 1700000000\n"),
            ("none", b"].", ""),
        ] {
            assert_eq!(lines(pickle).as_deref(), Ok(line), "{sender}");
        }
    }

    #[test]
    fn a_field_cannot_pass_for_another() {
        assert_eq!(lines(b"]U\x00K\x02K\x01\x86\x86a.").unwrap(), "(empty string) 1 2\n");
        assert_eq!(lines(b"]U\x07a 1 2\nbK\x02K\x01\x86\x86a.").unwrap(), "a 1 2 b 1 2\n");
        assert_eq!(lines(b"]U\x02a K\x02K\x01\x86\x86a.").unwrap(), "(space in name) a  1 2\n");
    }

    #[test]
    fn only_the_malformed_item_is_rejected() {
        let refused = format!("({})\n", Refusal::Form);
        assert_eq!(
            lines(b"]U\x01bK\x02K\x01\x87aU\x01aK\x02K\x01\x86\x86a."),
            Ok(format!("{refused}a 1 2\n"))
        );
        assert_eq!(lines(b"]NK\x02K\x01\x86\x86a.").as_ref(), Ok(&refused));
        assert_eq!(lines(b"]q\0h\0a."), Ok(refused));
    }

    #[test]
    fn everything_else_is_rejected() {
        let repeated = |byte| {
            [&b"](X\0\x10\0\0"[..], &[byte; 4096], b"K\x02K\x01\x86\x86q\0", &b"h\0".repeat(1024), b"e."]
                .concat()
        };
        for (pickle, refusal) in [
            (&b"cos\nsystem\n(S'true'\ntR."[..], Refusal::Instruction(b'c')),
            (b"\x80\x04\x8c\x02os\x8c\x06system\x93.", Refusal::Instruction(0x93)),
            (b"}.", Refusal::Instruction(b'}')),
            (b"K\x01.", Refusal::Form),
            (b"", Refusal::Damaged),
            (b"X\xff\xff\xff\xff.", Refusal::Damaged),
            (b"h\x01.", Refusal::Damaged),
            (b"]r\xff\xff\xff\xff.", Refusal::Damaged),
            (&[b')'; SEQUENCES_MAX + 1], Refusal::Form),
            (&[&b")"[..], &vec![0x94; MEMO_MAX + 1]].concat(), Refusal::Form),
            (&repeated(b'a'), Refusal::TooLong),
            (&repeated(b' '), Refusal::TooLong),
        ] {
            assert_eq!(lines(pickle), Err(refusal));
        }
    }

    #[test]
    fn a_high_key_costs_no_more_memory_than_a_low_one() {
        let memo = |pickle| {
            let mut machine = Machine { rest: pickle, ..Machine::default() };
            machine.run().unwrap();
            machine.memo.capacity()
        };
        assert_eq!(memo(&b"]r\0\0\x10\0j\0\0\x10\0."[..]), memo(b"]q\0h\0."));
    }

    #[test]
    fn deep_nesting_needs_no_stack() {
        assert_eq!(
            lines(&[&b")"[..], &[0x85; SEQUENCES_MAX - 1], b"."].concat()),
            Ok(format!("({})\n", Refusal::Form))
        );
    }

    proptest! {
        #[test]
        fn no_program_panics(
            program in vec(select(&b"(])ltae\x85\x86\x87\x94qhKJ\x8aUSVG\\ux'\n\0\x01\x02\xff."[..]), 0..40),
        ) {
            drop(lines(&program));
        }
    }

    #[test]
    fn a_clean_rule_replaces_spaces() {
        let mesh = topology::Topology::parse("mesh: m\nagents: { a: { rules: [{ clean: a** }] } }").unwrap();
        let (rules, mut lines) = (Rules::new(&mesh.agents[0].rules), Vec::new());
        to_lines(b"]U\x04a b K\x02K\x01\x86\x86aU\x03b aK\x02K\x01\x86\x86a.", &rules, &mut lines).unwrap();
        assert_eq!(lines, b"a_b_ 1 2\nb a 1 2\n");
    }
}
