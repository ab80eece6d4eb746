//! Parses consumers, which read from a broker or an agent and write to databases.

pub(crate) mod databases;

use self::databases::ConsumerDatabase;
use super::collects::SHARED_STORAGE;
use super::connections::{ConnectionSettingsDraft, LOGIN, PASSCODE_FILE, PREFER_FIRST};
use super::links::{LocatedNodeName, read_source_node};
use super::listeners::{CONSUMER_KEYS, ListenerDrafts};
use super::nodes::{self, NodeDraft};
use super::pacing::{self, FRESH_FIRST, MAX_RATE};
use super::proxies::PROXY;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::spools::{self, SpoolSettingsDraft};
use super::value::{ConfigCheckResult, ConfigValue};
use super::{graphite, graphite_web, prometheus, rules};
use crate::model::{Consumer, HoldRetention, QueueSettings, StompUpstream};
use crate::yaml::YamlNode;

pub(crate) const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required("from", ConfigValueType::Text, "The broker or agent to consume from."),
    ConfigKeySpec::new(
        "graphite",
        ConfigValueType::AnyOf(&[
            ConfigValueType::Text,
            ConfigValueType::List(&ConfigValueType::Text),
            ConfigValueType::Map(graphite::RING_KEYS),
        ]),
        "A Graphite address such as 127.0.0.1:2003, a list of them for failover, or a sharded cluster with a consistent hash \
         `ring`.",
    ),
    ConfigKeySpec::new(
        "to",
        ConfigValueType::AnyOf(&[
            ConfigValueType::Text,
            ConfigValueType::Map(prometheus::KEYS),
            ConfigValueType::List(&ConfigValueType::AnyOf(&[
                ConfigValueType::Text,
                ConfigValueType::Map(prometheus::KEYS),
            ])),
        ]),
        "The database: graphite://HOST:PORT, prometheus+https://HOST/api/v1/write, or a map with a `url`. In a list, or \
         beside `graphite`, each database gets every metric.",
    ),
    SHARED_STORAGE,
    graphite::SPREAD,
    graphite::CONNECTIONS,
    graphite::CONFIRM,
    ConfigKeySpec::new(
        "spool",
        ConfigValueType::Map(spools::KEYS),
        "The disk queue for several databases, or for the shards of a `ring`.",
    ),
    rules::RULES,
    ConfigKeySpec::new(
        "queue",
        ConfigValueType::Text,
        "The queue to consume. Default: the mesh's default queue.",
    ),
    LOGIN,
    PASSCODE_FILE,
    nodes::TLS,
    ConfigKeySpec {
        description: "The proxy for connecting to `from`: http://HOST:PORT, socks5://HOST:PORT, or a map with a `url` and a \
                login.",
        ..PROXY
    },
    PREFER_FIRST,
    FRESH_FIRST,
    MAX_RATE,
    ConfigKeySpec::new("host", ConfigValueType::Text, "The name or address of the consumer's host."),
    nodes::OPEN,
    ConfigKeySpec::new("listen", ConfigValueType::Map(CONSUMER_KEYS), "The listeners. Default: none."),
    ConfigKeySpec {
        description: "Retain the delivered metrics that no agent can replay, or `off`. Default: long enough for `replay_window`, and 6h with a `spool`.",
        ..spools::HOLD
    },
    graphite::REPLAY_WINDOW,
    graphite_web::KEY,
];

/// A consumer whose `from` is not resolved yet.
pub(crate) struct ConsumerConfigDraft<'c> {
    /// The consumer with its first database, and without its source node and queue. `None` if a database is invalid.
    pub(crate) model: Option<Consumer>,
    pub(crate) node: NodeDraft<'c>,
    pub(crate) connection: ConnectionSettingsDraft<'c>,
    pub(crate) from: ConfigCheckResult<LocatedNodeName<'c>>,
    /// Empty if one of them is invalid.
    pub(crate) databases: Vec<ConsumerDatabase>,
    /// Set if it has several databases or a ring, so that it needs a backlog for each.
    pub(crate) spool: Option<SpoolSettingsDraft<'c>>,
}

impl<'c> ConsumerConfigDraft<'c> {
    pub(crate) fn read(name: &'c str, value: &ConfigValue<'c>) -> ConfigCheckResult<ConsumerConfigDraft<'c>> {
        let section = ConfigSection::parse(value, KEYS)?;
        let node = NodeDraft::read(&section, name, ListenerDrafts::read_for_consumer(&section, name));
        let from =
            section.read_required("from", "specify the broker or agent to consume from", read_source_node);

        let databases = databases::read_databases(&section).unwrap_or_default();
        let spool = read_spool(&section, name);
        let database = databases.first().map(|database| database.upstream.clone());

        let hold = match section.get("hold") {
            Some(value) => {
                spools::read_hold(value, spool.as_ref().map(|spool| &spool.settings)).unwrap_or(None)
            }
            None => database.as_ref().and_then(HoldRetention::for_automatic_replay),
        };

