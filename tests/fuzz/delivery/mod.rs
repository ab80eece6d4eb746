//! The fuzz targets of the `delivery` crate; see `tests/README.md`.

#![allow(missing_docs, clippy::unwrap_used, reason = "this is test code")]

pub mod node_reports;
