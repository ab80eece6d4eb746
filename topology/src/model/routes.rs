//! Routes a metric to a queue's links. Used by the agent, spool salvage, and the `route` and `plan` commands.
//!
//! A metric goes to the first link whose `match` selects it, or else to every link without a `match`. Copy links and
//! subscribers receive it in either case. Each link's rules are then applied. A ring acts as a single link and
//! distributes the metrics among its shards.
//!
//! Links that receive a metric under the same name form a link set and share a batch. Each shard is a separate set, so
//! replicas are stored separately. With one set per combination of shards, 12 shards would need 66 sets, and each batch
//! would contain only a few lines.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use super::{HashRing, LinkFilter, RingShard, RuleOutcome, apply_rules_uncompiled, split_final_tag_edits};
use crate::exporter_label::{TagEdits, to_graphite_name};

/// Each copy link doubles the number of sets. This limit covers every combination of seven copy links and one other
/// link. Additional copy links get separate batches.
const MAX_UNION_SETS: usize = 256;

/// One link of a queue, and its filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutableLink {
    /// The caller's index for the link.
    pub index: usize,
    /// Selects the metrics for this link.
    pub filter: LinkFilter,
    /// The shard, if the link belongs to a ring. The links of a ring must be adjacent and in shard order.
    pub ring: Option<RingShard>,
}

/// The routes of one queue.
#[derive(Debug, Clone, Default)]
pub struct MetricLinkRouter {
    link_sets: Vec<Vec<usize>>,
    branches: Vec<LinkRouterBranch>,
    /// Maps a set and the set of a later branch to their union.
    unions: HashMap<(usize, usize), usize>,
}

/// A ring, or links that always get the same metrics.
#[derive(Debug, Clone)]
struct LinkRouterBranch {
    filter: LinkFilter,
    ring: Option<Arc<HashRing>>,
    /// The index of its link set. For a ring, the first of the shards' consecutive sets.
    set_index: usize,
}

impl MetricLinkRouter {
    /// Builds the routes for `links`, which must be in file order.
    pub fn new(links: &[RoutableLink]) -> Self {
        let mut routes = Self::default();
        if links
            .iter()
            .all(|link| !link.filter.depends_on_names() && link.ring.is_none())
        {
            routes.add_links(&LinkFilter::default(), None, links.iter().map(|link| link.index).collect());
            return routes;
        }

        // Default links come first, then links with an exclusive `match`, and then optional links.
        let mut links: Vec<_> = links.iter().collect();
        links.sort_by_key(|link| (is_additional_branch(&link.filter), link.filter.is_exclusive()));
        for link in links {
            routes.add_links(&link.filter, link.ring.as_ref(), vec![link.index]);
        }

        routes.add_union_sets();
        for set in &mut routes.link_sets {
            set.sort_unstable();
        }
        routes
    }

    /// Adds `links` to their branch, or to a new one.
    fn add_links(&mut self, filter: &LinkFilter, ring_shard: Option<&RingShard>, links: Vec<usize>) {
        let can_share_branch = ring_shard.is_none() && !filter.is_exclusive();
        let has_same_filter = |branch: &&LinkRouterBranch| branch.ring.is_none() && branch.filter == *filter;
        if can_share_branch && let Some(branch) = self.branches.iter().find(has_same_filter) {
            self.link_sets[branch.set_index].extend(links);
            return;
        }

        // All shards of a ring belong to the branch of its first shard.
        if ring_shard.is_none_or(|ring_shard| ring_shard.shard == 0) {
            let ring = ring_shard.map(|ring_shard| Arc::clone(&ring_shard.ring));
            self.branches.push(LinkRouterBranch {
                filter: filter.clone(),
                ring,
                set_index: self.link_sets.len(),
            });
        }
        self.link_sets.push(links);
    }

