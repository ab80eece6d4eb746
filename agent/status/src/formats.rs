//! Pins the JSON of the status and the mesh overview; see [`test_support::formats`].

use access::clients::client_errors::ClientErrorKind;
use forwarder::LinkState;
use test_support::formats::{assert_keywords, assert_round_trip, read_variants};

use crate::health::PeerHealthReport;
use crate::next_hop::NextHopKind;
use crate::problems::{ProblemImpactTiming, Severity};
use crate::sites::SiteWatermarkStatus;
use crate::survey::overview::{HealthLevel, MeshNodeState};
use crate::{NodeKind, NodeStatus};

#[test]
fn the_status_keeps_its_format() {
    assert_round_trip::<NodeStatus>("status");
}

#[test]
fn health_reports_keep_their_format() {
    assert_round_trip::<PeerHealthReport>("health");
}

#[test]
fn variants_keep_their_json_keywords() {
    assert_keywords("trouble", read_variants::<ClientErrorKind>("trouble"));
    assert_keywords("node_kind", read_variants::<NodeKind>("node_kind"));
    assert_keywords("next_hop_kind", read_variants::<NextHopKind>("next_hop_kind"));
    assert_keywords("severity", read_variants::<Severity>("severity"));
    assert_keywords("site_state", read_variants::<SiteWatermarkStatus>("site_state"));
    assert_keywords("tense", read_variants::<ProblemImpactTiming>("tense"));
    assert_keywords("link_state", read_variants::<LinkState>("link_state"));
}

/// strum ignores `#[serde(rename)]`. Its names appear in metric labels and in the outage history.
#[test]
fn variants_are_displayed_as_their_json_keywords() {
    assert_keywords("site_state", read_variants::<SiteWatermarkStatus>("site_state").map(<&str>::from));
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
