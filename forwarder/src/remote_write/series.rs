//! Parses one series from either protocol version, and converts it to entries.

use topology::exporter_label::sample::write_series;
use topology::exporter_label::{TagEdits, is_like_name};

use super::MessageError;
use super::histogram::Histogram;
use super::protobuf::{
    Fields, Malformed, Value, put_bytes, put_fixed64, put_nested, put_number, put_varint, varint,
};
use super::schema::{self, short_tag};

/// The label that holds the name of a series.
pub const NAME: &[u8] = b"__name__";
/// The maximum total number of labels, samples and exemplars per series. This bounds memory use.
const PARTS_MAX: usize = 1 << 18;
/// The maximum number of exemplars per entry.
const EXEMPLARS_MAX: usize = 64;
/// The approximate size of an entry without its labels and metadata texts.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The approximate size of a label without its name and value.
const LABEL_OVERHEAD_BYTES: usize = 2;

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

/// The field numbers that differ between the protocol versions.
struct VersionedFieldNumbers {
    series: u64,
    histograms: u64,
    exemplars: u64,
}

const V1_FIELDS: VersionedFieldNumbers = VersionedFieldNumbers {
    series: schema::V1_REQUEST_SERIES,
    histograms: schema::V1_SERIES_HISTOGRAMS,
    exemplars: schema::V1_SERIES_EXEMPLARS,
};
const V2_FIELDS: VersionedFieldNumbers = VersionedFieldNumbers {
    series: schema::V2_REQUEST_SERIES,
    histograms: schema::V2_SERIES_HISTOGRAMS,
    exemplars: schema::V2_SERIES_EXEMPLARS,
};

/// Counts down the labels, samples and exemplars that one series may still have.
struct SeriesElementBudget {
    remaining: usize,
}

impl SeriesElementBudget {
    fn spend_one(&mut self) -> Result<(), MessageError> {
        self.remaining = self.remaining.checked_sub(1).ok_or(MessageError::TooLarge)?;
        Ok(())
    }
}

impl<'a> Point<'a> {
    /// Whether a database can store it. Only a native histogram can be invalid.
    pub fn is_valid(&self) -> bool {
        self.float.is_some() || Histogram::read(self.bytes).is_some_and(|histogram| histogram.is_valid())
    }

    /// Whether `other` has the same value. Prometheus may change the buckets of a histogram, so only its sum and count
    /// are compared.
    pub(super) fn has_value_of(&self, other: &Point<'_>) -> bool {
        let Some([sum, count]) = self.sum_and_count() else { return false };
        let Some([other_sum, other_count]) = other.sum_and_count() else { return false };

        if sum.is_nan() {
            return sum.to_bits() == other_sum.to_bits();
        }
        sum == other_sum && count == other_count
    }

    /// A float has its value as the sum, and a count of 0. `None` for a malformed histogram.
    fn sum_and_count(&self) -> Option<[f64; 2]> {
        match self.float {
            Some(bits) => Some([f64::from_bits(bits), 0.0]),
            None => Some(Histogram::read(self.bytes)?.sum_and_count()),
        }
    }

    #[inline]
    pub(super) fn parse_float(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut point = Self { float: Some(0), time_ms: 0, bytes };
        let mut fields = Fields(bytes);
        while let Some(field) = fields.next()? {
            match field {
                (schema::SAMPLE_VALUE, Value::Fixed64(bits)) => point.float = Some(bits),
                (schema::SAMPLE_TIMESTAMP, Value::Varint(ms)) => point.time_ms = ms.cast_signed(),
                (schema::SAMPLE_VALUE | schema::SAMPLE_TIMESTAMP, _) => return Err(Malformed),
                _ => {}
            }
        }
        Ok(point)
    }

