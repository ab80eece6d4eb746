//! The state that a link with end-to-end acknowledgements shares with the spool thread.

use forwarder::Lane;
use forwarder::wire::SendSeq;

use crate::unacked::ledger::LinkCondition;

/// A summary of a link's unacknowledged messages. The spool updates it once per second.
#[derive(Debug, Clone, Default)]
pub struct UnackedSummary {
    /// Set by the link.
    pub(crate) condition: LinkCondition,
    /// The oldest unacknowledged message of each run.
    pub oldest: Vec<SendSeq>,
    /// The lanes that have unacknowledged messages.
    pub lanes: Vec<Lane>,
    /// Whether the backlog must go to the broker, because the spool would otherwise soon block or drop.
    pub is_overflowing: bool,
}
