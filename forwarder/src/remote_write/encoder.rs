//! Encodes entries as a remote write message for a database.

use bytes::Bytes;
use foldhash::{HashMap, HashSet};

use super::labels::sanitize_labels_if_needed;
use super::protobuf::{
    ProtobufReader, ProtobufValue, put_bytes_field, put_message_field, put_nonzero_varint_field,
    put_wide_varint_field,
};
use super::schema::{self, narrow_field_number};
use super::series::{SeriesMetadata, parse_label};
use super::{
    MalformedProtobufError, NAME_LABEL, RemoteWriteItem, RemoteWriteSample, RemoteWriteSenderInfo,
    RemoteWriteSeries, RemoteWriteVersion,
};

/// The length of a label value that VictoriaMetrics and agents do not accept.
const OVERSIZED_LABEL_BYTES: usize = 17_000;

/// A message that is being written.
pub(crate) struct RemoteWriteEncoder {
    version: RemoteWriteVersion,
    /// Whether entries can be copied into the message unchanged.
    copies_entries: bool,
    has_plain_names: bool,
    /// Whether each sample repeats the start timestamp of its series. Prometheus reads it from the series up to 3.7,
    /// and from the sample since 3.8. Samples from remote write senders stay as they were sent.
    repeats_start_timestamps: bool,
    sample_buffer: Vec<u8>,
    series_fields: Vec<u8>,
    symbols: HashMap<Vec<u8>, u64>,
    /// The metric families whose metadata has been written, in version 1.
    written_families: HashSet<Vec<u8>>,
    /// The symbols or the metadata.
    other_fields: Vec<u8>,
}

impl RemoteWriteEncoder {
    /// Creates a writer for entries from `sender`. With `has_plain_names`, names are restricted to the characters that
    /// every database accepts.
    pub(crate) fn new(
        sender: &RemoteWriteSenderInfo,
        version: RemoteWriteVersion,
        has_plain_names: bool,
    ) -> Self {
        let mut writer = Self {
            version,
            copies_entries: version == RemoteWriteVersion::V1 && !sender.is_version_2 && !has_plain_names,
            has_plain_names,
            repeats_start_timestamps: sender.is_otlp(),
            sample_buffer: Vec::new(),
            series_fields: Vec::new(),
            symbols: HashMap::default(),
            written_families: HashSet::default(),
            other_fields: Vec::new(),
        };

        if version == RemoteWriteVersion::V2 {
            // The specification requires the first symbol to be the empty string.
            intern_symbol(b"", &mut writer.symbols, &mut writer.other_fields);
        }
        writer
    }

    /// Reserves space for entries of this total size.
    pub(crate) fn reserve(&mut self, entry_bytes: usize) {
        self.series_fields.reserve(entry_bytes);
    }

    pub(crate) fn add_entry(&mut self, entry: &[u8]) -> Result<(), MalformedProtobufError> {
        if self.copies_entries {
            self.series_fields.extend_from_slice(entry);
            return Ok(());
        }

        let sanitized_entry = if self.has_plain_names {
            sanitize_entry_if_needed(entry)?
        } else {
            None
        };
        let entry = sanitized_entry.as_deref().unwrap_or(entry);

        match self.version {
            RemoteWriteVersion::V1 => self.add_v1_entry(entry),
            RemoteWriteVersion::V2 => self.add_v2_entry(entry),
        }
    }

    /// Adds an entry without its exemplars and metadata.
    pub(crate) fn add_sample_only(&mut self, entry: &[u8]) -> Result<(), MalformedProtobufError> {
        let RemoteWriteItem::Series(series) = RemoteWriteItem::from_entry(entry)? else {
            return Ok(());
        };
        let series = RemoteWriteSeries { metadata: None, ..series };

        let mut bare_entry = Vec::new();
        for point in &series.points {
            series.encode_entry(Some(point), &[], None, &mut bare_entry);
        }
        self.add_entry(&bare_entry)
    }

    /// Version 1 has metadata per family instead of per series, and no start timestamps.
    fn add_v1_entry(&mut self, entry: &[u8]) -> Result<(), MalformedProtobufError> {
        let (number, content) = ProtobufReader(entry).next()?.ok_or(MalformedProtobufError)?;
        if number != schema::V1_REQUEST_SERIES {
            self.other_fields.extend_from_slice(entry);
            return Ok(());
        }

        let series = content.bytes()?;
        let mut fields = ProtobufReader(series);
        let mut name = None;
        let mut v1_bytes = 0;
        while let Some(field) = fields.next()? {
            match field {
                (schema::SERIES_METADATA, ProtobufValue::Bytes(metadata)) => {
                    self.add_family_metadata(name.unwrap_or_default(), metadata)?;
                    continue;
                }
                (schema::SERIES_START_TIMESTAMP, _) => continue,
                (schema::LABELS, ProtobufValue::Bytes(label)) if name.is_none() => {
                    if let (NAME_LABEL, value) = parse_label(label)? {
                        name = Some(value);
                    }
                }
                _ => {}
            }

            // The fields of version 2 come last in an entry.
            v1_bytes = series.len() - fields.0.len();
        }

        put_bytes_field(
            narrow_field_number(schema::V1_REQUEST_SERIES),
            &series[..v1_bytes],
            &mut self.series_fields,
        );
        Ok(())
    }

