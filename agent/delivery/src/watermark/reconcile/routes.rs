//! Remembers which broker queues may still contain messages that this agent no longer retains.
//!
//! A watermark must not pass those messages just because the topology has changed. A route that replaces another one
//! therefore inherits its queues, and keeps listing their send sequence numbers for the readers to verify.

use std::collections::BTreeMap;

use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};
use spool::SeqRangeSet;

use crate::watermark::{
    NodeEgressRoute, OutletNextHop, UnverifiedDeliveryReason, UnverifiedRange, WatermarkTracker,
    WatermarkTrackerState,
};

/// Maximum number of queues per route.
const MAX_QUEUES_PER_ROUTE: usize = 8;

/// The queues to verify for each route, newest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BrokerQueuesToReconcile(BTreeMap<String, Vec<String>>);

impl BrokerQueuesToReconcile {
    /// Switches to the routes of `outlets`.
    pub(crate) fn reconfigure(&mut self, outlets: &[NodeEgressRoute]) {
        // The routes that remain keep their queues.
        let mut old_routes = std::mem::take(&mut self.0);
        for outlet in outlets {
            if let Some((key, queues)) = old_routes.remove_entry(&route_key(outlet)) {
                self.0.insert(key, queues);
            }
        }

        // Each new route inherits the queues of all removed routes.
        for outlet in outlets {
            let key = route_key(outlet);
            if self.0.contains_key(&key) {
                continue;
            }

            let mut queues: Vec<_> = old_routes.values().flatten().cloned().collect();
            if let OutletNextHop::Broker { queue: own_queue, .. } = &outlet.destination {
                queues.retain(|queue| queue != own_queue);
                queues.insert(0, own_queue.clone());
            }
            queues.truncate(MAX_QUEUES_PER_ROUTE);
            self.0.insert(key, queues);
        }
    }

    fn queues(&self, outlet: &NodeEgressRoute) -> Vec<String> {
        match self.0.get(&route_key(outlet)) {
            Some(queues) if !queues.is_empty() => queues.clone(),
            _ => Vec::from_iter(outlet.destination.broker_queue().map(str::to_owned)),
        }
    }

    fn forget_inherited_queues(&mut self, outlet: &NodeEgressRoute) {
        if let Some(queues) = self.0.get_mut(&route_key(outlet)) {
            queues.clear();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl WatermarkTracker {
    /// The broker queues whose messages the watermarks of `outlet` must list.
    pub fn queues_listed_in_watermarks(&self, outlet: &NodeEgressRoute) -> Vec<String> {
        self.0.lock().reconciliation.routes.queues(outlet)
    }

    /// Stops listing the messages in the queues that `outlet` has inherited.
    pub fn stop_verifying_inherited_queues(&self, outlet: &NodeEgressRoute) {
        self.0.lock().reconciliation.routes.forget_inherited_queues(outlet);
    }
}

impl WatermarkTrackerState {
    /// Lists the `send_seqs` that `outlet` has inherited as unverified. The outlet does not lead to a broker, and only
    /// the readers of a broker have records of its messages.
    pub(crate) fn abandon_inherited_queues(
        &mut self,
        outlet: &NodeEgressRoute,
        send_seqs: &SeqRangeSet,
        now: WallTime,
    ) {
        self.reconciliation.routes.forget_inherited_queues(outlet);
        if send_seqs.is_empty() {
            return;
        }

        tracing::debug!(
            link = outlet.name,
            "the new route cannot verify the messages in the old broker queue"
        );
        let period = TimeRange { first: WallTime::EPOCH, last: now };
        self.reconciliation.rerouted_range =
            Some(UnverifiedRange::new(&self.plan.node, UnverifiedDeliveryReason::Rerouted, period, now));
    }
}

/// Identifies the route of `outlet` in the state file. A change of the acknowledgement mode makes it a new route.
fn route_key(outlet: &NodeEgressRoute) -> String {
    match &outlet.destination {
        OutletNextHop::Broker { queue, awaits_acks: true } => format!("{queue} end-to-end"),
        OutletNextHop::Broker { queue, awaits_acks: false } => queue.clone(),
        OutletNextHop::Node | OutletNextHop::Database(_) => outlet.name.clone(),
    }
}
