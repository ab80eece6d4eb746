//! Tracks which nodes responded to earlier surveys. Without that history, a powered-off host is indistinguishable from
//! a firewalled one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forwarder::WallTime;
use parking_lot::Mutex;
use topology::model::RosterMember;

use super::fetch::{NodeQueryError, NodeQueryErrorKind};
use super::results::SurveyResults;

/// After this time, a node that stopped responding is assumed to be unreachable by design.
const MAX_LOST_DURATION: Duration = Duration::from_secs(24 * 3600);
/// Surveys only run on demand. After a longer interval between surveys, the time of a failure is unknown.
const MAX_FAILURE_TIME_UNCERTAINTY: Duration = Duration::from_secs(60);

/// The results of earlier surveys, by node. They survive a reload. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SurveyHistory(Arc<Mutex<HashMap<String, NodeQueryHistory>>>);

#[derive(Debug, Default)]
struct NodeQueryHistory {
    /// When the node was last queried.
    queried_at: WallTime,
    /// The error of that query, if it failed.
    failure: Option<NodeQueryError>,
    responded_at: Option<WallTime>,
    last_failure_at: Option<WallTime>,
    /// The time of the first failure since the last response.
    lost_since: Option<WallTime>,
}

impl NodeQueryHistory {
    /// When the node stopped responding, unless that is too long ago to be a fault.
    fn recent_loss(&self, now: WallTime) -> Option<WallTime> {
        self.lost_since.filter(|&since| now.since(since) < MAX_LOST_DURATION)
    }

    fn record_failure(&mut self, error: &NodeQueryError, now: WallTime) {
        self.queried_at = now;
        self.failure = Some(error.clone());
        self.last_failure_at = Some(now);

        // Only a node that has responded before can be lost.
        if self.responded_at.is_some() {
            self.lost_since.get_or_insert(now);
        }
    }
}

impl SurveyHistory {
    /// Sorts responsive nodes first, because they are quick to query. The rest follow, least recently queried first.
    pub(super) fn sort_by_query_priority(&self, members: &mut [&RosterMember]) {
        let histories = self.0.lock();
        members.sort_by_cached_key(|member| match histories.get(&member.name) {
            Some(history) => (history.failure.is_some(), history.queried_at),
            // A node that was never queried comes before those that have failed.
            None => (true, WallTime::EPOCH),
        });
    }

    /// The nodes that have stopped responding, and since when.
    pub fn lost_nodes(&self, now: WallTime) -> BTreeMap<String, WallTime> {
        let mut lost_nodes = BTreeMap::new();
        for (name, history) in self.0.lock().iter() {
            if let Some(since) = history.recent_loss(now) {
                lost_nodes.insert(name.clone(), since);
            }
        }
        lost_nodes
    }

    /// Records the results of a survey, and supplements them with earlier results.
    pub fn record_results_and_fill_gaps(&self, results: &mut SurveyResults<'_>, now: WallTime) {
        let mut histories = self.0.lock();
        histories.retain(|name, _| results.nodes.contains_key(&**name));

        for (name, node) in &mut results.nodes {
            let previous = histories.remove(*name);
            let history = match (&mut node.response, previous) {
                (Ok(_), previous) => NodeQueryHistory {
                    queried_at: now,
                    responded_at: Some(now),
                    last_failure_at: previous.and_then(|history| history.last_failure_at),
                    ..NodeQueryHistory::default()
                },
                (Err(error), _) if error.kind == NodeQueryErrorKind::NotExposed => continue,
                (Err(error), None) if error.kind == NodeQueryErrorKind::Skipped => continue,
                // A skipped node inherits its last failure, but never its last response.
                (Err(error), Some(previous)) if error.kind == NodeQueryErrorKind::Skipped => {
                    if let Some(failure) = &previous.failure {
                        error.clone_from(failure);
                    }
                    previous
                }
                (Err(error), previous) => {
                    let mut history = previous.unwrap_or_default();
                    history.record_failure(error, now);
                    history
                }
            };

            node.last_failure_at = history.last_failure_at;
            node.lost_since = history.recent_loss(now);
            node.failed_at = match (node.lost_since, history.responded_at) {
                (Some(lost_at), Some(responded_at))
                    if lost_at.since(responded_at) <= MAX_FAILURE_TIME_UNCERTAINTY =>
                {
                    Some(lost_at)
                }
                _ => None,
            };

            histories.insert((*name).to_owned(), history);
        }
    }
}
