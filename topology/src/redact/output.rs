//! Redacts the status, metrics and log of a node.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::{HIDDEN, address, file, is_in};
use crate::model::write_word;

/// The status keys, metric labels and log fields that hold a keyword, a configured name, a path or an address.
const NAMES: &str = "action address addresses after_restart blocked_at blocked_link broker client database direction \
    ends_at file fingerprint full_queues input kind le link mesh move_targets name node origin queue revision rule \
    severity silent_readers site spool_dir state subject target tense to top_client topology trouble version \
    waits_for login duplicate_agents paced_links agent backlog counter evidence instances server setting stale_instances";
/// The fields that hold free text or metric names.
const MESSAGES: &str = "error example growing hint last_error prefix prefixes reason remedy text";
/// The additional fields of the log, including those that systemd writes.
const LOG_FIELDS: &str = "age aside attempts backlog backoff batch batches batches_to_send_again block changed closed \
    code connection connections copy dir end endpoint epoch evidence failures files fin first from held \
    in_flight_batches keys lane last lasted lines links log_bytes loss lost_lines metrics needed_bytes number offset \
    order other outcome path peer receipt reset samples seconds sender seq sessions signal silence status step times \
    unreadable usage user wanted";
/// These markers precede a quoted line, a server response or a topology error. Each is paired with the number of
/// following bytes that are safe to keep.
const QUOTES: [(&str, usize); 13] = [
    ("\\\"", 0),
    ("the database answers ", 4),
    ("is not a metric: ", 0),
    ("is not UTF-8: ", 0),
    ("as an earlier line: ", 0),
    ("it responded with ", 0),
    ("redirected to ", 0),
    (".yaml:", 0),
    (".yml:", 0),
    ("as YAML:", 0),
    (": agents.", 0),
    (": brokers.", 0),
    (": consumers.", 0),
];
/// Shorter values, such as `true`, also occur in unrelated text.
const SECRET_BYTES_MIN: usize = 6;
/// A secret is recognized by a prefix of this length, because a message may truncate it.
const PREFIX_BYTES: usize = 12;

/// Redacts a node's output. The node may run an older topology than the file, so secrets are collected from both.
#[derive(Default)]
pub struct Redactor {
    secrets: BTreeSet<String>,
    /// Each topology error starts with one of these paths, including its colon.
    files: Vec<String>,
}

impl Redactor {
    /// Creates a redactor for the node at `url`.
    pub fn new(topology: &Path, url: &str) -> Self {
        let mut redactor = Self { files: vec![format!("{}:", topology.display())], ..Self::default() };
        redactor.learn_address(url);
        redactor
    }

    /// Collects the secrets in a topology, which may be invalid.
    pub fn learn_topology(&mut self, text: &str) {
        file::secrets(text).iter().for_each(|secret| self.learn(secret));
    }

    /// Collects the path of the topology that the node runs, and the secrets of targets that it polled before a reload.
    pub fn learn_status(&mut self, status: &Value) {
        self.files.extend(status["topology"]["file"].as_str().map(|file| format!("{file}:")));
        for (list, key) in [(&status["producers"], "client"), (&status["series"]["clients"], "name")] {
            let clients = list.as_array().into_iter().flatten().filter_map(|it| it[key].as_str());
            clients.for_each(|client| self.learn_address(client));
        }
    }

    /// Collects the secrets in the addresses that the node polls.
    pub fn learn_metrics(&mut self, text: &str) {
        let labels = text.lines().filter_map(Sample::parse).flat_map(|sample| sample.labels);
        labels.filter(|(label, _)| *label == "target").for_each(|(_, target)| self.learn_address(target));
    }

    fn learn_address(&mut self, address: &str) {
        address::redact(address).1.into_iter().for_each(|secret| self.learn(secret));
    }

    fn learn(&mut self, secret: &str) {
        if secret.len() >= SECRET_BYTES_MIN {
            // The `{instance}` of a name template puts an address into metric names in this form.
            let mut word = String::new();
            write_word(secret, &mut word);
            self.secrets.extend([secret.to_owned(), word]);
        }
    }

    /// Redacts `/status.json`.
    pub fn status(&self, mut status: Value) -> Value {
        self.json("", &mut status);
        status
    }

