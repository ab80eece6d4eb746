//! The hash rings of Graphite clusters: which carbon-caches keep a name. The answers are those of the relay that has filled the
//! cluster so far, so that each metric goes on in its old file. The relays differ in details, even with the same hash function.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::pattern::without_tags;
use super::{Endpoint, Rule, Ruling, try_rules};

/// Each store has this many points on the circle. carbon has no setting for it.
const POINTS_EACH: usize = 100;

/// Some stores of a ring. Bit 0 stands for the first one.
pub type Shards = u64;

/// The stores of a Graphite cluster, and the way to choose among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    shards: Vec<Shard>,
    replicas: usize,
    hash: RingHash,
    relay: Relay,
    /// These rename a metric only for its hash.
    hash_as: Vec<Rule>,
    /// By position on the circle: the stores of the names up to that position. Empty for the jump hash.
    points: Vec<(u32, Shards)>,
    /// The numbers of the stores, in the order of the jump hash.
    buckets: Vec<usize>,
}

/// One carbon-cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shard {
    /// Its line receiver.
    pub endpoint: Endpoint,
    /// The name that tells it from other caches of its host.
    pub instance: Option<String>,
}

/// The function that spreads names over the stores, by the name that the relays have for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RingHash {
    /// `carbon_ch`, the default of carbon.
    Carbon,
    /// `fnv1a_ch`.
    Fnv1a,
    /// `jump_fnv1a_ch` of carbon-c-relay.
    JumpFnv1a,
}

/// The program whose answers a ring gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relay {
    /// carbon-relay. A point whose position is taken gets the next free one, so the order of the stores matters.
    Carbon,
    /// carbon-relay 0.9. Points share such a position, and the lowest host comes first.
    OldCarbon,
    /// carbon-c-relay. The lowest host gets a position that several points want. Tags are not hashed.
    C,
    /// `consistentHashing` of carbon-relay-ng. The lowest host gets such a position.
    Ng,
    /// Its `consistentHashing-v2`. A point moves on as in carbon, but only from the points of earlier stores.
    NgV2,
}

/// One store of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingPlace {
    /// The ring.
    pub ring: Arc<Ring>,
    /// The number of the store.
    pub shard: usize,
}

impl Ring {
    /// The most stores of a ring.
    pub(crate) const SHARDS_MAX: usize = Shards::BITS as usize;

    /// A ring that gives each name to `replicas` stores. With `is_diverse`, these are on different hosts. The caller has checked
    /// that there are enough of them.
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

    /// The same ring, which hashes the names that these rules give.
    pub(crate) fn hashing_as(self, hash_as: Vec<Rule>) -> Self {
        Self { hash_as, ..self }
    }

    /// The stores, in the order of the file.
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The addresses of the stores.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.shards.iter().map(|shard| shard.endpoint.clone()).collect()
    }

    /// Whether each name has the same caches as in the `other` ring. Their ports may differ.
    pub(crate) fn places_names_as(&self, other: &Self) -> bool {
        let without_ports = |ring: &Self| {
            let mut ring = ring.clone();
            ring.shards.iter_mut().for_each(|shard| shard.endpoint.port = 0);
            ring
        };
        without_ports(self) == without_ports(other)
    }

    /// The stores that keep the metric `name`, with its tags.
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

    /// Each further replica goes to one of the remaining stores, by a hash of the hash. Bytes have a sign, as in C on x86.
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

/// The points of all stores, each with its position and the number of its store.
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

/// The numbers of the stores, sorted by their instances. Stores without an instance come last, and keep their order.
fn buckets(shards: &[Shard]) -> Vec<usize> {
    let compare = |one: &Shard, other: &Shard| match (&one.instance, &other.instance) {
        (Some(one), Some(other)) => match (one.parse::<i64>(), other.parse::<i64>()) {
            (Ok(one), Ok(other)) => one.cmp(&other),
            _ => one.cmp(other),
        },
        (one, other) => one.is_none().cmp(&other.is_none()),
    };
    // This is no total order, which `sort_by` needs: 9 < 10 < 1a < 9.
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
    /// The position of a text on the circle, which has 16 bits.
    fn position(self, text: &[u8], relay: Relay) -> u32 {
        if self == Self::Carbon {
            let digest = Md5::digest(text);
            return u16::from_be_bytes([digest[0], digest[1]]).into();
        }
        let hash = fnv1a(text, relay);
        (hash >> 16) ^ (hash & 0xffff)
    }
}

/// FNV-1a with 32 bits. The bytes of carbon-c-relay have a sign.
pub(super) fn fnv1a(text: &[u8], relay: Relay) -> u32 {
    let widen = |byte: u8| match relay {
        Relay::C => i32::from(i8::from_ne_bytes([byte])).cast_unsigned(),
        _ => byte.into(),
    };
    text.iter().fold(0x811c_9dc5, |hash: u32, &byte| (hash ^ widen(byte)).wrapping_mul(0x100_0193))
}

impl Shard {
    /// The text that gives one of its points a position. carbon hashes the way in which Python prints a tuple.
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

/// As the file names it: `HOST:PORT` or `HOST:PORT:INSTANCE`.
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
