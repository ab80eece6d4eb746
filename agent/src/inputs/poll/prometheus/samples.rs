//! Converts a scrape response to metric lines. Pure: the caller passes the response in chunks.
//!
//! Invalid lines are skipped and reported. If they outnumber the samples, the whole response is treated as being in
//! another format.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::hash::{BuildHasher, RandomState};

use line::hide_secret;
use topology::exporter_label::sample::write_sample;
use topology::model::Exporter;
use topology::redact::Untrusted;
use topology::text::{SAVE_AS_UTF8, Visible, is_utf16, without_mark};

use super::names;
use super::text::{self, Sample};
use crate::clients::budget::{Budget, Share};
use crate::inputs::poll::Greedy;

/// A longer line could not become a metric.
const LINE_BYTES_MAX: usize = 32 * 1024;
/// The number of bytes of a line that an error quotes.
const SHOWN_BYTES: usize = 60;
/// The memory per tracked name, including the peak while the set is resized.
const NAME_BYTES: usize = 32;
/// The memory per series that is tracked for staleness, excluding its name.
const SERIES_OVERHEAD_BYTES: usize = 2 * NAME_BYTES;
/// Reservations grow in these steps, so that most samples do not change them.
const RESERVATION_STEP_BYTES: usize = 16 * 1024;
const RESERVATION_STEP_NAMES: usize = 1024;

/// The bit pattern of the Prometheus staleness marker.
const STALE: u64 = 0x7ff0_0000_0000_0002;

/// Parses one scrape response.
#[derive(Debug)]
pub(super) struct Samples<'a> {
    exporter: &'a Exporter,
    /// The default timestamp.
    due_seconds: i64,
    /// The partial line read so far.
    unfinished: Vec<u8>,
    /// How many lines were read.
    number: usize,
    samples: u32,
    /// The number of lines that could not be parsed as samples.
    strange: u32,
    left_out: u32,
    first_fault: Option<PageFault>,
    lines: String,
    /// Hashes of the names and timestamps seen so far.
    taken: HashSet<u64>,
    hasher: RandomState,
    memory: Share,
    present: Present,
}

/// The series in a scrape. Each gets a staleness marker if it is missing from the next scrape.
#[derive(Debug)]
pub(super) struct Present {
    names: HashSet<Box<str>>,
    bytes: usize,
    memory: Share,
}

impl Present {
    /// Tracks a name, unless the poll memory budget is exhausted.
    fn add(&mut self, name: &str) {
        let bytes = self.bytes + name.len() + SERIES_OVERHEAD_BYTES;
        let has_capacity = self.memory.resize(bytes.next_multiple_of(RESERVATION_STEP_BYTES));
        if has_capacity {
            self.names.insert(name.into());
            self.bytes = bytes;
        }
    }
}

/// Why a line was skipped.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum PageFault {
    #[error("the response is UTF-16; {SAVE_AS_UTF8}")]
    Utf16,
    #[error("line {0} of the response is not a metric: {text}", text = Untrusted(.1))]
    NoSample(usize, String),
    #[error("line {0} of the response is not UTF-8: {text}", text = Untrusted(.1))]
    NotUtf8(usize, String),
    #[error("line {0} of the response maps to the same name as an earlier line: {text}", text = Untrusted(.1))]
    SameName(usize, String),
}

impl<'a> Samples<'a> {
    /// `memory` bounds the number of tracked names.
    pub(super) fn new(exporter: &'a Exporter, due_seconds: i64, memory: &Budget) -> Self {
        Self {
            exporter,
            due_seconds,
            unfinished: Vec::new(),
            number: 0,
            samples: 0,
            strange: 0,
            left_out: 0,
            first_fault: None,
            lines: String::new(),
            taken: HashSet::new(),
            hasher: RandomState::new(),
            memory: Greedy::Exporters.share(memory),
            present: Present { names: HashSet::new(), bytes: 0, memory: Greedy::Exporters.share(memory) },
        }
    }

