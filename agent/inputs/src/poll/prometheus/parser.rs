//! Converts a scrape response to metric lines. Pure: the caller passes the response in chunks.
//!
//! Invalid lines are skipped and reported. If they outnumber the samples, the whole response is treated as being in
//! another format.

use std::borrow::Cow;
use std::fmt::NumBuffer;
use std::hash::BuildHasher as _;

use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use foldhash::HashSet;
use foldhash::quality::RandomState;
use line::truncate_at_secret;
use topology::exporter_label::sample::write_value_and_timestamp;
use topology::model::ExporterScrapeSettings;
use topology::redact::QuotedUntrustedText;
use topology::text::{EscapedBytes, strip_byte_order_marks};

use super::names;
use super::text::{self, ScrapedSample};
use crate::poll::PollMemoryQuotaGroup;

/// A longer line could not become a metric.
const MAX_LINE_BYTES: usize = 32 * 1024;
/// The number of bytes of a line that an error quotes.
const MAX_QUOTED_BYTES: usize = 60;
/// The memory per tracked name, including the peak while the set is resized.
const BYTES_PER_TRACKED_NAME: usize = 32;
/// The memory per series that is tracked for staleness, excluding its name.
const SERIES_OVERHEAD_BYTES: usize = 2 * BYTES_PER_TRACKED_NAME;
/// Reservations grow in these steps, so that most samples do not change them.
const RESERVATION_STEP_BYTES: usize = 16 * 1024;
const RESERVATION_STEP_NAMES: usize = 1024;

/// The bit pattern of the Prometheus staleness marker.
const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;

/// Parses one scrape response.
#[derive(Debug)]
pub(crate) struct ScrapeParser<'a> {
    exporter: &'a ExporterScrapeSettings,
    /// The default timestamp.
    pub(super) due_seconds: i64,
    /// The partial line read so far.
    partial_line: Vec<u8>,
    /// How many lines were read.
    line_number: usize,
    sample_count: u32,
    /// The number of lines that could not be parsed as samples.
    unparsable_lines: u32,
    skipped_lines: u32,
    first_error: Option<ScrapeParseError>,
    lines: String,
    /// Hashes of the names and timestamps seen so far.
    sample_hashes: HashSet<u64>,
    hasher: RandomState,
    memory: ResourceBudgetShare,
    series: ScrapedSeriesNames,
}

/// The series in a scrape. Each gets a staleness marker if it is missing from the next scrape.
/// The names are only in memory, so a series that disappears during a restart of the agent gets no marker.
#[derive(Debug)]
pub(super) struct ScrapedSeriesNames {
    names: HashSet<Box<str>>,
    bytes: usize,
    memory: ResourceBudgetShare,
}

impl ScrapedSeriesNames {
    /// Tracks a name, unless the poll memory budget is exhausted.
    fn add_within_budget(&mut self, name: &str) {
        let bytes = self.bytes + name.len() + SERIES_OVERHEAD_BYTES;
        let has_capacity = self.memory.try_resize(bytes.next_multiple_of(RESERVATION_STEP_BYTES));
        if has_capacity {
            self.names.insert(name.into());
            self.bytes = bytes;
        }
    }
}

/// Why a line was skipped.
#[derive(Debug, Clone, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ScrapeParseError {
    #[error("line {0} of the response is not a metric: {text}", text = QuotedUntrustedText(.1))]
    InvalidSample(usize, String),
    #[error("line {0} of the response is not UTF-8: {text}", text = QuotedUntrustedText(.1))]
    NotUtf8(usize, String),
    #[error("line {0} of the response maps to the same name as an earlier line: {text}", text = QuotedUntrustedText(.1))]
    DuplicateName(usize, String),
}

