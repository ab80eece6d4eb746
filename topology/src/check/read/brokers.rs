//! Parses brokers: STOMP servers other than Packetboat agents.

use super::dials::{Credentials, LOGIN, PASSCODE_FILE, PREFER_FIRST, TLS};
use super::section::{Key, Section, Shape, TEXTS, keys};
use super::value::{Checked, Parsed, Value, every, wrong};
use super::{addresses, tls};
use crate::model::{Acks, Broker, HttpUrl, Management, StompUpstream, TlsClient};
use crate::yaml::Node;

keys! { Broker:
    Key::required(
        "urls",
        Shape::List(&Shape::Text),
        "The broker's STOMP URLs, in failover order: stomp://HOST:PORT or stomp+tls://HOST:PORT.",
    ),
    Key::new("vhost", Shape::Text, "The virtual host. Default: `/`.") => stomp.vhost = Value::text,
    LOGIN,
    PASSCODE_FILE,
    TLS => stomp.tls = tls::client,
    PREFER_FIRST => stomp.prefer_first = Value::flag,
    Key::new(
        "acks",
        Shape::Choice(&ACKS),
        "With `end-to-end`, agents keep metrics until a consumer has acknowledged them, and resend what the broker loses. Default: `broker`.",
    ) => acks = |value| value.choice(&ACKS),
    Key::new("headers", Shape::Map(HEADER_KEYS), "Extra headers for the broker."),
    Key::new(
        "management",
        Shape::Map(MANAGEMENT_KEYS),
        "RabbitMQ's management API. With it, /mesh and `status -t` show queues, consumers and alarms.",
    ) => management = management,
}

const ACKS: [(&str, Acks); 2] = [("broker", Acks::Broker), ("end-to-end", Acks::EndToEnd)];

const MANAGEMENT_KEYS: &[Key] = &[
    Key::required(
        "urls",
        TEXTS,
        "The API URLs, such as http://HOST:15672. The first one that responds is used.",
    ),
    Key::required("login", Shape::Text, "A user with the tag `monitoring`."),
    Key::required("passcode_file", Shape::Text, "A file whose first line is that user's passcode."),
    TLS,
];

const HEADER_KEYS: &[Key] = &[
    Key::new("send", Shape::Names(&Shape::Scalar), "Extra headers for each SEND."),
    Key::new("subscribe", Shape::Names(&Shape::Scalar), "Extra headers for each SUBSCRIBE."),
];

const URLS_FIX: &str = "use a list such as [stomp://mq.example.net:61613]";
const MANAGEMENT_FIX: &str = "use a URL such as http://mq.example.net:15672";

/// Default virtual host of a broker.
pub(crate) const VHOST: &str = "/";

/// Headers reserved by Packetboat. In STOMP the first occurrence of a header wins, so a configured value could redirect
/// batches or disable persistence or receipts.
const OURS: [&str; 14] = [
    "ack",
    "activemq.prefetchSize",
    "content-encoding",
    "content-length",
    "content-type",
    "destination",
    "heart-beat",
    "id",
    "login",
    "passcode",
    "persistent",
    "prefetch-count",
    "receipt",
    "transaction",
];

pub(crate) fn read(name: &str, value: &Value<'_>) -> Checked<Broker> {
    let section = Section::open(value, KEYS)?;

    let mut stomp = StompUpstream { vhost: VHOST.to_owned(), ..StompUpstream::default() };
    let urls = section.need("urls", URLS_FIX, |value| urls(value, &mut stomp));
    let credentials = read_credentials(&section, &mut stomp);
    let headers = headers(&section, &mut stomp);
    let is_plain = urls.is_ok() && stomp.tls.is_none();

    let mut broker = Broker { name: name.to_owned(), stomp, management: None, acks: None };
    let other_keys = read_independent_keys(&mut broker, &section);
    if is_plain && section.has("tls") {
        let fix = "use stomp+tls:// in `urls`, or remove the key";
        section.fault("tls", "has no effect on stomp:// URLs, which are not encrypted", fix);
    }

    // Fail only now, so that the errors of all keys are reported.
    urls?;
    credentials?;
    headers?;
    other_keys?;
    Ok(broker)
}

