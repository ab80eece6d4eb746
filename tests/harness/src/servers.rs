//! Runs real brokers, databases and exporters, each with its own files and ports.

pub mod alertmanager;
pub mod broker;
pub mod carbon;
pub mod exporter;
pub mod munin;
pub mod prometheus;
pub mod remote_write;