        _ = section.read("shared_storage", ConfigValue::read_bool);
        let pacing = pacing::read_pacing(&section, database.as_ref());
        let mut connection = ConnectionSettingsDraft::read(&section, |_| node.client_tls());
        connection.is_tls_shared = match &node.listeners {
            Ok(listeners) => listeners.has_tcp_listener_where(|key| key.is_tls),
            Err(_) => true,
        };

        let rules = section.read_if_valid("rules", rules::read_rules).unwrap_or_default();
        let model = database.map(|database| Consumer {
            name: name.to_owned(),
            host: node.host.clone().unwrap_or_default(),
            from: String::new(),
            broker: StompUpstream::default(),
            queue: String::new(),
            private_queue: None,
            pacing,
            database,
            hold,
            rules,
            listen: node.listen_addresses(),
            tls: node.server_tls(),
            client_tls: node.client_tls().unwrap_or_default(),
        });

        Ok(ConsumerConfigDraft { model, node, connection, from, databases, spool })
    }

    /// The queue to consume, or `None` if the setting is invalid.
    pub(crate) fn queue<'q>(&'q self, queues: &'q [QueueSettings]) -> Option<&'q str> {
        match self.connection.section.get("queue").map(ConfigValue::node) {
            Some(YamlNode::Text(name)) => Some(name),
            Some(_) => None,
            None => queues.first().map(|queue| &*queue.name),
        }
    }
}

