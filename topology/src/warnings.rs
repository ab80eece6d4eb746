//! Warns about valid settings that can make a broker or database lose or reorder acknowledged metrics, and about
//! rules that never match. Optional improvements get a hint.

use crate::model::{
    Acks, Agent, Broker, Database, Encoding, Feeds, GraphiteConfirm, GraphiteUpstream, Link, Mesh, Pacing,
    Paths,
};
use crate::remote_write_paths::RemoteWritePaths;
use crate::{Fault, competing, dead_rules};

const QUEUE_TYPE: &str = "x-queue-type";
/// Headers that make a broker drop queued messages or delete the queue.
const DROPPING: [&str; 8] = [
    "expiration",
    "expires",
    "x-message-ttl",
    "x-expires",
    "auto-delete",
    "exclusive",
    "x-max-length",
    "x-max-length-bytes",
];
/// The pickle ports in the default carbon.conf.
const PICKLE_PORTS: [u16; 5] = [2004, 2014, 2024, 2104, 2204];

impl Mesh {
    /// The warnings of `packetboat topology check`.
    pub fn warnings(&self) -> Vec<Fault> {
        self.brokers
            .iter()
            .flat_map(|broker| classic_queue(broker).into_iter().chain(dropping(broker)))
            .chain(lossy_write_paths(self))
            .chain(pickle_ports(self))
            .chain(unordered_receipts(self))
            .chain(competing::warnings(self))
            .chain(ineffective_acks(self))
            .chain(dead_rules::warnings(self))
            .collect()
    }

    /// The hints of `packetboat topology check`.
    pub fn hints(&self) -> Vec<Fault> {
        let feeds = Feeds::of(self);
        let without_acks =
            self.brokers.iter().filter(|it| it.acks.is_none() && feeds.can_acknowledge(&it.name));
        let suggest_acks = |broker: &Broker| {
            Fault::of_key(
                format!("brokers.{}", broker.name),
                "metrics are lost if this broker loses messages that it has confirmed",
                "set `acks: end-to-end` (see docs/acknowledgements.md), or `acks: broker` if programs other than Packetboat read its queues",
            )
        };
        without_acks.map(suggest_acks).chain(self.uncompressed_links()).collect()
    }

    /// Finds links to a broker that default to plain lines although all known consumers support zstd. A link that
    /// carries remote write requests gets a warning instead, which recommends another encoding.
    fn uncompressed_links(&self) -> Vec<Fault> {
        let (write_paths, paths) = (RemoteWritePaths::of(self), Paths::of(self));
        let has_own_readers = |link: &Link| {
            link.to
                .iter()
                .all(|to| link.queues.iter().all(|it| !paths.fetchers(to, &it.destination).is_empty()))
        };
        let links = self.agents.iter().flat_map(|agent| agent.forward.iter().map(move |link| (agent, link)));
        links
            .filter(|(_, link)| link.upstream.is_broker() && !link.is_encoding_given)
            .filter(|(agent, link)| !carries_requests(&write_paths, agent, link) && has_own_readers(link))
            .map(|(agent, link)| {
                Fault::of_key(
                    format!("agents.{}.forward", agent.name),
                    format!("`{}` sends plain lines, and zstd would cut traffic by more than half", link.name),
                    "set `encoding: zstd`, or `encoding: plain` if programs other than Packetboat read its metrics",
                )
            })
            .collect()
    }
}

fn ineffective_acks(mesh: &Mesh) -> impl Iterator<Item = Fault> {
    let feeds = Feeds::of(mesh);
    let brokers = mesh
        .brokers
        .iter()
        .filter(move |it| it.acks == Some(Acks::EndToEnd) && !feeds.can_acknowledge(&it.name));
    brokers.map(|broker| {
        Fault::of_key(
            format!("brokers.{}.acks", broker.name),
            "nothing will be acknowledged, because no queue on this broker has both a sender and a reader in this file",
            "add the agents and consumers to the file, and use a queue instead of a topic or an exchange",
        )
    })
}

