//! Builds the Graphite name for a sample. Labels become tags, or path components if the topology sets a template. If
//! Graphite cannot represent a label exactly, the original is carried next to its tag; see [`exporter_label`].

use line::MAX_LINE_BYTES;
use topology::exporter_label::{self, write_tag};
use topology::model::{
    ExporterScrapeSettings, LABELS_AS_WRITTEN_PLACEHOLDER, LABELS_PLACEHOLDER, MetricNameTemplate,
    write_dotted_path, write_sanitized_segment,
};

use super::text::ScrapedLabels;

/// The placeholder for the metric name.
const METRIC_PLACEHOLDER: &str = "metric";
/// The placeholder for the exporter port.
const PORT_PLACEHOLDER: &str = "port";
/// The tag and the placeholder for the exporter name.
const INSTANCE_LABEL: &str = "instance";
/// The tag for the `job` of the poll.
const JOB_LABEL: &str = "job";
/// The maximum name length, which leaves space in the line for the value and timestamp.
const MAX_NAME_BYTES: usize = MAX_LINE_BYTES - 64;

/// Whether a label that Graphite cannot represent exactly is carried next to its tag.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LossyLabelPolicy {
    Keep,
    Omit,
}

/// Appends the name of a sample of `exporter`.
pub(super) fn write_series_name(
    exporter: &ExporterScrapeSettings,
    metric: &str,
    mut labels: ScrapedLabels<'_>,
    line: &mut String,
) {
    let keeps_label_order = exporter
        .name
        .as_ref()
        .is_some_and(|template| template.has_placeholder(LABELS_AS_WRITTEN_PLACEHOLDER));
    if !keeps_label_order {
        labels.sort();
    }

    match &exporter.name {
        Some(template) => write_templated_name(exporter, template, metric, &labels, line),
        None => write_tagged_name(exporter, metric, &labels, line),
    }
}

fn write_templated_name(
    exporter: &ExporterScrapeSettings,
    template: &MetricNameTemplate,
    metric: &str,
    labels: &ScrapedLabels<'_>,
    line: &mut String,
) {
    let has_own_placeholder = |label: &str| {
        template.has_placeholder(label)
            && ![METRIC_PLACEHOLDER, PORT_PLACEHOLDER, LABELS_PLACEHOLDER, LABELS_AS_WRITTEN_PLACEHOLDER]
                .contains(&label)
    };

    template.write_name(&exporter.url.endpoint.host, line, |placeholder, line| match placeholder {
        METRIC_PLACEHOLDER => write_sanitized_segment(metric, line),
        PORT_PLACEHOLDER => write_sanitized_segment(&exporter.url.endpoint.port.to_string(), line),
        // A scraped `instance` label takes precedence, because the exporter may report for other hosts.
        INSTANCE_LABEL if labels.value(INSTANCE_LABEL).is_empty() => {
            write_sanitized_segment(&exporter.instance, line)
        }
        LABELS_PLACEHOLDER | LABELS_AS_WRITTEN_PLACEHOLDER => {
            let other_labels = labels.0.iter().filter(|(label, _)| !has_own_placeholder(label));
            write_dotted_path(other_labels.map(|(_, value)| &**value), line);
        }
        label => write_sanitized_segment(labels.value(label), line),
    });
}

/// `name;label=value`, with the address of the exporter as `instance`.
fn write_tagged_name(
    exporter: &ExporterScrapeSettings,
    metric: &str,
    labels: &ScrapedLabels<'_>,
    line: &mut String,
) {
    let start = line.len();
    write_name_and_tags(exporter, metric, labels, LossyLabelPolicy::Keep, line);

    // If the original labels make the name too long, omit them.
    if line.len() - start > MAX_NAME_BYTES {
        line.truncate(start);
        write_name_and_tags(exporter, metric, labels, LossyLabelPolicy::Omit, line);
    }
}

fn write_name_and_tags(
    exporter: &ExporterScrapeSettings,
    metric: &str,
    labels: &ScrapedLabels<'_>,
    originals: LossyLabelPolicy,
    line: &mut String,
) {
    let keep_originals = originals == LossyLabelPolicy::Keep;

    line.push_str(metric);
    write_tag(INSTANCE_LABEL, (INSTANCE_LABEL, &exporter.instance), keep_originals, line);
    if let Some(job) = &exporter.job {
        write_tag(JOB_LABEL, (JOB_LABEL, job), keep_originals, line);
    }

    for (label, value) in labels.0.iter().filter(|(_, value)| !value.is_empty()) {
        let is_set_by_agent = *label == INSTANCE_LABEL || (*label == JOB_LABEL && exporter.job.is_some());
        if is_set_by_agent {
            let exported_label = exported_label_name(label, labels);
            write_tag(&exported_label, (&exported_label, value), keep_originals, line);
        } else if *label == "name" {
            // Graphite reserves the `name` tag.
            write_tag(&exported_label_name(label, labels), (label, value), keep_originals, line);
        } else {
            write_tag(label, (label, value), keep_originals, line);
        }
    }
}