    /// Writes the `metadata` of a series for its family, unless the message already has that family.
    fn add_family_metadata(&mut self, name: &[u8], metadata: &[u8]) -> Result<(), MalformedProtobufError> {
        if self.written_families.contains(name) {
            return Ok(());
        }
        let Some(metadata) = SeriesMetadata::parse(metadata, None)? else {
            return Ok(());
        };

        self.written_families.insert(name.to_vec());
        put_message_field(narrow_field_number(schema::V1_REQUEST_METADATA), &mut self.other_fields, |out| {
            put_bytes_field(narrow_field_number(schema::V1_METADATA_FAMILY_NAME), name, out);
            metadata.encode(&mut None, out);
        });
        Ok(())
    }

    fn add_v2_entry(&mut self, entry: &[u8]) -> Result<(), MalformedProtobufError> {
        // Version 2 has no metadata per family.
        let RemoteWriteItem::Series(series) = RemoteWriteItem::from_entry(entry)? else {
            return Ok(());
        };

        let mut intern = |text: &[u8]| intern_symbol(text, &mut self.symbols, &mut self.other_fields);
        for (point, exemplars) in series.split_into_entries() {
            let point = match point {
                Some(point) if self.repeats_start_timestamps && series.start_ms != 0 => {
                    Some(with_start_timestamp(point, series.start_ms, &mut self.sample_buffer))
                }
                _ => point.copied(),
            };
            series.encode_entry(point.as_ref(), exemplars, Some(&mut intern), &mut self.series_fields);
        }
        Ok(())
    }

    /// Returns the request body. Fields are in field number order, as some receivers expect.
    pub(crate) fn finish(mut self) -> Bytes {
        match self.version {
            RemoteWriteVersion::V1 => {
                self.series_fields.append(&mut self.other_fields);
                snappy_compress(&self.series_fields)
            }
            RemoteWriteVersion::V2 => {
                self.other_fields.append(&mut self.series_fields);
                snappy_compress(&self.other_fields)
            }
        }
    }

    /// The body of a probe request that no database stores: a histogram that declares a bucket but contains none.
    /// Prometheus rejects it, unless it drops series called `name`.
    pub(crate) fn invalid_probe_request(name: &str, time_ms: i64) -> Bytes {
        let mut histogram = Vec::new();
        put_message_field(narrow_field_number(schema::HISTOGRAM_POSITIVE_SPANS), &mut histogram, |span| {
            put_nonzero_varint_field(narrow_field_number(schema::SPAN_LENGTH), 1, span);
        });
        put_nonzero_varint_field(
            narrow_field_number(schema::HISTOGRAM_TIMESTAMP),
            time_ms.cast_unsigned(),
            &mut histogram,
        );
        let point = RemoteWriteSample { float_bits: None, time_ms, bytes: &histogram };

        // VictoriaMetrics and agents do not validate histograms, but the oversized label makes them drop it.
        let labels = vec![(NAME_LABEL, name.as_bytes()), (b"probe", &[b'x'; OVERSIZED_LABEL_BYTES])];
        let series = RemoteWriteSeries { labels, ..RemoteWriteSeries::default() };

        let mut message = Vec::new();
        series.encode_entry(Some(&point), &[], None, &mut message);
        snappy_compress(&message)
    }
}

/// Returns `entry` with names that every database accepts. `None` if no change is needed.
fn sanitize_entry_if_needed(entry: &[u8]) -> Result<Option<Vec<u8>>, MalformedProtobufError> {
    let RemoteWriteItem::Series(series) = RemoteWriteItem::from_entry(entry)? else {
        return Ok(None);
    };
    let Some(labels) = sanitize_labels_if_needed(&series.labels) else {
        return Ok(None);
    };

    let series = series.with_labels(&labels);
    let mut sanitized_entry = Vec::with_capacity(entry.len());
    series.encode_entry(series.points.first(), &series.exemplars, None, &mut sanitized_entry);
    Ok(Some(sanitized_entry))
}

/// Copies `sample` to `buffer`, and adds a start timestamp.
fn with_start_timestamp<'b>(
    sample: &RemoteWriteSample<'_>,
    start_ms: u64,
    buffer: &'b mut Vec<u8>,
) -> RemoteWriteSample<'b> {
    let field = match sample.float_bits {
        Some(_) => schema::V2_SAMPLE_START_TIMESTAMP,
        None => schema::V2_HISTOGRAM_START_TIMESTAMP,
    };

    buffer.clear();
    buffer.extend_from_slice(sample.bytes);
    put_wide_varint_field(field, start_ms, buffer);
    RemoteWriteSample {
        float_bits: sample.float_bits,
        time_ms: sample.time_ms,
        bytes: buffer,
    }
}

pub(crate) fn snappy_compress(message: &[u8]) -> Bytes {
    // Only a message of more than 4 GiB fails.
    snap::raw::Encoder::new()
        .compress_vec(message)
        .unwrap_or_default()
        .into()
}

/// The index of a symbol. A new symbol is appended to `symbol_fields`.
fn intern_symbol(text: &[u8], symbols: &mut HashMap<Vec<u8>, u64>, symbol_fields: &mut Vec<u8>) -> u64 {
    if let Some(&index) = symbols.get(text) {
        return index;
    }

    let index = symbols.len() as u64;
    symbols.insert(text.to_vec(), index);
    put_bytes_field(narrow_field_number(schema::V2_REQUEST_SYMBOLS), text, symbol_fields);
    index
}
