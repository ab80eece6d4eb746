//! Pins the JSON keys and keywords that other nodes, later releases and users' programs read.
//!
//! Each file in `formats/` populates every field of its type. A test parses the file and serializes the value again, so
//! it fails if a key is renamed or dropped. Add new keys to the file, but keep the existing ones: use `#[serde(rename)]`
//! when a Rust name changes.
//!
//! Private types are tested in their own modules. `tests/fixtures/released/names.txt` pins the keys of the remaining
//! output.

use std::collections::BTreeSet;
use std::fs;

use forwarder::sink::prometheus::SampleRejectionReason;
use forwarder::{LinkState, WallTime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use spool::{BatchInBackoff, ChangedBatchTotals, DeadLetter, DropReason, SpoolChangeAction};

use crate::clients::client_errors::ClientErrorKind;
use crate::delivery::acks::ReplyQueueDirection;
use crate::delivery::acks::reply::AckReply;
use crate::delivery::replay::message::ReplaySourceReport;
use crate::delivery::replay::state::{
    DatabaseRecoveryHistory, DatabaseRestartEvidence, ReplaySourceState, RestartRecoveryState,
};
use crate::delivery::watermark::message::WatermarkMessage;
use crate::delivery::watermark::{
    CompetitorSnapshot, SavedWatermarkState, SiteWatermarkStatus, UnverifiedDeliveryReason,
};
use crate::ingest::taps::TapRecordHeader;
use crate::node::admin::DesiredAdminState;
use crate::node::control::ControlRequest;
use crate::status::health::PeerHealthReport;
use crate::status::next_hop::NextHopKind;
use crate::status::problems::{ProblemImpactTiming, Severity};
use crate::status::{NodeKind, NodeStatus};
use crate::survey::overview::{HealthLevel, MeshNodeState};

/// Reads `formats/NAME.json`.
pub(crate) fn read_snapshot(name: &str) -> Value {
    let path = format!("{}/src/formats/{name}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

#[track_caller]
pub(crate) fn deserialize<T: DeserializeOwned>(json: &Value) -> T {
    T::deserialize(json).unwrap()
}

/// Asserts that `T` reads and writes exactly the content of the snapshot `name`.
#[track_caller]
pub(crate) fn assert_round_trip<T: Serialize + DeserializeOwned>(name: &str) {
    let snapshot = read_snapshot(name);
    let value: T = deserialize(&snapshot);
    assert_eq!(json!(value), snapshot, "formats/{name}.json");
}

/// Asserts that `keywords` equal the list `name` in `keywords.json`.
#[track_caller]
fn assert_keywords<T: Serialize>(name: &str, keywords: impl IntoIterator<Item = T>) {
    let keywords: Vec<T> = keywords.into_iter().collect();
    assert_eq!(json!(keywords), read_snapshot("keywords")[name], "{name}");
}

/// Parses the list `name` in `keywords.json`.
#[track_caller]
fn read_variants<T: DeserializeOwned>(name: &str) -> impl Iterator<Item = T> {
    deserialize::<Vec<T>>(&read_snapshot("keywords")[name]).into_iter()
}

#[test]
fn wire_messages_keep_their_format() {
    assert_round_trip::<WatermarkMessage>("watermark");
    assert_round_trip::<ReplaySourceReport>("replay_report");
    assert_round_trip::<AckReply>("ack_reply");
    assert_round_trip::<PeerHealthReport>("health");
    assert_round_trip::<CompetitorSnapshot>("competitor_snapshot");
}

#[test]
fn state_files_keep_their_format() {
    assert_round_trip::<SavedWatermarkState>("watermark_state");
    assert_round_trip::<DatabaseRecoveryHistory>("replay_state");
    assert_round_trip::<DesiredAdminState>("admin_state");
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
fn the_status_keeps_its_format() {
    assert_round_trip::<NodeStatus>("status");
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
fn variants_keep_their_json_keywords() {
    assert_keywords("trouble", read_variants::<ClientErrorKind>("trouble"));
    assert_keywords("direction", read_variants::<ReplyQueueDirection>("direction"));
    assert_keywords("restart_evidence", read_variants::<DatabaseRestartEvidence>("restart_evidence"));
    assert_keywords("restart_state", read_variants::<RestartRecoveryState>("restart_state"));
    assert_keywords("source_state", read_variants::<ReplaySourceState>("source_state"));
    assert_keywords("site_state", read_variants::<SiteWatermarkStatus>("site_state"));
    assert_keywords("unverified_reason", read_variants::<UnverifiedDeliveryReason>("unverified_reason"));
    assert_keywords("node_kind", read_variants::<NodeKind>("node_kind"));
    assert_keywords("next_hop_kind", read_variants::<NextHopKind>("next_hop_kind"));
    assert_keywords("severity", read_variants::<Severity>("severity"));
    assert_keywords("tense", read_variants::<ProblemImpactTiming>("tense"));
    assert_keywords("link_state", read_variants::<LinkState>("link_state"));
}

/// strum ignores `#[serde(rename)]`. Its names appear in metric labels and in the outage history.
#[test]
fn variants_are_displayed_as_their_json_keywords() {
    assert_keywords("direction", read_variants::<ReplyQueueDirection>("direction").map(<&str>::from));
    assert_keywords("site_state", read_variants::<SiteWatermarkStatus>("site_state").map(<&str>::from));
    assert_keywords(
        "unverified_reason",
        read_variants::<UnverifiedDeliveryReason>("unverified_reason").map(<&str>::from),
    );
    assert_keywords(
        "restart_state",
        read_variants::<RestartRecoveryState>("restart_state").map(|state| state.to_string()),
    );
    assert_keywords("node_kind", read_variants::<NodeKind>("node_kind").map(|kind| kind.to_string()));
    assert_keywords("severity", read_variants::<Severity>("severity").map(|severity| severity.to_string()));
    assert_keywords("link_state", read_variants::<LinkState>("link_state").map(|state| state.to_string()));
}

#[test]
fn mesh_states_keep_their_keywords() {
    let levels = [HealthLevel::Critical, HealthLevel::Warning, HealthLevel::Unknown, HealthLevel::Ok];
    assert_keywords("level", levels);
    assert_keywords("level", levels.map(|level| MeshNodeState::Rated(level).to_string()));

    let states = [
        MeshNodeState::Connecting,
        MeshNodeState::Draining,
        MeshNodeState::Paused,
        MeshNodeState::Heard,
        MeshNodeState::Dead,
        MeshNodeState::Silent,
        MeshNodeState::Hangs,
        MeshNodeState::NoStatus,
        MeshNodeState::Lost,
    ];
    assert_keywords("node_state", states.map(|state| state.to_string()));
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
