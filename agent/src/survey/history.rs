//! Remembers which nodes have answered before. A host that is off looks like one behind a firewall, unless it has
//! answered earlier.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use topology::model::Member;

use super::fetch::{Cause, NoAnswer};
use super::seen::Seen;

/// After this time, a node that has stopped answering is taken for one that cannot be reached by design.
const LOST_FOR_MS: i64 = 24 * 3600 * 1000;

/// The results of earlier surveys, by node. They outlive a reload. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct SurveyHistory(Arc<Mutex<HashMap<String, NodeHistory>>>);

#[derive(Debug, Default)]
struct NodeHistory {
    /// When a survey last had the time to ask it.
    asked_ms: i64,
    /// Why it did not answer then.
    failure: Option<NoAnswer>,
    has_answered: bool,
    /// When the failures after its last answer began.
    lost_since_ms: Option<i64>,
}

impl SurveyHistory {
    /// Puts the nodes first that answer, because they take little time. The others take turns.
    pub(super) fn order(&self, members: &mut [&Member]) {
        let known = self.0.lock();
        members.sort_by_cached_key(|member| {
            known.get(&member.name).map_or((true, 0), |it| (it.failure.is_some(), it.asked_ms))
        });
    }

    /// Notes the results of a survey, and adds to them what earlier ones have found.
    pub(super) fn compare(&self, seen: &mut Seen<'_>, now_ms: i64) {
        let mut known = self.0.lock();
        known.retain(|name, _| seen.nodes.contains_key(&**name));
        for (name, node) in &mut seen.nodes {
            let earlier = known.remove(*name);
            let entry = match (&mut node.answer, earlier) {
                (Ok(_), _) => NodeHistory { asked_ms: now_ms, has_answered: true, ..NodeHistory::default() },
                (Err(why), _) if why.cause == Cause::Closed => continue,
                (Err(why), None) if why.cause == Cause::Skipped => continue,
                // An old failure may stand in for a new one. An old answer never does.
                (Err(why), Some(earlier)) if why.cause == Cause::Skipped => {
                    earlier.failure.iter().for_each(|failure| why.clone_from(failure));
                    earlier
                }
                (Err(why), earlier) => {
                    let NodeHistory { has_answered, lost_since_ms, .. } = earlier.unwrap_or_default();
                    let lost_since_ms = lost_since_ms.or(has_answered.then_some(now_ms));
                    NodeHistory { asked_ms: now_ms, failure: Some(why.clone()), has_answered, lost_since_ms }
                }
            };
            node.lost_since_ms = entry.lost_since_ms.filter(|since_ms| now_ms - since_ms < LOST_FOR_MS);
            known.insert((*name).to_owned(), entry);
        }
    }
}
