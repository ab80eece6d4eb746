//! Parses one series from either protocol version, and converts it to entries.

use topology::exporter_label::sample::write_series;
use topology::exporter_label::{TagEdits, is_like_name};

use super::MessageError;
use super::histogram::Histogram;
use super::protobuf::{
    Fields, Malformed, Value, put_bytes, put_fixed64, put_nested, put_number, put_varint, varint,
};

/// The label that holds the name of a series.
pub const NAME: &[u8] = b"__name__";
/// The maximum total number of labels, samples and exemplars per series. This bounds memory use.
const PARTS_MAX: usize = 1 << 18;
/// The maximum number of exemplars per entry.
const EXEMPLARS_MAX: usize = 64;

/// The name and the value of a label.
pub type Label<'a> = (&'a [u8], &'a [u8]);
/// The symbol table of a version 2 message. `None` in version 1.
pub(super) type Symbols<'s, 'a> = Option<&'s [&'a [u8]]>;

/// Interns a string in the symbol table of a version 2 message, and returns its index. `None` in version 1.
type Numbering<'n> = Option<&'n mut dyn FnMut(&[u8]) -> u64>;

/// A series with its samples.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Series<'a> {
    /// Sorted by name. Empty labels are omitted, because Prometheus treats them as absent.
    pub labels: Vec<Label<'a>>,
    /// Its floats and native histograms.
    pub points: Vec<Point<'a>>,
    pub(super) exemplars: Vec<Exemplar<'a>>,
    pub(super) metadata: Option<Metadata<'a>>,
    /// The start timestamp of a counter, in ms since the Unix epoch. 0 if unknown.
    pub(super) start_ms: u64,
}

/// A sample. Both versions use the same encoding, so its bytes are kept as received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point<'a> {
    /// The bits of its value. `None` for a native histogram.
    pub float: Option<u64>,
    /// In ms since the Unix epoch.
    pub time_ms: i64,
    pub(super) bytes: &'a [u8],
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Exemplar<'a> {
    labels: Vec<Label<'a>>,
    bits: u64,
    time_ms: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Metadata<'a> {
    kind: u64,
    help: &'a [u8],
    unit: &'a [u8],
}

impl<'a> Point<'a> {
    /// Whether a database can store it. Only a native histogram can be invalid.
    pub fn is_valid(&self) -> bool {
        self.float.is_some() || Histogram::read(self.bytes).is_some_and(|it| it.is_valid())
    }

    /// Whether `other` has the same value. Prometheus may change the buckets of a histogram, so only its sum and count
    /// are compared.
    pub(super) fn has_value_of(&self, other: &Point<'_>) -> bool {
        let value = |it: &Point<'_>| match it.float {
            Some(bits) => Some([f64::from_bits(bits), 0.0]),
            None => Histogram::read(it.bytes).map(|it| it.sum_and_count()),
        };
        value(self).zip(value(other)).is_some_and(|(own, other)| {
            own == other || own[0].is_nan() && own[0].to_bits() == other[0].to_bits()
        })
    }

    #[inline]
    pub(super) fn read(is_histogram: bool, bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut point = Self { float: (!is_histogram).then_some(0), time_ms: 0, bytes };
        let mut fields = Fields(bytes);
        while let Some(field) = fields.next()? {
            match (is_histogram, field) {
                (false, (1, Value::Fixed64(bits))) => point.float = Some(bits),
                (false, (2, Value::Varint(ms))) | (true, (15, Value::Varint(ms))) => {
                    point.time_ms = ms.cast_signed()
                }
                (false, (1 | 2, _)) => return Err(Malformed),
                _ => {}
            }
        }
        Ok(point)
    }
}

impl<'a> Series<'a> {
    pub(super) fn read(bytes: &'a [u8], symbols: Symbols<'_, 'a>) -> Result<Self, MessageError> {
        let (mut series, mut room) = (Self::default(), PARTS_MAX);
        let (histogram, exemplar) = if symbols.is_some() { (3, 4) } else { (4, 3) };
        series.labels = read_labels(bytes, symbols, &mut room, |number, value, room| {
            match (number, value) {
                (2, value) => series.points.push(Point::read(false, value.bytes()?)?),
                (_, value) if number == histogram => series.points.push(Point::read(true, value.bytes()?)?),
                (_, value) if number == exemplar => {
                    series.exemplars.push(Exemplar::read(value.bytes()?, symbols, room)?);
                }
                (5, Value::Bytes(bytes)) => series.metadata = Metadata::read(bytes, symbols)?,
                (6, Value::Varint(ms)) => series.start_ms = ms,
                _ => {}
            }
            Ok(())
        })?;
        series.labels.retain(|(_, value)| !value.is_empty());
        series.labels.sort_unstable();
        Ok(series)
    }

