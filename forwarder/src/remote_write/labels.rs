//! Converts the name in a line to Prometheus labels, and sanitizes labels for databases that accept only classic names.

use std::borrow::Cow;

use topology::exporter_label::{self, Charset};
use topology::model::LabelExtractionTemplate;

use super::{LabelPair, NAME_LABEL, RemoteWriteSeries};

const NAME_LABEL_STR: &str = "__name__";

/// The name and the value of a label. Most are borrowed from a line.
pub type TextLabel<'a> = (Cow<'a, str>, Cow<'a, str>);

/// The labels of a series, sorted by name. Graphite tags (`name;tag=value`) become labels. A tag that collides with a
/// label from the path gets a prefix, as in Prometheus. A tag can never override the metric name.
///
/// Names received by remote write are preserved.
pub fn labels_from_series_name<'a>(
    name: &'a str,
    templates: &'a [LabelExtractionTemplate],
) -> Vec<TextLabel<'a>> {
    let mut labels = Vec::new();
    read_labels(name, templates, &mut labels);
    labels
}

/// The fast path of [`labels_from_series_name`] without templates, for a name whose tags are valid labels as they are.
/// Overwrites `labels`, and returns `None` for any other name.
pub(super) fn read_plain_labels<'a>(name: &'a str, labels: &mut Vec<LabelPair<'a>>) -> Option<()> {
    let (path, tags) = exporter_label::split_tags(name);
    if path.is_empty() {
        return None;
    }

    labels.clear();
    labels.push((NAME_LABEL, path.as_bytes()));
    let mut is_sorted = true;
    for tag in tags {
        let (label, value) = exporter_label::parse_plain_label(tag)?;
        is_sorted &= labels.last().is_some_and(|(previous, _)| previous.iter().lt(label));
        labels.push((label, value));
    }

    if !is_sorted {
        labels.sort_unstable_by(|(label, _), (other, _)| label.iter().cmp(*other));
        if labels.array_windows().any(|[(label, _), (next, _)]| label == next) {
            return None;
        }
    }
    Some(())
}

/// Like [`labels_from_series_name`], but overwrites `labels`.
pub(super) fn read_labels<'a>(
    name: &'a str,
    templates: &'a [LabelExtractionTemplate],
    labels: &mut Vec<TextLabel<'a>>,
) {
    let (path, tags) = exporter_label::split_tags(name);
    let is_verbatim = exporter_label::is_verbatim_name(name);

    labels.clear();
    for (tag, value) in exporter_label::decode_labels(tags) {
        labels.push((tag.into(), value));
    }
    keep_last_value_per_name(labels);
    for (tag, _) in labels.iter_mut() {
        convert_to_label_name(tag, is_verbatim);
    }

    let metric_name = if is_verbatim {
        exporter_label::sample::decode_verbatim_path(path)
    } else if let Some(series) = templates.iter().find_map(|template| template.extract_series(path)) {
        add_path_labels(&series.labels, labels);
        series.name.into()
    } else {
        path.into()
    };
    add_name_and_normalize(metric_name, labels);
}

/// Sorts `tags` by name. As in Graphite, the last of two tags with the same name wins.
fn keep_last_value_per_name(tags: &mut Vec<TextLabel<'_>>) {
    if is_strictly_sorted(tags) {
        return;
    }

    tags.reverse();
    tags.sort_by(|(tag, _), (other_tag, _)| tag.cmp(other_tag));
    tags.dedup_by(|(tag, _), (previous_tag, _)| tag == previous_tag);
}

/// Whether the names ascend, so that none repeats. Most differ in their first byte, where a call of `memcmp` would take
/// longer than this loop.
fn is_strictly_sorted(labels: &[TextLabel<'_>]) -> bool {
    labels.is_sorted_by(|(label, _), (next_label, _)| label.bytes().lt(next_label.bytes()))
}

/// A verbatim tag gets its original name, unless that is empty or could be mistaken for the metric name.
fn convert_to_label_name(tag: &mut Cow<'_, str>, is_verbatim: bool) {
    if is_verbatim {
        *tag = exporter_label::percent_decode(tag).into_owned().into();
    }
    if !is_verbatim || tag.is_empty() || exporter_label::resembles_metric_name_label(tag) {
        sanitize_label_name(tag);
    }
}

fn add_path_labels<'a>(path_labels: &[(&'a str, &'a str)], labels: &mut Vec<TextLabel<'a>>) {
    for (label, _) in labels.iter_mut() {
        if path_labels.iter().any(|(path_label, _)| path_label == label) {
            *label = format!("exported_{label}").into();
        }
    }
    labels.extend(path_labels.iter().map(|&(label, value)| (label.into(), value.into())));
}

/// Sanitizes the names in `labels` so that every database accepts them. `None` if no change is needed.
pub(super) fn sanitize_labels_if_needed<'a>(labels: &[LabelPair<'a>]) -> Option<Vec<TextLabel<'a>>> {
    let is_plain = |&(label, value): &LabelPair<'_>| match label {
        NAME_LABEL => Charset::MetricName.is_classic_name(value),
        _ => Charset::LabelName.is_classic_name(label),
    };
    if labels.iter().all(is_plain) {
        return None;
    }

    let (_, original_name) = labels.iter().find(|(label, _)| *label == NAME_LABEL)?;
    let original_name = String::from_utf8_lossy(original_name);
    let metric_name = LabelExtractionTemplate::whole_name()
        .extract_series(&original_name)?
        .name;

    let mut sanitized_labels = Vec::with_capacity(labels.len());
    for &(label, value) in labels.iter().filter(|(label, _)| *label != NAME_LABEL) {
        let mut label = String::from_utf8_lossy(label);
        sanitize_label_name(&mut label);
        sanitized_labels.push((label, String::from_utf8_lossy(value)));
    }
    add_name_and_normalize(metric_name.into(), &mut sanitized_labels);
    Some(sanitized_labels)
}

/// Adds the metric name, sorts the labels, and removes those that a database would reject.
fn add_name_and_normalize<'a>(name: Cow<'a, str>, labels: &mut Vec<TextLabel<'a>>) {
    labels.retain(|(_, value)| !value.is_empty());

    // Prometheus drops a series without a name. The name sorts before all lowercase labels.
    let name = if name.is_empty() { "_".into() } else { name };
    labels.insert(0, (NAME_LABEL_STR.into(), name));

    if !is_strictly_sorted(labels) {
        labels.sort_unstable();
        labels.dedup_by(|(label, _), (previous_label, _)| label == previous_label);
    }
}

/// Restricts a label name to letters, digits and `_`, with no leading digit. The result is never `__name__`.
fn sanitize_label_name(name: &mut Cow<'_, str>) {
    if !Charset::LabelName.covers(name.as_bytes()) {
        *name = name.replace(|char: char| !char.is_ascii_alphanumeric(), "_").into();
    }

    let has_valid_start = name.starts_with(|char: char| !char.is_ascii_digit());
    if !has_valid_start || name == NAME_LABEL_STR {
        name.to_mut().insert(0, '_');
    }
}

impl<'a> RemoteWriteSeries<'a> {
    /// Replaces the labels of the series. `labels` must be sorted by name.
    #[must_use]
    pub fn with_labels(self, labels: &'a [(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        Self {
            labels: labels
                .iter()
                .map(|(name, value)| (name.as_ref().as_bytes(), value.as_ref().as_bytes()))
                .collect(),
            ..self
        }
    }
}