fn read_credentials(broker: &Section<'_>, stomp: &mut StompUpstream) -> Checked<()> {
    Credentials::read(broker)?.override_in(stomp, broker)
}

fn management(value: &Value<'_>) -> Checked<Management> {
    let section = Section::open(value, MANAGEMENT_KEYS)?;
    let urls = section
        .need("urls", MANAGEMENT_FIX, |value| value.each(MANAGEMENT_FIX, |item| item.parse(management_url)));
    let login = section.need("login", "specify a user with the `monitoring` tag", Value::string);
    let passcode_file = section.need("passcode_file", "specify the passcode file for `login`", Value::file);
    let tls = section.read("tls", tls::client);

    let urls = urls?;
    if let Some(value) = section.get("tls")
        && urls.iter().all(|url| !url.is_tls)
    {
        return Err(value.fault("has no effect on http://", "use https:// in `urls`, or remove the key"));
    }

    Ok(Management { urls, login: login?, passcode_file: passcode_file?, tls: tls?.unwrap_or_default() })
}

/// Parses a management URL. It includes a path if RabbitMQ is behind a reverse proxy or sets `management.path_prefix`.
fn management_url(text: &str) -> Parsed<HttpUrl> {
    let (is_tls, rest) = match addresses::split_scheme(text)? {
        Some((scheme @ ("http" | "https"), rest)) if !rest.contains('?') => (scheme == "https", rest),
        _ => return wrong(text, "is not a valid management API URL", MANAGEMENT_FIX),
    };

    // Accept URLs copied from a browser or from the API documentation.
    let without_fragment = rest.split('#').next().unwrap_or(rest);
    let url = addresses::http_url(is_tls, without_fragment, "")?;
    let path = url.path.trim_end_matches('/');
    Ok(HttpUrl { path: path.strip_suffix("/api").unwrap_or(path).to_owned(), ..url })
}

/// Reads the endpoints, and whether they are reached over TLS.
fn urls(value: &Value<'_>, stomp: &mut StompUpstream) -> Checked<()> {
    let items = value.items(URLS_FIX)?;
    let urls = every(items.iter().map(|url| url.parse(addresses::broker_url)))?;

    let has_tls = urls.iter().any(|(_, is_tls)| *is_tls);
    let has_plaintext = urls.iter().any(|(_, is_tls)| !is_tls);
    if has_tls && has_plaintext {
        let message = "mixes stomp:// and stomp+tls://, so a failover could disable encryption";
        return Err(value.fault(message, "use stomp+tls:// for all URLs"));
    }

    stomp.endpoints = urls.into_iter().map(|(endpoint, _)| endpoint).collect();
    stomp.tls = has_tls.then(TlsClient::default);
    Ok(())
}

fn headers(broker: &Section<'_>, stomp: &mut StompUpstream) -> Checked<()> {
    let section = broker.inner("headers", HEADER_KEYS)?;
    let send = section.read("send", read_header_map);
    let subscribe = section.read("subscribe", read_header_map);

    stomp.send_headers = send?.unwrap_or_default();
    stomp.subscribe_headers = subscribe?.unwrap_or_default();
    Ok(())
}

fn read_header_map(map: &Value<'_>) -> Checked<Vec<(String, String)>> {
    let entries = map.map("use a map such as { x-queue-type: quorum }")?;
    every(entries.iter().map(|(key, value)| header(key, value)))
}

