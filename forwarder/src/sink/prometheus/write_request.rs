//! The body of Prometheus remote write 1.0: a protobuf message, compressed with snappy.

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message;
use topology::model::{LabelTemplate, Series};

use super::line::Sample;
use crate::exporter_label;

/// The label that holds the name of a series.
const NAME: &str = "__name__";

#[derive(Clone, PartialEq, Message)]
pub(super) struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) timeseries: Vec<TimeSeries>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    pub(super) labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    pub(super) samples: Vec<WrittenSample>,
    #[prost(message, optional, tag = "4")]
    pub(super) histogram: Option<BrokenHistogram>,
}

/// A histogram that says to have a bucket, and has none.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct BrokenHistogram {
    #[prost(message, optional, tag = "11")]
    buckets: Option<Buckets>,
    #[prost(int64, tag = "15")]
    timestamp: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Buckets {
    #[prost(uint32, tag = "2")]
    count: u32,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct Label {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct WrittenSample {
    /// Always written, because -0 would count as the default and arrive as 0.
    #[prost(double, required, tag = "1")]
    pub(super) value: f64,
    /// In ms since the Unix epoch.
    #[prost(int64, tag = "2")]
    pub(super) timestamp: i64,
}

/// Encodes a request with these samples. `templates` make labels from dotted names.
pub(super) fn encode<'a>(samples: impl Iterator<Item = Sample<'a>>, templates: &[LabelTemplate]) -> Bytes {
    let timeseries = samples.map(|sample| TimeSeries {
        labels: labels(sample.name, templates),
        samples: vec![WrittenSample { value: sample.value, timestamp: sample.time_ms }],
        histogram: None,
    });
    compress(timeseries.collect())
}

/// Encodes a request that no database stores. Prometheus refuses it, unless it drops series with such a name.
pub(super) fn broken(name: &str, time_ms: i64) -> Bytes {
    let label = |name: &str, value: String| Label { name: name.to_owned(), value };
    // VictoriaMetrics does not check histograms. It drops a label that is so long.
    let labels = vec![label(NAME, name.to_owned()), label("probe", "x".repeat(5000))];
    let histogram = BrokenHistogram { buckets: Some(Buckets { count: 1 }), timestamp: time_ms };
    compress(vec![TimeSeries { labels, samples: Vec::new(), histogram: Some(histogram) }])
}

fn compress(timeseries: Vec<TimeSeries>) -> Bytes {
    let message = WriteRequest { timeseries }.encode_to_vec();
    // Only a message of more than 4 GiB fails.
    snap::raw::Encoder::new().compress_vec(&message).unwrap_or_default().into()
}

/// The labels of a series, in the order of their names. Graphite's tags (`name;tag=value`) become labels. A tag with the
/// name of a label from the path gets a prefix, as in Prometheus.
///
/// Names that came by remote write stay as they were sent, unless the database takes only plain names.
fn labels(name: &str, templates: &[LabelTemplate]) -> Vec<Label> {
    let mut parts = name.split(';').peekable();
    let path = parts.next().unwrap_or_default();
    let is_verbatim = parts.next_if(|tag| exporter_label::is_verbatim(tag)).is_some();
    let decoded = |name| if is_verbatim { exporter_label::decoded(name) } else { Cow::Borrowed(name) };
    let plain = templates.last().filter(|last| is_verbatim && **last == LabelTemplate::whole_name());
    let templates = if is_verbatim { plain.map(std::slice::from_ref).unwrap_or_default() } else { templates };
    let path = decoded(path);
    let mapped = templates.iter().find_map(|template| template.read(&path));
    let Series { name, labels: of_path } =
        mapped.unwrap_or_else(|| Series { name: path.to_string(), labels: Vec::new() });
    let tags = exporter_label::labels(parts).map(|(tag, value)| {
        let name = match decoded(tag) {
            tag if !is_verbatim || plain.is_some() || tag.is_empty() || tag == NAME => label_name(tag),
            tag => tag,
        };
        let is_taken = of_path.iter().any(|(label, _)| *label == name);
        (if is_taken { format!("exported_{name}").into() } else { name }, value)
    });
    let of_path = of_path.iter().map(|(name, value)| (Cow::Borrowed(*name), Cow::Borrowed(*value)));
    let labels = of_path.chain(tags).filter(|(_, value)| !value.is_empty());
    let label = |(name, value): (Cow<'_, str>, Cow<'_, str>)| Label {
        name: name.into_owned(),
        value: value.into_owned(),
    };
    let mut labels: Vec<_> = labels.map(label).collect();
    // Prometheus drops a series without a name.
    let name = if name.is_empty() { "_".to_owned() } else { name };
    labels.push(Label { name: NAME.to_owned(), value: name });
    labels.sort_unstable();
    // A series with one label twice would be refused.
    labels.dedup_by(|later, earlier| later.name == earlier.name);
    labels
}

/// Prometheus takes only letters, digits and `_`, and no digit at the beginning.
fn label_name(name: Cow<'_, str>) -> Cow<'_, str> {
    let fits = |char: char| char.is_ascii_alphanumeric() || char == '_';
    let begins_well =
        !name.starts_with(|char: char| char.is_ascii_digit()) && !name.is_empty() && name != NAME;
    if begins_well && name.chars().all(fits) {
        return name;
    }
    let replaced = name.replace(|char: char| !fits(char), "_");
    if begins_well { replaced.into() } else { format!("_{replaced}").into() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shown(name: &str) -> String {
        let labels = labels(name, &[]);
        labels.iter().map(|label| format!("{}={}", label.name, label.value)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn tags_become_labels_and_a_dotted_name_stays() {
        assert_eq!(shown("servers.web1.cpu"), "__name__=servers.web1.cpu");
        assert_eq!(
            shown("cpu;mode=idle;host=web1:9100;a=b=c"),
            "__name__=cpu a=b=c host=web1:9100 mode=idle"
        );
        assert_eq!(shown("cpu;exported_name=|name=a%20b;exported_name=a_b"), "__name__=cpu name=a b");
        assert_eq!(
            shown("cpu;empty=;none;a.b=1;a_b=2;1st=3;__name__=4"),
            "_1st=3 ___name__=4 __name__=cpu a_b=1"
        );
    }

    proptest! {
        /// Prometheus drops a series without a word if its labels are not valid.
        #[test]
        fn every_name_has_valid_labels(name in "\\PC{0,30}|[a.;=_1~é]{0,30}") {
            let labels = labels(&name, &[]);
            prop_assert!(labels.windows(2).all(|pair| pair[0].name < pair[1].name), "{:?}", labels);
            let is_valid = |label: &Label| {
                let fits = |char: char| char.is_ascii_alphanumeric() || char == '_';
                label.name.chars().all(fits) && !label.name.starts_with(|char: char| char.is_ascii_digit())
            };
            let is_complete = |label: &Label| !label.name.is_empty() && !label.value.is_empty();
            prop_assert!(labels.iter().all(|label| is_valid(label) && is_complete(label)), "{:?}", labels);
        }
    }

    /// The series that a database gets for a sample that came by remote write.
    fn passed(name: &str, tags: &[(&str, &str)], value: f64, templates: &[LabelTemplate]) -> TimeSeries {
        let mut line = String::new();
        exporter_label::sample::write_series(name, tags, &mut line);
        exporter_label::sample::write_sample(value, 1_700_000_000_007, &mut line);
        let body = encode(super::super::line::read(line.trim_end()).into_iter(), templates);
        let message = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
        WriteRequest::decode(&*message).unwrap().timeseries.remove(0)
    }

    proptest! {
        #[test]
        fn a_sample_of_remote_write_arrives_as_it_was_sent(
            name in "(?s).{1,9}|[a.;=%| ]{1,5}|[a-z]{1,3}",
            tags in prop::collection::btree_map("(?s).{1,5}|(exported_){0,2}name|[a;=%]{1,2}", "(?s).{1,5}|[|=~a; %]{1,5}", 0..5),
            bits in prop_oneof![any::<u64>(), any::<u64>().prop_map(|it| it | 0x7ff << 52), Just(1 << 63), Just(0x7ff << 52)],
        ) {
            let tags: Vec<_> = tags.iter().map(|(name, value)| (&**name, &**value)).collect();
            let series = passed(&name, &tags, f64::from_bits(bits), &[]);
            let mut sent = [&tags[..], &[(NAME, &*name)]].concat();
            sent.sort_unstable();
            prop_assert_eq!(series.labels.iter().map(|it| (&*it.name, &*it.value)).collect::<Vec<_>>(), sent);
            prop_assert_eq!((series.samples[0].value.to_bits(), series.samples[0].timestamp), (bits, 1_700_000_000_007));
        }
    }

    #[test]
    fn a_database_that_takes_only_plain_names_gets_them() {
        let series = passed("a.b c", &[("d.e f", "g h")], 1.0, &[LabelTemplate::whole_name()]);
        let labels: Vec<_> = series.labels.iter().map(|it| (&*it.name, &*it.value)).collect();
        assert_eq!(labels, [(NAME, "a_b_c"), ("d_e_f", "g h")]);
    }

    #[test]
    fn a_request_can_be_decoded() {
        let sample = Sample { name: "a;b=c", value: 1.5, time_ms: 1_700_000_000_500 };
        let body = encode([sample].into_iter(), &[]);
        let message = snap::raw::Decoder::new().decompress_vec(&body).unwrap();
        let series = &WriteRequest::decode(&*message).unwrap().timeseries[0];
        assert_eq!(series.samples, [WrittenSample { value: 1.5, timestamp: 1_700_000_000_500 }]);
        assert_eq!((&*series.labels[0].value, &*series.labels[1].value), ("a", "c"));
    }
}
