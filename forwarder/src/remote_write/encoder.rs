//! Encodes entries as a remote write message for a database.

use std::collections::HashSet;

use bytes::Bytes;
use foldhash::HashMap;

use super::lines::sanitize_labels_if_needed;
use super::protobuf::{put_bytes_field, put_message_field, put_nonzero_varint_field, put_wide_varint_field};
use super::schema::{self, narrow_field_number};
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
            written_families: HashSet::new(),
            other_fields: Vec::new(),
        };

        if version == RemoteWriteVersion::V2 {
            // The specification requires the first symbol to be the empty string.
            intern_symbol(b"", &mut writer.symbols, &mut writer.other_fields);
        }
        writer
    }

    pub(crate) fn add_entry(&mut self, entry: &[u8]) -> Result<(), MalformedProtobufError> {
        if self.copies_entries {
            self.series_fields.extend_from_slice(entry);
            return Ok(());
        }

        match RemoteWriteItem::from_entry(entry)? {
            RemoteWriteItem::Series(series) => {
                if self.has_plain_names
                    && let Some(labels) = sanitize_labels_if_needed(&series.labels)
                {
                    self.add_series(series.with_labels(&labels));
                } else {
                    self.add_series(series);
                }
            }
            RemoteWriteItem::FamilyMetadata { .. } if self.version == RemoteWriteVersion::V1 => {
                self.other_fields.extend_from_slice(entry)
            }
            RemoteWriteItem::FamilyMetadata { .. } => {}
        }
        Ok(())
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

    fn add_series(&mut self, series: RemoteWriteSeries<'_>) {
        match self.version {
            RemoteWriteVersion::V1 => self.add_v1_series(series),
            RemoteWriteVersion::V2 => self.add_v2_series(&series),
        }
    }

    fn add_v1_series(&mut self, mut series: RemoteWriteSeries<'_>) {
        // Version 1 has metadata per family instead of per series, and no start timestamps.
        if let Some(metadata) = series.metadata.take() {
            let name_label = series.labels.iter().find(|(label, _)| *label == NAME_LABEL);
            let name = name_label.map(|&(_, name)| name).unwrap_or_default();

            let is_new_family = self.written_families.insert(name.to_vec());
            if is_new_family {
                put_message_field(
                    narrow_field_number(schema::V1_REQUEST_METADATA),
                    &mut self.other_fields,
                    |out| {
                        put_bytes_field(narrow_field_number(schema::V1_METADATA_FAMILY_NAME), name, out);
                        metadata.encode(&mut None, out);
                    },
                );
            }
        }
        series.start_ms = 0;

        for (point, exemplars) in series.split_into_entries() {
            series.encode_entry(point, exemplars, None, &mut self.series_fields);
        }
    }

    fn add_v2_series(&mut self, series: &RemoteWriteSeries<'_>) {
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
