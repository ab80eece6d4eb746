//! The fuzz targets of the `forwarder` crate; see `tests/README.md`.

#![allow(missing_docs, clippy::unwrap_used, reason = "this is test code")]

pub mod columnar;
#[path = "../harness.rs"]
pub mod harness;
pub mod node_batch;
pub mod remote_write;
pub mod responses;
pub mod series_code;
pub mod stomp_client;
