//! Converts between entries and lines. [`exporter_label::sample`] describes the line format.

use std::borrow::Cow;
use std::collections::BTreeMap;

use topology::exporter_label;
use topology::exporter_label::sample::{split_value, write_sample};
use topology::model::{self, LabelTemplate};

use super::protobuf::{put_fixed64, put_number};
use super::{Item, Label, LeftOut, Malformed, NAME, Point, Series};
use crate::sizes::LINE_BYTES_MAX;

/// The maximum length of a line after the series name.
const SAMPLE_BYTES_MAX: usize = 56;
const NAME_TEXT: &str = "__name__";

/// The maximum length of a line whose series name is `name_bytes` long.
pub(super) fn line_bytes_max(name_bytes: usize) -> usize {
    (name_bytes + SAMPLE_BYTES_MAX).min(LINE_BYTES_MAX + 1)
}

/// Appends one line per float sample in `item`. Returns counts of the omitted data.
pub(super) fn write(item: &Item<'_>, text: &mut String) -> Result<LeftOut, Malformed> {
    let Item::Series(series) = item else { return Ok(LeftOut { metadata: 1, ..LeftOut::default() }) };
    let (exemplars, metadata) = (series.exemplars.len() as u64, u64::from(series.metadata.is_some()));
    let mut left_out = LeftOut { exemplars, metadata, ..LeftOut::default() };
    let name = series.name().ok_or(Malformed)?;
    for point in &series.points {
        let Some(bits) = point.float else {
            left_out.histograms += 1;
            continue;
        };
        let start = text.len();
        text.push_str(&name);
        write_sample(f64::from_bits(bits), point.time_ms, text);
        if text.len() - start > LINE_BYTES_MAX + 1 {
            text.truncate(start);
            left_out.long_samples += 1;
        }
    }
    Ok(left_out)
}

/// Appends an entry for each of the stored `lines`. `templates` extract labels from dotted names.
pub(crate) fn read(
    lines: &[u8],
    templates: &[LabelTemplate],
    entries: &mut Vec<u8>,
) -> Result<(), Malformed> {
    let mut bytes = Vec::new();
    for line in str::from_utf8(lines).map_err(|_| Malformed)?.lines() {
        let (name, value, time_ms) = fields(line).ok_or(Malformed)?;
        bytes.clear();
        // Always write the value. Otherwise -0 would be omitted as the default and arrive as 0.
        put_fixed64(1, value.to_bits(), &mut bytes);
        put_number(2, time_ms.cast_unsigned(), &mut bytes);
        let point = Point { float: Some(value.to_bits()), time_ms, bytes: &bytes };
        let labels = labels_of(name, templates);
        Series::default().with_labels(&labels).write((Some(&point), &[]), None, entries);
    }
    Ok(())
}

/// Parses a line into series name, value, and timestamp in ms since the Unix epoch.
fn fields(line: &str) -> Option<(&str, f64, i64)> {
    let (rest, time) = line.rsplit_once(' ')?;
    let (name, value) = rest.rsplit_once(' ')?;
    let (name, value) = split_value(name).or_else(|| Some((name, value.parse().ok()?)))?;
    let (seconds, fraction) = time.split_once('.').unwrap_or((time, ""));
    let digits = fraction.chars().chain(['0'; 3]).take(3);
    let ms = digits.into_iter().try_fold(0, |ms, digit| Some(ms * 10 + i64::from(digit.to_digit(10)?)))?;
    Some((name, value, i64::from(seconds.parse::<u32>().ok()?) * 1000 + ms))
}

/// The labels of a series, sorted by name. Graphite tags (`name;tag=value`) become labels. A tag that collides with a
/// label from the path gets a prefix, as in Prometheus. A tag can never override the metric name.
///
/// Names received by remote write are preserved.
pub fn labels_of(name: &str, templates: &[LabelTemplate]) -> Vec<(String, String)> {
    let mut parts = name.split(';');
    let path = parts.next().unwrap_or_default();
    let is_verbatim = parts.clone().any(exporter_label::is_verbatim);
    let path = if is_verbatim { exporter_label::sample::decoded_path(path) } else { path.into() };
    let mapped = templates.iter().filter(|_| !is_verbatim).find_map(|template| template.read(&path));
    let model::Series { name, labels: of_path } =
        mapped.unwrap_or_else(|| model::Series { name: path.to_string(), labels: Vec::new() });
    // As in Graphite, the last of two tags with the same name wins.
    let tags = BTreeMap::from_iter(exporter_label::labels(parts)).into_iter().map(|(tag, value)| {
        let name = match if is_verbatim { exporter_label::decoded(tag) } else { tag.into() } {
            tag if !is_verbatim || tag.is_empty() || exporter_label::is_like_name(&tag) => label_name(tag),
            tag => tag,
        };
        let is_taken = of_path.iter().any(|(label, _)| *label == name);
        (if is_taken { format!("exported_{name}") } else { name.into_owned() }, value.into_owned())
    });
    let of_path = of_path.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    with_name(name, of_path.chain(tags))
}

/// Sanitizes the names in `labels` so that every database accepts them. `None` if no change is needed.
pub(crate) fn plain_labels(labels: &[Label<'_>]) -> Option<Vec<(String, String)>> {
    let text = |bytes| String::from_utf8_lossy(bytes);
    let is_plain = |&(label, value): &Label<'_>| match label {
        NAME => exporter_label::sample::is_classic(value, b"_:"),
        _ => exporter_label::sample::is_classic(label, b"_"),
    };
    if labels.iter().all(is_plain) {
        return None;
    }
    let name = text(labels.iter().find(|(label, _)| *label == NAME)?.1);
    let name = LabelTemplate::whole_name().read(&name)?.name;
    let others = labels.iter().filter(|(label, _)| *label != NAME);
    Some(with_name(name, others.map(|&(label, value)| (label_name(text(label)).into(), text(value).into()))))
}

fn with_name(name: String, others: impl Iterator<Item = (String, String)>) -> Vec<(String, String)> {
    let mut labels: Vec<_> = others.filter(|(_, value)| !value.is_empty()).collect();
    // Prometheus drops a series without a name.
    labels.push((NAME_TEXT.to_owned(), if name.is_empty() { "_".to_owned() } else { name }));
    labels.sort_unstable();
    // A series with a duplicate label would be rejected.
    labels.dedup_by(|later, earlier| later.0 == earlier.0);
    labels
}

/// Sanitizes a label name to letters, digits and `_`, with no leading digit. The result is never `__name__`.
fn label_name(name: Cow<'_, str>) -> Cow<'_, str> {
    let is_unfit = |char: char| !char.is_ascii_alphanumeric() && char != '_';
    let name = if name.contains(is_unfit) { name.replace(is_unfit, "_").into() } else { name };
    let begins_well = name.starts_with(|char: char| !char.is_ascii_digit()) && name != NAME_TEXT;
    if begins_well { name } else { format!("_{name}").into() }
}

impl<'a> Series<'a> {
    /// Replaces the labels of the series. `labels` must be sorted by name.
    #[must_use]
    pub fn with_labels(self, labels: &'a [(String, String)]) -> Self {
        Self {
            labels: labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect(),
            ..self
        }
    }
}
