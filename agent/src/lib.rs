//! The Packetboat store-and-forward agent: accepts metrics, stores them in an on-disk spool, and forwards them.
//!
//! In data flow order: [`ingest`] accepts and validates lines and seals them into batches. [`spool`] commits the
//! batches and leases them to senders. The `forwarder` crate sends and confirms them. `node` wires the components
//! together.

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