    fn json(&self, field: &str, json: &mut Value) {
        match json {
            Value::String(text) => *text = self.field(field, text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(field, item)),
            Value::Object(entries) => {
                for (key, value) in entries {
                    // The keys of `silent_readers` are names, and the `name` of a prefix is part of a metric name.
                    let inherits = field == "silent_readers" || (field == "prefixes" && key == "name");
                    self.json(if inherits { field } else { key }, value);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn field(&self, field: &str, text: &str) -> String {
        if is_in(NAMES, field) {
            address::redact_all(text)
        } else if is_in(MESSAGES, field) {
            self.message(text)
        } else {
            HIDDEN.to_owned()
        }
    }

    /// Redacts `/metrics`, and omits every line that is not a sample.
    pub fn metrics(&self, text: &str) -> String {
        let line = |Sample { name, labels, value }| {
            let labels =
                labels.iter().map(|(label, text)| format!("{label}=\"{}\"", self.field(label, text)));
            match Vec::from_iter(labels).join(",") {
                labels if labels.is_empty() => format!("{name} {value}\n"),
                labels => format!("{name}{{{labels}}} {value}\n"),
            }
        };
        text.lines().filter_map(Sample::parse).map(line).collect()
    }

    /// Redacts a log line. It ends at the first unlisted field, because an unquoted value has no definite end.
    pub fn log_line(&self, line: &str) -> String {
        let is_unlisted = |end: &usize| {
            let field = line[..*end].rsplit([' ', '{']).next().unwrap_or_default();
            is_identifier(field) && ![NAMES, MESSAGES, LOG_FIELDS].iter().any(|list| is_in(list, field))
        };
        let unlisted = line.match_indices('=').map(|(at, _)| at).find(is_unlisted).map(|at| at + 1);
        // A quotation that is not a whole field value is part of a message.
        let quotation =
            line.match_indices('"').map(|(at, _)| at).step_by(2).find(|&at| !line[..at].ends_with('='));
        self.text(line, unlisted.into_iter().chain(quotation).min())
    }

    /// Redacts free text, such as an error message.
    pub fn message(&self, text: &str) -> String {
        self.text(text, text.find('"'))
    }

    /// Hides everything from `end` or from the first of the [`QUOTES`], and the secrets before that.
    fn text(&self, text: &str, end: Option<usize>) -> String {
        let markers = QUOTES.into_iter().chain(self.files.iter().map(|file| (&**file, 0)));
        let ends = markers.filter_map(|(marker, safe)| Some(text.find(marker)? + marker.len() + safe));
        let end = ends.chain(end).min();
        let shown = address::redact_all(truncated(text, end.unwrap_or(text.len())));
        self.without_secrets(&shown) + end.map_or("", |_| HIDDEN)
    }

    fn without_secrets(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len()];
        for secret in &self.secrets {
            for (at, _) in text.match_indices(truncated(secret, PREFIX_BYTES)) {
                let length = text[at..].bytes().zip(secret.bytes()).take_while(|(a, b)| a == b).count();
                is_secret[at..at + length].fill(true);
            }
        }
        let mut out = String::new();
        for (at, char) in text.char_indices() {
            if !is_secret[at] {
                out.push(char);
            } else if !out.ends_with(HIDDEN) {
                out.push_str(HIDDEN);
            }
        }
        out
    }
}

/// Returns at most `bytes` bytes of `text`, without splitting a character.
fn truncated(text: &str, bytes: usize) -> &str {
    (0..=bytes).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn is_identifier(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// A line of the Prometheus text format. The label values keep their escapes.
struct Sample<'t> {
    name: &'t str,
    labels: Vec<(&'t str, &'t str)>,
    value: &'t str,
}

impl<'t> Sample<'t> {
    fn parse(line: &'t str) -> Option<Self> {
        let (series, value) = line.rsplit_once(' ').filter(|(_, value)| value.parse::<f64>().is_ok())?;
        let (name, mut rest) = series.split_once('{').unwrap_or((series, "}"));
        let mut labels = Vec::new();
        while rest != "}" {
            let (label, after) = rest.split_once("=\"").filter(|(label, _)| is_identifier(label))?;
            let is_unescaped =
                |at: &usize| after[..*at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 0;
            let end = after.match_indices('"').map(|(at, _)| at).find(is_unescaped)?;
            labels.push((label, &after[..end]));
            rest = after[end + 1..].trim_start_matches(',');
        }
        is_identifier(name).then_some(Self { name, labels, value })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redactor() -> Redactor {
        let mut redactor = Redactor::new(Path::new("/etc/mesh"), "127.0.0.1:1");
        redactor.learn_topology("brokers: { mq: { headers: { send: { auth: Bearer 0123456789abcdef } } } }");
        redactor.learn_status(&json!({ "topology": { "file": "/etc/running" } }));
        redactor.learn_status(&json!({ "producers": [{ "client": "w:1/metrics?key=retired" }] }));
        redactor.learn_metrics(r#"packetboat_poll_up{target="http://w:1/probe?key=a.b"} 1"#);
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
            assert_eq!(redactor().log_line(line), expected);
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
                redactor().status(json!({ "a": [{ key: text }] })),
                json!({ "a": [{ key: expected }] })
            );
        }
    }

    #[test]
    fn metrics_keep_only_listed_labels() {
        let text = "<p>a 1\na 1\nb{new=\"x\\\",to=\\\\\",target=\"http://w:1/x?y\",le=\"+Inf\"} 2\n";
        let expected = "a 1\nb{new=\"(hidden)\",target=\"http://w:1/(hidden)?(hidden)\",le=\"+Inf\"} 2\n";
        assert_eq!(redactor().metrics(text), expected);
    }
}
