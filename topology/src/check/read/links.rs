//! Parses the links under an agent's `forward`, without resolving their targets.

use std::collections::HashSet;
use std::sync::Arc;

use super::connections::{ConnectionSettingsDraft, LOGIN, PASSCODE_FILE, PREFER_FIRST, TLS};
use super::pacing::{self, FRESH_FIRST, MAX_RATE};
use super::proxies::{self, PROXY};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST, keys};
use super::spools::{self, MAX_SIZE, WHEN_FULL};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, borrow_result, collect_all_results, parse_error,
};
use super::{addresses, bandwidth, graphite, graphite_web, prometheus, quantities, queues, rules, tls};
use crate::groups::find_duplicates;
use crate::model::{
    DatabaseUpstream, Endpoint, HashRing, HttpUrl, Link, LinkEncoding, NamePattern, QueueSettings,
    SUBSCRIBERS_LINK_NAME, SpoolSettings, Upstream,
};
use crate::names::escape_for_message;
use crate::yaml::YamlNode;

keys! { Link:
    ConfigKeySpec::new(
        "to",
        TEXT_OR_LIST,
        "The next hop: a broker, an agent, graphite://HOST:PORT, or prometheus+https://HOST/api/v1/write. List \
         several agents or Graphite servers for failover.",
    ),
    graphite::SPREAD,
    ConfigKeySpec::new("graphite", ConfigValueType::Map(graphite::RING_KEYS), "A Graphite cluster with a hash ring, instead of `to`."),
    ConfigKeySpec::new("name", ConfigValueType::Text, "The name of the link and its backlog. Default: the next hop's name."),
    ConfigKeySpec::new(
        "match",
        rules::PATTERNS,
        "The metrics to route to this link, such as web.**. `*` matches within a segment. Default: all unmatched \
         metrics.",
    ) => filter.patterns = rules::read_patterns,
    ConfigKeySpec::new("copy", ConfigValueType::Flag, "Mirror metrics to this link without affecting routing to other links.")
        => filter.is_copy = ConfigValue::read_bool,
    ConfigKeySpec { description: "Rules for this link alone. They apply after `match`.", ..rules::RULES } => filter.rules = rules::read_rules,
    ConfigKeySpec::new("queue", ConfigValueType::Text, "Restrict the link to one queue. Default: all queues."),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PROXY,
    PREFER_FIRST,
    ConfigKeySpec::new(
        "encoding",
        ConfigValueType::Choice(&ENCODINGS),
        "Only Packetboat nodes can read encodings other than `plain`. For a broker, `columnar` needs the least bandwidth. \
         Like `remote_write`, it also carries native histograms, exemplars and metadata. Links to agents default to `zstd`.",
    ) => encoding = |value| value.read_choice(&ENCODINGS),
    MAX_SIZE,
    WHEN_FULL,
    graphite::CONNECTIONS,
    graphite::CONFIRM,
    prometheus::HEADERS,
    prometheus::LABELS,
    FRESH_FIRST,
    MAX_RATE,
    bandwidth::KEY,
    ConfigKeySpec::new("max_age", ConfigValueType::Text, "Drop metrics queued for longer than this, such as 7d.")
        => max_age = quantities::read_retention_time,
    spools::HOLD,
    graphite::REPLAY_WINDOW,
    graphite_web::KEY,
}

const ENCODINGS: [(&str, LinkEncoding); 4] = [
    ("plain", LinkEncoding::Plain),
    ("zstd", LinkEncoding::Zstd),
    ("remote_write", LinkEncoding::RemoteWrite),
    ("columnar", LinkEncoding::Columnar),
];

/// A next hop, a map, or a list of them.
pub(crate) const SHAPE: ConfigValueType = ConfigValueType::AnyOf(&[
    ConfigValueType::Text,
    ConfigValueType::Map(KEYS),
    ConfigValueType::List(&ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::Map(KEYS)])),
]);

/// Default number of connections to Graphite.
const DEFAULT_GRAPHITE_CONNECTIONS: usize = 2;

