//! Reads the consumers, which drain a broker or an agent into a database.

use std::sync::Arc;

use super::brokers::PREFER_FIRST;
use super::credentials::{LOGIN, PASSCODE_FILE};
use super::fault_list::{Checked, FaultText, by_ref, every};
use super::listeners::{CONSUMER_KEYS, Listeners};
use super::nodes::{DialDraft, NodeDraft};
use super::pacing::{FRESH_FIRST, MAX_RATE};
use super::proxies::PROXY;
use super::section::Section;
use super::shape::{Key, Shape};
use super::spools::{self, Spool};
use super::tls;
use super::value::Value;
use super::{addresses, graphite, pacing, prometheus, rings, rules};
use crate::model::{Consumer, Database, Endpoint, Queue, Ring, StompUpstream};
use crate::names::plain;
use crate::yaml::Node;

pub(crate) const KEYS: &[Key] = &[
    Key::required("from", Shape::Text, "The broker or agent to drain."),
    Key::new(
        "graphite",
        Shape::AnyOf(&[Shape::Text, Shape::List(&Shape::Text), Shape::Map(rings::KEYS)]),
        "The addresses of Graphite, such as 127.0.0.1:2003. Each of them may take every metric. Or a cluster with a hash `ring`.",
    ),
    Key::new(
        "to",
        Shape::AnyOf(&[Shape::Text, Shape::List(&Shape::Text), Shape::Map(prometheus::KEYS)]),
        "The database, instead of `graphite`: graphite://HOST:PORT or a list of those, prometheus+https://HOST/api/v1/write, or a map with this `url`.",
    ),
    graphite::CONNECTIONS,
    graphite::CONFIRM,
    Key::new("spool", Shape::Map(spools::KEYS), "Where metrics wait for the stores of a `ring`."),
    rules::RULES,
    Key::new("queue", Shape::Text, "The queue to drain, by default the default queue."),
    LOGIN,
    PASSCODE_FILE,
    Key::new("tls", Shape::Map(tls::NODE_KEYS), "The certificate of this node, and the CAs to trust."),
    Key {
        about: "The proxy on the way to `from`: http://HOST:PORT, socks5://HOST:PORT, or a map with this `url` and a login.",
        ..PROXY
    },
    PREFER_FIRST,
    FRESH_FIRST,
    MAX_RATE,
    Key::new("host", Shape::Text, "The name or address of the machine that it runs on."),
    Key::new("open", Shape::Flag, "Allow listeners that other machines can reach without protection."),
    Key::new("listen", Shape::Map(CONSUMER_KEYS), "The listeners. By default there is none."),
];
const GRAPHITE_FIX: &str = "write a list such as [127.0.0.1:2003]";
const TO_FIX: &str = "write graphite://HOST:PORT or prometheus+https://HOST/api/v1/write";

/// Default number of connections to Graphite.
const CONNECTIONS: usize = 4;

/// A consumer whose `from` is not resolved yet.
pub(crate) struct ConsumerDraft<'c> {
    /// The consumer without the node and the queue that it drains. With a ring, its database has the addresses of all stores.
    /// `None` if its database is faulty.
    pub(crate) model: Option<Consumer>,
    pub(crate) node: NodeDraft<'c>,
    pub(crate) dial: DialDraft<'c>,
    pub(crate) section: Section<'c>,
    pub(crate) from: Checked<Value<'c>>,
    /// Its ring, and the spool that a ring needs.
    pub(crate) ring: Option<(Arc<Ring>, Spool<'c>)>,
}

