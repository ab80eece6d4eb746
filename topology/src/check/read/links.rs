//! Reads the links under an agent's `forward`. Their targets are not resolved yet.

use std::collections::HashMap;
use std::sync::Arc;

use super::addresses;
use super::brokers::{PREFER_FIRST, TLS};
use super::credentials::{LOGIN, PASSCODE_FILE};
use super::fault_list::{Checked, FaultText, Reported, every};
use super::nodes::DialDraft;
use super::pacing::{FRESH_FIRST, MAX_RATE};
use super::proxies::{self, PROXY};
use super::section::Section;
use super::shape::{Key, Shape, TEXTS};
use super::spools::{MAX_SIZE, Spool, WHEN_FULL, when_full};
use super::value::Value;
use super::{graphite, holds, measures, pacing, prometheus, queues, rings, tls};
use crate::model::{
    Database, Encoding, Endpoint, HttpUrl, Link, LinkQueue, Pattern, Queue, Ring, Upstream, WhenFull,
};
use crate::names::plain;
use crate::yaml::Node;

pub(crate) const KEYS: &[Key] = &[
    Key::new(
        "to",
        TEXTS,
        "The next hop: a broker, an agent, a list of agents in failover order, graphite://HOST:PORT, or prometheus+https://HOST/api/v1/write.",
    ),
    Key::new("graphite", Shape::Map(rings::KEYS), "A Graphite cluster with a hash ring, instead of `to`."),
    Key::new("name", Shape::Text, "The name of the link and its backlog, by default that of the next hop."),
    Key::new(
        "match",
        Shape::AnyOf(&[Shape::Scalar, Shape::List(&Shape::Scalar)]),
        "The metrics that the link takes, such as web.**. `*` stays within a segment. Without it, the link takes the others.",
    ),
    Key::new("queue", Shape::Text, "The only queue that the link carries, by default all."),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PROXY,
    PREFER_FIRST,
    Key::new(
        "encoding",
        Shape::Choice(&["plain", "zstd", "remote_write"]),
        "`zstd` compresses, for Packetboat nodes only. It is the default to agents. `remote_write` also carries native histograms, \
         exemplars and metadata through a broker.",
    ),
    MAX_SIZE,
    WHEN_FULL,
    graphite::CONNECTIONS,
    graphite::CONFIRM,
    prometheus::HEADERS,
    prometheus::LABELS,
    FRESH_FIRST,
    MAX_RATE,
    Key::new("max_age", Shape::Text, "Drop metrics that have waited longer, such as 7d."),
    Key::new(
        "hold",
        Shape::Map(holds::KEYS),
        "Keep what the next hop has confirmed, so that it can be sent again.",
    ),
];
/// A next hop, a map, or a list of them.
pub(crate) const SHAPE: Shape = Shape::AnyOf(&[
    Shape::Text,
    Shape::Map(KEYS),
    Shape::List(&Shape::AnyOf(&[Shape::Text, Shape::Map(KEYS)])),
]);
/// Default number of connections to a Graphite.
const CONNECTIONS: usize = 2;
/// The name of a ring that has none.
pub(crate) const RING: &str = "graphite";
const TO_FIX: &str = "name a broker, an agent, graphite://HOST:PORT or prometheus+https://HOST/api/v1/write";
const RING_FIX: &str = "write `to: graphite://HOST:PORT` for one Graphite, or `graphite: { ring: [a:2003, b:2003] }` for a cluster";
/// Keys that do not fit a STOMP upstream, a Graphite, and Prometheus remote write.
const NOT_FOR_STOMP: &[&str] = &["connections", "confirm", "headers", "labels"];
const NOT_FOR_GRAPHITE: &[&str] =
    &["queue", "login", "passcode_file", "tls", "prefer_first", "encoding", "headers", "labels"];
const NOT_FOR_PROMETHEUS: &[&str] =
    &["queue", "prefer_first", "encoding", "connections", "confirm", "fresh_first"];

/// A link whose target is not resolved yet.
pub(crate) struct LinkDraft<'c> {
    /// The link without its queues, and without a STOMP upstream.
    pub(crate) model: Link,
    pub(crate) name: Checked<String>,
    pub(crate) target: Checked<Target<'c>>,
    pub(crate) queue: Checked<Option<String>>,
    pub(crate) dial: DialDraft<'c>,
    pub(crate) section: Section<'c>,
}