fn header(key: &str, value: &Value<'_>) -> Checked<(String, String)> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b':' && byte != b'\\';
    if key.is_empty() || !key.bytes().all(is_allowed) {
        return Err(value.wrong(
            key,
            "is not a valid header name",
            "use visible ASCII characters other than `:` and `\\`",
        ));
    }

    if OURS.contains(&key) || key.starts_with("packetboat-") {
        return Err(value.fault(format!("Packetboat sets the header `{key}` itself"), "remove it"));
    }

    let text = match value.node() {
        Node::Number(number) => number.clone(),
        Node::Flag(flag) => flag.to_string(),
        _ => value.string()?,
    };
    Ok((key.to_owned(), text))
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    fn text(settings: &str) -> String {
        format!("mesh: m\nbrokers:\n  eu: {{ {settings} }}\nagents: {{ a: {{}} }}")
    }

    fn check_broker(settings: &str, expected: &str) {
        check(&text(settings), expected);
    }

    #[test]
    fn a_broker_has_urls() {
        let fix = "use a list such as [stomp://mq.example.net:61613]";
        check_broker("vhost: /", &format!("line 3: brokers.eu.urls: is missing; {fix}"));
    }

    #[test]
    fn the_management_api_has_addresses_and_a_login() {
        let urls = "urls: ['http://a:15672/#/queues', 'https://b/rabbit/api/']";
        let text =
            text(&format!("urls: [stomp://mq], management: {{ {urls}, login: l, passcode_file: /p }}"));

        let management = Topology::parse(&text).unwrap().brokers.remove(0).management.unwrap();
        let urls: Vec<_> = management.urls.iter().map(ToString::to_string).collect();
        assert_eq!(urls, ["http://a:15672", "https://b:443/rabbit"]);

        check_broker(
            "urls: [stomp://mq], management: { urls: 'mq:15672', login: l, passcode_file: /p }",
            "line 3: brokers.eu.management.urls: `mq:15672` is not a valid management API URL; use a URL such as \
             http://mq.example.net:15672",
        );
        check_broker(
            "urls: [stomp://mq], management: { urls: 'http://mq', login: l }",
            "line 3: brokers.eu.management.passcode_file: is missing; specify the passcode file for `login`",
        );
        check_broker(
            "urls: [stomp://mq], management: { urls: 'http://mq', login: l, passcode_file: /p, tls: { ca: /ca } }",
            "line 3: brokers.eu.management.tls: has no effect on http://; use https:// in `urls`, or remove the key",
        );
    }

    #[test]
    fn each_url_is_checked() {
        check_broker(
            "urls: [mq1, stomp://ok, 'stomp://mq2:0']",
            "line 3: brokers.eu.urls[0]: `mq1` has no scheme; use stomp://mq1\n\
             line 3: brokers.eu.urls[2]: `0` is not a valid port; use a number from 1 to 65535",
        );
    }

    #[test]
    fn headers_keep_their_exact_text() {
        let text = text(
            "urls: [stomp://mq], vhost: m, headers: { send: { x-queue-type: quorum, priority: 7, x: true } }",
        );
        let mesh = Topology::parse(&text).unwrap();

        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let stomp = &mesh.brokers[0].stomp;
        assert_eq!(
            stomp.send_headers,
            [pair("x-queue-type", "quorum"), pair("priority", "7"), pair("x", "true")]
        );
        assert_eq!((&*stomp.vhost, stomp.subscribe_headers.len()), ("m", 0));
    }

    #[test]
    fn a_header_does_not_replace_ours() {
        check_broker(
            "urls: [stomp://mq], headers: { send: { persistent: false, packetboat-seq: 1 }, subscribe: { ack: auto } }",
            "line 3: brokers.eu.headers.send.persistent: Packetboat sets the header `persistent` itself; remove it\n\
             line 3: brokers.eu.headers.send.packetboat-seq: Packetboat sets the header `packetboat-seq` itself; \
             remove it\n\
             line 3: brokers.eu.headers.subscribe.ack: Packetboat sets the header `ack` itself; remove it",
        );
    }

    #[test]
    fn invalid_header_names_and_values_are_errors() {
        check_broker(
            r#"urls: [stomp://mq], headers: { send: { "a:b": c, d: "e\nf", g: [h] } }"#,
            "line 3: brokers.eu.headers.send.a:b: `a:b` is not a valid header name; use visible ASCII characters \
             other than `:` and `\\`\n\
             line 3: brokers.eu.headers.send.d: `e\\u{a}f` contains a control character; use a single line of plain \
             text\n\
             line 3: brokers.eu.headers.send.g: is a list, but must be a string; use a single string",
        );
    }

    #[test]
    fn a_repeated_header_is_an_error() {
        check_broker(
            "urls: [stomp://mq], headers: { send: { a: 1, a: 2 } }",
            "line 3: brokers.eu.headers.send.a: is already defined on line 3; remove the duplicate",
        );
    }
}
