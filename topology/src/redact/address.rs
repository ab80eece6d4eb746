//! Reduces an address to its scheme, host, port and well-known path segments.

use super::{HIDDEN, contains_word};

/// Other path segments are hidden, because some services take a token in the path.
const PUBLIC_PATH_SEGMENTS: &str =
    "api v1 v2 write push receive insert prom prometheus metrics probe federate mesh status.json";

pub(super) struct RedactedAddress<'a> {
    pub(super) text: String,
    /// The parts of the address that `text` hides.
    pub(super) secrets: Vec<&'a str>,
}

/// Redacts an address with or without a scheme.
pub(super) fn redact_address(address: &str) -> RedactedAddress<'_> {
    let (scheme, after_scheme) = split_scheme(address);
    let query_start = after_scheme.find(['?', '#']).unwrap_or(after_scheme.len());
    let (mut location, query) = after_scheme.split_at(query_start);

    // The `?` may be part of a password.
    if query.contains('@') && !location.contains('/') {
        return RedactedAddress {
            text: format!("{scheme}{HIDDEN}"),
            secrets: vec![after_scheme],
        };
    }

    let mut text = scheme.to_owned();
    let mut secrets = Vec::new();
    if let Some((login, host_and_path)) = location.rsplit_once('@') {
        text.extend([HIDDEN, "@"]);
        secrets.push(login);
        location = host_and_path;
    }

    let mut segments = location.split('/');
    let host = segments.next().unwrap_or_default();
    text.push_str(host);
    for segment in segments {
        text.push('/');
        if segment.is_empty() || contains_word(PUBLIC_PATH_SEGMENTS, segment) {
            text.push_str(segment);
        } else {
            text.push_str(HIDDEN);
            secrets.push(segment);
        }
    }

    if let Some((separator, parameters)) = query.split_at_checked(1) {
        text.extend([separator, HIDDEN]);
        secrets.push(parameters);
        for (_, value) in parameters
            .split('&')
            .filter_map(|parameter| parameter.split_once('='))
        {
            secrets.push(value);
        }
    }
    RedactedAddress { text, secrets }
}

/// Splits an address after its `://`. The first part is empty if there is no scheme.
fn split_scheme(address: &str) -> (&str, &str) {
    match address.find("://") {
        Some(end) if !address[..end].contains(['/', '?', '@']) => address.split_at(end + "://".len()),
        _ => ("", address),
    }
}

/// Redacts each address in a text. A node percent-encodes `"` and backticks in its URLs, so they end an address.
pub(super) fn redact_secrets_in_addresses(text: &str) -> String {
    let ends_word = |character: char| character.is_whitespace() || ['"', '`'].contains(&character);

    let mut output = String::new();
    for chunk in text.split_inclusive(ends_word) {
        let word = chunk
            .trim_end_matches(ends_word)
            .trim_end_matches([',', ';', ':', '.']);
        if looks_like_url(word) {
            let punctuation = &chunk[word.len()..];
            output.push_str(&redact_address(word).text);
            output.push_str(punctuation);
        } else {
            output.push_str(chunk);
        }
    }
    output
}

fn looks_like_url(word: &str) -> bool {
    let has_port = word.split(':').skip(1).any(|rest| {
        rest.split_once(['/', '?'])
            .is_some_and(|(port, _)| port.parse::<u16>().is_ok())
    });
    let has_query = word
        .split_once('?')
        .is_some_and(|(path, query)| !path.ends_with('(') && (path.contains('/') || query.contains('=')));
    let has_password = word.split_once('@').is_some_and(|(login, _)| login.contains(':'));
    word.contains("://") || has_port || has_query || has_password
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_public_parts_remain() {
        for (text, expected) in [
            ("see stomp://me:a/b@mq, and ask", "see stomp://(hidden)@mq, and ask"),
            ("me:a@proxy http://me:a?b@proxy", "(hidden)@proxy http://(hidden)"),
            ("w/probe?token=a&target=https://shop/@b", "w/probe?(hidden)"),
            ("`[::1]:9100/a/metrics`", "`[::1]:9100/(hidden)/metrics`"),
        ] {
            assert_eq!(redact_secrets_in_addresses(text), expected);
        }
        let public = "packetboat@edge g:a:2003:/queue/x /etc/ca.pem (?i);dc=eu https://db/api/v1/write: up?";
        assert_eq!(redact_secrets_in_addresses(public), public);
    }
}
