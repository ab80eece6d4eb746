//! Tests of the `packetboat` binary that need neither root nor third-party programs. `cargo test` runs them.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod audit;
mod bad_start;
mod control;
mod copies;
mod corrupt;
mod crash;
mod crowds;
mod emit;
mod fresh_first;
mod garbage;
mod harness;
mod idle_producers;
mod late;
mod link;
mod long_life;
mod manual;
mod mesh;
mod mimir;
mod neighbours;
mod outages;
mod packing;
mod people;
mod questions;
mod reload;
mod rules;
mod series_code;
mod space_budget;
mod spool_full;
mod steering;
mod stomp_rules;
mod stop;
mod topologies;
mod unix_socket;
