//! The range of rows that one read leases from.

use std::ops::RangeInclusive;

use forwarder::Lane;

use crate::ids::BatchRowId;

/// The rows to lease from next.
#[derive(Debug)]
pub(crate) struct LeasableRowSpan {
    pub(crate) rows: RangeInclusive<BatchRowId>,
    pub(crate) lane: Lane,
    pub(super) kind: LeasableRowSpanKind,
    /// Sorted inclusive ranges of rows that cannot be leased now.
    pub(super) excluded_ranges: Vec<(BatchRowId, BatchRowId)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeasableRowSpanKind {
    /// The rows follow the cursor of the lane.
    AfterCursor,
    /// The rows are one released lease.
    Released,
    /// The rows arrived recently, but an earlier node sent them in the backlog lane.
    Late,
}

impl LeasableRowSpan {
    /// Whether the span has no last row.
    pub(crate) fn is_open_ended(&self) -> bool {
        self.kind == LeasableRowSpanKind::AfterCursor && *self.rows.end() == BatchRowId::MAX
    }

    /// Whether the rows are one released lease.
    pub(crate) fn is_released_lease(&self) -> bool {
        self.kind == LeasableRowSpanKind::Released
    }

    /// Whether a batch that recently arrived in `lane` may belong to the span.
    pub(crate) fn may_contain_batch_from(&self, lane: Lane) -> bool {
        self.lane == Lane::Backlog || lane == Lane::Fresh
    }

    /// Whether row `id` of the span may be leased.
    pub(crate) fn is_outside_excluded_ranges(&self, id: BatchRowId) -> bool {
        let next = self.excluded_ranges.partition_point(|&(_, last)| last < id);
        self.excluded_ranges.get(next).is_none_or(|&(first, _)| id < first)
    }
}
