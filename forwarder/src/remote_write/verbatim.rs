//! The fast path for series that are already encoded like the entries of a piece, and can be copied verbatim.
//!
//! Nearly all version 1.0 series qualify: they have sorted labels with classic names, and one float sample. Parsing and
//! re-encoding them would produce the same bytes and take several times as long.

use topology::exporter_label::sample::is_classic;
use topology::exporter_label::{TagEdits, write_tag};

use super::NAME;
use super::protobuf::{Fields, put_nested, varint};
use super::series::write_labels;

const IN_A_NAME: u8 = 1;
const IN_A_VALUE: u8 = 2;
/// For each byte, a bitmask of the contexts in a line where it needs no escaping.
const PLACES: [u8; 256] = {
    let (mut places, mut byte) = ([0; 256], b'!');
    while byte <= b'~' {
        places[byte as usize] = match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' => IN_A_NAME | IN_A_VALUE,
            b';' | b'~' => 0,
            _ => IN_A_VALUE,
        };
        byte += 1;
    }
    places
};
/// A series up to this size is within all limits, even with the tags that rules may add.
const BYTES_MAX: usize = 4096;
/// Graphite reserves the tag `name`. A `name` label maps to this tag, unless another label already uses it.
const TAG_FOR_NAME: &str = "exported_name";

/// A valid series with one float.
#[derive(Debug, Clone, Copy)]
pub struct Verbatim<'a> {
    /// Its field in the message.
    pub(super) field: &'a [u8],
    /// See [`super::Series::write_key`].
    pub key: &'a [u8],
    /// The rest of the field, after the key.
    sample: &'a [u8],
    /// The length of its [name](super::Series::name).
    pub(super) name_bytes: usize,
    /// In ms since the Unix epoch.
    pub time_ms: i64,
}

impl<'a> Verbatim<'a> {
    /// Reads the next of the message's `fields`, if it is a series that can be copied.
    pub(super) fn read(fields: &mut Fields<'a>) -> Option<Self> {
        // The length must be in its shortest form.
        let (&[0x0a, ..0x80, ..] | &[0x0a, _, 1..0x80, ..]) = fields.0 else { return None };
        let before = fields.0;
        let mut rest = fields.next().ok()??.1.bytes().ok()?;
        let field = &before[..before.len() - fields.0.len()];
        let all = rest;
        let (mut before, name) =
            take_label(&mut rest).filter(|&(label, name)| label == NAME && is_metric(name))?;
        let (mut name_bytes, mut is_tag_taken) = (name.len(), false);
        while rest.first() == Some(&0x0a) {
            let (label, value) = take_label(&mut rest)?;
            is_tag_taken |= label == TAG_FOR_NAME.as_bytes();
            let is_plain = is_name(label) && !value.is_empty() && !(is_tag_taken && label == b"name");
            before = (is_plain && before.iter().lt(label)).then_some(label)?;
            name_bytes += tag_bytes(label, value)?;
        }
        let (key, sample) = all.split_at(all.len() - rest.len());
        let time_ms = time_of(take_short(2, &mut rest)?)?;
        ((rest.is_empty() || is_metadata_and_start(rest)) && field.len() <= BYTES_MAX).then_some(Self {
            field,
            key,
            sample,
            name_bytes,
            time_ms,
        })
    }

    /// Like [`super::Series::retag`]. The result is written to `buffer`.
    #[inline]
    pub fn retagged(self, edits: &TagEdits, buffer: &'a mut Vec<u8>) -> Self {
        if edits.is_empty() {
            return self;
        }
        let (mut name_bytes, mut key_bytes) = (self.name_bytes, 0);
        buffer.clear();
        put_nested(1, buffer, |out| {
            let (start, mut rest) = (out.len(), self.key);
            for (label, value) in edits.labels().iter().map(|it| (it.0.as_bytes(), it.1.as_bytes())) {
                let earlier = rest;
                while take_label_if(&mut rest, |own| own < label).is_some() {}
                out.extend_from_slice(&earlier[..earlier.len() - rest.len()]);
                name_bytes -= take_label_if(&mut rest, |own| own == label)
                    .and_then(|old| tag_bytes(label, old))
                    .unwrap_or(0);
                if !value.is_empty() {
                    write_labels(&[(label, value)], &mut None, out);
                    name_bytes += label.len() + value.len() + ";=".len();
                }
            }
            out.extend_from_slice(rest);
            key_bytes = out.len() - start;
            out.extend_from_slice(self.sample);
        });
        let key = &buffer[buffer.len() - self.sample.len() - key_bytes..][..key_bytes];
        Self { field: buffer, key, name_bytes, ..self }
    }
}

