//! Parses the databases of a consumer, from `graphite` and `to`.

use std::sync::Arc;

use crate::check::read::connections::ConnectionSettingsDraft;
use crate::check::read::links::DEFAULT_RING_LINK_NAME;
use crate::check::read::section::ConfigSection;
use crate::check::read::value::{ConfigParseResult, ConfigValue, invalid_text_error, parse_error};
use crate::check::read::{addresses, graphite, prometheus, tls};
use crate::model::{DatabaseUpstream, Endpoint, HashRing, HttpUrl};
use crate::names::escape_for_message;
use crate::yaml::YamlNode;

const GRAPHITE_URL_PREFIX: &str = "graphite://";
const GRAPHITE_FIX: &str = "use a list such as [127.0.0.1:2003]";
pub(super) const TO_FIX: &str = "use graphite://HOST:PORT or prometheus+https://HOST/api/v1/write";
const GRAPHITE_KEYS: &[&str] =
    &["spread", "connections", "confirm", "replay_window", "graphite_web", "fresh_first"];

/// Default number of connections to Graphite.
const DEFAULT_GRAPHITE_CONNECTIONS: usize = 4;

/// One database of a consumer.
pub(crate) struct ConsumerDatabase {
    /// With a ring, it lists the addresses of all shards.
    pub(crate) upstream: DatabaseUpstream,
    pub(crate) ring: Option<Arc<HashRing>>,
}

impl ConsumerDatabase {
    /// The name of its link and backlog. It does not depend on the other databases, so a list can be reordered.
    pub(crate) fn link_name(&self) -> String {
        if self.ring.is_some() {
            return DEFAULT_RING_LINK_NAME.to_owned();
        }

        let address = self.upstream.endpoints()[0].to_string();
        let words = address.split(|char: char| !char.is_ascii_alphanumeric() && char != '-');
        Vec::from_iter(words.filter(|word| !word.is_empty())).join("_")
    }
}

/// Whether the consumer has several databases or a ring, even if they are invalid.
pub(super) fn need_spool(section: &ConfigSection<'_>) -> bool {
    let count = section.list_items("to").len();
    match section.get("graphite") {
        Some(value) => count > 0 || is_ring(value),
        None => count > 1,
    }
}

fn is_ring(value: &ConfigValue<'_>) -> bool {
    matches!(value.node(), YamlNode::Map(_))
}

/// Returns the databases, Graphite first. `None` if one is invalid.
pub(super) fn read_databases(section: &ConfigSection<'_>) -> Option<Vec<ConsumerDatabase>> {
    let items = section.list_items("to");
    let mut results = Vec::new();
    if items.is_empty() || section.has_key("graphite") {
        results.push(read_graphite_key(section));
    }

    for item in &items {
        let mut database =
            read_to_item(section, item).map(|upstream| ConsumerDatabase { upstream, ring: None });
        if let Some(new) = &database
            && results
                .iter()
                .flatten()
                .any(|other| other.link_name() == new.link_name())
        {
            let message = format!("{} is listed twice", new.upstream.endpoints()[0]);
            item.report_error(
                message,
                "remove the duplicate, or write to its tenants from an agent with `collect`",
            );
            database = None;
        }
        results.push(database);
    }

    let mut databases: Vec<_> = results.into_iter().collect::<Option<_>>()?;
    databases.sort_by_key(|database| database.upstream.graphite().is_none());
    if databases[0].upstream.graphite().is_none() {
        section.report_inapplicable_keys(GRAPHITE_KEYS, "Prometheus remote write");
    }

    // One graphite-web shows the caches of one Graphite.
    for database in &mut databases[1..] {
        if let DatabaseUpstream::Graphite(graphite) = &mut database.upstream {
            graphite.web = None;
        }
    }
    Some(databases)
}

fn read_graphite_key(section: &ConfigSection<'_>) -> Option<ConsumerDatabase> {
    let mut ring = None;
    let endpoints = match section.get("graphite") {
        Some(value) if is_ring(value) => {
            section.report_inapplicable_keys(&["spread"], "a ring");
            ring.insert(graphite::read_ring(value).ok()?).endpoints()
        }
        _ => {
            let fix = "use a list such as [127.0.0.1:2003], or specify the database under `to`";
            let endpoints = section.read_required("graphite", fix, |value| {
                value.read_each(GRAPHITE_FIX, |item| item.parse(parse_graphite_list_item))
            });
            endpoints.unwrap_or_default()
        }
    };

    let upstream = graphite::read_graphite_database(section, endpoints, DEFAULT_GRAPHITE_CONNECTIONS)?;
    Some(ConsumerDatabase { upstream, ring })
}

fn read_to_item(section: &ConfigSection<'_>, item: &ConfigValue<'_>) -> Option<DatabaseUpstream> {
    if matches!(item.node(), YamlNode::Text(url) if url.starts_with(GRAPHITE_URL_PREFIX)) {
        let endpoints = Vec::from_iter(item.parse(addresses::parse_graphite_address));
        return graphite::read_graphite_database(section, endpoints, DEFAULT_GRAPHITE_CONNECTIONS);
    }

    let settings = ConfigSection::parse_with_shorthand(item, prometheus::KEYS).ok()?;
    let url = settings.read_required("url", "use prometheus+https://HOST/api/v1/write", |value| {
        value.parse(require_remote_write_url)
    });
    let connection = ConnectionSettingsDraft::read(&settings, tls::read_client_tls);
    prometheus::read_remote_write_database(&connection, url.ok())
}

/// An address under `graphite`.
fn parse_graphite_list_item(text: &str) -> ConfigParseResult<Endpoint> {
    match prometheus::parse_remote_write_url(text) {
        Ok(Some(_)) => parse_error("is a remote write URL, not a Graphite address", "move it to `to`"),
        _ => addresses::parse_graphite_address(text),
    }
}

fn require_remote_write_url(text: &str) -> ConfigParseResult<HttpUrl> {
    match prometheus::parse_remote_write_url(text)? {
        Some(url) => Ok(url),
        None if text.starts_with(GRAPHITE_URL_PREFIX) => {
            parse_error("is only for remote write", format!("use `to: {}`", escape_for_message(text)))
        }
        None => invalid_text_error(text, "is not a valid database URL", TO_FIX),
    }
}
