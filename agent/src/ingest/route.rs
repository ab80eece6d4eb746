//! Sorts lines by the links that get them, as the [`Routes`] of their queue say. Lines are routed before they are batched. So a
//! batch belongs to one queue and one set of links, and always travels whole. Pure.

use std::borrow::Cow;
use std::sync::Arc;

use forwarder::exporter_label;
use memchr::{memchr, memchr_iter};
use topology::model::Routes;
pub use topology::model::{LinkFilter, QueueLink};

use crate::ingest::rules::Rules;
use crate::spool::LinkSet;

/// A piece begins with this much memory, which holds its share of a usual read.
const PIECE_BYTES: usize = 512;

/// Routes lines to sets of links. The rules of the node come first.
#[derive(Debug, Clone)]
pub struct Router {
    link_sets: Vec<LinkSet>,
    /// The links that lead to the stores of rings.
    stores: Vec<usize>,
    queues: Vec<QueueRoutes>,
    rules: Arc<Rules>,
}

/// The routes of one queue.
#[derive(Debug, Clone)]
struct QueueRoutes {
    routes: Routes,
    /// The number of their first link set among those of all queues.
    first_set: usize,
}

/// All lines that go to one set of links, in their order.
#[derive(Debug, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The number of the set.
    pub link_set: usize,
    /// Whole lines.
    pub lines: Cow<'a, [u8]>,
    /// How many of them count in another piece.
    pub copies: u32,
}

impl Router {
    /// A router for these queues, without rules. The links of each queue are in the order of the topology file.
    pub fn new(queues: &[Vec<QueueLink>]) -> Self {
        let stores = queues.iter().flatten().filter(|it| it.ring.is_some()).map(|it| it.link).collect();
        let mut router = Self { link_sets: Vec::new(), stores, queues: Vec::new(), rules: Arc::default() };
        for (queue, links) in queues.iter().enumerate() {
            let routes = Routes::new(links);
            let first_set = router.link_sets.len();
            router
                .link_sets
                .extend(routes.link_sets().iter().map(|set| LinkSet { queue, links: set.clone() }));
            router.queues.push(QueueRoutes { routes, first_set });
        }
        router
    }

    /// A router for one queue, whose lines all go to one link.
    pub fn to_one_link() -> Self {
        Self::new(&[vec![QueueLink { link: 0, takes: LinkFilter::Rest, ring: None }]])
    }

    /// The same router with these rules.
    pub(crate) fn with_rules(self, rules: impl Into<Arc<Rules>>) -> Self {
        Self { rules: rules.into(), ..self }
    }

    /// The rules to apply before [`Self::pieces`].
    pub(crate) fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    /// Every set that a line can be routed to.
    pub fn link_sets(&self) -> &[LinkSet] {
        &self.link_sets
    }

    /// Whether a link set is a store of a ring.
    pub(crate) fn is_store(&self, link_set: usize) -> bool {
        self.link_sets[link_set].links.first().is_some_and(|link| self.stores.contains(link))
    }

    /// The link set that gets every metric of a queue unchanged, if there is one.
    pub(crate) fn set_for_all(&self, queue: usize) -> Option<usize> {
        let QueueRoutes { routes, first_set } = &self.queues[queue];
        (self.rules.is_empty() && routes.link_sets().len() == 1).then_some(*first_set)
    }

    /// The link sets for a metric of a queue with this `name`. All but the first get a copy.
    pub(crate) fn sets_for(&self, queue: usize, name: &[u8]) -> impl Iterator<Item = usize> {
        let QueueRoutes { routes, first_set } = &self.queues[queue];
        routes.sets_for(name, exporter_label::for_graphite).map(move |set| first_set + set)
    }

    /// Sorts `lines` of a queue by their link sets.
    pub fn pieces<'a>(&self, queue: usize, lines: &'a [u8]) -> Vec<Piece<'a>> {
        let QueueRoutes { routes, first_set } = &self.queues[queue];
        let empty = |set| Piece { link_set: first_set + set, lines: Cow::default(), copies: 0 };
        let mut pieces: Vec<Piece<'a>> = (0..routes.link_sets().len()).map(empty).collect();
        if let [only] = &mut pieces[..] {
            only.lines = lines.into();
        } else {
            let mut start = 0;
            for end in memchr_iter(b'\n', lines).map(|lf| lf + 1) {
                let line = &lines[std::mem::replace(&mut start, end)..end];
                let name = &line[..memchr(b' ', line).unwrap_or(line.len())];
                for (place, set) in routes.sets_for(name, exporter_label::for_graphite).enumerate() {
                    let own = pieces[set].lines.to_mut();
                    own.reserve(if own.is_empty() { PIECE_BYTES.min(lines.len()) } else { 0 });
                    own.extend_from_slice(line);
                    pieces[set].copies += u32::from(place > 0);
                }
            }
        }
        pieces.retain(|piece| !piece.lines.is_empty());
        pieces
    }
}

