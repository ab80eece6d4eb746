//! The fuzz targets of the `pipeline` crate; see `tests/README.md`.

#![allow(missing_docs, clippy::unwrap_used, reason = "this is test code")]

pub mod known_series;
