//! Parses listeners. Each needs its own port. A listener that other hosts can reach requires authentication or
//! `open: true`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use super::addresses;
use super::section::{Key, Section, Shape, TEXTS};
use super::tls::NodeTls;
use super::value::{Checked, Value, by_ref};
use crate::model::{Listen, ListenKey, PROTOCOLS, Protocol, Transport, UNIX_PATH_BYTES_MAX};

pub(crate) const AGENT_KEYS: &[Key] = keys(true).as_slice();
pub(crate) const CONSUMER_KEYS: &[Key] = keys(false).as_slice();

/// Both keys of every protocol, plus `udp`.
const MAX_LISTEN_KEYS: usize = 2 * PROTOCOLS.len() + 1;

/// A list of `listen` keys that can be built at compile time.
struct ListenKeyList {
    keys: [Key; MAX_LISTEN_KEYS],
    len: usize,
}

impl ListenKeyList {
    const fn new() -> Self {
        Self { keys: [Key::new("", Shape::Text, ""); MAX_LISTEN_KEYS], len: 0 }
    }

    const fn push(&mut self, key: Key) {
        self.keys[self.len] = key;
        self.len += 1;
    }

    const fn as_slice(&self) -> &[Key] {
        self.keys.split_at(self.len).0
    }
}

/// The keys of all protocols, with or without the protocols that ingest metrics.
const fn keys(with_inputs: bool) -> ListenKeyList {
    let mut keys = ListenKeyList::new();

    // A `const fn` cannot use `for`.
    let mut protocols = PROTOCOLS;
    while let [protocol, rest @ ..] = protocols {
        protocols = rest;
        if protocol.takes_metrics && !with_inputs {
            continue;
        }

        let shape = if matches!(protocol.transport, Transport::TcpPorts) { TEXTS } else { Shape::Text };
        let (name, description) = protocol.plain;
        keys.push(Key::new(name, shape, description));
        if let Some((name, description)) = protocol.tls {
            keys.push(Key::new(name, shape, description));
        }
    }

    if with_inputs {
        let description = "Whether the `graphite` listener also accepts UDP. Default: true.";
        keys.push(Key::new("udp", Shape::Flag, description));
    }

    keys
}

/// A listener, and its location in the file.
pub(crate) struct Listener<'c> {
    pub(crate) at: Value<'c>,
    pub(crate) owner: &'c str,
    pub(crate) key: ListenKey,
    /// Whether it is a default listener, which the file does not mention.
    is_default: bool,
    pub(crate) addr: SocketAddr,
}