fn exported_label_name(label: &str, labels: &ScrapedLabels<'_>) -> String {
    exporter_label::add_exported_prefix(label, |name| !labels.value(name).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::poll::prometheus::{parser::tests::parse_exporter, text};

    /// The name that a sample gets.
    fn series_name(settings: &str, sample: &str) -> String {
        series_name_for_address("w.example.net:9100", settings, sample)
    }

    fn series_name_for_address(address: &str, settings: &str, sample: &str) -> String {
        let sample = text::parse_sample(sample).unwrap().unwrap();
        let mut line = String::new();
        write_series_name(
            &parse_exporter(&format!("{address}{settings}")),
            sample.name,
            sample.labels,
            &mut line,
        );
        line
    }

    #[test]
    fn labels_become_tags() {
        let sample = r#"cpu{mode="idle",instance="x",name="n",empty="",bad="~a b;c"} 1"#;
        let expected = "cpu;instance=w.example.net:9100;bad=|bad=~a%20b%3Bc;bad=_a_b_c;exported_instance=x;\
                        mode=idle;exported_name=|name=n;exported_name=n";
        assert_eq!(series_name("", sample), expected);

        let long = "x".repeat(MAX_LINE_BYTES / 2);
        let expected = format!("cpu;instance=w.example.net:9100;exported_name={long}");
        assert_eq!(
            series_name("", &format!("cpu{{name=\"{long}\"}} 1")),
            expected,
            "the original label does not fit"
        );

        assert_eq!(series_name("", "up 1"), "up;instance=w.example.net:9100");
    }

    #[test]
    fn exporters_at_one_port_have_names_of_their_own() {
        let one_url = "['w:9115/probe']";
        let two_urls = "['w:9115/probe?a;b', 'w:9115/probe?c']";

        assert_eq!(series_name_for_address(one_url, "", "up 1"), "up;instance=w:9115");
        assert_eq!(
            series_name_for_address(two_urls, "", "up 1"),
            "up;instance=|instance=w:9115/probe?a%3Bb;instance=w:9115/probe?a_b"
        );

        let settings = ", name: '{host}.{instance}.{metric}.{labels}'";
        assert_eq!(series_name_for_address(two_urls, settings, "up 1"), "w.w_9115_probe_a_b.up");
        assert_eq!(series_name_for_address(two_urls, settings, r#"up{instance="x"} 1"#), "w.x.up");
    }

    #[test]
    fn labels_become_a_path_with_a_template() {
        let check = |template: &str, expected: &str| {
            let settings = format!(", name: '{template}'");
            assert_eq!(series_name(&settings, r#"cpu{mode="idle",cpu="0",dev="/dev/sda.1"} 1"#), expected);
        };

        check("p.{short_host}.{metric}.{labels}", "p.w.cpu.0._dev_sda_1.idle");
        check("{short_host}_{port}.{metric}.{labels}", "w_9100.cpu.0._dev_sda_1.idle");
        check("{host}.{metric}.{cpu}.{labels}.x", "w_example_net.cpu.0._dev_sda_1.idle.x");

        let settings = ", name: '{short_host}.{metric}.{cpu}.{labels}'";
        assert_eq!(series_name(settings, "up 1"), "w.up", "a missing label leaves no dot");
    }

    #[test]
    fn a_renamed_label_replaces_no_other() {
        let actual = series_name_for_address("w:1", "", r#"a{instance="x",exported_instance="y"} 1"#);
        assert_eq!(actual, "a;instance=w:1;exported_instance=y;exported_exported_instance=x");

        let actual = series_name_for_address("w:1", "", r#"a{name="x",exported_name="y"} 1"#);
        assert_eq!(
            actual,
            "a;instance=w:1;exported_name=y;exported_exported_name=|name=x;exported_exported_name=x"
        );
    }

    #[test]
    fn different_series_keep_different_names() {
        let name =
            |sample| series_name_for_address("w:1", ", name: '{host}_{port}.{metric}.{labels}'", sample);
        assert_eq!(name(r#"a{city="Москва"} 1"#), "w_1.a.Москва");
        assert_eq!(name(r#"a{city="北京 市"} 1"#), "w_1.a.北京_市");
        assert_eq!(name(r#"a{port="eth0",metric="rx"} 1"#), "w_1.a.rx.eth0");
    }

    #[test]
    fn a_template_may_keep_the_scraped_label_order() {
        let name = |labels| {
            series_name_for_address(
                "w:1",
                &format!(", name: '{{host}}.{{metric}}.{labels}'"),
                r#"a{src="x",dst="y"} 1"#,
            )
        };
        assert_eq!(name("{labels}"), "w.a.y.x");
        assert_eq!(name("{labels_as_written}"), "w.a.x.y");
    }

    #[test]
    fn the_order_of_the_labels_changes_no_name() {
        for sample in [r#"a{le="5",path="x",code="200"} 1"#, r#"a{code="200",path="x",le="5"} 1"#] {
            assert_eq!(
                series_name_for_address("w:1", ", name: '{host}.{metric}.{labels}'", sample),
                "w.a.200.x.5"
            );
        }
    }
}