/// The target of a link.
#[derive(Clone)]
pub(crate) enum Target<'c> {
    /// Names of nodes in failover order, never empty. `upstreams` checks that the nodes exist, and that
    /// several are all agents.
    Nodes(Vec<(&'c str, Value<'c>)>),
    /// The address of a Graphite.
    Graphite(Endpoint),
    /// The stores of a Graphite cluster.
    Ring(Arc<Ring>),
    /// The address that takes Prometheus remote write.
    Prometheus(HttpUrl),
}

impl<'c> LinkDraft<'c> {
    pub(crate) fn read(
        at: &Value<'c>,
        queues: &[Queue],
        spool: &Checked<Spool<'_>>,
    ) -> Checked<LinkDraft<'c>> {
        let section = match at.node() {
            Node::Text(_) => Section::short("to", at),
            _ => Section::open(at.clone(), KEYS)?,
        };
        let target = match (section.get("graphite"), section.get("to")) {
            (Some(at), None) if matches!(at.node(), Node::Map(_)) => rings::read(at).map(Target::Ring),
            (Some(at), None) => Err(at.fault("is no map with a `ring`", RING_FIX)),
            (Some(at), Some(_)) => {
                Err(at.fault("is a second next hop beside `to`", "write one link for each"))
            }
            (None, _) => section.need("to", TO_FIX, target),
        };
        if let Ok(target) = &target {
            check_options(&section, target);
        }
        let name = name(&section, &target);
        let queue = section.read("queue", |at| carried(at, queues));
        let dial = DialDraft::read(&section, tls::client);
        let database = database(&section, &target, &dial);
        let pacing = pacing::read(&section);
        let (max_size_bytes, when_full) = limit(&section, spool).unwrap_or_default();
        let model = Link {
            name: name.clone().unwrap_or_default(),
            patterns: section.value("match", patterns).unwrap_or_default(),
            encoding: section.value("encoding", encoding).unwrap_or_default(),
            max_size_bytes,
            when_full,
            pacing: if database.as_ref().is_some_and(Database::needs_order) {
                pacing.strict()
            } else {
                pacing
            },
            max_age: section.value("max_age", |at| at.parse(measures::age)),
            hold: section.value("hold", |at| holds::read(at, spool)),
            upstream: database.map(Upstream::Database).unwrap_or_default(),
            ..Link::default()
        };
        Ok(LinkDraft { model, name, target, queue, dial, section })
    }

    /// Whether the link carries `queue`. A link without a `queue` of its own carries all queues. If the mesh
    /// has several queues, a link with a `queue` carries that one. If the mesh has only the default queue,
    /// the link carries it, and its `queue` is the name at the far end.
    pub(crate) fn carries(&self, queue: &Queue, is_default: bool, queues: &[Queue]) -> bool {
        match &self.queue {
            Ok(Some(named)) if queues.len() > 1 => *named == queue.name,
            Ok(Some(_)) => is_default,
            Ok(None) => true,
            // Nobody knows which queues a faulty key would carry.
            Err(Reported { .. }) => true,
        }
    }

    /// The queues that the link carries, with their names at the far end. `all` is the result for a link without `queue`.
    pub(crate) fn queues(&self, all: &Arc<[LinkQueue]>) -> Checked<Arc<[LinkQueue]>> {
        let Some(destination) = self.queue.clone()? else { return Ok(Arc::clone(all)) };
        let queue = if let [only] = &**all { only.queue.clone() } else { destination.clone() };
        Ok(Arc::new([LinkQueue { queue, destination }]))
    }

    /// The names that its queues have at the far end.
    pub(crate) fn destinations<'q>(&'q self, queues: &'q [Queue]) -> impl Iterator<Item = &'q str> {
        let (named, all) = match &self.queue {
            Ok(Some(named)) => (queues.first().map(|_| &**named), &[][..]),
            Ok(None) => (None, queues),
            Err(Reported { .. }) => (None, &[][..]),
        };
        named.into_iter().chain(all.iter().map(|queue| &*queue.name))
    }

    /// The names of the nodes that it leads to.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &'c str> {
        let nodes = match &self.target {
            Ok(Target::Nodes(nodes)) => nodes.as_slice(),
            Ok(Target::Graphite(_) | Target::Ring(_) | Target::Prometheus(_)) | Err(Reported { .. }) => &[],
        };
        nodes.iter().map(|(name, _)| *name)
    }

    /// The addresses of the Graphite that it leads to, if any.
    pub(crate) fn graphite(&self) -> &[Endpoint] {
        match self.model.upstream.database() {
            Some(Database::Graphite(graphite)) => &graphite.endpoints,
            _ => &[],
        }
    }

    /// The value that names the target, for the place of a fault.
    pub(crate) fn to(&self) -> &Value<'c> {
        self.section.get("to").or(self.section.get("graphite")).unwrap_or(self.section.at())
    }

    fn fault_at(&self, key: &str, message: &str, fix: &str) -> Reported {
        self.section.at().fault_at(key, message, fix)
    }

    /// A faulty `match` counts as none, because nobody knows which metrics it would take.
    pub(crate) fn takes_what_is_left(&self) -> bool {
        self.model.patterns.is_empty() || self.model.patterns.iter().any(Pattern::matches_all)
    }
}

