//! Detects resources that write to the same series, and names an attribute that would tell them apart. Does no I/O.
//!
//! A resource that takes over the series of another, such as a restarted process with a new `process.pid`, is not a
//! collision. The two must be active at the same time.
//!
//! It cannot see a collision with a resource that sends to another agent.

use std::hash::{BuildHasher as _, Hash};
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use tokio::time::Instant;
use topology::text::truncate;

use super::names::ResourceAttributes;

/// The number of series that are checked per resource and request.
const MAX_SAMPLED_SERIES: usize = 64;
/// The approximate memory limit. A full table ignores new resources and series, and is cleared after
/// [`FULL_TABLE_RESET_DELAY`].
const MAX_TABLE_BYTES: usize = 8 << 20;
/// The approximate memory per series or attribute, excluding strings.
const ENTRY_OVERHEAD_BYTES: usize = 80;
/// The approximate memory per resource, excluding its attributes.
const RESOURCE_OVERHEAD_BYTES: usize = 8 * ENTRY_OVERHEAD_BYTES;
const FULL_TABLE_RESET_DELAY: Duration = Duration::from_secs(600);
/// Points that are less than this far apart do not come from a process and its successor.
const MIN_RESTART_GAP_MS: u64 = 1000;
/// The attributes that are suggested first, because they rarely change.
const PREFERRED_ATTRIBUTES: [&str; 4] = ["host.name", "container.name", "k8s.pod.name", "k8s.container.name"];
/// The name of a suggested attribute is truncated to this length.
const MAX_SUGGESTION_CHARS: usize = 100;

pub(super) fn fixed_seed_hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

/// The series of a resource that have the lowest hashes, with their timestamps. Resources with the same series therefore
/// have the same sample. It is sorted by hash.
#[derive(Debug, Default)]
pub(crate) struct ResourceSeriesSketch(Vec<(u64, u64)>);

impl ResourceSeriesSketch {
    /// Adds a series, unless rules drop it. `is_dropped` is called only for a series that would be in the sample.
    pub(super) fn add(&mut self, series: impl Hash, time_ms: u64, is_dropped: impl FnOnce() -> bool) {
        let series_hash = fixed_seed_hash(series);
        let rank = self.0.partition_point(|&(hash, _)| hash < series_hash);
        if rank >= MAX_SAMPLED_SERIES || is_dropped() {
            return;
        }

        match self.0.get_mut(rank) {
            Some((hash, latest_time_ms)) if *hash == series_hash => *latest_time_ms = time_ms,
            _ => self.0.insert(rank, (series_hash, time_ms)),
        }
        self.0.truncate(MAX_SAMPLED_SERIES);
    }
}

/// Remembers which resource wrote each sampled series last.
#[derive(Debug, Default)]
pub struct OtlpSeriesCollisionDetector {
    /// The resources by hash, each with the time when it was first seen.
    resources: HashMap<u64, (ResourceAttributes, Instant)>,
    last_writes: HashMap<u64, LastOtlpSeriesArrival>,
    used_bytes: usize,
    full_since: Option<Instant>,
}

/// The latest write to a series.
#[derive(Debug, Clone, Copy)]
struct LastOtlpSeriesArrival {
    resource_hash: u64,
    time_ms: u64,
    received_at: Instant,
}

