//! Reads the brokers: STOMP servers that are not Packetboat agents.

use super::credentials::{Credentials, LOGIN, PASSCODE_FILE, absolute};
use super::fault_list::{Checked, FaultText, every};
use super::section::{Section, check_repeats};
use super::shape::{Key, Shape, TEXTS};
use super::value::Value;
use super::{addresses, tls};
use crate::model::{Broker, Endpoint, HttpUrl, Management, StompUpstream, TlsClient};
use crate::names::plain;
use crate::yaml::Node;

pub(crate) const KEYS: &[Key] = &[
    Key::required(
        "urls",
        Shape::List(&Shape::Text),
        "Where the broker speaks STOMP, in failover order: stomp://HOST:PORT or stomp+tls://HOST:PORT.",
    ),
    Key::new("vhost", Shape::Text, "The virtual host, by default `/`."),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PREFER_FIRST,
    Key::new("headers", Shape::Map(HEADER_KEYS), "Extra headers for the broker."),
    Key::new(
        "management",
        Shape::Map(MANAGEMENT_KEYS),
        "RabbitMQ's management API. With it, /mesh and `status -t` show queues, consumers and alarms.",
    ),
];
const MANAGEMENT_KEYS: &[Key] = &[
    Key::required(
        "urls",
        TEXTS,
        "Where the API listens, such as http://HOST:15672. The first that answers counts.",
    ),
    Key::required("login", Shape::Text, "A user with the tag `monitoring`."),
    Key::required("passcode_file", Shape::Text, "A file whose first line is the passcode of that user."),
    TLS,
];
const HEADER_KEYS: &[Key] = &[
    Key::new("send", Shape::Names(&Shape::Scalar), "Extra headers for each SEND."),
    Key::new("subscribe", Shape::Names(&Shape::Scalar), "Extra headers for each SUBSCRIBE."),
];
/// The `tls` of everything that has no listener.
pub(crate) const TLS: Key =
    Key::new("tls", Shape::Map(tls::CLIENT_KEYS), "The CA to trust, and the certificate to show.");
pub(crate) const PREFER_FIRST: Key = Key::new(
    "prefer_first",
    Shape::Flag,
    "Return to the first address as soon as it accepts connections again, by default false.",
);
const URLS_FIX: &str = "write a list such as [stomp://mq.example.net:61613]";
const MANAGEMENT_FIX: &str = "write an address such as http://mq.example.net:15672";

/// Default virtual host of a broker.
pub(crate) const VHOST: &str = "/";

/// Headers that Packetboat writes itself. The first of two equal headers wins. So a configured one could send
/// batches elsewhere, or turn off their persistence or their receipts.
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

pub(crate) fn read(name: &str, at: &Value<'_>) -> Checked<Broker> {
    let section = Section::open(at.clone(), KEYS)?;
    let endpoints = section.need("urls", URLS_FIX, urls);
    let vhost = section.read("vhost", Value::text);
    let credentials = Credentials::read(&section).and_then(|credentials| credentials.complete(&section));
    let headers = section.read("headers", headers);
    let tls = section.read("tls", tls::client);
    let prefer_first = section.read("prefer_first", Value::flag);
    let management = section.read("management", management);
    if let (Some(at), Ok((_, false))) = (section.get("tls"), &endpoints) {
        at.fault(
            "has no effect on stomp:// urls, which are not encrypted",
            "write stomp+tls:// in `urls`, or remove the key",
        );
    }

    let (endpoints, is_tls) = endpoints?;
    let (login, passcode_file) = credentials?;
    let (send_headers, subscribe_headers) = headers?.unwrap_or_default();
    let stomp = StompUpstream {
        endpoints,
        vhost: vhost?.unwrap_or(VHOST).to_owned(),
        login,
        passcode_file,
        send_headers,
        subscribe_headers,
        tls: tls?.or_else(|| is_tls.then(TlsClient::default)),
        prefer_first: prefer_first?.unwrap_or(false),
        ..StompUpstream::default()
    };
    Ok(Broker { name: name.to_owned(), stomp, management: management? })
}

fn management(at: &Value<'_>) -> Checked<Management> {
    let section = Section::open(at.clone(), MANAGEMENT_KEYS)?;
    let urls = section.need("urls", MANAGEMENT_FIX, |at| {
        every(at.one_or_more(MANAGEMENT_FIX)?.iter().map(|url| url.parse(management_url)))
    });
    let login = section.need("login", "name a user with the tag `monitoring`", Value::text);
    let passcode_file =
        section.need("passcode_file", "name the file with the passcode of `login`", |at| at.parse(absolute));
    let tls = section.read("tls", tls::client);
    let urls: Vec<HttpUrl> = urls?;
    if let Some(at) = section.get("tls").filter(|_| urls.iter().all(|url| !url.is_tls)) {
        return Err(at.fault("has no effect on http://", "write https:// in `urls`, or remove the key"));
    }
    Ok(Management {
        urls,
        login: login?.to_owned(),
        passcode_file: passcode_file?,
        tls: tls?.unwrap_or_default(),
    })
}

