//! Reduces what is known about a node to the one word that every view shows. Each word calls for a different action.

use serde::Serialize;

use super::{HealthLevel, MeshNodeState, MeshNodeView};

/// The word in the `STATE` column of `packetboat status -t`, and in a box on `/mesh`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum NodeCondition {
    /// Its process is dead or hung: restart it.
    Down,
    /// The site's metrics have stopped arriving: restore its link.
    Stalled,
    /// It does not respond: check its host and the network.
    Unreachable,
    /// It has a problem, which comes with its own remedy.
    Critical,
    /// It has a warning, which comes with its own remedy.
    Warning,
    /// The fault is elsewhere.
    Affected,
    /// An operator has paused one of its links.
    Paused,
    /// An operator is draining it.
    Draining,
    /// Its state cannot be determined from here.
    Unknown,
    /// It needs no action.
    Ok,
}

impl NodeCondition {
    /// The condition of a fully rated `node`. `is_stalled` tells whether its watermark has stalled.
    pub(super) fn from_node(node: &MeshNodeView, is_stalled: bool) -> Self {
        match node.state {
            _ if node.impact.is_affected => Self::Affected,
            MeshNodeState::Dead | MeshNodeState::Hangs => Self::Down,
            _ if is_stalled => Self::Stalled,
            state => Self::from_state(state),
        }
    }

    pub(super) fn from_state(state: MeshNodeState) -> Self {
        match state {
            MeshNodeState::Dead | MeshNodeState::Hangs => Self::Down,
            MeshNodeState::Silent | MeshNodeState::Lost => Self::Unreachable,
            MeshNodeState::Rated(HealthLevel::Critical) => Self::Critical,
            MeshNodeState::Rated(HealthLevel::Warning) | MeshNodeState::NoStatus => Self::Warning,
            MeshNodeState::Paused => Self::Paused,
            MeshNodeState::Draining => Self::Draining,
            MeshNodeState::Rated(HealthLevel::Unknown) | MeshNodeState::Connecting => Self::Unknown,
            MeshNodeState::Rated(HealthLevel::Ok) | MeshNodeState::Heard => Self::Ok,
        }
    }
}
