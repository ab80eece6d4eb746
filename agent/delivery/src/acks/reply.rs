//! The format of a reply, which is JSON compressed with zstd, and how each broker's reply queue is used.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Duration;

use forwarder::link_error::{BrokerErrorKind, ClassifyLinkError as _, LinkErrorKind};
use forwarder::stomp::{ARTEMIS_ERROR_PREFIX, StompClientConnection, UpstreamSessionError};
use forwarder::{Epoch, WallTime};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use spool::{ReaderAckReport, SeqRangeSet};

use super::reader_pace::ReaderPace;
use crate::replay::message::{ReplayRequest, is_zero};
use crate::watermark::ReaderSpoolWatermark;

/// Maximum size of a decompressed reply.
const MAX_JSON_BYTES: u64 = 4 * 1024 * 1024;
/// Maximum number of keys and strings in a reply. Each takes far more memory than JSON.
const MAX_JSON_STRINGS: usize = 32 * 1024;
const ZSTD_LEVEL: i32 = 1;
/// ActiveMQ Classic drops a reply after this long. The value allows for clock skew.
const REPLY_TTL: Duration = Duration::from_secs(6 * 3600);
/// RabbitMQ keeps replies for ten minutes, and deletes the queue of an agent that has been gone for a week. With a
/// length limit, a `reject-publish` policy would close the connection that carries the replies to all agents.
const SUBSCRIBE_HEADERS: [(&str, &str); 7] = [
    ("x-message-ttl", "600000"),
    ("x-expires", "604800000"),
    ("subscription-type", "ANYCAST"),
    ("prefetch-count", "1000"),
    ("activemq.prefetchSize", "1000"),
    ("consumer-window-size", "1048576"),
    ("receipt", "subscribed"),
];

/// A message from a reader to an agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AckReply {
    pub(super) reader: String,
    /// The send time, on the reader's clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sent_ms: Option<WallTime>,
    /// Whether the agent's recent watermarks have all gone to other readers.
    pub(super) wants_watermark: bool,
    /// Always true. 0.7.0 ignores a reply without it.
    pub(super) reads_columnar: bool,
    /// Whether the reader reads a private queue, by destination. Empty until the broker has responded to the
    /// subscription. `None` if the reader runs 0.7.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) private_queues: Option<BTreeMap<String, bool>>,
    /// The agent's lines that the reader has rejected since it started.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) rejected_lines: u64,
    /// The agent's latest runs, if no other key names one. They show that the reply is from a reader.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) runs: Vec<String>,
    /// Present if the reader acknowledges metrics that are only in its own spool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) spool: Option<ReaderSpoolWatermark>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) replays: Vec<ReplayRequest>,
    /// The requests for one database. They have their own key, because 0.7.0 would replay them to all databases.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) database_replays: Vec<ReplayRequest>,
    /// Present if the reader knows how fast Graphite can store a backlog, and acknowledges it no faster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pace: Option<ReaderPace>,
    // The fields of a `ReaderAckReport`. To read it flattened, serde would buffer the JSON at 60 times its size.
    pub(super) done: SeqRangeSet,
    pub(super) pending: SeqRangeSet,
    pub(super) arrived: [SeqRangeSet; 2],
}

impl AckReply {
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let decoder = zstd::Decoder::with_buffer(body).ok()?;
        let mut json = Vec::new();
        decoder.take(MAX_JSON_BYTES).read_to_end(&mut json).ok()?;

        if memchr::memchr_iter(b'"', &json).count() > 2 * MAX_JSON_STRINGS {
            return None;
        }
        serde_json::from_slice(&json).ok()
    }

    /// What the reply says about the agent's messages.
    pub(super) fn report(&self) -> ReaderAckReport {
        let Self { done, pending, arrived, .. } = self.clone();
        ReaderAckReport { done, pending, arrived }
    }

    /// All runs that the reply names.
    pub(super) fn runs(&self) -> impl Iterator<Item = Epoch> {
        let sets = [&self.done, &self.pending].into_iter().chain(&self.arrived);
        let runs = sets.flat_map(SeqRangeSet::epochs).map(|(run, _)| run);
        runs.chain(&self.runs).filter_map(|run| Epoch::parse(run))
    }

    /// Whether the reader reads `private_queue`. `None` if the reply does not say.
    pub(super) fn reads_private_queue(&self, private_queue: &str) -> Option<bool> {
        match &self.private_queues {
            Some(queues) => queues.get(private_queue).copied(),
            None => Some(false),
        }
    }

    /// Whether the reply names any run.
    pub(super) fn has_runs(&self) -> bool {
        self.runs().next().is_some()
    }

    /// Queues the reply for `queue`. With `wants_receipt`, the broker responds.
    pub fn send(
        &self,
        connection: &mut StompClientConnection,
        queue: &str,
        wants_receipt: bool,
        now: WallTime,
    ) {
        let json = serde_json::to_vec(self).unwrap_or_default();
        let Ok(body) = zstd::bulk::compress(&json, ZSTD_LEVEL) else {
            return;
        };

        let expires_at = (now + REPLY_TTL).0.to_string();
        let broker = connection.connected_frame();
        let mut prefix = "";
        let mut headers = Vec::new();
        if broker.may_be_rabbitmq() {
            // This form does not declare the queue, so readers need no permission on it.
            prefix = "/amq";
        } else if broker.is_artemis() {
            // No expiry, because Artemis would keep expired replies in its expiry queue.
            headers.push(("destination-type", "ANYCAST"));
        } else {
            headers.push(("expires", expires_at.as_str()));
        }

        if wants_receipt {
            headers.push(("receipt", "sent"));
        }
        connection.queue_send_frame(&format!("{prefix}{queue}"), headers.into_iter(), &body.into());
    }
}

