//! Parses the name templates for polled metrics and OpenTelemetry metrics.

use super::value::{ConfigParseResult, invalid_text_error};
use crate::model::{
    LABELS_AS_WRITTEN_PLACEHOLDER, LABELS_PLACEHOLDER, MetricNameTemplate, MetricNameTemplatePart,
    OtlpNamingScheme,
};
use crate::names::escape_for_message;

/// The naming convention of Munin-to-Graphite bridges.
pub(crate) const DEFAULT_MUNIN_TEMPLATE: &str = "servers.{host}.{category}.{plugin}.{field}";

/// Parses a template for the metrics of munin-nodes.
pub(crate) fn parse_munin_template(text: &str) -> ConfigParseResult<MetricNameTemplate> {
    parse_poll_template(text, Some(&["category", "plugin", "field"]), &["plugin", "field"])
}

/// Parses a template for exporter metrics. It may refer to any label.
pub(crate) fn parse_exporter_template(text: &str) -> ConfigParseResult<MetricNameTemplate> {
    let is_as_written = text.contains(&format!("{{{LABELS_AS_WRITTEN_PLACEHOLDER}}}"));
    let labels_placeholder = if is_as_written {
        LABELS_AS_WRITTEN_PLACEHOLDER
    } else {
        LABELS_PLACEHOLDER
    };
    let template = parse_poll_template(text, None, &["metric", labels_placeholder])?;

    if is_as_written && template.has_placeholder(LABELS_PLACEHOLDER) {
        let fix = format!("remove {{{LABELS_PLACEHOLDER}}} or {{{LABELS_AS_WRITTEN_PLACEHOLDER}}}");
        return invalid_text_error(text, "includes the labels twice", fix);
    }
    Ok(template)
}

/// Parses `otlp_names`. A template may refer to any attribute.
pub(crate) fn parse_otlp_names(text: &str) -> ConfigParseResult<OtlpNamingScheme> {
    match text {
        "prometheus" => Ok(OtlpNamingScheme::Prometheus),
        "unchanged" => Ok(OtlpNamingScheme::Unchanged),
        _ if text.contains("{name}") => {
            let is_attribute = |name: &str| is_target_placeholder(&name.replace(['.', '-'], "_"), None);
            let parts = split_template(text, is_attribute, &["name", "service.name"])?;
            Ok(OtlpNamingScheme::Path(MetricNameTemplate(parts)))
        }
        _ => invalid_text_error(
            text,
            "is not a valid naming scheme",
            "use `prometheus`, `unchanged`, or a template such as \"{service.name}.{host.name}.{name}\"",
        ),
    }
}

/// Splits a template into parts. Errors suggest the placeholders in `examples`.
fn split_template(
    text: &str,
    is_supplied: impl Fn(&str) -> bool,
    examples: &[&str],
) -> ConfigParseResult<Vec<MetricNameTemplatePart>> {
    let mut parts = Vec::new();
    let mut rest = text;

    while !rest.is_empty() {
        let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let literal_len = rest.bytes().take_while(|byte| is_literal(*byte)).count();
        if literal_len > 0 {
            parts.push(MetricNameTemplatePart::Text(rest[..literal_len].to_owned()));
            rest = &rest[literal_len..];
            continue;
        }

        let Some((part, after_placeholder)) = split_placeholder(rest, &is_supplied) else {
            let placeholders = examples.join("}, {");
            let fix = format!(
                "use letters, digits, `.`, `-`, `_`, and any of {{host}}, {{short_host}}, {{reversed_host}}, \
                 {{{placeholders}}}"
            );
            return invalid_text_error(
                text,
                format!("has an invalid character or placeholder at `{}`", escape_for_message(rest)),
                fix,
            );
        };
        parts.push(part);
        rest = after_placeholder;
    }

    Ok(parts)
}

/// Splits the leading `{placeholder}` from `text`. `None` if there is none, or if it is unknown.
fn split_placeholder(
    text: &str,
    is_supplied: impl Fn(&str) -> bool,
) -> Option<(MetricNameTemplatePart, &str)> {
    let (name, rest) = text.strip_prefix('{')?.split_once('}')?;
    let part = match name {
        "host" => MetricNameTemplatePart::Host,
        "short_host" => MetricNameTemplatePart::ShortHost,
        "reversed_host" => MetricNameTemplatePart::ReversedHost,
        _ if is_supplied(name) => MetricNameTemplatePart::Placeholder(name.to_owned()),
        _ => return None,
    };
    Some((part, rest))
}

/// Parses a poll template. To keep metric names unique, it must contain a host placeholder and the `required`
/// placeholders.
fn parse_poll_template(
    text: &str,
    allowed_names: Option<&[&str]>,
    required: &[&str],
) -> ConfigParseResult<MetricNameTemplate> {
    let examples = allowed_names.unwrap_or(required);
    let parts = split_template(text, |name| is_target_placeholder(name, allowed_names), examples)?;
    let has_host = parts.iter().any(|part| {
        matches!(
            part,
            MetricNameTemplatePart::Host
                | MetricNameTemplatePart::ShortHost
                | MetricNameTemplatePart::ReversedHost
        )
    });
    let template = MetricNameTemplate(parts);

    let problem = "would give several metrics the same name";
    if !has_host {
        return invalid_text_error(text, problem, "add {host}");
    }
    if let Some(placeholder) = required.iter().find(|name| !template.has_placeholder(name)) {
        return invalid_text_error(text, problem, format!("add {{{placeholder}}}"));
    }

    Ok(template)
}

/// Whether the poll target supplies this placeholder. `allowed_names` is `None` for labels, which may have any name.
fn is_target_placeholder(name: &str, allowed_names: Option<&[&str]>) -> bool {
    match allowed_names {
        Some(allowed_names) => allowed_names.contains(&name),
        None => !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn invalid_templates_are_errors() {
        let check = |kind: &str, template: &str, message: &str| {
            let expected = format!("line 4: agents.a.poll.name: `{template}` {message}");
            assert_agent_errors(&format!("poll: {{ {kind}: w, name: '{template}' }}"), &expected);
        };

        check("munin", "{host}.{plugin}", "would give several metrics the same name; add {field}");
        check("munin", "m.{plugin}.{field}", "would give several metrics the same name; add {host}");
        check("munin", "{short_host}.{field}", "would give several metrics the same name; add {plugin}");
        check("prometheus", "{host}.{metric}", "would give several metrics the same name; add {labels}");

        let message = "includes the labels twice; remove {labels} or {labels_as_written}";
        check("prometheus", "{host}.{metric}.{labels}.{labels_as_written}", message);

        let fix = "use letters, digits, `.`, `-`, `_`, and any of {host}, {short_host}, {reversed_host}, {category}, \
                   {plugin}, {field}";
        let unknown = |rest| format!("has an invalid character or placeholder at `{rest}`; {fix}");
        check("munin", "m.{hots}.{plugin}", &unknown("{hots}.{plugin}"));
        check("munin", "m é", &unknown(" é"));
        check("munin", "m.{host", &unknown("{host"));

        parse_agent("poll: { prometheus: w, name: '{host}.{metric}.{cpu}.{labels}' }");
    }
}