    /// Parses the next chunk of the response.
    pub(super) fn read(&mut self, chunk: &[u8]) {
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            // One byte beyond the limit is enough to show that the line is too long.
            let free_bytes = (LINE_BYTES_MAX + 1).saturating_sub(self.unfinished.len());
            self.unfinished.extend_from_slice(&part[..part.len().min(free_bytes)]);

            if part.ends_with(b"\n") {
                self.end();
            }
        }
    }

    /// Finishes the current line.
    pub(super) fn end(&mut self) {
        let mut line = std::mem::take(&mut self.unfinished);
        self.number += 1;

        if let Err(error) = self.take(&line) {
            if matches!(error, PageFault::NoSample(..) | PageFault::Utf16) {
                self.strange += 1;
            }
            self.left_out += 1;
            self.first_fault.get_or_insert(error);
        }

        // Reuse the buffer for the next line.
        line.clear();
        self.unfinished = line;
    }

    /// How many samples there were.
    pub(super) fn count(&self) -> u32 {
        self.samples
    }

    /// Whether the response contains a sample with this name at the scrape timestamp.
    pub(super) fn has(&self, name: &str) -> bool {
        self.taken.contains(&self.hasher.hash_one((name, self.due_seconds)))
    }

    /// Appends a staleness marker for each series in `previous` that is missing from this scrape. Returns this scrape's
    /// series.
    pub(super) fn mark_stale(self, previous: Option<Present>, lines: &mut String) -> Present {
        let Some(previous) = previous else { return self.present };

        for name in &previous.names {
            let is_present = self.has(name) || self.present.names.contains(name);
            if !is_present {
                lines.push_str(name);
                write_sample(f64::from_bits(STALE), self.due_seconds * 1000, lines);
            }
        }
        self.present
    }

    /// The size of the finished lines.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.lines.len()
    }

    /// Returns the finished lines. Fails if the response is in another format, such as HTML.
    pub(super) fn lines(&mut self) -> Result<&mut String, PageFault> {
        match &self.first_fault {
            Some(error) if self.strange > self.samples => Err(error.clone()),
            _ => Ok(&mut self.lines),
        }
    }

    /// Describes the skipped lines, if any.
    pub(super) fn left_out(&self) -> Option<String> {
        let first_error = self.first_fault.as_ref()?;
        Some(format!("{first_error}; lines skipped: {}", self.left_out))
    }

    fn take(&mut self, line: &[u8]) -> Result<(), PageFault> {
        let line_number = self.number;
        let content = without_mark(line).trim_ascii();
        let text = String::from_utf8_lossy(content);
        let Sample { name, labels, value, timestamp_ms } = match text::read(&text) {
            Ok(None) => return Ok(()),
            Ok(Some(sample)) if line.len() <= LINE_BYTES_MAX && !self.has_label_twice(&sample) => sample,
            _ if is_utf16(line) => return Err(PageFault::Utf16),
            _ => return Err(PageFault::NoSample(line_number, shown(content))),
        };

        self.samples += 1;
        if text.as_bytes() != content {
            return Err(PageFault::NotUtf8(line_number, shown(content)));
        }

        let Ok(float) = value.parse::<f64>() else { return Ok(()) };
        // Graphite cannot store NaN and infinite values.
        let has_job = self.exporter.job.is_some();
        if !has_job && !float.is_finite() {
            return Ok(());
        }

        let start = self.lines.len();
        names::write(self.exporter, name, labels, &mut self.lines);

        let seconds = timestamp_ms.map_or(self.due_seconds, |ms| ms.div_euclid(1000));
        let hash = self.hasher.hash_one((&self.lines[start..], seconds));
        let is_new = self.is_new(hash);
        if !is_new {
            return Err(PageFault::SameName(line_number, self.lines.split_off(start)));
        }

        if !has_job {
            // Writing into a String cannot fail.
            _ = writeln!(self.lines, " {value} {seconds}");
            return Ok(());
        }

        // As in Prometheus, a sample with an explicit timestamp gets no staleness marker.
        if timestamp_ms.is_none() {
            self.present.add(&self.lines[start..]);
        }
        write_sample(float, timestamp_ms.unwrap_or(seconds * 1000), &mut self.lines);
        Ok(())
    }

    /// Whether `job` is set and the sample has a duplicate label, which Prometheus would reject.
    fn has_label_twice(&self, sample: &Sample<'_>) -> bool {
        if self.exporter.job.is_none() {
            return false;
        }

        let mut seen_labels = HashSet::new();
        for (label, _) in &sample.labels.0 {
            if !seen_labels.insert(*label) {
                return true;
            }
        }
        false
    }

    /// Tracks the hash of a name and timestamp, unless the poll memory budget is exhausted. Returns whether it is new.
    fn is_new(&mut self, hash: u64) -> bool {
        let reserved_names = (self.taken.len() + 1).next_multiple_of(RESERVATION_STEP_NAMES);
        let has_capacity = self.memory.resize(reserved_names * NAME_BYTES);
        if has_capacity { self.taken.insert(hash) } else { !self.taken.contains(&hash) }
    }
}

