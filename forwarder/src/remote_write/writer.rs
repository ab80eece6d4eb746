//! Encodes entries as a remote write message for a database.

use std::collections::HashSet;

use bytes::Bytes;
use foldhash::HashMap;

use super::lines::plain_labels;
use super::protobuf::{put_bytes, put_nested, put_number};
use super::schema::{self, short_tag};
use super::{Item, Malformed, NAME, Point, Sender, Series, Version};

/// The length of a label value that VictoriaMetrics and agents do not accept.
const OVERSIZED_LABEL_BYTES: usize = 17_000;

/// A message that is being written.
pub(crate) struct Writer {
    version: Version,
    /// Whether entries can be copied into the message unchanged.
    copies: bool,
    has_plain_names: bool,
    series: Vec<u8>,
    symbols: HashMap<Vec<u8>, u64>,
    /// The metric families whose metadata has been written, in version 1.
    families: HashSet<Vec<u8>>,
    /// The symbols or the metadata.
    others: Vec<u8>,
}

impl Writer {
    /// Creates a writer for entries from `sender`. With `has_plain_names`, names are restricted to the characters that
    /// every database accepts.
    pub(crate) fn new(sender: &Sender, version: Version, has_plain_names: bool) -> Self {
        let mut writer = Self {
            version,
            copies: version == Version::One && !sender.is_version_2 && !has_plain_names,
            has_plain_names,
            series: Vec::new(),
            symbols: HashMap::default(),
            families: HashSet::new(),
            others: Vec::new(),
        };

        if version == Version::Two {
            // The specification requires the first symbol to be the empty string.
            number(b"", &mut writer.symbols, &mut writer.others);
        }
        writer
    }

    pub(crate) fn add(&mut self, entry: &[u8]) -> Result<(), Malformed> {
        if self.copies {
            self.series.extend_from_slice(entry);
            return Ok(());
        }

        match Item::of_entry(entry)? {
            Item::Series(series) => {
                if self.has_plain_names
                    && let Some(labels) = plain_labels(&series.labels)
                {
                    self.add_series(series.with_labels(&labels));
                } else {
                    self.add_series(series);
                }
            }
            Item::Family { .. } if self.version == Version::One => self.others.extend_from_slice(entry),
            Item::Family { .. } => {}
        }
        Ok(())
    }

    /// Adds an entry without its exemplars and metadata.
    pub(crate) fn add_bare(&mut self, entry: &[u8]) -> Result<(), Malformed> {
        let Item::Series(series) = Item::of_entry(entry)? else { return Ok(()) };
        let series = Series { metadata: None, ..series };

        let mut bare_entry = Vec::new();
        for point in &series.points {
            series.write(Some(point), &[], None, &mut bare_entry);
        }
        self.add(&bare_entry)
    }

    fn add_series(&mut self, series: Series<'_>) {
        match self.version {
            Version::One => self.add_v1_series(series),
            Version::Two => self.add_v2_series(&series),
        }
    }

    fn add_v1_series(&mut self, mut series: Series<'_>) {
        // Version 1 has metadata per family instead of per series, and no start timestamps.
        if let Some(metadata) = series.metadata.take() {
            let name_label = series.labels.iter().find(|(label, _)| *label == NAME);
            let name = name_label.map(|&(_, name)| name).unwrap_or_default();

            let is_new_family = self.families.insert(name.to_vec());
            if is_new_family {
                put_nested(short_tag(schema::V1_REQUEST_METADATA), &mut self.others, |out| {
                    put_bytes(short_tag(schema::V1_METADATA_FAMILY_NAME), name, out);
                    metadata.write(&mut None, out);
                });
            }
        }
        series.start_ms = 0;

        for (point, exemplars) in series.entries() {
            series.write(point, exemplars, None, &mut self.series);
        }
    }

    fn add_v2_series(&mut self, series: &Series<'_>) {
        let mut intern = |text: &[u8]| number(text, &mut self.symbols, &mut self.others);
        for (point, exemplars) in series.entries() {
            series.write(point, exemplars, Some(&mut intern), &mut self.series);
        }
    }

    /// Returns the request body. Fields are in field number order, as some receivers expect.
    pub(crate) fn finish(mut self) -> Bytes {
        match self.version {
            Version::One => {
                self.series.append(&mut self.others);
                compress(&self.series)
            }
            Version::Two => {
                self.others.append(&mut self.series);
                compress(&self.others)
            }
        }
    }

    /// The body of a probe request that no database stores: a histogram that declares a bucket but contains none.
    /// Prometheus rejects it, unless it drops series called `name`.
    pub(crate) fn broken(name: &str, time_ms: i64) -> Bytes {
        let mut histogram = Vec::new();
        put_nested(short_tag(schema::HISTOGRAM_POSITIVE_SPANS), &mut histogram, |span| {
            put_number(short_tag(schema::SPAN_LENGTH), 1, span);
        });
        put_number(short_tag(schema::HISTOGRAM_TIMESTAMP), time_ms.cast_unsigned(), &mut histogram);
        let point = Point { float: None, time_ms, bytes: &histogram };

        // VictoriaMetrics and agents do not validate histograms, but the oversized label makes them drop it.
        let labels = vec![(NAME, name.as_bytes()), (b"probe", &[b'x'; OVERSIZED_LABEL_BYTES])];
        let series = Series { labels, ..Series::default() };

        let mut message = Vec::new();
        series.write(Some(&point), &[], None, &mut message);
        compress(&message)
    }
}

pub(crate) fn compress(message: &[u8]) -> Bytes {
    // Only a message of more than 4 GiB fails.
    snap::raw::Encoder::new().compress_vec(message).unwrap_or_default().into()
}

/// The index of a symbol. A new symbol is appended to `symbol_fields`.
fn number(text: &[u8], symbols: &mut HashMap<Vec<u8>, u64>, symbol_fields: &mut Vec<u8>) -> u64 {
    if let Some(&index) = symbols.get(text) {
        return index;
    }

    let index = symbols.len() as u64;
    symbols.insert(text.to_vec(), index);
    put_bytes(short_tag(schema::V2_REQUEST_SYMBOLS), text, symbol_fields);
    index
}
