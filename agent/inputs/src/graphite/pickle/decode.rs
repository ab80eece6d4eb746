//! Decodes a pickle of `[(name, (timestamp, value)), ...]` into lines. Does no I/O.
//!
//! A pickle is a program for a stack machine. This decoder supports the opcodes of protocols 0 to 5 that build lists,
//! tuples, strings and numbers, as documented in Python's `pickletools`. A message with any other opcode is rejected,
//! so nothing is ever imported or called. The decoder does not recurse.

use std::io::{self, Write};

use foldhash::HashMap;
use pipeline::ingest::NodeMetricRules;
use topology::exporter_label::sample::ShortestFloat;

use super::MAX_MESSAGE_BYTES;

/// The maximum decoded size of a message. A pickle needs only two bytes to repeat a long name.
const MAX_DECODED_BYTES: usize = 4 << 20;
/// The maximum number of lists and tuples per message. A metric uses two and occupies at least eight bytes.
const MAX_SEQUENCES: usize = MAX_MESSAGE_BYTES / 4;
/// The maximum number of memo entries per message. A memoized metric uses three and occupies at least twelve bytes.
const MAX_MEMO_ENTRIES: usize = MAX_MESSAGE_BYTES / 3;

/// The supported opcodes, named as in `pickletools`.
mod opcode {
    // Framing.
    pub(super) const PROTO: u8 = 0x80;
    pub(super) const FRAME: u8 = 0x95;
    pub(super) const STOP: u8 = b'.';

    // Lists and tuples.
    pub(super) const MARK: u8 = b'(';
    pub(super) const EMPTY_LIST: u8 = b']';
    pub(super) const EMPTY_TUPLE: u8 = b')';
    pub(super) const TUPLE1: u8 = 0x85;
    pub(super) const TUPLE2: u8 = 0x86;
    pub(super) const TUPLE3: u8 = 0x87;
    pub(super) const LIST: u8 = b'l';
    pub(super) const TUPLE: u8 = b't';
    pub(super) const APPEND: u8 = b'a';
    pub(super) const APPENDS: u8 = b'e';

    // The memo.
    pub(super) const MEMOIZE: u8 = 0x94;
    pub(super) const PUT: u8 = b'p';
    pub(super) const BINPUT: u8 = b'q';
    pub(super) const LONG_BINPUT: u8 = b'r';
    pub(super) const GET: u8 = b'g';
    pub(super) const BINGET: u8 = b'h';
    pub(super) const LONG_BINGET: u8 = b'j';

    // Strings.
    pub(super) const SHORT_BINSTRING: u8 = b'U';
    pub(super) const SHORT_BINBYTES: u8 = b'C';
    pub(super) const SHORT_BINUNICODE: u8 = 0x8c;
    pub(super) const BINSTRING: u8 = b'T';
    pub(super) const BINBYTES: u8 = b'B';
    pub(super) const BINUNICODE: u8 = b'X';
    pub(super) const STRING: u8 = b'S';
    pub(super) const UNICODE: u8 = b'V';

    // Numbers and constants.
    pub(super) const INT: u8 = b'I';
    pub(super) const FLOAT: u8 = b'F';
    pub(super) const LONG: u8 = b'L';
    pub(super) const BININT1: u8 = b'K';
    pub(super) const BININT2: u8 = b'M';
    pub(super) const BININT: u8 = b'J';
    pub(super) const LONG1: u8 = 0x8a;
    pub(super) const BINFLOAT: u8 = b'G';
    pub(super) const NONE: u8 = b'N';
    pub(super) const NEWTRUE: u8 = 0x88;
    pub(super) const NEWFALSE: u8 = 0x89;

    pub(super) fn pushes_string(opcode: u8) -> bool {
        matches!(
            opcode,
            SHORT_BINSTRING
                | SHORT_BINBYTES
                | SHORT_BINUNICODE
                | BINSTRING
                | BINBYTES
                | BINUNICODE
                | STRING
                | UNICODE
        )
    }
}

