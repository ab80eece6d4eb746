//! Parses Prometheus remote write settings.

use super::addresses;
use super::connections::{ConnectionSettingsDraft, CredentialSettings, LOGIN, PASSCODE_FILE, TLS};
use super::labels::is_portable_label_name;
use super::proxies::{self, PROXY};
use super::section::{ConfigKeySpec, ConfigValueType, TEXT_OR_LIST};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error, parse_error,
};
use crate::model::{
    DatabaseUpstream, HttpUrl, LabelExtractionTemplate, LabelTemplateSegment, PrometheusUpstream,
};
use crate::names::escape_for_message;

pub(crate) const HEADERS: ConfigKeySpec = ConfigKeySpec::new(
    "headers",
    ConfigValueType::NameMap(&ConfigValueType::Scalar),
    "Extra headers for Prometheus remote write, such as { X-Scope-OrgID: acme }.",
);

pub(crate) const LABELS: ConfigKeySpec = ConfigKeySpec::new(
    "labels",
    TEXT_OR_LIST,
    "Templates that extract Prometheus labels from dotted names, such as servers.{host}.{name}. The first match wins.",
);

/// The keys of a remote write database in map form.
pub(crate) const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "url",
        ConfigValueType::Text,
        "The remote write endpoint: prometheus+https://HOST/api/v1/write.",
    ),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PROXY,
    HEADERS,
    LABELS,
];

/// The default path, used by Prometheus and most compatible databases.
const DEFAULT_WRITE_PATH: &str = "/api/v1/write";

/// Headers reserved by Packetboat, in lower case.
const RESERVED_HEADERS: [&str; 8] = [
    "authorization",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "host",
    "transfer-encoding",
    "x-prometheus-remote-write-version",
];

/// Parses a remote write URL. Returns `None` for other schemes.
pub(crate) fn parse_remote_write_url(text: &str) -> ConfigParseResult<Option<HttpUrl>> {
    match addresses::split_scheme(text)? {
        Some(("prometheus+http", rest)) => {
            addresses::parse_http_url(false, rest, DEFAULT_WRITE_PATH).map(Some)
        }
        Some(("prometheus+https", rest)) => {
            addresses::parse_http_url(true, rest, DEFAULT_WRITE_PATH).map(Some)
        }
        Some((scheme @ ("http" | "https" | "prometheus"), rest)) => {
            let scheme = if scheme == "http" {
                "prometheus+http"
            } else {
                "prometheus+https"
            };
            let fix = format!("use {scheme}://{}", escape_for_message(rest));
            parse_error("needs a Prometheus remote write scheme", fix)
        }
        _ => Ok(None),
    }
}

/// Parses the settings of the database at `url`. If `url` is `None`, only validates `headers` and `labels`.
pub(crate) fn read_remote_write_database(
    connection: &ConnectionSettingsDraft<'_>,
    url: Option<HttpUrl>,
) -> Option<DatabaseUpstream> {
    let section = &connection.section;
    let headers = section
        .read_if_valid("headers", read_http_headers)
        .unwrap_or_default();
    let fix = "use a template such as servers.{host}.{name}, or a list of them";
    let labels = section
        .read_if_valid("labels", |value| value.read_each(fix, |item| item.parse(parse_label_template)))
        .unwrap_or_default();

    let url = url?;
    let proxy = proxies::read_proxy(section, std::slice::from_ref(&url.endpoint))
        .ok()
        .flatten()
        .map(Box::new);
    let tls = connection.tls.clone().ok()?;
    let credentials = connection.credentials.clone().ok()?;
    let CredentialSettings { login, passcode_file } = credentials.validate_for_http(section).ok()?;

    if let Some(value) = section.get("tls")
        && !url.is_tls
    {
        value.report_error(
            "has no effect on prometheus+http://",
            "use prometheus+https://, or remove the key",
        );
    }

    Some(DatabaseUpstream::Prometheus(PrometheusUpstream {
        url,
        login,
        passcode_file,
        tls,
        headers,
        labels,
        proxy,
    }))
}

fn read_http_headers(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<(String, String)>> {
    let entries = value.read_map("use a map such as { X-Scope-OrgID: acme }")?;
    collect_all_results(entries.iter().map(|(name, header)| read_http_header(name, header)))
}

fn read_http_header(name: &str, value: &ConfigValue<'_>) -> ConfigCheckResult<(String, String)> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(value.report_invalid_text(
            name,
            "is not a valid header name",
            "use letters, digits, `-` and `_`",
        ));
    }

    if RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
        let remedy = if name.eq_ignore_ascii_case("authorization") {
            "put the token into a `passcode_file`, or set `login` too for basic authentication"
        } else {
            "remove it"
        };
        return Err(value.report_error(format!("Packetboat sets the header `{name}` itself"), remedy));
    }

    value.parse(|text| {
        if !text.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            return parse_error("is not a valid header value", "use ASCII characters");
        }
        Ok((name.to_owned(), text.to_owned()))
    })
}

