//! The tables of the spool's file, and the rows that a batch, a link or a dead letter has in them.

pub(super) mod bodies;
pub(super) mod dead_letters;
pub(super) mod held;
pub(super) mod identities;
pub(super) mod leased_batch;
pub(super) mod link_rows;
pub(super) mod losses;
pub(super) mod migration;
pub(super) mod outages;
pub(super) mod refusals;
pub(super) mod schema;
pub(super) mod seen;
pub(super) mod segments;
pub(super) mod tally;