/// Why a client's message was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PickleError {
    #[error("the data is not a pickle: send plaintext lines to the listen.graphite port, and do not use TLS")]
    WrongProtocol,
    #[error("the pickle exceeds 1 MiB, or 4 MiB when decoded: send fewer metrics per message")]
    TooLong,
    #[error("the client stopped in the middle of a pickle, so that pickle's metrics were not stored")]
    Truncated,
    #[error(
        "unsupported pickle opcode {0:#04x}: send only lists, tuples, strings and numbers, not objects \
         such as Decimal or numpy.float64"
    )]
    UnsupportedOpcode(u8),
    #[error("the pickle is corrupt: prefix each pickle with its length as a 4-byte big-endian integer")]
    Corrupt,
    #[error("the pickle does not have the form [(name, (timestamp, value)), ...]")]
    WrongStructure,
}

impl From<PickleError> for io::Error {
    fn from(error: PickleError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Appends one line per metric in `pickle`, or nothing on error. The fields are validated later, like any other line. A
/// name that contains whitespace would fail validation before it reaches the `rules`, so whitespace is replaced here if
/// a `clean` rule matches.
pub(crate) fn pickle_to_lines(
    pickle: &[u8],
    rules: &NodeMetricRules,
    lines: &mut Vec<u8>,
) -> Result<(), PickleError> {
    let mut decoder = PickleDecoder { input: pickle, ..PickleDecoder::default() };
    let metrics = decoder.run()?;

    let start = lines.len();
    for &metric in decoder.sequence_items(metrics)? {
        match decoder.metric_fields(metric) {
            Ok([name, value, time]) if has_blanks(name) && rules.has_clean_rule_for(name) => {
                write_line([&blanks_to_underscores(name), value, time], lines);
            }
            Ok(fields) => write_line(fields, lines),
            // This line fails validation and becomes the item's dead letter.
            Err(error) => _ = writeln!(lines, "({error})"),
        }

        if lines.len() - start > MAX_DECODED_BYTES {
            lines.truncate(start);
            return Err(PickleError::TooLong);
        }
    }
    Ok(())
}

fn has_blanks(name: &[u8]) -> bool {
    memchr::memchr2(b' ', b'\t', name).is_some()
}

/// Replaces spaces and tabs with underscores.
fn blanks_to_underscores(name: &[u8]) -> Vec<u8> {
    name.iter()
        .map(|&byte| if matches!(byte, b' ' | b'\t') { b'_' } else { byte })
        .collect()
}

/// Writes one line. If a field is empty or contains whitespace or a newline, the line gets too many fields and becomes
/// a dead letter, so one field can never be mistaken for another. Only numbers may have surrounding whitespace. Fields
/// are written in full, so the output size limit also bounds the work.
fn write_line(fields: [&[u8]; 3], line: &mut Vec<u8>) {
    let [name, value, time] = fields;
    if name.trim_ascii() != name {
        line.extend_from_slice(b"(space in name) ");
    }

    for (field, separator) in [(name, b' '), (value, b' '), (time, b'\n')] {
        if field.trim_ascii().is_empty() {
            line.extend_from_slice(b"(empty string)");
        }
        line.extend(field.iter().map(|&byte| if byte == b'\n' { b' ' } else { byte }));
        line.push(separator);
    }
}

/// A stack machine value. Kept small, because every byte of a pickle can create one.
#[derive(Debug, Clone, Copy)]
enum PickleValue {
    /// A range of [`PickleDecoder::texts`].
    Text(u32, u32),
    /// The range of a number's digits, or of the word `None`.
    Number(u32, u32),
    /// An index into [`PickleDecoder::sequences`]: a list or a tuple.
    Sequence(u32),
}

/// The stack machine that runs one pickle.
#[derive(Default)]
struct PickleDecoder<'p> {
    /// The remaining opcodes.
    input: &'p [u8],
    stack: Vec<PickleValue>,
    /// The stack depths at which open sequences begin.
    marks: Vec<usize>,
    /// The memoized values. The sender controls the keys.
    memo: HashMap<u32, PickleValue>,
    /// All strings and numbers, concatenated as text.
    texts: Vec<u8>,
    /// The items of each list and tuple.
    sequences: Vec<Vec<PickleValue>>,
}

impl<'p> PickleDecoder<'p> {
    /// Runs the pickle, and returns the value that it builds.
    fn run(&mut self) -> Result<PickleValue, PickleError> {
        loop {
            let opcode = self.read_bytes(1)?[0];
            match opcode {
                opcode::STOP => return self.top_value(),
                // The protocol version and the frame length are not needed.
                opcode::PROTO => _ = self.read_bytes(1)?,
                opcode::FRAME => _ = self.read_bytes(8)?,

                opcode::MARK => self.marks.push(self.stack.len()),
                opcode::EMPTY_LIST | opcode::EMPTY_TUPLE => self.build_sequence(0)?,
                opcode::TUPLE1 => self.build_sequence(1)?,
                opcode::TUPLE2 => self.build_sequence(2)?,
                opcode::TUPLE3 => self.build_sequence(3)?,
                opcode::LIST | opcode::TUPLE => {
                    let count = self.pop_mark_and_count_values()?;
                    self.build_sequence(count)?;
                }
                opcode::APPEND => self.extend_sequence(1)?,
                opcode::APPENDS => {
                    let count = self.pop_mark_and_count_values()?;
                    self.extend_sequence(count)?;
                }

                opcode::MEMOIZE => self.memoize_top(self.memo.len())?,
                opcode::PUT | opcode::BINPUT | opcode::LONG_BINPUT => {
                    let key = self.read_memo_key(opcode)?;
                    self.memoize_top(key)?;
                }
                opcode::GET | opcode::BINGET | opcode::LONG_BINGET => {
                    let key = index_to_u32(self.read_memo_key(opcode)?)?;
                    let value = *self.memo.get(&key).ok_or(PickleError::Corrupt)?;
                    self.stack.push(value);
                }

                _ => self.push_scalar(opcode)?,
            }
        }
    }

