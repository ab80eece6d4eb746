//! The reports that nodes exchange or save: acknowledgement replies, and watermarks with their state file. The JSON seeds
//! are the snapshots of our serializers.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use forwarder::fuzz::harness::{KIB, MIB, NOW_SECONDS, Seeds, assert_memory_within};
use forwarder::{ClockOffset, WallTime, wire};
use topology::model::{InboundFeed, LinkFilter};

use crate::acks::reply::AckReply;
use crate::watermark::{
    ClockOffsets, NodeEgressRoute, OutletNextHop, OutletUpdate, SavedWatermarkState, WatermarkMessage,
    WatermarkPlan, WatermarkTracker,
};

const COMPRESSED_REPLY: u8 = 0;
const REPLY: u8 = 1;
const WATERMARKS: u8 = 2;

/// The name of the mesh, and of every node, queue and backlog in the seeds.
const NAME: &str = "eu";
/// A reply has at most 4 MiB of JSON, in which a range takes six bytes. It takes up to 48 while ranges are merged.
const REPLY_MEMORY_BYTES: usize = 40 * MIB;

pub fn seeds() -> Seeds {
    let reply = compact(include_str!("../../fixtures/formats/ack_reply.json"));
    let watermark = compact(include_str!("../../fixtures/formats/watermark.json"));
    let state = compact(include_str!("../../fixtures/formats/watermark_state.json"));

    let mut seeds = vec![
        (COMPRESSED_REPLY, compress(reply.as_bytes())),
        (COMPRESSED_REPLY, compress(format!("{{\"x\":[{}0]}}", "[0],".repeat(300_000)).as_bytes())),
        (REPLY, reply.into()),
    ];
    for lines in [format!("{watermark}\n{watermark}"), format!("{state}\n{watermark}")] {
        // Mutations rarely produce a decimal number at the edge of its range.
        for extreme in [i64::MAX.to_string(), i64::MIN.to_string(), u64::MAX.to_string()] {
            for number in 1..=36 {
                for end in [',', '}'] {
                    let changed = lines.replace(&format!(":{number}{end}"), &format!(":{extreme}{end}"));
                    seeds.push((WATERMARKS, changed.into()));
                }
            }
        }
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    let linear_limit = 256 * KIB + 128 * input.len();
    match mode % 3 {
        COMPRESSED_REPLY => round_trip_reply(input),
        REPLY => round_trip_reply(&compress(input)),
        _ => assert_memory_within(linear_limit, || apply_watermarks(input, mode / 3 % 2 == 1)),
    }
}

fn compact(json: &str) -> String {
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    value.to_string().replace(":\"text\"", &format!(":\"{NAME}\""))
}

fn compress(json: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(json, 1).unwrap()
}

fn round_trip_reply(body: &[u8]) {
    if let Some(reply) = assert_memory_within(REPLY_MEMORY_BYTES, || AckReply::decode(body)) {
        assert_eq!(AckReply::decode(&compress(&serde_json::to_vec(&reply).unwrap())), Some(reply));
    }
}

/// Gives each line to a consumer, as a state file and as a watermark.
fn apply_watermarks(input: &[u8], has_end_to_end_acks: bool) {
    let plan = Arc::new(consumer_plan(has_end_to_end_acks));
    let tracker = WatermarkTracker::default();
    tracker.reconfigure(Arc::clone(&plan));

    let mut now = WallTime(NOW_SECONDS * 1000);
    for json in input.split(|&byte| byte == b'\n').take(8) {
        if let Ok(snapshot) = serde_json::from_slice(json) {
            tracker.restore(snapshot, now);
        }
        let header = wire::encode_watermark_header(json);
        if let Some(watermark) = WatermarkMessage::decode(&wire::decode_watermark_header(header.as_bytes())) {
            tracker.on_watermark_arrived(&watermark, ClockOffset(0), now);
            tracker.process_watermark(None, watermark, ClockOffset(0), now);
        }

        now = now + Duration::from_secs(100);
        for query in tracker.missing_messages() {
            black_box(tracker.give_up_on_overdue_messages(&query.feed, now));
        }
        let clocks = ClockOffsets::new();
        let update = OutletUpdate {
            watermarks: tracker.input_watermarks(NAME, now),
            ..OutletUpdate::default()
        };
        tracker.advance_and_publish(&plan.outlets[0], update, &clocks, now);
        black_box(tracker.finish_update(&clocks, now));
        black_box(tracker.snapshot(&clocks, now));
    }

    let state = tracker.state_to_save();
    let file = serde_json::to_vec(&state).unwrap();
    let restored: SavedWatermarkState = serde_json::from_slice(&file).unwrap();
    assert_eq!(serde_json::to_vec(&restored).unwrap(), file);
}

fn consumer_plan(has_end_to_end_acks: bool) -> WatermarkPlan {
    let name = || NAME.to_owned();
    WatermarkPlan {
        mesh: name(),
        node: name(),
        sites: [name()].into(),
        feeds: vec![InboundFeed {
            sender: name(),
            backlog: name(),
            queue: name(),
            origins: vec![name()],
            broker: Some(name()),
            has_end_to_end_acks,
            ..InboundFeed::default()
        }],
        outlets: vec![NodeEgressRoute {
            name: name(),
            has_backlog: false,
            queue: name(),
            destination: OutletNextHop::Database(name()),
            filter: LinkFilter::default(),
            ring: None,
        }],
        ..WatermarkPlan::default()
    }
}
