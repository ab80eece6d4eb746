//! Translates carbon-c-relay `cluster` statements.

use std::net::SocketAddr;
use std::rc::Rc;

use topology::names::escape_for_message;

use super::statements::strip_opening_quote;
use crate::target::{RelayDestinationParts, RelayTarget, split_destination};
use crate::{RelayConfigLocation, RelayConversionDraft, RelayHostEnvironment};

/// The keywords that select a protocol or transport other than plaintext over TCP.
const UNSUPPORTED_TRANSPORTS: [&str; 9] =
    ["udp", "syslog", "gzip", "bzip2", "lzo", "lz4", "snappy", "ssl", "mtls"];

/// An unparsed cluster. It is parsed only if a route sends metrics to it.
#[derive(Clone, Copy)]
pub(super) struct CRelayCluster<'s> {
    pub(super) location: &'s RelayConfigLocation,
    pub(super) name: &'s str,
    pub(super) kind: &'s str,
    pub(super) words: &'s [&'s str],
}

impl<'s> CRelayCluster<'s> {
    pub(super) fn is_ring(&self) -> bool {
        ["carbon_ch", "fnv1a_ch", "jump_fnv1a_ch"].contains(&self.kind)
    }

    /// Returns the keyword, if any, that selects an output other than plaintext over TCP.
    pub(super) fn unsupported_output_keyword(&self) -> Option<&'s str> {
        if self.kind == "file" {
            return Some(self.kind);
        }
        self.words
            .iter()
            .copied()
            .find(|word| UNSUPPORTED_TRANSPORTS.contains(word))
    }

    /// Returns the cluster's targets. A ring hashes the name produced by the `hash_as` rule.
    pub(super) fn build_targets(
        &self,
        draft: &mut RelayConversionDraft,
        host: &dyn RelayHostEnvironment,
        hash_as: Option<&str>,
    ) -> Vec<Rc<RelayTarget>> {
        let Self { location, name, kind, words } = *self;
        match self.unsupported_output_keyword() {
            Some("file") if words.iter().all(|word| ["ip", "/dev/null"].contains(word)) => return Vec::new(),
            Some("file") => {
                draft.note_untranslated(
                    location,
                    "Packetboat has no file output; use `packetboat tap` to watch metrics",
                );
                return Vec::new();
            }
            Some(word) => draft.note_untranslated(
                location,
                format!(
                    "the link sends plaintext over TCP, without `{word}`; use a plaintext port, or run an \
                     agent at the destination"
                ),
            ),
            None => {}
        }

        let (mut shards, replicas) = self.parse_members_and_replicas(draft, host);
        let target = match kind {
            _ if self.is_ring() => {
                self.remove_shadowed_shards(draft, &mut shards);
                let mut keys = format!("hash: {kind}, replicas: {replicas}, relay: carbon-c-relay");
                if let Some(rule) = hash_as {
                    keys += &format!(", hash_as: [{{ {rule} }}]");
                }
                draft.add_ring_target(location, name, &shards, &keys)
            }
            "any_of" if shards.len() > 1 => draft.add_pool_target(location, name, &shards, "by_name"),
            "failover" if shards.len() > 1 => draft.add_pool_target(location, name, &shards, "failover"),
            "forward" | "any_of" | "failover" if !shards.is_empty() => {
                let mut targets = Vec::new();
                for shard in &shards {
                    targets.extend(draft.intern_graphite_target(location, name, shard, shards.len()));
                }
                return targets;
            }
            _ => {
                draft.note_untranslated(
                    location,
                    format!(
                        "cluster type `{}` is unknown or the cluster has no members; add its link manually",
                        escape_for_message(kind)
                    ),
                );
                None
            }
        };
        target.into_iter().collect()
    }

    /// Returns each member as `HOST:PORT[:INSTANCE]`, and the number of replicas.
    fn parse_members_and_replicas(
        &self,
        draft: &mut RelayConversionDraft,
        host: &dyn RelayHostEnvironment,
    ) -> (Vec<String>, usize) {
        let mut shards: Vec<String> = Vec::new();
        let mut replicas = 1;

        let mut words = self.words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                "replication" => replicas = words.next().and_then(|count| count.parse().ok()).unwrap_or(0),
                "=" => {
                    let Some(instance) = words.next() else { continue };
                    let Some(shard) = shards.last_mut() else { continue };

                    // Unquoted digits are a number, so `01` is instance 1. It overflows like a C `int`.
                    #[expect(clippy::cast_possible_truncation, reason = "`atoi` does the same")]
                    match instance.parse::<u64>() {
                        Ok(number) => *shard += &format!(":{}", number as i32),
                        Err(_) => *shard += &format!(":{}", strip_opening_quote(instance)),
                    }
                }
                // Skip the argument.
                "proto" | "type" | "transport" => {
                    words.next();
                }
                // Skip the certificate and the key.
                "mtls" => {
                    words.nth(1);
                }
                "useall" | "ssl" => {}
                "dynamic" => draft.note_for_review(
                    self.location,
                    "metrics for an unreachable shard are queued, not rerouted; size the spool accordingly",
                ),
                _ if split_destination(word).port.is_empty() => {
                    shards.push(format!("{}:2003", strip_opening_quote(word)))
                }
                _ => shards.push(strip_opening_quote(word).to_owned()),
            }
        }

        if !self.words.contains(&"useall") {
            return (shards, replicas);
        }

        let mut addresses = Vec::new();
        for shard in shards {
            addresses.extend(self.resolve_member(draft, host, shard));
        }
        (addresses, replicas)
    }

    /// Expands a member for `useall`. The relay resolves names once, at startup. An unresolvable name stays one member.
    fn resolve_member(
        &self,
        draft: &mut RelayConversionDraft,
        host: &dyn RelayHostEnvironment,
        shard: String,
    ) -> Vec<String> {
        let RelayDestinationParts { host: name, port, .. } = split_destination(&shard);
        let is_ip_address = format!("{name}:{port}").parse::<SocketAddr>().is_ok();
        if is_ip_address {
            return vec![shard];
        }
        let Ok(port) = port.parse() else { return vec![shard] };

        let addresses = host.resolve_host(name);
        if addresses.is_empty() {
            draft.note_for_review(
                self.location,
                format!(
                    "cannot resolve {}, so `useall` yields one member; run this on the relay's host",
                    escape_for_message(name)
                ),
            );
            return vec![shard];
        }

        draft.note_for_review(
            self.location,
            format!(
                "the topology contains the current addresses of {}; convert again when they change",
                escape_for_message(name)
            ),
        );
        addresses
            .into_iter()
            .map(|ip| SocketAddr::new(ip, port).to_string())
            .collect()
    }

    /// Removes shadowed shards. If shards have the same ring positions, the lowest address receives all their metrics.
    fn remove_shadowed_shards(&self, draft: &mut RelayConversionDraft, shards: &mut Vec<String>) {
        let members = std::mem::take(shards);
        let claims: Vec<_> = members
            .iter()
            .enumerate()
            .map(|(index, shard)| self.ring_claim(index, shard))
            .collect();

        for (shard, claim) in members.iter().zip(&claims) {
            let is_shadowed = claims
                .iter()
                .any(|other| other.hash_key == claim.hash_key && other.rank < claim.rank);
            if !is_shadowed {
                shards.push(shard.clone());
                continue;
            }

            draft.note_for_review(
                self.location,
                format!(
                    "{} is omitted: another member has the same ring position, so the relay sends it \
                     nothing",
                    escape_for_message(shard)
                ),
            );
        }
    }

    fn ring_claim<'m>(&self, index: usize, shard: &'m str) -> RingPositionClaim<'m> {
        let RelayDestinationParts { host, port, instance } = split_destination(shard);
        match self.kind {
            "carbon_ch" => RingPositionClaim {
                hash_key: format!("{host}{instance}"),
                rank: ("", None, index),
            },
            "fnv1a_ch" if !instance.is_empty() => RingPositionClaim {
                hash_key: instance.to_owned(),
                rank: (host, port.parse().ok(), index),
            },
            // The index is unique, so this member is never shadowed.
            _ => RingPositionClaim { hash_key: index.to_string(), rank: ("", None, index) },
        }
    }
}

/// A member's claim to its ring positions.
struct RingPositionClaim<'m> {
    /// Members with the same key have the same positions.
    hash_key: String,
    /// The host, port and member index, as far as the relay compares them. The lowest rank wins.
    rank: (&'m str, Option<u16>, usize),
}
