//! Remembers which broker queues may still contain messages that this agent no longer retains.
//!
//! A watermark must not pass those messages just because the topology has changed. A route that replaces another one
//! therefore inherits its queues, and keeps listing their send sequence numbers for the readers to verify.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FarEnd, Outlet};

/// Maximum number of queues per route.
const QUEUES_MAX: usize = 8;

/// The queues to verify for each route, newest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Routes(BTreeMap<String, Vec<String>>);

impl Routes {
    /// Switches to the routes of `outlets`.
    pub(super) fn follow(&mut self, outlets: &[Outlet]) {
        let mut earlier = std::mem::take(&mut self.0);
        self.0.extend(outlets.iter().filter_map(|outlet| earlier.remove_entry(&route(outlet))));
        for outlet in outlets {
            let own = if let FarEnd::Broker { queue, .. } = &outlet.leads_to { Some(queue) } else { None };
            let inherited = earlier.values().flatten().filter(|queue| Some(*queue) != own);
            self.0
                .entry(route(outlet))
                .or_insert_with(|| own.into_iter().chain(inherited).take(QUEUES_MAX).cloned().collect());
        }
    }

    pub(super) fn queues(&self, outlet: &Outlet) -> Vec<String> {
        self.0.get(&route(outlet)).cloned().unwrap_or_default()
    }

    pub(super) fn forget_queues(&mut self, outlet: &Outlet) {
        self.0.entry(route(outlet)).and_modify(Vec::clear);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn route(outlet: &Outlet) -> String {
    match &outlet.leads_to {
        FarEnd::Broker { queue, awaits_acks: true } => format!("{queue} end-to-end"),
        FarEnd::Broker { queue, awaits_acks: false } => queue.clone(),
        FarEnd::Node | FarEnd::Database(_) => outlet.backlog.clone(),
    }
}
