//! Groups lines by destination links, according to their queue's [`Routes`]. Lines are routed before they are batched,
//! so a batch belongs to one queue and one link set, and is never split. Does no I/O.

use std::borrow::Cow;
use std::sync::Arc;

use memchr::memchr;
use parking_lot::Mutex;
use smallvec::{SmallVec, smallvec};
use topology::exporter_label::TagEdits;
use topology::model::Routes;
pub use topology::model::{LinkFilter, QueueLink};

use line::{Checked, fault_of_new_name};
use spool::{LinkIndex, LinkSet};

use crate::ingest::decisions::Decisions;
use crate::ingest::rules::Rules;

/// Routes lines to link sets. The node's rules are applied first.
#[derive(Debug, Clone)]
pub struct Router {
    link_sets: Vec<LinkSet>,
    /// The links to ring shards.
    shards: Vec<LinkIndex>,
    queues: Vec<QueueRoutes>,
    rules: Arc<Rules>,
    decisions: Arc<Mutex<Decisions>>,
}

/// The routes of one queue.
#[derive(Debug, Clone)]
struct QueueRoutes {
    routes: Routes,
    /// The global index of this queue's first link set.
    first_set: usize,
    /// See [`Routes::unconditional`]. These routes need no cache. The set indices are global.
    unconditional: Option<Vec<(usize, TagEdits)>>,
}

/// All lines for one link set, in order.
#[derive(Debug, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The link set index.
    pub link_set: usize,
    /// Whole lines.
    pub lines: Cow<'a, [u8]>,
    /// The number of lines that are copies, already counted in another piece.
    pub copies: u32,
    /// Bounds of their timestamps.
    pub timestamps: Option<(i64, i64)>,
}

/// Records whether any link set has stored or rejected a line so far.
#[derive(Default)]
struct Routed {
    is_stored: bool,
    is_rejected: bool,
}

impl Router {
    /// Creates a router without rules. Each queue's links must be in topology file order.
    pub fn new(queues: &[Vec<QueueLink>]) -> Self {
        let shards =
            queues.iter().flatten().filter(|it| it.ring.is_some()).map(|it| LinkIndex(it.link)).collect();
        let mut router = Self {
            link_sets: Vec::new(),
            shards,
            queues: Vec::new(),
            rules: Arc::default(),
            decisions: Arc::default(),
        };
        for (queue, links) in queues.iter().enumerate() {
            let routes = Routes::new(links);
            let first_set = router.link_sets.len();
            router.link_sets.extend(
                routes
                    .link_sets()
                    .iter()
                    .map(|set| LinkSet { queue, links: set.iter().copied().map(LinkIndex).collect() }),
            );
            let mut unconditional = routes.unconditional();
            unconditional.iter_mut().flatten().for_each(|(set, _)| *set += first_set);
            router.queues.push(QueueRoutes { routes, first_set, unconditional });
        }
        router
    }

    /// A router for one queue, whose lines all go to one link.
    pub fn to_one_link() -> Self {
        Self::new(&[vec![QueueLink { link: 0, takes: LinkFilter::default(), ring: None }]])
    }

    /// The same router with these rules.
    pub(crate) fn with_rules(self, rules: impl Into<Arc<Rules>>) -> Self {
        Self { rules: rules.into(), ..self }
    }

    /// The rules to apply before [`Self::sort`].
    pub(crate) fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    /// Every set that a line can be routed to.
    pub fn link_sets(&self) -> &[LinkSet] {
        &self.link_sets
    }

    /// Whether a link set is a ring shard.
    pub(crate) fn is_shard(&self, link_set: usize) -> bool {
        self.link_sets[link_set].links.first().is_some_and(|link| self.shards.contains(link))
    }

    /// The link sets that get every metric of a queue, each with the changes to its tags. `None` if routing depends on
    /// the name.
    pub(crate) fn sets_for_all(&self, queue: usize) -> Option<&[(usize, TagEdits)]> {
        self.queues[queue].unconditional.as_deref()
    }

    /// Returns the link sets for a series with `metrics` samples, each with the new name if the series is renamed for
    /// that set. All sets after the first get a copy.
    pub(crate) fn sets_for(
        &self,
        queue: usize,
        name: &[u8],
        metrics: u64,
    ) -> SmallVec<[(usize, Option<Vec<u8>>); 2]> {
        let QueueRoutes { routes, first_set, .. } = &self.queues[queue];
        if !routes.reads_names() {
            return smallvec![(*first_set, None)];
        }
        let mut decisions = self.decisions.lock();
        let decision = decisions.look_up(queue, std::iter::once(name), metrics, decider(routes)).get(0);
        self.ways(decision, name, metrics)
            .map(|(set, new)| (first_set + set, (new != name).then(|| new.to_vec())))
            .collect()
    }

