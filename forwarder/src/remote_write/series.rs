//! Parses one series from either protocol version, and converts it to entries.

use smallvec::SmallVec;
use topology::exporter_label::sample::write_series_name;
use topology::exporter_label::{TagEdits, resembles_metric_name_label};

use super::RemoteWriteParseError;
use super::histogram::RemoteWriteHistogram;
use super::protobuf::{
    CONTINUATION_BIT, MalformedProtobufError, ProtobufReader, ProtobufValue, bytes_field_len,
    put_bytes_field, put_fixed64_field, put_message_field, put_nonzero_varint_field, put_varint, read_varint,
};
use super::schema::{self, LABEL_KEY, LABEL_NAME_KEY, LABEL_VALUE_KEY, narrow_field_number};

/// The label that holds the name of a series.
pub const NAME_LABEL: &[u8] = b"__name__";
/// The maximum total number of labels, samples and exemplars per series. This bounds memory use.
const MAX_SERIES_ELEMENTS: usize = 1 << 18;
/// The maximum number of exemplars per entry.
pub(super) const MAX_EXEMPLARS_PER_ENTRY: usize = 64;
/// Most series have at most this many labels.
const TYPICAL_LABEL_COUNT: usize = 12;
/// The approximate size of an entry without its labels and metadata texts.
const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The approximate size of a label without its name and value.
const LABEL_OVERHEAD_BYTES: usize = 2;

/// The name and the value of a label.
pub type LabelPair<'a> = (&'a [u8], &'a [u8]);
/// The symbol table of a version 2 message. `None` in version 1.
pub(super) type RemoteWriteSymbolTable<'s, 'a> = Option<&'s [&'a [u8]]>;

/// Interns a string in the symbol table of a version 2 message, and returns its index. `None` in version 1.
type SymbolInterner<'n> = Option<&'n mut dyn FnMut(&[u8]) -> u64>;

/// A series with its samples.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteWriteSeries<'a> {
    /// Sorted by name. Empty labels are omitted, because Prometheus treats them as absent.
    pub labels: Vec<LabelPair<'a>>,
    /// Its floats and native histograms.
    pub points: Vec<RemoteWriteSample<'a>>,
    pub(super) exemplars: Vec<SeriesExemplar<'a>>,
    pub(super) metadata: Option<SeriesMetadata<'a>>,
    /// The start timestamp of a counter, in ms since the Unix epoch. 0 if unknown.
    pub(super) start_ms: u64,
}

/// A sample. Both versions use the same encoding, so its bytes are kept as received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteWriteSample<'a> {
    /// The bits of its value. `None` for a native histogram.
    pub float_bits: Option<u64>,
    /// In ms since the Unix epoch.
    pub time_ms: i64,
    pub(super) bytes: &'a [u8],
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SeriesExemplar<'a> {
    labels: Vec<LabelPair<'a>>,
    value_bits: u64,
    time_ms: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SeriesMetadata<'a> {
    metric_type: u64,
    help: &'a [u8],
    unit: &'a [u8],
}

/// The field numbers that differ between the protocol versions.
struct RemoteWriteFieldNumbers {
    series: u64,
    histograms: u64,
    exemplars: u64,
}

const V1_FIELDS: RemoteWriteFieldNumbers = RemoteWriteFieldNumbers {
    series: schema::V1_REQUEST_SERIES,
    histograms: schema::V1_SERIES_HISTOGRAMS,
    exemplars: schema::V1_SERIES_EXEMPLARS,
};
const V2_FIELDS: RemoteWriteFieldNumbers = RemoteWriteFieldNumbers {
    series: schema::V2_REQUEST_SERIES,
    histograms: schema::V2_SERIES_HISTOGRAMS,
    exemplars: schema::V2_SERIES_EXEMPLARS,
};

/// Counts down the labels, samples and exemplars that one series may still have.
struct SeriesParseBudget {
    remaining: usize,
}

impl SeriesParseBudget {
    fn spend_one(&mut self) -> Result<(), RemoteWriteParseError> {
        self.remaining = self.remaining.checked_sub(1).ok_or(RemoteWriteParseError::TooLarge)?;
        Ok(())
    }
}

impl<'a> RemoteWriteSample<'a> {
    /// Whether a database can store it. Only a native histogram can be invalid.
    pub fn is_storable(&self) -> bool {
        self.float_bits.is_some()
            || RemoteWriteHistogram::parse(self.bytes).is_some_and(|histogram| histogram.is_valid())
    }

