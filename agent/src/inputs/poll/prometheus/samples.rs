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
        let bytes = self.bytes + name.len() + 2 * NAME_BYTES;
        if self.memory.resize(bytes.next_multiple_of(16 * 1024)) {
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
    pub(super) fn read(&mut self, piece: &[u8]) {
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            let room = (LINE_BYTES_MAX + 1).saturating_sub(self.unfinished.len());
            self.unfinished.extend_from_slice(&part[..part.len().min(room)]);
            if part.ends_with(b"\n") {
                self.end();
            }
        }
    }

    /// Finishes the current line.
    pub(super) fn end(&mut self) {
        let mut line = std::mem::take(&mut self.unfinished);
        self.number += 1;
        if let Err(fault) = self.take(&line) {
            self.strange += u32::from(matches!(fault, PageFault::NoSample(..) | PageFault::Utf16));
            self.left_out += 1;
            self.first_fault.get_or_insert(fault);
        }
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

    /// Appends a staleness marker for each series in `before` that is missing from this scrape. Returns this scrape's
    /// series.
    pub(super) fn mark_stale(self, before: Option<Present>, lines: &mut String) -> Present {
        let names = before.iter().flat_map(|before| &before.names);
        for name in names.filter(|name| !self.has(name) && !self.present.names.contains(*name)) {
            lines.push_str(name);
            write_sample(f64::from_bits(STALE), self.due_seconds * 1000, lines);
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
            Some(fault) if self.strange > self.samples => Err(fault.clone()),
            _ => Ok(&mut self.lines),
        }
    }

    /// Describes the skipped lines, if any.
    pub(super) fn left_out(&self) -> Option<String> {
        Some(format!("{}; lines skipped: {}", self.first_fault.as_ref()?, self.left_out))
    }

    fn take(&mut self, line: &[u8]) -> Result<(), PageFault> {
        let (number, content) = (self.number, without_mark(line).trim_ascii());
        let text = String::from_utf8_lossy(content);
        let Sample { name, labels, value, timestamp_ms } = match text::read(&text) {
            Ok(None) => return Ok(()),
            Ok(Some(sample)) if line.len() <= LINE_BYTES_MAX && !self.has_label_twice(&sample) => sample,
            _ if is_utf16(line) => return Err(PageFault::Utf16),
            _ => return Err(PageFault::NoSample(number, shown(content))),
        };
        self.samples += 1;
        if text.as_bytes() != content {
            return Err(PageFault::NotUtf8(number, shown(content)));
        }
        // Graphite cannot store NaN and infinite values.
        let (has_job, number_value) = (self.exporter.job.is_some(), value.parse::<f64>());
        let Some(float) = number_value.ok().filter(|float| has_job || float.is_finite()) else {
            return Ok(());
        };
        let (start, seconds) =
            (self.lines.len(), timestamp_ms.map_or(self.due_seconds, |ms| ms.div_euclid(1000)));
        names::write(self.exporter, name, labels, &mut self.lines);
        if !self.is_new(self.hasher.hash_one((&self.lines[start..], seconds))) {
            return Err(PageFault::SameName(number, self.lines.split_off(start)));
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
    fn has_label_twice(&self, Sample { labels, .. }: &Sample<'_>) -> bool {
        let mut seen = HashSet::new();
        self.exporter.job.is_some() && !labels.0.iter().all(|(label, _)| seen.insert(*label))
    }

    /// Returns whether a name is new, and tracks it unless the poll memory budget is exhausted.
    fn is_new(&mut self, name: u64) -> bool {
        let has_room = self.memory.resize((self.taken.len() + 1).next_multiple_of(1024) * NAME_BYTES);
        if has_room { self.taken.insert(name) } else { !self.taken.contains(&name) }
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

    /// Parses a response in chunks of `bytes` bytes. Returns its lines and the error report.
    fn read(settings: &str, page: &[u8], bytes: usize) -> (String, String) {
        let exporter = exporter(settings);
        let mut samples = Samples::new(&exporter, NOW, &Budget::new(1 << 20));
        page.chunks(bytes).for_each(|piece| samples.read(piece));
        samples.end();
        match samples.lines().cloned() {
            Ok(lines) => (lines, samples.left_out().unwrap_or_default()),
            Err(fault) => (String::new(), fault.to_string()),
        }
    }

    fn check_page(page: &[u8], lines: &str, told: &str) {
        let found = read("w, name: '{host}.{metric}.{labels}'", page, 5);
        assert_eq!((&*found.0.replace(" 1700000000\n", ","), &*found.1), (lines, told));
    }

    #[test]
    fn an_invalid_line_is_reported_and_the_rest_is_read() {
        check_page(b"\xef\xbb\xbf# HELP a caf\xe9\r\na 1\r\n\xef\xbb\xbfb 2", "w.a 1,w.b 2,", "");
        let told = r#"line 1 of the response is not UTF-8: "a{l="caf\xe9"} 1"; lines skipped: 1"#;
        check_page(b"a{l=\"caf\xe9\"} 1\nb 2\n", "w.b 2,", told);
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
        let told = format!("{}; lines skipped: 1", PageFault::SameName(2, "w.a.x_y".to_owned()));
        check_page(b"a{l=\"x.y\"} 1\na{l=\"x y\"} 2\nb 3\n", "w.a.x_y 1,w.b 3,", &told);
        let (lines, told) = read("w", b"a{instance=\"x\"} 1\na{exported_instance=\"x\"} 2\n", 5);
        assert!(lines.lines().count() == 1 && told.starts_with("line 2"), "{lines}{told}");
    }

    proptest! {
        #[test]
        fn chunking_does_not_change_the_metrics_of_a_response(
            lines in vec("[ab](\\{([ab]|name|instance)=\"(\\PC{0,4}|[ ;~\u{200b}\u{a0}\\\\n]{0,3})\",?\\})? [0-9.e-]{1,3}|\\PC{0,9}", 0..9),
            bytes in 1..40usize,
            settings in prop_oneof![Just("w"), Just("w, name: '{host}.{metric}.{labels}'")],
        ) {
            let page = lines.join("\n");
            let whole = read(settings, page.as_bytes(), usize::MAX);
            prop_assert_eq!(&read(settings, page.as_bytes(), bytes), &whole);
            let mut checked = Checked::default();
            check(whole.0.as_bytes(), NOW, &mut checked);
            prop_assert!(checked.refused.iter().all(|it| it.reason == Reason::Timestamp), "{:?}", checked.refused);
        }
    }
}
