//! Converts messages into batches. A batch from a node is decoded according to its headers, and anything else is read
//! line by line. Any broker client can forge those headers, so lines from nodes are validated too.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use memchr::{memchr, memrchr};

use super::duplicates::{DedupResult, InFlight};
use super::{BadLines, MessageKey, Numbers, SubscriptionHooks};
use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, Encoding, Part};
use crate::clock::Clock;
use crate::remote_write;
use crate::stomp::Message;
use crate::wire::{self, Decoded, News, OtherMeshes, SendSeq, WireError};

/// The result of checking a message.
pub(super) struct Checked {
    pub(super) outcome: Outcome,
    /// Its sequence numbers, if a node in this mesh sent it.
    pub(super) numbers: Option<Numbers>,
    /// The number of unfinished messages whose batches it duplicates.
    pub(super) originals: usize,
}

impl Checked {
    /// The result for a message that has no sequence numbers to record.
    fn without_record(outcome: Outcome) -> Self {
        Self { outcome, numbers: None, originals: 0 }
    }
}

/// How to handle a checked message.
pub(super) enum Outcome {
    /// The batches to lease (several for a large message), and the future that saves the invalid lines.
    Taken(Vec<Batch>, Option<BadLines>),
    /// The message contains only this watermark.
    Watermark(Bytes),
    /// The node that sent the message must keep it, for this reason.
    Refused(String),
    /// This node cannot read the message until it is upgraded.
    Later,
}

/// Checks the messages of one session.
pub(super) struct MessageChecker {
    pub(super) hooks: SubscriptionHooks,
    /// Whether the upstream is a Packetboat node.
    pub(super) from_node: bool,
    pub(super) mesh: Arc<str>,
    pub(super) other_meshes: OtherMeshes,
    /// Names the queue and the upstream, for logs and dead letters.
    pub(super) sender: String,
    pub(super) clock: Clock,
    pub(super) in_flight: InFlight,
    /// Whether this session has warned about a newer wire version.
    pub(super) has_warned_of_later: bool,
}

impl MessageChecker {
    /// Checks the message `key`.
    pub(super) fn check(&mut self, key: MessageKey, message: &Message) -> Checked {
        if message.cut_bytes > 0 {
            let reason = format!("the body is {} bytes too large", message.cut_bytes);
            return Checked::without_record(self.refuse(message, reason));
        }

        if message.body.is_empty()
            && let Some(header) = message.headers.get(wire::WATERMARK)
        {
            let watermark = wire::read_watermark(header.as_bytes());
            let sender_status = News::read(|name| message.headers.get(name));
            self.hooks.observer.on_watermark_arrived(&watermark, sender_status);
            return Checked::without_record(Outcome::Watermark(watermark));
        }

        match wire::decode(|name| message.headers.get(name), &message.body, &self.mesh) {
            Ok(Some(decoded)) => self.check_node_batch(key, message, decoded),
            // The message is from an ordinary producer.
            Ok(None) => Checked::without_record(self.inspect(message, None, None)),
            Err(error @ WireError::Version(_)) => {
                self.warn_of_later(message, &error);
                Checked::without_record(Outcome::Later)
            }
            Err(error) => Checked::without_record(self.refuse(message, error.to_string())),
        }
    }

    /// Reports a batch from a node to the observer, removes its duplicate parts, and validates the rest.
    fn check_node_batch(&mut self, key: MessageKey, message: &Message, mut decoded: Decoded) -> Checked {
        let Some(origin) = decoded.batch.label.clone() else {
            return Checked::without_record(self.outcome(message, decoded));
        };
        self.hooks.observer.on_batch_arrived(&origin, decoded.news.clone());

        let dedup = if self.hooks.validator.sink_validates_batches() {
            DedupResult::default()
        } else {
            self.in_flight.admit(key, &mut decoded, &*self.hooks.observer)
        };
        let record = Numbers {
            label: origin,
            parts: dedup.parts,
            accepted_at: decoded.batch.accepted(),
            lines: decoded.batch.lines(),
            waiting: decoded.news.waiting,
            send_seq: message.headers.get(wire::SEND_SEQ).and_then(SendSeq::parse),
        };

        let action = self.outcome(message, decoded);
        Checked { outcome: action, numbers: Some(record), originals: dedup.pending_originals }
    }

