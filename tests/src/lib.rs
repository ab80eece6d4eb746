//! The test harness: real brokers, a real Graphite, faults, load, and the shipped binary as processes.
//!
//! A test builds a mesh from these modules. They are listed in the order in which the data flow:
//!
//! - [`points`]: the points that are sent, each with its own identity. [`load`]: the producers that send
//!   them.
//! - [`packetboat`]: the agents and consumers under test, as processes. [`edge`]: one agent by itself.
//! - [`proxy`]: a connection between two nodes that a test can cut, hold and mend. [`flight`]: the batches in
//!   flight on it.
//! - [`network`]: hosts with a firewall between them. [`certificates`]: a certificate authority.
//! - [`broker`]: RabbitMQ, ActiveMQ and Artemis. [`stomp`]: an independent client to inspect them.
//! - [`upstream`]: the far end of a link, which follows a script. [`munin`]: munin-nodes that an agent asks.
//! - [`carbon`] and [`whisper`]: Graphite, and the files that it writes.
//! - [`senders`]: collectd, Icinga 2 and others that send metrics.
//! - [`prometheus`]: a Prometheus that scrapes nodes. [`python`]: the Python that has packages for the tests.
//! - [`remote_write`]: databases that take remote write. [`mimir`]: a stand-in for Mimir.
//! - [`sink`]: a Graphite that counts lines, or a counter in front of a real one. [`ledger`]: the record of
//!   these lines.
//! - [`agent_fixture`]: the surroundings of one agent, for tests that kill and start it. [`mesh_agent_fixture`]:
//!   the same for one of several agents. [`open_agent`]: one that keeps the metrics of every input. [`disk`]: a small
//!   disk. [`faulty_disk`]: one that loses its power or fails writes.
//! - [`strace`]: the system calls of a process. [`fsynced`]: a check that its receipts leave only after an
//!   fsync.
//! - [`node_js`]: scripts for Node.js, such as those that drive a browser.
//! - [`whole_mesh`]: one whole mesh of all these parts. [`drain`]: a queue and its consumers.
//! - [`manual`]: the pages of the manual, whose examples the tests run.
//!
//! The harness is independent of the product: it shares no code with the agent. It blocks while it waits, and
//! panics with what it saw. It never sleeps for a fixed time to wait for something: [`wait::until`] polls
//! with a limit.

#![expect(
    clippy::disallowed_methods,
    reason = "an instrument waits in real time: it polls, and stamps its points with the real clock"
)]
#![expect(
    clippy::expect_used,
    clippy::unwrap_used,
    reason = "an instrument that does not work fails its test, at once and with its reason"
)]

pub mod agent_fixture;
pub mod broker;
pub mod carbon;
pub mod certificates;
pub mod disk;
pub mod drain;
pub mod edge;
pub mod faulty_disk;
pub mod flight;
pub mod fsynced;
pub mod ledger;
pub mod load;
pub mod manual;
pub mod mesh_agent_fixture;
pub mod mimir;
pub mod munin;
pub mod network;
pub mod node_js;
pub mod open_agent;
pub mod packetboat;
pub mod points;
pub mod ports;
pub mod process;
pub mod programs;
pub mod prometheus;
pub mod proxy;
pub mod python;
pub mod remote_write;
pub mod scratch;
pub mod senders;
mod server_error;
pub mod sink;
pub mod stomp;
pub mod strace;
pub mod upstream;
pub mod wait;
pub mod whisper;
pub mod whole_mesh;

/// Returns the full form of a long test if `PACKETBOAT_FULL=1` is set, as `tests/run --full` does. Otherwise
/// returns the short form.
pub fn short_or_full<T>(short: T, full: T) -> T {
    let wanted = std::env::var_os("PACKETBOAT_FULL").is_some_and(|value| value == "1");
    if wanted { full } else { short }
}

/// Random numbers from the seed `PACKETBOAT_SEED`, or from a new one. Prints the seed, so that a run can be repeated.
#[expect(clippy::print_stdout, reason = "the seed of a run that failed is needed to run it again")]
pub fn seeded() -> fastrand::Rng {
    let given = std::env::var("PACKETBOAT_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(|| fastrand::u64(..));
    println!("PACKETBOAT_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}