impl<'c> ConsumerDraft<'c> {
    pub(crate) fn read(name: &'c str, at: &Value<'c>) -> Checked<ConsumerDraft<'c>> {
        let section = Section::open(at.clone(), KEYS)?;
        let node = NodeDraft::read(&section, name, Listeners::of_consumer);
        let from = section.need("from", "name the broker or agent to drain", |at| Ok(at.clone()));
        let ring = ring(&section, name);
        let database = match &ring {
            Ok(Some((ring, _))) => pool(&section, Ok(ring.endpoints())),
            Ok(None) => database(&section),
            Err(_) => None,
        };
        let pacing = pacing::read(&section);
        let mut dial = DialDraft::read(&section, |_| by_ref(&node.tls).map(|_| node.client_tls()));
        dial.tls_at.take_if(|_| node.listeners.as_ref().map_or(true, |it| it.has(|key| key.is_tls)));
        let rules = rules::read(&section).unwrap_or_default();
        let model = database.map(|database| Consumer {
            name: name.to_owned(),
            host: node.host.clone().unwrap_or_default(),
            from: String::new(),
            broker: StompUpstream::default(),
            queue: String::new(),
            pacing: if database.needs_order() { pacing.strict() } else { pacing },
            database,
            rules,
            listen: node.listen(),
            tls: node.server_tls(),
            client_tls: node.client_tls(),
        });
        Ok(ConsumerDraft { model, node, dial, section, from, ring: ring.unwrap_or_default() })
    }

    /// The name of the node that it drains.
    pub(crate) fn from(&self) -> Option<&'c str> {
        match self.from.as_ref().ok()?.node() {
            Node::Text(name) => Some(name),
            _ => None,
        }
    }

    /// The queue that it drains, if it can be read.
    pub(crate) fn queue<'q>(&'q self, queues: &'q [Queue]) -> Option<&'q str> {
        match self.section.get("queue").map(Value::node) {
            Some(Node::Text(name)) => Some(name),
            Some(_) => None,
            None => queues.first().map(|queue| &*queue.name),
        }
    }

    /// The addresses of its Graphite.
    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        match self.model.as_ref().map(|consumer| &consumer.database) {
            Some(Database::Graphite(graphite)) => &graphite.endpoints,
            _ => &[],
        }
    }

    /// The value that names its Graphite, for the place of a fault.
    pub(crate) fn graphite_at(&self) -> &Value<'c> {
        self.section.get("to").or(self.section.get("graphite")).unwrap_or(self.section.at())
    }
}

fn ring<'c>(section: &Section<'c>, name: &str) -> Checked<Option<(Arc<Ring>, Spool<'c>)>> {
    let is_ring = |at: &&Value<'_>| matches!(at.node(), Node::Map(_)) && section.get("to").is_none();
    match (section.get("graphite").filter(is_ring), section.get("spool")) {
        (Some(at), _) => {
            let (ring, spool) = (rings::read(at), Spool::read(section, name));
            Ok(Some((ring?, spool?)))
        }
        (None, Some(at)) => Err(at.fault("has no effect without a `ring`", "remove the key")),
        (None, None) => Ok(None),
    }
}

fn database(section: &Section<'_>) -> Option<Database> {
    let Some(to) = section.get("to") else {
        let fix = "write a list such as [127.0.0.1:2003], or name the database under `to`";
        let endpoints = section.need("graphite", fix, |at| graphites(at, listed_graphite));
        return pool(section, endpoints);
    };
    if let Some(at) = section.get("graphite") {
        at.fault("has no effect beside `to`", "remove the key");
    }
    if names_graphite(to) {
        return pool(section, graphites(to, pooled_graphite));
    }
    let database = remote_write(to)?;
    for at in ["connections", "confirm", "fresh_first"].iter().filter_map(|key| section.get(key)) {
        at.fault("has no effect on Prometheus remote write", "remove the key");
    }
    Some(database)
}

/// Whether `to` is meant for Graphite. No other database has a list of addresses.
fn names_graphite(to: &Value<'_>) -> bool {
    match to.node() {
        Node::Text(text) => text.starts_with("graphite://"),
        node => matches!(node, Node::List(_)),
    }
}

fn graphites(at: &Value<'_>, parse: fn(&str) -> Result<Endpoint, FaultText>) -> Checked<Vec<Endpoint>> {
    every(at.one_or_more(GRAPHITE_FIX)?.iter().map(|item| item.parse(parse)))
}

/// An address under `graphite`.
fn listed_graphite(text: &str) -> Result<Endpoint, FaultText> {
    match prometheus::url(text) {
        Ok(Some(_)) => Err(FaultText::new("is remote write, and no Graphite", "write it under `to`")),
        _ => addresses::graphite(text),
    }
}

/// The address of a Graphite under `to`. It has a scheme, as that of a link.
fn pooled_graphite(text: &str) -> Result<Endpoint, FaultText> {
    match addresses::split_scheme(text)? {
        Some(("graphite", _)) => addresses::graphite(text),
        _ => Err(FaultText::new(
            format!("`{}` cannot be in a list", plain(text)),
            "list only addresses like graphite://HOST:PORT, or write one address without brackets",
        )),
    }
}

