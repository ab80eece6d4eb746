//! The storage layer: typed functions on the tables of the spool file. All SQL is here, except for the statements on
//! the file as a whole in `sqlite`.

pub(super) mod audit_records;
pub(crate) mod backlog_sample;
pub(super) mod batches;
pub(super) mod bodies;
pub(super) mod compaction;
pub(super) mod dead_letters;
pub(super) mod deliveries;
pub(super) mod encoding;
pub(super) mod evicted;
pub(super) mod fragments;
pub(super) mod held;
pub(super) mod identities;
pub(super) mod inspection;
pub(super) mod leased_batch;
pub(super) mod link_rows;
pub(super) mod links;
pub(super) mod losses;
pub(super) mod migration;
pub(super) mod names;
pub(super) mod outages;
pub(super) mod owner;
pub(super) mod rejections;
pub(super) mod runs;
pub(super) mod salvage;
pub(super) mod schema;
pub(super) mod seen;
pub(super) mod segments;
pub(super) mod set_aside;
mod sql;
pub(super) mod tally;
pub(super) mod unacknowledged;
