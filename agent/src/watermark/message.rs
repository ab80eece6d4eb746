//! The wire format of a watermark: JSON in a frame header.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use forwarder::Wall;
use forwarder::wire::Watermarks;
use serde::{Deserialize, Serialize};
use spool::NumberSet;

/// Approximate size limit for the timestamps in one message. Names and send sequence numbers fit in the rest of the
/// header.
const TIMES_BYTES_MAX: usize = 3500;
/// The JSON size of one timestamp entry, excluding the origin name.
const TIME_BYTES: usize = 18;

/// A timestamp at least this far in the future indicates a clock step. Smaller differences occur when two tasks use
/// their clock readings out of order.
const STEP_MIN: Duration = Duration::from_secs(2);

/// The watermark of each origin, on that origin's clock. Origins with an unknown watermark have no entry.
pub(crate) type Times = BTreeMap<String, Wall>;

/// Asserts that a backlog's next hop has confirmed everything accepted before `times`, except for recorded losses.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Claim {
    pub(super) times: Times,
    /// The messages that carried the most recent of these metrics to a broker.
    #[serde(skip_serializing_if = "NumberSet::is_empty")]
    #[serde(rename = "tickets")]
    pub(super) send_seqs: NumberSet,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Watermark {
    pub(super) mesh: String,
    pub(super) sender: String,
    pub(super) backlog: String,
    /// The send time, on the sender's clock.
    pub(super) told_ms: Wall,
    /// When the sender's spool was created. `None` if it was created by a release before 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) spool_created_ms: Option<Wall>,
    #[serde(flatten)]
    pub(super) claim: Claim,
}

impl Watermark {
    pub(super) fn read(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Serializes `times`, split across as many messages as necessary.
    pub(super) fn write(
        [mesh, sender, backlog]: [&String; 3],
        spool_created_ms: Option<Wall>,
        times: &Times,
        send_seqs: &NumberSet,
        now: Wall,
    ) -> Watermarks {
        let (mut parts, mut bytes) = (BTreeMap::<usize, Times>::new(), 0);
        for (origin, time) in times {
            bytes += origin.len() + TIME_BYTES;
            parts.entry(bytes / TIMES_BYTES_MAX).or_default().insert(origin.clone(), *time);
        }
        let watermark = |times| {
            let (mesh, sender, backlog) = (mesh.clone(), sender.clone(), backlog.clone());
            let claim = Claim { times, send_seqs: send_seqs.clone() };
            serde_json::to_vec(&Self { mesh, sender, backlog, told_ms: now, spool_created_ms, claim })
                .ok()
                .map(Bytes::from)
        };
        parts.into_values().filter_map(watermark).collect()
    }
}

/// Advances `times` to `later`, capped at `now`. A watermark never moves backwards, unless this node's clock is set
/// back to before it.
pub(super) fn advance(times: &mut Times, later: Times, now: Wall) {
    times.retain(|_, time| time.since(now) < STEP_MIN);
    for (origin, later) in later {
        let time = times.entry(origin).or_insert(Wall::MIN);
        *time = later.min(now).max(*time);
    }
}