    #[inline]
    pub(super) fn parse_histogram(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut point = Self { float: None, time_ms: 0, bytes };
        let mut fields = Fields(bytes);
        while let Some(field) = fields.next()? {
            if let (schema::HISTOGRAM_TIMESTAMP, Value::Varint(ms)) = field {
                point.time_ms = ms.cast_signed();
            }
        }
        Ok(point)
    }
}

impl<'a> Series<'a> {
    pub(super) fn read(bytes: &'a [u8], symbols: Symbols<'_, 'a>) -> Result<Self, MessageError> {
        let field_numbers = if symbols.is_some() { V2_FIELDS } else { V1_FIELDS };
        let mut budget = SeriesElementBudget { remaining: PARTS_MAX };

        let mut series = Self::default();
        series.labels = read_labels(bytes, symbols, &mut budget, |number, value, budget| {
            match (number, value) {
                (schema::SERIES_SAMPLES, _) => series.points.push(Point::parse_float(value.bytes()?)?),
                _ if number == field_numbers.histograms => {
                    series.points.push(Point::parse_histogram(value.bytes()?)?);
                }
                _ if number == field_numbers.exemplars => {
                    series.exemplars.push(Exemplar::read(value.bytes()?, symbols, budget)?);
                }
                (schema::SERIES_METADATA, Value::Bytes(bytes)) => {
                    series.metadata = Metadata::read(bytes, symbols)?;
                }
                (schema::SERIES_START_TIMESTAMP, Value::Varint(ms)) => series.start_ms = ms,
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
        for (label, value) in edits.labels() {
            if !value.is_empty() {
                self.labels.push((label.as_bytes(), value.as_bytes()));
            }
        }
        self.labels.sort_unstable();
    }

    /// The number of its exemplars.
    pub fn exemplars(&self) -> usize {
        self.exemplars.len()
    }

    /// Its name in line format, with one tag per label. `None` if every Prometheus version would reject the labels, or
    /// a database could mistake a label for the metric name.
    pub fn name(&self) -> Option<String> {
        let has_duplicate_label = self.labels.windows(2).any(|pair| pair[0].0 == pair[1].0);
        if has_duplicate_label {
            return None;
        }

        let mut metric_name = None;
        let mut tags = Vec::new();
        for &(label, value) in &self.labels {
            let value = non_empty_str(value)?;
            if label == NAME {
                metric_name = Some(value);
                continue;
            }

            let label = non_empty_str(label)?;
            if is_like_name(label) {
                return None;
            }
            tags.push((label, value));
        }

        let mut tagged_name = String::with_capacity(256);
        write_series(metric_name?, &tags, &mut tagged_name);
        Some(tagged_name)
    }

    /// The approximate size of its entries in bytes.
    pub(super) fn entries_bytes(&self) -> usize {
        // Every entry repeats the labels and the metadata.
        let metadata_bytes = self.metadata.map_or(0, |metadata| metadata.help.len() + metadata.unit.len());
        let bytes_per_entry = estimate_label_bytes(&self.labels) + metadata_bytes + ENTRY_OVERHEAD_BYTES;
        let entry_count = self.points.len().max(1) + self.exemplars.len() / EXEMPLARS_MAX;

        let exemplar_bytes: usize =
            self.exemplars.iter().map(|exemplar| estimate_label_bytes(&exemplar.labels)).sum();
        bytes_per_entry.saturating_mul(entry_count).saturating_add(exemplar_bytes)
    }

    /// The sample and the exemplars of each of its entries. Exemplars stay with the last sample as far as they fit.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Option<&Point<'a>>, &[Exemplar<'a>])> {
        let (attached_exemplars, excess_exemplars) =
            self.exemplars.split_at(self.exemplars.len().min(EXEMPLARS_MAX));
        let earlier_points = &self.points[..self.points.len().saturating_sub(1)];

        let sample_entries = earlier_points.iter().map(|point| (Some(point), &[][..]));
        let combined_entry = match self.points.last() {
            None if attached_exemplars.is_empty() => None,
            last_point => Some((last_point, attached_exemplars)),
        };
        let exemplar_entries = excess_exemplars.chunks(EXEMPLARS_MAX).map(|exemplars| (None, exemplars));

        sample_entries.chain(combined_entry).chain(exemplar_entries)
    }

    /// Appends the unique key of the series: its labels, encoded as in a chunk.
    pub fn write_key(&self, out: &mut Vec<u8>) {
        write_labels(&self.labels, &mut None, out);
    }

    /// Appends the series with one `point` at most.
    pub(super) fn write(
        &self,
        point: Option<&Point<'_>>,
        exemplars: &[Exemplar<'_>],
        mut interner: Numbering<'_>,
        out: &mut Vec<u8>,
    ) {
        let field_numbers = if interner.is_some() { V2_FIELDS } else { V1_FIELDS };

        put_nested(short_tag(field_numbers.series), out, |out| {
            write_labels(&self.labels, &mut interner, out);

            if let Some(point) = point {
                let number =
                    if point.float.is_some() { schema::SERIES_SAMPLES } else { field_numbers.histograms };
                put_bytes(short_tag(number), point.bytes, out);
            }
            for exemplar in exemplars {
                put_nested(short_tag(field_numbers.exemplars), out, |out| {
                    exemplar.encode(&mut interner, out)
                });
            }

            if let Some(metadata) = self.metadata {
                put_nested(short_tag(schema::SERIES_METADATA), out, |out| metadata.write(&mut interner, out));
            }
            put_number(short_tag(schema::SERIES_START_TIMESTAMP), self.start_ms, out);
        });
    }
}

impl<'a> Exemplar<'a> {
    fn read(
        bytes: &'a [u8],
        symbols: Symbols<'_, 'a>,
        budget: &mut SeriesElementBudget,
    ) -> Result<Self, MessageError> {
        let mut exemplar = Self::default();
        exemplar.labels = read_labels(bytes, symbols, budget, |number, value, _| {
            match (number, value) {
                (schema::EXEMPLAR_VALUE, Value::Fixed64(bits)) => exemplar.bits = bits,
                (schema::EXEMPLAR_TIMESTAMP, Value::Varint(ms)) => exemplar.time_ms = ms,
                _ => {}
            }
            Ok(())
        })?;
        Ok(exemplar)
    }

    fn encode(&self, interner: &mut Numbering<'_>, out: &mut Vec<u8>) {
        write_labels(&self.labels, interner, out);
        put_fixed64(short_tag(schema::EXEMPLAR_VALUE), self.bits, out);
        put_number(short_tag(schema::EXEMPLAR_TIMESTAMP), self.time_ms, out);
    }
}

impl<'a> Metadata<'a> {
    /// Returns `None` if the metadata is empty.
    fn read(bytes: &'a [u8], symbols: Symbols<'_, 'a>) -> Result<Option<Self>, Malformed> {
        let mut metadata = Self::default();
        let mut fields = Fields(bytes);
        while let Some((number, value)) = fields.next()? {
            match (number, value, symbols) {
                (schema::METADATA_TYPE, Value::Varint(kind), _) => metadata.kind = kind,
                (schema::V1_METADATA_HELP, Value::Bytes(help), None) => metadata.help = help,
                (schema::V1_METADATA_UNIT, Value::Bytes(unit), None) => metadata.unit = unit,
                (schema::V2_METADATA_HELP, Value::Varint(index), Some(symbols)) => {
                    metadata.help = symbol(symbols, index)?;
                }
                (schema::V2_METADATA_UNIT, Value::Varint(index), Some(symbols)) => {
                    metadata.unit = symbol(symbols, index)?;
                }
                _ => {}
            }
        }

        if metadata == Self::default() {
            return Ok(None);
        }
        Ok(Some(metadata))
    }

    pub(super) fn write(self, interner: &mut Numbering<'_>, out: &mut Vec<u8>) {
        put_number(short_tag(schema::METADATA_TYPE), self.kind, out);

        if let Some(intern) = interner {
            put_number(short_tag(schema::V2_METADATA_HELP), intern(self.help), out);
            put_number(short_tag(schema::V2_METADATA_UNIT), intern(self.unit), out);
        } else {
            put_bytes(short_tag(schema::V1_METADATA_HELP), self.help, out);
            put_bytes(short_tag(schema::V1_METADATA_UNIT), self.unit, out);
        }
    }
}

/// Collects labels. Version 2 sends them as symbols that alternate between name and value.
struct LabelCollector<'a> {
    labels: Vec<Label<'a>>,
    /// A name whose value is the next symbol.
    pending_name: Option<&'a [u8]>,
}

impl<'a> LabelCollector<'a> {
    fn push_symbol(&mut self, text: &'a [u8]) {
        match self.pending_name.take() {
            Some(name) => self.labels.push((name, text)),
            None => self.pending_name = Some(text),
        }
    }
}

/// Reads the labels of a series or an exemplar, and passes the remaining fields to `on_other_field`. Each label and
/// field counts against `budget`.
fn read_labels<'a>(
    bytes: &'a [u8],
    symbols: Symbols<'_, 'a>,
    budget: &mut SeriesElementBudget,
    mut on_other_field: impl FnMut(u64, Value<'a>, &mut SeriesElementBudget) -> Result<(), MessageError>,
) -> Result<Vec<Label<'a>>, MessageError> {
    let mut collector = LabelCollector { labels: Vec::with_capacity(8), pending_name: None };
    let mut fields = Fields(bytes);
    while let Some((number, value)) = fields.next()? {
        budget.spend_one()?;
        if number != schema::LABELS {
            on_other_field(number, value, budget)?;
            continue;
        }

        match (symbols, value) {
            (None, _) => collector.labels.push(read_label(value.bytes()?)?),
            (Some(symbols), Value::Varint(index)) => collector.push_symbol(symbol(symbols, index)?),
            (Some(symbols), _) => {
                let mut packed_indices = value.bytes()?;
                while !packed_indices.is_empty() {
                    budget.spend_one()?;
                    let index = varint(&mut packed_indices)?;
                    collector.push_symbol(symbol(symbols, index)?);
                }
            }
        }
    }

    if collector.pending_name.is_some() {
        return Err(Malformed.into());
    }
    Ok(collector.labels)
}

fn read_label(bytes: &[u8]) -> Result<Label<'_>, Malformed> {
    let mut name: &[u8] = &[];
    let mut value: &[u8] = &[];

