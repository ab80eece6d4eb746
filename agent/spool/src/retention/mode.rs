//! The modes of a link that asks its readers for acknowledgements.

use serde::{Deserialize, Serialize};

/// The mode that is in effect on a link. Every mode but [`Self::EndToEnd`] is a fallback, in which the broker's receipt
/// counts as delivery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum LinkMode {
    /// A batch is delivered once a reader has acknowledged it.
    #[default]
    EndToEnd,
    /// The link has just started, and is waiting for the first reply.
    Negotiating,
    /// No reader has replied since the agent started.
    Unanswered,
    /// The readers have stopped replying.
    Silent,
    /// The broker does not let the agent read its reply queue.
    Denied,
    /// A program that does not reply takes some of the messages.
    Shared,
}

impl LinkMode {
    /// Whether replies show which messages have reached the readers.
    pub fn has_replies(self) -> bool {
        matches!(self, Self::EndToEnd | Self::Shared)
    }

    /// Whether the link has stopped expecting replies.
    pub fn has_given_up_on_replies(self) -> bool {
        matches!(self, Self::Unanswered | Self::Silent | Self::Denied)
    }
}