/// Consumes the next label if `is_wanted` accepts its name, and returns its value.
#[inline]
fn take_label_if<'a>(rest: &mut &'a [u8], is_wanted: impl Fn(&[u8]) -> bool) -> Option<&'a [u8]> {
    let mut after = *rest;
    let (_, value) = take_label(&mut after).filter(|(label, _)| is_wanted(label))?;
    *rest = after;
    Some(value)
}

/// The number of bytes that a label adds to the tagged series name. `None` if its value is not UTF-8.
#[inline]
fn tag_bytes(label: &[u8], value: &[u8]) -> Option<usize> {
    if label != b"name" && fits(value, IN_A_VALUE) {
        return Some(label.len() + value.len() + ";=".len());
    }
    let (label, value) = (str::from_utf8(label).ok()?, str::from_utf8(value).ok()?);
    let mut written = String::with_capacity(256);
    write_tag(if label == "name" { TAG_FOR_NAME } else { label }, (label, value), true, &mut written);
    Some(written.len())
}

/// Whether `rest` consists of metadata and an optional start timestamp, as [`super::Series`] writes them.
fn is_metadata_and_start(mut rest: &[u8]) -> bool {
    let Some([0x08, 1..0x80, texts @ ..]) = take_long(5, &mut rest) else { return false };
    let mut texts = texts;
    let is_start = match rest {
        [] => true,
        [0x30, low @ .., 1..0x80] => low.len() < 9 && low.iter().all(|&byte| byte >= 0x80),
        _ => false,
    };
    is_start && take_long(4, &mut texts).and(take_short(5, &mut texts)).is_some() && texts.is_empty()
}

/// Like [`take_short`], but also accepts a two-byte length.
#[inline]
fn take_long<'a>(number: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let &[key, low @ 0x80..=0xff, high @ 1..0x80, ..] = *rest else { return take_short(number, rest) };
    rest.split_off(..3 + usize::from(low & 0x7f) + (usize::from(high) << 7))?
        .get(3..)
        .filter(|_| key == number << 3 | 2)
}

/// The timestamp of a sample that contains only a float and a timestamp, in that order. A zero float may be omitted.
#[inline]
fn time_of(sample: &[u8]) -> Option<i64> {
    let ([0x09, _, _, _, _, _, _, _, _, 0x10, time @ ..] | [0x10, time @ ..]) = sample else { return None };
    let mut rest = time;
    varint(&mut rest).ok().filter(|_| rest.is_empty()).map(u64::cast_signed)
}

#[inline]
fn take_label<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut fields = take_long(1, rest)?;
    let label = (take_short(1, &mut fields)?, take_long(2, &mut fields)?);
    fields.is_empty().then_some(label)
}

/// Consumes field `number` and returns its content, if it has a one-byte length.
#[inline]
fn take_short<'a>(number: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let &[key, length @ ..0x80] = rest.split_off(..2)? else { return None };
    rest.split_off(..length.into()).filter(|_| key == number << 3 | 2)
}

fn is_metric(text: &[u8]) -> bool {
    is_name(text) || !text.is_empty() && is_classic(text, b"_:")
}

fn is_name(text: &[u8]) -> bool {
    matches!(text, [b'a'..=b'z', ..]) && fits(text, IN_A_NAME)
}

/// Whether `text` needs no escaping in the context `place`.
fn fits(text: &[u8], place: u8) -> bool {
    text.iter().fold(place, |places, &byte| places & PLACES[usize::from(byte)]) != 0
}
