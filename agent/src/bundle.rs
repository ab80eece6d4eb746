//! Deployment bundles: one archive per host, with the files that the topology implies for it.

pub(crate) mod archive;
pub(crate) mod node_files;
mod server;
