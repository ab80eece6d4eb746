//! Parses `graphite_web`, from which a link or a consumer reads carbon's drop counters.

use super::dials::TLS;
use super::section::{Key, Section, Shape};
use super::value::{Checked, Parsed, Value, wrong};
use super::{addresses, tls};
use crate::model::{GraphiteWeb, HttpUrl};

pub(super) const KEY: Key = Key::new(
    "graphite_web",
    Shape::AnyOf(&[Shape::Text, Shape::Map(KEYS)]),
    "The URL of graphite-web, or a map with a `url`. The node then reports the metrics that carbon drops.",
);

const KEYS: &[Key] = &[
    Key::required("url", Shape::Text, "The URL of graphite-web, such as http://graphite.example.net:8080."),
    Key::new("login", Shape::Text, "The user for basic authentication."),
    Key::new(
        "passcode_file",
        Shape::Text,
        "A file whose first line is the passcode, or a bearer token without `login`.",
    ),
    TLS,
    Key::new("prefix", Shape::Text, "CARBON_METRIC_PREFIX in carbon.conf. Default: carbon."),
];

const URL_FIX: &str = "use a URL such as http://graphite.example.net:8080";

pub(super) fn read(value: &Value<'_>) -> Checked<GraphiteWeb> {
    let section = Section::open_or_short(value, KEYS)?;
    let url = section.need("url", URL_FIX, |value| value.parse(url));
    let login = section.read("login", Value::string);
    let passcode_file = section.read("passcode_file", Value::file);
    let tls = section.read("tls", tls::client);
    let prefix = section.read("prefix", |value| value.parse(prefix));

    let web = GraphiteWeb {
        url: url?,
        login: login?,
        passcode_file: passcode_file?,
        tls: tls?.unwrap_or_default(),
        prefix: prefix?.unwrap_or_else(|| "carbon".to_owned()),
    };

    if web.login.is_some() && web.passcode_file.is_none() {
        return Err(section.fault("passcode_file", "is missing", "specify the passcode file for `login`"));
    }
    if section.has("tls") && !web.url.is_tls {
        return Err(section.fault(
            "tls",
            "has no effect on http://",
            "use https:// in `url`, or remove the key",
        ));
    }

    Ok(web)
}

/// The URL has a path if graphite-web sets `URL_PREFIX`.
fn url(text: &str) -> Parsed<HttpUrl> {
    let (is_tls, rest) = match addresses::split_scheme(text)? {
        Some((scheme @ ("http" | "https"), rest)) if !rest.contains(['?', '#']) => (scheme == "https", rest),
        _ => return wrong(text, "is not a valid graphite-web URL", URL_FIX),
    };

    let url = addresses::http_url(is_tls, rest, "")?;
    let path = url.path.trim_end_matches('/');
    Ok(HttpUrl { path: path.strip_suffix("/render").unwrap_or(path).to_owned(), ..url })
}

fn prefix(text: &str) -> Parsed<String> {
    let is_valid_segment = |segment: &str| {
        !segment.is_empty()
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };

    if !text.split('.').all(is_valid_segment) {
        return wrong(text, "is not a valid metric prefix", "copy CARBON_METRIC_PREFIX from carbon.conf");
    }
    Ok(text.to_owned())
}