/// The listeners of one node. Invalid listeners have already been reported.
pub(crate) struct Listeners<'c> {
    ports: Vec<(ListenKey, Checked<Listener<'c>>)>,
    /// The Unix socket path, and its location in the file.
    pub(crate) unix: Option<(PathBuf, Value<'c>)>,
    lacks_udp: bool,
}

impl<'c> Listeners<'c> {
    /// The listeners of an agent. Without `listen`, it has the default ports on loopback.
    pub(crate) fn of_agent(agent: &Section<'c>, owner: &'c str) -> Checked<Listeners<'c>> {
        let Some(value) = agent.get("listen") else {
            return Ok(Listeners::with_default_ports(agent, owner));
        };
        let section = Section::open(value, AGENT_KEYS)?;

        let has_input =
            ListenKey::all().any(|key| key.protocol.row().takes_metrics && section.has(key.name()));
        let fetches_metrics = agent.has("collect") || agent.has("poll");
        if !has_input && !fetches_metrics {
            let fix = "add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
            value.fault("has no listener that accepts metrics", fix);
        }

        Ok(Listeners::read(&section, owner))
    }

    /// The listeners of a consumer, which has no metric inputs.
    pub(crate) fn of_consumer(consumer: &Section<'c>, owner: &'c str) -> Checked<Listeners<'c>> {
        let section = consumer.inner("listen", CONSUMER_KEYS)?;
        Ok(Listeners::read(&section, owner))
    }

    fn with_default_ports(agent: &Section<'c>, owner: &'c str) -> Listeners<'c> {
        let mut ports = Vec::new();
        for row in PROTOCOLS {
            let Some(port) = row.default_port else { continue };

            let key = row.protocol.plain();
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let listener = Listener { at: agent.at.clone(), owner, key, is_default: true, addr };
            ports.push((key, Ok(listener)));
        }

        Listeners { ports, unix: None, lacks_udp: false }
    }

    fn read(section: &Section<'c>, owner: &'c str) -> Listeners<'c> {
        let lacks_udp = section.value("udp", Value::flag) == Some(false);
        let mut listeners = Listeners { ports: Vec::new(), unix: None, lacks_udp };

        for key in ListenKey::all() {
            let Some(value) = section.get(key.name()).cloned() else { continue };
            if key.protocol.row().transport == Transport::Unix {
                listeners.unix = unix_path(&value).ok().map(|path| (path, value));
                continue;
            }

            let items = match key.protocol.row().transport {
                Transport::TcpPorts => {
                    value.one_or_more("use an address such as 127.0.0.1:4317").unwrap_or_default()
                }
                _ => vec![value],
            };
            for item in items {
                let addr = item.parse(addresses::listen);
                let listener = addr.map(|addr| Listener { at: item, owner, key, is_default: false, addr });
                listeners.ports.push((key, listener));
            }
        }

        listeners
    }

    /// The addresses of the valid listeners.
    pub(crate) fn listen(&self) -> Listen {
        let ports = self.all().map(|listener| (listener.key, listener.addr)).collect();
        Listen { ports, unix: self.unix.clone().map(|(path, _)| path), lacks_udp: self.lacks_udp }
    }

    pub(crate) fn get(&self, key: ListenKey) -> Checked<Option<&Listener<'c>>> {
        match self.ports.iter().find(|(listener_key, _)| *listener_key == key) {
            Some((_, listener)) => by_ref(listener).map(Some),
            None => Ok(None),
        }
    }

    /// Whether the key of any TCP listener, valid or not, satisfies `predicate`.
    pub(crate) fn has(&self, predicate: impl FnMut(ListenKey) -> bool) -> bool {
        self.ports.iter().map(|(key, _)| *key).any(predicate)
    }

    /// All valid TCP listeners, plaintext before TLS.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Listener<'c>> {
        let listeners = self.ports.iter().filter_map(|(_, listener)| listener.as_ref().ok());
        let plaintext = listeners.clone().filter(|listener| !listener.key.is_tls);
        let tls = listeners.filter(|listener| listener.key.is_tls);
        plaintext.chain(tls)
    }

    /// Without `open: true`, a listener must bind to loopback or authenticate clients. `users` protects the protocols
    /// that support logins, and client certificates protect TLS listeners. An invalid key counts as protection, because
    /// its meaning is unknown.
    pub(crate) fn check_guards(&self, has_users: bool, requests_certificates: bool) {
        for listener in self.all().filter(|listener| !listener.is_loopback()) {
            let supports_logins = listener.key.protocol.row().has_logins;
            let supports_certificates = listener.key.is_tls;
            let is_protected =
                (supports_logins && has_users) || (supports_certificates && requests_certificates);
            if is_protected {
                continue;
            }

            let owner = listener.owner;
            let mut message =
                format!("{} is reachable from other hosts without authentication", listener.addr);
            if has_users {
                message += &format!(", because `users` protects {} only", Protocol::with_logins());
            }

            let auth_fix = match (supports_logins, supports_certificates) {
                (true, true) => format!("add `users` or `tls.client_ca` to `{owner}`, "),
                (true, false) => format!("add `users` to `{owner}`, "),
                (false, true) => format!("add `tls.client_ca` to `{owner}`, "),
                (false, false) => String::new(),
            };
            let fix = format!("listen on 127.0.0.1, {auth_fix}or set `open: true` for `{owner}`");
            listener.at.fault(message, fix);
        }
    }

    /// Reports a TLS listener without a certificate, and a `client_ca` without a TLS listener.
    pub(crate) fn check_tls(&self, node: &Section<'c>, tls: &NodeTls) {
        if let Some(value) = node.get("tls")
            && tls.client_ca.is_some()
            && !self.has(|key| key.is_tls)
        {
            let is_consumer = node.has("from");
            let key = if is_consumer { Protocol::Pages.tls() } else { Protocol::Stomp.tls() };
            let fix = format!("add `{key}` to `listen`, or remove the key");
            value.fault_at("client_ca", "has no effect without a TLS listener", fix);
        }

        if tls.client.identity.is_none() {
            for listener in self.all().filter(|listener| listener.key.is_tls) {
                let owner = listener.owner;
                let fix = format!(
                    "add `tls: {{ cert: /etc/packetboat/{owner}.pem, key: /etc/packetboat/{owner}.key }}` to `{owner}`"
                );
                listener.at.fault("requires a certificate", fix);
            }
        }
    }
}

