//! Tests that mount disks, create network namespaces or install the Debian package. `tests/run` runs them as root.

mod bad_links;
mod brokerless_deployment;
mod consumer_disk;
mod database_disk;
mod disk_full;
mod firewall;
mod firewalled_sites;
mod incident_diagnosis;
mod network_failures;
mod own_address;
mod package;
mod power_failure;
mod quick_start;
mod reference_deployment;
mod reference_hosts;
mod site;
mod unwritable_disk;
