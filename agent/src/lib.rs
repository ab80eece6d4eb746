//! The Packetboat store-and-forward agent: accepts metrics, stores them in an on-disk spool, and forwards them.
//!
//! In data flow order: [`ingest`] accepts and validates lines and seals them into batches. [`spool`] commits the
//! batches and leases them to senders. The `forwarder` crate sends and confirms them. `node` wires the components
//! together.

mod acks;
#[cfg(test)]
#[path = "../../tests/cases.rs"]
mod cases;
pub mod cli;
pub mod clients;
#[cfg(feature = "demo")]
mod demo;
mod fingerprint;
mod http;
pub mod ingest;
mod links;
pub mod metrics;
mod node;
mod replay;
#[cfg(test)]
mod simulation;
mod state_file;
mod status;
pub mod stomp;
mod survey;
mod tls;
pub mod users;
mod watermark;
