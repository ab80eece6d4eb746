//! Parses listeners. Each needs its own port. A listener that other hosts can reach requires authentication or
//! an entry in `open`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use super::addresses;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST};
use super::tls::NodeTlsSettings;
use super::value::{ConfigCheckResult, ConfigValue, borrow_result};
use crate::model::{
    ListenProtocol, ListenSettings, ListenTransport, ListenerScheme, MAX_UNIX_PATH_BYTES, PROTOCOLS,
};

pub(crate) const AGENT_KEYS: &[ConfigKeySpec] = build_listen_keys(true).as_slice();
pub(crate) const CONSUMER_KEYS: &[ConfigKeySpec] = build_listen_keys(false).as_slice();

/// Both keys of every protocol, plus `udp`.
const MAX_LISTEN_KEYS: usize = 2 * PROTOCOLS.len() + 1;

/// A list of `listen` keys that can be built at compile time.
struct ListenConfigKeyList {
    keys: [ConfigKeySpec; MAX_LISTEN_KEYS],
    len: usize,
}

impl ListenConfigKeyList {
    const fn new() -> Self {
        Self {
            keys: [ConfigKeySpec::new("", ConfigValueType::Text, ""); MAX_LISTEN_KEYS],
            len: 0,
        }
    }

    const fn push(&mut self, key: ConfigKeySpec) {
        self.keys[self.len] = key;
        self.len += 1;
    }

    const fn as_slice(&self) -> &[ConfigKeySpec] {
        self.keys.split_at(self.len).0
    }
}

/// The keys of all protocols, with or without the protocols that ingest metrics.
const fn build_listen_keys(with_inputs: bool) -> ListenConfigKeyList {
    let mut keys = ListenConfigKeyList::new();

    // A `const fn` cannot use `for`.
    let mut protocols = PROTOCOLS;
    while let [protocol, rest @ ..] = protocols {
        protocols = rest;
        if protocol.accepts_metrics && !with_inputs {
            continue;
        }

        let shape = if matches!(protocol.transport, ListenTransport::TcpPorts) {
            TEXT_OR_LIST
        } else {
            ConfigValueType::Text
        };
        keys.push(ConfigKeySpec::new(protocol.plain_key.name, shape, protocol.plain_key.description));
        if let Some(tls_key) = protocol.tls_key {
            keys.push(ConfigKeySpec::new(tls_key.name, shape, tls_key.description));
        }
    }

    if with_inputs {
        let description = "Whether the `graphite` listener also accepts UDP. Default: true.";
        keys.push(ConfigKeySpec::new("udp", ConfigValueType::Flag, description));
    }

    keys
}

/// A listener, and its location in the file.
pub(crate) struct ListenerDraft<'c> {
    pub(crate) value: ConfigValue<'c>,
    pub(crate) owner: &'c str,
    pub(crate) key: ListenerScheme,
    /// Whether it is a default listener, which the file does not mention.
    is_default: bool,
    pub(crate) addr: SocketAddr,
}

