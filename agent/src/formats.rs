//! Pins the JSON of the control socket and of the spool commands; see [`test_support::formats`].

use std::collections::BTreeSet;

use forwarder::WallTime;
use forwarder::sink::prometheus::SampleRejectionReason;
use pipeline::ingest::TapRecordHeader;
use serde_json::json;
use spool::{BatchInBackoff, ChangedBatchTotals, DeadLetter, DropReason, SpoolChangeAction};
use test_support::formats::{assert_keywords, assert_round_trip, read_snapshot, read_variants};

use crate::node::admin::DesiredAdminState;
use crate::node::control::ControlRequest;
use crate::node::watermark_file::WatermarkFile;

#[test]
fn the_admin_state_keeps_its_format() {
    assert_round_trip::<DesiredAdminState>("admin_state");
}

#[test]
fn the_watermark_file_keeps_its_format() {
    assert_round_trip::<WatermarkFile>("watermark_state");
}

#[test]
fn control_messages_keep_their_format() {
    assert_round_trip::<Vec<ControlRequest>>("control_requests");
    assert_round_trip::<Vec<SpoolChangeAction>>("change_actions");
    assert_round_trip::<Vec<ChangedBatchTotals>>("change_response");
    assert_round_trip::<Vec<BatchInBackoff>>("backoff_response");
    assert_round_trip::<TapRecordHeader>("tap_header");
}

#[test]
fn dead_letters_keep_their_format() {
    let letter = DeadLetter {
        id: 1,
        at_ms: WallTime(2),
        input: "stomp".to_owned(),
        sender: "web".to_owned(),
        reason: "fields".to_owned(),
        line: "a".to_owned(),
        hint: Some("add a value"),
    };

    assert_eq!(json!(letter), read_snapshot("dead_letter"));
}

#[test]
fn stored_reasons_keep_their_keywords() {
    assert_keywords("line_reason", line::RejectionReason::ALL.iter().map(|reason| reason.as_str()));

    let drop_reasons: BTreeSet<_> = DropReason::LINK_REASONS
        .into_iter()
        .chain(DropReason::NODE_REASONS)
        .collect();
    assert_keywords("drop_reason", drop_reasons.into_iter().map(DropReason::as_str));

    for reason in read_variants::<String>("sample_reason") {
        assert_eq!(
            SampleRejectionReason::from_reason(&reason).map(SampleRejectionReason::set_aside_reason),
            Some(reason)
        );
    }
}