    /// Sets and removes labels.
    pub fn retag(&mut self, edits: &'a TagEdits) {
        self.labels.retain(|(label, _)| !edits.replaces(label));
        let set = edits.labels().iter().filter(|(_, value)| !value.is_empty());
        self.labels.extend(set.map(|(label, value)| (label.as_bytes(), value.as_bytes())));
        self.labels.sort_unstable();
    }

    /// The number of its exemplars.
    pub fn exemplars(&self) -> usize {
        self.exemplars.len()
    }

    /// Its name in line format, with one tag per label. `None` if every Prometheus version would reject the labels, or
    /// a database could mistake a label for the metric name.
    pub fn name(&self) -> Option<String> {
        let has_twice = self.labels.windows(2).any(|pair| pair[0].0 == pair[1].0);
        let text = |bytes| str::from_utf8(bytes).ok().filter(|text| !text.is_empty());
        let (_, name) = self.labels.iter().find(|(label, _)| *label == NAME).filter(|_| !has_twice)?;
        let others = self.labels.iter().filter(|(label, _)| *label != NAME);
        let others: Option<Vec<_>> = others
            .map(|(label, value)| text(label).filter(|it| !is_like_name(it)).zip(text(value)))
            .collect();
        let mut tagged = String::with_capacity(256);
        write_series(text(name)?, &others?, &mut tagged);
        Some(tagged)
    }

    /// The approximate size of its entries in bytes.
    pub(super) fn entries_bytes(&self) -> usize {
        let texts = |labels: &[Label<'_>]| {
            labels.iter().map(|(name, value)| name.len() + value.len() + 2).sum::<usize>()
        };
        let each = texts(&self.labels) + self.metadata.map_or(0, |it| it.help.len() + it.unit.len()) + 32;
        let exemplars: usize = self.exemplars.iter().map(|it| texts(&it.labels)).sum();
        each.saturating_mul(self.points.len().max(1) + self.exemplars.len() / EXEMPLARS_MAX)
            .saturating_add(exemplars)
    }

    /// The sample and the exemplars of each of its entries. Exemplars stay with the last sample as far as they fit.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Option<&Point<'a>>, &[Exemplar<'a>])> {
        let (first, more) = self.exemplars.split_at(self.exemplars.len().min(EXEMPLARS_MAX));
        let (last, earlier) =
            self.points.split_last().map_or((None, &[][..]), |(last, rest)| (Some(last), rest));
        let has_last = last.is_some() || !first.is_empty();
        let earlier = earlier.iter().map(|point| (Some(point), &[][..]));
        earlier
            .chain(has_last.then_some((last, first)))
            .chain(more.chunks(EXEMPLARS_MAX).map(|some| (None, some)))
    }

    /// Appends the unique key of the series: its labels, encoded as in a piece.
    pub fn write_key(&self, out: &mut Vec<u8>) {
        write_labels(&self.labels, &mut None, out);
    }

    /// Appends the series with one `point` at most.
    pub(super) fn write(
        &self,
        (point, exemplars): (Option<&Point<'_>>, &[Exemplar<'_>]),
        mut symbol: Numbering<'_>,
        out: &mut Vec<u8>,
    ) {
        let (series, histogram, exemplar) = if symbol.is_some() { (5, 3, 4) } else { (1, 4, 3) };
        put_nested(series, out, |out| {
            write_labels(&self.labels, &mut symbol, out);
            if let Some(point) = point {
                put_bytes(if point.float.is_some() { 2 } else { histogram }, point.bytes, out);
            }
            for Exemplar { labels, bits, time_ms } in exemplars {
                put_nested(exemplar, out, |out| {
                    write_labels(labels, &mut symbol, out);
                    put_fixed64(2, *bits, out);
                    put_number(3, *time_ms, out);
                });
            }
            if let Some(metadata) = self.metadata {
                put_nested(5, out, |out| metadata.write(&mut symbol, out));
            }
            put_number(6, self.start_ms, out);
        });
    }
}

