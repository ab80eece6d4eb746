//! Names the delivery states in SQL text.

use crate::ids::BatchDeliveryState;

/// Concatenates string literals and state names at compile time: `sql!("... WHERE state = " HELD " AND ...")`.
/// `ALL_STATES` is a table with one row per state in `column1`. `UNDELIVERED` is a list of states for `IN`.
///
/// Unlike a bound parameter, the state is visible to the query planner and costs nothing per execution.
macro_rules! sql {
    (@ WAITING) => { 0 };
    (@ ASIDE) => { 1 };
    (@ HELD) => { 2 };
    (@ UNACKNOWLEDGED) => { 3 };
    (@ UNDELIVERED) => { sql!("(" WAITING ", " ASIDE ", " UNACKNOWLEDGED ")") };
    (@ ALL_STATES) => { sql!("(VALUES (" WAITING "), (" ASIDE "), (" HELD "), (" UNACKNOWLEDGED "))") };
    (@ $text:literal) => { $text };
    ($($fragment:tt)+) => { concat!($(sql!(@ $fragment)),+) };
}
pub(super) use sql;

const _: () = {
    assert!(sql!(@ WAITING) == BatchDeliveryState::Queued as i64);
    assert!(sql!(@ ASIDE) == BatchDeliveryState::SetAside as i64);
    assert!(sql!(@ HELD) == BatchDeliveryState::Held as i64);
    assert!(sql!(@ UNACKNOWLEDGED) == BatchDeliveryState::Unacknowledged as i64);
};