fn carries_requests(write_paths: &RemoteWritePaths, agent: &Agent, link: &Link) -> bool {
    link.to.iter().any(|to| write_paths.carries_requests(&agent.name, to))
}

/// The Graphite destinations of all links and consumers, each with its key path and pacing.
fn graphites(mesh: &Mesh) -> impl Iterator<Item = (String, &GraphiteUpstream, Pacing)> {
    let of_agents = mesh.agents.iter().flat_map(|agent| {
        let path = || format!("agents.{}.forward", agent.name);
        agent.forward.iter().filter_map(move |link| Some((path(), link.upstream.database()?, link.pacing)))
    });
    let of_consumers =
        mesh.consumers.iter().map(|it| (format!("consumers.{}", it.name), &it.database, it.pacing));
    of_agents.chain(of_consumers).filter_map(|(path, database, pacing)| match database {
        Database::Graphite(graphite) => Some((path, graphite, pacing)),
        Database::Prometheus(_) => None,
    })
}

/// The kernel acknowledges lines before Graphite reads them, so Graphite may read a new connection before the rest of
/// the old one.
fn unordered_receipts(mesh: &Mesh) -> Vec<Fault> {
    let mut warnings: Vec<Fault> = graphites(mesh)
        .filter(|(_, graphite, pacing)| graphite.confirm == GraphiteConfirm::Kernel && !pacing.fresh_first)
        .map(|(path, ..)| {
            Fault::of_key(
                path,
                "`fresh_first: false` requires strict order, but `confirm: kernel` does not guarantee order across a \
                 reconnect",
                "use `confirm: half-close`, or set `fresh_first: true` if the order does not matter",
            )
        })
        .collect();
    // A ring has one link per shard.
    warnings.dedup();
    warnings
}

/// On its pickle port, carbon interprets plaintext as an oversized pickle and closes the connection. That can be
/// mistaken for an acknowledgement.
fn pickle_ports(mesh: &Mesh) -> impl Iterator<Item = Fault> {
    graphites(mesh).filter_map(|(path, graphite, _)| {
        let endpoint = graphite.endpoints.iter().find(|endpoint| PICKLE_PORTS.contains(&endpoint.port))?;
        let message = format!("{endpoint} is usually carbon's pickle port, which does not accept plaintext");
        Some(Fault::of_key(
            path,
            message,
            format!("use its LINE_RECEIVER_PORT, usually {}", endpoint.port - 1),
        ))
    })
}

/// Finds links that would lose samples between a remote write listener and its database.
fn lossy_write_paths(mesh: &Mesh) -> Vec<Fault> {
    let write_paths = RemoteWritePaths::of(mesh);
    let mut faults = Vec::new();
    for agent in &mesh.agents {
        let path = |key: &str| format!("agents.{}.{key}", agent.name);
        let overtakes = |key: &str, link: &str| {
            let message = format!(
                "after an outage, `{link}` lets fresh remote write samples overtake older ones, which Prometheus then \
                 rejects as out of order"
            );
            Fault::of_key(path(key), message, "remove `fresh_first`")
        };
        let is_on_write_path = |link: &&Link| carries_requests(&write_paths, agent, link);
        for Link { name, pacing, encoding, upstream, .. } in agent.forward.iter().filter(is_on_write_path) {
            faults.extend(pacing.fresh_first.then(|| overtakes("forward", name)));
            if *encoding == Encoding::Plain || *encoding == Encoding::Zstd && !upstream.is_agent() {
                let message =
                    format!("`{name}` carries only lines, without native histograms, exemplars and metadata");
                let fix = "set `encoding: remote_write` after upgrading all nodes that read its metrics";
                faults.push(Fault::of_key(path("forward"), message, fix));
            }
        }
        for collect in agent.collect.iter().filter(|it| write_paths.carries_requests(&it.from, &agent.name)) {
            faults.extend(collect.pacing.fresh_first.then(|| overtakes("collect", &collect.name)));
        }
    }
    faults
}