    /// Whether `other` has the same value. Prometheus may change the buckets of a histogram, so only its sum and count
    /// are compared.
    pub(super) fn has_same_value(&self, other: &RemoteWriteSample<'_>) -> bool {
        let Some([sum, count]) = self.sum_and_count() else {
            return false;
        };
        let Some([other_sum, other_count]) = other.sum_and_count() else {
            return false;
        };

        if sum.is_nan() {
            return sum.to_bits() == other_sum.to_bits();
        }
        sum == other_sum && count == other_count
    }

    /// A float has its value as the sum, and a count of 0. `None` for a malformed histogram.
    pub(super) fn sum_and_count(&self) -> Option<[f64; 2]> {
        match self.float_bits {
            Some(bits) => Some([f64::from_bits(bits), 0.0]),
            None => Some(RemoteWriteHistogram::parse(self.bytes)?.sum_and_count()),
        }
    }

    #[inline]
    pub(super) fn parse_float(bytes: &'a [u8]) -> Result<Self, MalformedProtobufError> {
        let mut point = Self { float_bits: Some(0), time_ms: 0, bytes };
        let mut fields = ProtobufReader(bytes);
        while let Some(field) = fields.next()? {
            match field {
                (schema::SAMPLE_VALUE, ProtobufValue::Fixed64(bits)) => point.float_bits = Some(bits),
                (schema::SAMPLE_TIMESTAMP, ProtobufValue::Varint(ms)) => point.time_ms = ms.cast_signed(),
                (schema::SAMPLE_VALUE | schema::SAMPLE_TIMESTAMP, _) => return Err(MalformedProtobufError),
                _ => {}
            }
        }
        Ok(point)
    }

    #[inline]
    pub(super) fn parse_histogram(bytes: &'a [u8]) -> Result<Self, MalformedProtobufError> {
        let mut point = Self { float_bits: None, time_ms: 0, bytes };
        let mut fields = ProtobufReader(bytes);
        while let Some(field) = fields.next()? {
            if let (schema::HISTOGRAM_TIMESTAMP, ProtobufValue::Varint(ms)) = field {
                point.time_ms = ms.cast_signed();
            }
        }
        Ok(point)
    }
}

impl<'a> RemoteWriteSeries<'a> {
    /// Whether its metadata declares a counter, histogram or summary. `None` if its type is unknown.
    pub fn has_cumulative_type(&self) -> Option<bool> {
        const UNKNOWN: u64 = 0;
        const COUNTER: u64 = 1;
        const HISTOGRAM: u64 = 3;
        const SUMMARY: u64 = 5;

        match self.metadata?.metric_type {
            UNKNOWN => None,
            COUNTER | HISTOGRAM | SUMMARY => Some(true),
            _ => Some(false),
        }
    }

    pub(super) fn parse(
        bytes: &'a [u8],
        symbols: RemoteWriteSymbolTable<'_, 'a>,
    ) -> Result<Self, RemoteWriteParseError> {
        let field_numbers = if symbols.is_some() { V2_FIELDS } else { V1_FIELDS };
        let mut budget = SeriesParseBudget { remaining: MAX_SERIES_ELEMENTS };

        let mut series = Self::default();
        series.labels =
            parse_labels(bytes, symbols, TYPICAL_LABEL_COUNT, &mut budget, |number, value, budget| {
                match (number, value) {
                    (schema::SERIES_SAMPLES, _) => {
                        series.points.push(RemoteWriteSample::parse_float(value.bytes()?)?)
                    }
                    _ if number == field_numbers.histograms => {
                        series
                            .points
                            .push(RemoteWriteSample::parse_histogram(value.bytes()?)?);
                    }
                    _ if number == field_numbers.exemplars => {
                        series
                            .exemplars
                            .push(SeriesExemplar::parse(value.bytes()?, symbols, budget)?);
                    }
                    (schema::SERIES_METADATA, ProtobufValue::Bytes(bytes)) => {
                        series.metadata = SeriesMetadata::parse(bytes, symbols)?;
                    }
                    (schema::SERIES_START_TIMESTAMP, ProtobufValue::Varint(ms)) => series.start_ms = ms,
                    _ => {}
                }
                Ok(())
            })?;

        series.labels.retain(|(_, value)| !value.is_empty());
        series.labels.sort_unstable();
        Ok(series)
    }

    /// Sets and removes labels.
    pub fn apply_tag_edits(&mut self, edits: &'a TagEdits) {
        self.labels.retain(|(label, _)| !edits.replaces_label(label));
        for (label, value) in edits.labels() {
            if !value.is_empty() {
                self.labels.push((label.as_bytes(), value.as_bytes()));
            }
        }
        self.labels.sort_unstable();
    }

