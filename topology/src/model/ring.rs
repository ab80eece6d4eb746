//! Consistent hashing for Graphite clusters: maps a metric name to its shards (carbon-caches). The placement matches
//! the relay that previously fed the cluster, so each metric continues in its existing file. Relays differ in details,
//! even with the same hash function.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::pattern::strip_tags;
use super::{Endpoint, Rule, RuleOutcome, apply_rules_uncompiled};

/// The number of points (virtual nodes) per shard. It is not configurable in carbon.
const POINTS_PER_SHARD: usize = 100;
/// Ring positions have 16 bits.
const POSITION_MASK: u32 = 0xffff;

const FNV32_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV32_PRIME: u32 = 0x100_0193;
const FNV64_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV64_PRIME: u64 = 0x100_0000_01b3;

/// A bit set of shards. Bit 0 is the first shard.
pub type ShardMask = u64;

/// The shards of a Graphite cluster, and the hashing scheme that selects among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashRing {
    shards: Vec<CarbonRingShard>,
    replicas: usize,
    hash: RingHashFunction,
    relay: RelayFlavor,
    /// Rules that rewrite a name for hashing only.
    hash_as: Vec<Rule>,
    /// Sorted by position. Empty for the jump hash.
    segments: Vec<RingSegment>,
    /// The shard indices in jump hash bucket order.
    buckets: Vec<usize>,
}

/// One of the positions that a shard occupies on the ring.
#[derive(Clone, Copy)]
struct RingPoint {
    position: u32,
    shard: usize,
}

/// The part of the ring between two points, with the shards that store the names in it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RingSegment {
    last_position: u32,
    shards: ShardMask,
}

/// One carbon-cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CarbonRingShard {
    /// Its line receiver.
    pub endpoint: Endpoint,
    /// Distinguishes it from other caches on the same host.
    pub instance: Option<String>,
}

/// The hash function, named as in the relays' configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RingHashFunction {
    /// `carbon_ch`, the default of carbon.
    Carbon,
    /// `fnv1a_ch`.
    Fnv1a,
    /// `jump_fnv1a_ch` of carbon-c-relay.
    JumpFnv1a,
}

/// The relay whose placement the ring reproduces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayFlavor {
    /// carbon-relay. A colliding point moves to the next free position, so the shard order matters.
    Carbon,
    /// carbon-relay 0.9. Colliding points share the position, sorted by host.
    OldCarbon,
    /// carbon-c-relay. The host that sorts first wins a collision. Tags are not hashed.
    CarbonCRelay,
    /// carbon-relay-ng with `consistentHashing`. The host that sorts first wins a collision.
    Ng,
    /// carbon-relay-ng with `consistentHashing-v2`. A point moves as in carbon, but only if it collides with an earlier
    /// shard.
    NgV2,
}

/// One shard of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingShard {
    /// The ring.
    pub ring: Arc<HashRing>,
    /// The shard index.
    pub shard: usize,
}

impl HashRing {
    /// Maximum number of shards per ring.
    pub(crate) const MAX_SHARDS: usize = ShardMask::BITS as usize;

    /// The number of shards that get each metric.
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Creates a ring that assigns each name to `replicas` shards, on different hosts if `is_diverse` is set. The
    /// caller must ensure that there are enough shards and hosts.
    pub(crate) fn new(
        shards: Vec<CarbonRingShard>,
        replicas: usize,
        hash: RingHashFunction,
        relay: RelayFlavor,
        is_diverse: bool,
    ) -> Self {
        let mut ring = Self {
            shards,
            replicas,
            hash,
            relay,
            hash_as: Vec::new(),
            segments: Vec::new(),
            buckets: Vec::new(),
        };
        if hash == RingHashFunction::JumpFnv1a {
            ring.buckets = jump_bucket_order(&ring.shards);
            return ring;
        }

        let points = build_ring_points(&ring.shards, hash, relay);
        ring.segments = points
            .iter()
            .enumerate()
            .map(|(index, point)| RingSegment {
                last_position: point.position,
                shards: ring.choose_replicas(&points, index, is_diverse),
            })
            .collect();
        ring
    }

