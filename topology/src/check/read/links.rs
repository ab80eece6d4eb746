//! Parses the links under an agent's `forward`, without resolving their targets.

use std::collections::HashSet;
use std::sync::Arc;

use super::dials::{DialDraft, LOGIN, PASSCODE_FILE, PREFER_FIRST, TLS};
use super::pacing::{self, FRESH_FIRST, MAX_RATE};
use super::proxies::{self, PROXY};
use super::section::{Key, Section, Shape, TEXTS, keys};
use super::spools::{self, MAX_SIZE, WHEN_FULL};
use super::value::{Checked, Parsed, Value, by_ref, every, refused};
use super::{addresses, graphite, graphite_web, measures, prometheus, queues, rules, tls};
use crate::groups::repeats;
use crate::model::{
    Database, Encoding, Endpoint, HttpUrl, Link, Pattern, Queue, Ring, SpoolSettings, Spread, Upstream,
};
use crate::names::plain;
use crate::yaml::Node;

keys! { Link:
    Key::new(
        "to",
        TEXTS,
        "The next hop: a broker, an agent, graphite://HOST:PORT, or prometheus+https://HOST/api/v1/write. List \
         several agents or Graphite servers for failover.",
    ),
    Key::new("spread", Shape::Choice(&SPREADS), "How to choose among Graphite servers: the first healthy one \
        (default), or by hashing the metric name."),
    Key::new("graphite", Shape::Map(graphite::RING_KEYS), "A Graphite cluster with a hash ring, instead of `to`."),
    Key::new("name", Shape::Text, "The name of the link and its backlog. Default: the next hop's name."),
    Key::new(
        "match",
        rules::PATTERNS,
        "The metrics to route to this link, such as web.**. `*` matches within a segment. Default: all unmatched \
         metrics.",
    ) => takes.patterns = rules::patterns,
    Key::new("copy", Shape::Flag, "Mirror metrics to this link without affecting routing to other links.")
        => takes.is_copy = Value::flag,
    Key { about: "Rules for this link alone. They apply after `match`.", ..rules::RULES } => takes.rules = rules::read,
    Key::new("queue", Shape::Text, "Restrict the link to one queue. Default: all queues."),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PROXY,
    PREFER_FIRST,
    Key::new(
        "encoding",
        Shape::Choice(&ENCODINGS),
        "`zstd` is compressed and readable only by Packetboat nodes. It is the default for links to agents. \
         `remote_write` also carries native histograms, exemplars and metadata through a broker.",
    ) => encoding = |value| value.choice(&ENCODINGS),
    MAX_SIZE,
    WHEN_FULL,
    graphite::CONNECTIONS,
    graphite::CONFIRM,
    prometheus::HEADERS,
    prometheus::LABELS,
    FRESH_FIRST,
    MAX_RATE,
    Key::new("max_age", Shape::Text, "Drop metrics queued for longer than this, such as 7d.")
        => max_age = |value| value.parse(measures::age),
    spools::HOLD,
    graphite::REPLAY_WINDOW,
    graphite_web::KEY,
}

const ENCODINGS: [(&str, Encoding); 3] =
    [("plain", Encoding::Plain), ("zstd", Encoding::Zstd), ("remote_write", Encoding::RemoteWrite)];
const SPREADS: [(&str, Spread); 2] = [("failover", Spread::Failover), ("by_name", Spread::ByName)];

/// A next hop, a map, or a list of them.
pub(crate) const SHAPE: Shape = Shape::AnyOf(&[
    Shape::Text,
    Shape::Map(KEYS),
    Shape::List(&Shape::AnyOf(&[Shape::Text, Shape::Map(KEYS)])),
]);

/// Default number of connections to Graphite.
const CONNECTIONS: usize = 2;

/// The default link name for a ring.
pub(crate) const RING: &str = "graphite";

const TO_FIX: &str =
    "specify a broker, an agent, graphite://HOST:PORT or prometheus+https://HOST/api/v1/write";
const RING_FIX: &str = "use `to: graphite://HOST:PORT` for a single server, or `graphite: { ring: [a:2003, b:2003] }` \
                        for a cluster";

/// Keys that do not apply to STOMP, Graphite and Prometheus remote write, respectively.
const NOT_FOR_STOMP: &[&str] =
    &["connections", "confirm", "replay_window", "graphite_web", "headers", "labels"];
const NOT_FOR_GRAPHITE: &[&str] =
    &["queue", "login", "passcode_file", "tls", "prefer_first", "encoding", "headers", "labels"];
const NOT_FOR_PROMETHEUS: &[&str] = &[
    "queue",
    "prefer_first",
    "encoding",
    "connections",
    "confirm",
    "replay_window",
    "graphite_web",
    "fresh_first",
];

/// The name reserved for subscriber backlogs.
const SUBSCRIBERS: &str = "subscribers";

/// A node name, and the YAML value that contains it.
pub(crate) struct NodeReference<'c> {
    pub(crate) name: &'c str,
    pub(crate) value: Value<'c>,
}

