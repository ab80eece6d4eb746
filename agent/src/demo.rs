//! The demo: a whole mesh on loopback, in one process, with a link that can be cut.
//!
//! ```text
//!   US                                                 EU
//!   agent us-east ------- link (can be cut) ------->  agent eu --> consumer graphite-eu
//!                                                        |                 |
//!   DMZ                                                  |                 v
//!   agent dmz-web <---------- collects from -------------'             graphite (a stand-in that counts)
//! ```
//!
//! Producers send to us-east, and a few to dmz-web, over STOMP and in plaintext. us-east forwards over the
//! link. dmz-web dials no other node, so eu collects from it. eu keeps everything for its subscriber, the
//! consumer.
//!
//! `stage` starts and stops the parts, and `poller` watches them. `plain` controls the demo and shows it, or in a terminal
//! `cli::demo::live`. At the end, `verdict` checks that every metric that us-east and dmz-web have receipted is in
//! Graphite. The nodes and the topology are those of the product, and the demo talks to them only from
//! outside.

mod graphite;
mod ledger;
pub(crate) mod link;
mod load;
pub(crate) mod log_tail;
pub(crate) mod plain;
pub(crate) mod poller;
mod producers;
pub(crate) mod size;
mod sockets;
pub(crate) mod stage;
pub(crate) mod verdict;