/// The listeners of one node. Invalid listeners have already been reported.
pub(crate) struct ListenerDrafts<'c> {
    ports: Vec<(ListenerScheme, ConfigCheckResult<ListenerDraft<'c>>)>,
    /// The Unix socket path, and its location in the file.
    pub(crate) unix: Option<(PathBuf, ConfigValue<'c>)>,
    is_udp_disabled: bool,
}

impl<'c> ListenerDrafts<'c> {
    /// The listeners of an agent. Without `listen`, it has the default ports on loopback.
    pub(crate) fn read_for_agent(
        agent: &ConfigSection<'c>,
        owner: &'c str,
    ) -> ConfigCheckResult<ListenerDrafts<'c>> {
        let Some(value) = agent.get("listen") else {
            return Ok(ListenerDrafts::with_default_ports(agent, owner));
        };
        let section = ConfigSection::parse(value, AGENT_KEYS)?;

        let has_input = ListenerScheme::all()
            .any(|key| key.protocol.spec().accepts_metrics && section.has_key(key.config_key()));
        let fetches_metrics = agent.has_key("collect") || agent.has_key("poll");
        if !has_input && !fetches_metrics {
            let fix = "add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
            value.report_error("has no listener that accepts metrics", fix);
        }

        Ok(ListenerDrafts::read(&section, owner))
    }

    /// The listeners of a consumer, which has no metric inputs.
    pub(crate) fn read_for_consumer(
        consumer: &ConfigSection<'c>,
        owner: &'c str,
    ) -> ConfigCheckResult<ListenerDrafts<'c>> {
        let section = consumer.subsection("listen", CONSUMER_KEYS)?;
        Ok(ListenerDrafts::read(&section, owner))
    }

    fn with_default_ports(agent: &ConfigSection<'c>, owner: &'c str) -> ListenerDrafts<'c> {
        let mut ports = Vec::new();
        for row in PROTOCOLS {
            let Some(port) = row.default_port else { continue };

            let key = row.protocol.without_tls();
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let listener = ListenerDraft {
                value: agent.value.clone(),
                owner,
                key,
                is_default: true,
                addr,
            };
            ports.push((key, Ok(listener)));
        }

        ListenerDrafts { ports, unix: None, is_udp_disabled: false }
    }

    fn read(section: &ConfigSection<'c>, owner: &'c str) -> ListenerDrafts<'c> {
        let is_udp_disabled = section.read_if_valid("udp", ConfigValue::read_bool) == Some(false);
        let mut listeners = ListenerDrafts { ports: Vec::new(), unix: None, is_udp_disabled };

        for key in ListenerScheme::all() {
            let Some(value) = section.get(key.config_key()).cloned() else {
                continue;
            };
            if key.protocol.spec().transport == ListenTransport::Unix {
                listeners.unix = read_socket_path(&value).ok().map(|path| (path, value));
                continue;
            }

            let items = match key.protocol.spec().transport {
                ListenTransport::TcpPorts => value
                    .one_or_more_items("use an address such as 127.0.0.1:4317")
                    .unwrap_or_default(),
                _ => vec![value],
            };
            for item in items {
                let addr = item.parse(addresses::parse_listen_address);
                let listener =
                    addr.map(|addr| ListenerDraft { value: item, owner, key, is_default: false, addr });
                listeners.ports.push((key, listener));
            }
        }

        listeners
    }

    /// The addresses of the valid listeners.
    pub(crate) fn to_model(&self) -> ListenSettings {
        let ports = self
            .iter_valid()
            .map(|listener| (listener.key, listener.addr))
            .collect();
        ListenSettings {
            ports,
            unix: self.unix.clone().map(|(path, _)| path),
            is_udp_disabled: self.is_udp_disabled,
        }
    }

    pub(crate) fn get(&self, key: ListenerScheme) -> ConfigCheckResult<Option<&ListenerDraft<'c>>> {
        match self.ports.iter().find(|(listener_key, _)| *listener_key == key) {
            Some((_, listener)) => borrow_result(listener).map(Some),
            None => Ok(None),
        }
    }

    /// Whether the key of any TCP listener, valid or not, satisfies `predicate`.
    pub(crate) fn has_tcp_listener_where(&self, predicate: impl FnMut(ListenerScheme) -> bool) -> bool {
        self.ports.iter().map(|(key, _)| *key).any(predicate)
    }

    /// All valid TCP listeners, plaintext before TLS.
    pub(crate) fn iter_valid(&self) -> impl Iterator<Item = &ListenerDraft<'c>> {
        let listeners = self.ports.iter().filter_map(|(_, listener)| listener.as_ref().ok());
        let plaintext = listeners.clone().filter(|listener| !listener.key.is_tls);
        let tls = listeners.filter(|listener| listener.key.is_tls);
        plaintext.chain(tls)
    }

    /// Unless it is `open`, a listener must bind to loopback or authenticate clients. `users` protects the protocols
    /// that support logins, and client certificates protect TLS listeners. An invalid key counts as protection, because
    /// its meaning is unknown.
    pub(crate) fn report_unauthenticated(
        &self,
        open: &[ListenerScheme],
        has_users: bool,
        requests_certificates: bool,
    ) {
        for listener in self.iter_valid().filter(|listener| !listener.is_loopback()) {
            let supports_logins = listener.key.protocol.spec().supports_logins;
            let supports_certificates = listener.key.is_tls;
            let is_protected =
                (supports_logins && has_users) || (supports_certificates && requests_certificates);
            if is_protected || open.contains(&listener.key) {
                continue;
            }

            let owner = listener.owner;
            let mut message =
                format!("{} is reachable from other hosts without authentication", listener.addr);
            if has_users {
                message +=
                    &format!(", because `users` protects {} only", ListenProtocol::list_login_protocols());
            }

            let auth_fix = match (supports_logins, supports_certificates) {
                (true, true) => format!("add `users` or `tls.client_ca` to `{owner}`, "),
                (true, false) => format!("add `users` to `{owner}`, "),
                (false, true) => format!("add `tls.client_ca` to `{owner}`, "),
                (false, false) => String::new(),
            };
            let open_keys: Vec<_> = open
                .iter()
                .chain([&listener.key])
                .map(|key| key.config_key())
                .collect();
            let fix = format!(
                "listen on 127.0.0.1, {auth_fix}or set `open: [{}]` for `{owner}`",
                open_keys.join(", ")
            );
            listener.value.report_error(message, fix);
        }
    }

    /// Reports a TLS listener without a certificate, and a `client_ca` without a TLS listener.
    pub(crate) fn check_tls(&self, node: &ConfigSection<'c>, tls: &NodeTlsSettings) {
        if let Some(value) = node.get("tls")
            && tls.client_ca.is_some()
            && !self.has_tcp_listener_where(|key| key.is_tls)
        {
            let is_consumer = node.has_key("from");
            let key = if is_consumer {
                ListenProtocol::Status.with_tls()
            } else {
                ListenProtocol::Stomp.with_tls()
            };
            let fix = format!("add `{key}` to `listen`, or remove the key");
            value.report_key_error("client_ca", "has no effect without a TLS listener", fix);
        }

        if tls.client.identity.is_none() {
            for listener in self.iter_valid().filter(|listener| listener.key.is_tls) {
                let owner = listener.owner;
                let fix = format!(
                    "add `tls: {{ cert: /etc/packetboat/{owner}.pem, key: /etc/packetboat/{owner}.key }}` to `{owner}`"
                );
                listener.value.report_error("requires a certificate", fix);
            }
        }
    }
}

