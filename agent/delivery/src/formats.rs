//! Pins the JSON of the messages between nodes, and of the state files; see [`test_support::formats`].

use test_support::formats::{assert_keywords, assert_round_trip, read_variants};

use crate::acks::ReplyQueueDirection;
use crate::acks::reply::AckReply;
use crate::replay::state::{DatabaseRecoveryHistory, ReplaySourceState, RestartRecoveryState};
use crate::watermark::{CompetitorSnapshot, UnverifiedDeliveryReason, WatermarkMessage};

#[test]
fn wire_messages_keep_their_format() {
    assert_round_trip::<WatermarkMessage>("watermark");
    assert_round_trip::<AckReply>("ack_reply");
    assert_round_trip::<CompetitorSnapshot>("competitor_snapshot");
}

#[test]
fn state_files_keep_their_format() {
    assert_round_trip::<DatabaseRecoveryHistory>("replay_state");
}

#[test]
fn variants_keep_their_json_keywords() {
    assert_keywords("direction", read_variants::<ReplyQueueDirection>("direction"));
    assert_keywords("restart_state", read_variants::<RestartRecoveryState>("restart_state"));
    assert_keywords("source_state", read_variants::<ReplaySourceState>("source_state"));
    assert_keywords("unverified_reason", read_variants::<UnverifiedDeliveryReason>("unverified_reason"));
}

/// strum ignores `#[serde(rename)]`. Its names appear in metric labels and in the outage history.
#[test]
fn variants_are_displayed_as_their_json_keywords() {
    assert_keywords("direction", read_variants::<ReplyQueueDirection>("direction").map(<&str>::from));
    assert_keywords(
        "unverified_reason",
        read_variants::<UnverifiedDeliveryReason>("unverified_reason").map(<&str>::from),
    );
    assert_keywords(
        "restart_state",
        read_variants::<RestartRecoveryState>("restart_state").map(|state| state.to_string()),
    );
}