    /// Walks around the ring from the point `start` until it has enough distinct shards.
    fn choose_replicas(&self, points: &[RingPoint], start: usize, is_diverse: bool) -> ShardMask {
        let mut replicas: Vec<usize> = Vec::new();
        for &RingPoint { shard, .. } in points[start..].iter().chain(&points[..start]) {
            let host = &self.shards[shard].endpoint.host;
            let is_duplicate = replicas
                .iter()
                .any(|&other| other == shard || (is_diverse && self.shards[other].endpoint.host == *host));
            if !is_duplicate {
                replicas.push(shard);
            }
            if replicas.len() == self.replicas {
                break;
            }
        }

        replicas.iter().map(|shard| 1 << shard).sum()
    }

    /// Sets the rules that rewrite names before hashing.
    pub(crate) fn with_hash_rules(self, hash_as: Vec<Rule>) -> Self {
        Self { hash_as, ..self }
    }

    /// The shards, in file order.
    pub fn shards(&self) -> &[CarbonRingShard] {
        &self.shards
    }

    /// The shard addresses.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.shards.iter().map(|shard| shard.endpoint.clone()).collect()
    }

    /// Whether every name maps to the same shards as in the `other` ring, ignoring ports.
    pub(crate) fn has_same_placement(&self, other: &Self) -> bool {
        self.without_ports() == other.without_ports()
    }

    fn without_ports(&self) -> Self {
        let mut ring = self.clone();
        for shard in &mut ring.shards {
            shard.endpoint.port = 0;
        }
        ring
    }

    /// The shards that store the metric `name`, which includes its tags.
    pub fn shards_for_name(&self, name: &[u8]) -> ShardMask {
        let (outcome, _) = apply_rules_uncompiled(&self.hash_as, name);
        let mut key: &[u8] = match &outcome {
            RuleOutcome::Passed(new_name) => new_name,
            RuleOutcome::Dropped => name,
        };
        if self.relay == RelayFlavor::CarbonCRelay {
            key = strip_tags(key);
        }

        if self.hash == RingHashFunction::JumpFnv1a {
            return self.jump_hash_shards(key);
        }

        let key_position = self.hash.ring_position(key, self.relay);
        let index = self
            .segments
            .partition_point(|segment| segment.last_position < key_position);

        // The positions after the last point wrap around to the first segment.
        self.segments[index % self.segments.len()].shards
    }

    /// Each additional replica is chosen from the remaining shards by rehashing the hash. Bytes are signed, as in C on
    /// x86.
    fn jump_hash_shards(&self, name: &[u8]) -> ShardMask {
        let mut hash = FNV64_OFFSET_BASIS;
        for byte in name {
            hash ^= i64::from(byte.cast_signed()).cast_unsigned();
            hash = hash.wrapping_mul(FNV64_PRIME);
        }

        let mut candidates = self.buckets.clone();
        let mut shards = 0;
        for _ in 0..self.replicas {
            let shard = candidates.swap_remove(jump_hash_bucket(hash, candidates.len()));
            shards |= 1 << shard;
            hash = xorshift64_star(hash);
        }
        shards
    }
}

/// One step of the xorshift64* generator.
fn xorshift64_star(mut state: u64) -> u64 {
    state ^= state >> 12;
    state ^= state << 25;
    state ^= state >> 27;
    state.wrapping_mul(2_685_821_657_736_338_717)
}

