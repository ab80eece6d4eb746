//! Reads the listeners of nodes. Each needs a port of its own. If other machines can reach a listener, it
//! needs a guard or `open: true`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use super::addresses::{self, GRAPHITE_PORT, HTTP_PORT, STOMP_PORT};
use super::credentials::absolute;
use super::fault_list::{Checked, FaultText};
use super::section::Section;
use super::shape::{Key, Shape};
use super::tls::NodeTls;
use super::value::Value;
use crate::model::UNIX_PATH_BYTES_MAX;

const STOMP_TLS: &str = "stomp+tls";
const POST_TLS: &str = "post+tls";
const REMOTE_WRITE_TLS: &str = "remote_write+tls";
pub(crate) const AGENT_KEYS: &[Key] = &[
    Key::new("stomp", Shape::Text, "The address for STOMP, such as 127.0.0.1:61613."),
    Key::new(STOMP_TLS, Shape::Text, "The address for STOMP over TLS, such as 0.0.0.0:61614."),
    Key::new(
        "graphite",
        Shape::Text,
        "The address for Graphite plaintext over TCP and UDP, such as 127.0.0.1:2003.",
    ),
    Key::new(
        "graphite+tls",
        Shape::Text,
        "The address for Graphite plaintext over TLS, such as 0.0.0.0:2004.",
    ),
    Key::new("post", Shape::Text, "The address for metric lines by HTTP POST, such as 127.0.0.1:2005."),
    Key::new(POST_TLS, Shape::Text, "The same over TLS."),
    Key::new("remote_write", Shape::Text, "The address for Prometheus remote write, such as 127.0.0.1:9201."),
    Key::new(REMOTE_WRITE_TLS, Shape::Text, "The same over TLS."),
    Key::new("pickle", Shape::Text, "The address for carbon's pickle protocol, such as 127.0.0.1:2004."),
    Key::new(
        "unix",
        Shape::Text,
        "The path of a Unix socket for Graphite plaintext, such as /run/packetboat/edge.sock.",
    ),
    HTTP,
    HTTPS,
];
pub(crate) const CONSUMER_KEYS: &[Key] = &[HTTP, HTTPS];
const HTTP: Key =
    Key::new("http", Shape::Text, "The address for metrics and status, such as 127.0.0.1:9613.");
const HTTPS: Key = Key::new("https", Shape::Text, "The same over TLS.");
const WAYS_IN: [&str; 10] = [
    "stomp",
    STOMP_TLS,
    "graphite",
    "graphite+tls",
    "post",
    POST_TLS,
    "remote_write",
    REMOTE_WRITE_TLS,
    "pickle",
    "unix",
];

/// A listener, and its place in the file.
#[derive(Clone)]
pub(crate) struct Listener<'c> {
    pub(crate) at: Value<'c>,
    pub(crate) owner: &'c str,
    /// The key of a default listener that the file does not mention.
    default: Option<&'static str>,
    pub(crate) addr: SocketAddr,
}

/// A Unix socket, and its place in the file.
#[derive(Clone)]
pub(crate) struct UnixSocket<'c> {
    pub(crate) at: Value<'c>,
    pub(crate) path: PathBuf,
}

/// The listeners of one node. Faulty ones are reported already.
pub(crate) struct Listeners<'c> {
    pub(crate) stomp: Checked<Option<Listener<'c>>>,
    pub(crate) stomp_tls: Checked<Option<Listener<'c>>>,
    pub(crate) graphite: Checked<Option<Listener<'c>>>,
    pub(crate) graphite_tls: Checked<Option<Listener<'c>>>,
    pub(crate) post: Checked<Option<Listener<'c>>>,
    pub(crate) post_tls: Checked<Option<Listener<'c>>>,
    pub(crate) remote_write: Checked<Option<Listener<'c>>>,
    pub(crate) remote_write_tls: Checked<Option<Listener<'c>>>,
    pub(crate) pickle: Checked<Option<Listener<'c>>>,
    pub(crate) unix: Checked<Option<UnixSocket<'c>>>,
    pub(crate) http: Checked<Option<Listener<'c>>>,
    pub(crate) https: Checked<Option<Listener<'c>>>,
}

