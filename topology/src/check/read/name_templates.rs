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
    let template = parse(text, None, &["metric", if is_as_written { LABELS_AS_WRITTEN } else { LABELS }])?;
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
            let is_key = |name: &str| is_told(&name.replace(['.', '-'], "_"), None);
            Ok(OtlpNames::Path(NameTemplate(parts(text, is_key, &["name", "service.name"])?)))
        }
        _ => wrong(
            text,
            "is not a valid naming scheme",
            "use `prometheus`, `unchanged`, or a template such as \"{service.name}.{host.name}.{name}\"",
        ),
    }
}

/// Splits a template into parts. Errors suggest the placeholders in `examples`.
fn parts(text: &str, is_told: impl Fn(&str) -> bool, examples: &[&str]) -> Parsed<Vec<NamePart>> {
    let mut parts = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let end = rest.bytes().take_while(|byte| is_plain(*byte)).count();
        if end > 0 {
            parts.push(NamePart::Text(rest[..end].to_owned()));
            rest = &rest[end..];
            continue;
        }
        let placeholder = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let part = placeholder.and_then(|(name, _)| match name {
            "host" => Some(NamePart::Host),
            "short_host" => Some(NamePart::ShortHost),
            "reversed_host" => Some(NamePart::ReversedHost),
            _ => is_told(name).then(|| NamePart::Told(name.to_owned())),
        });
        let (Some((_, behind)), Some(part)) = (placeholder, part) else {
            let told = examples.join("}, {");
            let fix = format!(
                "use letters, digits, `.`, `-`, `_`, and any of {{host}}, {{short_host}}, {{reversed_host}}, \
                 {{{told}}}"
            );
            return wrong(text, format!("has an invalid character or placeholder at `{}`", plain(rest)), fix);
        };
        parts.push(part);
        rest = behind;
    }
    Ok(parts)
}

/// Parses a poll template. To keep metric names unique, it must contain a host placeholder and the `required`
/// placeholders.
fn parse(text: &str, known: Option<&[&str]>, required: &[&str]) -> Parsed<NameTemplate> {
    let parts = parts(text, |name| is_told(name, known), known.unwrap_or(required))?;
    let has_host = parts
        .iter()
        .any(|part| matches!(part, NamePart::Host | NamePart::ShortHost | NamePart::ReversedHost));
    let template = NameTemplate(parts);
    let missing = if has_host { required.iter().find(|name| !template.names(name)) } else { Some(&"host") };
    match missing {
        Some(missing) => {
            wrong(text, "would give several metrics the same name", format!("add {{{missing}}}"))
        }
        None => Ok(template),
    }
}

/// Whether the poll target supplies this placeholder. `known` is `None` for labels, which may have any name.
fn is_told(name: &str, known: Option<&[&str]>) -> bool {
    let is_label = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    known.map_or_else(|| !name.is_empty() && name.bytes().all(is_label), |known| known.contains(&name))
}

#[cfg(test)]
mod tests {
    use crate::tests::{agent, check_agent};

    #[test]
    fn invalid_templates_are_errors() {
        let check = |kind: &str, template: &str, rest: &str| {
            let expected = format!("line 4: agents.a.poll.name: `{template}` {rest}");
            check_agent(&format!("poll: {{ {kind}: w, name: '{template}' }}"), &expected);
        };
        check("munin", "{host}.{plugin}", "would give several metrics the same name; add {field}");
        check("munin", "m.{plugin}.{field}", "would give several metrics the same name; add {host}");
        check("munin", "{short_host}.{field}", "would give several metrics the same name; add {plugin}");
        check("prometheus", "{host}.{metric}", "would give several metrics the same name; add {labels}");
        let twice = "includes the labels twice; remove {labels} or {labels_as_written}";
        check("prometheus", "{host}.{metric}.{labels}.{labels_as_written}", twice);
        let fix = "use letters, digits, `.`, `-`, `_`, and any of {host}, {short_host}, {reversed_host}, {category}, \
                   {plugin}, {field}";
        let unknown = |rest| format!("has an invalid character or placeholder at `{rest}`; {fix}");
        check("munin", "m.{hots}.{plugin}", &unknown("{hots}.{plugin}"));
        check("munin", "m é", &unknown(" é"));
        check("munin", "m.{host", &unknown("{host"));
        agent("poll: { prometheus: w, name: '{host}.{metric}.{cpu}.{labels}' }");
    }
}
