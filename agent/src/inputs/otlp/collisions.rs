//! Detects resources that write to the same series, and names an attribute that would tell them apart. Does no I/O.
//!
//! A resource that takes over the series of another, such as a restarted process with a new `process.pid`, is not a
//! collision. The two must be active at the same time.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash};
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use tokio::time::Instant;

use super::names::Resource;

/// The number of series that are checked per resource and request.
const SAMPLED_MAX: usize = 64;
/// The approximate memory limit, and the cost of one table entry. A full table ignores new resources and series, and is
/// cleared after [`FULL_FOR`].
const BYTES_MAX: usize = 8 << 20;
const ENTRY_BYTES: usize = 80;
const FULL_FOR: Duration = Duration::from_secs(600);
/// Points that are less than this far apart do not come from a process and its successor.
const RESTART_MS_MIN: u64 = 1000;
/// The attributes that are suggested first, because they rarely change.
const PREFERRED: [&str; 4] = ["host.name", "container.name", "k8s.pod.name", "k8s.container.name"];

fn hash(of: impl Hash) -> u64 {
    FixedState::default().hash_one(of)
}

/// The series of a resource that have the lowest hashes, with their timestamps. Resources with the same series therefore
/// have the same sample.
#[derive(Debug, Default)]
pub(super) struct SampledSeries(BTreeMap<u64, u64>);

impl SampledSeries {
    pub(super) fn add(&mut self, series: impl Hash, time_ms: u64) {
        let series = hash(series);
        if self.0.len() < SAMPLED_MAX || self.0.last_key_value().is_some_and(|(last, _)| series < *last) {
            self.0.insert(series, time_ms);
        }
        if self.0.len() > SAMPLED_MAX {
            self.0.pop_last();
        }
    }
}

/// Remembers which resource wrote each sampled series last.
#[derive(Debug, Default)]
pub(crate) struct Collisions {
    /// The resources by hash, each with the time when it was first seen.
    resources: HashMap<u64, (Resource, Instant)>,
    series: HashMap<u64, Write>,
    bytes: usize,
    full_since: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Write {
    resource: u64,
    time_ms: u64,
    received_at: Instant,
}

impl Collisions {
    /// Records the series of a `resource`. Returns the attribute to promote if another resource writes them too. Series
    /// with different `destination`s never collide.
    pub(super) fn check(
        &mut self,
        destination: u64,
        resource: &Resource,
        sampled: &SampledSeries,
        now: Instant,
    ) -> Option<String> {
        let has_room = self.make_room(now);
        let id = hash(resource);
        if has_room && !self.resources.contains_key(&id) {
            self.bytes += 8 * ENTRY_BYTES
                + resource.iter().map(|(key, value)| ENTRY_BYTES + key.len() + value.len()).sum::<usize>();
            self.resources.insert(id, (resource.clone(), now));
        }
        let (&(_, first_seen), mut other) = (self.resources.get(&id)?, None);
        for (series, &time_ms) in &sampled.0 {
            let key = series ^ destination;
            if !has_room && !self.series.contains_key(&key) {
                continue;
            }
            match self.series.insert(key, Write { resource: id, time_ms, received_at: now }) {
                None => self.bytes += ENTRY_BYTES,
                Some(last) if last.resource == id => {}
                Some(last) if first_seen < last.received_at || time_ms < last.time_ms + RESTART_MS_MIN => {
                    other = Some(last.resource)
                }
                Some(_) => {}
            }
        }
        difference(resource, &self.resources.get(&other?)?.0)
    }

    /// Returns whether entries may be added.
    fn make_room(&mut self, now: Instant) -> bool {
        if self.bytes > BYTES_MAX && now - *self.full_since.get_or_insert(now) >= FULL_FOR {
            *self = Self::default();
        }
        self.bytes <= BYTES_MAX
    }
}

/// The most suitable attribute in which two resources differ.
fn difference(one: &Resource, other: &Resource) -> Option<String> {
    let keys = one.keys().chain(other.keys()).filter(|&key| one.get(key) != other.get(key));
    let rank = |key: &&String| {
        (PREFERRED.iter().position(|it| it == key).unwrap_or(usize::MAX), !key.ends_with(".name"))
    };
    keys.min_by_key(rank).map(|key| key.chars().take(100).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks requests with a host, the first of its 1,000 series, and a time in seconds. Returns the last result.
    fn collision(requests: &[(&str, u32, u64)]) -> Option<String> {
        let (mut collisions, start, mut found) = (Collisions::default(), Instant::now(), None);
        for &(host, first, seconds) in requests {
            let resource = ["host.id", "host.name"].map(|key| (key.to_owned(), host.to_owned())).into();
            let mut sampled = SampledSeries::default();
            (first..first + 1000).for_each(|series| sampled.add(series, seconds * 1000));
            found = collisions.check(0, &resource, &sampled, start + Duration::from_secs(seconds));
        }
        found
    }

    #[test]
    fn resources_collide_only_if_they_write_the_same_series_concurrently() {
        let host = Some("host.name".to_owned());
        assert_eq!(collision(&[("a", 0, 0), ("b", 0, 0)]), host);
        assert_eq!(collision(&[("a", 0, 0), ("b", 0, 20), ("c", 800, 40), ("a", 0, 60)]), host);
        assert_eq!(collision(&[("a", 0, 0), ("b", 1000, 0), ("a", 0, 60)]), None);
        assert_eq!(collision(&[("a", 0, 0), ("a", 0, 60), ("b", 0, 120)]), None);
    }
}
