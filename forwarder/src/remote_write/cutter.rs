//! Splits the series of one sender into batch-sized pieces.

use super::lines::line_bytes_max;
use super::protobuf::put_bytes;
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

    /// Reads the sample count and time range of the piece in `content`.
    pub fn read(content: &[u8]) -> Result<Self, Malformed> {
        let mut piece = Self::new(Vec::new());
        for entry in entries(Sender::of(content)?.1)?.iter().filter(|entry| entry.kind != Kind::Note) {
            piece.count(entry.time_ms);
        }
        Ok(piece)
    }

    /// Its metric count, which is the number of samples. A piece with only exemplars or metadata counts as one.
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

/// Fills one piece after the other.
#[derive(Debug)]
pub struct Cutter {
    head: Vec<u8>,
    open: Piece,
    full: Vec<Piece>,
    entry: Vec<u8>,
}

impl Cutter {
    /// Begins the first piece of `sender`.
    pub fn new(sender: &Sender) -> Self {
        Self { head: sender.head(), open: Piece::new(sender.head()), full: Vec::new(), entry: Vec::new() }
    }

    /// Adds a series whose [name](Series::name) is `name_bytes` long. Returns the samples that are too large for any
    /// piece.
    pub fn add<'a>(&mut self, series: &Series<'a>, name_bytes: usize) -> Vec<Point<'a>> {
        let mut too_large = Vec::new();
        for (point, exemplars) in series.entries() {
            self.entry.clear();
            series.write((point, exemplars), None, &mut self.entry);
            let has_line = point.is_some_and(|point| point.float.is_some());
            match (self.put(if has_line { line_bytes_max(name_bytes) } else { 0 }), point) {
                (true, Some(point)) => self.open.count(point.time_ms),
                (false, Some(point)) => too_large.push(*point),
                (_, None) => {}
            }
        }
        too_large
    }

    /// Copies a series from a message that has `left` unread bytes.
    pub fn add_verbatim(&mut self, series: Verbatim<'_>, left: usize) {
        if self.make_room(series.field.len(), line_bytes_max(series.name_bytes)) {
            let content = &mut self.open.content;
            if content.capacity() - content.len() < series.field.len() {
                content.reserve_exact(
                    (series.field.len() + left.max(content.len())).min(BATCH_RAW_BYTES_MAX - content.len()),
                );
            }
            content.extend_from_slice(series.field);
            self.open.count(series.time_ms);
        }
    }

    /// Whether a completed piece is available.
    pub fn has_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// Adds the metadata of a family, unless it is too large for any piece.
    pub fn add_family(&mut self, bytes: &[u8]) {
        self.entry.clear();
        put_bytes(3, bytes, &mut self.entry);
        self.put(0);
    }

    fn put(&mut self, line_bytes: usize) -> bool {
        let fits = self.make_room(self.entry.len(), line_bytes);
        self.open.content.extend_from_slice(if fits { &self.entry } else { &[] });
        fits
    }

    /// Starts a new piece if an entry of size `bytes` does not fit in the open one. Returns false if the entry is too
    /// large for any piece.
    fn make_room(&mut self, bytes: usize, line_bytes: usize) -> bool {
        if self.head.len() + bytes > BATCH_RAW_BYTES_MAX {
            return false;
        }
        let bytes = (self.open.content.len() + bytes).max(self.open.lines_bytes + line_bytes);
        if bytes > BATCH_RAW_BYTES_MAX || self.open.samples == BATCH_LINES_MAX {
            self.close();
        }
        self.open.lines_bytes += line_bytes;
        true
    }

    /// Completes the open piece.
    pub fn close(&mut self) {
        if self.open.content.len() > self.head.len() {
            self.full.push(std::mem::replace(&mut self.open, Piece::new(self.head.clone())));
        }
    }

    /// Removes and returns the completed pieces.
    pub fn take(&mut self) -> Vec<Piece> {
        std::mem::take(&mut self.full)
    }
}
