//! Redacts the status, metrics and log of a node.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::untrusted::{DELIMITER, ESCAPED_DELIMITER};
use super::{HIDDEN, address, contains_word, file};
use crate::model::write_sanitized_segment;

/// The status keys, metric labels and log fields that hold a keyword, a configured name, a path or an address.
const NAME_FIELDS: &str = "action address addresses after_restart blocked_at blocked_link broker client database direction \
    delayed_by ends_at file fingerprint full_queues input kind le link mesh move_targets name node origin queue queue_at revision rule \
    severity silent_readers site spool_dir state subject target tense to top_client topology trouble version \
    waits_for login duplicate_agents paced_links agent backlog counter evidence instances server setting stale_instances";
/// The fields that hold free text or metric names.
const MESSAGE_FIELDS: &str = "error example growing hint last_error prefix prefixes reason remedy text";
/// The additional fields of the log, including those that systemd writes.
const LOG_FIELDS: &str = "age aside attempts backlog backoff batch batches batches_to_send_again block changed closed \
    code connection connections copy dir end endpoint epoch evidence failures files fin first from held \
    in_flight_batches keys lane last lasted lines links log_bytes loss lost_lines metrics needed_bytes number offset \
    order other outcome path peer receipt reset samples seconds sender seq sessions signal silence status step times \
    unacknowledged unreadable usage user wanted";
/// The phrases after which released versions write untrusted text without a delimiter, each with the number of
/// following bytes that are safe to keep. The journal, the spool and a running node may all contain their errors.
///
/// This list is frozen. New errors use [`QuotedUntrustedText`](super::QuotedUntrustedText).
const LEGACY_UNTRUSTED_TEXT_MARKERS: [(&str, usize); 9] = [
    ("the database answers ", "400 ".len()),
    ("the server returned 400 Bad Request: ", 0),
    ("could not write to its WAL ", 0),
    ("is not a metric: ", 0),
    ("is not UTF-8: ", 0),
    ("as an earlier line: ", 0),
    ("it responded with ", 0),
    ("redirected to ", 0),
    ("as YAML:", 0),
];
/// A topology error can quote any part of the file, so it is hidden from its location, `FILE:LINE: KEY`, onwards.
const TOPOLOGY_LOCATIONS: [&str; 5] = [".yaml:", ".yml:", ": agents.", ": brokers.", ": consumers."];
/// Shorter values, such as `true`, also occur in unrelated text.
const MIN_SECRET_BYTES: usize = 6;
/// A secret is recognized by a prefix of this length, because a message may truncate it.
const SECRET_PREFIX_BYTES: usize = 12;

/// Redacts a node's output. The node may run an older topology than the file, so secrets are collected from both.
///
/// The default redactor supports only the errors of this version.
#[derive(Default)]
pub struct Redactor {
    secrets: BTreeSet<String>,
    /// Each topology error starts with one of these paths, including its colon.
    topology_path_prefixes: Vec<String>,
    legacy_markers: &'static [(&'static str, usize)],
}

impl Redactor {
    /// Creates a redactor for the node at `url`, which may run a released version.
    pub fn new(topology: &Path, url: &str) -> Self {
        let mut redactor = Self {
            topology_path_prefixes: vec![format!("{}:", topology.display())],
            legacy_markers: &LEGACY_UNTRUSTED_TEXT_MARKERS,
            ..Self::default()
        };
        redactor.collect_address_secrets(url);
        redactor
    }

    /// Collects the secrets in a topology, which may be invalid.
    pub fn collect_topology_secrets(&mut self, text: &str) {
        for secret in file::collect_secrets(text) {
            self.add_secret(&secret);
        }
    }