/// Parses the `spool` of a consumer that needs one.
fn read_spool<'c>(section: &ConfigSection<'c>, name: &str) -> Option<SpoolSettingsDraft<'c>> {
    if databases::need_spool(section) {
        return SpoolSettingsDraft::read(section, name).ok();
    }

    if let Some(spool) = section.get("spool") {
        spool.report_error("has no effect with a single database that is not a `ring`", "remove the key");
    }
    None
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::path::Path;

    use crate::Topology;
    use crate::model::ListenProtocol::Status;
    use crate::model::{Consumer, DatabaseUpstream, GraphiteConfirmMode, GraphiteUpstream};
    use crate::tests::assert_errors;

    fn topology_yaml(settings: &str) -> String {
        format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  c: {{ {settings} }}\n")
    }

    fn check_consumer(settings: &str, expected: &str) {
        assert_errors(&topology_yaml(settings), expected);
    }

    fn graphite(consumer: &Consumer) -> &GraphiteUpstream {
        let DatabaseUpstream::Graphite(graphite) = &consumer.database else {
            panic!()
        };
        graphite
    }

    #[test]
    fn a_consumer_can_write_to_prometheus() {
        let read = |to: &str| {
            let consumer = Topology::parse(&topology_yaml(&format!("from: eu, to: {to}")))
                .unwrap()
                .consumers
                .remove(0);
            assert!(!consumer.pacing.fresh_first, "remote write needs strict order");
            let DatabaseUpstream::Prometheus(prometheus) = consumer.database else {
                panic!()
            };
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
    fn a_consumer_accepts_the_address_of_graphite_as_a_link_does() {
        let read = |database: &str| {
            let settings =
                format!("from: eu, {database}, connections: 2, confirm: kernel, fresh_first: false");
            Topology::parse(&topology_yaml(&settings)).unwrap_or_else(|errors| panic!("{errors}"))
        };

        for form in
            ["to: 'graphite://g'", "to: ['graphite://g:2003']", "graphite: 'graphite://g'", "graphite: g"]
        {
            assert_eq!(read(form), read("graphite: [g]"), "{form}");
        }
    }

    #[test]
    fn a_consumer_with_several_databases_is_an_agent_with_a_link_to_each() {
        let links = |databases: &str| {
            let mesh = Topology::parse(&topology_yaml(&format!("from: eu, {databases}")))
                .unwrap_or_else(|errors| panic!("{errors}"));
            assert!(mesh.agents[0].is_consumer && mesh.agents[0].collect[0].pacing.fresh_first);

            let links = mesh.agents[0].forward.iter();
            Vec::from_iter(links.map(|link| format!("{} {}", link.name, link.pacing.fresh_first)))
        };

        for databases in [
            "to: ['graphite://g.example', 'prometheus+http://[::1]:8428']",
            "to: [{ url: 'prometheus+http://[::1]:8428' }, 'graphite://g.example'], confirm: kernel",
            "graphite: [g.example, standby], to: 'prometheus+http://[::1]:8428'",
        ] {
            assert_eq!(links(databases), ["g_example_2003 true", "1_8428 false"], "{databases}");
        }
        assert_eq!(links("to: ['graphite://a', 'graphite://b']"), ["a_2003 true", "b_2003 true"]);
        assert_eq!(
            links("graphite: { ring: [a] }, to: 'prometheus+http://p'"),
            ["graphite:a:2003 true", "p_80 false"]
        );
    }

    #[test]
    fn a_shared_setting_of_several_databases_has_one_error() {
        check_consumer(
            "from: eu, to: ['graphite://a', 'graphite://b'], confirm: x",
            "line 4: consumers.c.confirm: `x` is not a valid value; use `half-close` or `kernel`",
        );
    }

    #[test]
    fn a_misplaced_address_gets_its_remedy() {
        for (database, expected) in [
            ("to: 'g:2003'", format!("to: `g:2003` is not a valid database URL; {}", super::databases::TO_FIX)),
            (
                "to: { url: 'graphite://g' }",
                "to.url: is only for remote write; use `to: graphite://g`".into(),
            ),
            (
                "graphite: 'prometheus+http://p'",
                "graphite: is a remote write URL, not a Graphite address; move it to `to`".into(),
            ),
            (
                "graphite: g, to: 'graphite://g'",
                "to: g:2003 is listed twice; remove the duplicate, or write to its tenants from an agent with `collect`"
                    .into(),
            ),
        ] {
            check_consumer(&format!("from: eu, {database}"), &format!("line 4: consumers.c.{expected}"));
        }

        let routing_loop =
            "mesh: m\nagents: { a: {} }\nconsumers: { c: { from: a, to: 'graphite://127.0.0.1' } }";
        let errors = Topology::parse(routing_loop).unwrap_err().to_string();
        assert!(errors.starts_with("line 3: consumers.c.to: "), "{errors}");
    }

    #[test]
    fn a_consumer_has_defaults() {
        let mesh = Topology::parse(&topology_yaml("from: eu, graphite: [g]")).unwrap();
        let consumer = &mesh.consumers[0];
        assert_eq!((&*consumer.from, &consumer.broker), ("eu", &mesh.brokers[0].stomp));

        let graphite = graphite(consumer);
        assert_eq!((graphite.connections, graphite.confirm), (4, GraphiteConfirmMode::HalfClose));
        assert_eq!((&*consumer.queue, consumer.listen.plain_address(Status)), ("/queue/graphite", None));
    }

    #[test]
    fn the_settings_of_a_consumer_are_read() {
        let settings =
            "from: eu, graphite: [g, 'h:7'], connections: 9, confirm: kernel, listen: { http: 127.0.0.1:8 }";
        let consumer = Topology::parse(&topology_yaml(settings)).unwrap().consumers.remove(0);

        let graphite = graphite(&consumer);
        let endpoints: Vec<_> = graphite.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["g:2003", "h:7"]);
        assert_eq!((graphite.connections, graphite.confirm), (9, GraphiteConfirmMode::Kernel));
        assert_eq!(consumer.listen.plain_address(Status), Some(SocketAddr::from(([127, 0, 0, 1], 8))));
    }

    #[test]
    fn a_consumer_has_a_broker_and_a_graphite() {
        check_consumer(
            "connections: 1",
            "line 4: consumers.c.from: is missing; specify the broker or agent to consume from\n\
             line 4: consumers.c.graphite: is missing; use a list such as [127.0.0.1:2003], or specify the database \
             under `to`",
        );
    }

    #[test]
    fn a_consumer_has_only_http_listeners() {
        check_consumer(
            "from: eu, graphite: [g], listen: { stomp: 127.0.0.1:1 }",
            "line 4: consumers.c.listen.stomp: unknown key `stomp`; valid keys are `http`, `https`",
        );
    }

    #[test]
    fn a_consumer_can_serve_https() {
        let settings = "from: eu, graphite: [g], listen: { https: 127.0.0.1:8 }";
        let tls = "tls: { cert: /c, key: /k, client_ca: /ca }";
        let consumer = Topology::parse(&topology_yaml(&format!("{settings}, {tls}")))
            .unwrap()
            .consumers
            .remove(0);

        assert_eq!(
            (consumer.listen.plain_address(Status), consumer.listen.tls_address(Status)),
            (None, Some(SocketAddr::from(([127, 0, 0, 1], 8))))
        );
        assert_eq!(consumer.tls.unwrap().client_ca.as_deref(), Some(Path::new("/ca")));

        check_consumer(
            settings,
            "line 4: consumers.c.listen.https: requires a certificate; add `tls: { cert: /etc/packetboat/c.pem, key: \
             /etc/packetboat/c.key }` to `c`",
        );
        check_consumer(
            &format!("from: eu, graphite: [g], {tls}"),
            "line 4: consumers.c.tls.client_ca: has no effect without a TLS listener; add `https` to `listen`, or \
             remove the key\n\
             line 4: consumers.c.tls: has no effect on `eu`, which does not use TLS; use stomp+tls:// in its `urls`, \
             or remove the key",
        );
    }

    #[test]
    fn consumers_share_the_ports_of_their_host() {
        let consumer_yaml = |name, host| {
            format!("{name}: {{ from: eu, graphite: [g], {host} listen: {{ http: 127.0.0.1:8 }} }}")
        };
        let text = |a, b| {
            format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nconsumers:\n  {a}\n  {b}\n")
        };

        assert_errors(
            &text(consumer_yaml("x", "host: h,"), consumer_yaml("y", "host: h,")),
            "line 5: consumers.y.listen.http: port 8 is already used by consumers.x.listen.http on line 4, on the \
             same host; give one of them a different port",
        );
        assert!(
            Topology::parse(&text(consumer_yaml("x", "host: h,"), consumer_yaml("y", "host: i,"))).is_ok()
        );
    }
}
