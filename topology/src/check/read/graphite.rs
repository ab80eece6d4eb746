//! Reads the Graphite settings of a link or a consumer.

use super::section::Section;
use super::shape::{Key, Shape};
use crate::model::{Database, Endpoint, GraphiteConfirm, GraphiteUpstream};

/// A larger pool does not make carbon faster.
const CONNECTIONS_MAX: usize = 64;

pub(crate) const CONNECTIONS: Key = Key::new(
    "connections",
    Shape::Count(CONNECTIONS_MAX),
    "How many connections to a Graphite may wait for a receipt.",
);
pub(crate) const CONFIRM: Key = Key::new(
    "confirm",
    Shape::Choice(&["half-close", "kernel"]),
    "The signal that counts as Graphite's receipt: it answers a half-close, or its kernel has every byte.",
);

/// Reads the pool of connections to `endpoints`. It has so many `connections` by default.
pub(crate) fn pool(section: &Section<'_>, endpoints: Vec<Endpoint>, connections: usize) -> Database {
    let receipts = [("half-close", GraphiteConfirm::HalfClose), ("kernel", GraphiteConfirm::Kernel)];
    Database::Graphite(GraphiteUpstream {
        endpoints,
        connections: section.value("connections", |at| at.count(CONNECTIONS_MAX)).unwrap_or(connections),
        confirm: section.value("confirm", |at| at.choice(&receipts)).unwrap_or(GraphiteConfirm::HalfClose),
    })
}
