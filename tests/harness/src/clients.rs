//! Load generators, third-party senders and a STOMP client.

pub mod load;
pub mod senders;
pub mod stomp;
