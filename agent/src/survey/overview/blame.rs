//! Attributes each problem to the node that causes it. A node only sees that its peer is silent or that two clocks
//! differ, whereas the survey has responses from both ends.

use std::collections::HashSet;
use std::time::Duration;

use forwarder::{LinkState, Wall};

use crate::status::problems::{self, Problem, Severity, Subject, Tense};
use crate::survey::digest::Digest;
use crate::survey::fetch::Cause;
use crate::survey::seen::Seen;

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
    pub(super) fn of(results: &'s Seen<'s>, now: Wall) -> Self {
        let mut clocks = vec![now];
        let mut uncollected_agents = HashSet::new();
        let mut expired_nodes = HashSet::new();

        for (&name, node) in &results.nodes {
            let Ok(summary) = &node.answer else { continue };

            clocks.push(summary.clock);
            if summary.has_expired_certificate {
                expired_nodes.insert(name);
            }
            for link in &summary.figures.links {
                if link.fetches && link.state == LinkState::Paused {
                    uncollected_agents.insert(link.node.as_str());
                }
            }
        }

        // An even number of clocks has two middle values. Use the one that is closer to our own clock.
        clocks.sort_unstable();
        let lower_median = clocks[(clocks.len() - 1) / 2];
        let upper_median = clocks[clocks.len() / 2];
        let median = now.clamp(lower_median, upper_median);

        Self { seen: results, median, uncollected: uncollected_agents, expired: expired_nodes }
    }

    /// The problems that belong to the node `name`, worst first.
    pub(super) fn problems(&self, name: &str, summary: &Digest) -> Vec<Problem> {
        let mut own_problems: Vec<_> =
            summary.problems.iter().filter(|problem| !self.is_explained(name, problem)).cloned().collect();

        let reports_clock_skew = own_problems.iter().any(|problem| problem.subject == Subject::Clock);
        if self.has_wrong_clock(summary) && !reports_clock_skew {
            own_problems.push(problems::wrong_clock(summary.clock.ahead_of(self.median), "the mesh"));
            own_problems.sort_by_key(Problem::rank);
        }
        own_problems
    }

    /// Whether another node's expired certificate causes `problem`.
    pub(super) fn is_caused_by_certificate(&self, problem: &Problem, summary: &Digest) -> bool {
        match &problem.subject {
            Subject::Link(name) if problem.is_tls_failure => {
                let links = summary.figures.links.iter().filter(|link| link.name == *name);
                links.flat_map(|link| link.node.split(',')).any(|node| self.expired.contains(node))
            }
            Subject::Client(_) => problem.is_tls_failure && !self.expired.is_empty(),
            Subject::Node(peer) => problem.severity == Severity::Critical && self.expired.contains(&**peer),
            _ => false,
        }
    }

    /// Whether `problem` concerns a link that is down and whose next hops are all dead.
    pub(super) fn leads_to_dead(&self, problem: &Problem, summary: &Digest) -> bool {
        let (Subject::Link(name), Tense::Present) = (&problem.subject, problem.tense) else { return false };

        summary
            .figures
            .links
            .iter()
            .filter(|link| link.name == *name && link.database_name.is_none())
            .any(|link| link.state == LinkState::Down && link.node.split(',').all(|node| self.is_dead(node)))
    }

    /// Whether the host of the node `name` refused the connection.
    fn is_dead(&self, name: &str) -> bool {
        let Some(node) = self.seen.nodes.get(name) else { return false };
        node.answer.as_ref().is_err_and(|error| error.cause == Cause::Refused)
    }

    fn has_wrong_clock(&self, summary: &Digest) -> bool {
        summary.clock.ahead_of(self.median).abs() > CLOCKS_APART
    }

    /// Whether the state of another node explains this problem of the node `name`.
    fn is_explained(&self, name: &str, problem: &Problem) -> bool {
        let peer_name = match &problem.subject {
            Subject::Queue(_) => return self.uncollected.contains(name),
            // The survey compares the topologies of all nodes.
            Subject::Mesh => return true,
            Subject::Node(peer_name) => peer_name,
            _ => return false,
        };
        let Some(peer) = self.seen.nodes.get(peer_name.as_str()) else { return false };

        // Peer silence is critical, whereas clock skew is a warning.
        let is_silence = problem.severity == Severity::Critical;
        match &peer.answer {
            Err(_) => is_silence && peer.heard.as_ref().is_some_and(|report| report.is_silent),
            Ok(summary) if is_silence => {
                summary.figures.links.iter().any(|link| link.node == name && link.state == LinkState::Paused)
            }
            Ok(summary) => self.has_wrong_clock(summary),
        }
    }
}