impl<'c> Listeners<'c> {
    /// The listeners of an agent. Without `listen`, these are `stomp`, `graphite` and `http` on loopback.
    pub(crate) fn of_agent(agent: &Section<'c>, owner: &'c str) -> Checked<Listeners<'c>> {
        let Some(at) = agent.get("listen") else {
            let on_loopback = |key, port| {
                let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                Ok(Some(Listener { at: agent.at().clone(), owner, default: Some(key), addr }))
            };
            return Ok(Listeners {
                stomp: on_loopback("stomp", STOMP_PORT),
                stomp_tls: Ok(None),
                graphite: on_loopback("graphite", GRAPHITE_PORT),
                graphite_tls: Ok(None),
                post: Ok(None),
                post_tls: Ok(None),
                remote_write: Ok(None),
                remote_write_tls: Ok(None),
                pickle: Ok(None),
                unix: Ok(None),
                http: on_loopback("http", HTTP_PORT),
                https: Ok(None),
            });
        };
        let section = Section::open(at.clone(), AGENT_KEYS)?;
        let fetches = ["collect", "poll"].iter().any(|key| agent.get(key).is_some());
        if WAYS_IN.iter().all(|key| section.get(key).is_none()) && !fetches {
            let fix = "add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
            at.fault("names no listener that takes metrics in", fix);
        }
        Ok(Listeners {
            stomp: read(&section, owner, "stomp"),
            stomp_tls: read(&section, owner, STOMP_TLS),
            graphite: read(&section, owner, "graphite"),
            graphite_tls: read(&section, owner, "graphite+tls"),
            post: read(&section, owner, "post"),
            post_tls: read(&section, owner, POST_TLS),
            remote_write: read(&section, owner, "remote_write"),
            remote_write_tls: read(&section, owner, REMOTE_WRITE_TLS),
            pickle: read(&section, owner, "pickle"),
            unix: section.read("unix", |at| Ok(UnixSocket { at: at.clone(), path: at.parse(unix_path)? })),
            http: read(&section, owner, "http"),
            https: read(&section, owner, "https"),
        })
    }

    /// The listeners of a consumer, which may only be `http` and `https`.
    pub(crate) fn of_consumer(consumer: &Section<'c>, owner: &'c str) -> Checked<Listeners<'c>> {
        let (mut http, mut https) = (Ok(None), Ok(None));
        if let Some(at) = consumer.get("listen") {
            let section = Section::open(at.clone(), CONSUMER_KEYS)?;
            (http, https) = (read(&section, owner, "http"), read(&section, owner, "https"));
        }
        let none = || Ok(None);
        Ok(Listeners {
            stomp: none(),
            stomp_tls: none(),
            graphite: none(),
            graphite_tls: none(),
            post: none(),
            post_tls: none(),
            remote_write: none(),
            remote_write_tls: none(),
            pickle: none(),
            unix: Ok(None),
            http,
            https,
        })
    }

    /// All listeners with a port that could be read.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Listener<'c>> {
        self.in_clear().into_iter().chain(self.over_tls()).filter_map(found)
    }

    fn in_clear(&self) -> [&Checked<Option<Listener<'c>>>; 6] {
        [&self.stomp, &self.graphite, &self.post, &self.remote_write, &self.pickle, &self.http]
    }

    fn over_tls(&self) -> [&Checked<Option<Listener<'c>>>; 5] {
        [&self.stomp_tls, &self.graphite_tls, &self.post_tls, &self.remote_write_tls, &self.https]
    }

    /// Without `open: true`, a listener must be on loopback or have a guard. `users` guard STOMP, POST and
    /// remote write, and client certificates guard TLS listeners.
    pub(crate) fn check_open(&self, open: bool, guards: Guards) {
        let by_users = [
            &self.stomp,
            &self.stomp_tls,
            &self.post,
            &self.post_tls,
            &self.remote_write,
            &self.remote_write_tls,
        ];
        let by_certificates = self.over_tls();
        let is_among = |listener: &Listener<'_>, group: &[&Checked<Option<Listener<'_>>>]| {
            group.iter().filter_map(|one| found(one)).any(|one| std::ptr::eq(one, listener))
        };
        for listener in self.all().filter(|listener| !open && !listener.is_loopback()) {
            let users_could = is_among(listener, &by_users);
            let certificates_could = is_among(listener, &by_certificates);
            if users_could && guards.users || certificates_could && guards.certificates {
                continue;
            }
            let owner = listener.owner;
            let mut message = format!("{} can be reached from other machines, by anybody", listener.addr);
            if guards.users {
                message.push_str(", for `users` guard STOMP, POST and remote write only");
            }
            let guard = match (users_could, certificates_could) {
                (true, true) => format!("give `{owner}` `users` or a `tls.client_ca`, "),
                (true, false) => format!("give `{owner}` `users`, "),
                (false, true) => format!("give `{owner}` a `tls.client_ca`, "),
                (false, false) => String::new(),
            };
            let fix = format!("listen on 127.0.0.1, {guard}or say `open: true` for `{owner}`");
            listener.at.fault(message, fix);
        }
    }

    /// Reports a TLS listener without a certificate, and a `client_ca` without a TLS listener.
    pub(crate) fn check_tls(&self, node: &Section<'c>, tls: Option<&NodeTls>) {
        let over_tls: Vec<_> = self.over_tls().into_iter().filter_map(found).collect();
        if let (Some(at), Some(NodeTls { client_ca: Some(_), .. }), []) =
            (node.get("tls"), tls, &over_tls[..])
            && self.over_tls().iter().all(|listener| listener.is_ok())
        {
            let key = if node.get("from").is_some() { "https" } else { STOMP_TLS };
            let fix = format!("add `{key}` to `listen`, or remove the key");
            at.fault_at("client_ca", "has no effect without a TLS listener", fix);
        }
        if tls.is_none_or(|tls| tls.client.identity.is_none()) {
            for listener in over_tls {
                let owner = listener.owner;
                let fix = format!(
                    "add `tls: {{ cert: /etc/packetboat/{owner}.pem, key: /etc/packetboat/{owner}.key }}` to `{owner}`"
                );
                listener.at.fault("has no certificate to show", fix);
            }
        }
    }

    pub(crate) fn has_https(&self) -> bool {
        !matches!(self.https, Ok(None))
    }

    /// Whether it has a listener that asks for a login. A faulty one counts.
    pub(crate) fn has_logins(&self) -> bool {
        let by_http = [&self.post, &self.post_tls, &self.remote_write, &self.remote_write_tls];
        self.has_stomp() || by_http.iter().any(|listener| !matches!(listener, Ok(None)))
    }

    /// Whether it has a STOMP listener, with or without TLS. A faulty one counts.
    pub(crate) fn has_stomp(&self) -> bool {
        !matches!((&self.stomp, &self.stomp_tls), (Ok(None), Ok(None)))
    }
}

