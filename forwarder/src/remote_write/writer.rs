//! Encodes entries as a remote write message for a database.

use std::collections::HashSet;

use bytes::Bytes;
use foldhash::HashMap;

use super::lines::plain_labels;
use super::protobuf::{put_bytes, put_nested, put_number};
use super::{Item, Malformed, NAME, Point, Sender, Series, Version};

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
        let (series, symbols, families, others) = Default::default();
        let copies = version == Version::One && !sender.is_version_2 && !has_plain_names;
        let mut writer = Self { version, copies, has_plain_names, series, symbols, families, others };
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
            Item::Series(series) => match plain_labels(&series.labels).filter(|_| self.has_plain_names) {
                Some(labels) => self.add_series(series.with_labels(&labels)),
                None => self.add_series(series),
            },
            Item::Family { .. } if self.version == Version::One => self.others.extend_from_slice(entry),
            Item::Family { .. } => {}
        }
        Ok(())
    }

    /// Adds an entry without its exemplars and metadata.
    pub(crate) fn add_bare(&mut self, entry: &[u8]) -> Result<(), Malformed> {
        let Item::Series(series) = Item::of_entry(entry)? else { return Ok(()) };
        let mut bare = Vec::new();
        let series = Series { metadata: None, ..series };
        series.points.iter().for_each(|point| series.write((Some(point), &[]), None, &mut bare));
        self.add(&bare)
    }

    fn add_series(&mut self, mut series: Series<'_>) {
        if self.version == Version::Two {
            let mut symbol = |text: &[u8]| number(text, &mut self.symbols, &mut self.others);
            return series
                .entries()
                .for_each(|entry| series.write(entry, Some(&mut symbol), &mut self.series));
        }
        let name = series.labels.iter().find(|(label, _)| *label == NAME).map_or(&[][..], |(_, name)| name);
        if let Some(metadata) = series.metadata.take()
            && self.families.insert(name.to_vec())
        {
            put_nested(3, &mut self.others, |out| {
                put_bytes(2, name, out);
                metadata.write(&mut None, out);
            });
        }
        series.start_ms = 0;
        series.entries().for_each(|entry| series.write(entry, None, &mut self.series));
    }

    /// Returns the request body. Fields are in field number order, as some receivers expect.
    pub(crate) fn finish(mut self) -> Bytes {
        if self.version == Version::Two {
            std::mem::swap(&mut self.series, &mut self.others);
        }
        self.series.append(&mut self.others);
        compress(&self.series)
    }

    /// The body of a probe request that no database stores: a histogram that declares a bucket but contains none.
    /// Prometheus rejects it, unless it drops series called `name`.
    pub(crate) fn broken(name: &str, time_ms: i64) -> Bytes {
        let (mut bytes, mut message) = (Vec::new(), Vec::new());
        put_nested(11, &mut bytes, |span| put_number(2, 1, span));
        put_number(15, time_ms.cast_unsigned(), &mut bytes);
        // VictoriaMetrics and agents do not validate histograms, but the oversized label makes them drop it.
        let labels = vec![(NAME, name.as_bytes()), (b"probe", &[b'x'; 17_000])];
        let point = Point { float: None, time_ms, bytes: &bytes };
        Series { labels, ..Series::default() }.write((Some(&point), &[]), None, &mut message);
        compress(&message)
    }
}

pub(crate) fn compress(message: &[u8]) -> Bytes {
    // Only a message of more than 4 GiB fails.
    snap::raw::Encoder::new().compress_vec(message).unwrap_or_default().into()
}

/// The index of a symbol. A new symbol is appended to `written`.
fn number(text: &[u8], symbols: &mut HashMap<Vec<u8>, u64>, written: &mut Vec<u8>) -> u64 {
    if let Some(&number) = symbols.get(text) {
        return number;
    }
    put_bytes(4, text, written);
    symbols.insert(text.to_vec(), symbols.len() as u64);
    symbols.len() as u64 - 1
}
