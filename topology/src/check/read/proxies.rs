//! Reads the proxy through which a link, a `collect` or a consumer connects.

use super::addresses;
use super::dials::{Credentials, PASSCODE_FILE, given_without};
use super::section::{Key, Section, Shape};
use super::value::{Checked, Parsed, Value, refused, wrong};
use crate::model::{Endpoint, Proxy, ProxyKind, ProxyLogin, is_loopback};

pub(crate) const PROXY: Key = Key::new(
    "proxy",
    Shape::AnyOf(&[Shape::Text, Shape::Map(KEYS)]),
    "The proxy to connect through: http://HOST:PORT, socks5://HOST:PORT, or a map with this `url` and a login.",
);
const KEYS: &[Key] = &[
    Key::required("url", Shape::Text, "The address of the proxy: http://HOST:PORT or socks5://HOST:PORT."),
    Key::new("login", Shape::Text, "The login at the proxy."),
    PASSCODE_FILE,
];
const URL_FIX: &str = "write http://HOST:PORT or socks5://HOST:PORT";

/// Reads the `proxy` of `section`, through which the node connects to `far`.
pub(crate) fn read(section: &Section<'_>, far: &[Endpoint]) -> Checked<Option<Proxy>> {
    section.read("proxy", |at| {
        let proxy = proxy(at)?;
        match far.iter().find(|far| is_loopback(&far.host) && !is_loopback(&proxy.endpoint.host)) {
            Some(far) => Err(at.fault(
                format!("would connect to {far} on its own machine, and not on that of this node"),
                "name the next hop as the proxy knows it, or remove the key",
            )),
            None => Ok(proxy),
        }
    })
}

/// Reports a proxy in front of Graphite. squid and tinyproxy answer a half-close themselves, and dante turns a reset into a FIN.
/// The kernel of a proxy also acknowledges bytes that Graphite never gets. So neither receipt would be true.
pub(crate) fn refuse_for_graphite(section: &Section<'_>) {
    if let Some(at) = section.get("proxy") {
        at.fault(
            "would confirm metrics that Graphite has not read",
            "run an agent beside Graphite, and forward to that agent through the proxy",
        );
    }
}

fn proxy(at: &Value<'_>) -> Checked<Proxy> {
    let section = Section::open_or_short(at, KEYS)?;
    let proxy = section.need("url", URL_FIX, |at| at.parse(url));
    let Credentials { login, passcode_file } = Credentials::read(&section)?;
    let Some(login) = login else {
        return if passcode_file.is_some() {
            Err(given_without(&section, "passcode_file", "login"))
        } else {
            proxy
        };
    };
    let proxy = proxy?;
    let fault = |message, fix| Err(section.fault("login", message, fix));
    match (passcode_file, proxy.kind) {
        (None, _) => Err(given_without(&section, "login", "passcode_file")),
        (_, ProxyKind::Http) if login.contains(':') => {
            fault("has a colon, which HTTP cannot carry in a login", "write only the name of the user")
        }
        (_, ProxyKind::Socks5) if login.len() > usize::from(u8::MAX) => {
            fault("is longer than the 255 bytes that SOCKS5 can carry", "use a shorter login")
        }
        (Some(passcode_file), _) => Ok(Proxy { login: Some(ProxyLogin { login, passcode_file }), ..proxy }),
    }
}

