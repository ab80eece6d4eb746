//! The Packetboat store-and-forward agent: accepts metrics, stores them in an on-disk spool, and forwards them.
//!
//! In data flow order: [`inputs`] and [`stomp`] accept lines, and [`ingest`] seals them into batches. [`spool`] commits
//! the batches and leases them to `links`, which send them with the `forwarder` crate. `delivery` tracks them until they
//! reach the database. `node` wires the components together.

mod blocking;
mod bundle;
#[cfg(test)]
#[path = "../../tests/tools/cases.rs"]
mod cases;
pub mod cli;
pub mod clients;
pub mod delivery;
#[cfg(feature = "demo")]
mod demo;
mod fingerprint;
#[cfg(test)]
mod formats;
#[cfg(any(fuzzing, clippy))]
#[path = "../../tests/fuzz/agent/mod.rs"]
pub mod fuzz;
mod http;
pub mod ingest;
pub mod inputs;
mod links;
pub mod metrics;
mod node;
pub mod peers;
#[cfg(test)]
mod simulation;
mod state_file;
mod status;
pub mod stomp;
mod survey;
mod tls;
pub mod users;
