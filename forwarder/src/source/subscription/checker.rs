//! Converts messages into batches. A batch from a node is decoded according to its headers, and anything else is read
//! line by line. Any broker client can forge those headers, so lines from nodes are validated too.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use memchr::{memchr, memrchr};

use super::duplicates::InFlight;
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
        let only = |outcome| Checked { outcome, numbers: None, originals: 0 };
        if message.cut_bytes > 0 {
            let reason = format!("the body is {} bytes too large", message.cut_bytes);
            return only(self.refuse(message, reason));
        }
        if let Some(watermark) = message.headers.get(wire::WATERMARK).filter(|_| message.body.is_empty()) {
            let watermark = wire::read_watermark(watermark.as_bytes());
            self.hooks
                .observer
                .on_watermark_arrived(&watermark, News::read(|name| message.headers.get(name)));
            return only(Outcome::Watermark(watermark));
        }
        let mut decoded = wire::decode(|name| message.headers.get(name), &message.body, &self.mesh);
        let (mut numbers, mut originals) = (None, 0);
        if let Ok(Some(decoded)) = &mut decoded
            && let Some(label) = decoded.batch.label.clone()
        {
            self.hooks.observer.on_batch_arrived(&label, decoded.news.clone());
            let mut parts = Vec::new();
            if !self.hooks.validator.sink_validates_batches() {
                (parts, originals) = self.in_flight.admit(key, decoded, &*self.hooks.observer);
            }
            numbers = Some(Numbers {
                label,
                parts,
                accepted_at: decoded.batch.accepted(),
                lines: decoded.batch.lines(),
                waiting: decoded.news.waiting,
                send_seq: message.headers.get(wire::SEND_SEQ).and_then(SendSeq::parse),
            });
        }
        Checked { outcome: self.outcome(message, decoded), numbers, originals }
    }

    fn outcome(&mut self, message: &Message, decoded: Result<Option<Decoded>, WireError>) -> Outcome {
        match decoded {
            Ok(Some(Decoded { lines, other_mesh: Some(mesh), .. })) => {
                self.other_meshes.came(&mesh, &self.sender_of(message));
                self.inspect(message, Some(&lines), None)
            }
            Ok(Some(decoded)) if decoded.batch.parts.is_empty() => Outcome::Taken(Vec::new(), None),
            Ok(Some(decoded)) if self.hooks.validator.sink_validates_batches() => {
                Outcome::Taken(vec![decoded.into_batch()], None)
            }
            Ok(Some(Decoded { batch, lines, .. })) => self.inspect(message, Some(&lines), Some(batch)),
            Ok(None) => self.inspect(message, None, None),
            Err(error @ WireError::Version(_)) => {
                self.warn_of_later(message, &error);
                Outcome::Later
            }
            Err(error) => self.refuse(message, error.to_string()),
        }
    }

    /// Validates the `decoded` lines of a node's message, or else its body. If every line passes unchanged, the
    /// `labelled` batch is forwarded as is. Otherwise only the valid lines are forwarded, as for an ordinary producer.
    fn inspect(&self, message: &Message, decoded: Option<&[u8]>, labelled: Option<Batch>) -> Outcome {
        let lines = decoded.unwrap_or(&message.body);
        let inspected = self.hooks.validator.validate(lines, &self.sender_of(message), decoded.is_some());
        let good = match labelled {
            Some(batch) if inspected.lines == lines => vec![batch],
            Some(mut batch) if remote_write::is_request(&inspected.lines) => {
                batch.replace(inspected.lines.into(), true);
                vec![batch]
            }
            Some(batch) => batches(inspected.lines, &batch.accepted_ms),
            None => {
                let now_ms = self.clock.now_ms();
                batches(inspected.lines, &(now_ms..=now_ms))
            }
        };
        Outcome::Taken(good, inspected.bad_lines)
    }

    fn warn_of_later(&mut self, message: &Message, error: &WireError) {
        if !std::mem::replace(&mut self.has_warned_of_later, true) {
            let message = self.sender_of(message);
            tracing::warn!(?message, %error, "batches in a newer format stay queued upstream; others are still delivered");
        }
    }

    /// Rejects a whole message. A message from a node stays with that node. A message from a broker is stored locally.
    fn refuse(&self, message: &Message, reason: String) -> Outcome {
        if self.from_node {
            return Outcome::Refused(reason);
        }
        let bad_lines =
            self.hooks.validator.store_dead_letter(&message.body, &reason, &self.sender_of(message));
        Outcome::Taken(Vec::new(), Some(bad_lines))
    }

    fn sender_of(&self, message: &Message) -> String {
        format!("message {} of {}", message.id, self.sender)
    }
}

/// Splits lines into unlabelled batches of at most [`BATCH_RAW_BYTES_MAX`]. A longer line would get its own batch, but
/// validation rejects such lines.
fn batches(mut rest: Bytes, accepted_ms: &RangeInclusive<i64>) -> Vec<Batch> {
    let mut batches = Vec::new();
    while !rest.is_empty() {
        let own = rest.split_to(first_cut(&rest));
        let lines = memchr::memchr_iter(b'\n', &own).count();
        batches.push(batch(own, u32::try_from(lines).unwrap_or(u32::MAX), accepted_ms.clone()));
    }
    batches
}

/// The end of the last line that fits.
fn first_cut(lines: &[u8]) -> usize {
    if lines.len() <= BATCH_RAW_BYTES_MAX {
        return lines.len();
    }
    let fits = memrchr(b'\n', &lines[..BATCH_RAW_BYTES_MAX]);
    fits.or_else(|| memchr(b'\n', lines)).map_or(lines.len(), |line_end| line_end + 1)
}

fn batch(lines: Bytes, count: u32, accepted_ms: RangeInclusive<i64>) -> Batch {
    let raw_bytes = u32::try_from(lines.len()).unwrap_or(u32::MAX);
    Batch {
        label: None,
        encoding: Encoding::Plain,
        parts: vec![Part { seq: 0, lines: count, raw_bytes, body: lines, plain: None }],
        accepted_ms,
    }
}