/// The database that a link leads to. It checks the keys of each kind, whatever the target is.
fn database(section: &Section<'_>, target: &Checked<Target<'_>>, dial: &DialDraft<'_>) -> Option<Database> {
    let (endpoints, url) = match target {
        Ok(Target::Graphite(endpoint)) => (vec![endpoint.clone()], None),
        Ok(Target::Ring(ring)) => (ring.endpoints(), None),
        Ok(Target::Prometheus(url)) => (Vec::new(), Some(url.clone())),
        Ok(Target::Nodes(_)) | Err(_) => (Vec::new(), None),
    };
    let pool = Some(graphite::pool(section, endpoints, CONNECTIONS)).filter(|it| !it.endpoints().is_empty());
    pool.or(prometheus::database(section, url, dial))
}

/// The link's own limit, and how the link acts there. It drops its own oldest batches, because it must not stop the other links.
fn limit(section: &Section<'_>, spool: &Checked<Spool<'_>>) -> Checked<(Option<u64>, WhenFull)> {
    let max_size = Spool::share(spool, section);
    let when_full = section.read("when_full", when_full)?;
    let fault = |message, fix| Err(section.at().fault_at("when_full", message, fix));
    match (max_size?, when_full) {
        (None, None) => Ok((None, spool.as_ref().map(|it| it.settings.when_full).unwrap_or_default())),
        (None, Some(_)) => fault(
            "has no effect without a `max_size`",
            "add the link's own `max_size`, or set it under `spool`",
        ),
        (Some(_), Some(WhenFull::Refuse)) => fault(
            "would let one link stop the others; a link can only drop its own oldest metrics",
            "write `drop_oldest`, or set `when_full: refuse` under `spool`",
        ),
        (Some(bytes), _) => Ok((Some(bytes), WhenFull::DropOldest)),
    }
}

fn target<'c>(at: &Value<'c>) -> Checked<Target<'c>> {
    let Node::List(_) = at.node() else {
        return one_target(at);
    };
    let items = at.items("name agents in failover order, such as [eu-a, eu-b]")?;
    let nodes = every(items.iter().map(|item| match one_target(item)? {
        Target::Nodes(mut nodes) => Ok(nodes.remove(0)),
        Target::Graphite(_) | Target::Ring(_) | Target::Prometheus(_) => {
            Err(item.fault("is a URL in a failover list", "write one link for each database"))
        }
    }))?;
    for (index, (name, at)) in nodes.iter().enumerate() {
        if nodes[..index].iter().any(|(earlier, _)| earlier == name) {
            return Err(at.fault(format!("`{}` is named twice", plain(name)), "keep one of the two"));
        }
    }
    Ok(Target::Nodes(nodes))
}

fn one_target<'c>(at: &Value<'c>) -> Checked<Target<'c>> {
    let name = at.text()?;
    at.parse(|text| match addresses::split_scheme(text)? {
        None => Ok(Target::Nodes(vec![(name, at.clone())])),
        Some(("graphite", _)) => addresses::graphite(text).map(Target::Graphite),
        Some(("stomp" | "stomp+tls", _)) => Err(broker_by_url()),
        Some((scheme, _)) => match prometheus::url(text)? {
            Some(url) => Ok(Target::Prometheus(url)),
            None => Err(FaultText::new(format!("{}:// is not supported", plain(scheme)), TO_FIX)),
        },
    })
}

/// The name of a node to fetch from.
pub(crate) fn node_name<'c>(at: &Value<'c>) -> Checked<&'c str> {
    let name = at.text()?;
    at.parse(|text| match addresses::split_scheme(text)? {
        None => Ok(name),
        Some(("stomp" | "stomp+tls", _)) => Err(broker_by_url()),
        Some((scheme, _)) => Err(FaultText::new(
            format!("nothing is fetched over {}://", plain(scheme)),
            "name a broker or an agent",
        )),
    })
}