/// The guards that keep unknown clients out. A faulty key counts as a guard, because its meaning is unknown.
#[derive(Clone, Copy)]
pub(crate) struct Guards {
    /// The node has `users`, and each needs a passcode or a certificate.
    pub(crate) users: bool,
    /// The TLS listeners ask clients for a certificate.
    pub(crate) certificates: bool,
}

fn found<'l, 'c>(listener: &'l Checked<Option<Listener<'c>>>) -> Option<&'l Listener<'c>> {
    listener.as_ref().ok()?.as_ref()
}

fn read<'c>(section: &Section<'c>, owner: &'c str, key: &'static str) -> Checked<Option<Listener<'c>>> {
    section.read(key, |at| {
        let addr = at.parse(addresses::listen)?;
        Ok(Listener { at: at.clone(), owner, default: None, addr })
    })
}

fn unix_path(text: &str) -> Result<PathBuf, FaultText> {
    let path = absolute(text)?;
    match path.as_os_str().len() {
        0..=UNIX_PATH_BYTES_MAX => Ok(path),
        bytes => Err(FaultText::new(
            format!("is {bytes} bytes long, and a Unix socket allows {UNIX_PATH_BYTES_MAX}"),
            "choose a shorter path, such as /run/packetboat/edge.sock",
        )),
    }
}