    /// Groups a queue's lines by link set. Lines that a link's rules make invalid are added to `checked` as rejected,
    /// and their number is also returned.
    pub(crate) fn sort<'a>(&self, queue: usize, checked: &'a mut Checked) -> (Vec<Piece<'a>>, u64) {
        let QueueRoutes { routes, first_set, .. } = &self.queues[queue];
        let timestamps = checked.timestamps;
        let piece = |set, lines: &'a [u8], copies| {
            (!lines.is_empty()).then(|| Piece {
                link_set: first_set + set,
                lines: lines.into(),
                copies,
                timestamps,
            })
        };
        if !routes.reads_names() {
            return (Vec::from_iter(piece(0, &checked.lines, 0)), 0);
        }
        let (mut sorted, mut copies) =
            (std::mem::take(&mut checked.sorted), vec![0; routes.link_sets().len()]);
        sorted.resize(copies.len(), Vec::new());
        sorted.iter_mut().for_each(Vec::clear);
        // Twice the mean, so that few new buffers have to grow.
        let piece_bytes = 2 * checked.lines.len() / sorted.len().max(2);
        let mut broken = Vec::new();
        let mut add = |set: usize, (name, rest): (&[u8], &[u8]), new: &[u8], line: &mut Routed| {
            if let Some(reason) = fault_of_new_name(new, rest).filter(|_| new != name) {
                if !std::mem::replace(&mut line.is_rejected, true) {
                    broken.push((reason, [name, rest.trim_ascii_end()].concat()));
                }
                return;
            }
            let own = &mut sorted[set];
            own.reserve(if own.is_empty() { piece_bytes } else { 0 });
            own.extend_from_slice(new);
            own.extend_from_slice(rest);
            copies[set] += u32::from(std::mem::replace(&mut line.is_stored, true));
        };
        if let Some(sets) = self.sets_for_all(queue) {
            let mut new = Vec::new();
            for line in checked.split_lines() {
                let mut routed = Routed::default();
                for (set, edits) in sets {
                    new.clear();
                    edits.write(line.0, &mut new);
                    add(set - first_set, line, &new, &mut routed);
                }
            }
        } else {
            let mut decisions = self.decisions.lock();
            let decisions = decisions.look_up(queue, checked.names(), 1, decider(routes));
            for (line, decision) in checked.split_lines().zip(decisions.iter()) {
                let mut routed = Routed::default();
                self.ways(decision, line.0, 1).for_each(|(set, new)| add(set, line, new, &mut routed));
            }
        }
        broken.iter().for_each(|(reason, line)| checked.refuse(*reason, line));
        checked.sorted = sorted;
        let pieces =
            checked.sorted.iter().enumerate().filter_map(|(set, lines)| piece(set, lines, copies[set]));
        (pieces.collect(), broken.len() as u64)
    }

    /// Decodes the cached decision for `name` into link sets, each with the name to use there. If there is no set,
    /// counts the `metrics` as unrouted.
    #[inline]
    fn ways<'d>(
        &self,
        (sets, text): (&'d [usize], &'d [u8]),
        name: &'d [u8],
        metrics: u64,
    ) -> impl Iterator<Item = (usize, &'d [u8])> {
        if sets.is_empty() {
            self.rules.count_unrouted(metrics);
        }
        let mut rest = text;
        sets.iter().map(move |&set| match rest.is_empty() {
            true => (set, name),
            false => {
                let end = memchr(b' ', rest).unwrap_or(0);
                let new;
                (new, rest) = (&rest[..end], &rest[end + 1..]);
                (set, new)
            }
        })
    }

    /// Routes `lines` that are already in canonical form.
    #[cfg(test)]
    pub(crate) fn pieces(&self, queue: usize, lines: &[u8]) -> Vec<Piece<'static>> {
        if !self.queues[queue].routes.reads_names() && !lines.is_empty() {
            let link_set = self.queues[queue].first_set;
            return vec![Piece { link_set, lines: lines.to_vec().into(), copies: 0, timestamps: None }];
        }
        let mut checked = Checked::default();
        line::check_accepted(lines, 0, &mut checked);
        let pieces = self.sort(queue, &mut checked).0.into_iter();
        pieces.map(|piece| Piece { lines: piece.lines.into_owned().into(), ..piece }).collect()
    }
}

/// Returns a function that selects the link sets for a name. If any set renames the metric, the text lists the name for
/// every set, each followed by a space.
fn decider(routes: &Routes) -> impl Fn(&[u8], &mut Vec<u8>) -> Vec<usize> {
    |name, text| {
        let (sets, names): (_, Vec<_>) = routes.sets_for(name).into_iter().unzip();
        if names.iter().any(|new| **new != *name) {
            names.iter().for_each(|new| text.extend(new.iter().chain(b" ")));
        }
        sets
    }
}

