//! The outbound connections of a node: links to its next hops, and subscriptions to the nodes it collects from.

pub(crate) mod backlog_sender;
pub(crate) mod backlogs;
pub(crate) mod collect;
pub(crate) mod consume;
mod consumer_self_metrics;
pub(crate) mod failover;
pub(crate) mod inspector;
mod sequences;
pub(crate) mod uplink;
pub(crate) mod written;
