//! Parses hosts, ports and URLs, without DNS lookups.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::value::{ConfigParseResult, invalid_text_error, parse_error};
use crate::model::{Endpoint, GRAPHITE_PORT, HttpUrl, STOMP_PORT};
use crate::names::escape_for_message;

const STOMP_TLS_PORT: u16 = 61614;
const MUNIN_PORT: u16 = 4949;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// STOMP and AMQP, each with and without TLS.
const BROKER_PORTS: [u16; 4] = [STOMP_PORT, STOMP_TLS_PORT, 5672, 5671];

const MAX_DNS_NAME_BYTES: usize = 253;
const MAX_DNS_LABEL_BYTES: usize = 63;

/// One of a broker's `urls`.
#[derive(Debug)]
pub struct BrokerUrl {
    /// The host and port.
    pub endpoint: Endpoint,
    /// Whether the scheme is `stomp+tls`.
    pub is_tls: bool,
}

/// Parses `stomp://host[:port]` or `stomp+tls://host[:port]`.
pub(crate) fn parse_broker_url(text: &str) -> ConfigParseResult<BrokerUrl> {
    let Some((scheme, rest)) = split_scheme(text)? else {
        return invalid_text_error(
            text,
            "has no scheme",
            format!("use stomp://{}", escape_for_message(text)),
        );
    };

    match scheme {
        "stomp" => Ok(BrokerUrl { endpoint: parse_endpoint(rest, STOMP_PORT)?, is_tls: false }),
        "stomp+tls" => Ok(BrokerUrl {
            endpoint: parse_endpoint(rest, STOMP_TLS_PORT)?,
            is_tls: true,
        }),
        "stomp+ssl" | "stomps" => parse_error(
            format!("{scheme}:// is not supported"),
            format!("use stomp+tls://{}", escape_for_message(rest)),
        ),
        _ => parse_error(
            format!("{}:// is not supported", escape_for_message(scheme)),
            "use stomp://HOST:PORT or stomp+tls://HOST:PORT with the broker's STOMP port",
        ),
    }
}

/// Parses a Graphite address: `host[:port]` or `graphite://host[:port]`.
pub(crate) fn parse_graphite_address(text: &str) -> ConfigParseResult<Endpoint> {
    let endpoint = match split_scheme(text)? {
        None => parse_endpoint(text, GRAPHITE_PORT)?,
        Some(("graphite", rest)) => parse_endpoint(rest, GRAPHITE_PORT)?,
        Some((scheme, _)) => {
            return parse_error(
                format!("{}:// is not supported for Graphite", escape_for_message(scheme)),
                "use HOST:PORT with the port of carbon's line receiver",
            );
        }
    };

    // A broker ignores a short write and closes the connection, which looks exactly like Graphite's receipt.
    if BROKER_PORTS.contains(&endpoint.port) {
        return parse_error(
            format!("{endpoint} is the port of a broker, which would discard Graphite plaintext"),
            "use the port of carbon's line receiver, or a stomp:// URL for a broker",
        );
    }
    Ok(endpoint)
}

/// Parses the address of a munin-node: `host[:port]`.
pub(crate) fn parse_munin_address(text: &str) -> ConfigParseResult<Endpoint> {
    match split_scheme(text)? {
        None => parse_endpoint(text, MUNIN_PORT),
        Some(_) => invalid_text_error(text, "is a URL", "use HOST or HOST:PORT"),
    }
}

/// Parses the address of an exporter: `host[:port]`, or a URL with http:// or https://.
pub(crate) fn parse_exporter_url(text: &str) -> ConfigParseResult<HttpUrl> {
    match split_scheme(text)? {
        None => parse_http_url(false, text, "/metrics"),
        Some((scheme @ ("http" | "https"), rest)) => parse_http_url(scheme == "https", rest, "/metrics"),
        Some((scheme, _)) => parse_error(
            format!("{}:// is not supported for exporters", escape_for_message(scheme)),
            "use http:// or https://",
        ),
    }
}

