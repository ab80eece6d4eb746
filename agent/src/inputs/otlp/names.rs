//! Translates metric and label names, either as Prometheus 3 does by default or to a Graphite path. Does no I/O.

use std::collections::BTreeMap;

use topology::model::{NameTemplate, write_path, write_word};

/// The attributes of a resource.
pub(super) type Resource = BTreeMap<String, String>;

#[rustfmt::skip]
const UNITS: &[(&str, &str)] = &[
    ("d", "days"), ("h", "hours"), ("min", "minutes"), ("s", "seconds"), ("ms", "milliseconds"), ("us", "microseconds"),
    ("ns", "nanoseconds"), ("By", "bytes"), ("KiBy", "kibibytes"), ("MiBy", "mebibytes"), ("GiBy", "gibibytes"),
    ("TiBy", "tibibytes"), ("KBy", "kilobytes"), ("MBy", "megabytes"), ("GBy", "gigabytes"), ("TBy", "terabytes"),
    ("m", "meters"), ("V", "volts"), ("A", "amperes"), ("J", "joules"), ("W", "watts"), ("g", "grams"), ("Cel", "celsius"),
    ("Hz", "hertz"), ("1", ""), ("%", "percent"),
];
/// The units that may follow a slash.
const PERIODS: &[(&str, &str)] = &[
    ("s", "second"),
    ("m", "minute"),
    ("h", "hour"),
    ("d", "day"),
    ("w", "week"),
    ("mo", "month"),
    ("y", "year"),
];
/// Replaces a missing attribute in a path, so that later components keep their positions.
const UNKNOWN: &str = "unknown";

/// `http.server.duration` in `s` becomes `http_server_duration_seconds`. A `last` word moves to the end.
pub(super) fn metric(name: &str, unit: &str, last: Option<&str>) -> String {
    let mut words = Vec::from_iter(words(name));
    let units = unit_words(unit);
    for unit in units.iter().filter(|unit| !unit.is_empty()) {
        if !words.contains(&&**unit) {
            words.push(unit);
        }
    }
    words.retain(|word| Some(*word) != last);
    words.extend(last);
    let name = words.join("_");
    if name.starts_with(|char: char| char.is_ascii_digit()) { format!("_{name}") } else { name }
}

/// `By/s` becomes `bytes_per_second`.
pub(super) fn unit(unit: &str) -> String {
    unit_words(unit).join("_").trim_matches('_').to_owned()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(is_gap).filter(|word| !word.is_empty())
}

fn is_gap(char: char) -> bool {
    !char.is_ascii_alphanumeric() && char != ':'
}

/// Returns the words for the parts before and after the slash. A part in braces is an annotation and is omitted.
fn unit_words(unit: &str) -> [String; 2] {
    let (main, period) = unit.split_once('/').unwrap_or((unit, ""));
    let [main, period] = [(main.trim(), UNITS), (period.trim(), PERIODS)].map(|(part, known)| {
        let part = if part.contains(['{', '}']) { "" } else { part };
        known.iter().find(|(short, _)| *short == part).map_or(part, |(_, long)| *long)
    });
    let [main_words, period] = [main, period].map(|part| Vec::from_iter(words(part)).join("_"));
    match (&*main_words, &*period) {
        (some, "") if !some.is_empty() && main.ends_with(is_gap) => [main_words + "_", period],
        (_, "") => [main_words, period],
        _ => [main_words, format!("per_{period}")],
    }
}

/// `http.route` becomes `http_route`.
pub(super) fn label(key: &str) -> String {
    let label = key.replace(|char: char| !char.is_ascii_alphanumeric(), "_");
    match label.as_bytes() {
        [b'0'..=b'9', ..] => format!("key_{label}"),
        [b'_', rest @ ..] if !rest.starts_with(b"_") => format!("key{label}"),
        _ => label,
    }
}

/// Builds the path for a point of the metric `name`. Attributes that the template does not use are appended as
/// `.key.value`. `host` is the default for `host.name`.
pub(super) fn path(
    template: &NameTemplate,
    name: &str,
    attributes: &[(&String, &String)],
    resource: &Resource,
    host: &str,
) -> String {
    let find = |key: &str| {
        let of_point = attributes.iter().find(|(it, _)| *it == key).map(|(_, value)| *value);
        of_point.or_else(|| resource.get(key)).map(String::as_str).filter(|value| !value.is_empty())
    };
    let host = find("host.name").unwrap_or(host);
    let mut path = String::new();
    template.write(host, &mut path, |told, path| match told {
        "name" => write_path(name.split('.'), path),
        "host.name" => write_word(host, path),
        key => write_word(find(key).unwrap_or(UNKNOWN), path),
    });
    for &(key, value) in attributes {
        if !value.is_empty() && (key == "name" || !template.names(key)) {
            path.push('.');
            write_path([&**key, value].into_iter(), &mut path);
        }
    }
    path
}