    /// Reads the string or number argument of `opcode`, and pushes it onto the stack.
    fn push_scalar(&mut self, opcode: u8) -> Result<(), PickleError> {
        let start = index_to_u32(self.texts.len())?;
        let value = if opcode::pushes_string(opcode) {
            self.decode_string(opcode)?;
            PickleValue::Text(start, index_to_u32(self.texts.len())?)
        } else {
            self.decode_number(opcode)?;
            PickleValue::Number(start, index_to_u32(self.texts.len())?)
        };

        self.stack.push(value);
        Ok(())
    }

    /// Reads the string argument of `opcode`, and appends it to `texts`.
    fn decode_string(&mut self, opcode: u8) -> Result<(), PickleError> {
        match opcode {
            opcode::SHORT_BINSTRING | opcode::SHORT_BINBYTES | opcode::SHORT_BINUNICODE => {
                let text = self.read_length_prefixed(1)?;
                self.texts.extend_from_slice(text);
            }
            opcode::BINSTRING | opcode::BINBYTES | opcode::BINUNICODE => {
                let text = self.read_length_prefixed(4)?;
                self.texts.extend_from_slice(text);
            }
            opcode::STRING => match self.read_line()? {
                [b'\'', text @ .., b'\''] | [b'"', text @ .., b'"'] => {
                    unescape_python_string(text, &mut self.texts)?
                }
                _ => return Err(PickleError::Corrupt),
            },
            opcode::UNICODE => {
                let text = self.read_line()?;
                unescape_unicode(text, &mut self.texts)?;
            }
            _ => return Err(PickleError::UnsupportedOpcode(opcode)),
        }
        Ok(())
    }

    /// Reads the number argument of `opcode`, and appends it to `texts` in decimal.
    fn decode_number(&mut self, opcode: u8) -> Result<(), PickleError> {
        match opcode {
            opcode::NONE => self.texts.extend_from_slice(b"None"),
            opcode::NEWTRUE => self.texts.extend_from_slice(b"1"),
            opcode::NEWFALSE => self.texts.extend_from_slice(b"0"),

            opcode::INT => {
                let digits = self.read_line()?;
                self.texts.extend_from_slice(digits);
            }
            opcode::FLOAT => {
                let digits = self.read_line()?;
                self.texts
                    .extend_from_slice(digits.strip_suffix(b".0").unwrap_or(digits));
            }
            opcode::LONG => {
                let digits = self.read_line()?;
                self.texts
                    .extend_from_slice(digits.strip_suffix(b"L").unwrap_or(digits));
            }

            opcode::BININT1 => {
                let number = self.read_unsigned(1)?;
                self.write_number(number);
            }
            opcode::BININT2 => {
                let number = self.read_unsigned(2)?;
                self.write_number(number);
            }
            opcode::BININT => {
                let bytes = self.read_bytes(4)?;
                self.write_signed_integer(bytes);
            }
            opcode::LONG1 => {
                let bytes = self.read_length_prefixed(1)?;
                self.write_signed_integer(bytes);
            }
            opcode::BINFLOAT => {
                let bytes = self.read_bytes(8)?.try_into().map_err(|_| PickleError::Corrupt)?;
                self.write_number(ShortestFloat(f64::from_be_bytes(bytes)));
            }

            _ => return Err(PickleError::UnsupportedOpcode(opcode)),
        }
        Ok(())
    }