    let mut fields = Fields(bytes);
    while let Some((number, content)) = fields.next()? {
        match number {
            schema::V1_LABEL_NAME => name = content.bytes()?,
            schema::V1_LABEL_VALUE => value = content.bytes()?,
            _ => {}
        }
    }
    Ok((name, value))
}

fn symbol<'a>(symbols: &[&'a [u8]], index: u64) -> Result<&'a [u8], Malformed> {
    let index = usize::try_from(index).map_err(|_| Malformed)?;
    symbols.get(index).copied().ok_or(Malformed)
}

fn non_empty_str(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

fn estimate_label_bytes(labels: &[Label<'_>]) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len() + LABEL_OVERHEAD_BYTES).sum()
}

pub(super) fn write_labels(labels: &[Label<'_>], interner: &mut Numbering<'_>, out: &mut Vec<u8>) {
    if let Some(intern) = interner {
        // Version 2 has one packed list of symbol indices.
        put_nested(short_tag(schema::LABELS), out, |out| {
            for (name, value) in labels {
                put_varint(intern(name), out);
                put_varint(intern(value), out);
            }
        });
        return;
    }

    for (name, value) in labels {
        put_nested(short_tag(schema::LABELS), out, |out| {
            put_bytes(short_tag(schema::V1_LABEL_NAME), name, out);
            put_bytes(short_tag(schema::V1_LABEL_VALUE), value, out);
        });
    }
}
