//! The identifiers of links and batches within one spool, and the state of a delivery.

use std::fmt;
use std::ops::{Add, Index, IndexMut, RangeInclusive, Sub};

use rusqlite::types::{Assign, FromSql, FromSqlError, FromSqlResult, ToSql, ValueRef};
use serde::{Deserialize, Serialize};

/// The position of a link in [`SpoolConfig::links`](crate::SpoolConfig::links). A reload may change it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkIndex(pub usize);

impl LinkIndex {
    /// The first configured link.
    pub const FIRST: Self = Self(0);

    /// The indices of `count` links.
    pub(crate) fn all(count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(Self)
    }

    /// Pairs each item of a per-link list with its index.
    pub(crate) fn enumerate<T>(links: impl IntoIterator<Item = T>) -> impl Iterator<Item = (Self, T)> {
        (0..).map(Self).zip(links)
    }
}

impl<T> Index<LinkIndex> for [T] {
    type Output = T;

    fn index(&self, link: LinkIndex) -> &T {
        &self[link.0]
    }
}

impl<T> Index<LinkIndex> for Vec<T> {
    type Output = T;

    fn index(&self, link: LinkIndex) -> &T {
        &self[link.0]
    }
}

impl<T> IndexMut<LinkIndex> for Vec<T> {
    fn index_mut(&mut self, link: LinkIndex) -> &mut T {
        &mut self[link.0]
    }
}

/// A row of the `link` table. It identifies a backlog, even after its link is renamed or removed from the topology.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct LinkRowId(pub(crate) i64);

impl LinkRowId {
    /// Stands for the node itself in the tallies and the loss list. It precedes all links.
    pub(crate) const NODE: Self = Self(0);

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A row of the `batch` table. Ids ascend in commit order and are not reused while the spool is open. A block of
/// compacted batches has the id of its first batch.
///
/// The id is local to one spool. Across nodes, a batch is identified by its [`GlobalBatchId`](crate::GlobalBatchId).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BatchRowId(pub(crate) i64);

impl BatchRowId {
    /// Precedes all batches. Cursors start here.
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const FIRST: Self = Self(1);
    /// A lower bound even for corrupt ids.
    pub(crate) const MIN: Self = Self(i64::MIN);
    /// The end of an unbounded range.
    pub(crate) const MAX: Self = Self(i64::MAX);

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }

    pub(crate) fn previous(self) -> Self {
        Self(self.0 - 1)
    }

    pub(crate) fn checked_add(self, count: i64) -> Option<Self> {
        self.0.checked_add(count).map(Self)
    }

    pub(crate) fn abs_diff(self, other: Self) -> u64 {
        self.0.abs_diff(other.0)
    }

    /// The ids in `range`, in ascending order.
    pub(crate) fn iter_range(range: &RangeInclusive<Self>) -> impl Iterator<Item = Self> + use<> {
        (range.start().0..=range.end().0).map(Self)
    }
}

impl Add<i64> for BatchRowId {
    type Output = Self;

    fn add(self, count: i64) -> Self {
        Self(self.0 + count)
    }
}

impl Sub for BatchRowId {
    type Output = i64;

    fn sub(self, earlier: Self) -> i64 {
        self.0 - earlier.0
    }
}

impl fmt::Display for BatchRowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The state of a batch for one link. The discriminants are stored in `delivery.state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchDeliveryState {
    /// Queued for the link.
    Queued = 0,
    /// Set aside with a reason.
    SetAside = 1,
    /// Delivered, and kept for a replay.
    Held = 2,
    /// Confirmed by a broker, but undelivered until a reader of its queue acknowledges it.
    Unacknowledged = 3,
}

impl BatchDeliveryState {
    pub(crate) const ALL: [Self; 4] = [Self::Queued, Self::SetAside, Self::Held, Self::Unacknowledged];
}

impl ToSql for LinkRowId {
    fn to_sql(&self, parameter: Assign<'_>) -> Result<(), rusqlite::Error> {
        self.0.to_sql(parameter)
    }
}

impl FromSql for LinkRowId {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        value.as_i64().map(Self)
    }
}

impl ToSql for BatchRowId {
    fn to_sql(&self, parameter: Assign<'_>) -> Result<(), rusqlite::Error> {
        self.0.to_sql(parameter)
    }
}

impl FromSql for BatchRowId {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        value.as_i64().map(Self)
    }
}

impl ToSql for BatchDeliveryState {
    fn to_sql(&self, parameter: Assign<'_>) -> Result<(), rusqlite::Error> {
        (*self as i64).to_sql(parameter)
    }
}

impl FromSql for BatchDeliveryState {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        let discriminant = value.as_i64()?;
        let state = Self::ALL.into_iter().find(|&state| state as i64 == discriminant);
        state.ok_or(FromSqlError::OutOfRange(discriminant))
    }
}