    /// Converts a little-endian two's complement integer to decimal and appends it.
    fn write_signed_integer(&mut self, bytes: &[u8]) {
        let (low_bytes, high_bytes) = bytes.split_at(bytes.len().saturating_sub(size_of::<i128>()));
        let is_negative = high_bytes.last().is_some_and(|byte| *byte >= 0x80);
        let sign_extension = if is_negative { -1 } else { 0 };
        let number = high_bytes
            .iter()
            .rfold(sign_extension, |number, &byte| number << 8 | i128::from(byte));

        if low_bytes.is_empty() {
            self.write_number(number);
        } else {
            // The low bytes are beyond the precision of a float, so they only scale it.
            let approximation = low_bytes.iter().fold(number as f64, |number, _| number * 256.0);
            self.write_number(approximation);
        }
    }

    fn write_number(&mut self, number: impl std::fmt::Display) {
        // Writing to a `Vec` cannot fail.
        _ = write!(self.texts, "{number}");
    }

    fn read_bytes(&mut self, count: usize) -> Result<&'p [u8], PickleError> {
        self.input.split_off(..count).ok_or(PickleError::Corrupt)
    }

    fn read_line(&mut self) -> Result<&'p [u8], PickleError> {
        let end = memchr::memchr(b'\n', self.input).ok_or(PickleError::Corrupt)?;
        Ok(&self.read_bytes(end + 1)?[..end])
    }

    /// Reads a little-endian unsigned integer of `width` bytes.
    fn read_unsigned(&mut self, width: usize) -> Result<usize, PickleError> {
        Ok(self
            .read_bytes(width)?
            .iter()
            .rfold(0, |number, &byte| number << 8 | usize::from(byte)))
    }

    /// Reads a byte string with a length prefix of `width` bytes.
    fn read_length_prefixed(&mut self, width: usize) -> Result<&'p [u8], PickleError> {
        let count = self.read_unsigned(width)?;
        self.read_bytes(count)
    }

    fn read_memo_key(&mut self, opcode: u8) -> Result<usize, PickleError> {
        match opcode {
            opcode::BINPUT | opcode::BINGET => self.read_unsigned(1),
            opcode::LONG_BINPUT | opcode::LONG_BINGET => self.read_unsigned(4),
            _ => {
                let digits = str::from_utf8(self.read_line()?).map_err(|_| PickleError::Corrupt)?;
                digits.parse().map_err(|_| PickleError::Corrupt)
            }
        }
    }

    /// Puts the top value into the memo.
    fn memoize_top(&mut self, key: usize) -> Result<(), PickleError> {
        if key > MAX_MESSAGE_BYTES {
            return Err(PickleError::Corrupt);
        }
        if self.memo.len() == MAX_MEMO_ENTRIES {
            return Err(PickleError::WrongStructure);
        }

        self.memo.insert(index_to_u32(key)?, self.top_value()?);
        Ok(())
    }

    fn top_value(&self) -> Result<PickleValue, PickleError> {
        self.stack.last().copied().ok_or(PickleError::Corrupt)
    }

    /// Removes the last mark, and counts the values above it.
    fn pop_mark_and_count_values(&mut self) -> Result<usize, PickleError> {
        let mark = self.marks.pop().ok_or(PickleError::Corrupt)?;
        self.stack.len().checked_sub(mark).ok_or(PickleError::Corrupt)
    }

    fn pop_values(&mut self, count: usize) -> Result<Vec<PickleValue>, PickleError> {
        let start = self.stack.len().checked_sub(count).ok_or(PickleError::Corrupt)?;
        Ok(self.stack.drain(start..).collect())
    }

    /// Replaces the top `count` values with a sequence that contains them.
    fn build_sequence(&mut self, count: usize) -> Result<(), PickleError> {
        if self.sequences.len() == MAX_SEQUENCES {
            return Err(PickleError::WrongStructure);
        }

        let items = self.pop_values(count)?;
        self.stack
            .push(PickleValue::Sequence(index_to_u32(self.sequences.len())?));
        self.sequences.push(items);
        Ok(())
    }

    /// Moves the top `count` values to the sequence below them.
    fn extend_sequence(&mut self, count: usize) -> Result<(), PickleError> {
        let items = self.pop_values(count)?;
        let PickleValue::Sequence(index) = self.top_value()? else {
            return Err(PickleError::Corrupt);
        };
        self.sequences[index as usize].extend(items);
        Ok(())
    }

    /// The name, value and timestamp of a metric.
    fn metric_fields(&self, metric: PickleValue) -> Result<[&[u8]; 3], PickleError> {
        let [name @ PickleValue::Text(..), point] = self.pair_items(metric)? else {
            return Err(PickleError::WrongStructure);
        };
        let [timestamp, value] = self.pair_items(point)?;
        Ok([self.scalar_text(name)?, self.scalar_text(value)?, self.scalar_text(timestamp)?])
    }

    fn sequence_items(&self, value: PickleValue) -> Result<&[PickleValue], PickleError> {
        let PickleValue::Sequence(index) = value else {
            return Err(PickleError::WrongStructure);
        };
        Ok(&self.sequences[index as usize])
    }

    fn pair_items(&self, value: PickleValue) -> Result<[PickleValue; 2], PickleError> {
        self.sequence_items(value)?
            .try_into()
            .map_err(|_| PickleError::WrongStructure)
    }

    fn scalar_text(&self, value: PickleValue) -> Result<&[u8], PickleError> {
        let (PickleValue::Text(start, end) | PickleValue::Number(start, end)) = value else {
            return Err(PickleError::WrongStructure);
        };
        Ok(&self.texts[start as usize..end as usize])
    }
}

