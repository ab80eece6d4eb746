//! The test harness. It runs the shipped binary against real brokers and Graphite, generates load and injects faults.
//!
//! - [`deployment`]: the topology and the nodes under test. [`packetboat`]: a single process.
//! - [`points`]: uniquely identifiable test data. [`clients`]: producers that send it.
//! - [`servers`]: real brokers and databases. [`mocks`]: in-process replacements.
//! - [`faults`]: disk and network failures.
//! - [`checks`]: records of what was sent, synced and stored.
//! - [`manual`]: the pages of the manual, whose examples the tests run.
//!
//! Except for the Mimir stand-in, the harness shares no code with the product. Waits block, and panic with the last
//! observed state on timeout. Instead of fixed sleeps, the harness polls with [`wait::poll_until`].

#![expect(
    clippy::disallowed_methods,
    reason = "an instrument waits in real time: it polls, and stamps its points with the real clock"
)]

pub mod certificates;
pub mod checks;
pub mod clients;
pub mod deployment;
pub mod faults;
pub mod manual;
pub mod mocks;
pub mod node_js;
pub mod packetboat;
pub mod points;
pub mod ports;
pub mod process;
pub mod programs;
pub mod python;
pub mod scratch;
pub mod servers;
pub mod wait;

/// Returns the full form of a long test if `PACKETBOAT_FULL=1` is set, as `tests/run --full` does. Otherwise
/// returns the short form.
pub fn short_or_full<T>(short: T, full: T) -> T {
    let is_full_run = std::env::var_os("PACKETBOAT_FULL").is_some_and(|value| value == "1");
    if is_full_run { full } else { short }
}

/// Random numbers from the seed `PACKETBOAT_SEED`, or from a new one. Prints the seed, so that a run can be repeated.
pub fn seeded_rng() -> fastrand::Rng {
    let configured_seed = std::env::var("PACKETBOAT_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let seed = configured_seed.unwrap_or_else(|| fastrand::u64(..));
    println!("PACKETBOAT_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}
