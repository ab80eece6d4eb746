//! Decides which links of a queue get a metric. The agent, the salvage of a spool, and the commands `route` and `plan` all ask here.
//!
//! The first link whose `match` fits takes the metric alone. If none fits, every link without a `match` does. The links of a ring
//! count as one, and share the names. Subscribers get every metric.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Pattern, Ring, RingPlace, Stores};

/// One link of a queue, and the metrics that it takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueLink {
    /// The number by which the caller knows the link.
    pub link: usize,
    /// The metrics that it takes.
    pub takes: LinkFilter,
    /// Its store, if it shares these metrics with the other links of a ring. Those stand beside it, in the order of the stores.
    pub ring: Option<RingPlace>,
}

/// Which metrics of a queue a link takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkFilter {
    /// All metrics, including those that other links take.
    Everything,
    /// The metrics that match no pattern of another link.
    Rest,
    /// The metrics that match one of these patterns, unless an earlier link has taken them.
    Matching(Vec<Pattern>),
}

impl LinkFilter {
    /// The filter of a link with this `match`.
    pub fn of(patterns: &[Pattern]) -> Self {
        if patterns.is_empty() { Self::Rest } else { Self::Matching(patterns.to_vec()) }
    }
}

/// The routes of one queue.
#[derive(Debug, Clone)]
pub struct Routes {
    link_sets: Vec<Vec<usize>>,
    /// For names that match no pattern.
    rest: Choice,
    /// Tried in order.
    matching: Vec<(Vec<Pattern>, Choice)>,
}

/// The link sets for the names of one `match`, or for all others.
#[derive(Debug, Clone)]
enum Choice {
    One(usize),
    /// One set for each answer of the ring.
    ByRing(Arc<Ring>, BTreeMap<Stores, usize>),
}

/// Gives the name that Graphite stores for a metric. A ring hashes that name, as a relay in front of Graphite does.
pub trait StoredName: Fn(&[u8]) -> Cow<'_, [u8]> + Copy {}

impl<F: Fn(&[u8]) -> Cow<'_, [u8]> + Copy> StoredName for F {}

/// The [`StoredName`] of a metric without tags.
pub(crate) fn untagged(name: &[u8]) -> Cow<'_, [u8]> {
    name.into()
}

impl Routes {
    /// The routes over these `links`, which are in the order of the topology file.
    pub fn new(links: &[QueueLink]) -> Self {
        let those = |takes: LinkFilter| links.iter().filter(move |link| link.takes == takes);
        let always: Vec<_> = those(LinkFilter::Everything).collect();
        let mut link_sets = Vec::new();
        let mut choice = |own: Vec<&QueueLink>| Choice::new(&[&*own, &*always].concat(), &mut link_sets);
        let rest = choice(those(LinkFilter::Rest).collect());
        let mut matching = Vec::new();
        for group in links.chunk_by(|_, next| next.ring.as_ref().is_some_and(|place| place.store > 0)) {
            if let LinkFilter::Matching(patterns) = &group[0].takes {
                matching.push((patterns.clone(), choice(group.iter().collect())));
            }
        }
        Self { link_sets, rest, matching }
    }

    /// Every set of links that a name can get. Each set is sorted.
    pub fn link_sets(&self) -> &[Vec<usize>] {
        &self.link_sets
    }

    /// The number of the link set for the metric `name`.
    #[inline]
    pub fn link_set(&self, name: &[u8], stored_name: impl StoredName) -> usize {
        let takes =
            |(patterns, _): &&(Vec<Pattern>, Choice)| patterns.iter().any(|pattern| pattern.matches(name));
        match self.matching.iter().find(takes).map_or(&self.rest, |(_, choice)| choice) {
            Choice::One(link_set) => *link_set,
            Choice::ByRing(ring, link_sets) => link_sets[&ring.stores_of(&stored_name(name))],
        }
    }

    /// The links that get the metric `name`.
    pub fn links_for(&self, name: &[u8], stored_name: impl StoredName) -> &[usize] {
        &self.link_sets[self.link_set(name, stored_name)]
    }
}

impl Choice {
    /// Adds the link sets for names that go to these `links`. At most one ring is among them.
    fn new(links: &[&QueueLink], link_sets: &mut Vec<Vec<usize>>) -> Self {
        let mut add_set = |stores: Stores| {
            let is_chosen =
                |link: &&&QueueLink| link.ring.as_ref().is_none_or(|place| stores & (1 << place.store) != 0);
            let mut set: Vec<usize> = links.iter().filter(is_chosen).map(|link| link.link).collect();
            set.sort_unstable();
            link_sets.push(set);
            link_sets.len() - 1
        };
        let Some(RingPlace { ring, .. }) = links.iter().find_map(|link| link.ring.as_ref()) else {
            return Self::One(add_set(0));
        };
        let choices = ring.choices(usize::MAX).into_iter().flatten();
        Self::ByRing(Arc::clone(ring), choices.map(|stores| (stores, add_set(stores))).collect())
    }
}
