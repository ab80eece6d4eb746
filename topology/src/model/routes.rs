//! Decides which links of a queue get a metric. The agent, the salvage of a spool, and the commands `route` and `plan` all ask here.
//!
//! The first link whose `match` fits takes the metric alone. If none fits, every link without a `match` does. The links of a ring
//! count as one, and share the names. Subscribers get every metric.
//!
//! Links that get the same names form a set, and share their batches. Each store of a ring is a set of its own, so a replica is a
//! copy. With a set for each choice of stores, 12 stores would have 66 sets, and their batches only a few lines.

use std::borrow::Cow;
use std::sync::Arc;

use super::{Pattern, Ring, RingPlace};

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
struct Choice {
    /// The set of the links that get all these names. A ring that gets them alone has none.
    whole: Option<usize>,
    /// The ring that shares them, and the set of its first store. Those of the other stores follow.
    ring: Option<(Arc<Ring>, usize)>,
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

    /// The numbers of the link sets for the metric `name`. There is at least one.
    #[inline]
    pub fn sets_for<S: StoredName>(
        &self,
        name: &[u8],
        stored_name: S,
    ) -> impl Iterator<Item = usize> + use<S> {
        let takes =
            |(patterns, _): &&(Vec<Pattern>, Choice)| patterns.iter().any(|pattern| pattern.matches(name));
        let Choice { whole, ring } =
            self.matching.iter().find(takes).map_or(&self.rest, |(_, choice)| choice);
        let (mut stores, first_set) = ring
            .as_ref()
            .map_or((0, 0), |(ring, first_set)| (ring.stores_of(&stored_name(name)), *first_set));
        (*whole).into_iter().chain(std::iter::from_fn(move || {
            let store = stores.checked_ilog2()?;
            stores ^= 1 << store;
            Some(first_set + store as usize)
        }))
    }

    /// The links that get the metric `name`, sorted.
    pub fn links_for(&self, name: &[u8], stored_name: impl StoredName) -> Vec<usize> {
        let mut links: Vec<usize> =
            self.sets_for(name, stored_name).flat_map(|set| &self.link_sets[set]).copied().collect();
        links.sort_unstable();
        links
    }
}

impl Choice {
    /// Adds the link sets for names that go to these `links`. At most one ring is among them.
    fn new(links: &[&QueueLink], link_sets: &mut Vec<Vec<usize>>) -> Self {
        let set_of = |store: Option<usize>| {
            let links = links.iter().filter(|link| link.ring.as_ref().map(|place| place.store) == store);
            let mut set: Vec<usize> = links.map(|link| link.link).collect();
            set.sort_unstable();
            set
        };
        let ring = links.iter().find_map(|link| link.ring.as_ref()).map(|RingPlace { ring, .. }| {
            let first_set = link_sets.len();
            link_sets.extend((0..ring.stores().len()).map(Some).map(set_of));
            (Arc::clone(ring), first_set)
        });
        let others = set_of(None);
        let whole = (ring.is_none() || !others.is_empty()).then(|| {
            link_sets.push(others);
            link_sets.len() - 1
        });
        Self { whole, ring }
    }
}
