//! The ways on from this node: links to the next hops, and nodes that it collects from.

pub(crate) mod backlog_sender;
pub(crate) mod backlogs;
pub(crate) mod collect;
pub(crate) mod consume;
mod consumer_self_metrics;
mod failover;
pub(crate) mod inspector;
mod sequences;
pub(crate) mod uplink;
pub(crate) mod written;