/// The address of remote write, or a map with its settings.
fn remote_write(at: &Value<'_>) -> Option<Database> {
    let url = |at: &Value<'_>| {
        at.parse(|text| match prometheus::url(text)? {
            Some(url) => Ok(url),
            None if text.starts_with("graphite://") => {
                Err(FaultText::new("is only for remote write", format!("write `to: {}`", plain(text))))
            }
            None => Err(FaultText::new(format!("`{}` is no address of a database", plain(text)), TO_FIX)),
        })
    };
    let section = match at.node() {
        Node::Map(_) => Section::open(at.clone(), prometheus::KEYS).ok()?,
        _ => Section::short("url", at),
    };
    let url = section.need("url", "write prometheus+https://HOST/api/v1/write", url);
    prometheus::database(&section, url.ok(), &DialDraft::read(&section, tls::client))
}

fn pool(section: &Section<'_>, endpoints: Checked<Vec<Endpoint>>) -> Option<Database> {
    Some(graphite::pool(section, endpoints.unwrap_or_default(), CONNECTIONS))
        .filter(|it| !it.endpoints().is_empty())
}

#[cfg(test)]
mod tests {
    use crate::model::Protocol::Pages;
    use std::net::SocketAddr;
    use std::path::Path;

    use crate::Topology;
    use crate::model::{Consumer, Database, GraphiteConfirm, GraphiteUpstream};
    use crate::tests::check;

    fn text(settings: &str) -> String {
        format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  c: {{ {settings} }}\n")
    }

    fn check_consumer(settings: &str, expected: &str) {
        check(&text(settings), expected);
    }

    fn graphite(consumer: &Consumer) -> &GraphiteUpstream {
        let Database::Graphite(graphite) = &consumer.database else { panic!() };
        graphite
    }

    #[test]
    fn a_consumer_can_write_to_prometheus() {
        let read = |to: &str| {
            let consumer =
                Topology::parse(&text(&format!("from: eu, to: {to}"))).unwrap().consumers.remove(0);
            assert!(!consumer.pacing.fresh_first, "remote write needs strict order");
            let Database::Prometheus(prometheus) = consumer.database else { panic!() };
            (prometheus.url.to_string(), prometheus.passcode_file)
        };
        assert_eq!(read("prometheus+http://p"), ("http://p:80/api/v1/write".to_owned(), None));
        let token = read("{ url: 'prometheus+https://p', passcode_file: /token }");
        assert_eq!(token, ("https://p:443/api/v1/write".to_owned(), Some("/token".into())));
        check_consumer(
            "from: eu, to: 'prometheus+http://p', confirm: kernel",
            "line 4: consumers.c.confirm: has no effect on Prometheus remote write; remove the key",
        );
    }

    #[test]
    fn a_consumer_takes_the_address_of_graphite_as_a_link_does() {
        let read = |database: &str| {
            let settings =
                format!("from: eu, {database}, connections: 2, confirm: kernel, fresh_first: false");
            Topology::parse(&text(&settings)).unwrap_or_else(|faults| panic!("{faults}"))
        };
        for form in
            ["to: 'graphite://g'", "to: ['graphite://g:2003']", "graphite: 'graphite://g'", "graphite: g"]
        {
            assert_eq!(read(form), read("graphite: [g]"), "{form}");
        }
        assert_eq!(read("to: ['graphite://g', 'graphite://[::1]:7']"), read("graphite: [g, '[::1]:7']"));
    }

    #[test]
    fn a_misplaced_address_gets_its_remedy() {
        for (database, expected) in [
            ("to: 'g:2003'", format!("to: `g:2003` is no address of a database; {}", super::TO_FIX)),
            (
                "to: { url: 'graphite://g' }",
                "to.url: is only for remote write; write `to: graphite://g`".into(),
            ),
            (
                "graphite: 'prometheus+http://p'",
                "graphite: is remote write, and no Graphite; write it under `to`".into(),
            ),
            ("graphite: g, to: 'graphite://g'", "graphite: has no effect beside `to`; remove the key".into()),
        ] {
            check_consumer(&format!("from: eu, {database}"), &format!("line 4: consumers.c.{expected}"));
        }
        let circle = "mesh: m\nagents: { a: {} }\nconsumers: { c: { from: a, to: 'graphite://127.0.0.1' } }";
        let faults = Topology::parse(circle).unwrap_err().to_string();
        assert!(faults.starts_with("line 3: consumers.c.to: "), "{faults}");
    }

