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
//! acknowledgements needs this module in only two cases: it lists the messages that were sent before the
//! acknowledgements began, and a standby consumer gets its watermarks from the competing consumers.

mod competitors;
mod overdue;
mod pending;
mod routes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forwarder::WallTime;
use forwarder::humanize::format_count;
use spool::SeqRangeSet;
use tokio::sync::{Notify, watch};

use super::feed::{FeedWatermarkState, InboundFeedKey};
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
    pub(super) in_progress_by_competitor: HashMap<String, Option<SeqRangeSet>>,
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

impl FeedWatermarkState {
    /// Explains a delay that is caused by an unreachable competing consumer or by missing messages, if there is one.
    pub(super) fn describe_reconciliation_delay(
        &self,
        query_errors: &HashMap<String, String>,
        now: WallTime,
    ) -> Option<String> {
        let sender = &self.config.sender;
        if let Some((competitor, error)) = self.unreachable_competitor(query_errors, now) {
            let is_sender_silent = self.blocking_node(query_errors, now) == sender;
            let silence = if is_sender_silent {
                format!("no watermarks are arriving from {sender}, and ")
            } else {
                String::new()
            };
            return Some(format!("{silence}competing consumer {competitor} cannot be queried: {error}"));
        }

        let oldest_claim = self.checkpoint.pending.values().next()?;
        let missing_seqs = oldest_claim.send_seqs.difference(&self.checkpoint.processed_seqs);
        let reason = match missing_seqs.count() {
            1 => format!("the broker has not delivered a message from {sender}"),
            count => {
                format!(
                    "the broker has not delivered {} from {sender}",
                    format_count(count, "message", "messages")
                )
            }
        };
        Some(reason)
    }

    /// Returns the node that is blocking the watermark: an unreachable competing consumer, unless the sender is also
    /// silent. Otherwise returns the sender.
    pub(super) fn blocking_node<'a>(
        &'a self,
        query_errors: &'a HashMap<String, String>,
        now: WallTime,
    ) -> &'a String {
        match self.unreachable_competitor(query_errors, now) {
            Some((competitor, _)) if self.has_recent_watermark(now) => competitor,
            _ => &self.config.sender,
        }
    }

    /// An unreachable competing consumer that may have the records or watermarks that this node lacks, and its error.
    fn unreachable_competitor<'a>(
        &self,
        query_errors: &'a HashMap<String, String>,
        now: WallTime,
    ) -> Option<(&'a String, &'a String)> {
        let lacks_records = !self.checkpoint.pending.is_empty();
        let lacks_watermarks = !self.config.has_end_to_end_acks && !self.has_recent_watermark(now);
        if !lacks_records && !lacks_watermarks {
            return None;
        }

        self.config
            .competing_consumers
            .iter()
            .find_map(|competitor| query_errors.get_key_value(competitor))
    }
}
