//! Parses shard link names. A backlog can outlive its topology, and then its name is all that identifies the shard.

use std::collections::BTreeSet;

/// The parts of `RING:HOST:PORT` or `RING:HOST:PORT:INSTANCE`. Only shard link names contain a colon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardLink<'n> {
    ring: &'n str,
    host: &'n str,
    port: u16,
    instance: &'n str,
}

impl<'n> ShardLink<'n> {
    /// Parses a link name, or a backlog name with an optional queue suffix. `None` if it is not a shard link.
    pub fn parse(name: &'n str) -> Option<Self> {
        let (ring, shard) = name.split(":/").next()?.split_once(':')?;
        let host_end = shard.find("]:").map(|bracket| bracket + 1).or(shard.find(':'))?;
        let (host, rest) = (&shard[..host_end], &shard[host_end + 1..]);
        let (port, instance) = rest.split_once(':').unwrap_or((rest, ""));
        Some(Self { ring, host, port: port.parse().ok()?, instance })
    }

    /// Strips the shard from `name`, giving the name shared by all of a ring's backlogs for one queue. `None` if it is
    /// not a shard link.
    pub fn ring_of(name: &'n str) -> Option<String> {
        let queue = name.find(":/").map_or("", |start| &name[start..]);
        Some(format!("{}{queue}", Self::parse(name)?.ring))
    }

    /// The `spool move --to` targets for these `backlogs`, in alphabetical order. All shards of a ring share one
    /// target.
    pub fn targets(backlogs: impl Iterator<Item = &'n str>) -> Vec<String> {
        let targets = backlogs.map(|name| Self::ring_of(name).unwrap_or_else(|| name.to_owned()));
        Vec::from_iter(BTreeSet::from_iter(targets))
    }
}

/// Finds the `new` shards that inherit the backlogs of the removed (`gone`) shards. Links are given as (id, name) and
/// must all carry the same queue. Returns (old, new) id pairs. A backlog never moves between a shard and another kind
/// of link, because they carry different metrics.
pub fn heirs_of_shards<'n, Id: Copy>(
    gone: impl Iterator<Item = (Id, &'n str)>,
    new: impl Iterator<Item = (Id, &'n str)>,
) -> Vec<(Id, Id)> {
    let likenesses: [fn(ShardLink<'_>, ShardLink<'_>) -> bool; 3] = [
        // The ring was renamed.
        |old, new| (old.host, old.port, old.instance) == (new.host, new.port, new.instance),
        // The shard's port changed.
        |old, new| (old.ring, old.host, old.instance) == (new.ring, new.host, new.instance),
        // One shard replaces another.
        |old, new| old.ring == new.ring,
    ];
    let shard = |(id, name)| Some((id, ShardLink::parse(name)?));
    let (mut gone, mut new): (Vec<_>, Vec<_>) =
        (gone.filter_map(shard).collect(), new.filter_map(shard).collect());
    let mut pairs = Vec::new();
    for is_like in likenesses {
        let clear_pair = |gone: &[(Id, ShardLink<'_>)], new: &[(Id, ShardLink<'_>)]| {
            (0..gone.len()).find_map(|old| {
                let heir = only(new, |shard| is_like(gone[old].1, shard))?;
                only(gone, |shard| is_like(shard, new[heir].1)).map(|_| (old, heir))
            })
        };
        while let Some((old, heir)) = clear_pair(&gone, &new) {
            pairs.push((gone.remove(old).0, new.remove(heir).0));
        }
    }
    pairs
}

/// The index of the shard that satisfies `fits`, if there is exactly one.
fn only<Id>(shards: &[(Id, ShardLink<'_>)], fits: impl Fn(ShardLink<'_>) -> bool) -> Option<usize> {
    let mut places = (0..shards.len()).filter(|&place| fits(shards[place].1));
    places.next().filter(|_| places.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_shard_has_an_address() {
        let shard = |ring, host, port, instance| Some(ShardLink { ring, host, port, instance });
        assert_eq!(ShardLink::parse("g:a:2003"), shard("g", "a", 2003, ""));
        assert_eq!(ShardLink::parse("g:[::1]:7:b:8:/queue/x"), shard("g", "[::1]", 7, "b:8"));
        for name in ["eu", "eu:/queue/a:1", "subscribers:/queue/graphite"] {
            assert_eq!(ShardLink::parse(name), None);
        }
    }

    #[test]
    fn the_name_of_a_ring_keeps_the_queue() {
        let rings = ["g:a:2003:b", "g:[::1]:7:/queue/x", "eu:/queue/x"].map(ShardLink::ring_of);
        assert_eq!(rings.each_ref().map(Option::as_deref), [Some("g"), Some("g:/queue/x"), None]);
    }
}
