//! Splits the series of one sender into batch-sized chunks.

use super::lines::line_bytes_max;
use super::protobuf::put_bytes;
use super::schema::{self, short_tag};
use super::verbatim::Verbatim;
use super::{Kind, Malformed, Point, Sender, Series, entries};
use crate::sizes::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};

/// The content of one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// See [`super`].
    pub content: Vec<u8>,
    samples: u32,
    /// The earliest and latest sample timestamps, in ms since the Unix epoch.
    times_ms: Option<(i64, i64)>,
    /// An upper bound on its size when converted to lines.
    lines_bytes: usize,
}

impl Piece {
    fn new(content: Vec<u8>) -> Self {
        Self { content, samples: 0, times_ms: None, lines_bytes: 0 }
    }

    /// Reads the sample count and time range of the chunk in `content`.
    pub fn read(content: &[u8]) -> Result<Self, Malformed> {
        let (_, message) = Sender::of(content)?;

        let mut chunk = Self::new(Vec::new());
        for entry in entries(message)? {
            if entry.kind != Kind::Note {
                chunk.count(entry.time_ms);
            }
        }
        Ok(chunk)
    }

    /// Its metric count, which is the number of samples. A chunk with only exemplars or metadata counts as one.
    pub fn metrics(&self) -> u32 {
        self.samples.max(1)
    }

    /// The earliest and latest sample timestamps, in seconds since the Unix epoch.
    pub fn timestamps(&self) -> Option<(i64, i64)> {
        self.times_ms.map(|(first, last)| (first.div_euclid(1000), last.div_euclid(1000)))
    }

    fn count(&mut self, time_ms: i64) {
        let (first, last) = self.times_ms.unwrap_or((time_ms, time_ms));
        self.times_ms = Some((first.min(time_ms), last.max(time_ms)));
        self.samples += 1;
    }
}

/// Fills one chunk after the other.
#[derive(Debug)]
pub struct Cutter {
    head: Vec<u8>,
    open: Piece,
    full: Vec<Piece>,
    entry: Vec<u8>,
}

impl Cutter {
    /// Begins the first chunk of `sender`.
    pub fn new(sender: &Sender) -> Self {
        Self { head: sender.head(), open: Piece::new(sender.head()), full: Vec::new(), entry: Vec::new() }
    }

    /// Adds a series whose [name](Series::name) is `name_bytes` long. Returns the samples that are too large for any
    /// chunk.
    pub fn add<'a>(&mut self, series: &Series<'a>, name_bytes: usize) -> Vec<Point<'a>> {
        let mut oversized_points = Vec::new();
        for (point, exemplars) in series.entries() {
            self.entry.clear();
            series.write(point, exemplars, None, &mut self.entry);

            // Only a float sample can be converted to a line.
            let has_line = point.is_some_and(|point| point.float.is_some());
            let line_bytes = if has_line { line_bytes_max(name_bytes) } else { 0 };
            let was_added = self.put(line_bytes);

            let Some(point) = point else { continue };
            if was_added {
                self.open.count(point.time_ms);
            } else {
                oversized_points.push(*point);
            }
        }
        oversized_points
    }

    /// Copies a series from a message that has `unread_bytes` more bytes.
    pub fn add_verbatim(&mut self, series: Verbatim<'_>, unread_bytes: usize) {
        let entry_bytes = series.field.len();
        if !self.make_room(entry_bytes, line_bytes_max(series.name_bytes)) {
            return;
        }

        let content = &mut self.open.content;
        if content.capacity() - content.len() < entry_bytes {
            // Reserve space for the rest of the message, or double the size, but never exceed one batch.
            let growth = entry_bytes + unread_bytes.max(content.len());
            let max_growth = BATCH_RAW_BYTES_MAX - content.len();
            content.reserve_exact(growth.min(max_growth));
        }

        content.extend_from_slice(series.field);
        self.open.count(series.time_ms);
    }

    /// Whether a completed chunk is available.
    pub fn has_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// Adds the metadata of a family, unless it is too large for any chunk.
    pub fn add_family(&mut self, bytes: &[u8]) {
        self.entry.clear();
        put_bytes(short_tag(schema::V1_REQUEST_METADATA), bytes, &mut self.entry);
        self.put(0);
    }

    /// Appends the buffered entry to a chunk. Returns false if it is too large for any chunk.
    fn put(&mut self, line_bytes: usize) -> bool {
        let fits = self.make_room(self.entry.len(), line_bytes);
        if fits {
            self.open.content.extend_from_slice(&self.entry);
        }
        fits
    }

    /// Starts a new chunk if an entry of size `bytes` does not fit in the open one. Returns false if the entry is too
    /// large for any chunk.
    fn make_room(&mut self, bytes: usize, line_bytes: usize) -> bool {
        if self.head.len() + bytes > BATCH_RAW_BYTES_MAX {
            return false;
        }

        // A chunk must fit in one batch both as it is and when converted to lines.
        let encoded_size = self.open.content.len() + bytes;
        let size_as_lines = self.open.lines_bytes + line_bytes;
        if encoded_size.max(size_as_lines) > BATCH_RAW_BYTES_MAX || self.open.samples == BATCH_LINES_MAX {
            self.close();
        }

        self.open.lines_bytes += line_bytes;
        true
    }

    /// Completes the open chunk.
    pub fn close(&mut self) {
        let has_entries = self.open.content.len() > self.head.len();
        if has_entries {
            let chunk = std::mem::replace(&mut self.open, Piece::new(self.head.clone()));
            self.full.push(chunk);
        }
    }

    /// Removes and returns the completed chunks.
    pub fn take(&mut self) -> Vec<Piece> {
        std::mem::take(&mut self.full)
    }
}