    /// The number of its exemplars.
    pub fn exemplar_count(&self) -> usize {
        self.exemplars.len()
    }

    /// Its name in line format, with one tag per label. `None` if every Prometheus version would reject the labels, or
    /// a database could mistake a label for the metric name.
    pub fn tagged_name(&self) -> Option<String> {
        let mut name = String::with_capacity(256);
        self.write_tagged_name(&mut name)?;
        Some(name)
    }

    /// Appends [`Self::tagged_name`] to `out`.
    pub(super) fn write_tagged_name(&self, out: &mut String) -> Option<()> {
        let has_duplicate_label = self.labels.windows(2).any(|pair| pair[0].0 == pair[1].0);
        if has_duplicate_label {
            return None;
        }

        let mut metric_name = None;
        let mut tags = SmallVec::<_, TYPICAL_LABEL_COUNT>::new();
        for &(label, value) in &self.labels {
            let value = non_empty_str(value)?;
            if label == NAME_LABEL {
                metric_name = Some(value);
                continue;
            }

            let label = non_empty_str(label)?;
            if resembles_metric_name_label(label) {
                return None;
            }
            tags.push((label, value));
        }

        write_series_name(metric_name?, &tags, out);
        Some(())
    }

    /// The approximate size of its entries in bytes.
    pub(super) fn estimate_expanded_bytes(&self) -> usize {
        // Every entry repeats the labels and the metadata.
        let metadata_bytes = self
            .metadata
            .map_or(0, |metadata| metadata.help.len() + metadata.unit.len());
        let bytes_per_entry = estimate_label_bytes(&self.labels) + metadata_bytes + ENTRY_OVERHEAD_BYTES;
        let entry_count = self.points.len().max(1) + self.exemplars.len() / MAX_EXEMPLARS_PER_ENTRY;

        let exemplar_bytes: usize = self
            .exemplars
            .iter()
            .map(|exemplar| estimate_label_bytes(&exemplar.labels))
            .sum();
        bytes_per_entry
            .saturating_mul(entry_count)
            .saturating_add(exemplar_bytes)
    }

    /// The sample and the exemplars of each of its entries. Exemplars stay with the last sample as far as they fit.
    pub(super) fn split_into_entries(
        &self,
    ) -> impl Iterator<Item = (Option<&RemoteWriteSample<'a>>, &[SeriesExemplar<'a>])> {
        let (attached_exemplars, excess_exemplars) = self
            .exemplars
            .split_at(self.exemplars.len().min(MAX_EXEMPLARS_PER_ENTRY));
        let earlier_points = &self.points[..self.points.len().saturating_sub(1)];

        let sample_entries = earlier_points.iter().map(|point| (Some(point), &[][..]));
        let combined_entry = match self.points.last() {
            None if attached_exemplars.is_empty() => None,
            last_point => Some((last_point, attached_exemplars)),
        };
        let exemplar_entries = excess_exemplars
            .chunks(MAX_EXEMPLARS_PER_ENTRY)
            .map(|exemplars| (None, exemplars));

        sample_entries.chain(combined_entry).chain(exemplar_entries)
    }

    /// Appends the unique key of the series: its labels, encoded as in a chunk.
    pub fn append_encoded_labels(&self, out: &mut Vec<u8>) {
        write_labels(&self.labels, &mut None, out);
    }

    /// Appends the series with one `point` at most.
    pub(super) fn encode_entry(
        &self,
        point: Option<&RemoteWriteSample<'_>>,
        exemplars: &[SeriesExemplar<'_>],
        mut interner: SymbolInterner<'_>,
        out: &mut Vec<u8>,
    ) {
        let field_numbers = if interner.is_some() { V2_FIELDS } else { V1_FIELDS };

        put_message_field(narrow_field_number(field_numbers.series), out, |out| {
            write_labels(&self.labels, &mut interner, out);

            if let Some(point) = point {
                let number = if point.float_bits.is_some() {
                    schema::SERIES_SAMPLES
                } else {
                    field_numbers.histograms
                };
                put_bytes_field(narrow_field_number(number), point.bytes, out);
            }
            for exemplar in exemplars {
                put_message_field(narrow_field_number(field_numbers.exemplars), out, |out| {
                    exemplar.encode(&mut interner, out)
                });
            }

            if let Some(metadata) = self.metadata {
                put_message_field(narrow_field_number(schema::SERIES_METADATA), out, |out| {
                    metadata.encode(&mut interner, out)
                });
            }
            put_nonzero_varint_field(narrow_field_number(schema::SERIES_START_TIMESTAMP), self.start_ms, out);
        });
    }
}