/// A classic queue lives on a single node of a RabbitMQ cluster. While that node is down, the other nodes of a RabbitMQ
/// 3.10 cluster confirm metrics and then drop them.
fn classic_queue(broker: &Broker) -> Option<Fault> {
    let has_type = broker.stomp.send_headers.iter().any(|(name, _)| name == QUEUE_TYPE);
    (broker.stomp.endpoints.len() > 1 && !has_type).then(|| Fault {
        path: format!("brokers.{}", broker.name),
        line: None,
        message: "a RabbitMQ cluster may lose confirmed metrics while one of its nodes is down".to_owned(),
        fix: format!(
            "use a quorum queue: `headers: {{ send: {{ {QUEUE_TYPE}: quorum }}, subscribe: {{ {QUEUE_TYPE}: quorum }} }}`. Other brokers \
             ignore these headers"
        ),
    })
}

fn dropping(broker: &Broker) -> impl Iterator<Item = Fault> {
    let headers = &broker.stomp.send_headers;
    let refuses =
        headers.iter().any(|(name, value)| name == "x-overflow" && value.starts_with("reject-publish"));
    let is_dropping = move |name: &str, value: &str| match name {
        // A stream subscriber starts after the last existing message.
        QUEUE_TYPE => value == "stream",
        "x-max-length" | "x-max-length-bytes" if refuses => false,
        _ => DROPPING.contains(&name) && value != "false",
    };
    headers.iter().filter(move |(name, value)| is_dropping(name, value)).map(|(name, _)| {
        let message = "the broker drops confirmed metrics that are not consumed in time";
        Fault::of_key(format!("brokers.{}.headers.send.{name}", broker.name), message, "remove the header")
    })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::examples;

    fn warnings(broker: &str) -> Vec<String> {
        let text = format!(
            "mesh: m\nbrokers: {{ eu: {{ {broker} }} }}\nagents: {{ a: {{ forward: {{ to: eu }} }} }}"
        );
        Topology::parse(&text).unwrap().warnings().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn strict_order_needs_half_close_receipts() {
        let warned = |keys: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\n\
                 agents: {{ a: {{ forward: [{{ to: eu }}, {{ name: g, graphite: {{ ring: [x:1, y:1] }}, {keys} }}] }} }}\n\
                 consumers: {{ c: {{ from: eu, graphite: g, {keys} }} }}"
            );
            Vec::from_iter(Topology::parse(&text).unwrap().warnings().into_iter().map(|it| it.path))
        };
        assert_eq!(warned("confirm: kernel, fresh_first: false"), ["agents.a.forward", "consumers.c"]);
        assert_eq!(warned("confirm: kernel"), [""; 0]);
        assert_eq!(warned("fresh_first: false"), [""; 0]);
    }

    #[test]
    fn several_addresses_need_a_quorum_queue() {
        let urls = "urls: [stomp://mq1, stomp://mq2]";
        let warned = warnings(urls);
        assert_eq!(warned.len(), 1);
        assert!(warned[0].starts_with("brokers.eu: a RabbitMQ cluster may lose"), "{warned:?}");
        let headers = warned[0].split('`').nth(1).unwrap();
        assert_eq!(warnings(&format!("{urls}, {headers}")), [""; 0]);
        assert_eq!(warnings("urls: [stomp://mq1]"), [""; 0]);
    }

    #[test]
    fn headers_that_let_metrics_expire_are_warned_of() {
        let warned =
            warnings("urls: [stomp://mq], headers: { send: { expiration: 60000, auto-delete: false } }");
        assert_eq!(
            warned,
            [
                "brokers.eu.headers.send.expiration: the broker drops confirmed metrics that are not consumed in \
              time; remove the header"
            ]
        );
    }

    #[test]
    fn queues_that_keep_nothing_for_an_absent_consumer_are_warned_of() {
        let count =
            |headers| warnings(&format!("urls: [stomp://mq], headers: {{ send: {{ {headers} }} }}")).len();
        assert_eq!(["x-queue-type: stream", "exclusive: true", "x-max-length: 2"].map(count), [1; 3]);
        assert_eq!(count("x-max-length: 2, x-overflow: reject-publish"), 0);
    }

    #[test]
    fn links_between_remote_write_and_its_database_must_keep_order_and_requests() {
        let paths = |listen: &str, encoding: &str, order: &str, database: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:
  site: {{ host: s, listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ to: eu, encoding: {encoding}{order} }} }}
  other: {{ host: o, forward: {{ to: eu }} }}
  hub: {{ host: h, collect: {{ from: eu{order} }}, forward: {{ name: db, to: '{database}://db' }} }}"
            );
            Topology::parse(&text).unwrap().warnings().into_iter().map(|it| it.path).collect::<Vec<_>>()
        };
        let overtakes = ", fresh_first: true";
        assert_eq!(
            paths("remote_write", "remote_write", overtakes, "prometheus+http"),
            ["agents.site.forward", "agents.hub.collect"]
        );
        assert_eq!(paths("remote_write", "remote_write", "", "prometheus+http"), [""; 0]);
        assert_eq!(paths("remote_write", "zstd", "", "prometheus+http"), ["agents.site.forward"]);
        assert_eq!(paths("remote_write", "plain", overtakes, "graphite"), [""; 0]);
        assert_eq!(paths("post", "plain", overtakes, "prometheus+http"), [""; 0]);
    }

    #[test]
    fn a_link_to_a_broker_gets_one_advice_about_its_encoding() {
        let advised = |listen: &str, link: &str, reader: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu], acks: broker }}, us: {{ urls: [stomp://us] }} }}
agents: {{ site: {{ listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ {link} }} }} }}
consumers: {{ db: {{ {reader}, to: 'prometheus+http://db' }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            let advice = [mesh.warnings(), mesh.hints()].concat();
            advice.iter().map(|it| it.fix.split('`').nth(1).unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(advised("post", "to: eu", "from: eu"), ["encoding: zstd"]);
        assert_eq!(advised("remote_write", "to: eu", "from: eu"), ["encoding: remote_write"]);
        for (link, reader) in [
            ("to: eu, encoding: zstd", "from: eu"),
            ("to: eu, encoding: plain", "from: eu"),
            ("to: eu", "from: us"),
            ("to: eu, queue: /queue/theirs", "from: eu"),
        ] {
            assert_eq!(advised("post", link, reader), [""; 0], "{link}, {reader}");
        }
    }

    #[test]
    fn acknowledgements_are_suggested_only_where_a_node_reads_the_queue() {
        let advised = |acks: &str, queue: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu], {acks} }} }}
