//! Parses the label names and label values in a topology.

use super::value::{ConfigCheckResult, ConfigParseResult, ConfigValue, invalid_text_error};
use crate::exporter_label::Charset;
use crate::exporter_label::resembles_metric_name_label;
use crate::variables::has_variable;

/// These characters show that a name was meant as a list, a pattern or a `name=value` pair.
const SYNTAX_CHARS: [char; 11] = ['*', ',', ';', '=', '|', '?', '^', '\\', '{', '}', '"'];

/// Reads the name of a tag, label or attribute that senders set.
pub(super) fn read_label_name(value: &ConfigValue<'_>) -> ConfigCheckResult<String> {
    let name = value.parse(|text| Ok(text.to_owned()))?;
    value.report_if_error(check_label_name(&name))?;
    Ok(name)
}

pub(super) fn check_label_name(text: &str) -> ConfigParseResult<()> {
    if resembles_metric_name_label(text) {
        return invalid_text_error(text, "is the metric name", "use `drop` or `rename`");
    }
    if has_variable(text) {
        return invalid_text_error(
            text,
            "contains a variable, which is not expanded",
            "write the name itself",
        );
    }

    let is_pattern = text.starts_with("regex ") || text.starts_with("regex+tags ") || text.contains(".+");
    if is_pattern || text.contains(SYNTAX_CHARS) || text.starts_with('[') || text.trim() != text {
        let fix = "list each name in full, such as [pod, host.name]";
        return invalid_text_error(text, "is not a single label name", fix);
    }
    Ok(())
}

/// Whether the topology may create a label with this name, which every database must store unchanged.
pub(super) fn is_portable_label_name(name: &str) -> bool {
    !name.is_empty() && Charset::LabelName.is_classic_name(name.as_bytes())
}

/// Checks a value that is stored in every series.
pub(super) fn check_label_value(text: &str) -> ConfigParseResult<()> {
    if has_variable(text) {
        let fix =
            "write the value itself; to copy a part of the name, use a `rename` rule with `to: $0;host=$1`";
        return invalid_text_error(text, "contains a variable, which is not expanded", fix);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    fn is_valid(settings: &str) -> bool {
        Topology::parse(&format!(
            "mesh: m\nagents: {{ a: {{ listen: {{ otlp: 127.0.0.1:1 }}, {settings} }} }}"
        ))
        .is_ok()
    }

    #[test]
    fn all_keys_accept_the_same_label_names() {
        let valid_names = ["pod", "http.url", "k8s_pod_name", "app.kubernetes.io/name", "zoné"];
        let invalid_names = ["k8s.*", "a,b", "a;b", "a|b", "a=b", "regex k8s", " a", "$POD", "__name__"];

        for name in valid_names.iter().chain(&invalid_names) {
            let expected = valid_names.contains(name);
            assert_eq!(is_valid(&format!("rules: [{{ untag: a, names: '{name}' }}]")), expected, "{name}");
            assert_eq!(is_valid(&format!("otlp_promote_resource_attributes: '{name}'")), expected, "{name}");
        }
    }

    #[test]
    fn a_variable_is_not_a_label_value() {
        let literals = ["US$", "Outer$Inner", "MSSQL$PROD", "/users/{id}"];
        let variables = ["${HOSTNAME}", "$1", "web$1", "eu-$host", "$(hostname)", "%{DC}", "{{dc}}"];

        for value in literals.iter().chain(&variables) {
            let expected = literals.contains(value);
            assert_eq!(
                is_valid(&format!("rules: [{{ tag: a, with: {{ b: '{value}' }} }}]")),
                expected,
                "{value}"
            );
            assert_eq!(is_valid(&format!("poll: {{ prometheus: w, job: '{value}' }}")), expected, "{value}");
        }
    }
}