/// A link whose target is not resolved yet.
pub(crate) struct LinkDraft<'c> {
    /// The link without its queues or STOMP upstream. An invalid name is left empty.
    pub(crate) model: Link,
    pub(crate) target: Checked<Target<'c>>,
    pub(crate) queue: Checked<Option<String>>,
    pub(crate) dial: DialDraft<'c>,
}

/// The target of a link.
pub(crate) enum Target<'c> {
    /// Node names in failover order, never empty. `resolve` checks that they exist, and that a failover list contains
    /// only agents.
    Nodes(Vec<NodeReference<'c>>),
    /// The addresses of Graphite servers that share one backlog. Never empty.
    Graphite(Vec<Endpoint>),
    /// The shards of a Graphite cluster.
    Ring(Arc<Ring>),
    /// A Prometheus remote write endpoint.
    Prometheus(HttpUrl),
}

impl<'c> LinkDraft<'c> {
    /// Parses a link. `spool` is `None` if the spool settings are invalid.
    pub(crate) fn read(value: &Value<'c>, queues: &[Queue], spool: Option<&SpoolSettings>) -> Checked<Self> {
        let section = match value.node() {
            Node::Text(_) => Section::open_or_short(value, KEYS)?,
            _ => Section::open(value, KEYS)?,
        };

        let target = target(&section);
        if let Ok(target) = &target {
            check_options(&section, target);
        }
        let name = name(&section, &target).unwrap_or_default();

        // If the mesh has several queues, an unknown name is a typo. With only one, `queue` renames it at the next hop.
        let queue = if queues.len() > 1 {
            section.read("queue", |value| queues::known(value, queues))
        } else {
            section.read("queue", queues::destination)
        };

        let connection = DialDraft::read(&section, tls::client);
        let database = database(&connection, &target);
        let pacing = pacing::read(&section, database.as_ref());
        let upstream = database.map(Upstream::Database).unwrap_or_default();
        let (max_size_bytes, when_full) = spools::link_limit(&section, spool).unwrap_or_default();

        let mut model = Link { name, pacing, upstream, max_size_bytes, when_full, ..Link::default() };
        _ = read_independent_keys(&mut model, &section);
        model.hold = section.value("hold", |value| spools::hold(value, spool)).flatten();

        Ok(LinkDraft { model, target, queue, dial: connection })
    }

    /// The next-hop nodes.
    pub(crate) fn nodes(&self) -> &[NodeReference<'c>] {
        match &self.target {
            Ok(Target::Nodes(nodes)) => nodes,
            _ => &[],
        }
    }

    /// Whether the link carries `queue`, which is one of `queues`. A link whose `queue` key is missing or invalid
    /// carries all queues. If the mesh has only the default queue, every link carries it.
    pub(crate) fn carries(&self, queue: &Queue, queues: &[Queue]) -> bool {
        match &self.queue {
            Ok(Some(name)) if queues.len() > 1 => *name == queue.name,
            _ => true,
        }
    }

    /// The names of the link's queues at the next hop.
    pub(crate) fn destinations<'q>(&'q self, queues: &'q [Queue]) -> impl Iterator<Item = &'q str> {
        let mut configured_queue = None;
        let mut mesh_queues: &[Queue] = &[];
        match &self.queue {
            Ok(Some(name)) if !queues.is_empty() => configured_queue = Some(name.as_str()),
            Ok(None) => mesh_queues = queues,
            // The queue settings of the link or the mesh are invalid.
            _ => {}
        }

        mesh_queues.iter().map(|queue| queue.name.as_str()).chain(configured_queue)
    }

    /// Whether the link is a catch-all. An invalid `match` is treated as missing, because its meaning is unknown.
    pub(crate) fn takes_what_is_left(&self) -> bool {
        let patterns = &self.model.takes.patterns;
        patterns.is_empty() || patterns.iter().any(Pattern::matches_all)
    }
}

/// The link's database. Validates both the Graphite and the Prometheus keys, regardless of the target.
fn database(connection: &DialDraft<'_>, target: &Checked<Target<'_>>) -> Option<Database> {
    let endpoints = match target {
        Ok(Target::Graphite(endpoints)) => endpoints.clone(),
        Ok(Target::Ring(ring)) => ring.endpoints(),
        Ok(Target::Prometheus(_) | Target::Nodes(_)) | Err(_) => Vec::new(),
    };
    let spread =
        connection.section.value("spread", |value| value.choice(&SPREADS)).unwrap_or(Spread::Failover);
    let graphite = graphite::pool(&connection.section, endpoints, spread, CONNECTIONS);

    let url = match target {
        Ok(Target::Prometheus(url)) => Some(url.clone()),
        _ => None,
    };
    let prometheus = prometheus::database(connection, url);

    graphite.or(prometheus)
}

