//! The Packetboat agent: it takes metrics in, keeps them in a spool, and forwards them.
//!
//! The modules in the order in which a metric passes them: [`ingest`] accepts and checks lines and seals them
//! into batches. [`spool`] commits the batches and leases them to senders. The crate `forwarder` sends and
//! confirms them. `node` connects the parts.

#[cfg(test)]
#[path = "../../tests/cases.rs"]
mod cases;
pub mod cli;
pub mod clients;
#[cfg(feature = "demo")]
mod demo;
mod fingerprint;
mod http;
mod humanize;
pub mod ingest;
pub mod line;
mod links;
pub mod metrics;
mod node;
mod number_set;
#[cfg(test)]
mod simulation;
pub mod spool;
mod status;
pub mod stomp;
mod survey;
mod tls;
pub mod users;
mod watermark;
