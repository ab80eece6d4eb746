//! Reduces an address to its scheme, host, port and well-known path segments.

use super::{HIDDEN, is_in};

/// Other path segments are hidden, because some services take a token in the path.
const SEGMENTS: &str =
    "api v1 v2 write push receive insert prom prometheus metrics probe federate mesh status.json";

/// Redacts an address with or without a scheme. Also returns the hidden parts.
pub(super) fn redact(address: &str) -> (String, Vec<&str>) {
    let scheme = address.find("://").filter(|&end| !address[..end].contains(['/', '?', '@']));
    let (scheme, rest) = address.split_at(scheme.map_or(0, |end| end + "://".len()));
    let (mut shown, mut hidden) = (scheme.to_owned(), Vec::new());
    let (mut rest, query) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    if query.contains('@') && !rest.contains('/') {
        // The `?` may be part of a password.
        return (shown + HIDDEN, vec![&address[scheme.len()..]]);
    }
    if let Some((login, after)) = rest.rsplit_once('@') {
        shown.extend([HIDDEN, "@"]);
        hidden.push(login);
        rest = after;
    }
    let mut segments = rest.split('/');
    shown.extend(segments.next());
    for segment in segments {
        let is_known = segment.is_empty() || is_in(SEGMENTS, segment);
        shown.extend(["/", if is_known { segment } else { HIDDEN }]);
        hidden.extend((!is_known).then_some(segment));
    }
    if let Some((sign, query)) = query.split_at_checked(1) {
        shown.extend([sign, HIDDEN]);
        hidden.push(query);
        hidden.extend(query.split('&').filter_map(|pair| Some(pair.split_once('=')?.1)));
    }
    (shown, hidden)
}

/// Redacts each address in a text. A node percent-encodes `"` and backticks in its URLs, so they end an address.
pub(super) fn redact_all(text: &str) -> String {
    let is_end = |char: char| char.is_whitespace() || ['"', '`'].contains(&char);
    let mut out = String::new();
    for piece in text.split_inclusive(is_end) {
        let word = piece.trim_end_matches(is_end).trim_end_matches([',', ';', ':', '.']);
        if is_address(word) {
            out.extend([&redact(word).0, &piece[word.len()..]]);
        } else {
            out.push_str(piece);
        }
    }
    out
}

fn is_address(word: &str) -> bool {
    let has_port = word
        .split(':')
        .skip(1)
        .any(|rest| rest.split_once(['/', '?']).is_some_and(|(port, _)| port.parse::<u16>().is_ok()));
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
            assert_eq!(redact_all(text), expected);
        }
        let public = "packetboat@edge g:a:2003:/queue/x /etc/ca.pem (?i);dc=eu https://db/api/v1/write: up?";
        assert_eq!(redact_all(public), public);
    }
}
