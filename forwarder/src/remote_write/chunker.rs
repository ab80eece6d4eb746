//! Splits the series of one sender into batch-sized chunks.

use super::lines::{max_histogram_line_bytes, max_line_bytes};
use super::protobuf::put_bytes_field;
use super::schema::{self, narrow_field_number};
use super::verbatim::SingleSampleRawSeries;
use super::{
    MalformedProtobufError, RemoteWriteEntryKind, RemoteWriteSample, RemoteWriteSenderInfo,
    RemoteWriteSeries, parse_entries,
};
use crate::sizes::{MAX_BATCH_LINES, MAX_BATCH_RAW_BYTES};

/// The content of one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteWriteChunk {
    /// A prefix that describes the sender, followed by protobuf entries. [`super`] documents the format.
    pub content: Vec<u8>,
    samples: u32,
    /// The earliest and latest sample timestamps, in ms since the Unix epoch.
    time_range_ms: Option<(i64, i64)>,
    /// An upper bound on its size when converted to lines.
    max_bytes_as_lines: usize,
}

impl RemoteWriteChunk {
    fn new(content: Vec<u8>) -> Self {
        Self {
            content,
            samples: 0,
            time_range_ms: None,
            max_bytes_as_lines: 0,
        }
    }

    /// Reads the sample count and time range of the chunk in `content`. The bytes are not copied, so the result's own
    /// `content` is empty.
    pub fn parse_summary(content: &[u8]) -> Result<Self, MalformedProtobufError> {
        let (_, message) = RemoteWriteSenderInfo::split_from_chunk(content)?;

        let mut chunk = Self::new(Vec::new());
        for entry in parse_entries(message)? {
            if entry.kind != RemoteWriteEntryKind::NoSample {
                chunk.record_sample(entry.time_ms);
            }
        }
        Ok(chunk)
    }

    /// Its metric count, which is the number of samples. A chunk with only exemplars or metadata counts as one.
    pub fn metric_count(&self) -> u32 {
        self.samples.max(1)
    }

    /// The earliest and latest sample timestamps, in seconds since the Unix epoch.
    pub fn time_range_seconds(&self) -> Option<(i64, i64)> {
        self.time_range_ms
            .map(|(first, last)| (first.div_euclid(1000), last.div_euclid(1000)))
    }

    fn record_sample(&mut self, time_ms: i64) {
        let (first, last) = self.time_range_ms.unwrap_or((time_ms, time_ms));
        self.time_range_ms = Some((first.min(time_ms), last.max(time_ms)));
        self.samples += 1;
    }
}

/// Fills one chunk after the other.
#[derive(Debug)]
pub struct RemoteWriteChunker {
    chunk_prefix: Vec<u8>,
    open_chunk: RemoteWriteChunk,
    completed_chunks: Vec<RemoteWriteChunk>,
    entry_buffer: Vec<u8>,
}

impl RemoteWriteChunker {
    /// Begins the first chunk of `sender`.
    pub fn new(sender: &RemoteWriteSenderInfo) -> Self {
        Self {
            chunk_prefix: sender.chunk_prefix(),
            open_chunk: RemoteWriteChunk::new(sender.chunk_prefix()),
            completed_chunks: Vec::new(),
            entry_buffer: Vec::new(),
        }
    }

    /// Adds a series whose [name](RemoteWriteSeries::tagged_name) is `name_bytes` long. Returns the samples that are
    /// too large for any chunk.
    pub fn add_series_returning_oversized<'a>(
        &mut self,
        series: &RemoteWriteSeries<'a>,
        name_bytes: usize,
    ) -> Vec<RemoteWriteSample<'a>> {
        let mut oversized_samples = Vec::new();
        for (sample, exemplars) in series.split_into_entries() {
            self.entry_buffer.clear();
            series.encode_entry(sample, exemplars, None, &mut self.entry_buffer);

            let line_bytes = match sample {
                Some(sample) if sample.float_bits.is_some() => max_line_bytes(name_bytes),
                Some(_) => max_histogram_line_bytes(name_bytes),
                None => 0,
            };
            let was_added = self.try_append_buffered_entry(line_bytes);

            let Some(sample) = sample else { continue };
            if was_added {
                self.open_chunk.record_sample(sample.time_ms);
            } else {
                oversized_samples.push(*sample);
            }
        }
        oversized_samples
    }

    /// Copies a series from a message that has `unread_bytes` more bytes.
    pub fn add_verbatim(&mut self, series: SingleSampleRawSeries<'_>, unread_bytes: usize) {
        let entry_bytes = series.field.len();
        if !self.try_reserve_entry(entry_bytes, max_line_bytes(series.name_bytes)) {
            // The parser passes on only small series verbatim (`MAX_VERBATIM_SERIES_BYTES`), so this is not expected.
            return;
        }

        let content = &mut self.open_chunk.content;
        if content.capacity() - content.len() < entry_bytes {
            // Reserve space for the rest of the message, or double the size, but never exceed one batch.
            let growth = entry_bytes + unread_bytes.max(content.len());
            let max_growth = MAX_BATCH_RAW_BYTES - content.len();
            content.reserve_exact(growth.min(max_growth));
        }

        content.extend_from_slice(series.field);
        self.open_chunk.record_sample(series.time_ms);
    }

    /// Whether a completed chunk is available.
    pub fn has_completed_chunk(&self) -> bool {
        !self.completed_chunks.is_empty()
    }

    /// Adds the metadata of a family, unless it is too large for any chunk.
    pub fn add_family_metadata(&mut self, bytes: &[u8]) {
        self.entry_buffer.clear();
        put_bytes_field(narrow_field_number(schema::V1_REQUEST_METADATA), bytes, &mut self.entry_buffer);
        self.try_append_buffered_entry(0);
    }

    /// Appends the buffered entry to a chunk. Returns false if it is too large for any chunk.
    fn try_append_buffered_entry(&mut self, line_bytes: usize) -> bool {
        let fits = self.try_reserve_entry(self.entry_buffer.len(), line_bytes);
        if fits {
            self.open_chunk.content.extend_from_slice(&self.entry_buffer);
        }
        fits
    }

    /// Starts a new chunk if an entry of size `bytes` does not fit in the open one. Returns false if the entry is too
    /// large for any chunk.
    fn try_reserve_entry(&mut self, bytes: usize, line_bytes: usize) -> bool {
        if self.chunk_prefix.len() + bytes > MAX_BATCH_RAW_BYTES {
            return false;
        }

        // A chunk must fit in one batch both as it is and when converted to lines.
        let encoded_size = self.open_chunk.content.len() + bytes;
        let size_as_lines = self.open_chunk.max_bytes_as_lines + line_bytes;
        if encoded_size.max(size_as_lines) > MAX_BATCH_RAW_BYTES || self.open_chunk.samples == MAX_BATCH_LINES
        {
            self.complete_chunk();
        }

        self.open_chunk.max_bytes_as_lines += line_bytes;
        true
    }

    /// Completes the open chunk.
    pub fn complete_chunk(&mut self) {
        let has_entries = self.open_chunk.content.len() > self.chunk_prefix.len();
        if has_entries {
            let chunk =
                std::mem::replace(&mut self.open_chunk, RemoteWriteChunk::new(self.chunk_prefix.clone()));
            self.completed_chunks.push(chunk);
        }
    }

    /// Removes and returns the completed chunks.
    pub fn take_completed_chunks(&mut self) -> Vec<RemoteWriteChunk> {
        std::mem::take(&mut self.completed_chunks)
    }
}
