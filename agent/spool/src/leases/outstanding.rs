//! The state that a link with end-to-end acknowledgements shares with the spool thread.

use forwarder::wire::SendSeq;
use forwarder::{Epoch, Lane};

/// A summary of a link's unacknowledged messages. The spool updates it once per second.
#[derive(Debug, Clone, Default)]
pub struct Outstanding {
    /// The run that the link is sending. Set by the link.
    pub(crate) run: Option<Epoch>,
    /// The oldest unacknowledged message of each run.
    pub oldest: Vec<SendSeq>,
    /// The lanes that have unacknowledged messages.
    pub lanes: Vec<Lane>,
    /// Whether the backlog is so close to a limit that it is safer at the broker.
    pub is_near_limit: bool,
}