    /// Adds a link set for each combination of branches that a metric can follow, up to [`MAX_UNION_SETS`].
    ///
    /// For example, a default link `a` and a copy link `b` with a `match` start with the sets `[a]` and `[b]`. This
    /// adds `[a, b]`, so that a metric for both links is stored only once.
    fn add_union_sets(&mut self) {
        let mut earlier_sets: Vec<usize> = Vec::new();
        for branch in self.branches.iter().filter(|branch| branch.ring.is_none()) {
            // Apart from rings, a metric follows only one non-optional branch, so those branches need no unions with
            // each other.
            if is_additional_branch(&branch.filter) {
                let union_count = earlier_sets.len().min(MAX_UNION_SETS - self.unions.len());
                for index in 0..union_count {
                    let earlier_set = earlier_sets[index];
                    let mut links = self.link_sets[earlier_set].clone();
                    links.extend(&self.link_sets[branch.set_index]);

                    let union_set = self.link_sets.len();
                    self.link_sets.push(links);
                    self.unions.insert((earlier_set, branch.set_index), union_set);
                    earlier_sets.push(union_set);
                }
            }
            earlier_sets.push(branch.set_index);
        }
    }

    /// Every link set that a metric can be routed to. Each set is sorted.
    pub fn link_sets(&self) -> &[Vec<usize>] {
        &self.link_sets
    }

    /// Whether routing depends on the metric name. Otherwise the first set receives all metrics unchanged.
    pub fn depends_on_names(&self) -> bool {
        self.link_sets.len() > 1 || self.branches.iter().any(|branch| branch.filter.depends_on_names())
    }

    /// The link sets that receive every metric, each with the changes to its tags. `None` if that depends on the name.
    pub fn name_independent_link_sets(&self) -> Option<Vec<(usize, TagEdits)>> {
        if self
            .branches
            .iter()
            .any(|branch| branch.ring.is_some() || !branch.filter.patterns.is_empty())
        {
            return None;
        }

        let mut sets = Vec::new();
        for branch in &self.branches {
            let (conditional_rules, edits) = split_final_tag_edits(&branch.filter.rules);
            if !conditional_rules.is_empty() {
                return None;
            }
            self.merge_or_push_set(&mut sets, branch.set_index, edits);
        }
        Some(sets)
    }

    /// Adds `set` to `sets`. It shares the batches of an earlier set that gets the same `outcome`, if possible.
    fn merge_or_push_set<T: PartialEq>(&self, sets: &mut Vec<(usize, T)>, set: usize, outcome: T) {
        for (earlier_set, earlier_outcome) in sets.iter_mut() {
            if *earlier_outcome == outcome
                && let Some(&union_set) = self.unions.get(&(*earlier_set, set))
            {
                *earlier_set = union_set;
                return;
            }
        }
        sets.push((set, outcome));
    }

    /// The link set indices for the metric `name`, each with the name after link rules. Empty only if rules drop the
    /// metric.
    pub fn link_sets_for_name<'n>(&self, name: &'n [u8]) -> Vec<(usize, Cow<'n, [u8]>)> {
        let mut sets: Vec<(usize, Cow<'_, [u8]>)> = Vec::new();
        for branch in self.branches_for_name(name) {
            let (RuleOutcome::Passed(new_name), _) = apply_rules_uncompiled(&branch.filter.rules, name)
            else {
                continue;
            };
            let Some(ring) = &branch.ring else {
                self.merge_or_push_set(&mut sets, branch.set_index, new_name);
                continue;
            };

            // A ring hashes the name that Graphite stores, as a Graphite relay would.
            let shard_mask = ring.shards_for_name(&to_graphite_name(&new_name));
            for shard in 0..ring.shards().len() {
                if shard_mask & (1 << shard) != 0 {
                    sets.push((branch.set_index + shard, new_name.clone()));
                }
            }
        }
        sets
    }

    fn branches_for_name(&self, name: &[u8]) -> impl Iterator<Item = &LinkRouterBranch> {
        let first_match = self
            .branches
            .iter()
            .find(|branch| branch.filter.is_exclusive() && branch.filter.matches(name));

        self.branches.iter().filter(move |branch| {
            if branch.filter.is_copy {
                return branch.filter.matches(name);
            }
            match first_match {
                Some(first_match) => first_match.set_index == branch.set_index,
                None => branch.filter.patterns.is_empty(),
            }
        })
    }

    /// The sorted links that receive the metric `name`, each with the name after link rules.
    pub fn links_for_name<'n>(&self, name: &'n [u8]) -> Vec<(usize, Cow<'n, [u8]>)> {
        let mut links = Vec::new();
        for (set, name) in self.link_sets_for_name(name) {
            links.extend(self.link_sets[set].iter().map(|&link| (link, name.clone())));
        }

        links.sort_unstable();
        links
    }
}

