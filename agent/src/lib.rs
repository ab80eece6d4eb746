//! The Packetboat store-and-forward agent: accepts metrics, stores them in an on-disk spool, and forwards them.
//!
//! This crate is the top layer. `node` wires [`inputs`], [`pipeline`] and [`spool`] together, and `http` and [`cli`]
//! display their [`status`]. `ARCHITECTURE.md` has a tour of the code.

pub mod cli;
#[cfg(feature = "demo")]
mod demo;
#[cfg(test)]
mod formats;
mod http;
mod node;
#[cfg(test)]
mod simulation;
