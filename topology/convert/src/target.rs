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
        let mut databases = self.links.iter().filter_map(|link| link.upstream.database());
        self.links.len() > 1
            || databases.any(|it| matches!(it, Database::Graphite(it) if it.spread == Spread::ByName))
    }

    /// Returns the target's loopback endpoints.
    pub(super) fn near(&self) -> impl Iterator<Item = &Endpoint> {
        let all = self.links.iter().filter_map(|link| link.upstream.database()).flat_map(Database::endpoints);
        all.filter(|endpoint| is_loopback(&endpoint.host))
    }
}

impl Draft {
    fn target(&mut self, at: &Place, name: &str, entries: Vec<String>) -> Option<Rc<Target>> {
        let keys = format!("forward: {{ name: link, {} }}", entries.join(", "));
        if !self.targets.contains_key(&keys) {
            let links = self.trial(at, &format!("`{}`", plain(name)), &keys)?.forward;
            let target = Target { name: name.to_owned(), entries, links };
            self.taken_ports.extend(target.near().map(|endpoint| endpoint.port));
            self.targets.insert(keys.clone(), target.into());
        }
        self.targets.get(&keys).cloned()
    }

    /// Returns the target for one Graphite server at `HOST:PORT[:INSTANCE]`. `members` is the number of destinations in
    /// the route `name`.
    pub(super) fn graphite(
        &mut self,
        at: &Place,
        name: &str,
        shard: &str,
        members: usize,
    ) -> Option<Rc<Target>> {
        let name = if members == 1 { name.to_owned() } else { format!("{name}-{shard}") };
        self.target(at, &name, vec![format!("to: {}", quoted(&url(shard)))])
    }

    /// Returns the target for a pool of interchangeable Graphite servers.
    pub(super) fn spread(
        &mut self,
        at: &Place,
        name: &str,
        shards: &[String],
        spread: &str,
    ) -> Option<Rc<Target>> {
        let to = list(shards.iter().map(|shard| url(shard)));
        self.target(at, name, vec![format!("to: {to}"), format!("spread: {spread}")])
    }

    /// Returns the target for a consistent hashing cluster. `keys` contains the additional ring settings.
    pub(super) fn ring(
        &mut self,
        at: &Place,
        name: &str,
        shards: &[String],
        keys: &str,
    ) -> Option<Rc<Target>> {
        self.target(at, name, vec![format!("graphite: {{ ring: {}, {keys} }}", list(shards))])
    }

    /// Replaces the pickle port in `HOST:PORT[:INSTANCE]` with the plaintext port: `known`, or else the pickle port
    /// minus one.
    pub(super) fn line_port(&mut self, at: &Place, destination: &str, known: Option<u16>) -> String {
        let (host, pickle, instance) = split_destination(destination);
        let Some(line) = known.or_else(|| pickle.parse::<u16>().ok()?.checked_sub(1)) else {
            return destination.to_owned();
        };
        let (pickles, lines) = (format!("{host}:{pickle}"), format!("{host}:{line}"));
        if !self.line_ports.contains_key(&pickles) {
            self.check(at, format!("{} is a pickle port, but Packetboat sends plaintext; make sure that {line} is the LINE_RECEIVER_PORT there", plain(&pickles)));
            if self.line_ports.iter().any(|other| *other.0 == lines || *other.1 == pickles) {
                self.missing(at, format!("the pickle ports on {} are consecutive, so the plaintext ports cannot be inferred; set them in the links", plain(host)));
            }
        }
        format!("{}{instance}", self.line_ports.entry(pickles).or_insert(lines))
    }
}

fn url(shard: &str) -> String {
    format!("graphite://{}", address(shard))
}

/// Returns `HOST:PORT` without the instance. Connecting to 0.0.0.0 reaches the local host.
pub(super) fn address(shard: &str) -> String {
    let (host, port, _) = split_destination(shard);
    format!("{}:{port}", if ["", "0.0.0.0"].contains(&host) { "127.0.0.1" } else { host })
}

/// Splits a destination into host, port, and instance (with its leading colon).
pub(super) fn split_destination(text: &str) -> (&str, &str, &str) {
    let after_host = text.find(']').unwrap_or(0);
    let Some(colon) = text[after_host..].find(':').map(|at| after_host + at) else { return (text, "", "") };
    let rest = &text[colon + 1..];
    let (port, instance) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    (&text[..colon], port, instance)
}