impl<'a> Exemplar<'a> {
    fn read(bytes: &'a [u8], symbols: Symbols<'_, 'a>, room: &mut usize) -> Result<Self, MessageError> {
        let (mut bits, mut time_ms) = (0, 0);
        let labels = read_labels(bytes, symbols, room, |number, value, _| {
            match (number, value) {
                (2, Value::Fixed64(found)) => bits = found,
                (3, Value::Varint(found)) => time_ms = found,
                _ => {}
            }
            Ok(())
        })?;
        Ok(Self { labels, bits, time_ms })
    }
}

impl<'a> Metadata<'a> {
    /// Returns `None` if the metadata is empty.
    fn read(bytes: &'a [u8], symbols: Symbols<'_, 'a>) -> Result<Option<Self>, Malformed> {
        let (mut metadata, mut fields) = (Self::default(), Fields(bytes));
        while let Some(field) = fields.next()? {
            match (field, symbols) {
                ((1, Value::Varint(kind)), _) => metadata.kind = kind,
                ((3, Value::Varint(number)), Some(symbols)) => metadata.help = symbol(symbols, number)?,
                ((4, Value::Varint(number)), Some(symbols)) => metadata.unit = symbol(symbols, number)?,
                ((4, Value::Bytes(help)), None) => metadata.help = help,
                ((5, Value::Bytes(unit)), None) => metadata.unit = unit,
                _ => {}
            }
        }
        Ok(Some(metadata).filter(|it| *it != Self::default()))
    }

    pub(super) fn write(self, symbol: &mut Numbering<'_>, out: &mut Vec<u8>) {
        put_number(1, self.kind, out);
        for (field, text) in [(3, self.help), (4, self.unit)] {
            match symbol {
                Some(symbol) => put_number(field, symbol(text), out),
                None => put_bytes(field + 1, text, out),
            }
        }
    }
}

/// Reads the labels of a series or an exemplar, and passes the remaining fields to `other`. Each label and field counts
/// against the budget `room`.
fn read_labels<'a>(
    bytes: &'a [u8],
    symbols: Symbols<'_, 'a>,
    room: &mut usize,
    mut other: impl FnMut(u64, Value<'a>, &mut usize) -> Result<(), MessageError>,
) -> Result<Vec<Label<'a>>, MessageError> {
    let take = |room: &mut usize| room.checked_sub(1).map(|left| *room = left).ok_or(MessageError::TooLarge);
    let (mut fields, mut labels, mut name) = (Fields(bytes), Vec::with_capacity(8), None);
    let mut refer = |text, labels: &mut Vec<_>| match name.take() {
        Some(name) => labels.push((name, text)),
        None => name = Some(text),
    };
    while let Some((number, value)) = fields.next()? {
        take(room)?;
        match (number, value, symbols) {
            (1, value, None) => labels.push(read_label(value.bytes()?)?),
            (1, Value::Varint(number), Some(symbols)) => refer(symbol(symbols, number)?, &mut labels),
            (1, value, Some(symbols)) => {
                let mut packed = value.bytes()?;
                while !packed.is_empty() {
                    take(room)?;
                    refer(symbol(symbols, varint(&mut packed)?)?, &mut labels);
                }
            }
            _ => other(number, value, room)?,
        }
    }
    if name.is_none() { Ok(labels) } else { Err(Malformed.into()) }
}

fn read_label(bytes: &[u8]) -> Result<Label<'_>, Malformed> {
    let (mut fields, mut label) = (Fields(bytes), (&[][..], &[][..]));
    while let Some((number, value)) = fields.next()? {
        match number {
            1 => label.0 = value.bytes()?,
            2 => label.1 = value.bytes()?,
            _ => {}
        }
    }
    Ok(label)
}

fn symbol<'a>(symbols: &[&'a [u8]], number: u64) -> Result<&'a [u8], Malformed> {
    usize::try_from(number).ok().and_then(|number| symbols.get(number).copied()).ok_or(Malformed)
}

pub(super) fn write_labels(labels: &[Label<'_>], symbol: &mut Numbering<'_>, out: &mut Vec<u8>) {
    if let Some(symbol) = symbol {
        let texts = labels.iter().flat_map(|&(name, value)| [name, value]);
        return put_nested(1, out, |out| texts.for_each(|text| put_varint(symbol(text), out)));
    }
    for (name, value) in labels {
        put_nested(1, out, |out| {
            put_bytes(1, name, out);
            put_bytes(2, value, out);
        });
    }
}