fn index_to_u32(index: usize) -> Result<u32, PickleError> {
    index.try_into().map_err(|_| PickleError::TooLong)
}

/// Consumes `count` hexadecimal digits from `text`.
fn read_hex_digits(text: &mut &[u8], count: usize) -> Result<u32, PickleError> {
    let digits = text.split_off(..count).ok_or(PickleError::Corrupt)?;
    let digits = str::from_utf8(digits).map_err(|_| PickleError::Corrupt)?;
    u32::from_str_radix(digits, 16).map_err(|_| PickleError::Corrupt)
}

/// Decodes a Python 2 `str` in `repr` form.
fn unescape_python_string(mut text: &[u8], output: &mut Vec<u8>) -> Result<(), PickleError> {
    while let Some(&byte) = text.split_off_first() {
        match (byte, text.split_first()) {
            (b'\\', Some((&escape @ (b'x' | b'n' | b'r' | b't' | b'\\' | b'\'' | b'"'), rest))) => {
                text = rest;
                output.push(match escape {
                    b'x' => read_hex_digits(&mut text, 2)?.to_le_bytes()[0],
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    literal => literal,
                });
            }
            _ => output.push(byte),
        }
    }
    Ok(())
}

/// Reads Python's `raw-unicode-escape`: Latin-1 with `\uXXXX` and `\UXXXXXXXX`.
fn unescape_unicode(mut text: &[u8], output: &mut Vec<u8>) -> Result<(), PickleError> {
    while let Some(&byte) = text.split_off_first() {
        let character = match (byte, text.split_first()) {
            (b'\\', Some((&escape @ (b'u' | b'U'), rest))) => {
                text = rest;
                let digits = if escape == b'u' { 4 } else { 8 };
                let code_point = read_hex_digits(&mut text, digits)?;
                // A lone surrogate becomes a control character, which is invalid in a name.
                char::from_u32(code_point).unwrap_or('\x1a')
            }
            _ => char::from(byte),
        };
        output.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn decode_to_text(pickle: &[u8]) -> Result<String, PickleError> {
        let mut lines = Vec::new();
        let result = pickle_to_lines(pickle, &NodeMetricRules::default(), &mut lines);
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
            assert_eq!(decode_to_text(pickle).as_deref(), Ok(line), "{sender}");
        }
    }

    #[test]
    fn a_field_cannot_pass_for_another() {
        assert_eq!(decode_to_text(b"]U\x00K\x02K\x01\x86\x86a.").unwrap(), "(empty string) 1 2\n");
        assert_eq!(decode_to_text(b"]U\x07a 1 2\nbK\x02K\x01\x86\x86a.").unwrap(), "a 1 2 b 1 2\n");
        assert_eq!(decode_to_text(b"]U\x02a K\x02K\x01\x86\x86a.").unwrap(), "(space in name) a  1 2\n");
    }

    #[test]
    fn only_the_malformed_item_is_rejected() {
        let dead_letter = format!("({})\n", PickleError::WrongStructure);
        assert_eq!(
            decode_to_text(b"]U\x01bK\x02K\x01\x87aU\x01aK\x02K\x01\x86\x86a."),
            Ok(format!("{dead_letter}a 1 2\n"))
        );
        assert_eq!(decode_to_text(b"]NK\x02K\x01\x86\x86a.").as_ref(), Ok(&dead_letter));
        assert_eq!(decode_to_text(b"]q\0h\0a."), Ok(dead_letter));
    }

    #[test]
    fn everything_else_is_rejected() {
        let with_repeated_name = |byte| {
            [&b"](X\0\x10\0\0"[..], &[byte; 4096], b"K\x02K\x01\x86\x86q\0", &b"h\0".repeat(1024), b"e."]
                .concat()
        };

        for (pickle, error) in [
            (&b"cos\nsystem\n(S'true'\ntR."[..], PickleError::UnsupportedOpcode(b'c')),
            (b"\x80\x04\x8c\x02os\x8c\x06system\x93.", PickleError::UnsupportedOpcode(0x93)),
            (b"}.", PickleError::UnsupportedOpcode(b'}')),
            (b"K\x01.", PickleError::WrongStructure),
            (b"", PickleError::Corrupt),
            (b"X\xff\xff\xff\xff.", PickleError::Corrupt),
            (b"h\x01.", PickleError::Corrupt),
            (b"]r\xff\xff\xff\xff.", PickleError::Corrupt),
            (&[b')'; MAX_SEQUENCES + 1], PickleError::WrongStructure),
            (&[&b")"[..], &vec![0x94; MAX_MEMO_ENTRIES + 1]].concat(), PickleError::WrongStructure),
            (&with_repeated_name(b'a'), PickleError::TooLong),
            (&with_repeated_name(b' '), PickleError::TooLong),
        ] {
            assert_eq!(decode_to_text(pickle), Err(error));
        }
    }

    #[test]
    fn a_high_key_costs_no_more_memory_than_a_low_one() {
        let memo_capacity = |pickle| {
            let mut decoder = PickleDecoder { input: pickle, ..PickleDecoder::default() };
            decoder.run().unwrap();
            decoder.memo.capacity()
        };

        assert_eq!(memo_capacity(&b"]r\0\0\x10\0j\0\0\x10\0."[..]), memo_capacity(b"]q\0h\0."));
    }

    #[test]
    fn deep_nesting_needs_no_stack() {
        assert_eq!(
            decode_to_text(&[&b")"[..], &[0x85; MAX_SEQUENCES - 1], b"."].concat()),
            Ok(format!("({})\n", PickleError::WrongStructure))
        );
    }

    proptest! {
        #[test]
        fn no_program_panics(
            program in vec(select(&b"(])ltae\x85\x86\x87\x94qhKJ\x8aUSVG\\ux'\n\0\x01\x02\xff."[..]), 0..40),
        ) {
            drop(decode_to_text(&program));
        }
    }

    #[test]
    fn a_clean_rule_replaces_spaces() {
        let mesh = topology::Topology::parse("mesh: m\nagents: { a: { rules: [{ clean: a** }] } }").unwrap();
        let rules = NodeMetricRules::new(&mesh.agents[0].rules);
        let mut lines = Vec::new();

        pickle_to_lines(b"]U\x04a b K\x02K\x01\x86\x86aU\x03b aK\x02K\x01\x86\x86a.", &rules, &mut lines)
            .unwrap();

        assert_eq!(lines, b"a_b_ 1 2\nb a 1 2\n");
    }
}