    /// Collects the path of the topology that the node runs, and the secrets of targets that it polled before a reload.
    pub fn collect_status_secrets(&mut self, status: &Value) {
        if let Some(file) = status["topology"]["file"].as_str() {
            self.topology_path_prefixes.push(format!("{file}:"));
        }

        for (list, key) in [(&status["producers"], "client"), (&status["series"]["clients"], "name")] {
            let Some(clients) = list.as_array() else { continue };
            for address in clients.iter().filter_map(|client| client[key].as_str()) {
                self.collect_address_secrets(address);
            }
        }
    }

    /// Collects the secrets in the addresses that the node polls.
    pub fn collect_metrics_secrets(&mut self, text: &str) {
        for sample in text.lines().filter_map(ExpositionLine::parse) {
            for (label, value) in sample.labels {
                if label == "target" {
                    self.collect_address_secrets(value);
                }
            }
        }
    }

    fn collect_address_secrets(&mut self, address: &str) {
        for secret in address::redact_address(address).secrets {
            self.add_secret(secret);
        }
    }

    fn add_secret(&mut self, secret: &str) {
        if secret.len() >= MIN_SECRET_BYTES {
            // The `{instance}` of a name template puts an address into metric names in this form.
            let mut word = String::new();
            write_sanitized_segment(secret, &mut word);
            self.secrets.extend([secret.to_owned(), word]);
        }
    }

    /// Redacts `/status.json`.
    pub fn redact_status(&self, mut status: Value) -> Value {
        self.redact_json("", &mut status);
        status
    }