    fn outcome(&mut self, message: &Message, decoded: Decoded) -> Outcome {
        if let Some(mesh) = &decoded.other_mesh {
            self.other_meshes.came(mesh, &self.sender_of(message));
            return self.inspect(message, Some(&decoded.lines), None);
        }
        if decoded.batch.parts.is_empty() {
            // Every part was a duplicate.
            return Outcome::Taken(Vec::new(), None);
        }
        if self.hooks.validator.sink_validates_batches() {
            return Outcome::Taken(vec![decoded.into_batch()], None);
        }

        self.inspect(message, Some(&decoded.lines), Some(decoded.batch))
    }

    /// Validates the `decoded_lines` of a node's message, or else its body. If every line passes unchanged,
    /// `node_batch` is forwarded as is. Otherwise only the valid lines are forwarded, as for an ordinary producer.
    fn inspect(&self, message: &Message, decoded_lines: Option<&[u8]>, node_batch: Option<Batch>) -> Outcome {
        let is_from_node = decoded_lines.is_some();
        let lines = decoded_lines.unwrap_or(&message.body);
        let body = self.hooks.validator.validate(lines, &self.sender_of(message), is_from_node);

        let valid_batches = match node_batch {
            Some(batch) if body.lines == lines => vec![batch],
            Some(mut batch) if remote_write::is_request(&body.lines) => {
                batch.replace(body.lines.into(), true);
                vec![batch]
            }
            Some(batch) => batches(body.lines, &batch.accepted_ms),
            None => {
                let now_ms = self.clock.now_ms();
                batches(body.lines, &(now_ms..=now_ms))
            }
        };
        Outcome::Taken(valid_batches, body.bad_lines)
    }

    fn warn_of_later(&mut self, message: &Message, error: &WireError) {
        if self.has_warned_of_later {
            return;
        }
        self.has_warned_of_later = true;

        tracing::warn!(
            message = ?self.sender_of(message),
            %error,
            "batches in a newer format stay queued upstream; others are still delivered"
        );
    }

    /// Rejects a whole message. A message from a node stays with that node. A message from a broker is stored locally.
    fn refuse(&self, message: &Message, reason: String) -> Outcome {
        if self.from_node {
            return Outcome::Refused(reason);
        }
        let dead_letter =
            self.hooks.validator.store_dead_letter(&message.body, &reason, &self.sender_of(message));
        Outcome::Taken(Vec::new(), Some(dead_letter))
    }

    fn sender_of(&self, message: &Message) -> String {
        format!("message {} of {}", message.id, self.sender)
    }
}

/// Splits lines into batches of at most [`BATCH_RAW_BYTES_MAX`] that have no origin. A longer line would get its own
/// batch, but validation rejects such lines.
fn batches(mut lines: Bytes, accepted_ms: &RangeInclusive<i64>) -> Vec<Batch> {
    let mut batches = Vec::new();
    while !lines.is_empty() {
        let body = lines.split_to(first_cut(&lines));
        batches.push(batch(body, accepted_ms.clone()));
    }
    batches
}

/// The end of the last line that fits.
fn first_cut(lines: &[u8]) -> usize {
    if lines.len() <= BATCH_RAW_BYTES_MAX {
        return lines.len();
    }
    if let Some(line_end) = memrchr(b'\n', &lines[..BATCH_RAW_BYTES_MAX]) {
        return line_end + 1;
    }

    // The first line alone is larger than a batch.
    memchr(b'\n', lines).map_or(lines.len(), |line_end| line_end + 1)
}

fn batch(body: Bytes, accepted_ms: RangeInclusive<i64>) -> Batch {
    let line_count = memchr::memchr_iter(b'\n', &body).count();
    let part = Part {
        seq: 0,
        lines: u32::try_from(line_count).unwrap_or(u32::MAX),
        raw_bytes: u32::try_from(body.len()).unwrap_or(u32::MAX),
        body,
        plain: None,
    };
    Batch { label: None, encoding: Encoding::Plain, parts: vec![part], accepted_ms }
}
