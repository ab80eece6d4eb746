//! Attributes each problem to the node that causes it. A node only sees that its peer is silent or that two clocks
//! differ, whereas the survey has responses from both ends.

use std::collections::HashSet;
use std::time::Duration;

use forwarder::{LinkState, Wall};

use crate::status::problems::{self, Problem, Severity, Subject, Tense};
use crate::survey::digest::Digest;
use crate::survey::fetch::Cause;
use crate::survey::seen::{Seen, SeenNode};

/// A clock further than this from the median is skewed. This exceeds the duration of a survey.
const CLOCKS_APART: Duration = Duration::from_secs(120);

/// Mesh-wide facts that explain the problems of individual nodes.
pub(super) struct Blame<'s> {
    seen: &'s Seen<'s>,
    /// The median of all clocks, including the surveyor's.
    median: Wall,
    /// The agents whose collector has paused its link.
    uncollected: HashSet<&'s str>,
    /// The nodes with an expired certificate.
    expired: HashSet<&'s str>,
}

impl<'s> Blame<'s> {
    pub(super) fn of(seen: &'s Seen<'s>, now: Wall) -> Self {
        let digests = || seen.nodes.values().filter_map(|node| node.answer.as_ref().ok());
        let mut clocks: Vec<_> = digests().map(|digest| digest.clock).chain([now]).collect();
        clocks.sort_unstable();
        let median = now.clamp(clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        let links = digests().flat_map(|digest| &digest.figures.links);
        let paused = links.filter(|link| link.fetches && link.state == LinkState::Paused);
        let expired = seen
            .nodes
            .iter()
            .filter(|(_, node)| node.answer.as_ref().is_ok_and(|it| it.has_expired_certificate));
        Self {
            seen,
            median,
            expired: expired.map(|(name, _)| *name).collect(),
            uncollected: paused.map(|link| &*link.node).collect(),
        }
    }

    /// The problems that belong to the node `name`, worst first.
    pub(super) fn problems(&self, name: &str, digest: &Digest) -> Vec<Problem> {
        let mut own: Vec<_> =
            digest.problems.iter().filter(|it| !self.is_explained(name, it)).cloned().collect();
        if self.has_wrong_clock(digest) && !own.iter().any(|problem| problem.subject == Subject::Clock) {
            own.push(problems::wrong_clock(digest.clock.ahead_of(self.median), "the mesh"));
            own.sort_by_key(Problem::rank);
        }
        own
    }

    /// Whether another node's expired certificate causes `problem`.
    pub(super) fn is_caused_by_certificate(&self, problem: &Problem, digest: &Digest) -> bool {
        match &problem.subject {
            Subject::Link(name) if problem.is_tls_failure => {
                let links = digest.figures.links.iter().filter(|link| link.name == *name);
                links.flat_map(|link| link.node.split(',')).any(|node| self.expired.contains(node))
            }
            Subject::Client(_) => problem.is_tls_failure && !self.expired.is_empty(),
            Subject::Node(peer) => problem.severity == Severity::Critical && self.expired.contains(&**peer),
            _ => false,
        }
    }

    /// Whether `problem` concerns a link that is down and whose next hops are all dead.
    pub(super) fn leads_to_dead(&self, problem: &Problem, digest: &Digest) -> bool {
        let (Subject::Link(name), Tense::Present) = (&problem.subject, problem.tense) else { return false };
        let is_dead = |node| {
            self.seen
                .nodes
                .get(node)
                .is_some_and(|it| it.answer.as_ref().is_err_and(|why| why.cause == Cause::Refused))
        };
        let mut links =
            digest.figures.links.iter().filter(|link| link.name == *name && link.database_name.is_none());
        links.any(|link| link.state == LinkState::Down && link.node.split(',').all(is_dead))
    }

    fn has_wrong_clock(&self, digest: &Digest) -> bool {
        digest.clock.ahead_of(self.median).abs() > CLOCKS_APART
    }

    /// Whether the state of another node explains this problem of the node `name`.
    fn is_explained(&self, name: &str, problem: &Problem) -> bool {
        let neighbour = match &problem.subject {
            Subject::Queue(_) => return self.uncollected.contains(name),
            // The survey compares the topologies of all nodes.
            Subject::Mesh => return true,
            Subject::Node(neighbour) => self.seen.nodes.get(&**neighbour),
            _ => None,
        };
        // Peer silence is critical, whereas clock skew is a warning.
        let is_silence = problem.severity == Severity::Critical;
        match neighbour {
            None => false,
            Some(SeenNode { answer: Err(_), heard, .. }) => {
                is_silence && heard.as_ref().is_some_and(|it| it.is_silent)
            }
            Some(SeenNode { answer: Ok(digest), .. }) if is_silence => {
                digest.figures.links.iter().any(|link| link.node == name && link.state == LinkState::Paused)
            }
            Some(SeenNode { answer: Ok(digest), .. }) => self.has_wrong_clock(digest),
        }
    }
}
