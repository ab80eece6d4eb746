//! The range of rows that one read leases from.

use std::ops::RangeInclusive;

use forwarder::Lane;

use crate::ids::BatchId;

/// The rows to lease from next.
#[derive(Debug)]
pub(crate) struct Span {
    pub(crate) rows: RangeInclusive<BatchId>,
    pub(crate) lane: Lane,
    pub(super) kind: SpanKind,
    /// Sorted inclusive ranges of rows that cannot be leased now.
    pub(super) taken: Vec<(BatchId, BatchId)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpanKind {
    /// The rows follow the cursor of the lane.
    Next,
    /// The rows are one released lease.
    GivenBack,
    /// The rows arrived recently, but an earlier node sent them in the backlog lane.
    Late,
}

impl Span {
    /// Whether the span has no last row.
    pub(crate) fn is_open_ended(&self) -> bool {
        self.kind == SpanKind::Next && *self.rows.end() == BatchId::MAX
    }

    /// Whether the rows are one released lease.
    pub(crate) fn is_given_back(&self) -> bool {
        self.kind == SpanKind::GivenBack
    }

    /// Whether a batch that recently arrived in `lane` may belong to the span.
    pub(crate) fn takes(&self, lane: Lane) -> bool {
        self.lane == Lane::Backlog || lane == Lane::Fresh
    }

    /// Whether row `id` of the span may be leased.
    pub(crate) fn is_free(&self, id: BatchId) -> bool {
        let next = self.taken.partition_point(|&(_, last)| last < id);
        self.taken.get(next).is_none_or(|&(first, _)| id < first)
    }
}