fn url(text: &str) -> Parsed<Proxy> {
    // The passcode of a URL may contain any character, so no other fault may quote the text.
    if text.contains('@') {
        return refused(
            "a login inside an address ends up in logs and process lists",
            "write a map with `url`, `login` and `passcode_file`",
        );
    }
    let (kind, rest) = match text.split_once("://") {
        Some(("http", rest)) => (ProxyKind::Http, rest),
        // curl writes socks5h for a proxy that looks up the names, as it always does here.
        Some(("socks5" | "socks5h", rest)) => (ProxyKind::Socks5, rest),
        Some(("https", _)) => {
            let fix = "write http://HOST:PORT; the TLS of the link passes through the proxy";
            return refused("TLS to the proxy itself is not supported", fix);
        }
        _ => return wrong(text, "is no address of a proxy", URL_FIX),
    };
    // Programs disagree about the default port of a proxy, so there is none.
    let endpoint = addresses::endpoint(rest.strip_suffix('/').unwrap_or(rest), 0)?;
    if endpoint.port == 0 {
        return wrong(text, "has no port", "add it; squid has 3128, tinyproxy 8888, and SOCKS5 1080");
    }
    Ok(Proxy { kind, endpoint, login: None })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::Proxy;
    use crate::tests::{agent, check_agent};

    fn proxies(settings: &str) -> Vec<Option<String>> {
        agent(settings).dials().iter().map(|dial| dial.server.proxy().map(Proxy::to_string)).collect()
    }

    #[test]
    fn each_link_and_collect_has_its_own_proxy() {
        let found = proxies(
            "forward: [{ to: eu, proxy: 'http://p:3128/' }, { to: eu, name: straight }, \
             { name: db, to: 'prometheus+https://db', proxy: { url: 'socks5h://[::1]:1080' } }]",
        );
        assert_eq!(found, [Some("http://p:3128".into()), None, Some("socks5://[::1]:1080".into())]);
        let collect =
            "collect: { from: eu, proxy: { url: 'socks5://p:1', login: 'a:b', passcode_file: /p } }";
        let login = agent(collect).collect.remove(0).upstream.proxy.unwrap().login.unwrap();
        assert_eq!((&*login.login, login.passcode_file), ("a:b", "/p".into()));
    }

    #[test]
    fn a_consumer_has_one_proxy_for_its_source_and_one_for_its_database() {
        let text = "mesh: m\nbrokers: { eu: { urls: [stomp://mq] } }\nconsumers:
  c: { from: eu, proxy: 'http://in:1', to: { url: 'prometheus+https://db', proxy: 'http://out:1' } }
  g: { from: eu, proxy: 'http://in:1', graphite: g }";
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let dials: Vec<_> = mesh.consumers.iter().flat_map(|consumer| consumer.dials()).collect();
        let hosts: Vec<_> = dials.iter().map(|dial| Some(&*dial.server.proxy()?.endpoint.host)).collect();
        assert_eq!(hosts, [Some("in"), Some("out"), Some("in"), None]);
    }

    #[test]
    fn a_link_to_graphite_takes_no_proxy() {
        for target in
            ["to: 'graphite://g'", "to: 'graphite://g', confirm: kernel", "graphite: { ring: [a:1, b:1] }"]
        {
            check_agent(
                &format!("forward: {{ name: g, {target}, proxy: 'socks5://p:1080' }}"),
                "line 4: agents.a.forward.proxy: would confirm metrics that Graphite has not read; run an agent beside \
                 Graphite, and forward to that agent through the proxy",
            );
        }
    }

    #[test]
    fn a_bad_proxy_gets_its_remedy() {
        let long = format!("{{ url: 'socks5://p:1', login: {}, passcode_file: /p }}", "x".repeat(256));
        for (proxy, expected) in [
            ("'p:3128'", ": `p:3128` is no address of a proxy; write http://HOST:PORT or socks5://HOST:PORT"),
            (
                "'http://p'",
                ": `http://p` has no port; add it; squid has 3128, tinyproxy 8888, and SOCKS5 1080",
            ),
            (
                "'https://p:1'",
                ": TLS to the proxy itself is not supported; write http://HOST:PORT; the TLS of the link passes through the proxy",
            ),
            (
                "'http://me:ge/he?im@p:1'",
                ": a login inside an address ends up in logs and process lists; write a map with `url`, `login` and `passcode_file`",
            ),
            (
                "{ url: 'http://p:1', login: l }",
                ".login: is given without a `passcode_file`; add the `passcode_file`",
            ),
            (
                "{ url: 'http://p:1', passcode_file: /p }",
                ".passcode_file: is given without a `login`; add the `login`",
            ),
            (
                "{ url: 'http://p:1', login: 'me:geheim', passcode_file: /p }",
                ".login: has a colon, which HTTP cannot carry in a login; write only the name of the user",
            ),
            (&long, ".login: is longer than the 255 bytes that SOCKS5 can carry; use a shorter login"),
        ] {
            check_agent(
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
        check_agent(
            &link("http://p:1"),
            "line 4: agents.a.forward.proxy: would connect to localhost:9 on its own machine, and not on that of this node; \
             name the next hop as the proxy knows it, or remove the key",
        );
    }
}