impl Listener<'_> {
    pub(crate) fn is_loopback(&self) -> bool {
        self.ip().is_loopback()
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// The place of the listener in the file, for a message.
    pub(crate) fn place(&self) -> String {
        format!("{}{}", self.at.path(), self.note())
    }

    pub(crate) fn note(&self) -> String {
        self.default.map_or_else(String::new, |key| format!(" ({key}, by default)"))
    }

    /// Whether one machine cannot have both listeners. An unspecified address collides with every other one,
    /// even of the other IP version, because Linux binds `[::]` that way.
    pub(crate) fn collides(&self, other: &Listener<'_>) -> bool {
        self.addr.port() == other.addr.port()
            && (self.ip() == other.ip() || self.ip().is_unspecified() || other.ip().is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{agent, check, check_agent};

    #[test]
    fn listen_opens_only_the_named_listeners() {
        let listen = agent("listen: { stomp: 127.0.0.1:7 }").listen;
        assert_eq!(
            (listen.stomp.map(|addr| addr.port()), listen.graphite, listen.http),
            (Some(7), None, None)
        );
    }

    #[test]
    fn an_agent_without_an_input_is_a_fault() {
        let rest = "names no listener that takes metrics in; add `stomp: 127.0.0.1:61613` or `graphite: 127.0.0.1:2003`";
        check_agent("listen: { http: 127.0.0.1:1 }", &format!("line 4: agents.a.listen: {rest}"));
        check_agent("listen:", &format!("line 4: agents.a.listen: {rest}"));
        agent("listen: { graphite+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k }");
        agent("listen: { http: 127.0.0.1:1 }, collect: eu, serve: false");
    }

    #[test]
    fn a_unix_socket_needs_a_short_absolute_path() {
        let path = format!("/{}", "x".repeat(106));
        assert_eq!(agent(&format!("listen: {{ unix: {path} }}")).listen.unix, Some(path.clone().into()));
        check_agent(
            &format!("listen: {{ unix: {path}x }}"),
            "line 4: agents.a.listen.unix: is 108 bytes long, and a Unix socket allows 107; choose a shorter path, \
             such as /run/packetboat/edge.sock",
        );
        check_agent(
            "listen: { unix: edge.sock }",
            "line 4: agents.a.listen.unix: `edge.sock` is a relative path; write the whole path, from / on (`~` and \
             `$` are not expanded)",
        );
    }

    fn not_open(key: &str, addr: &str, why: &str, guard: &str) -> String {
        format!(
            "line 4: agents.a.listen.{key}: {addr} can be reached from other machines, by anybody{why}; \
             listen on 127.0.0.1, {guard}or say `open: true` for `a`"
        )
    }

    const TLS: &str = "listen: { stomp+tls: 0.0.0.0:1, graphite+tls: 0.0.0.0:2, https: 0.0.0.0:3, stomp: 0.0.0.0:4, http: 0.0.0.0:5 }, \
         tls: { cert: /c, key: /k";

    #[test]
    fn users_protect_only_the_stomp_listeners() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        let why = ", for `users` guard STOMP, POST and remote write only";
        let expected = [
            not_open("http", "0.0.0.0:5", why, ""),
            not_open("graphite+tls", "0.0.0.0:2", why, "give `a` a `tls.client_ca`, "),
            not_open("https", "0.0.0.0:3", why, "give `a` a `tls.client_ca`, "),
        ];
        check_agent(&format!("{TLS} }}, {users}"), &expected.join("\n"));
        agent(&format!("listen: {{ stomp: 0.0.0.0:1 }}, {users}"));
    }

    #[test]
    fn remote_write_has_the_guards_of_post_and_pickle_has_none() {
        let users = "users: { x: { passcode_hash_file: /x } }";
        agent(&format!("listen: {{ remote_write: 0.0.0.0:1 }}, {users}"));
        agent("listen: { remote_write+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k, client_ca: /ca }");
        let open = not_open("remote_write", "0.0.0.0:1", "", "give `a` `users`, ");
        check_agent("listen: { remote_write: 0.0.0.0:1 }", &open);
        let open =
            not_open("pickle", "0.0.0.0:1", ", for `users` guard STOMP, POST and remote write only", "");
        check_agent(&format!("listen: {{ stomp: 0.0.0.0:2, pickle: 0.0.0.0:1 }}, {users}"), &open);
    }

    #[test]
    fn client_certificates_protect_only_tls_listeners() {
        let expected =
            [not_open("stomp", "0.0.0.0:4", "", "give `a` `users`, "), not_open("http", "0.0.0.0:5", "", "")];
        check_agent(&format!("{TLS}, client_ca: /ca }}"), &expected.join("\n"));
        let open = not_open("stomp+tls", "0.0.0.0:1", "", "give `a` `users` or a `tls.client_ca`, ");
        check_agent("listen: { stomp+tls: 0.0.0.0:1 }, tls: { cert: /c, key: /k }", &open);
        agent(
            "listen: { stomp+tls: 0.0.0.0:1, https: 0.0.0.0:2 }, tls: { cert: /c, key: /k, client_ca: /ca }",
        );
    }

    #[test]
    fn beyond_loopback_needs_open() {
        let all = "listen: { stomp: 0.0.0.0:1, graphite: 192.0.2.1:2, http: '[::]:3' }";
        let expected = [
            not_open("stomp", "0.0.0.0:1", "", "give `a` `users`, "),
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
            "line 4: consumers.c.listen.http: 0.0.0.0:1 can be reached from other machines, by anybody; \
             listen on 127.0.0.1, or say `open: true` for `c`",
        );
        assert!(crate::Topology::parse(&text("open: true,")).is_ok());
    }
}
