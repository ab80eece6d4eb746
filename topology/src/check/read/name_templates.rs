//! Parses the name templates for polled metrics and OpenTelemetry metrics.

use super::value::{Parsed, wrong};
use crate::model::{LABELS, LABELS_AS_WRITTEN, NamePart, NameTemplate, OtlpNames};
use crate::names::plain;

/// The naming convention of Munin-to-Graphite bridges.
pub(crate) const MUNIN: &str = "servers.{host}.{category}.{plugin}.{field}";

/// Parses a template for the metrics of munin-nodes.
pub(crate) fn munin(text: &str) -> Parsed<NameTemplate> {
    parse(text, Some(&["category", "plugin", "field"]), &["plugin", "field"])
}

/// Parses a template for exporter metrics. It may refer to any label.
pub(crate) fn prometheus(text: &str) -> Parsed<NameTemplate> {
    let is_as_written = text.contains(&format!("{{{LABELS_AS_WRITTEN}}}"));
    let labels_placeholder = if is_as_written { LABELS_AS_WRITTEN } else { LABELS };
    let template = parse(text, None, &["metric", labels_placeholder])?;

    if is_as_written && template.names(LABELS) {
        let fix = format!("remove {{{LABELS}}} or {{{LABELS_AS_WRITTEN}}}");
        return wrong(text, "includes the labels twice", fix);
    }
    Ok(template)
}

/// Parses `otlp_names`. A template may refer to any attribute.
pub(crate) fn otlp(text: &str) -> Parsed<OtlpNames> {
    match text {
        "prometheus" => Ok(OtlpNames::Prometheus),
        "unchanged" => Ok(OtlpNames::Unchanged),
        _ if text.contains("{name}") => {
            let is_attribute = |name: &str| is_told(&name.replace(['.', '-'], "_"), None);
            let parts = parts(text, is_attribute, &["name", "service.name"])?;
            Ok(OtlpNames::Path(NameTemplate(parts)))
        }
        _ => wrong(
            text,
            "is not a valid naming scheme",
            "use `prometheus`, `unchanged`, or a template such as \"{service.name}.{host.name}.{name}\"",
        ),
    }
}

/// Splits a template into parts. Errors suggest the placeholders in `examples`.
fn parts(text: &str, is_supplied: impl Fn(&str) -> bool, examples: &[&str]) -> Parsed<Vec<NamePart>> {
    let mut parts = Vec::new();
    let mut rest = text;

    while !rest.is_empty() {
        let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let literal_len = rest.bytes().take_while(|byte| is_literal(*byte)).count();
        if literal_len > 0 {
            parts.push(NamePart::Text(rest[..literal_len].to_owned()));
            rest = &rest[literal_len..];
            continue;
        }

        let Some((part, after_placeholder)) = split_placeholder(rest, &is_supplied) else {
            let placeholders = examples.join("}, {");
            let fix = format!(
                "use letters, digits, `.`, `-`, `_`, and any of {{host}}, {{short_host}}, {{reversed_host}}, \
                 {{{placeholders}}}"
            );
            return wrong(text, format!("has an invalid character or placeholder at `{}`", plain(rest)), fix);
        };
        parts.push(part);
        rest = after_placeholder;
    }

    Ok(parts)
}

/// Splits the leading `{placeholder}` from `text`. `None` if there is none, or if it is unknown.
fn split_placeholder(text: &str, is_supplied: impl Fn(&str) -> bool) -> Option<(NamePart, &str)> {
    let (name, rest) = text.strip_prefix('{')?.split_once('}')?;
    let part = match name {
        "host" => NamePart::Host,
        "short_host" => NamePart::ShortHost,
        "reversed_host" => NamePart::ReversedHost,
        _ if is_supplied(name) => NamePart::Told(name.to_owned()),
        _ => return None,
    };
    Some((part, rest))
}

/// Parses a poll template. To keep metric names unique, it must contain a host placeholder and the `required`
/// placeholders.
fn parse(text: &str, allowed_names: Option<&[&str]>, required: &[&str]) -> Parsed<NameTemplate> {
    let examples = allowed_names.unwrap_or(required);
    let parts = parts(text, |name| is_told(name, allowed_names), examples)?;
    let has_host = parts
        .iter()
        .any(|part| matches!(part, NamePart::Host | NamePart::ShortHost | NamePart::ReversedHost));
    let template = NameTemplate(parts);

    let problem = "would give several metrics the same name";
    if !has_host {
        return wrong(text, problem, "add {host}");
    }
    if let Some(placeholder) = required.iter().find(|name| !template.names(name)) {
        return wrong(text, problem, format!("add {{{placeholder}}}"));
    }

    Ok(template)
}

/// Whether the poll target supplies this placeholder. `allowed_names` is `None` for labels, which may have any name.
fn is_told(name: &str, allowed_names: Option<&[&str]>) -> bool {
    match allowed_names {
        Some(allowed_names) => allowed_names.contains(&name),
        None => !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{agent, check_agent};

    #[test]
    fn invalid_templates_are_errors() {
        let check = |kind: &str, template: &str, message: &str| {
            let expected = format!("line 4: agents.a.poll.name: `{template}` {message}");
            check_agent(&format!("poll: {{ {kind}: w, name: '{template}' }}"), &expected);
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

        agent("poll: { prometheus: w, name: '{host}.{metric}.{cpu}.{labels}' }");
    }
}
