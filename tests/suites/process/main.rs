//! Tests of the `packetboat` binary that need neither root nor third-party programs. `cargo test` runs them.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod agent_to_agent;
mod aggregation;
mod audit;
mod backlog_priority;
mod compaction;
mod connection_floods;
mod crash;
mod diagnostics;
mod dictionary_encoding;
mod drain_and_pause;
mod emit;
mod forwarding_loops;
mod harness;
mod idle_producers;
mod late_batches;
mod link_failures;
mod malformed_input;
mod manual;
mod mimir;
mod misbehaving_clients;
mod outages;
mod peer_monitoring;
mod peer_restarts;
mod privacy;
mod reload;
mod replication;
mod rules;
mod shutdown;
mod space_budget;
mod spool_commands;
mod spool_corruption;
mod spool_full;
mod startup_errors;
mod stomp_conformance;
mod topology_changes;
mod unix_socket;
mod unusual_senders;