/// Parses the part of a URL after the scheme.
pub(crate) fn parse_http_url(is_tls: bool, rest: &str, default_path: &str) -> ConfigParseResult<HttpUrl> {
    let (address, path) = match rest.find('/') {
        Some(path_start) => rest.split_at(path_start),
        None => (rest, default_path),
    };
    if !path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') {
        return invalid_text_error(
            path,
            "is not a valid URL path",
            "percent-encode special characters as %XX",
        );
    }

    // Users write `?match[]={job="x"}`, but some of these characters are not allowed in an HTTP request target.
    let path = path
        .replace('"', "%22")
        .replace('<', "%3C")
        .replace('>', "%3E")
        .replace('`', "%60");

    let default_port = if is_tls { HTTPS_PORT } else { HTTP_PORT };
    Ok(HttpUrl {
        is_tls,
        endpoint: parse_endpoint(address, default_port)?,
        path,
    })
}

/// Splits a URL into its scheme and the rest, or returns `None` if it is not a URL. The error for embedded credentials
/// does not quote the input, which may contain a passcode.
pub(crate) fn split_scheme(text: &str) -> ConfigParseResult<Option<(&str, &str)>> {
    if has_credentials(text) {
        return parse_error(
            "credentials in a URL would leak into logs and process lists",
            "use `login` and `passcode_file` instead",
        );
    }

    let Some((scheme, rest)) = text.split_once("://") else {
        return Ok(None);
    };

    // The query of an address without a scheme may contain a URL: `web1:9115/probe?target=https://shop`.
    if scheme.contains(['/', '?']) {
        return Ok(None);
    }
    Ok(Some((scheme, rest)))
}

/// Whether a URL, or a URL nested in its query, contains a login.
fn has_credentials(url: &str) -> bool {
    // A `?` starts the query only after a path. Otherwise it may be part of a passcode.
    let (address, query) = match url.split_once('?') {
        Some((address, query)) if address.replace("://", "").contains('/') => (address, query),
        _ => (url, ""),
    };
    if address.contains('@') {
        return true;
    }

    // `@` is allowed in the path of a URL nested in the query: `probe?target=https://social.example/@shop`.
    query.split("://").skip(1).any(|nested_url| {
        let authority = nested_url.split('/').next().unwrap_or_default();
        authority.contains('@')
    })
}

pub(super) fn parse_endpoint(text: &str, default_port: u16) -> ConfigParseResult<Endpoint> {
    let (host, port) = parse_host_and_port(text)?;
    Ok(Endpoint { host, port: port.unwrap_or(default_port) })
}

pub(crate) fn parse_host_and_port(text: &str) -> ConfigParseResult<(String, Option<u16>)> {
    if let Some(address_end) = text.find(['/', '?', '#']) {
        let fix = format!("remove `{}`", escape_for_message(&text[address_end..]));
        return invalid_text_error(text, "must contain only a host and port", fix);
    }

    let (host_text, port_text) = split_port(text)?;
    let port = port_text.map(parse_port).transpose()?;
    Ok((parse_host(host_text)?, port))
}

/// `host`, `host:port`, `[v6]` or `[v6]:port`.
fn split_port(text: &str) -> ConfigParseResult<(&str, Option<&str>)> {
    if text.starts_with('[') {
        let host_end = text.find(']').map_or(text.len(), |bracket| bracket + 1);
        return match text.split_at(host_end) {
            (host, "") => Ok((host, None)),
            (host, port) if port.starts_with(':') => Ok((host, Some(&port[1..]))),
            _ => invalid_text_error(
                text,
                "is not a valid address",
                "add a colon between the bracket and the port: [2001:db8::1]:61613",
            ),
        };
    }

    match text.split_once(':') {
        None => Ok((text, None)),
        Some((_, rest)) if rest.contains(':') => invalid_text_error(
            text,
            "is an IPv6 address without brackets",
            "use the form [2001:db8::1]:61613, in quotes",
        ),
        Some((host, port)) => Ok((host, Some(port))),
    }
}

fn parse_port(digits: &str) -> ConfigParseResult<u16> {
    match digits.parse() {
        Ok(port) if port > 0 && digits.bytes().all(|byte| byte.is_ascii_digit()) => Ok(port),
        _ => invalid_text_error(digits, "is not a valid port", "use a number from 1 to 65535"),
    }
}

