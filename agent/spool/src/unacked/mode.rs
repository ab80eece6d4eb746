//! The modes of a link that asks its readers for acknowledgements.

use serde::{Deserialize, Serialize};

/// What counts as delivery on a link to a broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum LinkMode {
    /// A reader's reply.
    #[default]
    EndToEnd,
    /// The broker's receipt, because the link or its readers cannot use the private queue or the reply queue.
    Denied,
    /// The broker's receipt, until the link moves to the private queue. Also stands for the modes of other releases.
    #[serde(other)]
    Negotiating,
}
