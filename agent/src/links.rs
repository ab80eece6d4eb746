//! The outbound connections of a node: links to its next hops, and subscriptions to the nodes it collects from.

pub(crate) mod backlog_sender;
pub(crate) mod backlogs;
pub(crate) mod collect;
pub(crate) mod consume;
mod consumer_self_metrics;
pub(crate) mod failover;
mod sender_policy;
mod sequences;
pub(crate) mod subscriber;
pub(crate) mod uplink;
mod validator;