#[cfg(test)]
mod tests {
    use topology::model::Pattern;

    use super::*;

    fn matching(link: usize, pattern: &str) -> QueueLink {
        QueueLink { link, takes: LinkFilter::Matching(vec![Pattern::parse(pattern).unwrap()]), ring: None }
    }

    fn way(link: usize, takes: LinkFilter) -> QueueLink {
        QueueLink { link, takes, ring: None }
    }

    /// Checks the links and the lines of each piece.
    fn check(ways: &[Vec<QueueLink>], queue: usize, lines: &str, expected: &[(&[usize], &str)]) {
        let router = Router::new(ways);
        let pieces = router.pieces(queue, lines.as_bytes());
        let found: Vec<_> = pieces
            .iter()
            .map(|piece| {
                let set = &router.link_sets()[piece.link_set];
                assert_eq!(set.queue, queue);
                (&*set.links, std::str::from_utf8(&piece.lines).unwrap())
            })
            .collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn without_patterns_every_link_takes_everything() {
        let ways = [vec![way(0, LinkFilter::Rest), way(1, LinkFilter::Rest)]];
        check(&ways, 0, "a 1 1\nb 1 1\n", &[(&[0, 1], "a 1 1\nb 1 1\n")]);
        check(&ways, 0, "", &[]);
    }

    #[test]
    fn the_first_pattern_that_matches_takes_a_line() {
        let ways = [vec![matching(0, "a.*"), way(1, LinkFilter::Rest), matching(2, "**")]];
        check(
            &ways,
            0,
            "a.x 1 1\na.y 1 1\nb 1 1\na.z 1 1\n",
            &[(&[0], "a.x 1 1\na.y 1 1\na.z 1 1\n"), (&[2], "b 1 1\n")],
        );
    }

    #[test]
    fn subscribers_also_get_the_lines_that_links_take() {
        let ways = [vec![matching(0, "a.*"), way(1, LinkFilter::Rest), way(2, LinkFilter::Everything)]];
        check(&ways, 0, "a.x 1 1\nb 1 1\n", &[(&[1, 2], "b 1 1\n"), (&[0, 2], "a.x 1 1\n")]);
    }

    #[test]
    fn a_ring_has_one_piece_for_each_store_and_each_line_counts_once() {
        let stores = Vec::from_iter((0..48).map(|store| format!("store{store}"))).join(", ");
        let text = format!(
            "mesh: m\nagents: {{ a: {{ forward: {{ graphite: {{ ring: [{stores}], replicas: 3 }} }} }} }}"
        );
        let mesh = topology::Topology::parse(&text).unwrap();
        let links = mesh.agents[0].forward.iter().enumerate();
        let links =
            links.map(|(link, it)| QueueLink { ring: it.ring.clone(), ..way(link, LinkFilter::Rest) });
        let lines: String = (0..1000).map(|host| format!("web{host}.load 1 1\n")).collect();
        let pieces = Router::new(&[links.collect()]).pieces(0, lines.as_bytes());
        let sum = |count: fn(&Piece<'_>) -> u32| pieces.iter().map(count).sum::<u32>();
        let all = sum(|piece| forwarder::batch::count_metrics(&piece.lines));
        assert_eq!((pieces.len(), all, sum(|piece| piece.copies)), (48, 3000, 2000));
    }

    #[test]
    fn each_queue_has_its_own_link_sets() {
        let ways = [vec![way(0, LinkFilter::Rest)], vec![way(1, LinkFilter::Rest)]];
        check(&ways, 0, "a 1 1\n", &[(&[0], "a 1 1\n")]);
        check(&ways, 1, "a 1 1\n", &[(&[1], "a 1 1\n")]);
    }
}
