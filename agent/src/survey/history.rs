//! Remembers which nodes have answered before. A host that is off looks like one behind a firewall, unless it has
//! answered earlier.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Wall;
use parking_lot::Mutex;
use topology::model::Member;

use super::fetch::{Cause, NoAnswer};
use super::seen::Seen;

/// After this time, a node that has stopped answering is taken for one that cannot be reached by design.
const LOST_FOR: Duration = Duration::from_secs(24 * 3600);
/// Surveys run only while somebody looks. After a longer pause, nobody knows when a node has failed.
const TIMED_WITHIN: Duration = Duration::from_secs(60);

/// The results of earlier surveys, by node. They outlive a reload. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SurveyHistory(Arc<Mutex<HashMap<String, NodeHistory>>>);

#[derive(Debug, Default)]
struct NodeHistory {
    /// When a survey last had the time to ask it.
    asked_at: Wall,
    /// Why it did not answer then.
    failure: Option<NoAnswer>,
    answered_at: Option<Wall>,
    /// When the failures after its last answer began.
    lost_since: Option<Wall>,
}

impl SurveyHistory {
    /// Puts the nodes first that answer, because they take little time. The others take turns.
    pub(super) fn order(&self, members: &mut [&Member]) {
        let known = self.0.lock();
        members.sort_by_cached_key(|member| {
            known.get(&member.name).map_or((true, Wall::EPOCH), |it| (it.failure.is_some(), it.asked_at))
        });
    }

    /// Notes the results of a survey, and adds to them what earlier ones have found.
    pub(super) fn compare(&self, seen: &mut Seen<'_>, now: Wall) {
        let mut known = self.0.lock();
        known.retain(|name, _| seen.nodes.contains_key(&**name));
        for (name, node) in &mut seen.nodes {
            let earlier = known.remove(*name);
            let entry = match (&mut node.answer, earlier) {
                (Ok(_), _) => NodeHistory { asked_at: now, answered_at: Some(now), ..NodeHistory::default() },
                (Err(why), _) if why.cause == Cause::Closed => continue,
                (Err(why), None) if why.cause == Cause::Skipped => continue,
                // An old failure may stand in for a new one. An old answer never does.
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
