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

impl SurveyHistory {
    /// Sorts responsive nodes first, because they are quick to query. The rest follow, least recently queried first.
    pub(super) fn order(&self, members: &mut [&Member]) {
        let known = self.0.lock();
        members.sort_by_cached_key(|member| {
            known.get(&member.name).map_or((true, Wall::EPOCH), |it| (it.failure.is_some(), it.asked_at))
        });
    }

    /// Records the results of a survey, and supplements them with earlier results.
    pub(super) fn compare(&self, seen: &mut Seen<'_>, now: Wall) {
        let mut known = self.0.lock();
        known.retain(|name, _| seen.nodes.contains_key(&**name));
        for (name, node) in &mut seen.nodes {
            let earlier = known.remove(*name);
            let entry = match (&mut node.answer, earlier) {
                (Ok(_), _) => NodeHistory { asked_at: now, answered_at: Some(now), ..NodeHistory::default() },
                (Err(why), _) if why.cause == Cause::Closed => continue,
                (Err(why), None) if why.cause == Cause::Skipped => continue,
                // A skipped node inherits its last failure, but never its last response.
                (Err(why), Some(earlier)) if why.cause == Cause::Skipped => {
                    earlier.failure.iter().for_each(|failure| why.clone_from(failure));
                    earlier
                }
                (Err(why), earlier) => {
                    let NodeHistory { answered_at, lost_since, .. } = earlier.unwrap_or_default();
                    let lost_since = lost_since.or(answered_at.map(|_| now));
                    NodeHistory { asked_at: now, failure: Some(why.clone()), answered_at, lost_since }
                }
            };
            node.lost_since = entry.lost_since.filter(|&since| now.since(since) < LOST_FOR);
            let is_timed = |lost: &Wall| entry.answered_at.is_some_and(|at| lost.since(at) <= TIMED_WITHIN);
            node.failed_at = node.lost_since.filter(is_timed);
            known.insert((*name).to_owned(), entry);
        }
    }
}
