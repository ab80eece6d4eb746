//! Translates relay destinations into link targets.

use std::rc::Rc;

use topology::model::{DatabaseUpstream, Endpoint, Link, LoadBalancing, is_loopback};
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::{RelayConfigLocation, RelayConversionDraft, format_yaml_list};

/// The destination of a link. Identical relay destinations share one target.
#[derive(Debug)]
pub(super) struct RelayTarget {
    /// The proposed link name.
    pub(super) name: String,
    /// The YAML entries that define the link's destination.
    pub(super) yaml_entries: Vec<String>,
    /// The parsed link. A ring has one link per shard.
    pub(super) links: Vec<Link>,
}

impl PartialEq for RelayTarget {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl RelayTarget {
    /// Whether the hash of a name selects among several servers.
    pub(super) fn hashes_names(&self) -> bool {
        let has_shards = self.links.len() > 1;
        let mut pools = self.databases().filter_map(DatabaseUpstream::graphite);
        has_shards || pools.any(|pool| pool.spread == LoadBalancing::ByName)
    }

    /// Returns the target's loopback endpoints.
    pub(super) fn loopback_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.databases()
            .flat_map(DatabaseUpstream::endpoints)
            .filter(|endpoint| is_loopback(&endpoint.host))
    }

    fn databases(&self) -> impl Iterator<Item = &DatabaseUpstream> {
        self.links.iter().filter_map(|link| link.upstream.database())
    }
}

impl RelayConversionDraft {
    fn intern_target(
        &mut self,
        location: &RelayConfigLocation,
        name: &str,
        mut yaml_entries: Vec<String>,
    ) -> Option<Rc<RelayTarget>> {
        let keys = format!("forward: {{ name: link, {} }}", yaml_entries.join(", "));
        if let Some(target) = self.targets.get(&keys) {
            return Some(Rc::clone(target));
        }

        let agent = self.parse_trial_agent(location, &format!("`{}`", escape_for_message(name)), &keys)?;
        if agent.forward.iter().any(|link| self.would_replay_to_aggregator(link)) {
            yaml_entries.push("replay_window: off".to_owned());
        }

        let target = Rc::new(RelayTarget { name: name.to_owned(), yaml_entries, links: agent.forward });
        self.used_ports
            .extend(target.loopback_endpoints().map(|endpoint| endpoint.port));
        self.targets.insert(keys, Rc::clone(&target));
        Some(target)
    }

    /// An aggregator would add the replayed values to its sums.
    fn would_replay_to_aggregator(&self, link: &Link) -> bool {
        let Some(graphite) = link.upstream.database().and_then(DatabaseUpstream::graphite) else {
            return false;
        };
        let is_aggregator = |Endpoint { host, port }: &Endpoint| {
            self.aggregator_hosts.contains(host)
                || (is_loopback(host) && self.aggregator_ports.contains(port))
        };
        graphite.replay_window.is_some() && graphite.endpoints.iter().any(is_aggregator)
    }

    /// Returns the target for one Graphite server at `HOST:PORT[:INSTANCE]`. `member_count` is the number of
    /// destinations in the route `name`.
    pub(super) fn intern_graphite_target(
        &mut self,
        location: &RelayConfigLocation,
        name: &str,
        shard: &str,
        member_count: usize,
    ) -> Option<Rc<RelayTarget>> {
        let name = if member_count == 1 {
            name.to_owned()
        } else {
            format!("{name}-{shard}")
        };
        self.intern_target(location, &name, vec![format!("to: {}", quote_yaml(&graphite_url(shard)))])
    }

    /// Returns the target for a pool of interchangeable Graphite servers.
    pub(super) fn add_pool_target(
        &mut self,
        location: &RelayConfigLocation,
        name: &str,
        shards: &[String],
        spread: &str,
    ) -> Option<Rc<RelayTarget>> {
        let urls = format_yaml_list(shards.iter().map(|shard| graphite_url(shard)));
        self.intern_target(location, name, vec![format!("to: {urls}"), format!("spread: {spread}")])
    }

    /// Returns the target for a consistent hashing cluster. `keys` contains the additional ring settings.
    pub(super) fn add_ring_target(
        &mut self,
        location: &RelayConfigLocation,
        name: &str,
        shards: &[String],
        keys: &str,
    ) -> Option<Rc<RelayTarget>> {
        self.intern_target(
            location,
            name,
            vec![format!("graphite: {{ ring: {}, {keys} }}", format_yaml_list(shards))],
        )
    }

    /// Replaces the pickle port in `HOST:PORT[:INSTANCE]` with the plaintext port: `known_port`, or else the pickle
    /// port minus one.
    pub(super) fn replace_pickle_port(
        &mut self,
        location: &RelayConfigLocation,
        destination: &str,
        known_port: Option<u16>,
    ) -> String {
        let RelayDestinationParts { host, port: pickle_port, instance } = split_destination(destination);
        let plaintext_port = match (known_port, pickle_port.parse::<u16>()) {
            (Some(port), _) => port,
            (None, Ok(port)) if port > 0 => port - 1,
            (None, _) => return destination.to_owned(),
        };
        let pickle_address = format!("{host}:{pickle_port}");
        let plaintext_address = format!("{host}:{plaintext_port}");

        if !self.plaintext_addresses.contains_key(&pickle_address) {
            self.note_for_review(
                location,
                format!(
                    "{} is a pickle port, but Packetboat sends plaintext; make sure that {plaintext_port} \
                     is the LINE_RECEIVER_PORT there",
                    escape_for_message(&pickle_address)
                ),
            );

            let has_conflict = self.plaintext_addresses.contains_key(&plaintext_address)
                || self
                    .plaintext_addresses
                    .values()
                    .any(|other| *other == pickle_address);
            if has_conflict {
                self.note_untranslated(
                    location,
                    format!(
                        "the pickle ports on {} are consecutive, so the plaintext ports cannot be \
                         inferred; set them in the links",
                        escape_for_message(host)
                    ),
                );
            }
        }

        let address = self
            .plaintext_addresses
            .entry(pickle_address)
            .or_insert(plaintext_address);
        format!("{address}{instance}")
    }
}

fn graphite_url(shard: &str) -> String {
    format!("graphite://{}", shard_address(shard))
}

/// Returns `HOST:PORT` without the instance. Connecting to 0.0.0.0 reaches the local host.
pub(super) fn shard_address(shard: &str) -> String {
    let RelayDestinationParts { host, port, .. } = split_destination(shard);
    let host = if matches!(host, "" | "0.0.0.0") {
        "127.0.0.1"
    } else {
        host
    };
    format!("{host}:{port}")
}

/// The parts of a relay's destination, `HOST[:PORT[:INSTANCE]]`. A missing part is empty.
pub(super) struct RelayDestinationParts<'t> {
    pub(super) host: &'t str,
    pub(super) port: &'t str,
    /// Includes the leading colon.
    pub(super) instance: &'t str,
}

/// Splits a destination without validating its parts.
pub(super) fn split_destination(text: &str) -> RelayDestinationParts<'_> {
    // Skip the colons within an IPv6 address.
    let search_start = text.find(']').unwrap_or(0);
    let Some(offset) = text[search_start..].find(':') else {
        return RelayDestinationParts { host: text, port: "", instance: "" };
    };
    let colon = search_start + offset;

    let rest = &text[colon + 1..];
    let (port, instance) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    RelayDestinationParts { host: &text[..colon], port, instance }
}