/// Whether a metric can follow a branch with this filter in addition to its default or exclusive branch.
fn is_additional_branch(filter: &LinkFilter) -> bool {
    !filter.is_exclusive() && *filter != LinkFilter::default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    /// The link sets for `name`, given links configured with `keys`.
    fn describe_link_sets(keys: &[impl AsRef<str>], name: &str) -> Vec<String> {
        let mut entries = Vec::new();
        for (number, keys) in keys.iter().map(AsRef::as_ref).enumerate() {
            if keys.contains("ring") {
                entries.push(format!("{{ name: l{number}, {keys} }}"));
            } else {
                entries.push(format!("{{ name: l{number}, to: 'graphite://g{number}', {keys} }}"));
            }
        }
        let forward = entries.join(", ");
        let mesh = Topology::parse(&format!("mesh: m\nagents: {{ a: {{ forward: [{forward}] }} }}")).unwrap();

        let mut links = Vec::new();
        for (index, link) in mesh.agents[0].forward.iter().enumerate() {
            links.push(RoutableLink { index, filter: link.filter.clone(), ring: link.ring.clone() });
        }
        let routes = MetricLinkRouter::new(&links);

        let sets = routes.link_sets_for_name(name.as_bytes()).into_iter();
        sets.map(|(set, name)| format!("{:?} {}", routes.link_sets[set], name.escape_ascii()))
            .collect()
    }

    #[test]
    fn a_copy_link_shares_the_batch_without_affecting_other_links() {
        let links = ["match: a*, copy: true", "match: '*b'", "", "match: '*b'", "copy: true"];
        assert_eq!(describe_link_sets(&links, "a"), ["[0, 2, 4] a"]);
        assert_eq!(describe_link_sets(&links, "ab"), ["[0, 1, 4] ab"]);
        assert_eq!(describe_link_sets(&links, "c"), ["[2, 4] c"]);
    }

    #[test]
    fn link_rules_do_not_affect_other_links() {
        let links = ["rules: [{ drop: [a, d] }]", "rules: [{ rename: b, to: x }, { drop: d }]"];
        assert_eq!(describe_link_sets(&links, "a"), ["[1] a"]);
        assert_eq!(describe_link_sets(&links, "b"), ["[0] b", "[1] x"]);
        assert_eq!(describe_link_sets(&links, "c"), ["[0, 1] c"]);
        assert_eq!(describe_link_sets(&links, "d"), [""; 0]);
    }

    #[test]
    fn each_ring_gets_the_metric() {
        let links = [
            "graphite: { ring: [a, b], replicas: 2 }",
            "graphite: { ring: [c] }, rules: [{ rename: m, to: n }]",
        ];
        assert_eq!(describe_link_sets(&links, "m"), ["[0] m", "[1] m", "[2] n"]);
    }

    #[test]
    fn beyond_seven_copies_a_link_has_its_own_batches() {
        let copies = (1..10).map(|digit| format!("match: '*{digit}*', copy: true"));
        let links: Vec<_> = std::iter::once(String::new()).chain(copies).collect();
        assert_eq!(
            describe_link_sets(&links, "123456789"),
            ["[0, 1, 2, 3, 4, 5, 6, 7] 123456789", "[8] 123456789", "[9] 123456789"]
        );
    }
}