impl<'a> SeriesExemplar<'a> {
    fn parse(
        bytes: &'a [u8],
        symbols: RemoteWriteSymbolTable<'_, 'a>,
        budget: &mut SeriesParseBudget,
    ) -> Result<Self, RemoteWriteParseError> {
        let mut exemplar = Self::default();
        exemplar.labels = parse_labels(bytes, symbols, 0, budget, |number, value, _| {
            match (number, value) {
                (schema::EXEMPLAR_VALUE, ProtobufValue::Fixed64(bits)) => exemplar.value_bits = bits,
                (schema::EXEMPLAR_TIMESTAMP, ProtobufValue::Varint(ms)) => exemplar.time_ms = ms,
                _ => {}
            }
            Ok(())
        })?;
        Ok(exemplar)
    }

    fn encode(&self, interner: &mut SymbolInterner<'_>, out: &mut Vec<u8>) {
        write_labels(&self.labels, interner, out);
        put_fixed64_field(narrow_field_number(schema::EXEMPLAR_VALUE), self.value_bits, out);
        put_nonzero_varint_field(narrow_field_number(schema::EXEMPLAR_TIMESTAMP), self.time_ms, out);
    }
}

impl<'a> SeriesMetadata<'a> {
    /// Returns `None` if the metadata is empty.
    pub(super) fn parse(
        bytes: &'a [u8],
        symbols: RemoteWriteSymbolTable<'_, 'a>,
    ) -> Result<Option<Self>, MalformedProtobufError> {
        let mut metadata = Self::default();
        let mut fields = ProtobufReader(bytes);
        while let Some((number, value)) = fields.next()? {
            match (number, value, symbols) {
                (schema::METADATA_TYPE, ProtobufValue::Varint(kind), _) => metadata.metric_type = kind,
                (schema::V1_METADATA_HELP, ProtobufValue::Bytes(help), None) => metadata.help = help,
                (schema::V1_METADATA_UNIT, ProtobufValue::Bytes(unit), None) => metadata.unit = unit,
                (schema::V2_METADATA_HELP, ProtobufValue::Varint(index), Some(symbols)) => {
                    metadata.help = resolve_symbol(symbols, index)?;
                }
                (schema::V2_METADATA_UNIT, ProtobufValue::Varint(index), Some(symbols)) => {
                    metadata.unit = resolve_symbol(symbols, index)?;
                }
                _ => {}
            }
        }

        if metadata == Self::default() {
            return Ok(None);
        }
        Ok(Some(metadata))
    }

    pub(super) fn encode(self, interner: &mut SymbolInterner<'_>, out: &mut Vec<u8>) {
        put_nonzero_varint_field(narrow_field_number(schema::METADATA_TYPE), self.metric_type, out);

        if let Some(intern) = interner {
            put_nonzero_varint_field(narrow_field_number(schema::V2_METADATA_HELP), intern(self.help), out);
            put_nonzero_varint_field(narrow_field_number(schema::V2_METADATA_UNIT), intern(self.unit), out);
        } else {
            put_bytes_field(narrow_field_number(schema::V1_METADATA_HELP), self.help, out);
            put_bytes_field(narrow_field_number(schema::V1_METADATA_UNIT), self.unit, out);
        }
    }
}

/// Collects labels. Version 2 sends them as symbols that alternate between name and value.
struct LabelCollector<'a> {
    labels: Vec<LabelPair<'a>>,
    /// A name whose value is the next symbol.
    pending_name: Option<&'a [u8]>,
}

impl<'a> LabelCollector<'a> {
    fn push_name_or_value(&mut self, text: &'a [u8]) {
        match self.pending_name.take() {
            Some(name) => self.labels.push((name, text)),
            None => self.pending_name = Some(text),
        }
    }
}