impl<'a> ScrapeParser<'a> {
    /// `memory` bounds the number of tracked names.
    pub(crate) fn new(
        exporter: &'a ExporterScrapeSettings,
        due_seconds: i64,
        memory: &ResourceBudget,
    ) -> Self {
        Self {
            exporter,
            due_seconds,
            partial_line: Vec::new(),
            line_number: 0,
            sample_count: 0,
            unparsable_lines: 0,
            skipped_lines: 0,
            first_error: None,
            lines: String::new(),
            sample_hashes: HashSet::default(),
            hasher: RandomState::default(),
            memory: PollMemoryQuotaGroup::Exporters.new_reservation(memory),
            series: ScrapedSeriesNames {
                names: HashSet::default(),
                bytes: 0,
                memory: PollMemoryQuotaGroup::Exporters.new_reservation(memory),
            },
        }
    }

    /// Parses the next chunk of the response.
    pub(crate) fn parse_chunk(&mut self, chunk: &[u8]) {
        let mut line_start = 0;
        for newline in memchr::memchr_iter(b'\n', chunk) {
            self.extend_line(&chunk[line_start..=newline]);
            self.finish_line();
            line_start = newline + 1;
        }
        self.extend_line(&chunk[line_start..]);
    }

    fn extend_line(&mut self, part: &[u8]) {
        // One byte beyond the limit is enough to show that the line is too long.
        let free_bytes = (MAX_LINE_BYTES + 1).saturating_sub(self.partial_line.len());
        self.partial_line
            .extend_from_slice(&part[..part.len().min(free_bytes)]);
    }

    /// Finishes the current line.
    pub(crate) fn finish_line(&mut self) {
        let mut line = std::mem::take(&mut self.partial_line);
        self.line_number += 1;

        if let Err(error) = self.parse_line(&line) {
            if matches!(error, ScrapeParseError::InvalidSample(..)) {
                self.unparsable_lines += 1;
            }
            self.skipped_lines += 1;
            self.first_error.get_or_insert(error);
        }

        // Reuse the buffer for the next line.
        line.clear();
        self.partial_line = line;
    }

    /// How many samples there were.
    pub(super) fn sample_count(&self) -> u32 {
        self.sample_count
    }

    /// Whether the response contains a sample with this name at the scrape timestamp.
    pub(super) fn has_sample(&self, name: &str) -> bool {
        self.sample_hashes
            .contains(&self.hasher.hash_one((name, self.due_seconds)))
    }

    /// Appends a staleness marker for each series in `previous` that is missing from this scrape.
    pub(super) fn write_stale_markers(&self, previous: &ScrapedSeriesNames, lines: &mut String) {
        for name in &previous.names {
            let is_present = self.has_sample(name) || self.series.names.contains(name);
            if !is_present {
                lines.push_str(name);
                write_value_and_timestamp(f64::from_bits(STALE_MARKER_BITS), self.due_seconds * 1000, lines);
            }
        }
    }

    /// The series of this scrape.
    pub(super) fn into_series(self) -> ScrapedSeriesNames {
        self.series
    }

    /// The finished lines.
    pub(super) fn lines_mut(&mut self) -> &mut String {
        &mut self.lines
    }

    /// Returns the finished lines. Fails if the response is in another format, such as HTML.
    pub(crate) fn lines_or_format_error(&mut self) -> Result<&mut String, ScrapeParseError> {
        match &self.first_error {
            Some(error) if self.unparsable_lines > self.sample_count => Err(error.clone()),
            _ => Ok(&mut self.lines),
        }
    }

    /// Describes the skipped lines, if any.
    pub(super) fn describe_skipped_lines(&self) -> Option<String> {
        let first_error = self.first_error.as_ref()?;
        Some(format!("{first_error}; lines skipped: {}", self.skipped_lines))
    }

