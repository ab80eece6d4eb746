//! Builds metric names from a template such as `servers.{host}.{category}.{plugin}.{field}`.

use std::net::IpAddr;

use crate::text::is_invisible;

/// The placeholder for the values of all labels not used elsewhere in the template, sorted by label name.
pub const LABELS_PLACEHOLDER: &str = "labels";
/// Like [`LABELS_PLACEHOLDER`], but in the order of the exporter's response.
pub const LABELS_AS_WRITTEN_PLACEHOLDER: &str = "labels_as_written";

/// A metric name template, created by `check`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricNameTemplate(pub(crate) Vec<MetricNameTemplatePart>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MetricNameTemplatePart {
    Text(String),
    /// The host name with dots replaced by `_`: `web1_example_net`.
    Host,
    /// The host name up to the first dot: `web1`.
    ShortHost,
    /// The reversed host name: `net.example.web1`.
    ReversedHost,
    /// A value supplied by the poll target, such as `plugin`.
    Placeholder(String),
}

impl MetricNameTemplate {
    /// The text with which every name begins.
    pub(crate) fn fixed_start(&self) -> &str {
        match self.0.first() {
            Some(MetricNameTemplatePart::Text(text)) => text,
            _ => "",
        }
    }

    /// Appends a metric name for `host` to `line`. `write_value` appends the value of a placeholder. If the value is
    /// empty, its separator dot is omitted too.
    pub fn write_name(&self, host: &str, line: &mut String, mut write_value: impl FnMut(&str, &mut String)) {
        let name_start = line.len();
        for part in &self.0 {
            match part {
                MetricNameTemplatePart::Text(text) => {
                    let is_segment_start = line.len() == name_start || line.ends_with('.');
                    line.push_str(if is_segment_start {
                        text.trim_start_matches('.')
                    } else {
                        text
                    });
                }
                MetricNameTemplatePart::Host => write_sanitized_segment(host, line),
                // An IP address cannot be meaningfully shortened or reversed.
                MetricNameTemplatePart::ShortHost | MetricNameTemplatePart::ReversedHost
                    if host.parse::<IpAddr>().is_ok() =>
                {
                    write_sanitized_segment(host, line);
                }
                MetricNameTemplatePart::ShortHost => {
                    write_sanitized_segment(host.split('.').next().unwrap_or_default(), line)
                }
                MetricNameTemplatePart::ReversedHost => write_dotted_path(host.rsplit('.'), line),
                MetricNameTemplatePart::Placeholder(name) => write_value(name, line),
            }
        }

        let name_len = line[name_start..].trim_end_matches('.').len();
        line.truncate(name_start + name_len);
    }

    /// Whether the template has a placeholder of this name.
    pub fn has_placeholder(&self, placeholder: &str) -> bool {
        self.0
            .iter()
            .any(|part| matches!(part, MetricNameTemplatePart::Placeholder(name) if name == placeholder))
    }
}

/// Appends dot-separated segments, skipping empty ones.
pub fn write_dotted_path<'a>(segments: impl Iterator<Item = &'a str>, line: &mut String) {
    for (index, segment) in segments.filter(|segment| !segment.is_empty()).enumerate() {
        if index > 0 {
            line.push('.');
        }
        write_sanitized_segment(segment, line);
    }
}

/// Appends one name segment. ASCII punctuation and invisible characters are unsafe in Graphite and are replaced with
/// `_`.
pub fn write_sanitized_segment(segment: &str, line: &mut String) {
    let is_safe = |char: char| match char {
        '-' | '_' => true,
        char::REPLACEMENT_CHARACTER => false,
        _ if char.is_ascii() => char.is_ascii_alphanumeric(),
        _ => !is_invisible(char),
    };
    if segment.chars().all(is_safe) {
        line.push_str(segment);
    } else {
        line.extend(segment.chars().map(|char| if is_safe(char) { char } else { '_' }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PollTarget;
    use crate::tests::parse_agent;

    fn assert_expands_to(template: &str, expected: &str) {
        let mut poll = parse_agent(&format!("poll: [{{ munin: [w], name: '{template}' }}]")).poll;
        let PollTarget::Munin { name, .. } = poll.remove(0).target else {
            panic!()
        };

        let mut line = String::new();
        name.write_name("web1.example.net", &mut line, |placeholder, line| match placeholder {
            "category" => {}
            "plugin" => write_dotted_path("disk.sda 1".split('.'), line),
            _ => write_sanitized_segment(placeholder, line),
        });

        assert_eq!(line, expected);
    }

    #[test]
    fn a_template_names_metrics() {
        assert_expands_to("servers.{host}.{plugin}.{field}", "servers.web1_example_net.disk.sda_1.field");
        assert_expands_to("m.{short_host}.{plugin}.{field}-now", "m.web1.disk.sda_1.field-now");
        assert_expands_to("{reversed_host}.{plugin}.{field}", "net.example.web1.disk.sda_1.field");
    }

    #[test]
    fn an_empty_part_leaves_no_dot() {
        assert_expands_to(
            "{category}.{host}.{category}.{plugin}.{field}.{category}",
            "web1_example_net.disk.sda_1.field",
        );
    }
}
