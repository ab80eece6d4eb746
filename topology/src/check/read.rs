//! Parses each node independently into a draft. References to other nodes remain unresolved names.

pub(crate) mod addresses;
pub(crate) mod agents;
pub(crate) mod brokers;
pub(crate) mod collects;
pub(crate) mod consumers;
pub(crate) mod dials;
pub(crate) mod drafts;
mod expected_senders;
pub(crate) mod graphite;
pub(crate) mod limits;
pub(crate) mod links;
pub(crate) mod listeners;
pub(crate) mod measures;
mod name_templates;
pub(crate) mod node_index;
pub(crate) mod nodes;
pub(crate) mod pacing;
pub(crate) mod polls;
pub(crate) mod prometheus;
pub(crate) mod proxies;
pub(crate) mod queues;
pub(crate) mod rules;
pub(crate) mod section;
pub(crate) mod spools;
pub(crate) mod tls;
pub(crate) mod users;
pub(crate) mod value;
