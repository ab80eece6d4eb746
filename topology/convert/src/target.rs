//! Translates relay destinations into link targets.

use std::rc::Rc;

use topology::model::{Database, Endpoint, Link, Spread, is_loopback};
use topology::names::plain;

use super::{Draft, Place, list, quoted};

/// The destination of a link. Identical relay destinations share one target.
#[derive(Debug)]
pub(super) struct Target {
    /// The proposed link name.
    pub(super) name: String,
    /// The YAML entries that define the link's destination.
    pub(super) entries: Vec<String>,
    /// The parsed link. A ring has one link per shard.
    pub(super) links: Vec<Link>,
}

impl PartialEq for Target {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Target {
    /// Whether the hash of a name selects among several servers.
    pub(super) fn hashes_names(&self) -> bool {
        let has_shards = self.links.len() > 1;
        let mut pools = self.databases().filter_map(Database::graphite);
        has_shards || pools.any(|pool| pool.spread == Spread::ByName)
    }

    /// Returns the target's loopback endpoints.
    pub(super) fn near(&self) -> impl Iterator<Item = &Endpoint> {
        self.databases().flat_map(Database::endpoints).filter(|endpoint| is_loopback(&endpoint.host))
    }

    fn databases(&self) -> impl Iterator<Item = &Database> {
        self.links.iter().filter_map(|link| link.upstream.database())
    }
}

impl Draft {
    fn target(&mut self, location: &Place, name: &str, entries: Vec<String>) -> Option<Rc<Target>> {
        let keys = format!("forward: {{ name: link, {} }}", entries.join(", "));
        if let Some(target) = self.targets.get(&keys) {
            return Some(Rc::clone(target));
        }

        let agent = self.trial(location, &format!("`{}`", plain(name)), &keys)?;
        let target = Rc::new(Target { name: name.to_owned(), entries, links: agent.forward });
        self.taken_ports.extend(target.near().map(|endpoint| endpoint.port));
        self.targets.insert(keys, Rc::clone(&target));
        Some(target)
    }

    /// Returns the target for one Graphite server at `HOST:PORT[:INSTANCE]`. `member_count` is the number of
    /// destinations in the route `name`.
    pub(super) fn graphite(
        &mut self,
        location: &Place,
        name: &str,
        shard: &str,
        member_count: usize,
    ) -> Option<Rc<Target>> {
        let name = if member_count == 1 { name.to_owned() } else { format!("{name}-{shard}") };
        self.target(location, &name, vec![format!("to: {}", quoted(&url(shard)))])
    }

    /// Returns the target for a pool of interchangeable Graphite servers.
    pub(super) fn spread(
        &mut self,
        location: &Place,
        name: &str,
        shards: &[String],
        spread: &str,
    ) -> Option<Rc<Target>> {
        let urls = list(shards.iter().map(|shard| url(shard)));
        self.target(location, name, vec![format!("to: {urls}"), format!("spread: {spread}")])
    }

    /// Returns the target for a consistent hashing cluster. `keys` contains the additional ring settings.
    pub(super) fn ring(
        &mut self,
        location: &Place,
        name: &str,
        shards: &[String],
        keys: &str,
    ) -> Option<Rc<Target>> {
        self.target(location, name, vec![format!("graphite: {{ ring: {}, {keys} }}", list(shards))])
    }

    /// Replaces the pickle port in `HOST:PORT[:INSTANCE]` with the plaintext port: `known_port`, or else the pickle
    /// port minus one.
    pub(super) fn line_port(
        &mut self,
        location: &Place,
        destination: &str,
        known_port: Option<u16>,
    ) -> String {
        let (host, pickle_port, instance) = split_destination(destination);
        let plaintext_port = match (known_port, pickle_port.parse::<u16>()) {
            (Some(port), _) => port,
            (None, Ok(port)) if port > 0 => port - 1,
            (None, _) => return destination.to_owned(),
        };
        let pickle_address = format!("{host}:{pickle_port}");
        let plaintext_address = format!("{host}:{plaintext_port}");

        if !self.line_ports.contains_key(&pickle_address) {
            self.check(
                location,
                format!(
                    "{} is a pickle port, but Packetboat sends plaintext; make sure that {plaintext_port} \
                     is the LINE_RECEIVER_PORT there",
                    plain(&pickle_address)
                ),
            );

            let has_conflict = self.line_ports.contains_key(&plaintext_address)
                || self.line_ports.values().any(|other| *other == pickle_address);
            if has_conflict {
                self.missing(
                    location,
                    format!(
                        "the pickle ports on {} are consecutive, so the plaintext ports cannot be \
                         inferred; set them in the links",
                        plain(host)
                    ),
                );
            }
        }

        let address = self.line_ports.entry(pickle_address).or_insert(plaintext_address);
        format!("{address}{instance}")
    }
}

fn url(shard: &str) -> String {
    format!("graphite://{}", address(shard))
}

/// Returns `HOST:PORT` without the instance. Connecting to 0.0.0.0 reaches the local host.
pub(super) fn address(shard: &str) -> String {
    let (host, port, _) = split_destination(shard);
    let host = if matches!(host, "" | "0.0.0.0") { "127.0.0.1" } else { host };
    format!("{host}:{port}")
}

/// Splits a destination into host, port, and instance (with its leading colon).
pub(super) fn split_destination(text: &str) -> (&str, &str, &str) {
    // Skip the colons within an IPv6 address.
    let search_start = text.find(']').unwrap_or(0);
    let Some(offset) = text[search_start..].find(':') else { return (text, "", "") };
    let colon = search_start + offset;

    let rest = &text[colon + 1..];
    let (port, instance) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    (&text[..colon], port, instance)
}