/// The points of all shards, sorted by position.
fn build_ring_points(
    shards: &[CarbonRingShard],
    hash: RingHashFunction,
    relay: RelayFlavor,
) -> Vec<RingPoint> {
    let mut points = Vec::new();
    for (index, shard) in shards.iter().enumerate() {
        for point in 0..POINTS_PER_SHARD {
            let key = shard.point_hash_key(hash, relay, point);
            let position = hash.ring_position(key.as_bytes(), relay);
            points.push(RingPoint { position, shard: index });
        }
    }

    // Each relay resolves collisions in its own way.
    let rank = |index: usize| shards[index].collision_rank(hash, relay);
    if relay == RelayFlavor::OldCarbon {
        points.sort_by_key(|point| (point.position, rank(point.shard)));
        return points;
    }

    let mut owners = BTreeMap::new();
    for RingPoint { mut position, shard } in points {
        while let Some(&owner) = owners.get(&position) {
            position = match relay {
                RelayFlavor::Carbon => position + 1,
                RelayFlavor::NgV2 if owner != shard => (position + 1) & POSITION_MASK,
                _ => break,
            };
        }

        let owner = owners.entry(position).or_insert(shard);
        if rank(shard) < rank(*owner) {
            *owner = shard;
        }
    }
    owners
        .into_iter()
        .map(|(position, shard)| RingPoint { position, shard })
        .collect()
}

/// The shard indices, sorted by instance. Shards without an instance come last, in their original order.
fn jump_bucket_order(shards: &[CarbonRingShard]) -> Vec<usize> {
    // Use insertion sort, because `sort_by` requires a total order and this is not one: 9 < 10 < 1a < 9.
    let mut buckets: Vec<usize> = Vec::new();
    for (index, shard) in shards.iter().enumerate() {
        let successor = buckets
            .iter()
            .position(|&other| compare_instances(shard, &shards[other]).is_lt());
        buckets.insert(successor.unwrap_or(buckets.len()), index);
    }
    buckets
}

/// Compares two instances as numbers if both are numeric, and otherwise as text.
fn compare_instances(one: &CarbonRingShard, other: &CarbonRingShard) -> Ordering {
    match (&one.instance, &other.instance) {
        (Some(one), Some(other)) => match (one.parse::<i64>(), other.parse::<i64>()) {
            (Ok(one), Ok(other)) => one.cmp(&other),
            _ => one.cmp(other),
        },
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    }
}

/// The jump consistent hash of Lamping and Veach.
#[expect(clippy::cast_possible_truncation, reason = "the algorithm rounds down")]
fn jump_hash_bucket(mut key: u64, bucket_count: usize) -> usize {
    const LCG_MULTIPLIER: u64 = 2_862_933_555_777_941_757;

    let mut bucket = 0;
    let mut next_bucket = 0;
    while next_bucket < bucket_count {
        bucket = next_bucket;
        key = key.wrapping_mul(LCG_MULTIPLIER).wrapping_add(1);

        let jump_factor = f64::from(1_u32 << 31) / ((key >> 33) + 1) as f64;
        next_bucket = ((bucket + 1) as f64 * jump_factor) as usize;
    }
    bucket
}

impl RingHashFunction {
    /// The 16-bit ring position of a key.
    fn ring_position(self, key: &[u8], relay: RelayFlavor) -> u32 {
        if self == Self::Carbon {
            let digest = Md5::digest(key);
            return u16::from_be_bytes([digest[0], digest[1]]).into();
        }

        let hash = fnv1a(key, relay);
        (hash >> 16) ^ (hash & POSITION_MASK)
    }
}

/// 32-bit FNV-1a. carbon-c-relay treats bytes as signed.
pub(super) fn fnv1a(text: &[u8], relay: RelayFlavor) -> u32 {
    let mut hash = FNV32_OFFSET_BASIS;
    for &byte in text {
        hash ^= match relay {
            RelayFlavor::CarbonCRelay => i32::from(byte.cast_signed()).cast_unsigned(),
            _ => u32::from(byte),
        };
        hash = hash.wrapping_mul(FNV32_PRIME);
    }
    hash
}