fn read_socket_path(value: &ConfigValue<'_>) -> ConfigCheckResult<PathBuf> {
    let path = value.read_absolute_path()?;
    let bytes = path.as_os_str().len();
    if bytes > MAX_UNIX_PATH_BYTES {
        let message = format!("is {bytes} bytes long, but the Unix socket limit is {MAX_UNIX_PATH_BYTES}");
        return Err(value.report_error(message, "choose a shorter path, such as /run/packetboat/edge.sock"));
    }
    Ok(path)
}

impl ListenerDraft<'_> {
    pub(crate) fn is_loopback(&self) -> bool {
        self.ip().is_loopback()
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// The listener's location in the file, for error messages.
    pub(crate) fn location(&self) -> String {
        format!("{}{}", self.value.path(), self.default_listener_note())
    }

    /// A message suffix that identifies a default listener.
    pub(crate) fn default_listener_note(&self) -> String {
        if self.is_default {
            format!(" ({}, by default)", self.key)
        } else {
            String::new()
        }
    }

    /// Whether the two listeners would conflict on one host. A wildcard address conflicts with every other address,
    /// even of the other IP version, because Linux binds `[::]` as dual-stack.
    pub(crate) fn conflicts_with(&self, other: &ListenerDraft<'_>) -> bool {
        let has_wildcard = self.ip().is_unspecified() || other.ip().is_unspecified();
        self.addr.port() == other.addr.port() && (self.ip() == other.ip() || has_wildcard)
    }
}

#[cfg(test)]
mod tests {
    use crate::model::ListenProtocol::{Graphite, Status, Stomp};
    use crate::tests::{assert_agent_errors, assert_errors, parse_agent};

    #[test]
    fn listen_opens_only_the_named_listeners() {
        let listen = parse_agent("listen: { stomp: 127.0.0.1:7 }").listen;
        assert_eq!(
            (
                listen.plain_address(Stomp).map(|addr| addr.port()),
                listen.plain_address(Graphite),
                listen.plain_address(Status)
            ),
            (Some(7), None, None)
        );
    }

    #[test]
    fn an_agent_without_an_input_is_an_error() {
        let message = "has no listener that accepts metrics; add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
        assert_agent_errors("listen: { http: 127.0.0.1:1 }", &format!("line 4: agents.a.listen: {message}"));
        assert_agent_errors("listen:", &format!("line 4: agents.a.listen: {message}"));

        parse_agent("listen: { graphite+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k }");
        parse_agent("listen: { http: 127.0.0.1:1 }, collect: eu, serve: false");
    }

    #[test]
    fn a_unix_socket_needs_a_short_absolute_path() {
        let path = format!("/{}", "x".repeat(106));
        assert_eq!(
            parse_agent(&format!("listen: {{ unix: {path} }}")).listen.unix,
            Some(path.clone().into())
        );

        assert_agent_errors(
            &format!("listen: {{ unix: {path}x }}"),
            "line 4: agents.a.listen.unix: is 108 bytes long, but the Unix socket limit is 107; choose a shorter \
             path, such as /run/packetboat/edge.sock",
        );
        assert_agent_errors(
            "listen: { unix: edge.sock }",
            "line 4: agents.a.listen.unix: `edge.sock` is a relative path; use an absolute path (`~` and `$` are not \
             expanded)",
        );
    }

    fn unauthenticated_error(key: &str, addr: &str, reason: &str, auth_fix: &str) -> String {
        format!(
            "line 4: agents.a.listen.{key}: {addr} is reachable from other hosts without authentication{reason}; listen \
             on 127.0.0.1, {auth_fix}or set `open: [{key}]` for `a`"
        )
    }

