//! The hash rings of Graphite clusters: which carbon-caches keep a name. The answers are those of carbon-relay and of
//! carbon-c-relay, so that graphite-web and the tools of a cluster find each file where they expect it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::Endpoint;

/// Each store has this many points on the circle. carbon has no setting for it.
const POINTS_EACH: usize = 100;

/// Some stores of a ring. Bit 0 stands for the first one.
pub type Stores = u64;

/// The stores of a Graphite cluster, and the way to choose among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    stores: Vec<Store>,
    replicas: usize,
    hash: RingHash,
    /// By position on the circle: the stores of the names up to that position. Empty for the jump hash.
    points: Vec<(u32, Stores)>,
    /// The numbers of the stores, in the order of the jump hash.
    buckets: Vec<usize>,
}

/// One carbon-cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Store {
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

/// One store of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingPlace {
    /// The ring.
    pub ring: Arc<Ring>,
    /// The number of the store.
    pub store: usize,
}

impl RingPlace {
    /// Whether this store keeps the metric `name`.
    pub fn keeps(&self, name: &[u8]) -> bool {
        self.ring.stores_of(name) & (1 << self.store) != 0
    }
}

impl Ring {
    /// The most stores of a ring.
    pub(crate) const STORES_MAX: usize = Stores::BITS as usize;

    /// A ring that gives each name to `replicas` stores. With `is_diverse`, these are on different hosts. The caller has checked
    /// that there are enough of them.
    pub(crate) fn new(stores: Vec<Store>, replicas: usize, hash: RingHash, is_diverse: bool) -> Self {
        let mut buckets: Vec<usize> = (0..stores.len()).collect();
        // Stores without an instance come last, and keep their order.
        buckets.sort_by_key(|&store| (stores[store].instance.is_none(), &stores[store].instance));
        let circle = if hash == RingHash::JumpFnv1a { Vec::new() } else { circle(&stores, hash) };
        let point = |at: usize| {
            let mut chosen: Vec<usize> = Vec::new();
            let is_same = |one: usize, other: usize| {
                one == other || (is_diverse && stores[one].endpoint.host == stores[other].endpoint.host)
            };
            for &(_, store) in circle[at..].iter().chain(&circle[..at]) {
                if chosen.iter().all(|&other| !is_same(store, other)) {
                    chosen.push(store);
                }
                if chosen.len() == replicas {
                    break;
                }
            }
            (circle[at].0, chosen.iter().map(|store| 1 << store).sum())
        };
        let points = (0..circle.len()).map(point).collect();
        Self { stores, replicas, hash, points, buckets }
    }

    /// The stores, in the order of the file.
    pub fn stores(&self) -> &[Store] {
        &self.stores
    }

    /// The stores that keep the metric `name`, with its tags.
    pub fn stores_of(&self, name: &[u8]) -> Stores {
        if self.hash == RingHash::JumpFnv1a {
            return self.jump(name);
        }
        let position = self.hash.position(name);
        self.points[self.points.partition_point(|&(at, _)| at < position) % self.points.len()].1
    }

    /// Every answer that [`Self::stores_of`] may give. `None` if there are more than `most`.
    pub fn choices(&self, most: usize) -> Option<BTreeSet<Stores>> {
        if self.hash != RingHash::JumpFnv1a {
            let all: BTreeSet<Stores> = self.points.iter().map(|&(_, stores)| stores).collect();
            return (all.len() <= most).then_some(all);
        }
        let with_one_more = |fewer: BTreeSet<Stores>, _| {
            let grown = |&stores: &Stores| {
                (0..self.stores.len())
                    .map(move |store| stores | 1 << store)
                    .filter(move |more| *more != stores)
            };
            Some(fewer.iter().flat_map(grown).collect::<BTreeSet<_>>()).filter(|all| all.len() <= most)
        };
        (0..self.replicas).try_fold(BTreeSet::from([0]), with_one_more)
    }

    /// Each further replica goes to one of the remaining stores, by a hash of the hash.
    fn jump(&self, name: &[u8]) -> Stores {
        let fnv1a = |hash: u64, &byte: &u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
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

/// The points of all stores, each with its position and the number of its store. A point whose position is taken gets the next
/// free one, so the order of the stores matters.
fn circle(stores: &[Store], hash: RingHash) -> Vec<(u32, usize)> {
    let mut circle = BTreeMap::new();
    for (number, store) in stores.iter().enumerate() {
        for point in 0..POINTS_EACH {
            let mut position = hash.position(store.key(hash, point).as_bytes());
            while circle.contains_key(&position) {
                position += 1;
            }
            circle.insert(position, number);
        }
    }
    circle.into_iter().collect()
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
    fn position(self, text: &[u8]) -> u32 {
        if self == Self::Carbon {
            let digest = Md5::digest(text);
            return u16::from_be_bytes([digest[0], digest[1]]).into();
        }
        let hash = text
            .iter()
            .fold(0x811c_9dc5, |hash: u32, &byte| (hash ^ u32::from(byte)).wrapping_mul(0x100_0193));
        (hash >> 16) ^ (hash & 0xffff)
    }
}

impl Store {
    /// The text that gives one of its points a position. carbon hashes the way in which Python prints a tuple.
    pub(crate) fn key(&self, hash: RingHash, point: usize) -> String {
        let Endpoint { host, port } = &self.endpoint;
        match (hash, &self.instance) {
            (RingHash::Carbon, Some(instance)) => format!("('{host}', '{instance}'):{point}"),
            (RingHash::Carbon, None) => format!("('{host}', None):{point}"),
            (_, Some(instance)) => format!("{point}-{instance}"),
            (_, None) => format!("{point}-{host}:{port}"),
        }
    }
}

/// As the file names it: `HOST:PORT` or `HOST:PORT:INSTANCE`.
impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.endpoint.fmt(f)?;
        self.instance.iter().try_for_each(|instance| write!(f, ":{instance}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(hosts: &[&str], replicas: usize, hash: RingHash) -> Ring {
        let store = |(number, host): (usize, &&str)| Store {
            endpoint: Endpoint { host: (*host).to_owned(), port: 2003 },
            instance: Some(number.to_string()),
        };
        Ring::new(hosts.iter().enumerate().map(store).collect(), replicas, hash, true)
    }

    #[test]
    fn each_name_has_its_replicas_and_each_store_its_share() {
        for hash in [RingHash::Carbon, RingHash::Fnv1a, RingHash::JumpFnv1a] {
            let ring = ring(&["a", "b", "c", "d", "e"], 2, hash);
            let all: Vec<Stores> =
                (0..5000).map(|name| ring.stores_of(format!("web.{name}.load").as_bytes())).collect();
            assert!(all.iter().all(|stores| stores.count_ones() == 2), "{hash:?}");
            assert_eq!(Some(all.iter().copied().collect()), ring.choices(10), "{hash:?}");
            assert_eq!(ring.choices(9), None);
            for store in 0..5 {
                let share = all.iter().filter(|stores| *stores & (1 << store) != 0).count();
                assert!((1400..2600).contains(&share), "{hash:?}: {share}");
            }
        }
    }

    #[test]
    fn diverse_replicas_are_on_different_hosts() {
        assert_eq!(ring(&["a", "a", "b"], 2, RingHash::Carbon).choices(9), Some([0b101, 0b110].into()));
    }
}
