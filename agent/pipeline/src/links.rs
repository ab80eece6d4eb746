//! The outbound connections of a node: links to its next hops, and subscriptions to the nodes it collects from.

pub mod backlog_sender;
pub mod backlogs;
pub mod collect;
pub mod consume;
mod consumer_self_metrics;
pub mod failover;
mod sender_policy;
mod sequences;
pub(crate) mod subscriber;
pub(crate) mod uplink;
mod validator;