/// Subscribes to the reply `queue`. Of the link's `send_headers`, only the queue type applies.
///
/// Only the first response counts, because RabbitMQ follows an ERROR with a RECEIPT.
pub fn subscribe_to_replies(
    connection: &mut StompClientConnection,
    queue: &str,
    send_headers: &[(String, String)],
) {
    let queue_type = send_headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .filter(|header| *header == ("x-queue-type", "quorum"));
    connection.subscribe(queue, "acks", queue_type.chain(SUBSCRIBE_HEADERS));
}

/// The fix for the `error` with which a broker rejects the use of a reply queue.
pub fn reply_queue_remedy(error: &str) -> &'static str {
    match UpstreamSessionError::ErrorFrame(error.to_owned()).classify().kind {
        LinkErrorKind::Broker(BrokerErrorKind::AccessRefused) => {
            "With `rabbitmqctl set_permissions`, add '^packetboat\\.acks\\.' to the configure and read patterns of all \
             nodes' users, and '^amq\\.default$' to their write patterns"
        }
        LinkErrorKind::Broker(BrokerErrorKind::QueueArgumentsMismatch) => {
            "Delete that reply queue with `rabbitmqctl delete_queue`. It contains no metrics, and the agent recreates it"
        }
        _ if error.starts_with(ARTEMIS_ERROR_PREFIX) => {
            "In broker.xml, add a 'security-setting' for the match '/queue/packetboat.acks.#'; see docs/reference/brokers.md"
        }
        _ => {
            "Allow the user to create, read and write the queues 'packetboat.acks.>'; see docs/reference/brokers.md"
        }
    }
}

/// The fix for the `error` with which a broker refuses the private `queue`.
pub fn private_queue_remedy(error: &str, queue: &str) -> String {
    let name = percent_decode_str(queue.trim_start_matches("/queue/")).decode_utf8_lossy();
    match UpstreamSessionError::ErrorFrame(error.to_owned()).classify().kind {
        LinkErrorKind::Broker(BrokerErrorKind::AccessRefused) => format!(
            "Install the broker's bundle of this release. Without one, use `rabbitmqctl set_permissions` to add \
             '|^{}$' to the configure and write patterns of the agents' users, and to the configure and read \
             patterns of the consumers' users",
            regex_syntax::escape(&name)
        ),
        LinkErrorKind::Broker(BrokerErrorKind::QueueArgumentsMismatch) => {
            format!(
                "Give `headers.send` and `headers.subscribe` the same queue arguments, and replace '{name}'"
            )
        }
        _ if error.starts_with(ARTEMIS_ERROR_PREFIX) => format!(
            "In broker.xml, add a 'security-setting' for the match '/queue/{name}'; see docs/reference/brokers.md"
        ),
        _ => format!(
            "Let the agents create and write '{name}', and the consumers read it. The broker's limit on queues must \
             allow for it too"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(json: &str) -> Option<AckReply> {
        AckReply::decode(&zstd::bulk::compress(json.as_bytes(), ZSTD_LEVEL).unwrap())
    }

    #[test]
    fn an_unknown_key_is_skipped_without_buffering() {
        // serde_json can skip this many levels, but cannot buffer them.
        let json = format!(r#"{{"new":{}{},"reader":"c1"}}"#, "[".repeat(200), "]".repeat(200));
        assert_eq!(decode(&json).unwrap().reader, "c1");
    }

    #[test]
    fn a_reply_with_too_many_strings_is_ignored() {
        let with_runs = |count| serde_json::json!({ "runs": vec![""; count] }).to_string();
        assert!(decode(&with_runs(MAX_JSON_STRINGS - 1)).is_some());
        assert!(decode(&with_runs(MAX_JSON_STRINGS)).is_none());
    }
}