#[cfg(test)]
mod tests {
    use topology::model::Pattern;

    use super::*;

    fn matching(link: usize, pattern: &str) -> QueueLink {
        QueueLink { link, takes: LinkFilter::matching([Pattern::parse(pattern).unwrap()]), ring: None }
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
                (
                    Vec::from_iter(set.links.iter().map(|link| link.0)),
                    std::str::from_utf8(&piece.lines).unwrap(),
                )
            })
            .collect();
        assert_eq!(Vec::from_iter(found.iter().map(|(links, lines)| (&links[..], *lines))), expected);
    }

    #[test]
    fn without_patterns_every_link_gets_everything() {
        let ways = [vec![way(0, LinkFilter::default()), way(1, LinkFilter::default())]];
        check(&ways, 0, "a 1 1\nb 1 1\n", &[(&[0, 1], "a 1 1\nb 1 1\n")]);
        check(&ways, 0, "", &[]);
    }

    #[test]
    fn the_first_matching_pattern_routes_a_line() {
        let ways = [vec![matching(0, "a.*"), way(1, LinkFilter::default()), matching(2, "**")]];
        check(
            &ways,
            0,
            "a.x 1 1\na.y 1 1\nb 1 1\na.z 1 1\n",
            &[(&[0], "a.x 1 1\na.y 1 1\na.z 1 1\n"), (&[2], "b 1 1\n")],
        );
    }

    #[test]
    fn subscribers_also_get_the_lines_that_links_match() {
        let ways =
            [vec![matching(0, "a.*"), way(1, LinkFilter::default()), way(2, LinkFilter::everything())]];
        check(&ways, 0, "a.x 1 1\nb 1 1\n", &[(&[1, 2], "b 1 1\n"), (&[0, 2], "a.x 1 1\n")]);
    }

    #[test]
    fn a_ring_has_one_piece_for_each_shard_and_each_line_counts_once() {
        let shards = Vec::from_iter((0..48).map(|shard| format!("store{shard}"))).join(", ");
        let text = format!(
            "mesh: m\nagents: {{ a: {{ forward: {{ graphite: {{ ring: [{shards}], replicas: 3 }} }} }} }}"
        );
        let mesh = topology::Topology::parse(&text).unwrap();
        let links = mesh.agents[0].forward.iter().enumerate();
        let links =
            links.map(|(link, it)| QueueLink { ring: it.ring.clone(), ..way(link, LinkFilter::default()) });
        let lines: String = (0..1000).map(|host| format!("web{host}.load 1 1\n")).collect();
        let pieces = Router::new(&[links.collect()]).pieces(0, lines.as_bytes());
        let sum = |count: fn(&Piece<'_>) -> u32| pieces.iter().map(count).sum::<u32>();
        let all = sum(|piece| forwarder::batch::count_metrics(&piece.lines));
        assert_eq!((pieces.len(), all, sum(|piece| piece.copies)), (48, 3000, 2000));
    }

    #[test]
    fn each_queue_has_its_own_link_sets() {
        let ways = [vec![way(0, LinkFilter::default())], vec![way(1, LinkFilter::default())]];
        check(&ways, 0, "a 1 1\n", &[(&[0], "a 1 1\n")]);
        check(&ways, 1, "a 1 1\n", &[(&[1], "a 1 1\n")]);
    }

    #[test]
    fn the_rules_of_links_rename_drop_and_break_lines() {
        let text = "mesh: m\nagents: { a: { forward: [{ name: g, to: 'graphite://g', rules: [{ rename: a*, to: $1 }, { drop: d }] },
            { name: h, to: 'graphite://h', match: a*, copy: true }] } }";
        let links = topology::Topology::parse(text).unwrap().agents.remove(0).forward.into_iter();
        let router = Router::new(&[links.enumerate().map(|(link, it)| way(link, it.takes)).collect()]);
        for round in 1..3 {
            let mut checked = Checked::default();
            line::check_accepted(b"ab 1 1\na 2 1\nd 3 1\nc 4 1\n", 0, &mut checked);
            let (pieces, broken) = router.sort(0, &mut checked);
            let pieces =
                Vec::from_iter(pieces.iter().map(|it| (str::from_utf8(&it.lines).unwrap(), it.copies)));
            assert_eq!(pieces, [("b 1 1\nc 4 1\n", 0), ("ab 1 1\na 2 1\n", 1)]);
            assert_eq!((broken, &*checked.refused[0].line), (1, &b"a 2 1"[..]));
            assert_eq!(router.rules.shown()[0].metrics, round);
        }
    }
}