/// Returns the start of an invalid line, for an error message.
fn shown(line: &[u8]) -> String {
    let mut line = line[..line.len().min(SHOWN_BYTES)].to_vec();
    hide_secret(&mut line);
    Visible(&line).to_string()
}

#[cfg(test)]
pub(super) mod tests {
    use line::{Checked, Reason, check};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use topology::Topology;
    use topology::model::PollTarget;

    use super::*;

    const NOW: i64 = 1_700_000_000;

    /// The first exporter of a poll with this `prometheus`.
    pub(crate) fn exporter(settings: &str) -> Exporter {
        let text = format!("mesh: m\nagents: {{ a: {{ poll: {{ prometheus: {settings} }} }} }}");
        let poll = Topology::parse(&text).unwrap().agents.remove(0).poll.remove(0);
        let PollTarget::Prometheus(exporter) = poll.target else { panic!() };
        exporter
    }

    /// Parses a response in chunks of `chunk_bytes` bytes. Returns its lines and the error report.
    fn read(settings: &str, response: &[u8], chunk_bytes: usize) -> (String, String) {
        let exporter = exporter(settings);
        let mut parser = Samples::new(&exporter, NOW, &Budget::new(1 << 20));
        for chunk in response.chunks(chunk_bytes) {
            parser.read(chunk);
        }
        parser.end();

        match parser.lines().cloned() {
            Ok(lines) => (lines, parser.left_out().unwrap_or_default()),
            Err(error) => (String::new(), error.to_string()),
        }
    }

    fn check_page(response: &[u8], expected_lines: &str, expected_report: &str) {
        let (lines, report) = read("w, name: '{host}.{metric}.{labels}'", response, 5);
        assert_eq!(lines.replace(" 1700000000\n", ","), expected_lines);
        assert_eq!(report, expected_report);
    }

    #[test]
    fn an_invalid_line_is_reported_and_the_rest_is_read() {
        check_page(b"\xef\xbb\xbf# HELP a caf\xe9\r\na 1\r\n\xef\xbb\xbfb 2", "w.a 1,w.b 2,", "");

        let report = r#"line 1 of the response is not UTF-8: "a{l="caf\xe9"} 1"; lines skipped: 1"#;
        check_page(b"a{l=\"caf\xe9\"} 1\nb 2\n", "w.b 2,", report);
        check_page(
            b"a 1\nb 1,5\n",
            "w.a 1,",
            "line 2 of the response is not a metric: \"b 1,5\"; lines skipped: 1",
        );

        let long = format!("a 1\nb {}\nc 3\n", "1".repeat(100_000));
        assert_eq!(read("w", long.as_bytes(), 4096).0.lines().count(), 2);
    }

    #[test]
    fn another_kind_of_text_gives_no_metrics() {
        check_page(b"<html>\nerror 404\n</html>\n", "", "line 1 of the response is not a metric: \"<html>\"");
        check_page(
            br#"{"token":"x"}"#,
            "",
            r#"line 1 of the response is not a metric: "{"token":"(hidden)""#,
        );
        check_page(b"\xff\xfea\0 \x001\0\n\0", "", &PageFault::Utf16.to_string());
    }

    #[test]
    fn a_series_never_overwrites_another() {
        let report = format!("{}; lines skipped: 1", PageFault::SameName(2, "w.a.x_y".to_owned()));
        check_page(b"a{l=\"x.y\"} 1\na{l=\"x y\"} 2\nb 3\n", "w.a.x_y 1,w.b 3,", &report);

        let (lines, report) = read("w", b"a{instance=\"x\"} 1\na{exported_instance=\"x\"} 2\n", 5);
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
            let unchunked = read(settings, response.as_bytes(), usize::MAX);
            prop_assert_eq!(&read(settings, response.as_bytes(), chunk_bytes), &unchunked);

            let mut validated_lines = Checked::default();
            check(unchunked.0.as_bytes(), NOW, &mut validated_lines);
            prop_assert!(validated_lines.refused.iter().all(|line| line.reason == Reason::Timestamp), "{:?}", validated_lines.refused);
        }
    }
}
