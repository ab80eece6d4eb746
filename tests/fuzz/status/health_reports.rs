//! The health reports that nodes send with their metrics. The seed is the snapshot of our serializer.

use forwarder::fuzz::harness::{KIB, Seeds, assert_memory_within};

use crate::health::PeerHealthReport;

pub fn seeds() -> Seeds {
    vec![(0, include_bytes!("../../fixtures/formats/health.json").to_vec())]
}

pub fn run(_mode: u8, input: &[u8]) {
    assert_memory_within(256 * KIB + 128 * input.len(), || round_trip(input));
}

fn round_trip(json: &[u8]) {
    let Some(report) = PeerHealthReport::parse("us".to_owned(), json, "receiver") else {
        return;
    };
    assert!(report.problems.len() <= 5);

    let status_json = serde_json::to_vec(&report).unwrap();
    let restored: PeerHealthReport = serde_json::from_slice(&status_json).unwrap();
    assert_eq!(restored, report);
}