/// The address of the management pages. It has a path behind a proxy, or with `management.path_prefix`.
fn management_url(text: &str) -> Result<HttpUrl, FaultText> {
    let wrong =
        || FaultText::new(format!("`{}` is no address of a management API", plain(text)), MANAGEMENT_FIX);
    let (is_tls, rest) = match addresses::split_scheme(text)? {
        Some(("http", rest)) if !rest.contains('?') => (false, rest),
        Some(("https", rest)) if !rest.contains('?') => (true, rest),
        _ => return Err(wrong()),
    };
    // People copy the address from a browser, or from the manual of the API.
    let url = addresses::http_url(is_tls, rest.split('#').next().unwrap_or(rest), "")?;
    let path = url.path.trim_end_matches('/');
    Ok(HttpUrl { path: path.strip_suffix("/api").unwrap_or(path).to_owned(), ..url })
}

/// The endpoints, and whether they are reached over TLS.
fn urls(at: &Value<'_>) -> Checked<(Vec<Endpoint>, bool)> {
    let urls = every(at.items(URLS_FIX)?.iter().map(|url| url.parse(addresses::broker_url)))?;
    let (endpoints, over_tls): (Vec<_>, Vec<_>) = urls.into_iter().unzip();
    let is_tls = over_tls.contains(&true);
    if is_tls && over_tls.contains(&false) {
        return Err(at.fault(
            "mixes stomp:// and stomp+tls://, and a failover would go on in clear",
            "write all of them with stomp+tls://",
        ));
    }
    Ok((endpoints, is_tls))
}

type Headers = Vec<(String, String)>;

fn headers(at: &Value<'_>) -> Checked<(Headers, Headers)> {
    let section = Section::open(at.clone(), HEADER_KEYS)?;
    let send = section.read("send", header_map);
    let subscribe = section.read("subscribe", header_map);
    Ok((send?.unwrap_or_default(), subscribe?.unwrap_or_default()))
}

fn header_map(at: &Value<'_>) -> Checked<Headers> {
    let entries = at.entries("write a map such as { x-queue-type: quorum }")?;
    check_repeats(&entries);
    every(entries.iter().map(|(key, value)| header(key, value)))
}

fn header(key: &str, at: &Value<'_>) -> Checked<(String, String)> {
    let fits = |byte: u8| byte.is_ascii_graphic() && byte != b':' && byte != b'\\';
    if key.is_empty() || !key.bytes().all(fits) {
        return Err(at.fault(
            format!("`{}` is not a header name", plain(key)),
            "use visible ASCII characters other than `:` and `\\`",
        ));
    }
    if OURS.contains(&key) || key.starts_with("packetboat-") {
        return Err(at.fault(format!("packetboat writes the header `{key}` itself"), "remove it"));
    }
    let value = match at.node() {
        Node::Number(number) => number.clone(),
        Node::Flag(flag) => flag.to_string(),
        _ => at.text()?.to_owned(),
    };
    Ok((key.to_owned(), value))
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
        let fix = "write a list such as [stomp://mq.example.net:61613]";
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
            "line 3: brokers.eu.management.urls: `mq:15672` is no address of a management API; write an address such as \
             http://mq.example.net:15672",
        );
        check_broker(
            "urls: [stomp://mq], management: { urls: 'http://mq', login: l }",
            "line 3: brokers.eu.management.passcode_file: is missing; name the file with the passcode of `login`",
        );
        check_broker(
            "urls: [stomp://mq], management: { urls: 'http://mq', login: l, passcode_file: /p, tls: { ca: /ca } }",
            "line 3: brokers.eu.management.tls: has no effect on http://; write https:// in `urls`, or remove the key",
        );
    }

    #[test]
    fn each_url_is_checked() {
        check_broker(
            "urls: [mq1, stomp://ok, 'stomp://mq2:0']",
            "line 3: brokers.eu.urls[0]: `mq1` has no scheme; write stomp://mq1\n\
             line 3: brokers.eu.urls[2]: `0` is not a port; write a number from 1 to 65535",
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
            "line 3: brokers.eu.headers.send.persistent: packetboat writes the header `persistent` itself; remove it\n\
             line 3: brokers.eu.headers.send.packetboat-seq: packetboat writes the header `packetboat-seq` itself; \
             remove it\n\
             line 3: brokers.eu.headers.subscribe.ack: packetboat writes the header `ack` itself; remove it",
        );
    }

    #[test]
    fn invalid_header_names_and_values_are_faults() {
        check_broker(
            r#"urls: [stomp://mq], headers: { send: { "a:b": c, d: "e\nf", g: [h] } }"#,
            "line 3: brokers.eu.headers.send.a:b: `a:b` is not a header name; use visible ASCII characters other than \
             `:` and `\\`\n\
             line 3: brokers.eu.headers.send.d: `e\\u{a}f` holds a control character; write it as one line of plain \
             text\n\
             line 3: brokers.eu.headers.send.g: is a list, and a text is wanted; write one text",
        );
    }

    #[test]
    fn a_repeated_header_is_a_fault() {
        check_broker(
            "urls: [stomp://mq], headers: { send: { a: 1, a: 2 } }",
            "line 3: brokers.eu.headers.send.a: is given twice, before this on line 3; keep one of the two",
        );
    }
}
