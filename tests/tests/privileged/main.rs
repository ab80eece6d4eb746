//! Tests that mount disks, create network namespaces or install the Debian package. `tests/run` runs them as root.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod bad_disk;
mod consumer_disk;
mod database_disk;
mod deployment;
mod disk_full;
mod firewall;
mod first_steps;
mod namespaces;
mod networks;
mod night;
mod package;
mod power_cut;
mod reference;
mod site;
mod three_sites;
