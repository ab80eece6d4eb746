//! The tables in the spool file, and the rows that represent batches, links and dead letters.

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
