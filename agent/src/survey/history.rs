//! Tracks which nodes responded to earlier surveys. Without that history, a powered-off host is indistinguishable from
//! a firewalled one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Wall;
use parking_lot::Mutex;
use topology::model::Member;

use super::fetch::{Cause, NoAnswer};
use super::seen::Seen;

/// After this time, a node that stopped responding is assumed to be unreachable by design.
const LOST_FOR: Duration = Duration::from_secs(24 * 3600);
/// Surveys only run on demand. After a longer interval between surveys, the time of a failure is unknown.
const TIMED_WITHIN: Duration = Duration::from_secs(60);

/// The results of earlier surveys, by node. They survive a reload. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SurveyHistory(Arc<Mutex<HashMap<String, NodeHistory>>>);

#[derive(Debug, Default)]
struct NodeHistory {
    /// When the node was last queried.
    asked_at: Wall,
    /// The error of that query, if it failed.
    failure: Option<NoAnswer>,
    answered_at: Option<Wall>,
    /// The time of the first failure since the last response.
    lost_since: Option<Wall>,
}

impl NodeHistory {
    fn record_failure(&mut self, error: &NoAnswer, now: Wall) {
        self.asked_at = now;
        self.failure = Some(error.clone());

        // Only a node that has responded before can be lost.
        if self.answered_at.is_some() {
            self.lost_since.get_or_insert(now);
        }
    }
}

impl SurveyHistory {
    /// Sorts responsive nodes first, because they are quick to query. The rest follow, least recently queried first.
    pub(super) fn order(&self, members: &mut [&Member]) {
        let histories = self.0.lock();
        members.sort_by_cached_key(|member| match histories.get(&member.name) {
            Some(history) => (history.failure.is_some(), history.asked_at),
            // A node that was never queried comes before those that have failed.
            None => (true, Wall::EPOCH),
        });
    }

    /// Records the results of a survey, and supplements them with earlier results.
    pub(super) fn compare(&self, results: &mut Seen<'_>, now: Wall) {
        let mut histories = self.0.lock();
        histories.retain(|name, _| results.nodes.contains_key(&**name));

        for (name, node) in &mut results.nodes {
            let previous = histories.remove(*name);
            let history = match (&mut node.answer, previous) {
                (Ok(_), _) => NodeHistory { asked_at: now, answered_at: Some(now), ..NodeHistory::default() },
                (Err(error), _) if error.cause == Cause::Closed => continue,
                (Err(error), None) if error.cause == Cause::Skipped => continue,
                // A skipped node inherits its last failure, but never its last response.
                (Err(error), Some(previous)) if error.cause == Cause::Skipped => {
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

            node.lost_since = history.lost_since.filter(|&since| now.since(since) < LOST_FOR);
            node.failed_at = match (node.lost_since, history.answered_at) {
                (Some(lost_at), Some(responded_at)) if lost_at.since(responded_at) <= TIMED_WITHIN => {
                    Some(lost_at)
                }
                _ => None,
            };

            histories.insert((*name).to_owned(), history);
        }
    }
}
