//! Reconciles the messages that an agent has sent to a broker with those that the readers have processed.
//!
//! With `acks: broker`, an agent counts a batch as delivered at the broker's receipt. Its watermark then proves only
//! that the broker had the metrics, which may still be queued, be with a competing consumer, or be lost. The watermark
//! therefore lists the send sequence numbers of the messages, and each reader checks them:
//!
//! ```text
//! watermark --> `pending` --- every listed message is accounted for ---> takes effect
//!                   ^
//!                   +-- processed here, according to the spool's records
//!                   +-- processed by another consumer (`competitors`)
//!                   '-- listed as lost or unverified (`overdue`)
//! ```
//!
//! On the sending agent, `routes` decides which broker queues a watermark must list.
//!
//! Other links list no messages, so their watermarks pass straight through `pending`. A link with end-to-end
//! acknowledgements needs this module in only two cases: it lists the messages that it has sent while the
//! broker's receipts counted, and a standby consumer gets its watermarks from the competing consumers.

mod competitors;
mod overdue;
mod pending;
mod routes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use spool::SeqRangeSet;
use tokio::sync::{Notify, watch};

use super::feed::InboundFeedKey;
use super::{NodeEgressRoute, UnverifiedRange};
pub use competitors::CompetitorSnapshot;
#[cfg(test)]
pub(super) use overdue::OVERDUE_TIMEOUT_WATERMARKS;
use overdue::{FeedLossDetector, SenderMessageTotals};
pub use overdue::{OverdueLossVerdict, OverdueMessages};
pub use pending::ProcessedMessageQuery;
pub(super) use routes::BrokerQueuesToReconcile;

/// The reconciliation state of one node, apart from what is in the feeds' checkpoints.
#[derive(Debug, Default)]
pub(super) struct BrokerReconciliationState {
    /// The competing consumers that could not be queried in the last update, each with its error.
    pub(super) query_errors: HashMap<String, String>,
    /// The messages that each competing consumer is working on. `None` if it does not report them.
    pub(super) in_progress_by_competitor: HashMap<String, SeqRangeSet>,
    /// Notified when a competing consumer is shutting down.
    competitor_departing: Arc<Notify>,
    /// Notified once the records of that consumer have been fetched.
    records_fetched: watch::Sender<()>,

    overdue_detectors: BTreeMap<InboundFeedKey, FeedLossDetector>,
    /// By sender.
    message_totals: HashMap<String, SenderMessageTotals>,

    pub(super) routes: BrokerQueuesToReconcile,
    /// The range that this node could not verify when it last stopped using a broker.
    pub(super) rerouted_range: Option<UnverifiedRange>,
}

impl BrokerReconciliationState {
    /// Switches to the routes of `outlets`, and restarts the timers of all missing messages.
    pub(super) fn reconfigure(&mut self, outlets: &[NodeEgressRoute]) {
        self.overdue_detectors.clear();
        self.routes.reconfigure(outlets);
    }
}