    fn redact_json(&self, field: &str, json: &mut Value) {
        match json {
            Value::String(text) => *text = self.redact_field(field, text),
            Value::Array(items) => {
                for item in items {
                    self.redact_json(field, item);
                }
            }
            Value::Object(entries) => {
                for (key, value) in entries {
                    // The keys of `silent_readers` are names, and the `name` of a prefix is part of a metric name.
                    let inherits = field == "silent_readers" || (field == "prefixes" && key == "name");
                    self.redact_json(if inherits { field } else { key }, value);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn redact_field(&self, field: &str, text: &str) -> String {
        if contains_word(NAME_FIELDS, field) {
            address::redact_secrets_in_addresses(text)
        } else if contains_word(MESSAGE_FIELDS, field) {
            self.redact_message(text)
        } else {
            HIDDEN.to_owned()
        }
    }

    /// Redacts `/metrics`, and omits every line that is not a sample.
    pub fn redact_metrics(&self, text: &str) -> String {
        text.lines()
            .filter_map(ExpositionLine::parse)
            .map(|sample| self.redact_sample(&sample))
            .collect()
    }

    fn redact_sample(&self, sample: &ExpositionLine<'_>) -> String {
        let ExpositionLine { name, labels, value } = sample;
        if labels.is_empty() {
            return format!("{name} {value}\n");
        }

        let labels: Vec<String> = labels
            .iter()
            .map(|(label, text)| format!("{label}=\"{}\"", self.redact_field(label, text)))
            .collect();
        format!("{name}{{{}}} {value}\n", labels.join(","))
    }

    /// Redacts a log line. It ends at the first unlisted field, because an unquoted value has no definite end.
    pub fn redact_log_line(&self, line: &str) -> String {
        let cutoffs = [first_unlisted_field_offset(line), find_untrusted_text(line)];
        self.truncate_and_redact(line, cutoffs.into_iter().flatten().min())
    }

    /// Redacts free text, such as an error message.
    pub fn redact_message(&self, text: &str) -> String {
        self.truncate_and_redact(text, text.find(DELIMITER))
    }

    /// Hides everything from `cutoff` or from the first marker of untrusted text, and the secrets before that.
    fn truncate_and_redact(&self, text: &str, cutoff: Option<usize>) -> String {
        let mut cutoffs = self.untrusted_text_offsets(text);
        cutoffs.extend(cutoff);
        let first_cutoff = cutoffs.into_iter().min();

        let trusted_text = truncate_at_char_boundary(text, first_cutoff.unwrap_or(text.len()));
        let mut output = self.hide_secrets(&address::redact_secrets_in_addresses(trusted_text));
        if first_cutoff.is_some() {
            output.push_str(HIDDEN);
        }
        output
    }

    /// Returns the offset after each kind of marker that precedes untrusted text.
    fn untrusted_text_offsets(&self, text: &str) -> Vec<usize> {
        let mut ends = Vec::new();
        ends.extend(offset_after_marker(text, ESCAPED_DELIMITER));

        ends.extend(
            self.topology_path_prefixes
                .iter()
                .filter_map(|file| offset_after_marker(text, file)),
        );
        ends.extend(
            TOPOLOGY_LOCATIONS
                .iter()
                .filter_map(|location| offset_after_marker(text, location)),
        );
        ends.extend(find_file_location_end(text));

        for (phrase, safe_bytes) in self.legacy_markers {
            if let Some(end) = offset_after_marker(text, phrase) {
                ends.push(end + safe_bytes);
            }
        }
        ends
    }

    fn hide_secrets(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len()];
        for secret in &self.secrets {
            for (start, _) in text.match_indices(truncate_at_char_boundary(secret, SECRET_PREFIX_BYTES)) {
                let length = text[start..]
                    .bytes()
                    .zip(secret.bytes())
                    .take_while(|(a, b)| a == b)
                    .count();
                is_secret[start..start + length].fill(true);
            }
        }

        let mut output = String::new();
        for (offset, character) in text.char_indices() {
            if !is_secret[offset] {
                output.push(character);
            } else if !output.ends_with(HIDDEN) {
                output.push_str(HIDDEN);
            }
        }
        output
    }
}

/// Returns the offset of the first value in a log line whose field is in no allowlist.
fn first_unlisted_field_offset(line: &str) -> Option<usize> {
    for (offset, _) in line.match_indices('=') {
        let field = line[..offset].rsplit([' ', '{']).next().unwrap_or_default();
        let is_listed = [NAME_FIELDS, MESSAGE_FIELDS, LOG_FIELDS]
            .iter()
            .any(|list| contains_word(list, field));
        if is_identifier(field) && !is_listed {
            return Some(offset + 1);
        }
    }
    None
}

/// Returns the offset of the first opening quote in a log line that does not start a field value.
fn find_untrusted_text(line: &str) -> Option<usize> {
    let mut opening_quotes = line.match_indices(DELIMITER).map(|(offset, _)| offset).step_by(2);
    opening_quotes.find(|&offset| !line[..offset].ends_with('='))
}

/// Returns the offset after the first `/PATH:LINE:`. Another node on this host may use a topology file of any name.
fn find_file_location_end(text: &str) -> Option<usize> {
    for word in text.split([' ', '=', '"']) {
        if let Some(location) = word.strip_suffix(':')
            && let Some((path, line_number)) = location.rsplit_once(':')
            && path.starts_with('/')
            && line_number.parse::<usize>().is_ok()
        {
            return offset_after_marker(text, word);
        }
    }
    None
}

/// Returns the offset after the first occurrence of `marker`.
fn offset_after_marker(text: &str, marker: &str) -> Option<usize> {
    Some(text.find(marker)? + marker.len())
}

fn find_unescaped_quote(text: &str) -> Option<usize> {
    for (offset, _) in text.match_indices('"') {
        let backslashes = text[..offset].bytes().rev().take_while(|byte| *byte == b'\\').count();
        if backslashes.is_multiple_of(2) {
            return Some(offset);
        }
    }
    None
}

/// Returns at most `max_bytes` of `text`, without splitting a character.
fn truncate_at_char_boundary(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes)
        .rev()
        .find_map(|end| text.get(..end))
        .unwrap_or_default()
}

fn is_identifier(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// A line of the Prometheus text format. The label values keep their escapes.
struct ExpositionLine<'t> {
    name: &'t str,
    labels: Vec<(&'t str, &'t str)>,
    value: &'t str,
}

impl<'t> ExpositionLine<'t> {
    fn parse(line: &'t str) -> Option<Self> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, mut rest) = series.split_once('{').unwrap_or((series, "}"));
        if !is_identifier(name) || value.parse::<f64>().is_err() {
            return None;
        }

        let mut labels = Vec::new();
        while rest != "}" {
            let (label, tail) = rest.split_once("=\"")?;
            if !is_identifier(label) {
                return None;
            }

            let value_end = find_unescaped_quote(tail)?;
            labels.push((label, &tail[..value_end]));
            rest = tail[value_end + 1..].trim_start_matches(',');
        }
        Some(Self { name, labels, value })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redactor() -> Redactor {
        let mut redactor = Redactor::new(Path::new("/etc/mesh"), "127.0.0.1:1");
        redactor.collect_topology_secrets(
            "brokers: { mq: { headers: { send: { auth: Bearer 0123456789abcdef } } } }",
        );
        redactor.collect_status_secrets(&json!({ "topology": { "file": "/etc/running" } }));
        redactor.collect_status_secrets(&json!({ "producers": [{ "client": "w:1/metrics?key=retired" }] }));
        redactor.collect_metrics_secrets(r#"packetboat_poll_up{target="http://w:1/probe?key=a.b"} 1"#);
        redactor
    }

    #[test]
    fn a_log_line_keeps_only_listed_fields() {
        for (line, expected) in [
            (r#"WARN refused node="a" line="x 4711 1" batches=1"#, r#"WARN refused node="a" line=(hidden)"#),
            (r#"WARN ended reason="\"x 4711 1\" is no command""#, r#"WARN ended reason="\"(hidden)"#),
            (r#"WARN ended error=got "x 4711 1""#, "WARN ended error=got (hidden)"),
            ("ERROR /etc/mesh:7: is `4711`", "ERROR /etc/mesh:(hidden)"),
            ("ERROR /etc/running:7: is `4711`", "ERROR /etc/running:(hidden)"),
            ("WARN target=w:1/metrics?a=b new=c d", "WARN target=w:1/metrics?(hidden) new=(hidden)"),
            ("WARN error=bad token 0123456789abc...", "WARN error=bad token (hidden)..."),
            ("INFO ready", "INFO ready"),
        ] {
            assert_eq!(redactor().redact_log_line(line), expected);
        }
    }

    #[test]
    fn the_status_keeps_only_listed_fields() {
        for (key, text, expected) in [
            ("state", "up", "up"),
            ("new", "a", "(hidden)"),
            ("fault", "is `a`", "(hidden)"),
            ("client", "w:1/metrics?a", "w:1/metrics?(hidden)"),
            ("example", "up;instance=w:1/probe?a=b", "up;instance=w:1/probe?(hidden)"),
            ("example", "w_1_probe_key_a_b.up", "w_1_probe_(hidden).up"),
            ("reason", r#""x 4711 1" is no command"#, "(hidden)"),
            ("example", "w_1_metrics_key_retired.up", "w_1_metrics_(hidden).up"),
            ("remedy", "line 1 is not a metric: 'x 4711,5'", "line 1 is not a metric: (hidden)"),
            ("reason", "redirected to /login;id=a; use that address", "redirected to (hidden)"),
            ("last_error", "the database answers 400 Bad: 4711", "the database answers 400 (hidden)"),
        ] {
            assert_eq!(
                redactor().redact_status(json!({ "a": [{ key: text }] })),
                json!({ "a": [{ key: expected }] })
            );
        }
    }

    #[test]
    fn metrics_keep_only_listed_labels() {
        let text = "<p>a 1\na 1\nb{new=\"x\\\",to=\\\\\",target=\"http://w:1/x?y\",le=\"+Inf\"} 2\n";
        let expected = "a 1\nb{new=\"(hidden)\",target=\"http://w:1/(hidden)?(hidden)\",le=\"+Inf\"} 2\n";
        assert_eq!(redactor().redact_metrics(text), expected);
    }
}