    #[test]
    fn a_consumer_has_defaults() {
        let mesh = Topology::parse(&text("from: eu, graphite: [g]")).unwrap();
        let consumer = &mesh.consumers[0];
        assert_eq!((&*consumer.from, &consumer.broker), ("eu", &mesh.brokers[0].stomp));
        let graphite = graphite(consumer);
        assert_eq!((graphite.connections, graphite.confirm), (4, GraphiteConfirm::HalfClose));
        assert_eq!((&*consumer.queue, consumer.listen.plain(Pages)), ("/queue/graphite", None));
    }

    #[test]
    fn the_settings_of_a_consumer_are_read() {
        let settings =
            "from: eu, graphite: [g, 'h:7'], connections: 9, confirm: kernel, listen: { http: 127.0.0.1:8 }";
        let consumer = Topology::parse(&text(settings)).unwrap().consumers.remove(0);
        let graphite = graphite(&consumer);
        let endpoints: Vec<_> = graphite.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["g:2003", "h:7"]);
        assert_eq!((graphite.connections, graphite.confirm), (9, GraphiteConfirm::Kernel));
        assert_eq!(consumer.listen.plain(Pages), Some(SocketAddr::from(([127, 0, 0, 1], 8))));
    }

    #[test]
    fn a_consumer_has_a_broker_and_a_graphite() {
        check_consumer(
            "connections: 1",
            "line 4: consumers.c.from: is missing; name the broker or agent to drain\n\
             line 4: consumers.c.graphite: is missing; write a list such as [127.0.0.1:2003], or name the database under `to`",
        );
    }

    #[test]
    fn a_consumer_has_only_http_listeners() {
        check_consumer(
            "from: eu, graphite: [g], listen: { stomp: 127.0.0.1:1 }",
            "line 4: consumers.c.listen.stomp: there is no key `stomp` here; the keys here are `http`, `https`",
        );
    }

    #[test]
    fn a_consumer_can_serve_https() {
        let settings = "from: eu, graphite: [g], listen: { https: 127.0.0.1:8 }";
        let tls = "tls: { cert: /c, key: /k, client_ca: /ca }";
        let consumer = Topology::parse(&text(&format!("{settings}, {tls}"))).unwrap().consumers.remove(0);
        assert_eq!(
            (consumer.listen.plain(Pages), consumer.listen.tls(Pages)),
            (None, Some(SocketAddr::from(([127, 0, 0, 1], 8))))
        );
        assert_eq!(consumer.tls.unwrap().client_ca.as_deref(), Some(Path::new("/ca")));
        check_consumer(
            settings,
            "line 4: consumers.c.listen.https: has no certificate to show; add `tls: { cert: /etc/packetboat/c.pem, key: \
             /etc/packetboat/c.key }` to `c`",
        );
        check_consumer(
            &format!("from: eu, graphite: [g], {tls}"),
            "line 4: consumers.c.tls.client_ca: has no effect without a TLS listener; add `https` to `listen`, or remove the \
             key\n\
             line 4: consumers.c.tls: has no effect on `eu`, which is not reached over TLS; write stomp+tls:// in its \
             `urls`, or remove the key",
        );
    }

    #[test]
    fn consumers_share_the_ports_of_their_host() {
        let c = |name, host| {
            format!("{name}: {{ from: eu, graphite: [g], {host} listen: {{ http: 127.0.0.1:8 }} }}")
        };
        let text = |a, b| {
            format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  {a}\n  {b}\n")
        };
        check(
            &text(c("x", "host: h,"), c("y", "host: h,")),
            "line 5: consumers.y.listen.http: port 8 is taken by consumers.x.listen.http on line 4, on the same host; give \
             one of them another port",
        );
        assert!(Topology::parse(&text(c("x", "host: h,"), c("y", "host: i,"))).is_ok());
    }
}