    fn parse_line(&mut self, line: &[u8]) -> Result<(), ScrapeParseError> {
        let line_number = self.line_number;
        let content = strip_byte_order_marks(line).trim_ascii();
        // `from_utf8` is several times as fast as the lossy conversion.
        let text = str::from_utf8(content).map_or_else(|_| String::from_utf8_lossy(content), Cow::Borrowed);
        let ScrapedSample { name, labels, value, number, timestamp_ms } = match text::parse_sample(&text) {
            Ok(None) => return Ok(()),
            Ok(Some(sample)) if line.len() <= MAX_LINE_BYTES && !self.has_duplicate_label(&sample) => sample,
            _ => return Err(ScrapeParseError::InvalidSample(line_number, redacted_line_excerpt(content))),
        };

        self.sample_count += 1;
        if matches!(text, Cow::Owned(_)) {
            return Err(ScrapeParseError::NotUtf8(line_number, redacted_line_excerpt(content)));
        }

        // Graphite cannot store NaN and infinite values.
        let has_job = self.exporter.job.is_some();
        if !has_job && !number.is_finite() {
            return Ok(());
        }

        let start = self.lines.len();
        names::write_series_name(self.exporter, name, labels, &mut self.lines);

        let seconds = timestamp_ms.map_or(self.due_seconds, |ms| ms.div_euclid(1000));
        let hash = self.hasher.hash_one((&self.lines[start..], seconds));
        let is_new = self.record_sample_if_new(hash);
        if !is_new {
            return Err(ScrapeParseError::DuplicateName(line_number, self.lines.split_off(start)));
        }

        if !has_job {
            self.lines
                .extend([" ", value, " ", seconds.format_into(&mut NumBuffer::new()), "\n"]);
            return Ok(());
        }

        // As in Prometheus, a sample with an explicit timestamp gets no staleness marker.
        if timestamp_ms.is_none() {
            self.series.add_within_budget(&self.lines[start..]);
        }
        write_value_and_timestamp(number, timestamp_ms.unwrap_or(seconds * 1000), &mut self.lines);
        Ok(())
    }

    /// Whether `job` is set and the sample has a duplicate label, which Prometheus would reject.
    fn has_duplicate_label(&self, sample: &ScrapedSample<'_>) -> bool {
        self.exporter.job.is_some() && sample.labels.has_duplicate()
    }

    /// Tracks the hash of a name and timestamp, unless the poll memory budget is exhausted. Returns whether it is new.
    fn record_sample_if_new(&mut self, hash: u64) -> bool {
        let reserved_names = (self.sample_hashes.len() + 1).next_multiple_of(RESERVATION_STEP_NAMES);
        let has_capacity = self.memory.try_resize(reserved_names * BYTES_PER_TRACKED_NAME);
        if has_capacity {
            self.sample_hashes.insert(hash)
        } else {
            !self.sample_hashes.contains(&hash)
        }
    }
}

/// Returns the start of an invalid line, for an error message.
fn redacted_line_excerpt(line: &[u8]) -> String {
    let mut line = line[..line.len().min(MAX_QUOTED_BYTES)].to_vec();
    truncate_at_secret(&mut line);
    EscapedBytes(&line).to_string()
}

#[cfg(test)]
pub(super) mod tests {
    use line::{RejectionReason, ValidatedLines, validate_lines};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use topology::Topology;
    use topology::model::PollTarget;

    use super::*;

    const NOW: i64 = 1_700_000_000;

    /// The first exporter of a poll with this `prometheus`.
    pub(crate) fn parse_exporter(settings: &str) -> ExporterScrapeSettings {
        let text = format!("mesh: m\nagents: {{ a: {{ poll: {{ prometheus: {settings} }} }} }}");
        let poll = Topology::parse(&text).unwrap().agents.remove(0).poll.remove(0);
        let PollTarget::Prometheus(exporter) = poll.target else {
            panic!()
        };
        exporter
    }

