//! A mark as it travels: JSON in a header.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use forwarder::Wall;
use forwarder::wire::Watermarks;
use serde::{Deserialize, Serialize};

use crate::number_set::NumberSet;

/// The times of one mark take about so many bytes at most. Names and tickets take less than the rest of its header.
const TIMES_BYTES_MAX: usize = 3500;
/// The bytes of a time in JSON, besides the name of its origin.
const TIME_BYTES: usize = 18;

/// Two tasks may read the clock in another order than they use it. A time that is further ahead shows a step of the clock.
const STEP_MIN: Duration = Duration::from_secs(2);

/// For each origin, a time on its clock. An origin whose time is unknown has no entry.
pub(crate) type Times = BTreeMap<String, Wall>;

/// The next hop of a backlog has confirmed all that was accepted before these times, unless it is listed as lost.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Claim {
    pub(super) times: Times,
    /// The messages in which a broker has got the latest of these metrics.
    #[serde(skip_serializing_if = "NumberSet::is_empty")]
    #[serde(rename = "tickets")]
    pub(super) send_seqs: NumberSet,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Watermark {
    pub(super) mesh: String,
    pub(super) sender: String,
    pub(super) backlog: String,
    /// The time on the clock of the sender.
    pub(super) told_ms: Wall,
    /// When the sender's spool was created. `None` if a release before 0.3.0 has created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) spool_created_ms: Option<Wall>,
    #[serde(flatten)]
    pub(super) claim: Claim,
}

impl Watermark {
    pub(super) fn read(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// As many marks as the `times` need.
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

/// Moves `times` on to the `later` ones, but not beyond `now`. None goes back, unless this node's clock was set back behind it.
pub(super) fn advance(times: &mut Times, later: Times, now: Wall) {
    times.retain(|_, time| time.since(now) < STEP_MIN);
    for (origin, later) in later {
        let time = times.entry(origin).or_insert(Wall::MIN);
        *time = later.min(now).max(*time);
    }
}
