//! Names the delivery states in SQL text.

use crate::ids::DeliveryState;

/// Concatenates string literals and state names at compile time: `sql!("... WHERE state = " HELD " AND ...")`.
/// `ALL_STATES` is a table with one row per state in `column1`. `UNACKNOWLEDGED` is true for a held delivery that is
/// waiting for an end-to-end acknowledgement.
///
/// Unlike a bound parameter, the state is visible to the query planner and costs nothing per execution.
macro_rules! sql {
    (@ WAITING) => { 0 };
    (@ ASIDE) => { 1 };
    (@ HELD) => { 2 };
    (@ UNACKNOWLEDGED) => { "(substr(delivery.reason, 1, 5) IS 'sent:')" };
    (@ ALL_STATES) => { sql!("(VALUES (" WAITING "), (" ASIDE "), (" HELD "))") };
    (@ $text:literal) => { $text };
    ($($piece:tt)+) => { concat!($(sql!(@ $piece)),+) };
}
pub(super) use sql;

const _: () = {
    assert!(sql!(@ WAITING) == DeliveryState::Waiting as i64);
    assert!(sql!(@ ASIDE) == DeliveryState::Aside as i64);
    assert!(sql!(@ HELD) == DeliveryState::Held as i64);
};