impl CarbonRingShard {
    /// The hash key for one of the shard's points. carbon hashes the Python string representation of a tuple.
    pub(crate) fn point_hash_key(&self, hash: RingHashFunction, relay: RelayFlavor, point: usize) -> String {
        let Endpoint { host, port } = &self.endpoint;
        match (hash, &self.instance) {
            (RingHashFunction::Carbon, Some(instance)) => format!("('{host}', '{instance}'):{point}"),
            (RingHashFunction::Carbon, None) => format!("('{host}', None):{point}"),
            (_, Some(instance)) => format!("{point}-{instance}"),
            (_, None) if relay == RelayFlavor::CarbonCRelay => format!("{point}-{host}:{port}"),
            (_, None) => format!("{point}-None"),
        }
    }

    /// The sort key among shards whose points collide. The lowest key wins.
    fn collision_rank(&self, hash: RingHashFunction, relay: RelayFlavor) -> impl Ord {
        let port = if hash == RingHashFunction::Fnv1a {
            Some(self.endpoint.port)
        } else {
            None
        };
        // A shard without an instance sorts last in carbon-c-relay, and first in the other relays.
        let sorts_last = relay == RelayFlavor::CarbonCRelay && self.instance.is_none();
        (&self.endpoint.host, port, sorts_last, &self.instance)
    }
}

/// Formats the shard in topology syntax: `HOST:PORT` or `HOST:PORT:INSTANCE`.
impl fmt::Display for CarbonRingShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.endpoint.fmt(f)?;
        if let Some(instance) = &self.instance {
            write!(f, ":{instance}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_ring(hosts: &[&str], replicas: usize, hash: RingHashFunction) -> HashRing {
        let shard = |(number, host): (usize, &&str)| CarbonRingShard {
            endpoint: Endpoint { host: (*host).to_owned(), port: 2003 },
            instance: Some(number.to_string()),
        };
        HashRing::new(
            hosts.iter().enumerate().map(shard).collect(),
            replicas,
            hash,
            RelayFlavor::Carbon,
            true,
        )
    }

    #[test]
    fn each_name_has_its_replicas_and_each_shard_its_share() {
        for hash in [RingHashFunction::Carbon, RingHashFunction::Fnv1a, RingHashFunction::JumpFnv1a] {
            let ring = build_ring(&["a", "b", "c", "d", "e"], 2, hash);
            let placements: Vec<ShardMask> = (0..5000)
                .map(|name| ring.shards_for_name(format!("web.{name}.load").as_bytes()))
                .collect();

            assert!(placements.iter().all(|shards| shards.count_ones() == 2), "{hash:?}");
            for shard in 0..5 {
                let share = placements.iter().filter(|shards| *shards & (1 << shard) != 0).count();
                assert!((1400..2600).contains(&share), "{hash:?}: {share}");
            }
        }
    }

    /// The sum comes from `hashing.py` of carbon 0.9.15.
    #[test]
    fn the_old_ring_of_carbon_keeps_points_that_collide() {
        let shard = |number: usize| CarbonRingShard {
            endpoint: Endpoint { host: format!("h{}", number / 4), port: 2003 },
            instance: Some((number % 4).to_string()),
        };
        let ring = HashRing::new(
            (0..48).rev().map(shard).collect(),
            2,
            RingHashFunction::Carbon,
            RelayFlavor::OldCarbon,
            false,
        );

        let sum: ShardMask = (0..5000)
            .map(|name| ring.shards_for_name(format!("web.{name}").as_bytes()))
            .sum();
        assert_eq!(sum, 58_629_958_514_077_141);
    }

    #[test]
    fn diverse_replicas_are_on_different_hosts() {
        let ring = build_ring(&["a", "a", "b"], 2, RingHashFunction::Carbon);
        assert!(
            ring.segments
                .iter()
                .all(|segment| [0b101, 0b110].contains(&segment.shards))
        );
    }
}