/// Reads the labels of a series or an exemplar, and passes the remaining fields to `on_other_field`. Each label and
/// field counts against `budget`.
fn parse_labels<'a>(
    bytes: &'a [u8],
    symbols: RemoteWriteSymbolTable<'_, 'a>,
    expected_labels: usize,
    budget: &mut SeriesParseBudget,
    mut on_other_field: impl FnMut(
        u64,
        ProtobufValue<'a>,
        &mut SeriesParseBudget,
    ) -> Result<(), RemoteWriteParseError>,
) -> Result<Vec<LabelPair<'a>>, RemoteWriteParseError> {
    let mut collector = LabelCollector {
        labels: Vec::with_capacity(expected_labels),
        pending_name: None,
    };
    let mut fields = ProtobufReader(bytes);
    while let Some((number, value)) = fields.next()? {
        budget.spend_one()?;
        if number != schema::LABELS {
            on_other_field(number, value, budget)?;
            continue;
        }

        match (symbols, value) {
            (None, _) => collector.labels.push(parse_label(value.bytes()?)?),
            (Some(symbols), ProtobufValue::Varint(index)) => {
                collector.push_name_or_value(resolve_symbol(symbols, index)?)
            }
            (Some(symbols), _) => {
                let mut packed_indices = value.bytes()?;
                while !packed_indices.is_empty() {
                    budget.spend_one()?;
                    let index = read_varint(&mut packed_indices)?;
                    collector.push_name_or_value(resolve_symbol(symbols, index)?);
                }
            }
        }
    }

    if collector.pending_name.is_some() {
        return Err(MalformedProtobufError.into());
    }
    Ok(collector.labels)
}

#[inline]
pub(super) fn parse_label(bytes: &[u8]) -> Result<LabelPair<'_>, MalformedProtobufError> {
    let mut name: &[u8] = &[];
    let mut value: &[u8] = &[];

    let mut fields = ProtobufReader(bytes);
    while let Some((number, content)) = fields.next()? {
        match number {
            schema::V1_LABEL_NAME => name = content.bytes()?,
            schema::V1_LABEL_VALUE => value = content.bytes()?,
            _ => {}
        }
    }
    Ok((name, value))
}

fn resolve_symbol<'a>(symbols: &[&'a [u8]], index: u64) -> Result<&'a [u8], MalformedProtobufError> {
    let index = usize::try_from(index).map_err(|_| MalformedProtobufError)?;
    symbols.get(index).copied().ok_or(MalformedProtobufError)
}

#[inline]
fn non_empty_str(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

fn estimate_label_bytes(labels: &[LabelPair<'_>]) -> usize {
    labels
        .iter()
        .map(|(name, value)| name.len() + value.len() + LABEL_OVERHEAD_BYTES)
        .sum()
}

fn write_labels(labels: &[LabelPair<'_>], interner: &mut SymbolInterner<'_>, out: &mut Vec<u8>) {
    if let Some(intern) = interner {
        // Version 2 has one packed list of symbol indices.
        put_message_field(narrow_field_number(schema::LABELS), out, |out| {
            for (name, value) in labels {
                put_varint(intern(name), out);
                put_varint(intern(value), out);
            }
        });
        return;
    }

    for (name, value) in labels {
        put_label(name, value, out);
    }
}

/// Appends a label of version 1.
#[inline(always)]
pub(super) fn put_label(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    /// The name and the value each have a key and a length.
    const FIELD_HEADER_BYTES: u8 = 4;

    // In nearly all labels, each length fits into one byte.
    if let (Ok(name_bytes), Ok(value_bytes)) = (u8::try_from(name.len()), u8::try_from(value.len()))
        && let label_bytes @ ..CONTINUATION_BIT = name_bytes
            .saturating_add(value_bytes)
            .saturating_add(FIELD_HEADER_BYTES)
    {
        out.extend_from_slice(&[LABEL_KEY, label_bytes, LABEL_NAME_KEY, name_bytes]);
        out.extend_from_slice(name);
        out.extend_from_slice(&[LABEL_VALUE_KEY, value_bytes]);
        out.extend_from_slice(value);
    } else {
        put_long_label(name, value, out);
    }
}

/// The number of bytes that [`put_label`] appends.
#[inline]
pub(super) fn encoded_label_len(name: &[u8], value: &[u8]) -> usize {
    bytes_field_len(bytes_field_len(name.len()) + bytes_field_len(value.len()))
}

fn put_long_label(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    put_message_field(narrow_field_number(schema::LABELS), out, |out| {
        put_bytes_field(narrow_field_number(schema::V1_LABEL_NAME), name, out);
        put_bytes_field(narrow_field_number(schema::V1_LABEL_VALUE), value, out);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exemplar_without_labels_reserves_no_memory_for_them() {
        let series = RemoteWriteSeries::parse(b"\x1a\0", None).unwrap();
        assert_eq!(series.exemplars[0].labels.capacity(), 0);
    }
}