/// The default link name for a ring.
pub(crate) const DEFAULT_RING_LINK_NAME: &str = "graphite";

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

/// A node name, and the YAML value that contains it.
pub(crate) struct LocatedNodeName<'c> {
    pub(crate) name: &'c str,
    pub(crate) value: ConfigValue<'c>,
}

/// A link whose target is not resolved yet.
pub(crate) struct ForwardLinkDraft<'c> {
    /// The link without its queues or STOMP upstream. An invalid name is left empty.
    pub(crate) model: Link,
    pub(crate) target: ConfigCheckResult<LinkTarget<'c>>,
    pub(crate) queue: ConfigCheckResult<Option<String>>,
    pub(crate) connection: ConnectionSettingsDraft<'c>,
}

/// The target of a link.
pub(crate) enum LinkTarget<'c> {
    /// Node names in failover order, never empty. `resolve` checks that they exist, and that a failover list contains
    /// only agents.
    Nodes(Vec<LocatedNodeName<'c>>),
    /// The addresses of Graphite servers that share one backlog. Never empty.
    Graphite(Vec<Endpoint>),
    /// The shards of a Graphite cluster.
    Ring(Arc<HashRing>),
    /// A Prometheus remote write endpoint.
    Prometheus(HttpUrl),
}

impl<'c> ForwardLinkDraft<'c> {
    /// Parses a link. `spool` is `None` if the spool settings are invalid.
    pub(crate) fn read(
        value: &ConfigValue<'c>,
        queues: &[QueueSettings],
        spool: Option<&SpoolSettings>,
    ) -> ConfigCheckResult<Self> {
        let section = match value.node() {
            YamlNode::Text(_) => ConfigSection::parse_with_shorthand(value, KEYS)?,
            _ => ConfigSection::parse(value, KEYS)?,
        };

        let target = read_link_target(&section);
        if let Ok(target) = &target {
            check_keys_apply_to_target(&section, target);
        }
        let name = read_link_name(&section, &target).unwrap_or_default();

        // If the mesh has several queues, an unknown name is a typo. With only one, `queue` renames it at the next hop.
        let queue = if queues.len() > 1 {
            section.read("queue", |value| queues::read_declared_queue_name(value, queues))
        } else {
            section.read("queue", queues::read_durable_queue_name)
        };

        let connection = ConnectionSettingsDraft::read(&section, tls::read_client_tls);
        let database = read_link_database(&connection, &target);
        let pacing = pacing::read_pacing(&section, database.as_ref());
        let upstream = database.map(Upstream::Database).unwrap_or_default();
        let (max_size_bytes, when_full) = spools::read_link_limit(&section, spool).unwrap_or_default();

        let mut model = Link {
            name,
            pacing,
            max_bits_per_second: bandwidth::read_max_bandwidth(&section, pacing),
            upstream,
            max_size_bytes,
            when_full,
            ..Link::default()
        };
        _ = read_independent_keys(&mut model, &section);
        model.hold = section
            .read_if_valid("hold", |value| spools::read_hold(value, spool))
            .flatten();

        Ok(ForwardLinkDraft { model, target, queue, connection })
    }

    /// The next-hop nodes.
    pub(crate) fn next_hops(&self) -> &[LocatedNodeName<'c>] {
        match &self.target {
            Ok(LinkTarget::Nodes(nodes)) => nodes,
            _ => &[],
        }
    }

    /// Whether the link carries `queue`, which is one of `queues`. A link whose `queue` key is missing or invalid
    /// carries all queues. If the mesh has only the default queue, every link carries it.
    pub(crate) fn carries_queue(&self, queue: &QueueSettings, queues: &[QueueSettings]) -> bool {
        match &self.queue {
            Ok(Some(name)) if queues.len() > 1 => *name == queue.name,
            _ => true,
        }
    }