fn target<'c>(section: &Section<'c>) -> Checked<Target<'c>> {
    match (section.get("graphite"), section.get("to")) {
        (Some(value), None) if matches!(value.node(), Node::Map(_)) => {
            graphite::ring(value).map(Target::Ring)
        }
        (Some(value), None) => Err(value.fault("must be a map with a `ring`", RING_FIX)),
        (Some(value), Some(_)) => {
            Err(value.fault("cannot be combined with `to`", "use one link per next hop"))
        }
        (None, Some(value)) if matches!(value.node(), Node::List(_)) => failover_list(value),
        (None, _) => section.need("to", TO_FIX, one_target),
    }
}

fn failover_list<'c>(value: &Value<'c>) -> Checked<Target<'c>> {
    let items = value.items("list agents in failover order, such as [eu-a, eu-b]")?;

    let mut nodes = Vec::new();
    let mut endpoints = Vec::new();
    let mut names = Vec::new();
    for item in &items {
        let name = match one_target(item) {
            Ok(Target::Nodes(item_nodes)) if endpoints.is_empty() => {
                nodes.extend(item_nodes);
                item.string()
            }
            Ok(Target::Graphite(item_endpoints)) if nodes.is_empty() => {
                endpoints.extend_from_slice(&item_endpoints);
                Ok(item_endpoints[0].to_string())
            }
            Ok(_) => {
                Err(item.fault("is not allowed in this list", "list only agents, or only Graphite servers"))
            }
            Err(reported) => Err(reported),
        };
        names.push(name);
    }
    let names = every(names)?;

    let mut unique_names = HashSet::new();
    for (name, item) in names.iter().zip(&items) {
        if !unique_names.insert(name) {
            return Err(item.wrong(name, "is listed twice", "remove the duplicate"));
        }
    }

    if endpoints.is_empty() { Ok(Target::Nodes(nodes)) } else { Ok(Target::Graphite(endpoints)) }
}

fn one_target<'c>(value: &Value<'c>) -> Checked<Target<'c>> {
    let name = value.text()?;
    value.parse(|text| match scheme(text)? {
        None => Ok(Target::Nodes(vec![NodeReference { name, value: value.clone() }])),
        Some("graphite") => addresses::graphite(text).map(|endpoint| Target::Graphite(vec![endpoint])),
        Some(scheme) => match prometheus::url(text)? {
            Some(url) => Ok(Target::Prometheus(url)),
            None => refused(format!("{}:// is not supported", plain(scheme)), TO_FIX),
        },
    })
}

/// The name of a node to fetch from.
pub(crate) fn node_name<'c>(value: &Value<'c>) -> Checked<NodeReference<'c>> {
    let name = value.text()?;
    value.parse(|text| match scheme(text)? {
        None => Ok(NodeReference { name, value: value.clone() }),
        Some(scheme) => {
            refused(format!("cannot fetch metrics over {}://", plain(scheme)), "specify a broker or an agent")
        }
    })
}

/// The scheme of a URL. `None` for the name of a node.
fn scheme(text: &str) -> Parsed<Option<&str>> {
    let scheme = addresses::split_scheme(text)?.map(|(scheme, _)| scheme);
    if let Some("stomp" | "stomp+tls") = scheme {
        let fix = "declare it with its `urls` under `brokers`, and use its name here";
        return refused("a STOMP broker must be referenced by name", fix);
    }
    Ok(scheme)
}

fn name(section: &Section<'_>, target: &Checked<Target<'_>>) -> Checked<String> {
    if let Some(value) = section.get("name") {
        return value.name();
    }

    match by_ref(target)? {
        Target::Nodes(nodes) => Ok(nodes[0].name.to_owned()),
        Target::Ring(_) => Ok(RING.to_owned()),
        Target::Graphite(_) | Target::Prometheus(_) => {
            let fix = "a link to a URL needs a name to identify its backlog and metrics";
            Err(section.fault("name", "is missing", fix))
        }
    }
}

fn check_options(section: &Section<'_>, target: &Target<'_>) {
    if !matches!(target, Target::Graphite(_)) {
        section.refuse(&["spread"], "anything but a list of Graphite servers");
    }

    match target {
        Target::Nodes(_) => section.refuse(NOT_FOR_STOMP, "a STOMP link"),
        Target::Prometheus(_) => section.refuse(NOT_FOR_PROMETHEUS, "Prometheus remote write"),
        Target::Graphite(_) | Target::Ring(_) => {
            section.refuse(NOT_FOR_GRAPHITE, "a Graphite link");
            proxies::refuse_for_graphite(section);
        }
    }
}

/// Reports duplicate link names within an agent, and use of the name reserved for subscriber backlogs.
pub(crate) fn check_names(links: &[LinkDraft<'_>]) {
    for link in links.iter().filter(|link| link.model.name == SUBSCRIBERS) {
        let message = format!("`{SUBSCRIBERS}` is reserved for subscriber backlogs");
        link.dial.section.fault("name", message, "give the link a different `name`");
    }

    let named_links = links.iter().filter(|link| !link.model.name.is_empty());
    for (link, first) in repeats(named_links.map(|link| (&link.model.name, link))) {
        let message = format!("`{}` is already used by {}", link.model.name, first.dial.section.at.place());
        link.dial.section.fault("name", message, "give each link a unique `name`");
    }
}

#[cfg(test)]
mod tests;
