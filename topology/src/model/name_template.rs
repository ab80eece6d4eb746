//! Builds metric names from a template such as `servers.{host}.{category}.{plugin}.{field}`.

use std::net::IpAddr;

use crate::text::is_invisible;

/// The placeholder for the values of all labels not used elsewhere in the template, sorted by label name.
pub const LABELS: &str = "labels";
/// Like [`LABELS`], but in the order of the exporter's response.
pub const LABELS_AS_WRITTEN: &str = "labels_as_written";

/// A metric name template, created by `check`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameTemplate(pub(crate) Vec<NamePart>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NamePart {
    Text(String),
    /// The host name with dots replaced by `_`: `web1_example_net`.
    Host,
    /// The host name up to the first dot: `web1`.
    ShortHost,
    /// The reversed host name: `net.example.web1`.
    ReversedHost,
    /// A value supplied by the poll target, such as `plugin`.
    Told(String),
}

impl NameTemplate {
    /// Appends a metric name for `host` to `line`. `write_value` appends the value of a placeholder. If the value is
    /// empty, its separator dot is omitted too.
    pub fn write(&self, host: &str, line: &mut String, mut write_value: impl FnMut(&str, &mut String)) {
        let name_start = line.len();
        for part in &self.0 {
            match part {
                NamePart::Text(text) => {
                    let is_segment_start = line.len() == name_start || line.ends_with('.');
                    line.push_str(if is_segment_start { text.trim_start_matches('.') } else { text });
                }
                NamePart::Host => write_word(host, line),
                // An IP address cannot be meaningfully shortened or reversed.
                NamePart::ShortHost | NamePart::ReversedHost if host.parse::<IpAddr>().is_ok() => {
                    write_word(host, line);
                }
                NamePart::ShortHost => write_word(host.split('.').next().unwrap_or_default(), line),
                NamePart::ReversedHost => write_path(host.rsplit('.'), line),
                NamePart::Told(name) => write_value(name, line),
            }
        }

        let name_len = line[name_start..].trim_end_matches('.').len();
        line.truncate(name_start + name_len);
    }

    /// Whether the template has a placeholder of this name.
    pub fn names(&self, placeholder: &str) -> bool {
        self.0.iter().any(|part| matches!(part, NamePart::Told(name) if name == placeholder))
    }
}

/// Appends dot-separated segments, skipping empty ones.
pub fn write_path<'a>(segments: impl Iterator<Item = &'a str>, line: &mut String) {
    for (index, segment) in segments.filter(|segment| !segment.is_empty()).enumerate() {
        if index > 0 {
            line.push('.');
        }
        write_word(segment, line);
    }
}

/// Appends one name segment. ASCII punctuation and invisible characters are unsafe in Graphite and are replaced with
/// `_`.
pub fn write_word(segment: &str, line: &mut String) {
    let is_safe = |char: char| match char {
        '-' | '_' => true,
        char::REPLACEMENT_CHARACTER => false,
        _ if char.is_ascii() => char.is_ascii_alphanumeric(),
        _ => !is_invisible(char),
    };
    line.extend(segment.chars().map(|char| if is_safe(char) { char } else { '_' }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PollTarget;
    use crate::tests::agent;

    fn check(template: &str, expected: &str) {
        let mut poll = agent(&format!("poll: [{{ munin: [w], name: '{template}' }}]")).poll;
        let PollTarget::Munin { name, .. } = poll.remove(0).target else { panic!() };

        let mut line = String::new();
        name.write("web1.example.net", &mut line, |placeholder, line| match placeholder {
            "category" => {}
            "plugin" => write_path("disk.sda 1".split('.'), line),
            _ => write_word(placeholder, line),
        });

        assert_eq!(line, expected);
    }

    #[test]
    fn a_template_names_metrics() {
        check("servers.{host}.{plugin}.{field}", "servers.web1_example_net.disk.sda_1.field");
        check("m.{short_host}.{plugin}.{field}-now", "m.web1.disk.sda_1.field-now");
        check("{reversed_host}.{plugin}.{field}", "net.example.web1.disk.sda_1.field");
    }

    #[test]
    fn an_empty_part_leaves_no_dot() {
        check(
            "{category}.{host}.{category}.{plugin}.{field}.{category}",
            "web1_example_net.disk.sda_1.field",
        );
    }
}
