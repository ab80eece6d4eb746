//! Consistent hashing for Graphite clusters: maps a metric name to its shards (carbon-caches). The placement matches
//! the relay that previously fed the cluster, so each metric continues in its existing file. Relays differ in details,
//! even with the same hash function.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::pattern::without_tags;
use super::{Endpoint, Rule, Ruling, try_rules};

/// The number of points (virtual nodes) per shard. It is not configurable in carbon.
const POINTS_EACH: usize = 100;

/// A bit set of shards. Bit 0 is the first shard.
pub type Shards = u64;

/// The shards of a Graphite cluster, and the hashing scheme that selects among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    shards: Vec<Shard>,
    replicas: usize,
    hash: RingHash,
    relay: Relay,
    /// Rules that rewrite a name for hashing only.
    hash_as: Vec<Rule>,
    /// Sorted ring positions, each with the shards for names that hash up to that position. Empty for the jump hash.
    points: Vec<(u32, Shards)>,
    /// The shard indices in jump hash bucket order.
    buckets: Vec<usize>,
}

/// One carbon-cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shard {
    /// Its line receiver.
    pub endpoint: Endpoint,
    /// Distinguishes it from other caches on the same host.
    pub instance: Option<String>,
}

/// The hash function, named as in the relays' configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RingHash {
    /// `carbon_ch`, the default of carbon.
    Carbon,
    /// `fnv1a_ch`.
    Fnv1a,
    /// `jump_fnv1a_ch` of carbon-c-relay.
    JumpFnv1a,
}

/// The relay whose placement the ring reproduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relay {
    /// carbon-relay. A colliding point moves to the next free position, so the shard order matters.
    Carbon,
    /// carbon-relay 0.9. Colliding points share the position, sorted by host.
    OldCarbon,
    /// carbon-c-relay. The host that sorts first wins a collision. Tags are not hashed.
    C,
    /// carbon-relay-ng with `consistentHashing`. The host that sorts first wins a collision.
    Ng,
    /// carbon-relay-ng with `consistentHashing-v2`. A point moves as in carbon, but only if it collides with an earlier
    /// shard.
    NgV2,
}

/// One shard of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingPlace {
    /// The ring.
    pub ring: Arc<Ring>,
    /// The shard index.
    pub shard: usize,
}

impl Ring {
    /// Maximum number of shards per ring.
    pub(crate) const SHARDS_MAX: usize = Shards::BITS as usize;

    /// Creates a ring that assigns each name to `replicas` shards, on different hosts if `is_diverse` is set. The
    /// caller must ensure that there are enough shards and hosts.
    pub(crate) fn new(
        shards: Vec<Shard>,
        replicas: usize,
        hash: RingHash,
        relay: Relay,
        is_diverse: bool,
    ) -> Self {
        let (circle, buckets) = match hash {
            RingHash::JumpFnv1a => (Vec::new(), buckets(&shards)),
            _ => (circle(&shards, hash, relay), Vec::new()),
        };
        let point = |at: usize| {
            let mut chosen: Vec<usize> = Vec::new();
            let is_same = |one: usize, other: usize| {
                one == other || (is_diverse && shards[one].endpoint.host == shards[other].endpoint.host)
            };
            for &(_, shard) in circle[at..].iter().chain(&circle[..at]) {
                if chosen.iter().all(|&other| !is_same(shard, other)) {
                    chosen.push(shard);
                }
                if chosen.len() == replicas {
                    break;
                }
            }
            (circle[at].0, chosen.iter().map(|shard| 1 << shard).sum())
        };
        let points = (0..circle.len()).map(point).collect();
        Self { shards, replicas, hash, relay, hash_as: Vec::new(), points, buckets }
    }

    /// Sets the rules that rewrite names before hashing.
    pub(crate) fn hashing_as(self, hash_as: Vec<Rule>) -> Self {
        Self { hash_as, ..self }
    }