agents: {{ site: {{ forward: {{ to: eu, encoding: zstd, {queue} }} }} }}
consumers: {{ db: {{ from: eu, graphite: 'db:2003' }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            assert_eq!(mesh.view("site").acknowledged.contains_key("eu"), acks.ends_with("end-to-end"));
            (mesh.hints().len(), super::ineffective_acks(&mesh).count())
        };
        assert_eq!(advised("", ""), (1, 0));
        assert_eq!(advised("acks: broker", ""), (0, 0));
        assert_eq!(advised("acks: end-to-end", ""), (0, 0));
        assert_eq!(advised("", "queue: /queue/theirs"), (0, 0));
        assert_eq!(advised("acks: end-to-end", "queue: /queue/theirs"), (0, 1));
    }

    #[test]
    fn no_example_has_a_warning() {
        for (name, path) in examples() {
            assert_eq!(Topology::load(&path).unwrap().warnings(), [], "{name}");
        }
    }

    #[test]
    fn a_pickle_port_is_warned_of() {
        let text = "mesh: m\nagents: { a: { forward: { graphite: { ring: [c1:2003:a, c2:2004:a] } } } }";
        let warned: Vec<_> =
            Topology::parse(text).unwrap().warnings().iter().map(ToString::to_string).collect();
        assert!(
            matches!(&*warned, [only] if only.starts_with("agents.a.forward: c2:2004 is usually")),
            "{warned:?}"
        );
    }
}