    /// Parses a response in chunks of `chunk_bytes` bytes. Returns its lines and the error report.
    fn parse_in_chunks(settings: &str, response: &[u8], chunk_bytes: usize) -> (String, String) {
        let exporter = parse_exporter(settings);
        let mut parser = ScrapeParser::new(&exporter, NOW, &ResourceBudget::new(1 << 20));
        for chunk in response.chunks(chunk_bytes) {
            parser.parse_chunk(chunk);
        }
        parser.finish_line();

        match parser.lines_or_format_error().cloned() {
            Ok(lines) => (lines, parser.describe_skipped_lines().unwrap_or_default()),
            Err(error) => (String::new(), error.to_string()),
        }
    }

    fn assert_parses_to(response: &[u8], expected_lines: &str, expected_report: &str) {
        let (lines, report) = parse_in_chunks("w, name: '{host}.{metric}.{labels}'", response, 5);
        assert_eq!(lines.replace(" 1700000000\n", ","), expected_lines);
        assert_eq!(report, expected_report);
    }

    #[test]
    fn an_invalid_line_is_reported_and_the_rest_is_read() {
        assert_parses_to(b"\xef\xbb\xbf# HELP a caf\xe9\r\na 1\r\n\xef\xbb\xbfb 2", "w.a 1,w.b 2,", "");

        let report = r#"line 1 of the response is not UTF-8: "a{l="caf\xe9"} 1"; lines skipped: 1"#;
        assert_parses_to(b"a{l=\"caf\xe9\"} 1\nb 2\n", "w.b 2,", report);
        assert_parses_to(
            b"a 1\nb 1,5\n",
            "w.a 1,",
            "line 2 of the response is not a metric: \"b 1,5\"; lines skipped: 1",
        );

        let long = format!("a 1\nb {}\nc 3\n", "1".repeat(100_000));
        assert_eq!(parse_in_chunks("w", long.as_bytes(), 4096).0.lines().count(), 2);
    }

    #[test]
    fn another_kind_of_text_gives_no_metrics() {
        assert_parses_to(
            b"<html>\nerror 404\n</html>\n",
            "",
            "line 1 of the response is not a metric: \"<html>\"",
        );
        assert_parses_to(
            br#"{"token":"x"}"#,
            "",
            r#"line 1 of the response is not a metric: "{"token":"(hidden)""#,
        );
    }

    #[test]
    fn a_series_never_overwrites_another() {
        let report =
            format!("{}; lines skipped: 1", ScrapeParseError::DuplicateName(2, "w.a.x_y".to_owned()));
        assert_parses_to(b"a{l=\"x.y\"} 1\na{l=\"x y\"} 2\nb 3\n", "w.a.x_y 1,w.b 3,", &report);

        let (lines, report) = parse_in_chunks("w", b"a{instance=\"x\"} 1\na{exported_instance=\"x\"} 2\n", 5);
        assert!(lines.lines().count() == 1 && report.starts_with("line 2"), "{lines}{report}");
    }

    proptest! {
        #[test]
        fn chunking_does_not_change_the_metrics_of_a_response(
            lines in vec("[ab](\\{([ab]|name|instance)=\"(\\PC{0,4}|[ ;~\u{200b}\u{a0}\\\\n]{0,3})\",?\\})? [0-9.e-]{1,3}|\\PC{0,9}", 0..9),
            chunk_bytes in 1..40usize,
            settings in prop_oneof![Just("w"), Just("w, name: '{host}.{metric}.{labels}'")],
        ) {
            let response = lines.join("\n");
            let unchunked = parse_in_chunks(settings, response.as_bytes(), usize::MAX);
            prop_assert_eq!(&parse_in_chunks(settings, response.as_bytes(), chunk_bytes), &unchunked);

            let mut validated_lines = ValidatedLines::default();
            validate_lines(unchunked.0.as_bytes(), NOW, &mut validated_lines);
            prop_assert!(validated_lines.rejected.iter().all(|line| line.reason == RejectionReason::Timestamp), "{:?}", validated_lines.rejected);
        }
    }
}