impl OtlpSeriesCollisionDetector {
    /// Records the series of a `resource`. Returns the attribute to promote if another resource writes them too. Series
    /// with different `destination`s never collide.
    pub(super) fn record_and_suggest_attribute(
        &mut self,
        destination: u64,
        resource: &ResourceAttributes,
        sample: &ResourceSeriesSketch,
        now: Instant,
    ) -> Option<String> {
        self.clear_if_full_too_long(now);
        let has_capacity = self.used_bytes <= MAX_TABLE_BYTES;

        let resource_hash = fixed_seed_hash(resource);
        if has_capacity && !self.resources.contains_key(&resource_hash) {
            let attribute_bytes: usize = resource
                .iter()
                .map(|(key, value)| ENTRY_OVERHEAD_BYTES + key.len() + value.len())
                .sum();
            self.used_bytes += RESOURCE_OVERHEAD_BYTES + attribute_bytes;
            self.resources.insert(resource_hash, (resource.clone(), now));
        }
        let &(_, first_seen_at) = self.resources.get(&resource_hash)?;

        let mut colliding_hash = None;
        for &(series_hash, time_ms) in &sample.0 {
            let key = series_hash ^ destination;
            if !has_capacity && !self.last_writes.contains_key(&key) {
                continue;
            }

            let write = LastOtlpSeriesArrival { resource_hash, time_ms, received_at: now };
            let Some(previous) = self.last_writes.insert(key, write) else {
                self.used_bytes += ENTRY_OVERHEAD_BYTES;
                continue;
            };
            if previous.resource_hash == resource_hash {
                continue;
            }

            let is_concurrent =
                first_seen_at < previous.received_at || time_ms < previous.time_ms + MIN_RESTART_GAP_MS;
            if is_concurrent {
                colliding_hash = Some(previous.resource_hash);
            }
        }

        let (colliding_resource, _) = self.resources.get(&colliding_hash?)?;
        distinguishing_attribute(resource, colliding_resource)
    }

    fn clear_if_full_too_long(&mut self, now: Instant) {
        if self.used_bytes <= MAX_TABLE_BYTES {
            return;
        }

        let full_since = *self.full_since.get_or_insert(now);
        if now - full_since >= FULL_TABLE_RESET_DELAY {
            *self = Self::default();
        }
    }
}

/// The most suitable attribute in which two resources differ.
fn distinguishing_attribute(first: &ResourceAttributes, second: &ResourceAttributes) -> Option<String> {
    let differing_keys = first
        .keys()
        .chain(second.keys())
        .filter(|&key| first.get(key) != second.get(key));
    let best_key = differing_keys.min_by_key(|key| attribute_suggestion_rank(key))?;
    Some(truncate(best_key, MAX_SUGGESTION_CHARS))
}

/// Ranks the preferred attributes first, then other names, and then the rest.
fn attribute_suggestion_rank(key: &str) -> usize {
    match PREFERRED_ATTRIBUTES
        .iter()
        .position(|preferred_key| *preferred_key == key)
    {
        Some(index) => index,
        None if key.ends_with(".name") => PREFERRED_ATTRIBUTES.len(),
        None => PREFERRED_ATTRIBUTES.len() + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks requests with a host, the first of its 1,000 series, and a time in seconds. Returns the last result.
    fn detect_collision(requests: &[(&str, u32, u64)]) -> Option<String> {
        let mut detector = OtlpSeriesCollisionDetector::default();
        let start = Instant::now();

        let mut attribute = None;
        for &(host, first, seconds) in requests {
            let resource = ["host.id", "host.name"]
                .map(|key| (key.to_owned(), host.to_owned()))
                .into();
            let mut sample = ResourceSeriesSketch::default();
            for series in first..first + 1000 {
                sample.add(series, seconds * 1000, || false);
            }
            attribute = detector.record_and_suggest_attribute(
                0,
                &resource,
                &sample,
                start + Duration::from_secs(seconds),
            );
        }
        attribute
    }

    #[test]
    fn resources_collide_only_if_they_write_the_same_series_concurrently() {
        let host = Some("host.name".to_owned());
        assert_eq!(detect_collision(&[("a", 0, 0), ("b", 0, 0)]), host);
        assert_eq!(detect_collision(&[("a", 0, 0), ("b", 0, 20), ("c", 800, 40), ("a", 0, 60)]), host);
        assert_eq!(detect_collision(&[("a", 0, 0), ("b", 1000, 0), ("a", 0, 60)]), None);
        assert_eq!(detect_collision(&[("a", 0, 0), ("a", 0, 60), ("b", 0, 120)]), None);
    }
}