    /// The names of the link's queues at the next hop.
    pub(crate) fn remote_queue_names<'q>(
        &'q self,
        queues: &'q [QueueSettings],
    ) -> impl Iterator<Item = &'q str> {
        let mut configured_queue = None;
        let mut mesh_queues: &[QueueSettings] = &[];
        match &self.queue {
            Ok(Some(name)) if !queues.is_empty() => configured_queue = Some(name.as_str()),
            Ok(None) => mesh_queues = queues,
            // The queue settings of the link or the mesh are invalid.
            _ => {}
        }

        mesh_queues
            .iter()
            .map(|queue| queue.name.as_str())
            .chain(configured_queue)
    }

    /// Whether the link is a catch-all. An invalid `match` is treated as missing, because its meaning is unknown.
    pub(crate) fn is_catch_all(&self) -> bool {
        let patterns = &self.model.filter.patterns;
        patterns.is_empty() || patterns.iter().any(NamePattern::matches_all)
    }
}

/// The link's database. Validates both the Graphite and the Prometheus keys, regardless of the target.
fn read_link_database(
    connection: &ConnectionSettingsDraft<'_>,
    target: &ConfigCheckResult<LinkTarget<'_>>,
) -> Option<DatabaseUpstream> {
    let endpoints = match target {
        Ok(LinkTarget::Graphite(endpoints)) => endpoints.clone(),
        Ok(LinkTarget::Ring(ring)) => ring.endpoints(),
        Ok(LinkTarget::Prometheus(_) | LinkTarget::Nodes(_)) | Err(_) => Vec::new(),
    };
    let graphite =
        graphite::read_graphite_database(&connection.section, endpoints, DEFAULT_GRAPHITE_CONNECTIONS);

    let url = match target {
        Ok(LinkTarget::Prometheus(url)) => Some(url.clone()),
        _ => None,
    };
    let prometheus = prometheus::read_remote_write_database(connection, url);

    graphite.or(prometheus)
}

fn read_link_target<'c>(section: &ConfigSection<'c>) -> ConfigCheckResult<LinkTarget<'c>> {
    match (section.get("graphite"), section.get("to")) {
        (Some(value), None) if matches!(value.node(), YamlNode::Map(_)) => {
            graphite::read_ring(value).map(LinkTarget::Ring)
        }
        (Some(value), None) => Err(value.report_error("must be a map with a `ring`", RING_FIX)),
        (Some(value), Some(_)) => {
            Err(value.report_error("cannot be combined with `to`", "use one link per next hop"))
        }
        (None, Some(value)) if matches!(value.node(), YamlNode::List(_)) => read_failover_list(value),
        (None, _) => section.read_required("to", TO_FIX, read_single_target),
    }
}

fn read_failover_list<'c>(value: &ConfigValue<'c>) -> ConfigCheckResult<LinkTarget<'c>> {
    let items = value.read_non_empty_list("list agents in failover order, such as [eu-a, eu-b]")?;

    let mut nodes = Vec::new();
    let mut endpoints = Vec::new();
    let mut names = Vec::new();
    for item in &items {
        let name = match read_single_target(item) {
            Ok(LinkTarget::Nodes(item_nodes)) if endpoints.is_empty() => {
                nodes.extend(item_nodes);
                item.read_string()
            }
            Ok(LinkTarget::Graphite(item_endpoints)) if nodes.is_empty() => {
                endpoints.extend_from_slice(&item_endpoints);
                Ok(item_endpoints[0].to_string())
            }
            Ok(_) => Err(item
                .report_error("is not allowed in this list", "list only agents, or only Graphite servers")),
            Err(reported) => Err(reported),
        };
        names.push(name);
    }
    let names = collect_all_results(names)?;

    let mut unique_names = HashSet::new();
    for (name, item) in names.iter().zip(&items) {
        if !unique_names.insert(name) {
            return Err(item.report_invalid_text(name, "is listed twice", "remove the duplicate"));
        }
    }

    if endpoints.is_empty() {
        Ok(LinkTarget::Nodes(nodes))
    } else {
        Ok(LinkTarget::Graphite(endpoints))
    }
}