/// Parses a DNS name or an IP address. Strips the optional brackets from an IPv6 address.
pub(crate) fn parse_host(text: &str) -> ConfigParseResult<String> {
    let inside_brackets = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let host = match inside_brackets.unwrap_or(text).parse::<Ipv6Addr>() {
        Ok(address) => address.to_string(),
        Err(_) if is_host_name(text) => text.to_owned(),
        Err(_) => {
            return invalid_text_error(text, "is not a valid host", "use only a DNS name or an IP address");
        }
    };

    if host
        .parse()
        .is_ok_and(|ip: IpAddr| ip.to_canonical().is_unspecified())
    {
        let problem = "is a wildcard address, so a node would connect to itself";
        return invalid_text_error(text, problem, "use a name or address that other hosts can reach");
    }
    Ok(host)
}

fn is_host_name(text: &str) -> bool {
    let labels = text.strip_suffix('.').unwrap_or(text);
    if text.len() > MAX_DNS_NAME_BYTES || !labels.split('.').all(is_dns_label) {
        return false;
    }

    // A name that ends in a number is an IPv4 address, or a mistyped one.
    let last_label = labels.rsplit('.').next().unwrap_or(labels);
    let ends_in_number = last_label.bytes().all(|byte| byte.is_ascii_digit());
    !ends_in_number || text.parse::<Ipv4Addr>().is_ok()
}

fn is_dns_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    (1..=MAX_DNS_LABEL_BYTES).contains(&label.len()) && label.bytes().all(is_allowed)
}

/// Parses the address of a listener: an IP address and a port.
pub(crate) fn parse_listen_address(text: &str) -> ConfigParseResult<SocketAddr> {
    match text.parse::<SocketAddr>() {
        Ok(addr) if addr.port() == 0 => {
            parse_error("port 0 selects a different port on every start", "use a number from 1 to 65535")
        }
        Ok(addr) => Ok(addr),
        Err(_) => invalid_text_error(text, "is not an IP address with a port", suggest_listen_address(text)),
    }
}

