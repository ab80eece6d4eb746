//! Translates metric and label names, either as Prometheus 3 does by default or to a Graphite path. Does no I/O.

use std::collections::BTreeMap;

use smallvec::SmallVec;
use topology::label_name::refers_to_attribute;
use topology::model::{MetricNameTemplate, write_dotted_path, write_sanitized_segment};

/// The attributes of a resource.
pub(super) type ResourceAttributes = BTreeMap<String, String>;

#[rustfmt::skip]
const UNIT_NAMES: &[(&str, &str)] = &[
    ("d", "days"), ("h", "hours"), ("min", "minutes"), ("s", "seconds"), ("ms", "milliseconds"), ("us", "microseconds"),
    ("ns", "nanoseconds"), ("By", "bytes"), ("KiBy", "kibibytes"), ("MiBy", "mebibytes"), ("GiBy", "gibibytes"),
    ("TiBy", "tibibytes"), ("KBy", "kilobytes"), ("MBy", "megabytes"), ("GBy", "gigabytes"), ("TBy", "terabytes"),
    ("m", "meters"), ("V", "volts"), ("A", "amperes"), ("J", "joules"), ("W", "watts"), ("g", "grams"), ("Cel", "celsius"),
    ("Hz", "hertz"), ("1", ""), ("%", "percent"),
];
/// The units that may follow a slash.
const PERIOD_NAMES: &[(&str, &str)] = &[
    ("s", "second"),
    ("m", "minute"),
    ("h", "hour"),
    ("d", "day"),
    ("w", "week"),
    ("mo", "month"),
    ("y", "year"),
];
/// Replaces a missing attribute in a path, so that later components keep their positions.
const MISSING_ATTRIBUTE_VALUE: &str = "unknown";

/// A name with at most this many words needs no allocation.
const INLINE_WORDS: usize = 12;

/// The Prometheus spelling of a unit: `By/s` becomes `bytes` and `per_second`. Its buffers are reused for each metric.
#[derive(Debug, Default)]
pub(super) struct PrometheusUnit {
    /// The OTLP unit.
    original: String,
    /// The words for the parts before and after the slash.
    main_words: String,
    period_words: String,
}

impl PrometheusUnit {
    pub(super) fn set(&mut self, unit: &str) {
        if self.original == unit {
            return;
        }
        unit.clone_into(&mut self.original);

        let (main_unit, period) = unit.split_once('/').unwrap_or((unit, ""));
        let main_unit = expand_unit(main_unit.trim(), UNIT_NAMES);
        let period = expand_unit(period.trim(), PERIOD_NAMES);
        join_words(split_words(main_unit), &mut self.main_words);
        join_words(split_words(period), &mut self.period_words);

        if !self.period_words.is_empty() {
            self.period_words.insert_str(0, "per_");
        } else if !self.main_words.is_empty() && main_unit.ends_with(is_word_separator) {
            self.main_words.push('_');
        }
    }

    /// The parts of the unit in metadata, such as `bytes_per_second`.
    pub(super) fn metadata_parts(&self) -> [&str; 3] {
        let main_words = self.main_words.trim_end_matches('_');
        let has_both = !main_words.is_empty() && !self.period_words.is_empty();
        [main_words, if has_both { "_" } else { "" }, &self.period_words]
    }
}

/// Overwrites `out` with the Prometheus name: `http.server.duration` in `s` becomes `http_server_duration_seconds`. A
/// `type_suffix` is added or moved to the end.
pub(super) fn write_prometheus_metric_name(
    name: &str,
    unit: &PrometheusUnit,
    type_suffix: Option<&str>,
    out: &mut String,
) {
    let mut words: SmallVec<_, INLINE_WORDS> = split_words(name).collect();
    for suffix in [unit.main_words.as_str(), &unit.period_words] {
        if !suffix.is_empty() && !words.contains(&suffix) {
            words.push(suffix);
        }
    }

    if let Some(suffix) = type_suffix {
        words.retain(|word| *word != suffix);
        words.push(suffix);
    }

    join_words(words.iter().copied(), out);
    if out.starts_with(|char: char| char.is_ascii_digit()) {
        out.insert(0, '_');
    }
}

/// Overwrites `out` with the `words`, separated by `_`.
fn join_words<'a>(words: impl Iterator<Item = &'a str>, out: &mut String) {
    out.clear();
    for word in words {
        if !out.is_empty() {
            out.push('_');
        }
        out.push_str(word);
    }
}

fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(is_word_separator).filter(|word| !word.is_empty())
}

fn is_word_separator(char: char) -> bool {
    !char.is_ascii_alphanumeric() && char != ':'
}

/// Spells out `unit` if it is one of the `abbreviations`. A unit with braces is an annotation and is omitted.
fn expand_unit<'a>(unit: &'a str, abbreviations: &[(&str, &'a str)]) -> &'a str {
    if unit.contains(['{', '}']) {
        return "";
    }

    match abbreviations.iter().find(|(abbreviation, _)| *abbreviation == unit) {
        Some((_, full_name)) => full_name,
        None => unit,
    }
}

/// Builds the path for a point of the metric `name`. Attributes that the template does not use are appended as
/// `.key.value`. `host` is the default for `host.name`.
pub(super) fn graphite_path(
    template: &MetricNameTemplate,
    name: &str,
    attributes: &[(&String, &String)],
    resource: &ResourceAttributes,
    host: &str,
) -> String {
    // An attribute with exactly that key takes precedence over one that translates to it.
    let all_attributes = || attributes.iter().copied().chain(resource);
    let find_attribute = |placeholder: &str| {
        all_attributes()
            .find(|(key, _)| *key == placeholder)
            .or_else(|| all_attributes().find(|(key, _)| refers_to_attribute(placeholder, key)))
            .filter(|(_, value)| !value.is_empty())
    };
    let host = find_attribute("host.name").map_or(host, |(_, value)| value);

    let mut path = String::new();
    let mut translated_keys = Vec::new();
    template.write_name(host, &mut path, |placeholder, path| match placeholder {
        "name" => write_dotted_path(name.split('.'), path),
        "host.name" => write_sanitized_segment(host, path),
        _ => match find_attribute(placeholder) {
            Some((key, value)) => {
                write_sanitized_segment(value, path);
                if key != placeholder {
                    translated_keys.push(key);
                }
            }
            None => write_sanitized_segment(MISSING_ATTRIBUTE_VALUE, path),
        },
    });

    for &(key, value) in attributes {
        if value.is_empty() {
            continue;
        }

        // `{name}` stands for the metric name, not for an attribute with that key.
        let is_in_template = key != "name" && template.has_placeholder(key);
        if !is_in_template && !translated_keys.contains(&key) {
            path.push('.');
            write_dotted_path([key.as_str(), value].into_iter(), &mut path);
        }
    }
    path
}
