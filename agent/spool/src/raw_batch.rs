//! The content of a batch before it is sealed.

use std::borrow::Cow;

use forwarder::batch::count_metrics;
use forwarder::remote_write::RemoteWriteChunk;
use forwarder::{TimeRange, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};

use crate::BucketRecords;

/// A batch whose lines are not compressed yet.
#[derive(Debug, Default)]
pub struct RawBatch {
    /// LF-terminated lines, or a chunk of a remote write request.
    pub raw: Vec<u8>,
    /// Number of lines.
    pub lines: u32,
    /// When the first and the last line were accepted.
    pub accepted_at: TimeRange,
    /// Bounds of the lines' timestamps, in seconds since the Unix epoch.
    pub timestamps: (i64, i64),
    /// Number of lines that are counted as accepted in another batch, such as ring replicas.
    pub copied_lines: u32,
    /// Number of remaining lines per [`InputKind`], for the counters.
    pub lines_by_input: [u32; InputKind::ALL.len()],
    /// Rejected lines that arrived with the batch.
    pub dead_letters: Vec<NewDeadLetter>,
    /// Points for aggregates that arrived with the batch.
    pub bucket_records: BucketRecords,
}

/// A rejected line or message body that is about to be stored as a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDeadLetter {
    /// When it was rejected.
    pub rejected_at: WallTime,
    /// The sender.
    pub sender: LineSenderIdentity,
    /// The reason.
    pub reason: Cow<'static, str>,
    /// The line, or the whole body.
    pub line: Vec<u8>,
}

impl RawBatch {
    /// Attributes `lines` of the batch to `input`. Up to `copies` of them count as copies instead, and are subtracted
    /// from `copies`.
    pub fn count_lines_for_input(&mut self, lines: u32, input: InputKind, copies: &mut u32) {
        let copy_count = lines.min(*copies);
        *copies -= copy_count;
        self.copied_lines += copy_count;
        self.lines_by_input[input as usize] += lines - copy_count;
    }

    /// Whether it has lines from `inputs`, and no others apart from copies.
    pub fn has_only_lines_from(&self, inputs: &[InputKind]) -> bool {
        let lines: u32 = inputs.iter().map(|&input| self.lines_by_input[input as usize]).sum();
        lines > 0 && lines + self.copied_lines == self.lines
    }

    /// Creates a batch from a chunk of a remote write request. A chunk without samples uses its acceptance time as its
    /// timestamp.
    pub fn from_chunk(chunk: RemoteWriteChunk, accepted_at: TimeRange) -> Self {
        let accepted_seconds = (accepted_at.first.seconds(), accepted_at.last.seconds());
        let timestamps = chunk.time_range_seconds().unwrap_or(accepted_seconds);

        Self {
            lines: chunk.metric_count(),
            raw: chunk.content,
            accepted_at,
            timestamps,
            ..Self::default()
        }
    }

    /// Creates a batch from stored content: lines, or a chunk of a remote write request.
    pub fn from_content(content: Vec<u8>, accepted_at: TimeRange) -> Self {
        if let Ok(mut chunk) = RemoteWriteChunk::parse_summary(&content) {
            chunk.content = content;
            return Self::from_chunk(chunk, accepted_at);
        }

        // The lines are validated only to find their timestamps.
        let mut validated_lines = ValidatedLines::default();
        line::validate_accepted_lines(&content, 0, &mut validated_lines);
        let timestamps = validated_lines.timestamps.unwrap_or_default();

        let lines = count_metrics(&content);
        Self {
            raw: content,
            lines,
            accepted_at,
            timestamps,
            ..Self::default()
        }
    }
}
