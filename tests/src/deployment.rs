//! Packetboat deployments for tests.

pub mod all_inputs;
pub mod consumer_group;
pub mod node;
pub mod pipeline;
pub mod running_agent;
pub mod single_agent;