fn broker_by_url() -> FaultText {
    FaultText::new(
        "a STOMP broker is not named by its URL",
        "declare it under `brokers`, with its `urls`, and write its name here",
    )
}

fn name(section: &Section<'_>, target: &Checked<Target<'_>>) -> Checked<String> {
    match (section.get("name"), target) {
        (Some(at), _) => at.name(),
        (None, Ok(Target::Nodes(nodes))) => {
            // A list of targets is never empty.
            Ok(nodes.first().map_or_else(String::new, |(name, _)| (*name).to_owned()))
        }
        (None, Ok(Target::Ring(_))) => Ok(RING.to_owned()),
        (None, Ok(Target::Graphite(_) | Target::Prometheus(_))) => Err(section.at().fault_at(
            "name",
            "is missing",
            "name each link to a URL: its backlog and its metrics go by that name",
        )),
        (None, Err(reported)) => Err(*reported),
    }
}

fn check_options(section: &Section<'_>, target: &Target<'_>) {
    let (misfits, far_end) = match target {
        Target::Nodes(_) => (NOT_FOR_STOMP, "a STOMP upstream"),
        Target::Graphite(_) | Target::Ring(_) => (NOT_FOR_GRAPHITE, "a Graphite"),
        Target::Prometheus(_) => (NOT_FOR_PROMETHEUS, "Prometheus remote write"),
    };
    for at in misfits.iter().filter_map(|key| section.get(key)) {
        at.fault(format!("has no effect on {far_end}"), "remove the key");
    }
    if let Target::Graphite(_) | Target::Ring(_) = target {
        proxies::refuse_for_graphite(section);
    }
}

/// One pattern or a list of them.
pub(super) fn patterns(at: &Value<'_>) -> Checked<Vec<Pattern>> {
    let one = |at: &Value<'_>| {
        at.parse(|text| {
            Pattern::parse(text)
                .map_err(|error| FaultText::new(format!("`{}` {}", plain(text), error.reason), error.fix))
        })
    };
    match at.node() {
        Node::List(_) => every(at.items("write patterns such as [cpu.*, disk.**]")?.iter().map(one)),
        _ => Ok(vec![one(at)?]),
    }
}

/// Reads the `queue` of a link. If the mesh has several queues it must be one of them, since any other name
/// would be a typo.
fn carried(at: &Value<'_>, queues: &[Queue]) -> Checked<String> {
    if queues.len() > 1 { queues::known(at, queues) } else { queues::destination(at) }
}

fn encoding(at: &Value<'_>) -> Checked<Encoding> {
    at.choice(&[
        ("plain", Encoding::Plain),
        ("zstd", Encoding::Zstd),
        ("remote_write", Encoding::RemoteWrite),
    ])
}

/// The name of the backlogs that wait for subscribers of an agent.
const SUBSCRIBERS: &str = "subscribers";

/// Reports links of one agent that have the same name, or the name of the subscribers' backlogs.
pub(crate) fn check_names(links: &[LinkDraft<'_>]) {
    let mut first: HashMap<&str, &LinkDraft<'_>> = HashMap::new();
    for link in links {
        let Ok(name) = &link.name else { continue };
        if name == SUBSCRIBERS {
            let message = format!("`{name}` is what the backlogs of subscribers are called");
            link.fault_at("name", &message, "give the link another `name`");
        }
        match first.get(name.as_str()) {
            None => {
                first.insert(name, link);
            }
            Some(earlier) => {
                let by = earlier.section.at();
                let message = format!("`{name}` is the name of {}{} too", by.path(), by.on_line());
                link.fault_at("name", &message, "give each link a `name` of its own");
            }
        }
    }
}

/// Reports two rings that would both get the same metrics. Each choice of stores in one would meet each choice in the other.
pub(crate) fn check_rings(links: &[LinkDraft<'_>]) {
    let takes_the_rest = |link: &&LinkDraft<'_>| link.section.get("match").is_none();
    let mut rings =
        links.iter().filter(takes_the_rest).filter(|link| matches!(link.target, Ok(Target::Ring(_))));
    if let Some(second) = rings.nth(1) {
        let fix = "let another agent write to it, or give one a `match`";
        second.section.at().fault("is a second ring for the same metrics", fix);
    }
}

#[cfg(test)]
mod tests;
