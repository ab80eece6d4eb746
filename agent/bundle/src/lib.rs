//! Deployment bundles: one archive per host, with the files that the topology implies for it.
//!
//! `needs` derives the required credentials from the topology. `certificates` and `passcodes` load them from the
//! `output` directory, and generate those that are missing. `inventory` finds those that are no longer needed. `node`,
//! `rabbitmq` and `prometheus` assemble the bundles, `rollout` writes the script that installs them, and `create` runs
//! these steps. Creating and installing a bundle share `archive` and `node_files`.

pub mod archive;
mod certificates;
pub mod create;
mod inventory;
mod needs;
mod node;
pub mod node_files;
mod output;
mod passcodes;
pub mod prometheus;
mod rabbitmq;
pub mod report;
mod rollout;
mod server;
#[cfg(test)]
mod tests;
mod x509;