    const TLS: &str = "listen: { stomp+tls: 0.0.0.0:1, graphite+tls: 0.0.0.0:2, https: 0.0.0.0:3, stomp: 0.0.0.0:4, http: 0.0.0.0:5 }, \
         tls: { cert: /c, key: /k";

    #[test]
    fn users_protect_only_the_stomp_listeners() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        let reason = ", because `users` protects STOMP, POST, remote write and OTLP only";
        let expected = [
            unauthenticated_error("http", "0.0.0.0:5", reason, ""),
            unauthenticated_error("graphite+tls", "0.0.0.0:2", reason, "add `tls.client_ca` to `a`, "),
            unauthenticated_error("https", "0.0.0.0:3", reason, "add `tls.client_ca` to `a`, "),
        ];

        assert_agent_errors(&format!("{TLS} }}, {users}"), &expected.join("\n"));
        parse_agent(&format!("listen: {{ stomp: 0.0.0.0:1 }}, {users}"));
    }

    #[test]
    fn remote_write_has_the_authentication_of_post_and_pickle_has_none() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        parse_agent(&format!("listen: {{ remote_write: 0.0.0.0:1 }}, {users}"));
        parse_agent("listen: { remote_write+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k, client_ca: /ca }");

        let error = unauthenticated_error("remote_write", "0.0.0.0:1", "", "add `users` to `a`, ");
        assert_agent_errors("listen: { remote_write: 0.0.0.0:1 }", &error);

        let error = unauthenticated_error(
            "pickle",
            "0.0.0.0:1",
            ", because `users` protects STOMP, POST, remote write and OTLP only",
            "",
        );
        assert_agent_errors(&format!("listen: {{ stomp: 0.0.0.0:2, pickle: 0.0.0.0:1 }}, {users}"), &error);
    }

    #[test]
    fn client_certificates_protect_only_tls_listeners() {
        let expected = [
            unauthenticated_error("stomp", "0.0.0.0:4", "", "add `users` to `a`, "),
            unauthenticated_error("http", "0.0.0.0:5", "", ""),
        ];
        assert_agent_errors(&format!("{TLS}, client_ca: /ca }}"), &expected.join("\n"));

        let error =
            unauthenticated_error("stomp+tls", "0.0.0.0:1", "", "add `users` or `tls.client_ca` to `a`, ");
        assert_agent_errors("listen: { stomp+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k }", &error);
        parse_agent(
            "listen: { stomp+tls: 0.0.0.0:1, https: 0.0.0.0:2 }, tls: { cert: /c, key: /k, client_ca: /ca }",
        );
    }

    #[test]
    fn beyond_loopback_needs_open() {
        let all = "listen: { stomp: 0.0.0.0:1, graphite: 192.0.2.1:2, http: '[::]:3' }";
        let expected = [
            unauthenticated_error("stomp", "0.0.0.0:1", "", "add `users` to `a`, "),
            unauthenticated_error("graphite", "192.0.2.1:2", "", ""),
            unauthenticated_error("http", "[::]:3", "", ""),
        ];

        assert_agent_errors(all, &expected.join("\n"));
        assert_agent_errors(&format!("open: false, {all}"), &expected.join("\n"));
        parse_agent(&format!("open: true, {all}"));
        parse_agent("listen: { stomp: '[::1]:1', graphite: 127.1.2.3:2, http: '[::ffff:127.0.0.1]:3' }");
    }

    #[test]
    fn a_consumer_beyond_loopback_needs_open_too() {
        let text = |open| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  \
                 c: {{ from: eu, graphite: [g], {open} listen: {{ http: 0.0.0.0:1 }} }}"
            )
        };

        assert_errors(
            &text(""),
            "line 4: consumers.c.listen.http: 0.0.0.0:1 is reachable from other hosts without authentication; listen \
             on 127.0.0.1, or set `open: [http]` for `c`",
        );
        assert!(crate::Topology::parse(&text("open: true,")).is_ok());
    }

    #[test]
    fn an_open_list_allows_only_its_listeners() {
        let listen = "listen: { graphite: 0.0.0.0:1, http: 0.0.0.0:2 }";
        parse_agent(&format!("open: [graphite, http], {listen}"));

        let error = unauthenticated_error("http", "0.0.0.0:2", "", "");
        assert_agent_errors(
            &format!("open: [graphite], {listen}"),
            &error.replace("[http]", "[graphite, http]"),
        );
        for nothing in ["[]", "~", "None", "no"] {
            assert_agent_errors(
                &format!("open: {nothing}, listen: {{ stomp: 127.0.0.1:1, http: 0.0.0.0:2 }}"),
                &error,
            );
        }

        assert_agent_errors(
            &format!("open: [grahpite], {listen}"),
            "line 4: agents.a.open[0]: `grahpite` is not a listener; did you mean `graphite`?",
        );
    }
}
