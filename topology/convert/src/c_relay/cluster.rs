//! Translates carbon-c-relay `cluster` statements.

use std::net::SocketAddr;
use std::rc::Rc;

use topology::names::plain;

use super::statements::bare;
use crate::target::{Target, split_destination};
use crate::{Draft, Host, Place};

/// An unparsed cluster. It is parsed only if a route sends metrics to it.
#[derive(Clone, Copy)]
pub(super) struct Cluster<'s> {
    pub(super) at: &'s Place,
    pub(super) name: &'s str,
    pub(super) kind: &'s str,
    pub(super) words: &'s [&'s str],
}

impl<'s> Cluster<'s> {
    pub(super) fn is_ring(&self) -> bool {
        ["carbon_ch", "fnv1a_ch", "jump_fnv1a_ch"].contains(&self.kind)
    }

    /// Returns the keyword, if any, that selects an output other than plaintext over TCP.
    pub(super) fn foreign_word(&self) -> Option<&'s str> {
        let is_foreign = |word: &&str| {
            ["udp", "syslog", "gzip", "bzip2", "lzo", "lz4", "snappy", "ssl", "mtls"].contains(word)
        };
        if self.kind == "file" { Some(self.kind) } else { self.words.iter().copied().find(is_foreign) }
    }

    /// Returns the cluster's targets. A ring hashes the name produced by the `hash_as` rule.
    pub(super) fn targets(
        &self,
        draft: &mut Draft,
        host: &dyn Host,
        hash_as: Option<&str>,
    ) -> Vec<Rc<Target>> {
        let Self { at, name, kind, words } = *self;
        match self.foreign_word() {
            Some("file") if words.iter().all(|word| ["ip", "/dev/null"].contains(word)) => return Vec::new(),
            Some("file") => {
                draft.missing(at, "Packetboat has no file output; use `packetboat tap` to watch metrics");
                return Vec::new();
            }
            Some(word) => draft.missing(at, format!("the link sends plaintext over TCP, without `{word}`; use a plaintext port, or run an agent at the destination")),
            None => {}
        }
        let (mut shards, replicas) = self.members(draft, host);
        let target = match kind {
            _ if self.is_ring() => {
                self.remove_hidden(draft, &mut shards);
                let hash_as = String::from_iter(hash_as.map(|rule| format!(", hash_as: [{{ {rule} }}]")));
                draft.ring(
                    at,
                    name,
                    &shards,
                    &format!("hash: {kind}, replicas: {replicas}, relay: carbon-c-relay{hash_as}"),
                )
            }
            "any_of" if shards.len() > 1 => draft.spread(at, name, &shards, "by_name"),
            "failover" if shards.len() > 1 => draft.spread(at, name, &shards, "failover"),
            "forward" | "any_of" | "failover" if !shards.is_empty() => {
                return shards
                    .iter()
                    .filter_map(|shard| draft.graphite(at, name, shard, shards.len()))
                    .collect();
            }
            _ => {
                draft.missing(
                    at,
                    format!(
                        "cluster type `{}` is unknown or the cluster has no members; add its link manually",
                        plain(kind)
                    ),
                );
                None
            }
        };
        Vec::from_iter(target)
    }

    /// Returns each member as `HOST:PORT[:INSTANCE]`, and the number of replicas.
    fn members(&self, draft: &mut Draft, host: &dyn Host) -> (Vec<String>, usize) {
        let (mut shards, mut replicas, mut rest) = (Vec::<String>::new(), 1, self.words.iter().copied());
        while let Some(word) = rest.next() {
            match word {
                "replication" => replicas = rest.next().and_then(|count| count.parse().ok()).unwrap_or(0),
                "=" => {
                    let Some((shard, instance)) = shards.last_mut().zip(rest.next()) else { continue };
                    // Unquoted digits are a number, so `01` is instance 1. It overflows like a C `int`.
                    #[expect(clippy::cast_possible_truncation, reason = "`atoi` does the same")]
                    match instance.parse::<u64>() {
                        Ok(number) => *shard += &format!(":{}", number as i32),
                        Err(_) => *shard += &format!(":{}", bare(instance)),
                    }
                }
                "proto" | "type" | "transport" => _ = rest.next(),
                "mtls" => _ = rest.nth(1),
                "useall" | "ssl" => {}
                "dynamic" => draft.check(
                    self.at,
                    "metrics for an unreachable shard are queued, not rerouted; size the spool accordingly",
                ),
                _ if split_destination(word).1.is_empty() => shards.push(format!("{}:2003", bare(word))),
                _ => shards.push(bare(word).to_owned()),
            }
        }
        if self.words.contains(&"useall") {
            shards = shards.into_iter().flat_map(|shard| self.all_addresses(draft, host, shard)).collect();
        }
        (shards, replicas)
    }

    /// Expands a member for `useall`. The relay resolves names once, at startup. An unresolvable name stays one member.
    fn all_addresses(&self, draft: &mut Draft, host: &dyn Host, shard: String) -> Vec<String> {
        let (name, port, _) = split_destination(&shard);
        let (Ok(port), Err(_)) = (port.parse(), format!("{name}:{port}").parse::<SocketAddr>()) else {
            return vec![shard];
        };
        let found =
            Vec::from_iter(host.addresses(name).into_iter().map(|ip| SocketAddr::new(ip, port).to_string()));
        if found.is_empty() {
            draft.check(
                self.at,
                format!(
                    "cannot resolve {}, so `useall` yields one member; run this on the relay's host",
                    plain(name)
                ),
            );
            return vec![shard];
        }
        draft.check(
            self.at,
            format!(
                "the topology contains the current addresses of {}; convert again when they change",
                plain(name)
            ),
        );
        found
    }

    /// Removes shadowed shards. If shards have the same ring positions, the lowest address receives all their metrics.
    fn remove_hidden(&self, draft: &mut Draft, shards: &mut Vec<String>) {
        let places = Vec::from_iter(shards.iter().enumerate().map(|(number, shard)| {
            match (self.kind, split_destination(shard)) {
                ("carbon_ch", (host, _, instance)) => {
                    (format!("{host}{instance}"), (String::new(), None, number))
                }
                ("fnv1a_ch", (host, port, instance)) if !instance.is_empty() => {
                    (instance.to_owned(), (host.to_owned(), port.parse::<u16>().ok(), number))
                }
                _ => (number.to_string(), Default::default()),
            }
        }));
        let mut hidden = places
            .iter()
            .map(|(place, rank)| places.iter().any(|other| other.0 == *place && other.1 < *rank));
        for shard in shards.extract_if(.., |_| hidden.next() == Some(true)) {
            draft.check(
                self.at,
                format!(
                    "{} is omitted: another member has the same ring position, so the relay sends it nothing",
                    plain(&shard)
                ),
            );
        }
    }
}
