//! HTTP URLs, which are displayed without the secrets that they may contain.

use std::fmt;
use std::sync::LazyLock;

use regex_automata::meta::Regex;

use super::Endpoint;

const REDACTED: &str = "REDACTED";
const MIN_BASE64_TOKEN_BYTES: usize = 20;

/// The query parameters by which exporters select what to measure. Their values may look random, but are no secrets.
const SELECTOR_PARAMETERS: [&str; 3] = ["target", "module", "match[]"];
/// These choose the format or a part of an exporter's own metrics.
const OPTION_PARAMETERS: [&str; 5] = ["format", "timeout", "collect[]", "exclude[]", "name[]"];

#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static SECRET_PARAMETER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(
        r"(?i-u)token|key$|key[-_.0-9]|secret|pass|pwd|auth|sig|cred|jwt|bearer|session|^(code|k|p|pw|t)$",
    )
    .expect("the pattern is valid")
});

/// A UUID, or a run of letters and digits that is longer than a word.
#[expect(clippy::expect_used, reason = "the pattern is a constant")]
static RANDOM_TEXT: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?i-u)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-z]{16,}")
        .expect("the pattern is valid")
});

/// An HTTP or HTTPS URL. It is displayed with [`HttpUrl::redacted_path`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpUrl {
    /// Whether it begins with https://.
    pub is_tls: bool,
    /// Host and port.
    pub endpoint: Endpoint,
    /// The path, with a query if there is one.
    pub path: String,
}

impl HttpUrl {
    /// The complete URL, for requests only.
    pub fn expose_secrets(&self) -> String {
        self.with_path(&self.path)
    }

    /// The path and the query, without the parts that look like secrets.
    pub fn redacted_path(&self) -> String {
        let (path, query) = self.path.split_at(self.path.find('?').unwrap_or(self.path.len()));
        let (question_mark, query) = query.split_at(query.len().min(1));

        let mut text = String::new();
        for (part, separators) in [(path, ['/', ';']), (question_mark, ['?'; 2]), (query, ['&', ';'])] {
            for item in part.split_inclusive(separators) {
                let content = item.trim_end_matches(separators);
                match content.split_once('=') {
                    Some((name, value)) if is_secret_parameter(path, name, value) => {
                        text += &format!("{name}={REDACTED}")
                    }
                    None if looks_random(content) => text += REDACTED,
                    _ => text += content,
                }
                text += &item[content.len()..];
            }
        }
        text
    }

    /// Whether the query can select what an exporter reports on. Secrets and [`OPTION_PARAMETERS`] cannot.
    pub(crate) fn has_selecting_query(&self) -> bool {
        let path = self.redacted_path();
        let (_, query) = path.split_once('?').unwrap_or_default();
        query.split(['&', ';']).any(|parameter| {
            let (name, value) = parameter.split_once('=').unwrap_or(("", parameter));
            SELECTOR_PARAMETERS.contains(&name)
                || (!OPTION_PARAMETERS.contains(&name) && !matches!(value, "" | REDACTED))
        })
    }

    /// Whether the redaction hides the target that the query selects.
    pub(crate) fn has_redacted_selector(&self) -> bool {
        let path = self.redacted_path();
        SELECTOR_PARAMETERS
            .iter()
            .any(|name| path.contains(&format!("{name}={REDACTED}")))
    }

    /// Removes the secrets of this URL from `text`, such as an error response that repeats the request.
    pub fn redact_in(&self, text: &str) -> String {
        let displayed = self.redacted_path();
        let secrets = self
            .path
            .split(['/', '?', '&', ';', '='])
            .filter(|part| !displayed.contains(part));
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret, REDACTED))
    }

    fn with_path(&self, path: &str) -> String {
        let scheme = if self.is_tls { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.endpoint)
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.with_path(&self.redacted_path()))
    }
}

fn is_secret_parameter(path: &str, name: &str, value: &str) -> bool {
    // snmp_exporter's `auth` names a section of its own configuration.
    let is_selector = SELECTOR_PARAMETERS.contains(&name) || (path, name) == ("/snmp", "auth");
    let authority = value
        .split_once("://")
        .map_or(value, |(_, rest)| rest)
        .split('/')
        .next();
    let has_login = authority.is_some_and(|authority| authority.contains('@'));
    let is_url_with_secret =
        has_login || value.split('?').skip(1).any(|query| SECRET_PARAMETER.is_match(query));

    is_url_with_secret || (!is_selector && (SECRET_PARAMETER.is_match(name) || looks_random(value)))
}

fn looks_random(text: &str) -> bool {
    let has = |text: &str, is_in_class: fn(&u8) -> bool| text.as_bytes().iter().any(is_in_class);
    let is_base64url = text.len() >= MIN_BASE64_TOKEN_BYTES
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        && [u8::is_ascii_digit, u8::is_ascii_lowercase, u8::is_ascii_uppercase]
            .into_iter()
            .all(|class| has(text, class));

    is_base64url
        || RANDOM_TEXT
            .find_iter(text)
            .any(|run| has(&text[run.range()], u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(path: &str) -> HttpUrl {
        HttpUrl {
            is_tls: false,
            endpoint: Endpoint { host: "h".to_owned(), port: 1 },
            path: path.to_owned(),
        }
    }

    #[test]
    fn secrets_are_sent_but_not_displayed() {
        for (path, shown) in [
            ("/metrics?token=hunter2", "/metrics?token=REDACTED"),
            ("/m?format=prometheus&API_Key=a&x=1", "/m?format=prometheus&API_Key=REDACTED&x=1"),
            ("/write?db=m&u=admin&p=hunter2", "/write?db=m&u=admin&p=REDACTED"),
            ("/m;jsessionid=a?b=1;token=c", "/m;jsessionid=REDACTED?b=1;token=REDACTED"),
            ("/Xk3-9fQa_Lm2pZ7-rT5uVw8/metrics", "/REDACTED/metrics"),
            ("/m?x=9f86d081884c7d659a2f", "/m?x=REDACTED"),
            ("/m?9f86d081884c7d659a2f", "/m?REDACTED"),
            ("/123e4567-e89b-12d3-a456-426614174000/metrics", "/REDACTED/metrics"),
            ("/scrape?target=redis://:hunter2@db:6379", "/scrape?target=REDACTED"),
            ("/probe?target=https://a/health?token=b", "/probe?target=REDACTED"),
        ] {
            assert_eq!(url(path).to_string(), format!("http://h:1{shown}"));
            assert_eq!(url(path).expose_secrets(), format!("http://h:1{path}"));
        }
    }

    #[test]
    fn what_identifies_a_target_is_displayed() {
        for path in [
            "",
            "/scrape?keyspace=users&check-keys=db0",
            "/actuator/prometheus",
            "/probe?module=http_2xx&target=https://keycloak0123456789.example.org/auth",
            "/snmp?auth=public_v2&module=if_mib&target=192.0.2.1",
            "/federate?match[]={job=%22x%22}",
            "/metrics?collect[]=cpu&collect[]=meminfo",
        ] {
            assert_eq!(url(path).redacted_path(), path);
        }
    }

    #[test]
    fn a_response_that_repeats_a_secret_is_redacted() {
        let text = url("/metrics?token=hunter2").redact_in("moved to /v2/metrics?token=hunter2");
        assert_eq!(text, "moved to /v2/metrics?token=REDACTED");
    }
}
