//! Parses `graphite_web`, from which a link or a consumer reads carbon's cache size and drop counters.

use super::connections::TLS;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{ConfigCheckResult, ConfigParseResult, ConfigValue, invalid_text_error};
use super::{addresses, rules, tls};
use crate::model::{GraphiteWebSettings, HttpUrl};

pub(super) const KEY: ConfigKeySpec = ConfigKeySpec::new(
    "graphite_web",
    ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::Map(KEYS)]),
    "The URL of graphite-web, or a map with a `url`. The node then catches up as fast as carbon's cache allows, and \
     reports the metrics that carbon drops.",
);

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "url",
        ConfigValueType::Text,
        "The URL of graphite-web, such as http://graphite.example.net:8080.",
    ),
    ConfigKeySpec::new("login", ConfigValueType::Text, "The user for basic authentication."),
    ConfigKeySpec::new(
        "passcode_file",
        ConfigValueType::Text,
        "A file whose first line is the passcode, or a bearer token without `login`.",
    ),
    TLS,
    ConfigKeySpec::new(
        "prefix",
        ConfigValueType::Text,
        "CARBON_METRIC_PREFIX in carbon.conf. Default: carbon.",
    ),
    ConfigKeySpec::new(
        "instances",
        rules::PATTERNS,
        "The caches and relays that get these metrics, as they are named below carbon.agents and carbon.relays, such as \
         graphite1-*. Default: all.",
    ),
];

const URL_FIX: &str = "use a URL such as http://graphite.example.net:8080";

pub(super) fn read_graphite_web(value: &ConfigValue<'_>) -> ConfigCheckResult<GraphiteWebSettings> {
    let section = ConfigSection::parse_with_shorthand(value, KEYS)?;
    let url = section.read_required("url", URL_FIX, |value| value.parse(parse_graphite_web_url));
    let login = section.read("login", ConfigValue::read_string);
    let passcode_file = section.read("passcode_file", ConfigValue::read_absolute_path);
    let tls = section.read("tls", tls::read_client_tls);
    let prefix = section.read("prefix", |value| value.parse(parse_carbon_prefix));
    let instances = section.read("instances", rules::read_patterns);

    let web = GraphiteWebSettings {
        url: url?,
        login: login?,
        passcode_file: passcode_file?,
        tls: tls?.unwrap_or_default(),
        prefix: prefix?.unwrap_or_else(|| "carbon".to_owned()),
        instances: instances?.unwrap_or_default(),
    };

    if web.login.is_some() && web.passcode_file.is_none() {
        return Err(section.report_key_error(
            "passcode_file",
            "is missing",
            "specify the passcode file for `login`",
        ));
    }
    if section.has_key("tls") && !web.url.is_tls {
        return Err(section.report_key_error(
            "tls",
            "has no effect on http://",
            "use https:// in `url`, or remove the key",
        ));
    }

    Ok(web)
}

/// The URL has a path if graphite-web sets `URL_PREFIX`.
fn parse_graphite_web_url(text: &str) -> ConfigParseResult<HttpUrl> {
    let (is_tls, rest) = match addresses::split_scheme(text)? {
        Some((scheme @ ("http" | "https"), rest)) if !rest.contains(['?', '#']) => (scheme == "https", rest),
        _ => return invalid_text_error(text, "is not a valid graphite-web URL", URL_FIX),
    };

    let url = addresses::parse_http_url(is_tls, rest, "")?;
    let path = url.path.trim_end_matches('/');
    Ok(HttpUrl {
        path: path.strip_suffix("/render").unwrap_or(path).to_owned(),
        ..url
    })
}

fn parse_carbon_prefix(text: &str) -> ConfigParseResult<String> {
    let is_valid_segment = |segment: &str| {
        !segment.is_empty()
            && segment
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };

    if !text.split('.').all(is_valid_segment) {
        return invalid_text_error(
            text,
            "is not a valid metric prefix",
            "copy CARBON_METRIC_PREFIX from carbon.conf",
        );
    }
    Ok(text.to_owned())
}
