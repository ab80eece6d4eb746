//! The demo: a whole mesh on loopback in one process, with a simulated link outage.
//!
//! ```text
//!   US                                                 EU
//!   agent us-east ------- link (can be cut) ------->  agent eu --> consumer graphite-eu
//!                                                        |                 |
//!   DMZ                                                  |                 v
//!   agent dmz-web <---------- collects from -------------'             graphite (a mock that counts)
//! ```
//!
//! Producers send STOMP and plaintext metrics, mostly to us-east and a few to dmz-web. us-east forwards over the link.
//! dmz-web makes no outbound connections, so eu collects from it. eu queues everything for its subscriber, the
//! consumer.
//!
//! `runner` starts and stops the components, and `poller` monitors them. `plain` drives and displays the non-interactive
//! demo, `cli::demo::live` the interactive one. Finally, `outcome` checks that every metric acknowledged by us-east and
//! dmz-web is in Graphite. The nodes and the topology use production code, and the demo uses only their external
//! interfaces.

mod graphite;
mod ledger;
pub(crate) mod link;
mod load;
pub(crate) mod log_tail;
pub(crate) mod outcome;
pub(crate) mod plain;
pub(crate) mod poller;
mod producers;
pub(crate) mod runner;
mod sockets;
