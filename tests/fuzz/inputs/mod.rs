//! The fuzz targets of the `inputs` crate; see `tests/README.md`.

#![allow(missing_docs, clippy::unwrap_used, reason = "this is test code")]

pub mod graphite;
pub mod otlp;
pub mod polls;
pub mod stomp_server;
