//! Translates metric and label names, either as Prometheus 3 does by default or to a Graphite path. Does no I/O.

use std::collections::BTreeMap;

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

/// `http.server.duration` in `s` becomes `http_server_duration_seconds`. A `type_suffix` is added or moved to the end.
pub(super) fn prometheus_metric_name(name: &str, unit: &str, type_suffix: Option<&str>) -> String {
    let mut words: Vec<_> = split_words(name).collect();

    let unit_suffixes = unit_and_period_suffixes(unit);
    for suffix in &unit_suffixes {
        if !suffix.is_empty() && !words.contains(&suffix.as_str()) {
            words.push(suffix);
        }
    }

    if let Some(suffix) = type_suffix {
        words.retain(|word| *word != suffix);
        words.push(suffix);
    }

    let name = words.join("_");
    if name.starts_with(|char: char| char.is_ascii_digit()) {
        format!("_{name}")
    } else {
        name
    }
}

/// `By/s` becomes `bytes_per_second`.
pub(super) fn prometheus_unit(unit: &str) -> String {
    unit_and_period_suffixes(unit).join("_").trim_matches('_').to_owned()
}

fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(is_word_separator).filter(|word| !word.is_empty())
}

fn is_word_separator(char: char) -> bool {
    !char.is_ascii_alphanumeric() && char != ':'
}

/// Returns the words for the parts before and after the slash.
fn unit_and_period_suffixes(unit: &str) -> [String; 2] {
    let (main_unit, period) = unit.split_once('/').unwrap_or((unit, ""));
    let main_unit = expand_unit(main_unit.trim(), UNIT_NAMES);
    let period = expand_unit(period.trim(), PERIOD_NAMES);

    let mut main_words = split_words(main_unit).collect::<Vec<_>>().join("_");
    let period_words = split_words(period).collect::<Vec<_>>().join("_");
    if !period_words.is_empty() {
        return [main_words, format!("per_{period_words}")];
    }

    if !main_words.is_empty() && main_unit.ends_with(is_word_separator) {
        main_words.push('_');
    }
    [main_words, String::new()]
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
