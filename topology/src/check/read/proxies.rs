//! Parses the proxy settings of a link, a `collect` entry or a consumer.

use super::addresses;
use super::connections::{CredentialSettings, PASSCODE_FILE, report_missing_companion_key};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{ConfigCheckResult, ConfigParseResult, ConfigValue, invalid_text_error, parse_error};
use crate::model::{Endpoint, Proxy, ProxyKind, ProxyLogin, is_loopback};

pub(crate) const PROXY: ConfigKeySpec = ConfigKeySpec::new(
    "proxy",
    ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::Map(KEYS)]),
    "The proxy to connect through: http://HOST:PORT, socks5://HOST:PORT, or a map with a `url` and a login.",
);

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "url",
        ConfigValueType::Text,
        "The proxy URL: http://HOST:PORT or socks5://HOST:PORT.",
    ),
    ConfigKeySpec::new("login", ConfigValueType::Text, "The proxy login."),
    PASSCODE_FILE,
];

const URL_FIX: &str = "use http://HOST:PORT or socks5://HOST:PORT";

/// SOCKS5 sends the length of the login in one byte.
const MAX_SOCKS5_LOGIN_BYTES: usize = 255;

/// Stands for a missing port. A URL cannot specify port 0.
const NO_PORT: u16 = 0;

/// Reads the `proxy` of `section`, through which the node connects to `remotes`.
pub(crate) fn read_proxy(
    section: &ConfigSection<'_>,
    remotes: &[Endpoint],
) -> ConfigCheckResult<Option<Proxy>> {
    let Some(value) = section.get("proxy") else {
        return Ok(None);
    };
    let proxy = read_proxy_settings(value)?;

    for remote in remotes {
        if is_loopback(&remote.host) && !is_loopback(&proxy.endpoint.host) {
            let message =
                format!("would connect to {remote} on the proxy's host instead of this node's host");
            let fix = "use a next-hop address that the proxy can reach, or remove the key";
            return Err(value.report_error(message, fix));
        }
    }

    Ok(Some(proxy))
}

/// Rejects a proxy in front of Graphite, because it would make both `confirm` modes unreliable. squid and tinyproxy
/// respond to a half-close themselves, and dante turns a reset into a FIN. The proxy's kernel also acknowledges bytes
/// that Graphite never receives.
pub(crate) fn reject_graphite_proxy(section: &ConfigSection<'_>) {
    if let Some(value) = section.get("proxy") {
        value.report_error(
            "would confirm metrics that Graphite has not read",
            "run an agent next to Graphite, and forward to that agent through the proxy",
        );
    }
}

fn read_proxy_settings(value: &ConfigValue<'_>) -> ConfigCheckResult<Proxy> {
    let section = ConfigSection::parse_with_shorthand(value, KEYS)?;
    let proxy = section.read_required("url", URL_FIX, |value| value.parse(parse_proxy_url));
    let CredentialSettings { login, passcode_file } = CredentialSettings::read(&section)?;

    let Some(login) = login else {
        if passcode_file.is_some() {
            return Err(report_missing_companion_key(&section, "passcode_file", "login"));
        }
        return proxy;
    };

    let proxy = proxy?;
    let Some(passcode_file) = passcode_file else {
        return Err(report_missing_companion_key(&section, "login", "passcode_file"));
    };

    match proxy.kind {
        ProxyKind::Http if login.contains(':') => {
            let message = "contains a colon, which HTTP Basic authentication does not allow";
            Err(section.report_key_error("login", message, "specify only the user name"))
        }
        ProxyKind::Socks5 if login.len() > MAX_SOCKS5_LOGIN_BYTES => Err(section.report_key_error(
            "login",
            "exceeds the SOCKS5 limit of 255 bytes",
            "use a shorter login",
        )),
        _ => Ok(Proxy { login: Some(ProxyLogin { login, passcode_file }), ..proxy }),
    }
}

