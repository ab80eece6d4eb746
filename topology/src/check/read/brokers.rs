//! Parses brokers: STOMP servers other than Packetboat agents.

use super::connections::{CredentialSettings, LOGIN, PASSCODE_FILE, PREFER_FIRST, TLS};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST, keys};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error,
};
use super::{addresses, tls};
use crate::model::{
    Broker, BrokerAckMode, HttpUrl, RabbitMqApiSettings, StompUpstream, TlsClientSettings, USER_ID_HEADER,
};
use crate::yaml::YamlNode;

keys! { Broker:
    ConfigKeySpec::required(
        "urls",
        ConfigValueType::List(&ConfigValueType::Text),
        "The broker's STOMP URLs, in failover order: stomp://HOST:PORT or stomp+tls://HOST:PORT.",
    ),
    ConfigKeySpec::new("vhost", ConfigValueType::Text, "The virtual host. Default: `/`.") => stomp.vhost = ConfigValue::read_str,
    LOGIN,
    PASSCODE_FILE,
    TLS => stomp.tls = tls::read_client_tls,
    PREFER_FIRST => stomp.prefer_first = ConfigValue::read_bool,
    ConfigKeySpec::new(
        "acks",
        ConfigValueType::Choice(&ACK_MODES),
        "What counts as delivery: the broker's receipt, or a consumer's reply. Default: the reply, once a link uses the private queue.",
    ) => acks = |value| value.read_choice(&ACK_MODES),
    ConfigKeySpec::new(
        "verify_senders",
        ConfigValueType::Flag,
        "Accept an agent's messages only from its own login, and enforce its `prefixes`. Requires RabbitMQ and `acks: end-to-end`.",
    ) => verifies_senders = ConfigValue::read_bool,
    ConfigKeySpec::new(
        "external",
        ConfigValueType::Flag,
        "Somebody else runs this broker. It gets no bundle and no generated credentials, and its queues get no empty messages.",
    ) => stomp.is_external = ConfigValue::read_bool,
    ConfigKeySpec::new("headers", ConfigValueType::Map(HEADER_KEYS), "Extra headers for the broker."),
    ConfigKeySpec::new(
        "management",
        ConfigValueType::Map(MANAGEMENT_KEYS),
        "RabbitMQ's management API. With it, /mesh and `status -t` show queues, consumers and alarms.",
    ) => management = read_management_api,
}

const ACK_MODES: [(&str, BrokerAckMode); 2] =
    [("broker", BrokerAckMode::Broker), ("end-to-end", BrokerAckMode::EndToEnd)];

const MANAGEMENT_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "urls",
        TEXT_OR_LIST,
        "The API URLs, such as http://HOST:15672. The first one that responds is used.",
    ),
    ConfigKeySpec::required("login", ConfigValueType::Text, "A user with the tag `monitoring`."),
    ConfigKeySpec::required(
        "passcode_file",
        ConfigValueType::Text,
        "A file whose first line is that user's passcode.",
    ),
    TLS,
];

const HEADER_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new(
        "send",
        ConfigValueType::NameMap(&ConfigValueType::Scalar),
        "Extra headers for each SEND.",
    ),
    ConfigKeySpec::new(
        "subscribe",
        ConfigValueType::NameMap(&ConfigValueType::Scalar),
        "Extra headers for each SUBSCRIBE.",
    ),
];

const URLS_FIX: &str = "use a list such as [stomp://mq.example.net:61613]";
const MANAGEMENT_FIX: &str = "use a URL such as http://mq.example.net:15672";

/// Default virtual host of a broker.
pub(crate) const DEFAULT_VHOST: &str = "/";

