//! The limits of a pool: how much it holds and how long it waits. Pure.

use std::time::Duration;

use super::load::Load;
use super::portion::Portion;
use crate::batch::Lease;

/// An answer is quick if it takes this part of [`PoolLimits::answer_within`].
pub(super) const QUICK_PART: u32 = 4;
/// Longer than any process runs, but short enough to be added to an instant.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// How much a pool holds and how long it waits. The module of [`super::Pool`] explains what turnover is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolLimits {
    /// Maximum load in flight. The number of leases is the prefetch. The number of
    /// bytes bounds the pool's memory.
    pub window: Load,
    /// A connection is turned over this long after its oldest unconfirmed lease was added.
    pub turnover_age: Duration,
    /// A connection is turned over once this many bytes were written on it.
    pub turnover_bytes: u64,
    /// If many leases are unconfirmed, the connections are turned over when no lease has come for
    /// this long though there was room.
    pub dry_after: Duration,
    /// If a slot has work and does not move for this long, its waiting leases go to the other slots.
    pub stalled_after: Duration,
    /// A FIN in answer counts only if it comes this soon after the half-close. A later FIN may
    /// come from a timeout for idle connections. So a connection that was idle for longer is
    /// replaced before it carries a lease. If a slow path has delayed the half-close, a quick answer to it counts too.
    pub answer_within: Duration,
    /// A FIN in answer counts once this long has passed and its Graphite still runs.
    pub witness_after: Duration,
    /// A proxy that cannot reach its Graphite closes a connection before it is this old.
    pub ripe_after: Duration,
    /// Time limit for one dial, with all addresses of the name.
    pub dial_within: Duration,
    /// The pool ends after this long without an open connection.
    pub down_after: Duration,
    /// A connection is lost if one of its leases is unconfirmed for this long. If nothing at all is
    /// confirmed for this long, the pool ends as silent. This is less than the 20 minutes after which a
    /// consumer must return its messages.
    pub confirm_within: Duration,
}

impl PoolLimits {
    /// The usual limits, with this window.
    pub fn with_window(window: Load) -> Self {
        Self {
            window,
            turnover_age: Duration::from_secs(5),
            turnover_bytes: 8 * 1024 * 1024,
            dry_after: Duration::from_millis(50),
            stalled_after: Duration::from_secs(1),
            answer_within: Duration::from_secs(10),
            witness_after: Duration::from_millis(250),
            ripe_after: Duration::from_secs(5),
            dial_within: Duration::from_secs(5),
            down_after: Duration::from_secs(10),
            confirm_within: Duration::from_secs(15 * 60),
        }
    }

    /// The same limits for connections that are never turned over.
    pub(super) fn without_turnover(self) -> Self {
        Self { turnover_age: NEVER, turnover_bytes: u64::MAX, answer_within: NEVER, ..self }
    }

    /// A connection that ends sooner than this, without any receipt, does not count as one.
    pub(super) fn lasts(&self) -> Duration {
        self.down_after / 10
    }
}

/// How much a connection may still take before one must be turned over.
#[derive(Debug)]
pub(super) struct Quota {
    open: Load,
    window: Option<Load>,
    unanswered: Load,
    portion: Portion,
}

impl Quota {
    /// `open` is the load of all open connections. Without a `window`, it has no limit.
    pub(super) fn new(open: Load, window: Option<Load>) -> Self {
        Self { open, window, unanswered: Load::default(), portion: Portion::WHOLE }
    }

    /// A quota without room.
    pub(super) fn none() -> Self {
        let full = Load { leases: 1, bytes: 0 };
        Self::new(full, Some(full))
    }

    /// The quota of a connection to a Graphite that has `unanswered` of its `portion`.
    pub(super) fn of_one(self, unanswered: Load, portion: Portion) -> Self {
        Self { unanswered, portion, ..self }
    }

    pub(super) fn has_room(&self) -> bool {
        self.window.is_none_or(|window| !self.open.is_open_part_of(window))
            && !self.portion.is_reached_by(self.unanswered)
    }

    pub(super) fn portion(&self) -> Portion {
        self.portion
    }

    pub(super) fn take(&mut self, lease: &Lease) {
        self.open.add(lease);
        self.unanswered.add(lease);
    }
}