fn parse_proxy_url(text: &str) -> ConfigParseResult<Proxy> {
    // Check this first: a passcode in a URL may contain any character, and other errors would quote it.
    if text.contains('@') {
        return parse_error(
            "credentials in a URL would leak into logs and process lists",
            "use a map with `url`, `login` and `passcode_file`",
        );
    }

    let (kind, rest) = match text.split_once("://") {
        Some(("http", rest)) => (ProxyKind::Http, rest),
        // socks5h is curl's scheme for DNS resolution by the proxy, which Packetboat always uses.
        Some(("socks5" | "socks5h", rest)) => (ProxyKind::Socks5, rest),
        Some(("https", _)) => {
            let fix = "use http://HOST:PORT; the link's TLS is tunnelled through the proxy";
            return parse_error("TLS to the proxy itself is not supported", fix);
        }
        _ => return invalid_text_error(text, "is not a valid proxy URL", URL_FIX),
    };

    // Require a port, because tools disagree on the default.
    let address = rest.strip_suffix('/').unwrap_or(rest);
    let endpoint = addresses::parse_endpoint(address, NO_PORT)?;
    if endpoint.port == NO_PORT {
        return invalid_text_error(
            text,
            "has no port",
            "add one (usually 3128 for squid, 8888 for tinyproxy, 1080 for SOCKS5)",
        );
    }

    Ok(Proxy { kind, endpoint, login: None })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::Proxy;
    use crate::tests::{assert_agent_errors, parse_agent};

    fn proxies(settings: &str) -> Vec<Option<String>> {
        parse_agent(settings)
            .outbound_connections()
            .iter()
            .map(|connection| connection.server.proxy().map(Proxy::to_string))
            .collect()
    }

    #[test]
    fn each_link_and_collect_has_its_own_proxy() {
        let urls = proxies(
            "forward: [{ to: eu, proxy: 'http://p:3128/' }, { to: eu, name: straight }, \
             { name: db, to: 'prometheus+https://db', proxy: { url: 'socks5h://[::1]:1080' } }]",
        );
        assert_eq!(urls, [Some("http://p:3128".into()), None, Some("socks5://[::1]:1080".into())]);

        let collect =
            "collect: { from: eu, proxy: { url: 'socks5://p:1', login: 'a:b', passcode_file: /p } }";
        let login = parse_agent(collect)
            .collect
            .remove(0)
            .upstream
            .proxy
            .unwrap()
            .login
            .unwrap();
        assert_eq!((&*login.login, login.passcode_file), ("a:b", "/p".into()));
    }

    #[test]
    fn a_consumer_has_one_proxy_for_its_source_and_one_for_its_database() {
        let text = "mesh: m\nbrokers: { eu: { urls: [stomp://mq] } }\nconsumers:
  c: { from: eu, proxy: 'http://in:1', to: { url: 'prometheus+https://db', proxy: 'http://out:1' } }
  g: { from: eu, queue: /queue/g, proxy: 'http://in:1', graphite: g }";
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));

        let connections: Vec<_> = mesh
            .consumers
            .iter()
            .flat_map(|consumer| consumer.outbound_connections())
            .collect();
        let hosts: Vec<_> = connections
            .iter()
            .map(|connection| Some(&*connection.server.proxy()?.endpoint.host))
            .collect();
        assert_eq!(hosts, [Some("in"), Some("out"), Some("in"), None]);
    }

    #[test]
    fn a_link_to_graphite_cannot_use_a_proxy() {
        for target in
            ["to: 'graphite://g'", "to: 'graphite://g', confirm: kernel", "graphite: { ring: [a:1, b:1] }"]
        {
            assert_agent_errors(
                &format!("forward: {{ name: g, {target}, proxy: 'socks5://p:1080' }}"),
                "line 4: agents.a.forward.proxy: would confirm metrics that Graphite has not read; run an agent next \
                 to Graphite, and forward to that agent through the proxy",
            );
        }
    }

    #[test]
    fn an_invalid_proxy_gets_its_remedy() {
        let long_login = format!("{{ url: 'socks5://p:1', login: {}, passcode_file: /p }}", "x".repeat(256));
        for (proxy, expected) in [
            ("'p:3128'", ": `p:3128` is not a valid proxy URL; use http://HOST:PORT or socks5://HOST:PORT"),
            (
                "'http://p'",
                ": `http://p` has no port; add one (usually 3128 for squid, 8888 for tinyproxy, 1080 for SOCKS5)",
            ),
            (
                "'https://p:1'",
                ": TLS to the proxy itself is not supported; use http://HOST:PORT; the link's TLS is tunnelled \
                 through the proxy",
            ),
            (
                "'http://me:ge/he?im@p:1'",
                ": credentials in a URL would leak into logs and process lists; use a map with `url`, `login` and \
                 `passcode_file`",
            ),
            (
                "{ url: 'http://p:1', login: l }",
                ".login: is set without a `passcode_file`; add the `passcode_file`",
            ),
            (
                "{ url: 'http://p:1', passcode_file: /p }",
                ".passcode_file: is set without a `login`; add the `login`",
            ),
            (
                "{ url: 'http://p:1', login: 'me:geheim', passcode_file: /p }",
                ".login: contains a colon, which HTTP Basic authentication does not allow; specify only the user name",
            ),
            (&long_login, ".login: exceeds the SOCKS5 limit of 255 bytes; use a shorter login"),
        ] {
            assert_agent_errors(
                &format!("forward: {{ to: eu, proxy: {proxy} }}"),
                &format!("line 4: agents.a.forward.proxy{expected}"),
            );
        }
    }

    #[test]
    fn loopback_lies_only_behind_a_proxy_on_this_machine() {
        let link =
            |proxy| format!("forward: {{ name: db, to: 'prometheus+http://localhost:9', proxy: '{proxy}' }}");
        assert_eq!(proxies(&link("socks5://127.0.0.1:1")).len(), 1);
        assert_agent_errors(
            &link("http://p:1"),
            "line 4: agents.a.forward.proxy: would connect to localhost:9 on the proxy's host instead of this node's \
             host; use a next-hop address that the proxy can reach, or remove the key",
        );
    }
}