/// Headers reserved by Packetboat. In STOMP the first occurrence of a header wins, so a configured value could redirect
/// batches or disable persistence or receipts.
const RESERVED_HEADERS: [&str; 14] = [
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

pub(crate) fn read_broker(name: &str, value: &ConfigValue<'_>) -> ConfigCheckResult<Broker> {
    let section = ConfigSection::parse(value, KEYS)?;

    let mut stomp = StompUpstream { vhost: DEFAULT_VHOST.to_owned(), ..StompUpstream::default() };
    let urls = section.read_required("urls", URLS_FIX, |value| read_broker_urls(value, &mut stomp));
    let credentials = read_credentials(&section, &mut stomp);
    let headers = read_stomp_headers(&section, &mut stomp);
    let is_plain = urls.is_ok() && stomp.tls.is_none();

    let mut broker = Broker {
        name: name.to_owned(),
        stomp,
        management: None,
        acks: None,
        verifies_senders: false,
    };
    let other_keys = read_independent_keys(&mut broker, &section);
    if is_plain && section.has_key("tls") {
        let fix = "use stomp+tls:// in `urls`, or remove the key";
        section.report_key_error("tls", "has no effect on stomp:// URLs, which are not encrypted", fix);
    }
    if broker.verifies_senders && other_keys.is_ok() {
        check_sender_verification(&broker, &section);
    }

    // Fail only now, so that the errors of all keys are reported.
    urls?;
    credentials?;
    headers?;
    other_keys?;
    Ok(broker)
}

fn check_sender_verification(broker: &Broker, section: &ConfigSection<'_>) {
    if broker.acks != Some(BrokerAckMode::EndToEnd) {
        let message = "needs end-to-end acknowledgements, so that agents keep what a consumer rejects";
        section.report_key_error("verify_senders", message, "add `acks: end-to-end`");
    }
    if broker
        .stomp
        .send_headers
        .iter()
        .any(|(name, _)| name == USER_ID_HEADER)
    {
        let message = format!("sets the header `{USER_ID_HEADER}` itself");
        section.report_key_error("verify_senders", message, "remove that header from `headers.send`");
    }
}

fn read_credentials(broker: &ConfigSection<'_>, stomp: &mut StompUpstream) -> ConfigCheckResult<()> {
    CredentialSettings::read(broker)?.apply_to_upstream(stomp, broker)
}

fn read_management_api(value: &ConfigValue<'_>) -> ConfigCheckResult<RabbitMqApiSettings> {
    let section = ConfigSection::parse(value, MANAGEMENT_KEYS)?;
    let urls = section.read_required("urls", MANAGEMENT_FIX, |value| {
        value.read_each(MANAGEMENT_FIX, |item| item.parse(parse_management_url))
    });
    let login =
        section.read_required("login", "specify a user with the `monitoring` tag", ConfigValue::read_string);
    let passcode_file = section.read_required(
        "passcode_file",
        "specify the passcode file for `login`",
        ConfigValue::read_absolute_path,
    );
    let tls = section.read("tls", tls::read_client_tls);

    let urls = urls?;
    if let Some(value) = section.get("tls")
        && urls.iter().all(|url| !url.is_tls)
    {
        return Err(
            value.report_error("has no effect on http://", "use https:// in `urls`, or remove the key")
        );
    }

    Ok(RabbitMqApiSettings {
        urls,
        login: login?,
        passcode_file: passcode_file?,
        tls: tls?.unwrap_or_default(),
    })
}

/// Parses a management URL. It includes a path if RabbitMQ is behind a reverse proxy or sets `management.path_prefix`.
fn parse_management_url(text: &str) -> ConfigParseResult<HttpUrl> {
    let (is_tls, rest) = match addresses::split_scheme(text)? {
        Some((scheme @ ("http" | "https"), rest)) if !rest.contains('?') => (scheme == "https", rest),
        _ => return invalid_text_error(text, "is not a valid management API URL", MANAGEMENT_FIX),
    };

    // Accept URLs copied from a browser or from the API documentation.
    let without_fragment = rest.split('#').next().unwrap_or(rest);
    let url = addresses::parse_http_url(is_tls, without_fragment, "")?;
    let path = url.path.trim_end_matches('/');
    Ok(HttpUrl {
        path: path.strip_suffix("/api").unwrap_or(path).to_owned(),
        ..url
    })
}

/// Reads the endpoints, and whether they are reached over TLS.
fn read_broker_urls(value: &ConfigValue<'_>, stomp: &mut StompUpstream) -> ConfigCheckResult<()> {
    let items = value.read_non_empty_list(URLS_FIX)?;
    let urls = collect_all_results(items.iter().map(|url| url.parse(addresses::parse_broker_url)))?;

    let has_tls = urls.iter().any(|url| url.is_tls);
    let has_plaintext = urls.iter().any(|url| !url.is_tls);
    if has_tls && has_plaintext {
        let message = "mixes stomp:// and stomp+tls://, so a failover could disable encryption";
        return Err(value.report_error(message, "use stomp+tls:// for all URLs"));
    }

    stomp.endpoints = urls.into_iter().map(|url| url.endpoint).collect();
    stomp.tls = has_tls.then(TlsClientSettings::default);
    Ok(())
}

fn read_stomp_headers(broker: &ConfigSection<'_>, stomp: &mut StompUpstream) -> ConfigCheckResult<()> {
    let section = broker.subsection("headers", HEADER_KEYS)?;
    let send = section.read("send", read_stomp_header_map);
    let subscribe = section.read("subscribe", read_stomp_header_map);

    stomp.send_headers = send?.unwrap_or_default();
    stomp.subscribe_headers = subscribe?.unwrap_or_default();
    Ok(())
}

fn read_stomp_header_map(map: &ConfigValue<'_>) -> ConfigCheckResult<Vec<(String, String)>> {
    let entries = map.read_map("use a map such as { x-queue-type: quorum }")?;
    collect_all_results(entries.iter().map(|(key, value)| read_stomp_header(key, value)))
}

fn read_stomp_header(key: &str, value: &ConfigValue<'_>) -> ConfigCheckResult<(String, String)> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b':' && byte != b'\\';
    if key.is_empty() || !key.bytes().all(is_allowed) {
        return Err(value.report_invalid_text(
            key,
            "is not a valid header name",
            "use visible ASCII characters other than `:` and `\\`",
        ));
    }

    if RESERVED_HEADERS.contains(&key) || key.starts_with("packetboat-") {
        return Err(value.report_error(format!("Packetboat sets the header `{key}` itself"), "remove it"));
    }

    let text = match value.node() {
        YamlNode::Number(number) => number.clone(),
        YamlNode::Bool(flag) => flag.to_string(),
        _ => value.read_string()?,
    };
    Ok((key.to_owned(), text))
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    fn broker_yaml(settings: &str) -> String {
        format!("mesh: m\nbrokers:\n  eu: {{ {settings} }}\nagents: {{ a: {{}} }}")
    }

    fn check_broker(settings: &str, expected: &str) {
        assert_errors(&broker_yaml(settings), expected);
    }

    #[test]
    fn a_broker_has_urls() {
        let fix = "use a list such as [stomp://mq.example.net:61613]";
        check_broker("vhost: /", &format!("line 3: brokers.eu.urls: is missing; {fix}"));
    }

    #[test]
    fn the_management_api_has_addresses_and_a_login() {
        let urls = "urls: ['http://a:15672/#/queues', 'https://b/rabbit/api/']";
        let text = broker_yaml(&format!(
            "urls: [stomp://mq], management: {{ {urls}, login: l, passcode_file: /p }}"
        ));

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
    fn verifying_senders_needs_acknowledgements_and_logins() {
        check_broker(
            "urls: [stomp://mq], verify_senders: true",
            "line 3: brokers.eu.verify_senders: needs end-to-end acknowledgements, so that agents keep what a consumer \
             rejects; add `acks: end-to-end`",
        );

        let text = broker_yaml("urls: [stomp://mq], verify_senders: true, acks: end-to-end");
        assert_errors(
            &text.replace("a: {}", "a: { forward: eu }"),
            "line 4: agents.a.forward: `eu` has `verify_senders`, but this link has no login; add a `login` and a \
             `passcode_file`",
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
        let text = broker_yaml(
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
    fn a_reserved_header_is_an_error() {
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