    /// The shards, in file order.
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The shard addresses.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.shards.iter().map(|shard| shard.endpoint.clone()).collect()
    }

    /// Whether every name maps to the same shards as in the `other` ring, ignoring ports.
    pub(crate) fn places_names_as(&self, other: &Self) -> bool {
        let without_ports = |ring: &Self| {
            let mut ring = ring.clone();
            ring.shards.iter_mut().for_each(|shard| shard.endpoint.port = 0);
            ring
        };
        without_ports(self) == without_ports(other)
    }

    /// The shards that store the metric `name`, which includes its tags.
    pub fn shards_of(&self, name: &[u8]) -> Shards {
        let ruling = try_rules(&self.hash_as, name).0;
        let name = if let Ruling::Passed(new) = &ruling { new } else { name };
        let name = if self.relay == Relay::C { without_tags(name) } else { name };
        if self.hash == RingHash::JumpFnv1a {
            return self.jump(name);
        }
        let position = self.hash.position(name, self.relay);
        self.points[self.points.partition_point(|&(at, _)| at < position) % self.points.len()].1
    }

    /// Each additional replica is chosen from the remaining shards by rehashing the hash. Bytes are signed, as in C on
    /// x86.
    fn jump(&self, name: &[u8]) -> Shards {
        let fnv1a = |hash: u64, &byte: &u8| {
            (hash ^ i64::from(i8::from_ne_bytes([byte])).cast_unsigned()).wrapping_mul(0x100_0000_01b3)
        };
        let mut hash = name.iter().fold(0xcbf2_9ce4_8422_2325, fnv1a);
        let (mut buckets, mut chosen) = (self.buckets.clone(), 0);
        for _ in 0..self.replicas {
            chosen |= 1 << buckets.swap_remove(jump_bucket(hash, buckets.len()));
            hash ^= hash >> 12;
            hash ^= hash << 25;
            hash ^= hash >> 27;
            hash = hash.wrapping_mul(2_685_821_657_736_338_717);
        }
        chosen
    }
}

/// The points of all shards, as (position, shard index).
fn circle(shards: &[Shard], hash: RingHash, relay: Relay) -> Vec<(u32, usize)> {
    let rank = |number: usize| {
        let Shard { endpoint, instance } = &shards[number];
        let port = (hash == RingHash::Fnv1a).then_some(endpoint.port);
        (&endpoint.host, port, relay == Relay::C && instance.is_none(), instance)
    };
    if relay == Relay::OldCarbon {
        let points = (0..shards.len()).flat_map(|number| (0..POINTS_EACH).map(move |point| (number, point)));
        let mut circle = Vec::from_iter(points.map(|(number, point)| {
            (hash.position(shards[number].key(hash, relay, point).as_bytes(), relay), number)
        }));
        circle.sort_by_key(|&(position, number)| (position, rank(number)));
        return circle;
    }
    let mut circle = BTreeMap::new();
    for (number, shard) in shards.iter().enumerate() {
        let moves_on_from =
            |owner: &usize| relay == Relay::Carbon || (relay == Relay::NgV2 && *owner != number);
        for point in 0..POINTS_EACH {
            let mut position = hash.position(shard.key(hash, relay, point).as_bytes(), relay);
            while circle.get(&position).is_some_and(moves_on_from) {
                position += 1;
                if relay == Relay::NgV2 {
                    position &= 0xffff;
                }
            }
            let owner = circle.entry(position).or_insert(number);
            if rank(number) < rank(*owner) {
                *owner = number;
            }
        }
    }
    circle.into_iter().collect()
}

/// The shard indices, sorted by instance. Shards without an instance come last, in their original order.
fn buckets(shards: &[Shard]) -> Vec<usize> {
    let compare = |one: &Shard, other: &Shard| match (&one.instance, &other.instance) {
        (Some(one), Some(other)) => match (one.parse::<i64>(), other.parse::<i64>()) {
            (Ok(one), Ok(other)) => one.cmp(&other),
            _ => one.cmp(other),
        },
        (one, other) => one.is_none().cmp(&other.is_none()),
    };
    // Use insertion sort, because `sort_by` requires a total order and this is not one: 9 < 10 < 1a < 9.
    let mut buckets: Vec<usize> = Vec::new();
    for (number, shard) in shards.iter().enumerate() {
        let later = buckets.iter().position(|&other| compare(shard, &shards[other]) == Ordering::Less);
        buckets.insert(later.unwrap_or(buckets.len()), number);
    }
    buckets
}

