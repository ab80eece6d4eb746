//! Decides who may connect to a node, and how much each client may use. It knows no input protocol.
//!
//! A connection passes [`clients`] for its limits, [`tls`] for the handshake, and [`users`] for its login and
//! permissions. Certificates and passcode hashes are reloaded when their [`fingerprint`] changes.

pub mod clients;
pub mod fingerprint;
pub mod tls;
pub mod users;