fn read_single_target<'c>(value: &ConfigValue<'c>) -> ConfigCheckResult<LinkTarget<'c>> {
    let name = value.read_str()?;
    value.parse(|text| match parse_target_scheme(text)? {
        None => Ok(LinkTarget::Nodes(vec![LocatedNodeName { name, value: value.clone() }])),
        Some("graphite") => {
            addresses::parse_graphite_address(text).map(|endpoint| LinkTarget::Graphite(vec![endpoint]))
        }
        Some(scheme) => match prometheus::parse_remote_write_url(text)? {
            Some(url) => Ok(LinkTarget::Prometheus(url)),
            None => parse_error(format!("{}:// is not supported", escape_for_message(scheme)), TO_FIX),
        },
    })
}

/// The name of a node to fetch from.
pub(crate) fn read_source_node<'c>(value: &ConfigValue<'c>) -> ConfigCheckResult<LocatedNodeName<'c>> {
    let name = value.read_str()?;
    value.parse(|text| match parse_target_scheme(text)? {
        None => Ok(LocatedNodeName { name, value: value.clone() }),
        Some(scheme) => parse_error(
            format!("cannot fetch metrics over {}://", escape_for_message(scheme)),
            "specify a broker or an agent",
        ),
    })
}

/// The scheme of a URL. `None` for the name of a node.
fn parse_target_scheme(text: &str) -> ConfigParseResult<Option<&str>> {
    let scheme = addresses::split_scheme(text)?.map(|(scheme, _)| scheme);
    if let Some("stomp" | "stomp+tls") = scheme {
        let fix = "declare it with its `urls` under `brokers`, and use its name here";
        return parse_error("a STOMP broker must be referenced by name", fix);
    }
    Ok(scheme)
}

fn read_link_name(
    section: &ConfigSection<'_>,
    target: &ConfigCheckResult<LinkTarget<'_>>,
) -> ConfigCheckResult<String> {
    if let Some(value) = section.get("name") {
        return value.read_name();
    }

    match borrow_result(target)? {
        LinkTarget::Nodes(nodes) => Ok(nodes[0].name.to_owned()),
        LinkTarget::Ring(_) => Ok(DEFAULT_RING_LINK_NAME.to_owned()),
        LinkTarget::Graphite(_) | LinkTarget::Prometheus(_) => {
            let fix = "a link to a URL needs a name to identify its backlog and metrics";
            Err(section.report_key_error("name", "is missing", fix))
        }
    }
}

fn check_keys_apply_to_target(section: &ConfigSection<'_>, target: &LinkTarget<'_>) {
    if !matches!(target, LinkTarget::Graphite(_)) {
        section.report_inapplicable_keys(&["spread"], "anything but a list of Graphite servers");
    }

    match target {
        LinkTarget::Nodes(_) => section.report_inapplicable_keys(NOT_FOR_STOMP, "a STOMP link"),
        LinkTarget::Prometheus(_) => {
            section.report_inapplicable_keys(NOT_FOR_PROMETHEUS, "Prometheus remote write")
        }
        LinkTarget::Graphite(_) | LinkTarget::Ring(_) => {
            section.report_inapplicable_keys(NOT_FOR_GRAPHITE, "a Graphite link");
            proxies::reject_graphite_proxy(section);
        }
    }
}

/// Reports duplicate link names within an agent, and use of the name reserved for subscriber backlogs.
pub(crate) fn check_link_names(links: &[ForwardLinkDraft<'_>]) {
    for link in links.iter().filter(|link| link.model.name == SUBSCRIBERS_LINK_NAME) {
        let message = format!("`{SUBSCRIBERS_LINK_NAME}` is reserved for subscriber backlogs");
        link.connection
            .section
            .report_key_error("name", message, "give the link a different `name`");
    }

    let named_links = links.iter().filter(|link| !link.model.name.is_empty());
    for (link, first) in find_duplicates(named_links.map(|link| (&link.model.name, link))) {
        let message =
            format!("`{}` is already used by {}", link.model.name, first.connection.section.value.location());
        link.connection
            .section
            .report_key_error("name", message, "give each link a unique `name`");
    }
}

#[cfg(test)]
mod tests;