fn parse_label_template(text: &str) -> ConfigParseResult<LabelExtractionTemplate> {
    let mut parts = Vec::new();
    for segment in text.split('.') {
        let Some(part) = parse_template_segment(segment) else {
            let fix = "use dot-separated words and labels, such as servers.{host}.{name}";
            return invalid_text_error(text, "is not a valid template", fix);
        };
        parts.push(part);
    }

    for (index, part) in parts.iter().enumerate() {
        if matches!(part, LabelTemplateSegment::Label(_)) && parts[..index].contains(part) {
            return invalid_text_error(text, "uses a label twice", "use a different label for each segment");
        }
    }

    let is_name =
        |part: &LabelTemplateSegment| matches!(part, LabelTemplateSegment::Label(label) if label == "name");
    let Some(name_index) = parts.iter().position(is_name) else {
        return invalid_text_error(
            text,
            "has no {name}",
            "add {name} for the segments that form the metric name",
        );
    };

    let after_name = parts.split_off(name_index + 1);
    parts.truncate(name_index);
    Ok(LabelExtractionTemplate { before_name: parts, after_name })
}

/// Parses a `{label}` or a literal word.
fn parse_template_segment(segment: &str) -> Option<LabelTemplateSegment> {
    let label = segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    if let Some(label) = label
        && is_portable_label_name(label)
        && !label.starts_with("__")
    {
        return Some(LabelTemplateSegment::Label(label.to_owned()));
    }

    if segment.is_empty() || segment.contains(['{', '}', ';', ' ']) {
        return None;
    }
    Some(LabelTemplateSegment::Text(segment.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DatabaseUpstream, Upstream};
    use crate::tests::{assert_agent_errors, parse_agent};

    fn upstream(settings: &str) -> PrometheusUpstream {
        let forward = parse_agent(&format!("forward: {{ name: p, {settings} }}"))
            .forward
            .remove(0);
        assert!(!forward.pacing.fresh_first, "remote write needs strict order");
        let Upstream::Database(DatabaseUpstream::Prometheus(upstream)) = forward.upstream else {
            panic!()
        };
        upstream
    }

    #[test]
    fn a_link_can_lead_to_remote_write() {
        let url = |to: &str| upstream(&format!("to: '{to}'")).url.to_string();
        assert_eq!(url("prometheus+https://p"), "https://p:443/api/v1/write");
        assert_eq!(url("prometheus+http://[::1]:9090/a?b=c"), "http://[::1]:9090/a?b=c");

        let database = upstream(
            "to: 'prometheus+https://p', login: l, passcode_file: /p, tls: { ca: /ca }, headers: { X-Scope-OrgID: acme }, \
             labels: ['a.{host}.{name}', '{name}']",
        );
        assert_eq!(
            (database.login.as_deref(), database.headers),
            (Some("l"), vec![("X-Scope-OrgID".into(), "acme".into())])
        );
        assert_eq!((database.labels.len(), database.tls.ca), (2, Some("/ca".into())));
    }

    #[test]
    fn invalid_settings_of_remote_write_are_errors() {
        let check = |settings: &str, message: &str| {
            assert_agent_errors(
                &format!("forward: {{ name: p, {settings} }}"),
                &format!("line 4: agents.a.forward.{message}"),
            );
        };

        let to = "to: 'prometheus+http://p'";
        check(
            "to: 'https://p/api/v1/write'",
            "to: needs a Prometheus remote write scheme; use prometheus+https://p/api/v1/write",
        );
        check(
            &format!("{to}, tls: {{}}"),
            "tls: has no effect on prometheus+http://; use prometheus+https://, or remove the key",
        );
        check(
            &format!("{to}, fresh_first: true"),
            "fresh_first: has no effect on Prometheus remote write; remove the key",
        );
        check(&format!("{to}, login: l"), "login: is set without a `passcode_file`; add the `passcode_file`");
        check(
            &format!("{to}, headers: {{ Authorization: x }}"),
            "headers.Authorization: Packetboat sets the header `Authorization` itself; put the token into a `passcode_file`, or set `login` too for basic authentication",
        );

        let template = |template: &str, message: &str| {
            check(&format!("{to}, labels: '{template}'"), &format!("labels: `{template}` {message}"));
        };
        template("{host}.cpu", "has no {name}; add {name} for the segments that form the metric name");
        template("{name}.{a}.{a}", "uses a label twice; use a different label for each segment");

        let fix =
            "is not a valid template; use dot-separated words and labels, such as servers.{host}.{name}";
        for invalid_template in ["a..{name}", "{a-b}.{name}", "x{a}.{name}"] {
            template(invalid_template, fix);
        }
    }

    #[test]
    fn a_template_extracts_labels_from_a_name() {
        let read = |text: &str, name: &str| {
            let template = parse_label_template(text).unwrap_or_else(|error| panic!("{}", error.message));
            template
                .extract_series(name)
                .map(|series| format!("{} {:?}", series.name, series.labels))
        };

        let host = "servers.{host}.{name}.{field}";
        assert_eq!(
            read(host, "servers.web1.cpu.load.user").unwrap(),
            r#"cpu_load [("host", "web1"), ("field", "user")]"#
        );
        assert_eq!(read("{name}", "1a.b-c:d").unwrap(), "_1a_b_c:d []");
        for unmatched_name in ["servers.web1.cpu", "server.web1.cpu.user", "servers"] {
            assert_eq!(read(host, unmatched_name), None, "{unmatched_name}");
        }
    }
}
