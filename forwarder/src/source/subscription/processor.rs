//! Converts messages into batches. A batch from a node is decoded according to its headers, and anything else is read
//! line by line. Any broker client can forge those headers, so lines from nodes are validated too.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use memchr::{memchr, memrchr};

use super::duplicates::InFlightDuplicateTracker;
use super::hooks::BodySource;
use super::senders::{SenderCheck, SenderViolationKind};
use super::{
    BoxedMessageInProgressGuard, DeadLetterWrite, ReceivedMessageId, ReceivedMessageInfo, ReceivedWatermark,
    SubscriptionHooks,
};
use crate::WallTime;
use crate::batch::{Batch, BatchEncoding, BatchPart, Lane, MAX_BATCH_RAW_BYTES, end_of_series};
use crate::clock::Clock;
use crate::remote_write;
use crate::stomp::MessageFrame;
use crate::wire::{
    self, BrokerMessageEnvelope, DecodedWireBatch, ForeignMeshLogger, SendSeq, SenderStatus, WireDecodeError,
};

/// The result of checking a message.
pub(super) struct ValidatedIncomingMessage {
    pub(super) action: IncomingMessageAction,
    /// Its sequence numbers, if a node in this mesh sent it.
    pub(super) record: Option<ReceivedMessageInfo>,
    /// The number of unfinished messages whose batches it duplicates.
    pub(super) pending_originals: usize,
    /// Set if the observer tracks the message for an end-to-end acknowledgement.
    pub(super) guard: Option<BoxedMessageInProgressGuard>,
    /// The agent that has asked for that acknowledgement.
    pub(super) ack_requester: Option<Arc<str>>,
}

impl ValidatedIncomingMessage {
    /// The result for a message that has no sequence numbers to record.
    fn without_record(action: IncomingMessageAction) -> Self {
        Self {
            action,
            record: None,
            pending_originals: 0,
            guard: None,
            ack_requester: None,
        }
    }
}

/// How to handle a checked message.
pub(super) enum IncomingMessageAction {
    /// The message is acknowledged once this content is delivered or saved.
    Accept(AcceptedContent),
    /// The message contains only this watermark, or none that counts.
    ApplyWatermark(Option<Box<dyn ReceivedWatermark>>),
    /// The node that sent the message must keep it, for this reason.
    Reject(String),
    /// This node cannot read the message until it is upgraded.
    AwaitUpgrade,
}

/// The valid and the invalid lines of a message.
#[derive(Default)]
pub(super) struct AcceptedContent {
    /// The batches to lease. A large message has several.
    pub(super) batches: Vec<Batch>,
    /// The writes that save the invalid lines.
    pub(super) dead_letters: Vec<DeadLetterWrite>,
}

