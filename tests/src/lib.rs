//! The test harness. It runs the shipped binary against real brokers and Graphite, generates load and injects faults.
//!
//! Tests build a mesh from these modules, listed in data flow order:
//!
//! - [`points`]: uniquely identifiable test data. [`load`]: producers that send it.
//! - [`packetboat`]: the agent and consumer processes under test. [`edge`]: a standalone agent.
//! - [`proxy`]: a fault-injecting TCP proxy between two nodes. [`flight`]: the batches in flight through it.
//! - [`network`]: hosts with a firewall between them. [`certificates`]: a certificate authority.
//! - [`broker`]: RabbitMQ, ActiveMQ and Artemis. [`stomp`]: an independent client to inspect them.
//! - [`upstream`]: a scripted next hop. [`munin`]: munin-nodes for an agent to poll.
//! - [`carbon`] and [`whisper`]: Graphite, and the files that it writes.
//! - [`senders`]: collectd, Icinga 2 and others that send metrics.
//! - [`prometheus`]: a Prometheus that scrapes nodes. [`python`]: the Python environment for tests.
//! - [`remote_write`]: databases that accept remote write. [`mimir`]: a Mimir mock.
//! - [`sink`]: a counting Graphite stub, or a counting proxy for a real Graphite. [`ledger`]: the lines it received.
//! - [`agent_fixture`]: a fixture for tests that kill and restart an agent. [`mesh_agent_fixture`]: its multi-agent
//!   equivalent. [`open_agent`]: an agent that stores metrics from every input. [`disk`]: a small disk.
//!   [`faulty_disk`]: a disk with power failures and write errors.
//! - [`strace`]: system call traces. [`fsynced`]: a check that receipts are sent only after an fsync.
//! - [`node_js`]: scripts for Node.js, such as those that drive a browser.
//! - [`whole_mesh`]: an end-to-end mesh. [`drain`]: a queue and its consumers.
//! - [`manual`]: the pages of the manual, whose examples the tests run.
//!
//! Except for the Mimir stand-in, the harness shares no code with the product. Waits block, and panic with the last
//! observed state on timeout. Instead of fixed sleeps, the harness polls with [`wait::until`].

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
