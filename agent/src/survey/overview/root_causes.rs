//! Attributes each problem to the node that causes it. A node only sees that its peer is silent or that two clocks
//! differ, whereas the survey has responses from both ends.

use std::collections::HashSet;
use std::time::Duration;

use forwarder::{LinkState, WallTime};

use crate::status::problems::{self, ProblemImpactTiming, ProblemSubject, Severity, StatusProblem};
use crate::survey::fetch::NodeQueryErrorKind;
use crate::survey::node_summary::SurveyedNodeSummary;
use crate::survey::results::SurveyResults;

/// A clock further than this from the median is skewed. This exceeds the duration of a survey.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(120);

/// Mesh-wide facts that explain the problems of individual nodes.
pub(super) struct RootCauseAnalysis<'s> {
    results: &'s SurveyResults<'s>,
    /// The median of all clocks, including the surveyor's.
    median_clock: WallTime,
    /// The agents whose collector has paused its link.
    uncollected_agents: HashSet<&'s str>,
    /// The nodes with an expired certificate.
    nodes_with_expired_cert: HashSet<&'s str>,
}

impl<'s> RootCauseAnalysis<'s> {
    pub(super) fn from_results(results: &'s SurveyResults<'s>, now: WallTime) -> Self {
        let mut clocks = vec![now];
        let mut uncollected_agents = HashSet::new();
        let mut expired_nodes = HashSet::new();

        for (&name, node) in &results.nodes {
            let Ok(summary) = &node.response else { continue };

            clocks.push(summary.clock_time);
            if summary.has_expired_certificate {
                expired_nodes.insert(name);
            }
            for link in &summary.stats.links {
                if link.fetches && link.state == LinkState::Paused {
                    uncollected_agents.insert(link.node.as_str());
                }
            }
        }

        // An even number of clocks has two middle values. Use the one that is closer to our own clock.
        clocks.sort_unstable();
        let lower_median = clocks[(clocks.len() - 1) / 2];
        let upper_median = clocks[clocks.len() / 2];
        let median_clock = now.clamp(lower_median, upper_median);

        Self {
            results,
            median_clock,
            uncollected_agents,
            nodes_with_expired_cert: expired_nodes,
        }
    }

    /// The problems that belong to the node `name`, worst first.
    pub(super) fn own_problems(&self, name: &str, summary: &SurveyedNodeSummary) -> Vec<StatusProblem> {
        let mut own_problems: Vec<_> = summary
            .problems
            .iter()
            .filter(|problem| !self.is_explained_by_peer(name, problem))
            .cloned()
            .collect();

        let reports_clock_skew = own_problems
            .iter()
            .any(|problem| problem.subject == ProblemSubject::Clock);
        if self.has_clock_skew(summary) && !reports_clock_skew {
            own_problems.push(problems::local_clock_problem(
                summary.clock_time.offset_from(self.median_clock),
                "the mesh",
            ));
            own_problems.sort_by_key(StatusProblem::sort_key);
        }
        own_problems
    }

    /// Whether another node's expired certificate causes `problem`.
    pub(super) fn is_caused_by_certificate(
        &self,
        problem: &StatusProblem,
        summary: &SurveyedNodeSummary,
    ) -> bool {
        match &problem.subject {
            ProblemSubject::Link(name) if problem.is_tls_failure => {
                let links = summary.stats.links.iter().filter(|link| link.name == *name);
                links
                    .flat_map(|link| link.node.split(','))
                    .any(|node| self.nodes_with_expired_cert.contains(node))
            }
            ProblemSubject::Client(_) => problem.is_tls_failure && !self.nodes_with_expired_cert.is_empty(),
            ProblemSubject::Node(peer) => {
                problem.severity == Severity::Critical && self.nodes_with_expired_cert.contains(&**peer)
            }
            _ => false,
        }
    }

    /// Whether `problem` concerns a link that is down and whose next hops are all dead.
    pub(super) fn is_caused_by_dead_next_hop(
        &self,
        problem: &StatusProblem,
        summary: &SurveyedNodeSummary,
    ) -> bool {
        let (ProblemSubject::Link(name), ProblemImpactTiming::Present) = (&problem.subject, problem.phase)
        else {
            return false;
        };

        summary
            .stats
            .links
            .iter()
            .filter(|link| link.name == *name && link.database_name.is_none())
            .any(|link| {
                link.state == LinkState::Down
                    && link.node.split(',').all(|node| self.has_refused_connection(node))
            })
    }

    /// Whether the host of the node `name` refused the connection.
    fn has_refused_connection(&self, name: &str) -> bool {
        let Some(node) = self.results.nodes.get(name) else {
            return false;
        };
        node.response
            .as_ref()
            .is_err_and(|error| error.kind == NodeQueryErrorKind::ConnectionRefused)
    }

    fn has_clock_skew(&self, summary: &SurveyedNodeSummary) -> bool {
        summary.clock_time.offset_from(self.median_clock).abs() > MAX_CLOCK_SKEW
    }

    /// Whether the state of another node explains this problem of the node `name`.
    fn is_explained_by_peer(&self, name: &str, problem: &StatusProblem) -> bool {
        let peer_name = match &problem.subject {
            ProblemSubject::Queue(_) => return self.uncollected_agents.contains(name),
            // The survey compares the topologies of all nodes.
            ProblemSubject::Mesh => return true,
            ProblemSubject::Node(peer_name) => peer_name,
            _ => return false,
        };
        let Some(peer) = self.results.nodes.get(peer_name.as_str()) else {
            return false;
        };

        // Peer silence is critical, whereas clock skew is a warning.
        let is_silence = problem.severity == Severity::Critical;
        match &peer.response {
            Err(_) => is_silence && peer.peer_report.as_ref().is_some_and(|report| report.is_silent),
            Ok(summary) if is_silence => summary
                .stats
                .links
                .iter()
                .any(|link| link.node == name && link.state == LinkState::Paused),
            Ok(summary) => self.has_clock_skew(summary),
        }
    }
}