fn unix_path(value: &Value<'_>) -> Checked<PathBuf> {
    let path = value.file()?;
    let bytes = path.as_os_str().len();
    if bytes > UNIX_PATH_BYTES_MAX {
        let message = format!("is {bytes} bytes long, but the Unix socket limit is {UNIX_PATH_BYTES_MAX}");
        return Err(value.fault(message, "choose a shorter path, such as /run/packetboat/edge.sock"));
    }
    Ok(path)
}

impl Listener<'_> {
    pub(crate) fn is_loopback(&self) -> bool {
        self.ip().is_loopback()
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// The listener's location in the file, for error messages.
    pub(crate) fn place(&self) -> String {
        format!("{}{}", self.at.path(), self.note())
    }

    /// A message suffix that identifies a default listener.
    pub(crate) fn note(&self) -> String {
        if self.is_default { format!(" ({}, by default)", self.key) } else { String::new() }
    }

    /// Whether the two listeners would conflict on one host. A wildcard address conflicts with every other address,
    /// even of the other IP version, because Linux binds `[::]` as dual-stack.
    pub(crate) fn collides(&self, other: &Listener<'_>) -> bool {
        let has_wildcard = self.ip().is_unspecified() || other.ip().is_unspecified();
        self.addr.port() == other.addr.port() && (self.ip() == other.ip() || has_wildcard)
    }
}

#[cfg(test)]
mod tests {
    use crate::model::Protocol::{Graphite, Pages, Stomp};
    use crate::tests::{agent, check, check_agent};

    #[test]
    fn listen_opens_only_the_named_listeners() {
        let listen = agent("listen: { stomp: 127.0.0.1:7 }").listen;
        assert_eq!(
            (listen.plain(Stomp).map(|addr| addr.port()), listen.plain(Graphite), listen.plain(Pages)),
            (Some(7), None, None)
        );
    }

    #[test]
    fn an_agent_without_an_input_is_an_error() {
        let message = "has no listener that accepts metrics; add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
        check_agent("listen: { http: 127.0.0.1:1 }", &format!("line 4: agents.a.listen: {message}"));
        check_agent("listen:", &format!("line 4: agents.a.listen: {message}"));

        agent("listen: { graphite+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k }");
        agent("listen: { http: 127.0.0.1:1 }, collect: eu, serve: false");
    }

    #[test]
    fn a_unix_socket_needs_a_short_absolute_path() {
        let path = format!("/{}", "x".repeat(106));
        assert_eq!(agent(&format!("listen: {{ unix: {path} }}")).listen.unix, Some(path.clone().into()));

        check_agent(
            &format!("listen: {{ unix: {path}x }}"),
            "line 4: agents.a.listen.unix: is 108 bytes long, but the Unix socket limit is 107; choose a shorter \
             path, such as /run/packetboat/edge.sock",
        );
        check_agent(
            "listen: { unix: edge.sock }",
            "line 4: agents.a.listen.unix: `edge.sock` is a relative path; use an absolute path (`~` and `$` are not \
             expanded)",
        );
    }

