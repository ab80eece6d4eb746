//! In-process mock servers that record what they receive, or fail on demand.

pub(crate) mod failing_http_server;
pub mod graphite;
pub(crate) mod http_request;
pub mod mimir;
pub mod upstream;