fn suggest_listen_address(text: &str) -> String {
    let port = text.strip_prefix("*:").or(text.strip_prefix(':')).unwrap_or_default();

    if port.parse::<u16>().is_ok() {
        format!("use 0.0.0.0:{port} for all interfaces")
    } else if text.parse::<u16>().is_ok() {
        format!("use 127.0.0.1:{text} for this machine, or 0.0.0.0:{text} for all interfaces")
    } else if let Some(port) = text.strip_prefix("localhost:") {
        format!("use 127.0.0.1:{}", escape_for_message(port))
    } else {
        "use an address such as 0.0.0.0:61613, or \"[::]:61613\" in quotes".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::read::value::UnlocatedConfigError;
    use crate::tests::assert_agent_errors;

    fn error_text<T: std::fmt::Debug>(result: Result<T, UnlocatedConfigError>) -> String {
        let UnlocatedConfigError { message, fix } = result.unwrap_err();
        format!("{message}; {fix}")
    }

    fn check_broker(url: &str, expected: &str) {
        assert_eq!(parse_broker_url(url).unwrap().endpoint.to_string(), expected);
    }

    #[test]
    fn a_wildcard_address_is_not_a_valid_target() {
        for unspecified in ["0.0.0.0", "::", "[::]", "::ffff:0.0.0.0"] {
            assert_eq!(
                error_text(parse_host(unspecified)),
                format!(
                    "`{unspecified}` is a wildcard address, so a node would connect to itself; use a name or address \
                     that other hosts can reach"
                )
            );
        }

        assert!(
            error_text(parse_broker_url("stomp://0.0.0.0:61613"))
                .starts_with("`0.0.0.0` is a wildcard address")
        );
    }

    #[test]
    fn a_broker_has_a_stomp_url() {
        check_broker("stomp://mq", "mq:61613");
        check_broker("stomp://mq.example.net:1", "mq.example.net:1");
        check_broker("stomp://192.0.2.1:61613", "192.0.2.1:61613");
        check_broker("stomp://[2001:db8::1]", "[2001:db8::1]:61613");
        check_broker("stomp://[2001:db8::1]:7", "[2001:db8::1]:7");
    }

    #[test]
    fn another_scheme_is_an_error() {
        let message = "use stomp://HOST:PORT or stomp+tls://HOST:PORT with the broker's STOMP port";
        assert_eq!(error_text(parse_broker_url("amqp://mq")), format!("amqp:// is not supported; {message}"));
        assert_eq!(
            error_text(parse_broker_url("mq:61613")),
            "`mq:61613` has no scheme; use stomp://mq:61613"
        );
        assert_eq!(
            error_text(parse_broker_url("stomps://mq")),
            "stomps:// is not supported; use stomp+tls://mq"
        );
        assert_eq!(
            error_text(parse_graphite_address("http://g")),
            "http:// is not supported for Graphite; use HOST:PORT with the port of carbon's line receiver"
        );
    }

    #[test]
    fn a_login_in_a_url_is_an_error_that_does_not_repeat_it() {
        let message = "credentials in a URL would leak into logs and process lists; use `login` and `passcode_file` \
                    instead";
        for url in ["stomp://me:geheim@mq", "me:geheim@mq", "amqp://me:geheim@mq"] {
            assert_eq!(error_text(parse_broker_url(url)), message);
        }

        assert_agent_errors(
            "forward: { to: 'stomp://me:geheim@mq' }",
            &format!("line 4: agents.a.forward.to: {message}"),
        );
    }

    #[test]
    fn an_invalid_port_is_an_error() {
        for port in ["0", "65536", "x", "", "+1", "-1"] {
            let expected = format!("`{port}` is not a valid port; use a number from 1 to 65535");
            assert_eq!(error_text(parse_broker_url(&format!("stomp://mq:{port}"))), expected);
        }
    }

    #[test]
    fn text_after_the_port_is_an_error() {
        let expected = "`mq:1/vhost` must contain only a host and port; remove `/vhost`";
        assert_eq!(error_text(parse_broker_url("stomp://mq:1/vhost")), expected);
    }

    #[test]
    fn an_ipv6_address_needs_brackets() {
        assert_eq!(
            error_text(parse_broker_url("stomp://2001:db8::1")),
            "`2001:db8::1` is an IPv6 address without brackets; use the form [2001:db8::1]:61613, in quotes"
        );
        assert_eq!(
            error_text(parse_graphite_address("[2001:db8::1]2003")),
            "`[2001:db8::1]2003` is not a valid address; add a colon between the bracket and the port: \
             [2001:db8::1]:61613"
        );
    }

    #[test]
    fn a_host_is_a_name_or_an_address() {
        for good in ["a", "a-b.c_d.", "192.0.2.1", "x1.2y"] {
            assert_eq!(parse_host(good), Ok(good.to_owned()));
        }
        assert_eq!(parse_host("[2001:DB8::1]"), Ok("2001:db8::1".to_owned()));

        for bad in
            ["", "a..b", "a b", "é", "1.2.3", "1.2.3.400", "[mq]", "[::1", "a:1", "http://a", &"a".repeat(64)]
        {
            let expected = format!("`{bad}` is not a valid host; use only a DNS name or an IP address");
            assert_eq!(error_text(parse_host(bad)), expected);
        }
    }

    #[test]
    fn the_default_port_of_a_graphite_is_2003() {
        assert!(error_text(parse_graphite_address("mq:61613")).contains("the port of a broker"));
        assert_eq!(parse_graphite_address("g").unwrap().to_string(), "g:2003");
        assert_eq!(parse_graphite_address("graphite://[::1]:7").unwrap().to_string(), "[::1]:7");
    }

    fn check_listen(text: &str, expected: &str) {
        assert_eq!(
            error_text(parse_listen_address(text)),
            format!("`{text}` is not an IP address with a port; {expected}")
        );
    }

    #[test]
    fn a_listener_has_an_ip_address_and_a_port() {
        assert!(parse_listen_address("0.0.0.0:61613").is_ok() && parse_listen_address("[::]:61613").is_ok());
        check_listen("*:61613", "use 0.0.0.0:61613 for all interfaces");
        check_listen(":61613", "use 0.0.0.0:61613 for all interfaces");
        check_listen("61613", "use 127.0.0.1:61613 for this machine, or 0.0.0.0:61613 for all interfaces");
        check_listen("localhost:61613", "use 127.0.0.1:61613");
        for text in ["edge.example.net:61613", "0.0.0.0", "::1:61613", "0.0.0.0:70000"] {
            check_listen(text, "use an address such as 0.0.0.0:61613, or \"[::]:61613\" in quotes");
        }
    }

    #[test]
    fn a_listener_has_a_fixed_port() {
        let expected = "port 0 selects a different port on every start; use a number from 1 to 65535";
        assert_eq!(error_text(parse_listen_address("127.0.0.1:0")), expected);
    }
}