    fn not_open(key: &str, addr: &str, reason: &str, auth_fix: &str) -> String {
        format!(
            "line 4: agents.a.listen.{key}: {addr} is reachable from other hosts without authentication{reason}; listen \
             on 127.0.0.1, {auth_fix}or set `open: true` for `a`"
        )
    }

    const TLS: &str = "listen: { stomp+tls: 0.0.0.0:1, graphite+tls: 0.0.0.0:2, https: 0.0.0.0:3, stomp: 0.0.0.0:4, http: 0.0.0.0:5 }, \
         tls: { cert: /c, key: /k";

    #[test]
    fn users_protect_only_the_stomp_listeners() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        let reason = ", because `users` protects STOMP, POST, remote write and OTLP only";
        let expected = [
            not_open("http", "0.0.0.0:5", reason, ""),
            not_open("graphite+tls", "0.0.0.0:2", reason, "add `tls.client_ca` to `a`, "),
            not_open("https", "0.0.0.0:3", reason, "add `tls.client_ca` to `a`, "),
        ];

        check_agent(&format!("{TLS} }}, {users}"), &expected.join("\n"));
        agent(&format!("listen: {{ stomp: 0.0.0.0:1 }}, {users}"));
    }

    #[test]
    fn remote_write_has_the_authentication_of_post_and_pickle_has_none() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        agent(&format!("listen: {{ remote_write: 0.0.0.0:1 }}, {users}"));
        agent("listen: { remote_write+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k, client_ca: /ca }");

        let error = not_open("remote_write", "0.0.0.0:1", "", "add `users` to `a`, ");
        check_agent("listen: { remote_write: 0.0.0.0:1 }", &error);

        let error = not_open(
            "pickle",
            "0.0.0.0:1",
            ", because `users` protects STOMP, POST, remote write and OTLP only",
            "",
        );
        check_agent(&format!("listen: {{ stomp: 0.0.0.0:2, pickle: 0.0.0.0:1 }}, {users}"), &error);
    }

    #[test]
    fn client_certificates_protect_only_tls_listeners() {
        let expected = [
            not_open("stomp", "0.0.0.0:4", "", "add `users` to `a`, "),
            not_open("http", "0.0.0.0:5", "", ""),
        ];
        check_agent(&format!("{TLS}, client_ca: /ca }}"), &expected.join("\n"));

        let error = not_open("stomp+tls", "0.0.0.0:1", "", "add `users` or `tls.client_ca` to `a`, ");
        check_agent("listen: { stomp+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k }", &error);
        agent(
            "listen: { stomp+tls: 0.0.0.0:1, https: 0.0.0.0:2 }, tls: { cert: /c, key: /k, client_ca: /ca }",
        );
    }

    #[test]
    fn beyond_loopback_needs_open() {
        let all = "listen: { stomp: 0.0.0.0:1, graphite: 192.0.2.1:2, http: '[::]:3' }";
        let expected = [
            not_open("stomp", "0.0.0.0:1", "", "add `users` to `a`, "),
            not_open("graphite", "192.0.2.1:2", "", ""),
            not_open("http", "[::]:3", "", ""),
        ];

        check_agent(all, &expected.join("\n"));
        check_agent(&format!("open: false, {all}"), &expected.join("\n"));
        agent(&format!("open: true, {all}"));
        agent("listen: { stomp: '[::1]:1', graphite: 127.1.2.3:2, http: '[::ffff:127.0.0.1]:3' }");
    }

    #[test]
    fn a_consumer_beyond_loopback_needs_open_too() {
        let text = |open| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  \
                 c: {{ from: eu, graphite: [g], {open} listen: {{ http: 0.0.0.0:1 }} }}"
            )
        };

        check(
            &text(""),
            "line 4: consumers.c.listen.http: 0.0.0.0:1 is reachable from other hosts without authentication; listen \
             on 127.0.0.1, or set `open: true` for `c`",
        );
        assert!(crate::Topology::parse(&text("open: true,")).is_ok());
    }
}