/// The jump consistent hash of Lamping and Veach.
fn jump_bucket(mut key: u64, buckets: usize) -> usize {
    let (mut bucket, mut next) = (0, 0);
    while next < buckets {
        bucket = next;
        key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        #[expect(clippy::cast_possible_truncation, reason = "the algorithm rounds down")]
        let jumped = ((bucket + 1) as f64 * (f64::from(1_u32 << 31) / ((key >> 33) + 1) as f64)) as usize;
        next = jumped;
    }
    bucket
}

impl RingHash {
    /// The 16-bit ring position of a key.
    fn position(self, text: &[u8], relay: Relay) -> u32 {
        if self == Self::Carbon {
            let digest = Md5::digest(text);
            return u16::from_be_bytes([digest[0], digest[1]]).into();
        }
        let hash = fnv1a(text, relay);
        (hash >> 16) ^ (hash & 0xffff)
    }
}

/// 32-bit FNV-1a. carbon-c-relay treats bytes as signed.
pub(super) fn fnv1a(text: &[u8], relay: Relay) -> u32 {
    let widen = |byte: u8| match relay {
        Relay::C => i32::from(i8::from_ne_bytes([byte])).cast_unsigned(),
        _ => byte.into(),
    };
    text.iter().fold(0x811c_9dc5, |hash: u32, &byte| (hash ^ widen(byte)).wrapping_mul(0x100_0193))
}

impl Shard {
    /// The hash key for one of the shard's points. carbon hashes the Python string representation of a tuple.
    pub(crate) fn key(&self, hash: RingHash, relay: Relay, point: usize) -> String {
        let Endpoint { host, port } = &self.endpoint;
        match (hash, &self.instance) {
            (RingHash::Carbon, Some(instance)) => format!("('{host}', '{instance}'):{point}"),
            (RingHash::Carbon, None) => format!("('{host}', None):{point}"),
            (_, Some(instance)) => format!("{point}-{instance}"),
            (_, None) if relay == Relay::C => format!("{point}-{host}:{port}"),
            (_, None) => format!("{point}-None"),
        }
    }
}

/// Formats the shard in topology syntax: `HOST:PORT` or `HOST:PORT:INSTANCE`.
impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.endpoint.fmt(f)?;
        self.instance.iter().try_for_each(|instance| write!(f, ":{instance}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(hosts: &[&str], replicas: usize, hash: RingHash) -> Ring {
        let shard = |(number, host): (usize, &&str)| Shard {
            endpoint: Endpoint { host: (*host).to_owned(), port: 2003 },
            instance: Some(number.to_string()),
        };
        Ring::new(hosts.iter().enumerate().map(shard).collect(), replicas, hash, Relay::Carbon, true)
    }

    #[test]
    fn each_name_has_its_replicas_and_each_shard_its_share() {
        for hash in [RingHash::Carbon, RingHash::Fnv1a, RingHash::JumpFnv1a] {
            let ring = ring(&["a", "b", "c", "d", "e"], 2, hash);
            let all: Vec<Shards> =
                (0..5000).map(|name| ring.shards_of(format!("web.{name}.load").as_bytes())).collect();
            assert!(all.iter().all(|shards| shards.count_ones() == 2), "{hash:?}");
            for shard in 0..5 {
                let share = all.iter().filter(|shards| *shards & (1 << shard) != 0).count();
                assert!((1400..2600).contains(&share), "{hash:?}: {share}");
            }
        }
    }

    /// The sum comes from `hashing.py` of carbon 0.9.15.
    #[test]
    fn the_old_ring_of_carbon_keeps_points_that_collide() {
        let shard = |number: usize| Shard {
            endpoint: Endpoint { host: format!("h{}", number / 4), port: 2003 },
            instance: Some((number % 4).to_string()),
        };
        let ring =
            Ring::new((0..48).rev().map(shard).collect(), 2, RingHash::Carbon, Relay::OldCarbon, false);
        let sum: Shards = (0..5000).map(|name| ring.shards_of(format!("web.{name}").as_bytes())).sum();
        assert_eq!(sum, 58_629_958_514_077_141);
    }

    #[test]
    fn diverse_replicas_are_on_different_hosts() {
        let ring = ring(&["a", "a", "b"], 2, RingHash::Carbon);
        assert!(ring.points.iter().all(|(_, shards)| [0b101, 0b110].contains(shards)));
    }
}
