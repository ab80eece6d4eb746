//! Types that describe and collect the effects of a topology change.

use std::time::Duration;

/// The placeholder node name for mesh-wide effects.
pub(super) const ALL_NODES: &str = "(all)";

/// One effect of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedChange {
    /// The kind of effect.
    pub effect: TopologyChangeEffect,
    /// The affected node.
    pub node: String,
    /// Describes the effect and the remedy: lower case, no full stop.
    pub description: String,
    /// The spool limit that causes the effect, if any.
    pub limit: Option<TightenedLimit>,
}

/// The kind of effect, most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum TopologyChangeEffect {
    /// A limit deletes metrics that were previously kept.
    #[strum(serialize = "DROP")]
    Drop,
    /// Queued metrics are left without a route.
    #[strum(serialize = "ORPHAN")]
    Orphan,
    /// Previously accepted clients are rejected or get backpressure.
    #[strum(serialize = "REFUSE")]
    Refuse,
    /// The topology deliberately stops forwarding some metrics.
    Filter,
    /// Metrics take a different route.
    Reroute,
    /// A database has a new address.
    Move,
    /// Another change that the operator should know about or prepare for.
    Note,
    /// The node is removed.
    Stop,
    /// The node is new.
    Start,
    /// Only a restart applies the change.
    Restart,
    /// A reload applies the change.
    Reload,
}

impl TopologyChangeEffect {
    /// Whether it may lose metrics that the operator wants to keep.
    pub fn may_lose_metrics(self) -> bool {
        matches!(self, Self::Drop | Self::Orphan | Self::Refuse)
    }
}

/// A new or lower limit. Only the spool knows how many metrics exceed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TightenedLimit {
    /// The agent that owns the spool, by its name in the old topology.
    pub agent: String,
    /// The backlog, by its name in the old topology. `None`: the whole spool.
    pub backlog: Option<String>,
    /// The new bound.
    pub bound: SpoolLimitBound,
}

/// The bound of a [`TightenedLimit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpoolLimitBound {
    /// The size of queued metrics on disk, in bytes.
    Size(u64),
    /// The age of queued metrics.
    Age(Duration),
    /// The time since held metrics were confirmed.
    HoldTime(Duration),
    /// The stored bytes of held metrics.
    HeldSize(u64),
}

/// The effects that were found so far.
#[derive(Default)]
pub(super) struct PlannedChanges(pub(super) Vec<PlannedChange>);

impl PlannedChanges {
    pub(super) fn for_node<'c>(&'c mut self, node: &'c str) -> NodeChangeRecorder<'c> {
        NodeChangeRecorder { changes: &mut self.0, node }
    }
}

/// Adds the effects on one node to the [`PlannedChanges`].
pub(super) struct NodeChangeRecorder<'c> {
    changes: &'c mut Vec<PlannedChange>,
    node: &'c str,
}

impl NodeChangeRecorder<'_> {
    pub(super) fn add(&mut self, effect: TopologyChangeEffect, description: impl Into<String>) {
        self.changes.push(PlannedChange {
            effect,
            node: self.node.to_owned(),
            description: description.into(),
            limit: None,
        });
    }

    pub(super) fn add_with_limit(
        &mut self,
        effect: TopologyChangeEffect,
        description: String,
        limit: TightenedLimit,
    ) {
        self.changes.push(PlannedChange {
            effect,
            node: self.node.to_owned(),
            description,
            limit: Some(limit),
        });
    }
}

/// Returns `new_limit` if it is lower than `old_limit`. `None` means unlimited.
pub(super) fn tightened_limit<T: Ord>(old_limit: Option<T>, new_limit: Option<T>) -> Option<T> {
    let new_limit = new_limit?;
    match old_limit {
        Some(old_limit) if old_limit <= new_limit => None,
        _ => Some(new_limit),
    }
}
