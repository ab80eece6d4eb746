//! The clusters of carbon-c-relay.

use std::net::SocketAddr;
use std::rc::Rc;

use super::statements::bare;
use crate::convert::target::{Target, split_destination};
use crate::convert::{Draft, Host, Place};
use crate::names::plain;

/// A cluster as it is written. Only one that gets metrics is read further.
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

    /// The word that asks for something else than plain lines over TCP.
    pub(super) fn foreign_word(&self) -> Option<&'s str> {
        let is_foreign = |word: &&str| {
            ["udp", "syslog", "gzip", "bzip2", "lzo", "lz4", "snappy", "ssl", "mtls"].contains(word)
        };
        if self.kind == "file" { Some(self.kind) } else { self.words.iter().copied().find(is_foreign) }
    }

    /// A ring hashes the names that the rule `hash_as` gives.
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
                draft.missing(at, "Packetboat writes no files of metrics; `packetboat tap` shows them as they pass");
                return Vec::new();
            }
            Some(word) => draft.missing(at, format!("the link writes plain lines over TCP, without `{word}`; name such a port, or run an agent at the far end")),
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
                        "this `{}` is no known kind of cluster, or has no member; write its link yourself",
                        plain(kind)
                    ),
                );
                None
            }
        };
        Vec::from_iter(target)
    }

    /// Each `HOST:PORT[:INSTANCE]`, and the number of replicas.
    fn members(&self, draft: &mut Draft, host: &dyn Host) -> (Vec<String>, usize) {
        let (mut shards, mut replicas, mut rest) = (Vec::<String>::new(), 1, self.words.iter().copied());
        while let Some(word) = rest.next() {
            match word {
                "replication" => replicas = rest.next().and_then(|count| count.parse().ok()).unwrap_or(0),
                "=" => {
                    let Some((shard, instance)) = shards.last_mut().zip(rest.next()) else { continue };
                    // Digits without quotes are a number, so `01` is the instance 1. It wraps as an `int` does.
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
                    "no other store stands in for one that is away; its metrics wait, so give the spool room",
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

    /// The relay looks a name up once, at its start. An unknown name stays one member.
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
                    "{} has no address here, so `useall` gives one member; run this where the relay runs",
                    plain(name)
                ),
            );
            return vec![shard];
        }
        draft.check(
            self.at,
            format!(
                "the topology has the present addresses of {}; convert again when they change",
                plain(name)
            ),
        );
        found
    }

    /// Stores can have the same points on the ring. The lowest address then gets all their metrics.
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
            draft.check(self.at, format!("the relay sends nothing to {}, because another member has its place on the ring; it is left out", plain(&shard)));
        }
    }
}
