//! Parses shard link names. A backlog can outlive its topology, and then its name is all that identifies the shard.

use std::collections::BTreeSet;

use super::BacklogId;

/// The parts of `RING:HOST:PORT` or `RING:HOST:PORT:INSTANCE`. Only shard link names contain a colon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLinkName<'n> {
    ring: &'n str,
    host: &'n str,
    port: u16,
    instance: &'n str,
}

impl<'n> ShardLinkName<'n> {
    /// Parses a link name, or a backlog name with an optional queue suffix. `None` if it is not a shard link.
    pub fn parse(name: &'n str) -> Option<Self> {
        let link_name = name.split(":/").next()?;
        let (ring, shard) = link_name.split_once(':')?;

        // An IPv6 address is in brackets, and contains colons itself.
        let host_end = match shard.find("]:") {
            Some(bracket) => bracket + 1,
            None => shard.find(':')?,
        };
        let host = &shard[..host_end];
        let rest = &shard[host_end + 1..];

        let (port, instance) = rest.split_once(':').unwrap_or((rest, ""));
        Some(Self { ring, host, port: port.parse().ok()?, instance })
    }

    /// Strips the shard from `name`, giving the name shared by all of a ring's backlogs for one queue. `None` if it is
    /// not a shard link.
    pub fn ring_backlog_name(name: &'n str) -> Option<String> {
        let ring = Self::parse(name)?.ring;
        match BacklogId::parse(name) {
            BacklogId::Link { queue, .. } => Some(BacklogId::Link { link: ring, queue }.to_string()),
            BacklogId::Subscribers(_) => None,
        }
    }

    /// The `spool move --to` targets for these `backlogs`, in alphabetical order. All shards of a ring share one
    /// target.
    pub fn spool_move_targets(backlogs: impl Iterator<Item = &'n str>) -> Vec<String> {
        let targets: BTreeSet<_> = backlogs
            .map(|name| Self::ring_backlog_name(name).unwrap_or_else(|| name.to_owned()))
            .collect();
        targets.into_iter().collect()
    }
}

/// Whether a new shard (the second argument) may be the successor of a removed shard (the first).
type ShardSuccessorPredicate = fn(ShardLinkName<'_>, ShardLinkName<'_>) -> bool;

/// Finds the new shards that inherit the backlogs of the removed shards. Links are given as (id, name) and must all
/// carry the same queue. Returns (old, new) id pairs. A backlog never moves between a shard and another kind of link,
/// because they carry different metrics.
pub(super) fn find_shard_successors<'n, Id: Copy>(
    removed_links: impl Iterator<Item = (Id, &'n str)>,
    new_links: impl Iterator<Item = (Id, &'n str)>,
) -> Vec<(Id, Id)> {
    let successor_tests: [ShardSuccessorPredicate; 3] = [
        // The ring was renamed.
        |old, new| (old.host, old.port, old.instance) == (new.host, new.port, new.instance),
        // The shard's port changed.
        |old, new| (old.ring, old.host, old.instance) == (new.ring, new.host, new.instance),
        // One shard replaces another.
        |old, new| old.ring == new.ring,
    ];

    let parse_link = |(id, name)| Some((id, ShardLinkName::parse(name)?));
    let mut old_shards: Vec<_> = removed_links.filter_map(parse_link).collect();
    let mut new_shards: Vec<_> = new_links.filter_map(parse_link).collect();

    let mut pairs = Vec::new();
    for is_successor in successor_tests {
        while let Some((old_index, new_index)) = find_unambiguous_pair(&old_shards, &new_shards, is_successor)
        {
            let (old_id, _) = old_shards.remove(old_index);
            let (new_id, _) = new_shards.remove(new_index);
            pairs.push((old_id, new_id));
        }
    }
    pairs
}

/// The indices of an old and a new shard that match each other and no other shard.
fn find_unambiguous_pair<Id>(
    old_shards: &[(Id, ShardLinkName<'_>)],
    new_shards: &[(Id, ShardLinkName<'_>)],
    is_successor: ShardSuccessorPredicate,
) -> Option<(usize, usize)> {
    for (old_index, &(_, old_shard)) in old_shards.iter().enumerate() {
        let Some(new_index) = find_unique_shard(new_shards, |shard| is_successor(old_shard, shard)) else {
            continue;
        };

        let (_, new_shard) = new_shards[new_index];
        if find_unique_shard(old_shards, |shard| is_successor(shard, new_shard)).is_some() {
            return Some((old_index, new_index));
        }
    }
    None
}

/// The index of the shard that satisfies `predicate`, if there is exactly one.
fn find_unique_shard<Id>(
    shards: &[(Id, ShardLinkName<'_>)],
    predicate: impl Fn(ShardLinkName<'_>) -> bool,
) -> Option<usize> {
    let mut indices = (0..shards.len()).filter(|&index| predicate(shards[index].1));
    match (indices.next(), indices.next()) {
        (Some(index), None) => Some(index),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_shard_has_an_address() {
        let shard = |ring, host, port, instance| Some(ShardLinkName { ring, host, port, instance });
        assert_eq!(ShardLinkName::parse("g:a:2003"), shard("g", "a", 2003, ""));
        assert_eq!(ShardLinkName::parse("g:[::1]:7:b:8:/queue/x"), shard("g", "[::1]", 7, "b:8"));
        for name in ["eu", "eu:/queue/a:1", "subscribers:/queue/graphite"] {
            assert_eq!(ShardLinkName::parse(name), None);
        }
    }

    #[test]
    fn the_name_of_a_ring_keeps_the_queue() {
        let rings = ["g:a:2003:b", "g:[::1]:7:/queue/x", "eu:/queue/x"].map(ShardLinkName::ring_backlog_name);
        assert_eq!(rings.each_ref().map(Option::as_deref), [Some("g"), Some("g:/queue/x"), None]);
    }
}
