//! Observes what was sent, synced and stored, so that tests can detect loss and duplicates.

pub mod durability;
pub mod in_flight;
pub mod ledger;
pub mod strace;
pub mod whisper;
