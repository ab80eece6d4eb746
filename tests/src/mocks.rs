//! In-process mock servers that record what they receive, or fail on demand.

pub mod graphite;
pub mod mimir;
pub(crate) mod server_error;
pub mod upstream;