/// Who sent the lines of a message.
enum MessageProvenance<'a> {
    /// An ordinary producer, with its lines.
    Producer(&'a [u8]),
    /// A node of another mesh, with the decoded lines.
    OtherMesh(&'a [u8]),
    /// A node of this mesh, with the decoded content and its batch.
    OwnMesh(&'a [u8], Batch),
}

/// Checks the messages of one session.
pub(super) struct IncomingMessageProcessor {
    pub(super) hooks: SubscriptionHooks,
    /// Whether the upstream is a Packetboat node.
    pub(super) is_upstream_node: bool,
    pub(super) mesh: Arc<str>,
    pub(super) foreign_mesh_logger: ForeignMeshLogger,
    /// Names the queue and the upstream, for logs and dead letters.
    pub(super) source_description: String,
    pub(super) clock: Clock,
    pub(super) deduplicator: InFlightDuplicateTracker,
    /// Whether this session has warned about a newer wire version.
    pub(super) has_warned_of_newer_version: bool,
}

impl IncomingMessageProcessor {
    /// Checks the message `key`. The observer learns nothing about a message with a false identity.
    pub(super) fn process(
        &mut self,
        key: ReceivedMessageId,
        message: &MessageFrame,
    ) -> ValidatedIncomingMessage {
        let mut watermark = None;
        if let Some(header) = watermark_header(message) {
            let json = wire::decode_watermark_header(header.as_bytes());
            watermark = Arc::clone(&self.hooks.observer).parse_watermark(&json);
        }

        let policy = self.hooks.senders.clone();
        let sender_check = SenderCheck::new(policy.as_deref(), message);
        if let Some(check) = &sender_check
            && let Some(violation) =
                check.find_false_identity(&self.mesh, watermark.as_ref().map(|watermark| watermark.sender()))
        {
            return self.reject_sender(check, violation);
        }

        if let Some(watermark) = &watermark {
            watermark.on_arrival(SenderStatus::from_headers(|name| message.headers.get(name)));
        }
        let mut validated = match watermark_header(message) {
            Some(_) => {
                ValidatedIncomingMessage::without_record(IncomingMessageAction::ApplyWatermark(watermark))
            }
            None => self.decode_and_validate(key, message, sender_check.as_ref()),
        };
        if let Some(check) = &sender_check
            && matches!(validated.action, IncomingMessageAction::AwaitUpgrade)
        {
            return self.reject_sender(check, SenderViolationKind::UnknownFormat);
        }

        if let Some(envelope) =
            BrokerMessageEnvelope::from_headers(|name| message.headers.get(name), &self.mesh)
        {
            validated.ack_requester = envelope.ack_request.as_ref().map(|_| envelope.sender.into());
            validated.guard = self.hooks.observer.on_message_arrived(envelope);
        }
        validated
    }

    fn reject_sender(
        &self,
        check: &SenderCheck<'_>,
        violation: SenderViolationKind,
    ) -> ValidatedIncomingMessage {
        let dead_letters = Vec::from_iter(check.reject_message(violation, &self.mesh));
        let content = AcceptedContent { batches: Vec::new(), dead_letters };
        ValidatedIncomingMessage::without_record(IncomingMessageAction::Accept(content))
    }

    fn decode_and_validate(
        &mut self,
        key: ReceivedMessageId,
        message: &MessageFrame,
        sender_check: Option<&SenderCheck<'_>>,
    ) -> ValidatedIncomingMessage {
        if message.truncated_bytes > 0 {
            let reason = format!("the body is {} bytes too large", message.truncated_bytes);
            return ValidatedIncomingMessage::without_record(self.reject_or_dead_letter(message, reason));
        }

        match wire::decode_message(|name| message.headers.get(name), &message.body, &self.mesh) {
            Ok(Some(batches)) => self.dedupe_and_validate_batches(key, message, batches, sender_check),
            Ok(None) => {
                let mut content = AcceptedContent::default();
                match sender_check.and_then(SenderCheck::restrict_body) {
                    Some((allowed_lines, dead_letter)) => {
                        content.dead_letters.extend(dead_letter);
                        self.validate_lines(
                            message,
                            MessageProvenance::Producer(&allowed_lines),
                            &mut content,
                        );
                    }
                    None => {
                        self.validate_lines(message, MessageProvenance::Producer(&message.body), &mut content)
                    }
                }
                ValidatedIncomingMessage::without_record(IncomingMessageAction::Accept(content))
            }
            Err(error @ WireDecodeError::UnsupportedVersion(_)) => {
                if sender_check.is_none() {
                    self.warn_of_newer_version(message, &error);
                }
                ValidatedIncomingMessage::without_record(IncomingMessageAction::AwaitUpgrade)
            }
            Err(error) => ValidatedIncomingMessage::without_record(
                self.reject_or_dead_letter(message, error.to_string()),
            ),
        }
    }

    /// Removes the duplicate parts from the `batches` of a node's message, and validates the rest.
    fn dedupe_and_validate_batches(
        &mut self,
        key: ReceivedMessageId,
        message: &MessageFrame,
        mut batches: Vec<DecodedWireBatch>,
        sender_check: Option<&SenderCheck<'_>>,
    ) -> ValidatedIncomingMessage {
        if let Some(check) = sender_check {
            for origin in batches.iter_mut().filter_map(|decoded| decoded.batch.origin.as_mut()) {
                check.restrict_origin(origin);
            }
        }

        let mut record = batches.first().and_then(|first| self.report_arrival(message, first));
        let mut pending_originals = 0;
        let mut content = AcceptedContent::default();
        let mut has_skipped_batches = false;

        for mut decoded in batches {
            if let Some(record) = &mut record {
                if !self.hooks.validator.sink_validates_batches() {
                    let dedup = self
                        .deduplicator
                        .remove_duplicates(key, &mut decoded, &*self.hooks.observer);
                    record.parts.extend(dedup.batch_keys);
                    pending_originals += dedup.pending_originals;
                }
                record.lines += decoded.batch.line_count();
            }

            let origin = decoded.batch.origin.as_ref();
            if origin.is_some_and(|origin| self.hooks.observer.is_for_other_database(origin)) {
                has_skipped_batches = true;
                continue;
            }

            if let Some(check) = sender_check {
                content.dead_letters.extend(check.restrict_batch(&mut decoded));
            }
            self.validate_node_batch(message, decoded, &mut content);
        }

        if let Some(record) = &mut record
            && (has_skipped_batches || !content.dead_letters.is_empty())
        {
            let accepted_lines = content.batches.iter().map(Batch::line_count).sum();
            record.rejected_lines = record.lines.saturating_sub(accepted_lines);
        }

        ValidatedIncomingMessage {
            action: IncomingMessageAction::Accept(content),
            record,
            pending_originals,
            guard: None,
            ack_requester: None,
        }
    }

    /// Reports a message to the observer, and returns its record without any parts. Returns `None` for another mesh.
    fn report_arrival(
        &self,
        message: &MessageFrame,
        decoded: &DecodedWireBatch,
    ) -> Option<ReceivedMessageInfo> {
        let origin = decoded.batch.origin.clone()?;
        self.hooks
            .observer
            .on_batch_arrived(&origin, decoded.sender_status.clone());

        Some(ReceivedMessageInfo {
            origin,
            parts: Vec::new(),
            accepted_at: decoded.batch.accepted_time_range(),
            lines: 0,
            rejected_lines: 0,
            send_seq: message.headers.get(wire::SEND_SEQ_HEADER).and_then(SendSeq::parse),
        })
    }

    fn validate_node_batch(
        &mut self,
        message: &MessageFrame,
        decoded: DecodedWireBatch,
        content: &mut AcceptedContent,
    ) {
        // All its parts were duplicates, or were not allowed.
        if decoded.batch.parts.is_empty() {
            return;
        }

        if let Some(mesh) = &decoded.other_mesh {
            self.foreign_mesh_logger
                .on_batch_received(mesh, &self.describe_message(message));
            self.validate_lines(message, MessageProvenance::OtherMesh(&decoded.content), content);
        } else if self.hooks.validator.sink_validates_batches() {
            content.batches.push(decoded.into_batch());
        } else {
            self.validate_lines(
                message,
                MessageProvenance::OwnMesh(&decoded.content, decoded.batch),
                content,
            );
        }
    }

    /// Validates the lines of a message. If every line passes unchanged, a batch from this mesh is forwarded as is.
    /// Otherwise only the valid lines are forwarded, as for an ordinary producer.
    fn validate_lines(
        &self,
        message: &MessageFrame,
        sender: MessageProvenance<'_>,
        content: &mut AcceptedContent,
    ) {
        let source = match sender {
            MessageProvenance::Producer(_) => {
                BodySource::Producer { published_at: publication_time(message) }
            }
            MessageProvenance::OtherMesh(_) | MessageProvenance::OwnMesh(..) => BodySource::Node,
        };
        let (lines, node_batch) = match sender {
            MessageProvenance::Producer(lines) | MessageProvenance::OtherMesh(lines) => (lines, None),
            MessageProvenance::OwnMesh(lines, batch) => (lines, Some(batch)),
        };

        let body = self
            .hooks
            .validator
            .validate(lines, &self.describe_message(message), source);

        let valid_batches = match node_batch {
            Some(batch) if body.lines == lines => vec![batch],
            Some(mut batch) if remote_write::is_remote_write_chunk(&body.lines) => {
                batch.replace_content(body.lines.into(), true);
                vec![batch]
            }
            Some(batch) => split_into_batches(body.lines, &batch.accepted_ms),
            None => {
                let now_ms = self.clock.now_ms();
                split_into_batches(body.lines, &(now_ms..=now_ms))
            }
        };
        content.batches.extend(valid_batches);
        content.dead_letters.extend(body.dead_letters);
    }

    fn warn_of_newer_version(&mut self, message: &MessageFrame, error: &WireDecodeError) {
        if self.has_warned_of_newer_version {
            return;
        }
        self.has_warned_of_newer_version = true;

        tracing::warn!(
            message = ?self.describe_message(message),
            %error,
            "batches in a newer format stay queued upstream; others are still delivered"
        );
    }

    /// Rejects a whole message. A message from a node stays with that node. A message from a broker is stored locally.
    fn reject_or_dead_letter(&self, message: &MessageFrame, reason: String) -> IncomingMessageAction {
        if self.is_upstream_node {
            return IncomingMessageAction::Reject(reason);
        }
        let dead_letter =
            self.hooks
                .validator
                .store_dead_letter(&message.body, &reason, &self.describe_message(message));
        IncomingMessageAction::Accept(AcceptedContent {
            batches: Vec::new(),
            dead_letters: vec![dead_letter],
        })
    }

    fn describe_message(&self, message: &MessageFrame) -> String {
        format!("message {} of {}", message.id, self.source_description)
    }
}

/// Splits lines into batches of at most [`MAX_BATCH_RAW_BYTES`] that have no origin. A longer line would get its own
/// batch, but validation rejects such lines.
fn split_into_batches(mut lines: Bytes, accepted_ms: &RangeInclusive<i64>) -> Vec<Batch> {
    let mut batches = Vec::new();
    while !lines.is_empty() {
        let body = lines.split_to(first_batch_len(&lines));
        batches.push(build_plain_batch(body, accepted_ms.clone()));
    }
    batches
}

/// The end of the last line that fits.
fn first_batch_len(lines: &[u8]) -> usize {
    if lines.len() <= MAX_BATCH_RAW_BYTES {
        return lines.len();
    }
    if let Some(line_end) = memrchr(b'\n', &lines[..MAX_BATCH_RAW_BYTES]) {
        return line_end + 1;
    }

    // The first line alone is larger than a batch.
    memchr(b'\n', lines).map_or(lines.len(), |line_end| line_end + 1)
}

/// Splits a batch of backlog lines into small pieces, between which fresh batches can be sent.
pub(super) fn split_if_backlog(batch: Batch) -> Vec<Batch> {
    const PIECE_BYTES: usize = MAX_BATCH_RAW_BYTES / 16;

    let is_splittable = batch.lane() == Lane::Backlog
        && batch.encoding != BatchEncoding::Request
        && batch.raw_bytes() > PIECE_BYTES;
    let mut content = Vec::new();
    if !is_splittable || batch.append_content(&mut content).is_err() {
        return vec![batch];
    }

    let mut lines = Bytes::from(content);
    let mut pieces = Vec::new();
    while !lines.is_empty() {
        let body = lines.split_to(end_of_series(&lines, PIECE_BYTES).unwrap_or(lines.len()));
        pieces.push(Batch {
            origin: batch.origin.clone(),
            ..build_plain_batch(body, batch.accepted_ms.clone())
        });
    }
    pieces
}

fn build_plain_batch(body: Bytes, accepted_ms: RangeInclusive<i64>) -> Batch {
    let line_count = memchr::memchr_iter(b'\n', &body).count();
    let part = BatchPart {
        seq: 0,
        lines: u32::try_from(line_count).unwrap_or(u32::MAX),
        raw_bytes: u32::try_from(body.len()).unwrap_or(u32::MAX),
        body,
        plain: None,
    };
    Batch {
        origin: None,
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms,
    }
}

/// The encoded watermark, if `message` carries nothing else.
fn watermark_header(message: &MessageFrame) -> Option<&str> {
    let has_metrics = !message.body.is_empty() && message.headers.get(wire::FILLER_HEADER).is_none();
    if has_metrics || message.truncated_bytes > 0 {
        return None;
    }
    message.headers.get(wire::WATERMARK_HEADER)
}

/// When `message` was published. RabbitMQ's `timestamp` is in seconds, and that of ActiveMQ and Artemis in milliseconds.
fn publication_time(message: &MessageFrame) -> Option<WallTime> {
    /// The year 2000. Brokers write 0 for a missing time.
    const MIN_MS: i64 = 946_684_800_000;

    let header = message
        .headers
        .get("timestamp_in_ms")
        .or_else(|| message.headers.get("timestamp"))?;
    let number: i64 = header.parse().ok()?;
    let ms = if number < MIN_MS {
        number.saturating_mul(1000)
    } else {
        number
    };
    if ms < MIN_MS { None } else { Some(WallTime(ms)) }
}
