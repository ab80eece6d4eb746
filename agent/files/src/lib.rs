//! Small files that survive a power failure.
//!
//! [`durable_file`] replaces any file atomically. [`state_file`] builds on it for the files that a node keeps beside its
//! spool.

pub mod durable_file;
pub mod state_file;
